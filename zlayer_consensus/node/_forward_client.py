"""Forwards requests to the leader: in order, over one hop at most, and never twice (J-42, H-88).

A request that was certainly not sent fails with :class:`~zlayer_consensus.errors.NotLeader`. A request that was sent
and got no reply has an unknown outcome.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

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
)
from ..network import (
    MAX_FORWARDED,
    MAX_TIMEOUT_MS,
    ForwardedOutcome,
    ForwardedProposal,
    OperateReply,
    OperateRequest,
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


class _Sent:
    """A batch of proposals that was sent to a leader."""

    __slots__ = ("leader_id", "proposals", "term")

    def __init__(self, leader_id: int, term: int, proposals: list[Proposal]) -> None:
        self.leader_id = leader_id
        self.term = term
        self.proposals = proposals


class ForwardClient(Part):
    """Forwards proposals and administrative operations to the leader, where ``ForwardServer`` carries them out.

    Proposals are sent in batches, one batch at a time for each leader and term. New proposals gather for the next
    batch. So they stay in order, and the leader handles one request of this node at a time, whatever the load.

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
        self._waiting: deque[Proposal] = deque()
        self._under_way: set[_Sent] = set()
        self._latest: _Sent | None = None
        """The newest batch under way. The next batch to the same leader waits for its end."""
        self._scheduled = False
        self._gathering: IDelayedCall | None = None
        """Sends the queued proposals, unless enough arrive before."""
        self._enough = 1
        """How many proposals need not wait for others."""

    def proposal(self, proposal: Proposal) -> None:
        """Queue a proposal for the leader, or refuse it. The proposal must have its own deadline."""
        waiting = self._waiting
        while waiting and waiting[0].called:  # expired ones must not fill the queue
            self._proposals.release(waiting.popleft())
        if not proposal.forward or self._book.leader() is None:
            self._proposals.fail(proposal, self._book.not_leader())
            return
        waiting.append(proposal)
        if self._gathering is None or len(waiting) >= self._enough:
            self._schedule()

    def leader_changed(self) -> None:
        """Send the queued proposals to a new leader, without waiting for the batch sent to the old one.

        This is safe, because they were never sent. While there is no leader, they wait until their deadlines.
        """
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
        core = self._core
        leader = self._book.leader()
        if leader is None:
            return
        if leader.node_id == self._me.node_id:
            while self._waiting:
                self._proposals.fail(self._waiting.popleft(), self._book.not_leader())
            return
        latest = self._latest
        if latest is not None and (latest.leader_id, latest.term) == (leader.node_id, core.term):
            return
        proposals = self._next_batch()
        if proposals:
            self._send(_Sent(leader.node_id, core.term, proposals))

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
        now = self._clock.seconds()
        forwarded = []
        longest = 0.001
        for proposal in sent.proposals:
            payload, kind, session, sequence, frees = proposal.entry
            remaining = proposal.deadline - now
            longest = max(longest, remaining)
            proposal.sent = True
            forwarded.append(ForwardedProposal(payload, int(kind), session, sequence, _milliseconds(remaining), frees))
        request = ProposeRequest(sent.term, *self._next_numbers(), tuple(forwarded))
        _ = self._call(sent.leader_id, request, longest).addCallbacks(
            self._replied, self._failed, callbackArgs=(sent,), errbackArgs=(sent,)
        )

    def _take_back(self, sent: _Sent) -> bool:
        """Remove a batch from those under way, so that the next one may go; return whether it was still under way."""
        if sent not in self._under_way:
            return False
        self._under_way.discard(sent)
        if self._latest is sent:
            self._latest = None
        waiting = len(self._waiting)
        self._enough = min(waiting + len(sent.proposals), FEW)
        if waiting >= self._enough:
            self._schedule()
        elif self._enough > 1 and self._gathering is None:
            self._gathering = self._clock.callLater(GATHER_SECONDS, self._gathered)
        return True

    def _gathered(self) -> None:
        self._gathering = None
        self._schedule()

    def _replied(self, reply: RpcReply, sent: _Sent) -> None:
        if not isinstance(reply, ProposeReply) or len(reply.outcomes) != len(sent.proposals):
            self._failed(Failure(OutcomeUnknown("the leader answered with the wrong message")), sent)
        elif self._take_back(sent):
            for proposal, outcome in zip(sent.proposals, reply.outcomes, strict=True):
                self._settle(proposal, outcome)

    def _settle(self, proposal: Proposal, outcome: ForwardedOutcome) -> None:
        proposals = self._proposals
        if outcome.error:
            proposals.fail(proposal, self._trusted(decode_forwarded_error(outcome.error, outcome.payload)))
            return
        value: Any = outcome.index
        try:
            if proposal.entry.kind != EntryKind.SESSION:
                value = self._types.decode_response(outcome.payload)
        except Exception as error:  # an error in the application's conversion concerns this proposal only
            proposals.fail(proposal, ResultUnavailable(outcome.index, describe(error)))
            return
        proposals.release(proposal)
        if not proposal.called:
            proposal.done(outcome.index, value)

    def _failed(self, failure: Failure, sent: _Sent) -> None:
        if self._take_back(sent):
            error = self._meaning(failure)
            for proposal in sent.proposals:
                self._proposals.fail(proposal, error)

    async def operation(self, name: str, arguments: Mapping[str, Any], timeout: float) -> Any:
        """Have the leader carry out an administrative operation; return its result as plain data."""
        leader = self._book.leader()
        if leader is None:
            raise self._book.not_leader()
        request = OperateRequest(
            self._core.term, *self._next_numbers(), name, _cbor.dumps(dict(arguments)), _milliseconds(timeout)
        )
        try:
            reply = await self._call(leader.node_id, request, timeout)
        except CancelledError:
            if self._life.running:
                raise
            raise OutcomeUnknown("the node stopped after it had forwarded the request") from None
        except Exception as error:
            raise self._meaning(Failure()) from error
        if not isinstance(reply, OperateReply):
            raise OutcomeUnknown("the leader answered with the wrong message")
        if reply.error:
            raise self._trusted(decode_forwarded_error(reply.error, reply.payload))
        try:
            return _cbor.loads(reply.payload, max_items=_cbor.MANY_ITEMS)
        except _cbor.CborError as error:
            raise OutcomeUnknown(f"the operation was done, but the leader's reply cannot be read ({error})") from error

    def _next_numbers(self) -> tuple[int, int]:
        """Return the number of the oldest request that waits for its reply, and the number of a new one."""
        self._number += 1
        self._awaited[self._number] = None
        return next(iter(self._awaited)), self._number

    def _call(self, leader_id: int, request: ProposeRequest | OperateRequest, timeout: float) -> Deferred[RpcReply]:
        # Wait a little longer than the leader itself does, so that its reply can still arrive.
        limit = min(timeout, MAX_TIMEOUT_MS / 1000) + self._config.control_timeout
        return self._peers.call(leader_id, request, limit).addBoth(self._answered, request.number)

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

    def _trusted(self, error: ConsensusError) -> ConsensusError:
        """Take the leader's id from a message, but its addresses from our configuration only (A-30)."""
        return self._book.not_leader(error.leader_id) if isinstance(error, NotLeader) else error

    def stop(self) -> None:
        """Fail all proposals: queued ones have done nothing, sent ones have an unknown outcome."""
        waiting, self._waiting = self._waiting, deque()
        under_way, self._under_way, self._latest = self._under_way, set(), None
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        for proposal in waiting:
            self._proposals.fail(proposal, NodeStopped(self._life.cause))
        for proposal in [each for sent in under_way for each in sent.proposals]:
            self._proposals.fail(proposal, OutcomeUnknown("the node stopped after it had forwarded the request"))


def _milliseconds(seconds: float) -> int:
    return int(min(max(1.0, seconds * 1000), MAX_TIMEOUT_MS))
