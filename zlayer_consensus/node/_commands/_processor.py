"""The contract between a node and the way in which its application executes commands.

``_state_machine`` and ``_evaluation`` implement it, and ``_wiring`` chooses one of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from zope.interface import Interface

from ..._encoding.typed import Codec
from ...errors import ConsensusError, DomainError
from ...raft import Entry, NewEntry
from .._state_changes import Change
from ._proposal import Proposal
from ._queries import QueryCall


class Outcome(NamedTuple):
    """What has come of applying an entry.

    :param has_changed: whether it may have changed the machine's state.
    :param change: for the subscribers, if there are any.
    :param command: of a ``COMMAND`` entry, as it was proposed.
    :param value, codec: for the caller of that command; see :func:`~.._replies.for_caller`.
    :param seconds: how long it took.
    """

    entry: Entry
    has_changed: bool = False
    change: Change | None = None
    command: bytes = b""
    value: Any = None
    codec: Codec | None = None
    seconds: float = 0.0


class ICommandProcessor(Interface):
    """Executes the commands, queries and timers of an application. All methods are called on the reactor's thread."""

    # Commands

    def check(command: Any, entry: NewEntry) -> None:
        """Check a command at the member at which it is proposed.

        :raises ConsensusError: if it is refused.
        """

    def append(batch: list[Proposal]) -> None:
        """Take over proposals at the leader, and refuse them or pass them on to ``AppendedProposals``, in order."""

    def take_back() -> Sequence[Proposal]:
        """Remove and return the proposals that were not passed on. None of them has done anything."""

    def own_error(error: DomainError) -> ConsensusError:
        """Return the refusal of a command as the node's own program gets it."""

    def apply(entries: Sequence[Entry], first: int) -> Iterable[Outcome] | Deferred[Iterable[Outcome]]:
        """Apply the committed entry at a position, and any number of those after it; return their outcomes in order.

        Each entry counts as applied before the next outcome is taken. A Deferred ends the slice. Until it fires,
        nothing else is applied, and no snapshot starts.

        :raises ConsensusError: if the node has to stop.
        """

    # Reads

    def may_read() -> bool:
        """Return whether code of the application may read the state now.

        :raises MemberUnfit: if waiting would not help.
        """

    def read(function: Callable[[Any], Any]) -> Any:
        """Return the result of a function of the present state; see ``ConsensusNode.read_state``."""

    def answer(call: QueryCall) -> Deferred[Any]:
        """Answer a query from the present state or a later one; see ``ConsensusNode.query``."""

    # Snapshots and digests

    def snapshot(paused: Callable[[float], object]) -> Iterator[Any]:
        """Return the chunks of the present state, as ``IStateMachine.snapshot`` does.

        :param paused: is called with the seconds for which nothing could be applied, if there were any.
        """

    def why_no_snapshot() -> str:
        """Return why the state does not correspond to the applied index, or an empty string."""

    def restored() -> None:
        """Note that a leader's snapshot has replaced the state."""

    def digest() -> object:
        """Return the digest of the present state, as ``IStateDigest.state_digest`` does."""

    def explain(one: bytes, other: bytes) -> str:
        """Name the parts of the state in which two digests differ; an empty string if that is not known."""

    # The status

    def why_not_ready() -> str:
        """Return why the application does not work at this node yet, or an empty string. Anybody may read it."""

    def is_final() -> bool:
        """Return whether a call that this member's code does not know is unknown to the whole cluster."""

    def status() -> dict[str, Any]:
        """Return the fields of ``Status`` that only this kind of application has."""

    # The node's life

    def start() -> None:
        """Start the regular checks."""

    def update() -> None:
        """Start or end the leader's work, such as timers. Called after entries were applied, or the role changed."""

    def member_restarted(node_id: int) -> None:
        """Note that another member has started again, perhaps with other code."""

    def leave() -> Awaitable[None]:
        """Prepare a clean stop, within a few seconds. Leadership is handed over afterwards."""

    def stop() -> None:
        """End all work, and fail the queries. ``Proposals`` then takes the commands back."""
