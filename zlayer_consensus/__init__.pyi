"""The public names. Each is loaded when it is first used."""

from ._asyncio import (
    asyncio_reactor as asyncio_reactor,
)
from .application import (
    Application as Application,
)
from .config import (
    ConsensusConfig as ConsensusConfig,
)
from .daemon import (
    NodeService as NodeService,
    node_service as node_service,
    run as run,
)
from .errors import (
    AddressInUse as AddressInUse,
    ApplyFailed as ApplyFailed,
    BootstrapMismatch as BootstrapMismatch,
    ClusterMismatch as ClusterMismatch,
    CommandTooNew as CommandTooNew,
    ConfigError as ConfigError,
    ConsensusError as ConsensusError,
    ConversionError as ConversionError,
    DeadlineExceeded as DeadlineExceeded,
    DirectoryOutdated as DirectoryOutdated,
    DomainError as DomainError,
    IncarnationMismatch as IncarnationMismatch,
    InvalidMessage as InvalidMessage,
    InvariantBroken as InvariantBroken,
    LogCompacted as LogCompacted,
    MainFailed as MainFailed,
    MembershipRefused as MembershipRefused,
    NodeNotStarted as NodeNotStarted,
    NodeRemoved as NodeRemoved,
    NodeStopped as NodeStopped,
    NotLeader as NotLeader,
    OutcomeUnknown as OutcomeUnknown,
    OutOfSpace as OutOfSpace,
    Overloaded as Overloaded,
    PeerRefused as PeerRefused,
    PeerUnreachable as PeerUnreachable,
    ProposalTooLarge as ProposalTooLarge,
    QuotaExceeded as QuotaExceeded,
    ResultUnavailable as ResultUnavailable,
    SessionExpired as SessionExpired,
    SessionSequenceReused as SessionSequenceReused,
    SessionSequenceStale as SessionSequenceStale,
    SnapshotFailed as SnapshotFailed,
    StateDiverged as StateDiverged,
    StorageCorrupt as StorageCorrupt,
    StorageError as StorageError,
    StorageFailed as StorageFailed,
    StorageFull as StorageFull,
    StorageLocked as StorageLocked,
    TargetMismatch as TargetMismatch,
    TransferFailed as TransferFailed,
    TransferInProgress as TransferInProgress,
    TypesChanged as TypesChanged,
    VersionTooOld as VersionTooOld,
    WrongIdentity as WrongIdentity,
)
from .network import (
    HttpNetwork as HttpNetwork,
    INetwork as INetwork,
    IRaftService as IRaftService,
    StreamNetwork as StreamNetwork,
    raft_service_resource as raft_service_resource,
    raft_site as raft_site,
)
from .node import (
    Applied as Applied,
    Change as Change,
    CommandApplied as CommandApplied,
    ConsensusNode as ConsensusNode,
    InitialMember as InitialMember,
    Leadership as Leadership,
    Metrics as Metrics,
    PeerMetrics as PeerMetrics,
    SnapshotRestored as SnapshotRestored,
    TimerFired as TimerFired,
)
from .raft import (
    Member as Member,
    Membership as Membership,
)
from .storage import (
    ApplyContext as ApplyContext,
    FileLogStore as FileLogStore,
    FileStateMachine as FileStateMachine,
    ILogStore as ILogStore,
    IStateDigest as IStateDigest,
    IStateMachine as IStateMachine,
    IStateMachineStore as IStateMachineStore,
    IStateTimers as IStateTimers,
    MemLogStore as MemLogStore,
    MemStateMachine as MemStateMachine,
)
from .types import (
    RaftTypes as RaftTypes,
    declare_raft_types as declare_raft_types,
)
from .web import (
    SiteLimits as SiteLimits,
    limited_site as limited_site,
)
