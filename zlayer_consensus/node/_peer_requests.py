"""Requests from other nodes: checks the sender, and passes each request to the part that handles it.

:class:`ForwardServer` executes what followers forward to the leader. Proposals go on to
``Proposals.submit``, like those of the leader's own clients, and administrative operations to ``Admin``.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure

from .._encoding import _cbor
from ..errors import (
    ClusterMismatch,
    ConsensusError,
    ConversionError,
    DomainError,
    IncarnationMismatch,
    InvalidMessage,
    MembershipRefused,
    NodeRemoved,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    PeerRefused,
    ResultUnavailable,
    SenderUnconfirmed,
    TargetMismatch,
    WrongCertificate,
)
from ..network import (
    MAX_OUTCOME_BYTES,
    MAX_TIMEOUT_MS,
    DigestRequest,
    Envelope,
    ForwardedOutcome,
    ForwardedProposal,
    IdentifyReply,
    IdentifyRequest,
    OperateReply,
    OperateRequest,
    ProbeReply,
    ProbeRequest,
    ProposeReply,
    ProposeRequest,
    RpcReply,
    RpcRequest,
    SnapshotChunk,
    StatusRequest,
    encode_forwarded_error,
)
from ..raft import (
    AppendRequest,
    EntryKind,
    HardState,
    HeartbeatRequest,
    NewEntry,
    RaftCore,
    Reply,
    Request,
    Role,
    RunId,
    SendReply,
    schema_id,
)
from ..tls._identity import speaks_for
from ..types import RaftTypes
from ._admin import Admin
from ._clock import Timer
from ._context import NodeContext, Part
from ._driver import Driver
from ._initial_members import name_digest
from ._lifecycle import end_all, error_in
from ._operations import decode_operation
from ._replies import describe
from ._snapshot_transfer import SnapshotReceiver
from .commands._command_check import CommandCheck
from .commands._proposal import Applied, Proposal, check_session
from .commands._proposals import Proposals
from .health._status import StatusReports
from .members._address_book import AddressBook
from .members._bootstrap import Bootstrap
from .members._run_ids import RunIds
from .state._applied import AppliedState
from .state._digests import Digests
from .state._sessions import SessionSettings, decode_registration
from .state._space import Space

_FROM_LEADER = (AppendRequest, HeartbeatRequest, SnapshotChunk)
_MAX_INBOUND = 4096
"""The most messages that may wait for the core's reply."""
_MEMBERS_ONLY = 1024
"""Once this many are waiting, messages from non-members are refused."""
_CLUSTER_ID_BYTES = 16
_MAX_OPERATIONS = 64
"""The most forwarded administrative operations in progress at once."""
_RESERVED = 1024
"""Bytes reserved for each outcome of a batch, whatever the size of the others."""
_HELD_BYTES = 1 << 20
"""When more bytes of a member's batches wait for an earlier one, no further batch waits."""
_WINDOW = 1024
"""How many accepted requests are remembered while an older one is missing. Beyond that, it is treated as seen."""


