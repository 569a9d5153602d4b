"""A node's interface for the other members."""

from __future__ import annotations

from contextlib import suppress

from twisted.internet.defer import Deferred, fail
from zope.interface import implementer

from ..errors import (
    NodeStopped,
)
from ..network import Envelope, IRaftService, RpcReply, RpcRequest
from ._runtime import Runtime


@implementer(IRaftService)
class RaftService:
    """Passes the requests of peers to the parts of a node, and refuses them while it does not run."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        """Check the sender and the target of a request; see :class:`~zlayer_consensus.network.IRaftService`."""
        self._runtime.running().requests.admit(envelope, kind)

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        """Handle one RPC from a peer; see :class:`~zlayer_consensus.network.IRaftService`."""
        try:
            return self._runtime.running().requests.handle(envelope, request)
        except NodeStopped as error:
            return fail(error)

    def disconnected(self, envelope: Envelope) -> None:
        """Note that a peer's last connection has closed; see :class:`~zlayer_consensus.network.IRaftService`."""
        with suppress(NodeStopped):
            self._runtime.running().leader_probe.disconnected(envelope)
