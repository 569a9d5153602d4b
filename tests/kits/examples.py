"""Finds and imports the programs in ``examples/`` by their names, as they import each other."""

from __future__ import annotations

import importlib
import sys
from typing import Any
from unittest.mock import patch

from .. import ROOT

EXAMPLES = ROOT / "examples"
PROGRAMS = {path.name: path for pattern in ("*.py", "*.tac") for path in EXAMPLES.rglob(pattern)}


def example(name: str) -> Any:
    """Return the module of an example."""
    with patch.object(sys, "path", [str(PROGRAMS[f"{name}.py"].parent), *sys.path]):
        return importlib.import_module(name)
