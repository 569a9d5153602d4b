"""The node: connects the algorithm, the stores and the network on a reactor."""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = [
    "Application",
    "Applied",
    "Change",
    "CommandApplied",
    "ConsensusNode",
    "Found",
    "InitialMember",
    "Leadership",
    "ProblemKind",
    "Serving",
    "SnapshotRestored",
    "TimerFired",
    "Wait",
]
__dir__ = __all__.copy
