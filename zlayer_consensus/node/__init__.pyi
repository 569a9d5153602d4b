"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._application import Application as Application
from ._commands._leader_work import Leadership as Leadership
from ._commands._proposal import Applied as Applied
from ._context import ChunkSizes as ChunkSizes
from ._health._status import members_of as members_of
from ._initial_members import decode_members as decode_members
from ._initial_members import encode_members as encode_members
from ._initial_members import InitialMember as InitialMember
from ._members._self_check import until_right as until_right
from ._node import ConsensusNode as ConsensusNode
from ._problems import Found as Found
from ._problems import ProblemKind as ProblemKind
from ._problems import TASK_FAILED as TASK_FAILED
from ._replies import describe as describe
from ._replies import refusal_for as refusal_for
from ._state._digests import digest_kind_of as digest_kind_of
from ._state._recovery import recover as recover
from ._state._sessions import decode_registration as decode_registration
from ._state_changes import Change as Change
from ._state_changes import CommandApplied as CommandApplied
from ._state_changes import SnapshotRestored as SnapshotRestored
from ._state_changes import TimerFired as TimerFired
from ._upgrades import application_of as application_of
from ._upgrades import ApplicationVersion as ApplicationVersion
from ._upgrades import shapes_in as shapes_in
from ._wait import Wait as Wait
