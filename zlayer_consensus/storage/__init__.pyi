"""The public names. Each is loaded when it is first used."""

from ._executor import (
    IExecutor as IExecutor,
    InlineExecutor as InlineExecutor,
    ThreadExecutor as ThreadExecutor,
)
from ._function_machine import (
    FunctionStateMachine as FunctionStateMachine,
    as_state_machine as as_state_machine,
)
from .files import (
    DiskSpace as DiskSpace,
    IFile as IFile,
    IFileLock as IFileLock,
    IFileSystem as IFileSystem,
    RealFileSystem as RealFileSystem,
)
from .interfaces import (
    ApplyContext as ApplyContext,
    Identity as Identity,
    ILogStore as ILogStore,
    ISnapshotReader as ISnapshotReader,
    ISnapshotReceiver as ISnapshotReceiver,
    ISnapshotWriter as ISnapshotWriter,
    IStateDigest as IStateDigest,
    IStateMachine as IStateMachine,
    IStateMachineFiles as IStateMachineFiles,
    IStateMachineStore as IStateMachineStore,
    IStateTimers as IStateTimers,
    Manifest as Manifest,
    ScrubStep as ScrubStep,
    StateFile as StateFile,
)
from .log._memory import (
    MemLogStore as MemLogStore,
)
from .log._store import (
    FileLogStore as FileLogStore,
)
from .snapshots._file_store import (
    FileStateMachine as FileStateMachine,
)
from .snapshots._memory import (
    MemStateMachine as MemStateMachine,
)
from .snapshots.format import (
    decode_manifest as decode_manifest,
    encode_manifest as encode_manifest,
)
