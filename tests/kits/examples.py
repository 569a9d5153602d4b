"""Imports the programs in ``examples/`` by their names, as they import each other."""

from __future__ import annotations

import importlib
import sys
from typing import Any
from unittest.mock import patch

from .. import ROOT

EXAMPLES = ROOT / "examples"


def example(name: str) -> Any:
    """Return the module of an example."""
    with patch.object(sys, "path", [str(EXAMPLES), *sys.path]):
        return importlib.import_module(name)
