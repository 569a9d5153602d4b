"""Reads the kinds of problems, with their exit codes, from modules and from pages of the reference."""

from __future__ import annotations

import re
from pathlib import Path
from types import ModuleType

from zlayer_consensus.node._base._problems import ProblemKind

ONLY_FOR_CONTRIB = ("slow_method", "method_hangs")
"""The node declares these, but reports them only for the methods of a class."""


def declared(*modules: ModuleType) -> dict[str, int]:
    values = (value for module in modules for value in vars(module).values())
    return {each.name: int(each.exit_code) for each in values if isinstance(each, ProblemKind)}


def documented(page: Path) -> dict[str, int]:
    rows = re.findall(r"   \* - ``(\w+)``\n     - (\d+)\n", page.read_text(encoding="utf-8"))
    return {name: int(code) for name, code in rows}
