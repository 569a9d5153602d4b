"""Deploys: decides whether this member may run methods, and lets the member with the newest release lead.

The state records the releases, and which one runs commands. A leader with another one *takes over*: it runs its pending
migrations, and records its release. Before that, it asks the other voters for theirs, and hands over to a better one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, DeferredList

from ...errors import ConsensusError, MemberUnfit
from ...raft import CANNOT_LEAD, RaftCore
from ...status import ReleaseStatus, Status
from .._clock import Timer
from .._commands._method_counts import traceback_of
from .._context import NodeContext, Part
from .._driver import Driver
from .._problems import Found
from .._replies import describe
from .._state._applied import AppliedState
from .._state._space import Space
from ._interfaces import IEvaluatingMachine
from ._problems import DATABASE_DAMAGED, UNFIT

_POLL_SECONDS: Final = 0.25
_REFRESH_SECONDS: Final = 5.0
"""How often the leader asks for the others' releases while no member has restarted, and none is better."""
_NEW, _PENDING, _SOUND = 1 << 32, 1 << 33, 1 << 34
"""The ranks of a release that has never led, of pending migrations, and of sound data. They exceed all numbers."""
_NO_EVENTS: Final = (1 << 62) - 1
_MAX_ERROR_TEXT: Final = 600


class Releases(Part):
    """Compares this member's release with the state, and at the leader with those of the other voters.

    :param ask: ``StatusReports.ask``.
    :param has_caught_up: returns whether this node has applied everything that was committed before its start.
    :param changed: called when :attr:`is_to_take_over` or :attr:`refusal` may have changed.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        state: AppliedState,
        machine: IEvaluatingMachine,
        space: Space,
        ask: Callable[[int, int, float], Deferred[tuple[Status, Any]]],
        has_caught_up: Callable[[], bool],
        changed: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._state = state
        self._machine = machine
        self._space = space
        self._ask = ask
        self._has_caught_up = has_caught_up
        self._changed = changed
        self._timer = Timer(node.clock, self._poll)
        self._is_asking = self._is_migrating = False
        self._failure = ""
        """Why this member is unfit until it restarts."""
        self._libraries = ""
        """Why no migration can run, if the members have different libraries."""
        self._others: dict[int, Status] = {}
        self._asked_about: object = None
        """The circumstances in which the others were asked last."""
        self._ask_again_at = 0.0
        self._stays_in = 0
        """The term in which this node has found no better leader."""
        self._hand_over_at = 0.0
        self._seen_term = 0
        self._problems.add_check(self._find_problems)

    # This member

    def _own(self) -> ReleaseStatus:
        own = self._machine.release(self._me.identity.cluster_id)
        unfit = self._failure or own.unfit or (self._libraries if own.pending else "")
        return own if unfit == own.unfit else replace(own, unfit=unfit)

    def status(self) -> ReleaseStatus:
        """Return the release as it is reported. While the log is replayed, the state says nothing about its fitness."""
        own, core = self._own(), self._core
        is_current = self._has_caught_up() or (core.leads and self._state.term == core.term)
        can_lead = not (own.unfit or self._space.full or self._lifecycle.leaving)
        unfit = own.unfit if is_current else self._failure
        return replace(own, unfit=unfit, is_migrating=self._is_migrating, can_lead=can_lead)

    def may_read(self) -> bool:
        """Return whether code of the application may read the state now (rule 9).

        :raises MemberUnfit: if waiting would not help.
        """
        own = self._own()
        if own.unfit and self.status().unfit:
            raise MemberUnfit(self._me.node_id, own.unfit)
        return bool(own.number) and not own.pending and not own.unfit

    def why_not_ready(self) -> str:
        """Return why the methods of this member's release do not all work yet, or nothing. Anybody may read it."""
        own = self._own()
        if own.unfit:
            return "it runs no methods, because its release does not fit the data"
        if own.pending:
            return f"its migrations have not run yet: {', '.join(own.pending)}"
        return "" if 0 < own.number <= own.leading else "no member with its release has led yet"

    @property
    def is_leading(self) -> bool:
        """Whether the state records that this member's release runs commands, and it is able to."""
        own = self._own()
        return 0 < own.number == own.leading and not own.pending and not own.unfit

    @property
    def is_to_take_over(self) -> bool:
        """Whether this leader has to run its migrations, or only to record its release, before any command."""
        return self._stays() and not self.is_leading and not self._own().unfit

    @property
    def refusal(self) -> MemberUnfit | None:
        """The error for commands if this leader is unfit, and nobody can take its place."""
        return MemberUnfit(self._me.node_id, unfit) if self._stays() and (unfit := self._own().unfit) else None

    def _stays(self) -> bool:
        return self._core.leads and self._stays_in == self._core.term

    def migrating(self, is_migrating: bool) -> None:
        """Note that this leader starts or stops to take over."""
        pending = ", ".join(self._own().pending)
        if is_migrating and pending:
            text = "node {node} runs the migrations {names}; commands wait until they are applied"
            self._log.info(text, node=self._me.node_id, names=pending)
        elif self._is_migrating and self.is_leading:
            text = "node {node} runs commands with release {number} of the application"
            self._log.info(text, node=self._me.node_id, number=self._own().number)
        self._is_migrating = is_migrating
        self._hold_time()

    def migration_failed(self, error: BaseException) -> None:
        """Become unfit until the next start."""
        text = "The migration at node {node} has failed, and has changed nothing:\n{traceback}"
        self._log.error(text, node=self._me.node_id, traceback=traceback_of(error))
        self.fail(f"its migration has failed with {describe(error, _MAX_ERROR_TEXT)}")

    def fail(self, reason: str) -> None:
        """Become unfit until the next start, and hand over if this node leads."""
        self._failure, self._stays_in, self._asked_about = reason, 0, None
        self._hold_time()
        self._timer.start(0)

    def _hold_time(self) -> None:
        """Nobody can renew anything while no command runs."""
        self._core.hold_time(self._is_migrating or bool(self._own().unfit))

    def _find_problems(self, status: Status) -> Iterator[Found]:
        if status.release is not None and status.release.unfit:
            yield Found(UNFIT, f"runs no methods: {status.release.unfit}")
        if status.release is not None and status.release.damage:
            yield Found(DATABASE_DAMAGED, f"has found its database damaged: {status.release.damage}")

    # The other members

    def update(self) -> None:
        """Ask the others as soon as this node has begun to lead. Call this after entries were applied."""
        if self._core.leads and self._seen_term != self._core.term == self._state.term:
            self._seen_term = self._core.term
            self._timer.start(0)

    def restarted(self, node_id: int) -> None:
        """Note that a member has started again, perhaps with another release."""
        self._others.pop(node_id, None)
        self.rank_voters()
        self._asked_about = None
        self._timer.start(0)

    def start(self) -> None:
        """Start to check regularly whether another member should lead."""
        self._timer.start(_POLL_SECONDS)

    def _poll(self) -> None:
        self._timer.start(_POLL_SECONDS)
        self._hold_time()
        core, own = self._core, self._own()
        leads = core.leads and self._state.term == core.term
        if self._is_asking or not (leads or (own.pending and self._machine.library)):
            return
        about = core.term, leads, core.membership, own
        if about != self._asked_about or self._clock.seconds() >= self._ask_again_at:
            self._is_asking, self._asked_about = True, about
            _ = self._lifecycle.background(self._compare, "comparing releases")

    async def _compare(self) -> None:
        core, term, applied = self._core, self._core.term, self._state.index
        try:
            others = sorted(core.membership.members.keys() - {self._me.node_id})
            calls = [self._ask(each, _NO_EVENTS, self._config.control_timeout) for each in others]
            replies = await DeferredList(calls, consumeErrors=True)
            self._others = {each: reply[0] for each, (is_up, reply) in zip(others, replies, strict=True) if is_up}
            await self._lifecycle.sleep(0)  # the last call may have ended during a step
            self._compare_libraries()
            self._ask_again_at = self._clock.seconds() + (_REFRESH_SECONDS if self._is_settled() else 0)
            if core.leads and core.term == term == self._state.term:
                await self._choose_leader(applied)
        finally:
            self._is_asking = False

    def _compare_libraries(self) -> None:
        own = self._machine.library
        other = next((each for each in self._others.values() if each.library != own), None)
        self._libraries = ""
        if other is not None:
            self._libraries = (
                f"its migration cannot run while it has {own}, and node {other.node_id} has {other.library}; upgrade "
                "that library by itself, on all members"
            )

    def _is_settled(self) -> bool:
        """Return whether only the restart of a member can call for another leader."""
        own, now = self._own(), self._clock.seconds()
        responding = [
            each for each, peer in self._core.progress().items() if now - peer.last_contact < _REFRESH_SECONDS
        ]
        releases = [self._others[each].release if each in self._others else None for each in responding]
        return self.is_leading and all(
            each is not None
            and each.leading_since == own.leading_since
            and (each.unfit or (each.can_lead and _rank(each) <= _rank(own)))
            for each in releases
        )

    def rank_voters(self) -> Mapping[int, int]:
        """Tell the core whom to prefer in every handover, by what the voters have reported last; return the ranks."""
        own, ranks = self.status(), dict[int, int]()
        for node_id, status in self._others.items():
            if (other := status.release) is None or node_id not in self._core.membership.voters:
                continue
            if other.id == own.id:
                other = replace(other, number=own.number, pending=own.pending)
            elif other.leading_since != own.leading_since:  # it has not applied the last deploy, or this node has not
                other = replace(other, number=other.number or own.number, pending=())
            ranks[node_id] = _rank(other) if other.can_lead else CANNOT_LEAD
        ranks[self._me.node_id] = _rank(own) if own.can_lead else CANNOT_LEAD
        self._core.rank_voters(ranks)
        return ranks

    async def _choose_leader(self, applied: int) -> None:
        """Hand over to a better voter, or else stay.

        :param applied: the applied index before the others were asked.
        """
        core, term, ranks = self._core, self._core.term, self.rank_voters()
        enough = applied - self._config.replication_lag_threshold
        better = [
            (rank, self._others[each].last_applied, -each)
            for each, rank in ranks.items()
            if rank > ranks[self._me.node_id]
            and self._others[each].recovered
            and self._others[each].last_applied >= enough
        ]
        if better and core.takes_proposals and not self._is_migrating and self._clock.seconds() >= self._hand_over_at:
            await self._hand_over(-max(better)[2])
        if core.leads and core.term == term:
            self._stays_in = term
            self._changed()

    async def _hand_over(self, target: int) -> None:
        own = self.status()
        why = "has a newer release" if own.can_lead and not own.damage else "is able to run commands"
        self._log.info(
            "node {node} hands over to node {target}, which {why}", node=self._me.node_id, target=target, why=why
        )
        token: Deferred[int] = Deferred()
        self._driver.transfer(token, target)
        try:
            await token
        except ConsensusError as error:
            self._lifecycle.check_running()
            self._hand_over_at = self._clock.seconds() + 2 * self._config.election_timeout_max
            self._log.warn("node {node} still leads, and tries again soon: {error}", node=self._me.node_id, error=error)


def _rank(release: ReleaseStatus) -> int:
    return (release.number or _NEW) + _PENDING * bool(release.pending) + _SOUND * (not release.damage)
