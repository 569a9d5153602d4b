"""Forwards requests to the leader: in order, over one hop at most, and never executed twice (J-42, H-88).

A proposal that certainly did nothing waits for a leader until its deadline, unless a later one has been sent. A request
that was sent and got no reply has an unknown outcome.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from .. import _cbor
from ..errors import (
    ConsensusError,
    InvalidMessage,
    NodeStopped,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
    ResultUnavailable,
    TransferInProgress,
)
from ..network import (
    MAX_FORWARDED,
    MAX_TIMEOUT_MS,
    ForwardedOutcome,
    ForwardedProposal,
    OperateReply,
    OperateRequest,
    Progress,
    ProposeReply,
    ProposeRequest,
    RpcReply,
    decode_forwarded_error,
)
from ..raft import EntryKind, RaftCore
from ..types import RaftTypes
from ._address_book import AddressBook
from ._context import NodeContext, Part
from ._driver import Driver
from ._peers import Peers
from ._proposals import FEW, GATHER_SECONDS, Proposal, Proposals
from ._replies import describe

__all__ = ["ForwardClient"]

_LARGE_BYTES = 64 << 10
"""On a slow link, a transport may see no progress of a larger batch for seconds."""


@attrs.define(eq=False)
class _Sent:
    """A batch of proposals that was sent to a leader.

    :param number: the value of ``Proposals.batches_sent`` that includes this batch.
    :param moved_at: when it was sent, or when more of its bytes last arrived.
    """

    leader_id: int
    term: int
    proposals: list[Proposal]
    number: int
    moved_at: float


class ForwardClient(Part):
    """Forwards proposals and administrative operations to the leader, where ``ForwardServer`` carries them out.

    Proposals are sent in batches, one batch at a time for each leader and term. New proposals gather for the next
    batch. So they stay in order, and the leader handles one request of this node at a time, whatever the load. A batch
    that may be lost holds up the next one for an election timeout, or a large one for ``rpc_timeout``; the leader never
    appends it after a later one.

    After a batch, a few proposals wait a moment for others: callers that get a result often propose again at once.
    Otherwise, small and large batches would alternate.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        types: RaftTypes,
        book: AddressBook,
        peers: Peers,
        proposals: Proposals,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._types = types
        self._book = book
        self._peers = peers
        self._proposals = proposals
        self._number = 0
        """Number of the last request."""
        self._awaited: dict[int, None] = {}
        """The numbers of the requests that have no reply yet, oldest first."""
        self._waiting = proposals.waiting
        self._under_way: set[_Sent] = set()
        self._latest: _Sent | None = None
        """The newest batch under way. The next batch to the same leader waits for its end."""
        self._scheduled = False
        self._gathering: IDelayedCall | None = None
        """Sends the queued proposals, unless enough arrive before."""
        self._enough = 1
        """How many proposals need not wait for others."""
        self._retry: IDelayedCall | None = None
        self._retry_interval = node.config.heartbeat_interval / 4
        self._not_before = -math.inf
        """When the leader is tried again, after it has refused a batch."""
        self._wait_until = self._clock.seconds() + 2 * node.config.election_timeout_max
        """From then on, proposals do not wait for a leader. Infinite while there is one."""
        self._is_member = bool(core.membership.members)

    def proposal(self, proposal: Proposal) -> None:
        """Queue a proposal for the leader, or refuse it. The proposal must have its own deadline."""
        waiting = self._waiting
        while waiting and waiting[0].called:  # expired ones must not fill the queue
            self._proposals.release(waiting.popleft())
        proposal.refusal = refusal = self._refusal()
        if not proposal.forward or (refusal is not None and self._clock.seconds() >= self._wait_until):
            self._proposals.fail(proposal, refusal or self._book.not_leader())
            return
        waiting.append(proposal)
        if self._gathering is None or len(waiting) >= self._enough:
            self._schedule()

    def _refusal(self) -> ConsensusError | None:
        """Return why there is no other node to send proposals to, or None if there is one."""
        if (target := self._core.transferring) is not None:
            return TransferInProgress(target)
        leader = self._book.leader()
        return self._book.not_leader() if leader is None or leader.node_id == self._me.node_id else None

    def leader_changed(self) -> None:
        """Send the queued proposals to a new leader, without waiting for the batch sent to the old one."""
        was_member, self._is_member = self._is_member, bool(self._core.membership.members)
        if self._core.leader_id is not None:
            self._wait_until = math.inf
        elif self._wait_until == math.inf or not was_member:
            self._wait_until = self._clock.seconds() + 2 * self._config.election_timeout_max
        self._not_before = -math.inf
        self._schedule()

    def _schedule(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        # When the driver's present step has ended, all proposals of this reactor turn are queued.
        if self._waiting and not self._scheduled:
            self._scheduled = True
            self._driver.after_step(self._send_next)

    def _send_next(self) -> None:
        self._scheduled = False
        core, now = self._core, self._clock.seconds()
        if core.takes_proposals:
            self._proposals.flush()
            return
        refusal = self._refusal()
        while self._waiting and (self._waiting[0].called or (self._life.leaving and core.leader_id is None)):
            self._proposals.fail(self._waiting.popleft(), NodeStopped())
        if refusal is None and now >= self._not_before and not self._awaits_reply(now):
            assert core.leader_id is not None
            if proposals := self._next_batch():
                self._proposals.batches_sent += 1
                self._send(_Sent(core.leader_id, core.term, proposals, self._proposals.batches_sent, now))
        if self._waiting and self._retry is None:
            self._retry = self._clock.callLater(self._retry_interval, self._try_again)

    def _awaits_reply(self, now: float) -> bool:
        """Return whether the next batch has to wait for the one before."""
        latest = self._latest
        if latest is None or (latest.leader_id, latest.term) != (self._core.leader_id, self._core.term):
            return False
        silence = now - latest.moved_at
        return silence < self._config.election_timeout_min or (
            silence < self._config.bulk_timeout
            and sum(len(each.entry.payload) for each in latest.proposals) > _LARGE_BYTES
        )

    def _try_again(self) -> None:
        self._retry = None
        self._schedule()

    def _next_batch(self) -> list[Proposal]:
        """Take as many proposals from the front of the queue as fit into one request."""
        batch: list[Proposal] = []
        size, limit = 0, self._config.max_payload_bytes
        while self._waiting and len(batch) < MAX_FORWARDED:
            proposal = self._waiting[0]
            if proposal.called:  # expired or cancelled, and never sent
                self._proposals.release(self._waiting.popleft())
                continue
            size += len(proposal.entry.payload)
            if batch and size > limit:
                break
            batch.append(self._waiting.popleft())
        return batch

    def _send(self, sent: _Sent) -> None:
        self._under_way.add(sent)
        self._latest = sent
        now = sent.moved_at
        forwarded = []
        longest = 0.001
        for proposal in sent.proposals:
            payload, kind, session, sequence, frees = proposal.entry
            remaining = proposal.deadline - now
            longest = max(longest, remaining)
            proposal.sent, proposal.refusal = True, None
            forwarded.append(ForwardedProposal(payload, int(kind), session, sequence, _milliseconds(remaining), frees))
        request = ProposeRequest(sent.term, *self._next_numbers(), tuple(forwarded))

        def moved(_size: int) -> None:
            sent.moved_at = self._clock.seconds()

        _ = self._call(sent.leader_id, request, longest, moved).addCallbacks(
            self._replied, self._failed, callbackArgs=(sent,), errbackArgs=(sent,)
        )

    def _end(self, sent: _Sent, outcomes: Sequence[ForwardedOutcome | ConsensusError]) -> None:
        """Settle the proposals of a batch, and let the next one go. Those that may wait for a leader do so."""
        if sent not in self._under_way:
            return
        self._under_way.discard(sent)
        if self._latest is sent:
            self._latest = None
        ended = list(zip(sent.proposals, outcomes, strict=True))
        # Only from the end of the newest batch, so that none is sent again after a later one.
        newest = sent.number == self._proposals.batches_sent
        while newest and ended and isinstance(refusal := ended[-1][1], NotLeader | TransferInProgress):
            proposal = ended.pop()[0]
            proposal.sent, proposal.refusal = False, refusal
            self._waiting.appendleft(proposal)
            self._not_before = self._clock.seconds() + self._retry_interval
        waiting = len(self._waiting)
        self._enough = min(waiting + len(ended), FEW)
        if waiting >= self._enough:
            self._schedule()
        elif self._enough > 1 and self._gathering is None:
            self._gathering = self._clock.callLater(GATHER_SECONDS, self._gathered)
        for proposal, outcome in ended:
            if isinstance(outcome, ForwardedOutcome):
                self._settle(proposal, outcome)
            else:
                self._proposals.fail(
                    proposal, self._book.not_leader() if isinstance(outcome, TransferInProgress) else outcome
                )

    def _gathered(self) -> None:
        self._gathering = None
        self._schedule()

    def _replied(self, reply: RpcReply, sent: _Sent) -> None:
        if not isinstance(reply, ProposeReply) or len(reply.outcomes) != len(sent.proposals):
            self._failed(Failure(OutcomeUnknown("the leader answered with the wrong message")), sent)
        else:
            self._end(sent, [self._error_of(each) if each.error else each for each in reply.outcomes])

    def _settle(self, proposal: Proposal, outcome: ForwardedOutcome) -> None:
        proposals = self._proposals
        value: Any = outcome.index
        try:
            if proposal.entry.kind == EntryKind.COMMAND:
                value = self._types.decode_response(outcome.payload)
        except Exception as error:  # an error in the application's conversion concerns this proposal only
            proposals.fail(proposal, ResultUnavailable(outcome.index, describe(error)))
            return
        proposals.release(proposal)
        if not proposal.called:
            proposal.done(outcome.index, value)

    def _failed(self, failure: Failure, sent: _Sent) -> None:
        self._end(sent, [self._meaning(failure)] * len(sent.proposals))

    async def operation(self, name: str, arguments: Mapping[str, Any], timeout: float) -> Any:
        """Have the leader carry out an administrative operation; return its result as plain data."""
        leader = self._book.leader()
        if leader is None:
            raise self._book.not_leader()
        request = OperateRequest(
            self._core.term, *self._next_numbers(), name, _cbor.dumps(dict(arguments)), _milliseconds(timeout)
        )
        try:
            # The network's timeout starts anew while earlier requests are arriving; the caller's must not.
            limit = timeout + 2 * self._config.control_timeout
            reply = await self._call(leader.node_id, request, timeout).addTimeout(limit, self._clock)
        except CancelledError:
            if self._life.running:
                raise
            raise OutcomeUnknown("the node stopped after it had forwarded the request") from None
        except Exception as error:
            raise self._meaning(Failure()) from error
        if not isinstance(reply, OperateReply):
            raise OutcomeUnknown("the leader answered with the wrong message")
        if reply.error:
            raise self._error_of(reply)
        try:
            return _cbor.loads(reply.payload, max_items=_cbor.MANY_ITEMS)
        except _cbor.CborError as error:
            raise OutcomeUnknown(f"the operation was done, but the leader's reply cannot be read ({error})") from error

    def _next_numbers(self) -> tuple[int, int]:
        """Return the number of the oldest request that waits for its reply, and the number of a new one."""
        self._number += 1
        self._awaited[self._number] = None
        return next(iter(self._awaited)), self._number

    def _call(
        self, leader_id: int, request: ProposeRequest | OperateRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        # Wait a little longer than the leader itself does, so that its reply can still arrive.
        limit = min(timeout, MAX_TIMEOUT_MS / 1000) + self._config.control_timeout
        return self._peers.call(leader_id, request, limit, progress).addBoth(self._answered, request.number)

    def _answered(self, result: Any, number: int) -> Any:
        del self._awaited[number]
        return result

    def _meaning(self, failure: Failure) -> ConsensusError:
        """Return the error for the caller of a forwarded request that got no reply."""
        error = failure.value
        if isinstance(error, PeerUnreachable) and not error.sent:
            return self._book.not_leader()  # nothing has happened; the caller can ask the leader itself
        if isinstance(error, Overloaded | NotLeader | OutcomeUnknown | InvalidMessage):
            return error  # refused before anything happened, or already unknown
        # Other refusals depend on the moment: on who runs at the leader's address, and on what it knows of this node.
        # Another copy of the request may arrive at a better one.
        return OutcomeUnknown(f"the request was forwarded to the leader, and then: {error}")

    def _error_of(self, reply: ForwardedOutcome | OperateReply) -> ConsensusError:
        """Decode an error. Take the leader's id from it, but its addresses from our configuration only (A-30)."""
        error = decode_forwarded_error(reply.error, reply.payload)
        return self._book.not_leader(error.leader_id) if isinstance(error, NotLeader) else error

    def stop(self) -> None:
        """Fail the proposals that were sent: their outcome is unknown."""
        under_way, self._under_way, self._latest = self._under_way, set(), None
        for timer in (self._gathering, self._retry):
            if timer is not None:
                timer.cancel()
        self._gathering = self._retry = None
        for proposal in [each for sent in under_way for each in sent.proposals]:
            self._proposals.fail(proposal, OutcomeUnknown("the node stopped after it had forwarded the request"))


def _milliseconds(seconds: float) -> int:
    return int(min(max(1.0, seconds * 1000), MAX_TIMEOUT_MS))
