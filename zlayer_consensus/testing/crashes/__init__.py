"""Tests that crash a store at every file operation, and check that it recovers."""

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
