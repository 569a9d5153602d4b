"""The public names. Each is loaded when it is first used."""

from ._changes import (
    Change as Change,
    CommandApplied as CommandApplied,
    SnapshotRestored as SnapshotRestored,
    TimerFired as TimerFired,
)
from ._context import (
    ChunkSizes as ChunkSizes,
)
from ._initial_members import (
    InitialMember as InitialMember,
    decode_members as decode_members,
    encode_members as encode_members,
)
from .commands._leader_work import (
    Leadership as Leadership,
)
from ._metrics import (
    DigestMetrics as DigestMetrics,
    LoopMetrics as LoopMetrics,
    Metrics as Metrics,
    PeerMetrics as PeerMetrics,
    ScrubMetrics as ScrubMetrics,
)
from ._node import (
    ConsensusNode as ConsensusNode,
)
from .commands._proposal import (
    Applied as Applied,
)
from ._wait import (
    Metric as Metric,
    Wait as Wait,
)
