"""Tests that crash a store at every file operation, and check that it recovers."""

from ._contracts import LogStoreCrashContract, NodeCrashContract, StateMachineStoreCrashContract
from ._explore import CrashStatistics, CrashSubject, CrashViolation, Workload, explore_crashes
from ._survivors import Depth

__all__ = [
    "CrashStatistics",
    "CrashSubject",
    "CrashViolation",
    "Depth",
    "LogStoreCrashContract",
    "NodeCrashContract",
    "StateMachineStoreCrashContract",
    "Workload",
    "explore_crashes",
]
