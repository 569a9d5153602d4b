"""Messages from non-members to a node on real sockets (A-08, H-09, H-15)."""

from __future__ import annotations

import tracemalloc
from typing import Any

import pytest
import treq
from twisted.internet import reactor as _reactor
from twisted.internet.defer import maybeDeferred
from twisted.trial.unittest import TestCase

from zlayer_consensus import ConsensusConfig
from zlayer_consensus.errors import ClusterMismatch, InvalidMessage
from zlayer_consensus.network import Envelope, HttpNetwork, raft_site
from zlayer_consensus.network._http._headers import identity_headers
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import MAX_TERM, NO_LOG, HeartbeatRequest, LogId, RunId, VoteRequest
from zlayer_consensus.storage import MemLogStore, MemStateMachine

reactor: Any = _reactor


def add(state: dict[str, int], step: int) -> int:
    state["n"] += step
    return state["n"]


class NonMemberTests(TestCase):
    async def start_node(self) -> None:
        """Start a cluster of one node, and write to it."""
        self.network = HttpNetwork(reactor)
        self.addCleanup(self.network.stop)
        self.node = ConsensusNode(
            node_id=1,
            peer_address="127.0.0.1:1",
            config=ConsensusConfig(),
            log_store=MemLogStore(1),
            state_machine=MemStateMachine({"n": 0}, add),
            network=self.network,
            clock=reactor,
        )
        port = reactor.listenTCP(0, raft_site(self.node, reactor, insecure=True), interface="127.0.0.1")
        self.addCleanup(maybeDeferred, port.stopListening)
        self.address = f"127.0.0.1:{port.getHost().port}"
        await self.node.start()
        self.addCleanup(self.node.shutdown)
        await self.node.bootstrap()
        self.assertEqual(1, await self.node.propose(1))
        incarnation = bytes.fromhex(self.node.metrics().incarnation)
        self.envelope = Envelope(self.node.cluster_id, 9, b"9" * 16, 1, incarnation, RunId(1, b"s" * 8))

    def state(self) -> tuple[object, ...]:
        metrics = self.node.metrics()
        return (
            metrics.role,
            metrics.term,
            metrics.voted_for,
            metrics.leader_id,
            metrics.last,
            metrics.commit_index,
            metrics.stopped,
        )

    async def test_votes_and_heartbeats_from_non_member_change_nothing(self) -> None:
        """A non-member cannot change the node's term, vote or leader, or stop it from accepting proposals."""
        await self.start_node()
        before = self.state()
        far, last = self.node.metrics().term + (1 << 32) + 1, LogId(2, 99)
        for request in (
            VoteRequest(MAX_TERM, last, 1),
            VoteRequest(far, last, 1, transfer=True),
            HeartbeatRequest(MAX_TERM, 0, 1),
            HeartbeatRequest(self.node.metrics().term, 0, 1),
        ):
            with self.assertRaises(InvalidMessage):
                await self.network.call(self.address, self.envelope, request, 30.0)
            self.assertEqual(before, self.state())
        reply: Any = await self.network.call(self.address, self.envelope, VoteRequest(2, last, 1, transfer=True), 30.0)
        self.assertEqual((False, before), (reply.granted, self.state()))
        self.assertEqual(2, await self.node.propose(1))

    @pytest.mark.slow
    async def test_large_invalid_body_is_refused_with_bounded_memory(self) -> None:
        """A body from another cluster is refused by its headers, and one from this cluster during decoding."""
        await self.start_node()
        url = f"http://{self.address}/raft/append"
        body = b"\x9a\x01\x00\x00\x00" + b"\x80" * (1 << 24)
        other = Envelope(b"o" * 16, 9, b"9" * 16, 1, self.envelope.target_incarnation, self.envelope.sender_run_id)
        with self.assertRaises(ClusterMismatch):
            await self.network.call(self.address, other, VoteRequest(1, NO_LOG, 1), 30.0)
        for envelope, status in ((other, 412), (self.envelope, 400)):
            headers: dict[bytes | str, bytes | str] = dict(identity_headers(envelope))
            headers |= {b"Content-Type": b"application/cbor", b"X-ZLayer-Raft-Protocol": b"1"}
            tracemalloc.start()
            try:
                response = await treq.post(url, body, headers=headers, persistent=False)
                await response.content()
                self.assertLess(tracemalloc.get_traced_memory()[1], 8 * len(body))
            finally:
                tracemalloc.stop()
            self.assertEqual(status, response.code)
        self.assertEqual(2, await self.node.propose(1))
