"""Members that identify themselves by certificates, as real processes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.kits.applications.counter import Add
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase, peer_tls
from zlayer_consensus.errors import PeerUnreachable, WrongCertificate
from zlayer_consensus.network import Envelope, HttpNetwork, StatusRequest, StreamNetwork
from zlayer_consensus.raft import LogId, RunId, VoteRequest
from zlayer_consensus.tls import CertificateAuthority


class TlsTests(ProcessesTestCase):
    @pytest.mark.slow
    async def test_member_cannot_impersonate_another_member(self) -> None:
        """An attacker with the key of node 2 cannot request votes as node 3 (A-02)."""
        from twisted.internet import reactor

        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client = cluster.client()
        await client.propose(Add())

        status = [await cluster.status(node_id) for node_id in (1, 2, 3)]
        self.assertNotIn("background_failed", [each["kind"] for each in status[0]["problems"]])
        stolen, plain = HttpNetwork(reactor, tls=peer_tls(cluster, 2)), HttpNetwork(reactor)
        self.addCleanup(stolen.stop)
        self.addCleanup(plain.stop)
        one, three = (bytes.fromhex(status[node_id - 1]["incarnation"]) for node_id in (1, 3))
        cluster_id = bytes.fromhex(status[0]["cluster_id"])
        envelope = Envelope(cluster_id, 3, three, 1, one, RunId(1, b"x" * 8), target_name="node-1")
        vote: Any = VoteRequest(status[0]["term"] + 100, LogId(100, 1000), 0, False, True)
        address = cluster.nodes[1].peer_address
        await self.assertFailure(stolen.call(address, envelope, vote, WAIT_TIMEOUT), WrongCertificate)
        await self.assertFailure(plain.call(address, envelope, vote, WAIT_TIMEOUT), PeerUnreachable)
        self.assertLess((await cluster.status(1))["term"], vote.term)
        await client.propose(Add())
        self.assert_no_key_is_shown(cluster, json.dumps(status))

    @pytest.mark.slow
    async def test_revoked_certificate_is_refused_and_its_open_stream_is_closed(self) -> None:
        """Revocation must also end connections that were opened while the certificate was still valid."""
        from twisted.internet import reactor

        cluster = self.new_cluster()
        cluster.start(1)
        authority = CertificateAuthority(cluster.certificates)
        authority.issue({"node-2": []})
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        status, address = await cluster.status(1), cluster.nodes[1].peer_address
        cluster_id, incarnation = (bytes.fromhex(status[name]) for name in ("cluster_id", "incarnation"))
        envelope = Envelope(cluster_id, 99, b"9" * 16, 1, incarnation, RunId(1, b"x" * 8), target_name="node-1")
        removed = StreamNetwork(reactor, tls=peer_tls(cluster, 2))
        self.addCleanup(removed.stop)
        await removed.call(address, envelope, StatusRequest(0), WAIT_TIMEOUT)
        authority.revoke(["node-2"])
        with self.assertRaises(PeerUnreachable):
            for _ in range(int(WAIT_TIMEOUT * 5)):
                await removed.call(address, envelope, StatusRequest(0), WAIT_TIMEOUT)
                await cluster.sleep(0.2)
        error: Any = await self.assertFailure(
            removed.call(address, envelope, StatusRequest(0), WAIT_TIMEOUT), PeerUnreachable
        )
        self.assertIn("revoked", error.reason)
        self.assertEqual((await cluster.status(1))["certificates"]["peer"]["revoked"], 1)
        successor = HttpNetwork(reactor, tls=peer_tls(cluster, 2))
        self.addCleanup(successor.stop)
        await successor.call(address, envelope, StatusRequest(0), WAIT_TIMEOUT)

    def assert_no_key_is_shown(self, cluster: LocalCluster, status: str) -> None:
        """Check that no private key appears in the status or in a log (A-36)."""
        shown = status + "".join(Path(node.log_path).read_text("utf-8") for node in cluster.nodes.values())
        self.assertIn("node-1", shown)
        for key in Path(cluster.certificates).rglob("key.pem"):
            self.assertNotIn(key.read_text("ascii").splitlines()[1], shown)
