"""Proposals, from the call to the applied entry. Each ends with a result, a definite refusal or an unknown outcome."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Generic, NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from ..errors import (
    ConsensusError,
    DeadlineExceeded,
    DomainError,
    InvariantBroken,
    NodeStopped,
    OutcomeUnknown,
    OutOfSpace,
    Overloaded,
    ProposalTooLarge,
)
from ..raft import EntryKind, NewEntry, Proposed, RaftCore, Role
from ..types import Response
from ._address_book import AddressBook
from ._applied import AppliedState
from ._context import NodeContext, Part
from ._deadlines import Deadlines
from ._driver import Driver
from ._replies import Replies
from ._space import Space

__all__ = ["FEW", "GATHER_SECONDS", "Applied", "Proposal", "Proposals"]

FEW = 32
"""Fewer proposals than these are not worth a batch of their own while another batch is under way. The way of a batch
through the cluster takes as much processor time as about fifteen proposals."""
GATHER_SECONDS = 0.001
"""How long a few proposals wait after the end of a batch for those that its callers make next. As soon as there are as
many as its callers can have made, the wait ends."""
_LONGEST_WAIT = 0.01
"""How long a few proposals wait at the leader for the end of a batch."""
_HELD_BACK_SECONDS = 0.01
"""How long proposals wait at a time while the log has almost no space (S-10)."""


class Applied(NamedTuple, Generic[Response]):
    """The result of a command, and the index of its entry in the log."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    result: Response


class Proposal(Deferred[Any]):
    """A proposal whose result a caller waits for. Cancelling it ends the wait, and does not undo the proposal.

    Common values are class attributes: setting them on each proposal would cost as much as everything else.
    """

    entry: NewEntry
    owner: Proposals
    """Counts the proposal if it expires. Set together with its own deadline."""
    forward = True
    """Whether it may be sent to the leader."""
    indexed = False
    """Whether the caller wants the index with the result."""
    encoded = False
    """Whether the caller is another node, which wants the result encoded."""
    deadline = 0.0
    """The proposal's own deadline; 0 if the deadline of its batch applies."""
    timeout = 0.0
    appended = False
    """Whether it is in the log. Set only if it has a deadline of its own; else its batch knows."""
    sent = False
    """Whether it was sent to the leader."""
    refusal: ConsensusError | None = None
    """Why it waits for a leader, if it does. It fails with this error at its deadline."""

    def done(self, index: int, value: Any) -> None:
        """Fire with the result, in the form that the caller wants."""
        self.callback(Applied(index, value) if self.indexed else value)

    def expire(self) -> None:
        """End the proposal, because its own deadline has passed."""
        self.owner.failed += 1
        self.late(self.timeout, self.appended)

    def late(self, timeout: float, appended: bool) -> None:
        """Fail. The outcome is unknown if the proposal was appended or sent."""
        if appended or self.sent:
            self.errback(OutcomeUnknown(f"no result within {timeout:g} s"))
        else:
            self.errback(self.refusal or DeadlineExceeded("propose", timeout))


class _Batch:
    """The proposals of one reactor turn, until the last of them is applied."""

    __slots__ = ("bytes", "count", "deadline", "first", "owner", "proposals", "term", "timeout")

    def __init__(self, owner: Proposals, deadline: float, timeout: float) -> None:
        self.owner = owner
        self.proposals: deque[Proposal] = deque()
        """Those that are not dealt with. The others are freed at once: the next ones then take the same memory."""
        self.bytes = 0
        self.deadline = deadline
        self.timeout = timeout
        self.first = 0
        """Index of the entry of the first proposal; 0 until the batch is appended."""
        self.term = 0
        self.count = 0
        """How many proposals were appended, including those that are dealt with."""

    @property
    def called(self) -> bool:
        """Whether all proposals are dealt with; for :class:`Deadlines`."""
        return not self.proposals

    def expire(self) -> None:
        """Fail the proposals without a deadline of their own, because the common one has passed."""
        for proposal in list(self.proposals):
            if not proposal.called and not proposal.deadline:
                self.owner.failed += 1
                proposal.late(self.timeout, self.first > 0)


