"""Storage contracts, and the memory and file backends."""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = [
    "ApplyContext",
    "DiskSpace",
    "FileLogStore",
    "FileStateMachine",
    "FunctionStateMachine",
    "IExecutor",
    "IFile",
    "IFileLock",
    "IFileSystem",
    "ILogStore",
    "INewCluster",
    "IRestoresInPlace",
    "ISnapshotReader",
    "ISnapshotReceiver",
    "ISnapshotWriter",
    "IStateDigest",
    "IStateMachine",
    "IStateMachineStore",
    "IStateTimers",
    "IStateVersions",
    "IStopsIfDiverged",
    "IWorkingDirectory",
    "Identity",
    "Manifest",
    "MemLogStore",
    "MemStateMachine",
    "RealFileSystem",
    "ThreadExecutor",
]
__dir__ = __all__.copy
