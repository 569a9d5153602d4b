"""The public names. Each is loaded when it is first used."""

from ._core import (
    RaftCore as RaftCore,
)
from ._effects import (
    SendReply as SendReply,
    Done as Done,
    Effects as Effects,
    LogRead as LogRead,
    LogWrite as LogWrite,
    PeerAlarm as PeerAlarm,
    Persist as Persist,
    Proposed as Proposed,
    ReadReady as ReadReady,
    RecoveredState as RecoveredState,
    Refused as Refused,
    Send as Send,
    SendSnapshot as SendSnapshot,
    SnapshotPoint as SnapshotPoint,
    StateChange as StateChange,
    SteppedDown as SteppedDown,
    Token as Token,
)
from ._run_id import (
    NONCE_BYTES as NONCE_BYTES,
    MAX_NONCES as MAX_NONCES,
    NO_RUN_ID as NO_RUN_ID,
    RunId as RunId,
)
from ._membership import (
    AddLearner as AddLearner,
    ChangeAddress as ChangeAddress,
    ChangeVoters as ChangeVoters,
    Member as Member,
    Membership as Membership,
    MembershipChange as MembershipChange,
    RemoveLearner as RemoveLearner,
    ReplaceMember as ReplaceMember,
    default_name as default_name,
    is_default_name as is_default_name,
    name_rule as name_rule,
)
from ._messages import (
    AppendReply as AppendReply,
    AppendRequest as AppendRequest,
    HeartbeatReply as HeartbeatReply,
    HeartbeatRequest as HeartbeatRequest,
    Message as Message,
    ReadIndexReply as ReadIndexReply,
    ReadIndexRequest as ReadIndexRequest,
    Reply as Reply,
    Request as Request,
    TimeoutNowReply as TimeoutNowReply,
    TimeoutNowRequest as TimeoutNowRequest,
    VoteReply as VoteReply,
    VoteRequest as VoteRequest,
)
from ._progress import (
    PeerProgress as PeerProgress,
)
from ._quorum import (
    has_quorum as has_quorum,
    majority as majority,
)
from ._types import (
    schema_id as schema_id,
    ENTRY_OVERHEAD as ENTRY_OVERHEAD,
    FIRST_LEVELS as FIRST_LEVELS,
    MAX_INDEX as MAX_INDEX,
    MAX_TERM as MAX_TERM,
    NEW_CLUSTER as NEW_CLUSTER,
    NO_LOG as NO_LOG,
    TOOLKIT_LEVEL as TOOLKIT_LEVEL,
    ClusterId as ClusterId,
    ElectedTerm as ElectedTerm,
    Entry as Entry,
    EntryKind as EntryKind,
    FeatureLevels as FeatureLevels,
    HardState as HardState,
    Incarnation as Incarnation,
    Index as Index,
    LeaderContact as LeaderContact,
    LogId as LogId,
    NewEntry as NewEntry,
    NodeId as NodeId,
    OptionalId as OptionalId,
    Position as Position,
    Role as Role,
    SchemaId as SchemaId,
    Term as Term,
)
