"""Tests that crash a store at every file operation, and check that it recovers.

- ``_contracts``: the test suites.
- ``_explore``, ``_survivors``: where the power fails, and which changes survive.
- ``_logs``, ``_scripts``, ``_snapshots``, ``_nodes``: the workloads, and what they may leave behind.
"""

from ._contracts import LogStoreCrashContract, NodeCrashContract, StateMachineStoreCrashContract
from ._explore import CrashSubject as CrashSubject
from ._explore import CrashViolation as CrashViolation
from ._explore import explore_crashes as explore_crashes
from ._survivors import Depth as Depth

__all__ = [
    "LogStoreCrashContract",
    "NodeCrashContract",
    "StateMachineStoreCrashContract",
]