class _Stray:
    """A proposal whose entry was truncated from this log. Another leader may still commit the entry at its index."""

    __slots__ = ("_owner", "called", "deadline", "index", "proposal", "term")

    def __init__(self, owner: Proposals, index: int, term: int, proposal: Proposal) -> None:
        self._owner = owner
        self.index = index
        self.term = term
        self.proposal = proposal
        self.deadline = proposal.deadline
        self.called = False
        """Whether it is dealt with; for :class:`Deadlines`."""

    def expire(self) -> None:
        """Drop it, because its deadline has passed: the log may never reach its index again."""
        self._owner.give_up(self)


class Proposals(Part):
    """Gathers the proposals of one reactor turn, appends them as one batch, and settles them when they are applied.

    At the leader, a batch goes to ``Driver.propose``. ``Applier`` then calls :meth:`settle` for each applied entry.

    :param forward: ``ForwardClient.proposal`` adds a proposal to :attr:`waiting`, if this node cannot append it.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        state: AppliedState,
        deadlines: Deadlines,
        book: AddressBook,
        space: Space,
        replies: Replies,
        *,
        forward: Callable[[Proposal], None],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._state = state
        self._deadlines = deadlines
        self._book = book
        self._space = space
        self._replies = replies
        self._forward = forward
        self._gathered: deque[_Batch] = deque()
        self.waiting: deque[Proposal] = deque()
        """Proposals that wait to be sent to a leader, which may be this node. They are older than the gathered ones."""
        self.batches_sent = 0
        """How many batches this node has appended or forwarded."""
        self._filling: _Batch | None = None
        self._flush_call: IDelayedCall | None = None
        self._waits_for_others = False
        """Whether that call is delayed so that more proposals gather."""
        self._enough = 1
        """As soon as so many proposals have gathered, they wait no longer."""
        self._gathers_until = 0.0
        """Until when fewer proposals wait after the end of a batch, in seconds of the clock."""
        self._callers = 0
        """A guess at how many callers there are: the number of proposals when the batches under way began to settle. 0
        until then."""
        self._waits_for_space = False
        """Whether that call is delayed for lack of space. New proposals need their own deadline until then."""
        self._pending: deque[_Batch] = deque()
        self._strays: dict[int, list[_Stray]] = {}
        self._max_bytes = node.config.max_proposal_bytes
        self._max_count = node.config.max_pending_proposals
        # The common deadline of a batch is only watched once the batch is appended.
        self._longest_wait = min(_LONGEST_WAIT, node.config.effective_proposal_timeout / 100)
        self._batch_entries = node.pieces.batch_entries
        self._batch_bytes = node.pieces.batch_bytes
        self.count = 0
        """The number of proposals that take a place in the queue. An expired one keeps its place until its entry is
        applied."""
        self.bytes = 0
        self.applied = 0
        """How many proposals were appended here, and applied."""
        self.seconds = 0.0
        """How long these took in total."""
        self.waits = False
        """Whether an applied entry may settle a proposal."""
        self.failed = 0
        """Proposals that have ended with an error of the node, not of the application."""

    def submit(
        self,
        payload: bytes,
        kind: int = EntryKind.COMMAND,
        session: int = 0,
        sequence: int = 0,
        timeout: float | None = None,
        frees: bool = False,
    ) -> Proposal:
        """Add a proposal to the present batch. The caller has checked the time-out, and may still set its attributes.

        :param frees: whether the command frees disk space.
        :raises ConsensusError: if the proposal is refused at once.
        """
        size = len(payload)
        if size > self._max_bytes:
            raise ProposalTooLarge(size, self._max_bytes)
        if self.count >= self._max_count:
            raise Overloaded("proposals", self._max_count)
        if self.bytes + size > self._space.most_pending:
            raise Overloaded("proposal bytes", self._space.most_pending)
        if self._state.applying:
            raise InvariantBroken("apply proposed a command")
        self.count += 1
        self.bytes += size
        batch = self._filling
        if batch is None or self._is_full(batch):
            batch = self._begin_batch()
        elif self._waits_for_others and len(batch.proposals) + 1 >= self._enough:
            self._flush_in(0)
        proposal = Proposal()
        # NewEntry(...) would take twice as long, because its constructor is written in Python.
        proposal.entry = tuple.__new__(NewEntry, (payload, kind, session, sequence, frees))
        batch.proposals.append(proposal)
        batch.bytes += size
        if timeout is None and self._waits_for_space:
            timeout = self._config.effective_proposal_timeout
        if timeout is not None:
            self._give_deadline(proposal, timeout, self._clock.seconds() + timeout)
        return proposal

    def _begin_batch(self) -> _Batch:
        clock, timeout = self._clock, self._config.effective_proposal_timeout
        batch = self._filling = _Batch(self, clock.seconds() + timeout, timeout)
        self._gathered.append(batch)
        if self._flush_call is None:
            self._flush_call = clock.callLater(0, self._flush_or_wait)
        return batch

    def _give_deadline(self, proposal: Proposal, timeout: float, deadline: float, in_order: bool = False) -> None:
        proposal.owner, proposal.timeout, proposal.deadline = self, timeout, deadline
        self._deadlines.add(proposal, in_order)

    def _flush_or_wait(self) -> None:
        """Hand the oldest batch to the core. A small one waits for the end of the batch under way, then for others."""
        wait = 0.0
        if len(self._gathered) == 1:
            if self._pending:
                self._enough, wait = FEW, self._longest_wait
            elif self._enough > 1:
                wait = self._gathers_until - self._clock.seconds()
        if wait > 0 and len(self._gathered[0].proposals) < self._enough:
            self._flush_call = self._clock.callLater(wait, self.flush)
            self._waits_for_others = True
        else:
            self.flush()

    def hurry(self) -> None:
        """Flush before the end of the reactor turn, if there is only one proposal and no other caller is expected."""
        if self.count == self._enough == 1:
            self.flush()

    def _flush_in(self, seconds: float) -> None:
        assert self._flush_call is not None
        self._flush_call.reset(seconds)
        self._waits_for_others = seconds > 0

    def flush(self) -> None:
        """Hand the oldest batch to the core; the others follow in later turns."""
        if self._flush_call is not None and self._flush_call.active():
            self._flush_call.cancel()
        self._flush_call, self._waits_for_others, self._waits_for_space = None, False, False
        if self._gathered or self.waiting:
            self._driver.propose(self._route_oldest_batch, self._core_answered)

    def _route_oldest_batch(self) -> list[NewEntry]:
        """Decide where the oldest batch goes; return its entries if this node is to append them.

        If this node cannot append it, the batch is forwarded. If there is no space, it waits or is refused. It stays
        queued until that is done, so that :meth:`stop` finds it.
        """
        core = self._core
        if self.waiting and core.takes_proposals:
            self._take_back_waiting()
        if not self._gathered:
            return []
        batch = self._gathered[0]
        if core.full_members:
            self._filling = None  # a refused caller may propose again at once
            self._refuse_unless_freeing(OutOfSpace(core.full_members, self._space.missing_bytes))
            if not self._gathered:
                return []
            # One batch at a time, so that a shrinking reserve is noticed before it is used up.
            if core.role is Role.LEADER and (self._space.writes_must_wait or core.durable < core.last.index):
                self._wait_for_space()
                return []
        if batch is self._filling:
            self._filling = None
        if len(self._gathered) > 1 and self._flush_call is None:
            self._flush_call = self._clock.callLater(0, self.flush)
        self._drop_ended(batch)
        if core.takes_proposals and batch.proposals:
            return [each.entry for each in batch.proposals]
        self._pass_on(batch)
        self._dealt_with(batch)
        return []

    def _take_back_waiting(self) -> None:
        """Put the proposals that have waited for a leader before all others, because this node leads now."""
        batches: list[_Batch] = []
        while self.waiting:
            if not batches or self._is_full(batches[-1]):
                batches.append(_Batch(self, self._clock.seconds(), 0.0))  # each of them has its own deadline
            proposal = self.waiting.popleft()
            batches[-1].proposals.append(proposal)
            batches[-1].bytes += len(proposal.entry.payload)
        self._gathered.extendleft(reversed(batches))

    def _is_full(self, batch: _Batch) -> bool:
        return len(batch.proposals) >= self._batch_entries or batch.bytes >= self._batch_bytes

    def _core_answered(self, outcome: Proposed | ConsensusError) -> None:
        """Record that the oldest batch was appended, or refuse its proposals."""
        batch = self._gathered[0]
        if isinstance(outcome, Proposed):
            batch.first, batch.term = outcome.first, outcome.term
            for proposal in batch.proposals:
                if proposal.deadline:
                    proposal.appended = True
            batch.count = len(batch.proposals)
            self._gathered.popleft()
            self._pending.append(batch)
            self.batches_sent += 1
            self.waits = True
            self._deadlines.add(batch, True)
        else:
            for proposal in _take_rest(batch):
                self.fail(proposal, outcome)
            self._dealt_with(batch)

    def _drop_ended(self, batch: _Batch) -> None:
        """Remove the proposals that have expired or were cancelled."""
        for proposal in [each for each in batch.proposals if each.called]:
            batch.proposals.remove(proposal)
            self.release(proposal)

    def _dealt_with(self, batch: _Batch) -> None:
        if self._gathered and self._gathered[0] is batch:
            self._gathered.popleft()

    def _refuse_unless_freeing(self, error: OutOfSpace) -> None:
        """Refuse all gathered proposals that do not free space."""
        for batch in list(self._gathered):
            for proposal in [each for each in batch.proposals if not each.entry.frees]:
                batch.proposals.remove(proposal)
                batch.bytes -= len(proposal.entry.payload)
                self.fail(proposal, error)

    def _wait_for_space(self) -> None:
        """Let the gathered proposals wait for space in the log, in one batch. Each gets its own deadline."""
        for batch in self._gathered:
            self._drop_ended(batch)
            for proposal in batch.proposals:
                if not proposal.deadline:
                    self._give_deadline(proposal, batch.timeout, batch.deadline)
        self._filling = None
        first = self._gathered.popleft()
        while self._gathered and not self._is_full(first):
            following = self._gathered.popleft()
            first.proposals += following.proposals
            first.bytes += following.bytes
        self._gathered.appendleft(first)
        if self._flush_call is None:
            self._flush_call = self._clock.callLater(_HELD_BACK_SECONDS, self.flush)
            self._waits_for_space = True

    def _pass_on(self, batch: _Batch) -> None:
        """Forward proposals that cannot be appended here. Each gets its own deadline."""
        for proposal in _take_rest(batch):
            try:
                if not proposal.deadline:
                    self._give_deadline(proposal, batch.timeout, batch.deadline, in_order=True)
                self._forward(proposal)
            except Exception as error:
                self.fail(proposal, OutcomeUnknown("the node failed") if proposal.sent else NodeStopped(error))
                raise

    def truncated(self, after: int) -> None:
        """Handle the truncation of all entries after index ``after``: their proposals become strays."""
        pending = self._pending
        while pending and pending[-1].first + len(pending[-1].proposals) > after + 1:
            batch = pending.pop()
            keep = max(after + 1 - batch.first, 0)
            proposals = list(batch.proposals)
            for index, proposal in enumerate(proposals[keep:], batch.first + keep):
                self._stray(index, batch, proposal)
            batch.proposals = deque(proposals[:keep])
            batch.count -= len(proposals) - keep
            if not batch.called:
                pending.append(batch)
                break
        self.waits = bool(pending or self._strays)

    def _stray(self, index: int, batch: _Batch, proposal: Proposal) -> None:
        if proposal.called:
            self.release(proposal)
            return
        if not proposal.deadline:
            proposal.owner, proposal.timeout, proposal.deadline = self, batch.timeout, batch.deadline
        proposal.appended = True
        stray = _Stray(self, index, batch.term, proposal)
        self._strays.setdefault(index, []).append(stray)
        self._deadlines.add(stray, False)

    def give_up(self, stray: _Stray) -> None:
        """Drop a stray whose deadline has passed."""
        stray.called = True
        left = self._strays[stray.index]
        left.remove(stray)
        if not left:
            del self._strays[stray.index]
        self.waits = bool(self._pending or self._strays)
        self.release(stray.proposal)
        if not stray.proposal.called:
            stray.proposal.expire()

    def settle(self, index: int, term: int, value: Any, as_is: bool) -> None:
        """Settle the proposal of an applied entry. Called for every index, in order, while ``waits`` is set.

        :param value, as_is: the outcome of the entry; see :meth:`Replies.for_caller`.
        """
        pending = self._pending
        if pending:
            batch = pending[0]
            if index == batch.first:
                if not self._callers:
                    self._callers = self.count
                proposal = batch.proposals.popleft()
                batch.first = index + 1
                if not batch.proposals:
                    pending.popleft()
                    self.waits = bool(pending or self._strays)
                    self.applied += batch.count
                    self.seconds += batch.count * (self._clock.seconds() - batch.deadline + batch.timeout)
                self._settle(proposal, index, term == batch.term, value, as_is)
        if self._strays:
            for stray in self._strays.pop(index, ()):
                stray.called = True
                self._settle(stray.proposal, index, term == stray.term, value, as_is)
            self.waits = bool(pending or self._strays)

    def _settle(self, proposal: Proposal, index: int, ours: bool, value: Any, as_is: bool) -> None:
        self.count -= 1
        self.bytes -= len(proposal.entry[0])
        if proposal.called:
            return  # expired or cancelled
        if not ours:
            self.failed += 1
            proposal.errback(self._book.not_leader())  # another entry is at its index: it was not done
        else:
            try:
                value = self._replies.for_caller(index, value, as_is, proposal.encoded)
            except ConsensusError as error:
                proposal.errback(error)
            else:
                proposal.done(index, value)

    def entries_applied(self) -> None:
        """Let a few proposals wait for those that callers make next, if no other batch is under way any more."""
        if self._callers and not self._pending:
            waiting = len(self._filling.proposals) if self._filling is not None else 0
            self._enough, self._callers = min(self._callers, FEW), 0
            if self._enough > 1:
                self._gathers_until = self._clock.seconds() + GATHER_SECONDS
            if self._waits_for_others:
                self._flush_in(GATHER_SECONDS if waiting < self._enough else 0)

    def superseded(self, index: int) -> None:
        """Fail the proposals up to ``index``: a snapshot replaced their entries, and the results are lost (J-45)."""
        strays = [stray for i in [i for i in self._strays if i <= index] for stray in self._strays.pop(i)]
        for stray in strays:
            stray.called = True
        lost = [stray.proposal for stray in strays]
        while self._pending and self._pending[0].first <= index:
            batch = self._pending[0]
            lost.append(batch.proposals.popleft())
            batch.first += 1
            if batch.called:
                self._pending.popleft()
        self.waits = bool(self._pending or self._strays)
        for proposal in lost:
            self.fail(proposal, OutcomeUnknown("a snapshot replaced the entry"))

    def fail(self, proposal: Proposal, error: ConsensusError) -> None:
        """End a proposal with an error, unless it has ended already."""
        self.release(proposal)
        if not proposal.called:
            if not isinstance(error, DomainError):
                self.failed += 1
            proposal.errback(error)

    def release(self, proposal: Proposal) -> None:
        """Stop counting a proposal that has ended."""
        self.count -= 1
        self.bytes -= len(proposal.entry[0])

    def stop(self) -> None:
        """Fail all proposals: those that were not appended have done nothing, the others have an unknown outcome."""
        gathered = [*self.waiting, *(p for batch in self._gathered for p in _take_rest(batch))]
        self.waiting.clear()
        appended = [p for batch in self._pending for p in batch.proposals]
        appended += [stray.proposal for strays in self._strays.values() for stray in strays]
        self._gathered.clear()
        self._pending.clear()
        self._strays.clear()
        self._filling, self.waits, self._waits_for_others = None, False, False
        if self._flush_call is not None:
            self._flush_call.cancel()
            self._flush_call = None
        for proposal in gathered:
            self.fail(proposal, NodeStopped(self._life.cause))
        for proposal in appended:
            self.fail(proposal, OutcomeUnknown("the node stopped"))


def _take_rest(batch: _Batch) -> Iterator[Proposal]:
    """Take the remaining proposals out of a batch, one by one. If the loop ends early, the rest stays in the batch."""
    while batch.proposals:
        yield batch.proposals.popleft()


def check_session(session: object, sequence: object) -> None:
    """Refuse an invalid session or sequence.

    :raises ValueError: if one is given without the other, or is out of range.
    """
    for name, value in (("session", session), ("sequence", sequence)):
        if type(value) is not int or not 0 <= value < 1 << 63:
            raise ValueError(f"{name} must be a number from 0 to 2**63 - 1, not {value!r}")
    if bool(session) is not bool(sequence):
        raise ValueError("a session needs a sequence from 1 on, and a sequence needs a session")


def is_proposable(kind: int) -> bool:
    """Whether clients may propose entries of this kind."""
    return kind in (EntryKind.COMMAND, EntryKind.SESSION, EntryKind.NOOP)
