"""Releases of the manual's stock, for nodes in other processes."""

from __future__ import annotations

import os
import time
from typing import Any

from tests.kits.examples import example
from zlayer_consensus import FunctionStateMachine

SECOND = example("stock_v2")
THIRD = example("stock_v3")


def migrate_only_apples(old: Any, _context: object) -> Any:
    return THIRD.Stock({name: THIRD.Item(count, {"apple": 0}[name]) for name, count in old.counts.items()})


def apply_slowly(stock: Any, command: Any) -> Any:
    """Take some time while the node's directory has a file with the name ``slow``."""
    if os.path.exists("slow"):
        time.sleep(0.2)
    return SECOND.apply(stock, command)


second = SECOND.application
third = THIRD.application
bad = third.replace(migrate=migrate_only_apples)
slow = third.replace(previous=second.replace(state=lambda: FunctionStateMachine(SECOND.Stock(), apply_slowly)))
