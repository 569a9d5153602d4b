"""Storage contracts, and the memory and file backends."""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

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
