"""Loads the names of a package when they are first used, as its ``__init__.pyi`` lists them."""

from __future__ import annotations

import ast
import pkgutil
from collections.abc import Callable
from typing import Any

from lazy_loader import attach  # type: ignore[import-untyped]


def lazy_exports(package: str) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Return ``__getattr__``, ``__dir__`` and ``__all__`` for a package.

    Unlike ``lazy_loader.attach_stub``, this reads the stub through the package's loader, so it works in a zip file.

    :raises ImportError: if the stub is missing.
    """
    try:
        stub = pkgutil.get_data(package, "__init__.pyi")
    except OSError:
        stub = None
    if stub is None:
        advice = "include the package's data files; for PyInstaller, pass --collect-all zlayer_consensus"
        raise ImportError(f"{package} cannot read its __init__.pyi: {advice}", name=package)
    names: dict[str | None, list[str]] = {}
    for statement in ast.parse(stub).body:
        if isinstance(statement, ast.ImportFrom):
            names.setdefault(statement.module, []).extend(each.name for each in statement.names)
    submodules = names.pop(None, [])
    return attach(package, submodules, names)  # type: ignore[no-any-return]
