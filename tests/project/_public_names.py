"""Reads ``public_names.txt``, for the tests and for the reference (``docs/conf.py``).

``tests/project`` has the list of the toolkit, and ``tests/contrib`` that of the bundled applications.

Each block of a list starts with a module and its status, ``stable`` or ``provisional``. Its public names follow,
each with a status only if that differs. A line ``Class.member`` holds for subclasses, too.
"""

from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any


@cache
def statuses() -> dict[str, dict[str, str]]:
    """Returns for each module the status of each of its lines."""
    found: dict[str, dict[str, str]] = {}
    for path in Path(__file__).parents[1].glob("*/public_names.txt"):
        for block in path.read_text(encoding="utf-8").split("\n\n"):
            (module, default), *lines = (line.split() for line in block.splitlines())
            found[module.removesuffix(":")] = {name: own[0] if own else default for name, *own in lines}
    return dict(sorted(found.items()))


@cache
def public_names() -> dict[str, dict[str, Any]]:
    """Returns for each module its public names, and what they stand for."""
    return {
        module: {name: getattr(import_module(module), name) for name in names if "." not in name}
        for module, names in statuses().items()
    }


def is_provisional(value: object, member: str = "") -> bool:
    """Says whether what a public name stands for is provisional, or else this member of it."""
    ids = {id(each) for each in getattr(value, "__mro__", ())}
    return (id(value), "") in _provisional() or any((each, member) in _provisional() for each in ids if member)


@cache
def _provisional() -> set[tuple[int, str]]:
    return {
        (id(public_names()[module][line.partition(".")[0]]), line.partition(".")[2])
        for module, lines in statuses().items()
        for line, status in lines.items()
        if status == "provisional"
    }
