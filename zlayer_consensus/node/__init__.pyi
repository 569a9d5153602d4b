"""The public names. Each is loaded when it is first used."""

from ._state_changes import Change as Change
from ._state_changes import CommandApplied as CommandApplied
from ._state_changes import SnapshotRestored as SnapshotRestored
from ._state_changes import TimerFired as TimerFired
from ._context import ChunkSizes as ChunkSizes
from ._initial_members import InitialMember as InitialMember
from ._initial_members import decode_members as decode_members
from ._initial_members import encode_members as encode_members
from .commands._leader_work import Leadership as Leadership
from ._node import ConsensusNode as ConsensusNode
from .commands._proposal import Applied as Applied
from ._wait import Wait as Wait
