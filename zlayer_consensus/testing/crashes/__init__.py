"""Tests that crash a store at every file operation, and check that it recovers.

- ``_contracts``: the test suites.
- ``_explore``, ``_survivors``: where the power fails, and which changes survive.
- ``_logs``, ``_scripts``, ``_snapshots``, ``_nodes``: the workloads, and what they may leave behind.
"""

from ._contracts import LogStoreCrashContract, NodeCrashContract, StateMachineStoreCrashContract
from ._explore import CrashSubject, CrashViolation, explore_crashes
from ._survivors import Depth

__all__ = [
    "CrashSubject",
    "CrashViolation",
    "Depth",
    "LogStoreCrashContract",
    "NodeCrashContract",
    "StateMachineStoreCrashContract",
    "explore_crashes",
]
