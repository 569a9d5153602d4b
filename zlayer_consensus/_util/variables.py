"""``env:NAME`` in place of the path of a token, a key or a certificate: the variable NAME has the file's content.

Settings and messages only ever have the name, so they cannot show the secret.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

_PREFIX: Final = "env:"


def names_variable(path: str) -> bool:
    """Return whether a path stands for an environment variable."""
    return path.startswith(_PREFIX)


def read_variable(path: str) -> bytes | None:
    """Return the content of the variable that a path stands for, or None if it is not set."""
    text = os.environ.get(path.removeprefix(_PREFIX))
    return None if text is None else os.fsencode(text)


def anchored(path: str) -> str:
    """Return a path by which a file can be read again after ``os.chdir``. What names no file stays as it is."""
    return os.fspath(Path(path).absolute()) if os.path.exists(path) else path
