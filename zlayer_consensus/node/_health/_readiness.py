"""Decides whether this node is ready: it has everything that the cluster has committed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from twisted.internet.defer import Deferred

from ...errors import ClusterTooOld
from ...raft import RaftCore, Role
from .._base._context import NodeContext, Part
from .._driver import Driver
from .._members._address_book import AddressBook
from .._snapshots._transfer import SnapshotReceiver
from .._state._applied import AppliedState
from ._event_log import EventLog

_FASTER = 4
"""Barriers start this many times as often while the node is not ready."""


class Readiness(Part):
    """Repeats a linearizable barrier, which shows whether this node has everything that the cluster has committed.

    A barrier is complete when all entries that were committed before it started are applied and durable here. It uses
    the leader's regular heartbeats, so it costs an idle follower one small message a second.

    :param why_no_methods: returns why the application's methods do not work at this node yet, or an empty string.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        state: AppliedState,
        receiver: SnapshotReceiver,
        book: AddressBook,
        event_log: EventLog,
        why_no_methods: Callable[[], str],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._state = state
        self._receiver = receiver
        self._book = book
        self._event_log = event_log
        self._why_no_methods = why_no_methods
        longest = node.config.election_timeout_max
        self._valid = 2 * longest
        self._interval = min(node.config.barrier_interval_ms / 1000, longest / 3)
        self._asking = False
        self._open: deque[tuple[float, int]] = deque()
        """The barriers that are not complete: when each started, and its read index."""
        self._complete = float("-inf")
        """When the newest complete barrier started."""

    def start(self) -> None:
        """Start a barrier, and repeat that regularly."""
        if not self._interval:
            return
        pause = self._interval / _FASTER if self.why_not() else self._interval
        self._clock.callLater(pause, self.start)
        if not self._asking:
            self._ask()
        self._event_log.check_quorum(self._valid)
        if self._complete > float("-inf"):
            self._check_level()

    def _check_level(self) -> None:
        """Stop in a cluster that is too old. A blank node that a leader has added knows that once it has caught up."""
        try:
            self._core.membership.levels.check_supported()
        except ClusterTooOld as error:
            self._lifecycle.fail(error)

    def _ask(self) -> None:
        self._asking = True
        token: Deferred[int] = Deferred()
        started = self._clock.seconds()
        _ = token.addCallbacks(self._asked, lambda _: None, callbackArgs=(started,)).addBoth(self._ask_ended)
        self._driver.read(token, lazy=True)

    def _asked(self, index: int, started: float) -> None:
        self._open.append((started, index))
        self._event_log.confirmed()

    def _ask_ended(self, _: None) -> None:
        self._asking = False

    def why_not(self) -> str:
        """Return why this node is not ready, as text for people, or an empty string if it is ready."""
        if not self._lifecycle.running:
            return self._lifecycle.why_not_running
        if self._lifecycle.leaving:
            return "the node is stopping"
        core = self._core
        me = self._me.node_id
        if self._state.why_unreadable:
            return self._state.why_unreadable
        lag = self._lag()
        if lag and self._receiver.waits_for_room():
            return "it has no disk space for the snapshot that it needs"
        if lag and (arriving := self._receiver.under_way()):
            return arriving
        if me not in core.membership.members:
            if self._me.missing_members:
                return f"it cannot create the cluster without {', '.join(self._me.missing_members)}"
            return self._me.outside.reason if self._me.outside else "the node is not a member of a cluster yet"
        if core.distrusted:
            return "its log lacks entries that it had acknowledged, so it does not count towards a quorum"
        if self._state.replacing:
            return "a snapshot from the leader is replacing its state"
        becomes_voter = core.membership.auto_promote | core.membership.voters - core.committed_membership.all_voters
        reason = lag or self._event_log.commit_problem() or self._why_no_methods()
        return reason or ("it is being made a voter" if me in becomes_voter else "")

    def has_passed_barrier(self, since: float = float("-inf")) -> bool:
        """Return whether a barrier is complete that has started after a time; by default, whether any is."""
        _ = self._lag()  # notes the barriers that have become complete
        return self._complete > since and not self._state.why_unreadable

    def _lag(self) -> str:
        """Return why no recent barrier is complete, or an empty string if one is."""
        now = self._clock.seconds()
        reached = min(self._state.index, self._core.durable)
        while self._open and (self._open[0][1] <= reached or now - self._open[0][0] > self._valid):
            started, index = self._open.popleft()
            if index <= reached:
                self._complete = started
        if now - self._complete <= self._valid:
            return ""
        if not self._interval:
            return "barrier_interval_ms is 0, so that the node never checks whether it is up to date"
        if self._open:
            return f"it has not applied the last {self._open[-1][1] - reached} entries that the cluster has committed"
        if self._core.leader_id is None:
            # Without the addresses: anybody may read this.
            return "its cluster looks for it at another address" if self._book.sought_at() else "no leader is known"
        if self._core.role is Role.LEADER:
            return "no majority has confirmed yet that it leads"
        return f"node {self._core.leader_id}, the last known leader, has not yet said what is committed"
