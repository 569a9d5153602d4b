"""The contract of a transport: how a node calls its peers, and how peers call a node.

A transport carries a request and its *envelope* (who calls whom, in which cluster) to the peer's service, and the reply
or the error back. It checks the form of messages only. Whether the envelope fits is decided by the node, so all
transports refuse alike. ``docs/transports.rst`` shows how to write one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from twisted.internet.defer import Deferred
from zope.interface import Interface

from ..raft import NO_RUN_ID, Reply, Request, RunId
from ._messages import (
    DigestReply,
    DigestRequest,
    IdentifyReply,
    IdentifyRequest,
    OperateReply,
    OperateRequest,
    ProposeReply,
    ProposeRequest,
    SnapshotChunk,
    SnapshotChunkReply,
    StatusReply,
    StatusRequest,
)

__all__ = ["Envelope", "INetwork", "IRaftService", "Progress", "RpcReply", "RpcRequest"]

RpcRequest = Request | SnapshotChunk | ProposeRequest | OperateRequest | IdentifyRequest | DigestRequest | StatusRequest
"""Any request between nodes. Requests and replies are immutable."""
RpcReply = Reply | SnapshotChunkReply | ProposeReply | OperateReply | IdentifyReply | DigestReply | StatusReply
"""The reply to an :data:`RpcRequest`: each type of request has one type of reply."""
Progress = Callable[[int], object]
"""Called while a large request is on its way, with the number of its bytes that have arrived so far."""


@dataclass(frozen=True, slots=True)
class Envelope:
    """Who calls whom.

    Only with an :class:`IdentifyRequest` may the cluster id and the target's incarnation be empty, and the target id 0:
    that request asks for them.

    :param cluster_id: 16 bytes.
    :param sender_id, sender_incarnation: the caller: a positive integer, and 16 bytes.
    :param target_id, target_incarnation: the node that the caller wants to reach.
    :param sender_run_id: the caller's current life, that is, the latest start of its data directory.
    :param target_run_id: the newest life of the target that the caller has heard of.
    :param target_name: set by the caller, and not sent: the target's name in the configuration, if the caller knows it.
        A transport that checks certificates sends the request to nobody else.
    :param sender_name: set by a transport that checks certificates, when a request arrives: the name in the caller's.
        None: the transport checks none. See :func:`zlayer_consensus.tls.speaks_for`.
    """

    cluster_id: bytes
    sender_id: int
    sender_incarnation: bytes
    target_id: int
    target_incarnation: bytes
    sender_run_id: RunId
    target_run_id: RunId = NO_RUN_ID
    target_name: str = field(default="", compare=False)
    sender_name: str | None = field(default=None, compare=False)


class IRaftService(Interface):
    """The server side of a node: a transport hands every request that arrives to it.

    :class:`~zlayer_consensus.ConsensusNode` provides it.
    """

    def admit(envelope: Envelope, kind: type[RpcRequest]) -> None:
        """Check who calls whom. A transport that knows this early calls it before it decodes the request.

        :param envelope: the envelope, perhaps without the lives.
        :param kind: the class of the request.
        :raises ConsensusError: the error with which :meth:`handle` would refuse any such request.
        """

    def handle(envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        """Handle one request; the Deferred fires with the reply, perhaps at once, perhaps only after minutes.

        Call it in the reactor's thread, once for each request that arrives, in any order and with any number under way.
        Do not cancel the Deferred when the caller has gone: the work may be shared, or half done.

        :raises PeerRefused: if the envelope does not fit or the request breaks a rule. Nothing has changed.
        :raises NodeRemoved: if the committed configuration says that the *sender* was removed.
        :raises NodeStopped: if this node has stopped or has not started yet.
        :raises Overloaded: if too many requests are under way.
        """


class INetwork(Interface):
    """The client side of a node: how it calls its peers. All methods are called in the reactor's thread.

    :class:`~zlayer_consensus.testing.NetworkContract` tests what is promised here.
    """

    def call(
        address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one request to a peer; the Deferred fires with the reply or an error.

        The method never raises, and returns before any service handles the request. Envelope and request arrive
        unchanged, at most once for each call: a transport does not send a request again.

        Calls are independent of each other. They may arrive and be answered in any order. A peer that does not answer
        delays no call to another peer. Votes, heartbeats and other small requests do not wait for appends, and appends
        do not wait for snapshots or forwarded proposals. The caller limits how many calls are under way.

        Cancelling the Deferred ends the call with :exc:`~twisted.internet.defer.CancelledError`. After that, as after a
        time-out, the peer may still execute the request.

        :param address: the peer's address as the configuration has it: at most 255 printable characters. Only the
            transport interprets it.
        :param timeout: seconds without progress after which the call fails. Progress is that the request is sent over a
            new connection, or that more bytes of the request, of its reply, or of what they wait behind have arrived.
            A transport that cannot tell applies the timeout to the whole call.
        :param progress: optional for the transport. Without these calls, a leader may take a slow link for a broken
            one.
        :raises PeerUnreachable: if no usable reply arrived in time: the address is invalid, nobody listens there, the
            connection broke, the time is over, :meth:`stop` was called, or the service failed with an error that is not
            meant for callers. ``sent`` is False only if the peer certainly never gets the request: the node then tells
            its client of a definite failure, and otherwise of an unknown outcome.
        :raises PeerRefused: if the peer refused the request, or :exc:`~zlayer_consensus.errors.InvalidMessage` if it
            breaks the schema.
        :raises ConsensusError: any other error that :meth:`IRaftService.handle` raises, with its class and attributes.
        """

    def transport(address: str) -> str:
        """Return how requests get to a peer at present, in a word for the status, such as ``stream`` or ``http``."""

    def stop() -> Deferred[None]:
        """End all calls under way with ``PeerUnreachable``, and close the connections; fires when they are closed.

        Later calls fail with ``sent`` False. May be called more than once.
        """
