"""Reads ``public_names.txt``, for the tests and for the reference (``docs/conf.py``).

``tests/project`` has the list of the toolkit, and ``tests/contrib`` that of the bundled applications. Each block of a
list starts with a module, and its public names follow.
"""

from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any


@cache
def public_names() -> dict[str, dict[str, Any]]:
    """Returns for each module its public names, and what they stand for."""
    found = {}
    for path in Path(__file__).parents[1].glob("*/public_names.txt"):
        for block in path.read_text(encoding="utf-8").split("\n\n"):
            heading, *names = block.split()
            module = heading.removesuffix(":")
            found[module] = {name: getattr(import_module(module), name) for name in names}
    return dict(sorted(found.items()))
