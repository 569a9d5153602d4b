"""Finds out at once when the leader's process has ended, so that an election need not wait for its timeout."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ...errors import NodeStopped, PeerUnreachable
from ...network import Envelope, ProbeReply, ProbeRequest, RpcReply
from ...raft import LeaderContact, RaftCore
from .._base._context import NodeContext, Part
from .._driver import Driver
from ._peers import Peers


class LeaderProbe(Part):
    """Asks the leader whether it still leads, when its last connection to this node has closed."""

    def __init__(self, node: NodeContext, core: RaftCore, driver: Driver, peers: Peers) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._peers = peers
        self._pending: Deferred[None] | None = None

    def disconnected(self, envelope: Envelope) -> None:
        """Probe the caller of a closed connection, if it is the leader."""
        contact = self._core.leader_contact
        leader = self._core.member(envelope.sender_id)
        if contact is None or leader is None:
            return
        if (contact.leader_id, leader.incarnation) == (envelope.sender_id, envelope.sender_incarnation):
            if self._pending is not None:
                self._pending.cancel()  # its outcome would not count: the leader has connected since
            call = self._peers.call(leader.node_id, ProbeRequest(), self._config.control_timeout)
            self._pending = call.addBoth(self._ended, contact)

    def _ended(self, result: RpcReply | Failure, contact: LeaderContact) -> None:
        if isinstance(result, ProbeReply) and not result.leads:
            reason = "it says that it does not lead"
        elif isinstance(result, Failure) and isinstance(result.value, NodeStopped):
            reason = "it says that it is not running"
        elif isinstance(result, Failure) and isinstance(result.value, PeerUnreachable) and result.value.refused:
            reason = result.value.reason
        else:
            return  # silence and other errors say nothing about the process
        if self._lifecycle.running and contact == self._core.leader_contact:
            self._log.info(
                "node {node} has lost its leader, node {leader} ({reason}); an election follows if a majority agrees",
                node=self._me.node_id,
                leader=contact.leader_id,
                reason=reason,
            )
        self._driver.leader_down(contact)
