"""The node: connects the algorithm, the stores and the network on a reactor."""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = [
    "Application",
    "Applied",
    "BackupReader",
    "Change",
    "CommandApplied",
    "ConsensusNode",
    "Found",
    "InitialMember",
    "Leadership",
    "ProblemKind",
    "ServerInterface",
    "SnapshotRestored",
    "TimerFired",
    "Wait",
]
__dir__ = __all__.copy