class PeerRequests(Part):
    """Checks the envelope of each request, and passes the request to the part that handles it."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        book: AddressBook,
        run_ids: RunIds,
        space: Space,
        snapshots: SnapshotReceiver,
        digests: Digests,
        status: StatusReports,
        forwarded: ForwardServer,
        bootstrap: Bootstrap,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._book = book
        self._run_ids = run_ids
        self._space = space
        self._snapshots = snapshots
        self._digests = digests
        self._status = status
        self._forwarded = forwarded
        self._bootstrap = bootstrap
        self._inbound: set[Deferred[Reply]] = set()
        """Messages that the core has not replied to yet."""
        self._adopting: list[Deferred[None]] | None = None

    def reply(self, reply: SendReply) -> None:
        """Send the core's reply to a message that it has accepted before."""
        token: Any = reply.token
        self._inbound.discard(token)
        token.callback(reply.message)

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        """Check sender and target; see :class:`~zlayer_consensus.network.interfaces.IRaftService`."""
        if not self._lifecycle.running:
            raise NodeStopped(self._lifecycle.cause)
        self._check_certificate(envelope)
        if kind is IdentifyRequest:
            self._check_identify(envelope)
            return
        self._check_parties(envelope)
        if self._me.identity.cluster_id:
            self._check_membership(envelope)
        elif self._me.initial_members or kind not in _FROM_LEADER:
            # A node without a cluster accepts only messages from a leader that is adding it.
            raise ClusterMismatch("none yet", envelope.cluster_id.hex())

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        """Handle one inbound RPC; see :class:`~zlayer_consensus.network.interfaces.IRaftService`."""
        try:
            self.admit(envelope, type(request))
            if isinstance(request, IdentifyRequest):
                if not envelope.target_incarnation:  # otherwise it is a member's greeting
                    return succeed(self._identify())
            elif not self._me.identity.cluster_id:
                return self._first_contact(envelope, request)
            if self._run_ids.check(envelope):
                return self._dispatch(envelope, request)
            return self._lifecycle.task(self._call_back(envelope, request))  # the sender is a member that has restarted
        except ConsensusError as error:
            return fail(error)

    async def _call_back(self, envelope: Envelope, request: RpcRequest) -> RpcReply:
        """Handle a request if its sender is the process at the member's address, and does not run on a copy of its
        data.

        A leader of several voters need not be found there: it may have moved, and a majority has verified it.
        """
        incarnation, membership = envelope.sender_incarnation, self._core.membership
        member = next(each for each in membership.members.values() if each.incarnation == incarnation)
        try:
            run_id = (await self._book.find(member)).run_id
        except MembershipRefused as error:
            if not isinstance(request, _FROM_LEADER) or len(membership.voters) == 1:
                if error.reason == "unreachable":  # it may be starting, or slow
                    raise SenderUnconfirmed(member.node_id, error.detail) from error
                raise PeerRefused(f"{error.detail}; so the sender may be a copy of node {member.node_id}") from error
            run_id = envelope.sender_run_id
        self._run_ids.confirm(envelope, run_id)
        return await self.handle(envelope, request)

    def _dispatch(self, envelope: Envelope, request: RpcRequest) -> Deferred[Any]:
        sender = envelope.sender_id
        if isinstance(request, IdentifyRequest):
            return succeed(self._identify())
        if isinstance(request, SnapshotChunk):
            return self._snapshots.chunk(sender, request)
        if isinstance(request, DigestRequest):
            return succeed(self._digests.report())
        if isinstance(request, ProbeRequest):
            return succeed(ProbeReply(self._core.role is Role.LEADER))
        if isinstance(request, StatusRequest):
            return succeed(self._status.reply(request))
        if isinstance(request, ProposeRequest):
            self._driver.forwarded(sender)
            return self._forwarded.propose(envelope, request)
        if isinstance(request, OperateRequest):
            return Deferred.fromCoroutine(self._forwarded.operate(envelope, request))
        limit = _MAX_INBOUND if sender in self._core.membership.members else _MEMBERS_ONLY
        if len(self._inbound) >= limit:
            raise Overloaded("inbound RPCs", limit)
        if isinstance(request, AppendRequest) and request.entries and self._space.writes_must_wait:
            raise Overloaded("entries for a full disk", 0)  # the leader will resend them
        return self._to_core(sender, request)

    def _to_core(self, sender: int, request: Request) -> Deferred[Reply]:
        token: Deferred[Reply] = Deferred()
        self._inbound.add(token)
        _ = token.addErrback(self._malformed, token)
        self._driver.request(token, sender, request)
        return token

    def _malformed(self, failure: Failure, token: Deferred[Reply]) -> Failure:
        self._inbound.discard(token)
        return failure

    def _check_certificate(self, envelope: Envelope) -> None:
        """Refuse a member whose certificate belongs to another member (A-02)."""
        known = self._core.membership.members.get(envelope.sender_id)
        name = "" if known is None else known.name
        if envelope.sender_name is not None and not speaks_for(envelope.sender_name, name):
            raise WrongCertificate(envelope.sender_id, name, envelope.sender_name)

    def _check_parties(self, envelope: Envelope) -> None:
        """Refuse a message that is not addressed to this node, or that claims to come from it (H-31, J-12, A-08)."""
        mine = self._me.identity
        if envelope.target_id != mine.node_id:
            raise TargetMismatch(mine.node_id, envelope.target_id)
        if mine.cluster_id and envelope.cluster_id != mine.cluster_id:
            raise ClusterMismatch(mine.cluster_id.hex(), envelope.cluster_id.hex())
        if envelope.sender_id == mine.node_id:
            raise InvalidMessage(f"the sender claims to be node {mine.node_id}, which is this node")
        if envelope.target_incarnation != mine.incarnation:
            raise IncarnationMismatch(mine.node_id, envelope.target_incarnation.hex(), mine.incarnation.hex())

    def _check_membership(self, envelope: Envelope) -> None:
        """Refuse a removed sender, and one whose data directory is not the one in the configuration (H-29, H-47).

        An unknown sender from the right cluster is accepted, because this node's configuration may be the older one.
        """
        core = self._core
        sender = envelope.sender_id
        if sender in core.committed_membership.tombstones:
            raise NodeRemoved(sender)
        members = core.membership.members
        known = members.get(sender)
        if known is None:
            # Run ids are tracked by incarnation, so a sender with a member's incarnation must be that member.
            owner = next((n for n, each in members.items() if each.incarnation == envelope.sender_incarnation), None)
            if owner is not None:
                raise InvalidMessage(f"the sender calls itself node {sender}, but names the data directory of {owner}")
        elif known.incarnation != envelope.sender_incarnation:
            raise IncarnationMismatch(sender, known.incarnation.hex(), envelope.sender_incarnation.hex())

    def _check_identify(self, envelope: Envelope) -> None:
        mine = self._me.identity
        if envelope.target_id and envelope.target_id != mine.node_id:
            raise TargetMismatch(mine.node_id, envelope.target_id)
        if envelope.target_incarnation and envelope.target_incarnation != mine.incarnation:
            raise IncarnationMismatch(mine.node_id, envelope.target_incarnation.hex(), mine.incarnation.hex())
        if envelope.cluster_id and mine.cluster_id and envelope.cluster_id != mine.cluster_id:
            raise ClusterMismatch(mine.cluster_id.hex(), envelope.cluster_id.hex())

    def _identify(self) -> IdentifyReply:
        core, mine = self._core, self._me.identity
        membership = core.committed_membership
        if not membership.members:  # bootstrapped, but nothing is committed yet
            membership = core.membership
        return IdentifyReply(
            node_id=mine.node_id,
            incarnation=mine.incarnation,
            cluster_id=mine.cluster_id,
            members=mine.origin or self._me.initial_members,
            membership=membership.encode() if membership.members else b"",
            leader_id=core.leader_id or 0,
            name=self._me.name,
            peer_address=self._me.address,
            client_address=self._me.client_address,
            levels=core.levels,
            run_id=self._run_ids.mine,
            cluster_name_digest=name_digest(self._me.cluster_name),
            schema_id=schema_id(self._node.release.schema),
            application=self._node.release.name,
        )

    def _first_contact(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        """Adopt the sender's cluster, because this node belongs to none yet, and then handle the request.

        Only a leader that is adding this node knows its incarnation. A node that is waiting for
        its own bootstrap adopts no other cluster.
        """
        if len(envelope.cluster_id) != _CLUSTER_ID_BYTES:
            raise InvalidMessage(f"a cluster id has {_CLUSTER_ID_BYTES} bytes")
        turn: Deferred[None] = Deferred()
        _ = turn.addCallback(lambda _: self.handle(envelope, request))
        if self._adopting is not None:
            self._adopting.append(turn)
            return turn  # type: ignore[return-value]  # the callback changes what it fires with
        self._adopting = [turn]

        def adopted(_: object) -> None:
            waiting, self._adopting = self._adopting or [], None
            for each in waiting:
                each.callback(None)

        # A failure stops the node. Then `handle` refuses each waiting request.
        _ = self._bootstrap.adopt(envelope.cluster_id, b"", self._me.name).addBoth(adopted)
        return turn  # type: ignore[return-value]

    def stop(self) -> None:
        """Fail all messages that the core has not replied to."""
        inbound, self._inbound = self._inbound, set()
        end_all(inbound, Failure(NodeStopped(self._lifecycle.cause)))
        self._forwarded.stop()


class _Held(NamedTuple):
    """A forwarded batch that waits for an earlier one, which it has overtaken."""

    envelope: Envelope
    request: ProposeRequest
    reply: Deferred[ProposeReply]
    timer: Timer


class ForwardServer(Part):
    """Executes forwarded proposals and administrative operations at the leader, each of them once.

    :param start: this node's term and vote when it started.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        types: RaftTypes,
        book: AddressBook,
        proposals: Proposals,
        admin: Admin,
        command_check: CommandCheck,
        applied: AppliedState,
        start: HardState,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._types = types
        self._book = book
        self._proposals = proposals
        self._admin = admin
        self._command_check = command_check
        self._applied = applied
        self._duplicates = DuplicateFilter(node.me.node_id, start)
        self._operations = 0
        self._held: dict[int, list[_Held]] = {}
        """By sender, in the order of their numbers."""

    def _refusal(self, envelope: Envelope, request: ProposeRequest | OperateRequest) -> ConsensusError | None:
        """Return the reason to refuse a request, or None to execute it.

        If this node's term is newer, later requests of the same sender may be in the log already (H-88).
        """
        core = self._core
        sender, run_id = envelope.sender_id, envelope.sender_run_id
        if self._duplicates.known(sender, run_id, request):
            return OutcomeUnknown("the request arrived a second time, or too late to tell")
        if core.role is not Role.LEADER or core.term != request.term:
            return self._book.not_leader()
        if sender not in core.membership.members:
            return InvalidMessage(f"node {sender} is not a member")  # a leader's configuration is the newest
        self._duplicates.take(sender, run_id, request)
        return None

    def propose(self, envelope: Envelope, request: ProposeRequest) -> Deferred[ProposeReply]:
        """Propose the commands of another node's clients, in order; fires with one outcome for each.

        A batch that has overtaken another one waits for it for a while. Otherwise that one could not be appended.
        """
        sender = envelope.sender_id
        if self._must_wait(envelope, request):
            timer = self._clock.callLater(self._config.control_timeout, self._release, sender, request.number)
            held = _Held(envelope, request, Deferred(), timer)
            self._held[sender] = sorted([*self._held.get(sender, ()), held], key=lambda each: each.request.number)
            return held.reply
        self._release(sender, request.number - 1)
        reply = self._propose(envelope, request)
        self._release(sender)
        return reply

    def _must_wait(self, envelope: Envelope, request: ProposeRequest) -> bool:
        """Return whether a batch is early, and there is room for it. A sender pipelines only behind small batches."""
        core, sender, run_id = self._core, envelope.sender_id, envelope.sender_run_id
        held = self._held.get(sender, ())
        return (
            len(held) + 1 < self._config.inflight_forwards
            and sum(len(each.payload) for batch in held for each in batch.request.proposals) <= _HELD_BYTES
            and (core.role, core.term) == (Role.LEADER, request.term)
            and sender in core.membership.members
            and self._duplicates.is_early(sender, run_id, request)
        )

    def _release(self, sender: int, up_to: int = -1) -> None:
        """Execute a sender's waiting batches whose turn has come, and in any case those with numbers ``up_to``."""
        while held := self._held.get(sender):
            envelope, request, reply, timer = held[0]
            run_id = envelope.sender_run_id
            same_run = self._duplicates.is_latest_run(sender, run_id)
            if same_run and request.number > up_to and self._duplicates.is_early(sender, run_id, request):
                return
            del held[0]
            timer.cancel()
            if same_run:
                _ = self._propose(envelope, request).chainDeferred(reply)
            else:
                reply.errback(OutcomeUnknown("its sender has restarted"))

    def stop(self) -> None:
        """Refuse the batches that wait."""
        held, self._held = self._held, {}
        for each in [each for batches in held.values() for each in batches]:
            each.reply.errback(NodeStopped(self._lifecycle.cause))

    def _propose(self, envelope: Envelope, request: ProposeRequest) -> Deferred[ProposeReply]:
        results = _Results(len(request.proposals), self._core, self._applied)
        refusal = self._refusal(envelope, request)
        for position, forwarded in enumerate(request.proposals):
            if refusal is not None:
                results.failed(position, refusal)
                continue
            try:
                proposal = self._submit(forwarded)
            except Exception as error:  # one bad proposal must not fail the others
                results.failed(
                    position, error if isinstance(error, ConsensusError) else InvalidMessage(describe(error))
                )
                continue
            _ = proposal.addCallbacks(
                results.applied, results.refused, callbackArgs=(position, forwarded.kind), errbackArgs=(position,)
            )
        return results.ended

    def _submit(self, forwarded: ForwardedProposal) -> Proposal:
        """Submit one forwarded proposal.

        :raises Exception: whatever the application's conversion raises for a command that it cannot decode. Such a
            command must never get into the log, where it would stop every node.
        """
        payload, kind, session, sequence, timeout_ms, frees = forwarded
        if kind not in (EntryKind.COMMAND, EntryKind.SESSION, EntryKind.NOOP):
            raise InvalidMessage(f"an entry of kind {kind} cannot be proposed")
        check_session(session, sequence)
        if not 0 < timeout_ms <= MAX_TIMEOUT_MS:
            raise InvalidMessage(f"timeout_ms is {timeout_ms}")
        if kind == EntryKind.SESSION:
            _, owner = decode_registration(payload)
            payload = SessionSettings.of(self._config).encode(owner)
        elif kind == EntryKind.NOOP:
            payload = bytes(len(payload))  # any other content is the note of a restore
        elif len(payload) <= self._config.max_proposal_bytes:
            command = self._types.decode_request(payload)
            self._node.release.check_command(command, self._core.settled_membership)
            self._command_check.check(command, session, sequence)
        proposal = self._proposals.submit(NewEntry(payload, kind, session, sequence, frees), timeout_ms / 1000)
        proposal.forward, proposal.indexed, proposal.encoded = False, True, True
        return proposal

    async def operate(self, envelope: Envelope, request: OperateRequest) -> OperateReply:
        """Execute an administrative operation that another node has forwarded."""
        if not 0 < request.timeout_ms <= MAX_TIMEOUT_MS:
            raise InvalidMessage(f"timeout_ms is {request.timeout_ms}")
        operation = decode_operation(request.operation, request.arguments)
        refusal = self._refusal(envelope, request)
        if refusal is not None:
            return OperateReply(*_encode_error(refusal))
        if self._operations >= _MAX_OPERATIONS:
            raise Overloaded("forwarded operations", _MAX_OPERATIONS)
        self._operations += 1
        try:
            result = await self._admin.execute(operation, request.timeout_ms / 1000)
        except Exception as error:
            return OperateReply(*_encode_error(error))
        finally:
            self._operations -= 1
        return OperateReply("", _cbor.dumps(result))


def _encode_error(error: BaseException) -> tuple[str, bytes]:
    """Return an error's code and encoded attributes, for the node that forwarded the request."""
    if not isinstance(error, ConsensusError) or not error.travels:
        # A node that stops does not know whether the operation had started.
        error = OutcomeUnknown(
            str(error) if isinstance(error, NodeStopped) else f"the leader failed: {describe(error)}"
        )
    return encode_forwarded_error(error)


class _Results:
    """Collects the outcomes of a batch of forwarded proposals. ``ended`` fires when all of them are there."""

    def __init__(self, count: int, core: RaftCore, state: AppliedState) -> None:
        self._core = core
        self._state = state
        self._commit = 0
        self.ended: Deferred[ProposeReply] = Deferred()
        self._outcomes: list[ForwardedOutcome | None] = [None] * count
        self._missing = count
        self._room = MAX_OUTCOME_BYTES - count * _RESERVED

    def applied(self, applied: Applied, position: int, kind: int) -> None:
        """Add the encoded result of a proposal."""
        self._commit = applied.index
        payload = applied.result if kind == EntryKind.COMMAND else b""
        if not self._has_room(payload):
            self.failed(position, ResultUnavailable(applied.index, "there is no room for it in the leader's reply"))
        else:
            self._add(position, "", payload, applied.index)

    def refused(self, failure: Failure, position: int) -> None:
        """Add the failure of a proposal."""
        if failure.check(DomainError, ResultUnavailable):  # a result of the entry that has just been applied
            self._commit = self._state.index
        self.failed(position, error_in(failure))

    def failed(self, position: int, error: BaseException) -> None:
        """Add an error as the outcome of a proposal."""
        try:
            code, payload = _encode_error(error)
        except ConversionError as problem:  # an application's error may have attributes that do not encode
            code, payload = _encode_error(InvalidMessage(describe(problem)))
        if not self._has_room(payload):
            unknown = "it has an outcome, but there is no room for it in the leader's reply"
            code, payload = _encode_error(OutcomeUnknown(unknown))
        self._add(position, code, payload, 0)

    def _has_room(self, payload: bytes) -> bool:
        """Reserve room for an outcome; return whether there is enough."""
        if len(payload) <= _RESERVED:
            return True
        if len(payload) > self._room:
            return False
        self._room -= len(payload)
        return True

    def _add(self, position: int, error: str, payload: bytes, index: int) -> None:
        self._outcomes[position] = ForwardedOutcome(error, payload, index)
        self._missing -= 1
        if not self._missing:
            self.ended.callback(ProposeReply(tuple(filter(None, self._outcomes)), self._core.term, self._commit))


class DuplicateFilter:
    """Remembers which forwarded requests this node has accepted.

    The reply to a second copy must say neither that the request was executed nor that it was not. This holds even if
    the node has restarted since the first copy: the request's term shows whether there can have been one.

    :param node_id: this node's id.
    :param start: this node's term and vote when it started.
    """

    def __init__(self, node_id: int, start: HardState) -> None:
        led = start.voted_for == node_id
        self._before = start.term if led else start.term - 1
        """The last term in which this node may have led before it started."""
        self._seen: dict[int, _Seen] = {}
        """By member. Copies of requests from a member's earlier runs are refused before they get here."""

    def known(self, sender: int, run_id: RunId, request: ProposeRequest | OperateRequest) -> bool:
        """Return whether a request was accepted before, or may have been.

        A proposal that a later one has overtaken is treated the same way, to keep each member's proposals in order.
        """
        seen = self._seen.get(sender)
        if request.term <= self._before:
            return True
        if seen is None or seen.run_id != run_id:
            return False
        overtaken = isinstance(request, ProposeRequest) and request.number < seen.proposed
        return overtaken or request.number < seen.floor or request.number in seen.above

    def is_early(self, sender: int, run_id: RunId, request: ProposeRequest) -> bool:
        """Return whether an earlier request may still arrive and be accepted. The run counts as the latest from now."""
        seen = self._of_run(sender, run_id)
        missing = max(request.oldest, seen.floor, seen.proposed + 1)
        while missing in seen.above:
            missing += 1
        return missing < request.number

    def is_latest_run(self, sender: int, run_id: RunId) -> bool:
        """Return whether no request of a later run of the sender has arrived."""
        return self._seen[sender].run_id == run_id

    def _of_run(self, sender: int, run_id: RunId) -> _Seen:
        seen = self._seen.get(sender)
        if seen is None or seen.run_id != run_id:
            seen = self._seen[sender] = _Seen(run_id)
        return seen

    def take(self, sender: int, run_id: RunId, request: ProposeRequest | OperateRequest) -> None:
        """Record that a request is accepted now."""
        seen = self._of_run(sender, run_id)
        seen.above.add(request.number)
        if isinstance(request, ProposeRequest):
            seen.proposed = request.number
        floor = max(seen.floor, request.oldest)
        if len(seen.above) > _WINDOW:
            floor = max(floor, min(seen.above))
        while floor in seen.above:
            floor += 1
        if floor > seen.floor:
            seen.floor, seen.above = floor, {number for number in seen.above if number > floor}


class _Seen:
    """The requests of a member that count as accepted: all below ``floor``, and some above."""

    __slots__ = ("above", "floor", "proposed", "run_id")

    def __init__(self, run_id: RunId) -> None:
        self.run_id = run_id
        self.floor = 0
        self.proposed = 0
        """The number of the newest request with proposals."""
        self.above: set[int] = set()
