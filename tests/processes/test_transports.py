"""The setting ``transport``, with real processes."""

from __future__ import annotations

import time
from operator import sub
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.kits.applications import keys
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from zlayer_consensus.client import ClusterClient

VALUE = bytes(500_000)


class TransportTests(ProcessesTestCase):
    application = keys.NAME

    @pytest.mark.slow
    async def test_members_with_different_transports_replicate_and_report_their_traffic_in_metrics(self) -> None:
        """During a rolling change, some members use HTTP and others streams. Any of them must be able to lead."""
        cluster, transports = self.new_cluster(), {1: "http", 2: "http", 3: "stream"}
        cluster.prepare(3)
        for node_id, transport in transports.items():
            path = Path(cluster.nodes[node_id].directory, "node.toml")
            path.write_text(path.read_text("utf-8").replace("[node]", f'[node]\ntransport = "{transport}"'), "utf-8")
            cluster.restart(node_id)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client = cluster.connect(ClusterClient)

        for leader, transport in transports.items():
            while await cluster.leader(WAIT_TIMEOUT) != leader:
                await client.transfer_leadership(leader)
            follower = leader % 3 + 1
            before = await self.traffic(cluster, leader, follower)
            self.assertEqual((await cluster.request(follower, "PUT", f"/v1/keys/{leader}", body=VALUE))[0], 200)
            code, _, value = await cluster.request(follower, "GET", f"/v1/keys/{leader}")
            self.assertEqual((code, value), (200, VALUE))
            # The value was forwarded, and came back as an entry: both nodes have sent it, and received it.
            deadline = time.monotonic() + WAIT_TIMEOUT
            while min(grown := list(map(sub, await self.traffic(cluster, leader, follower), before))) < len(VALUE):
                self.assertLess(time.monotonic(), deadline, grown)
                await cluster.sleep(0.2)  # a node keeps its metrics for a second
            used = {each["transport"] for each in (await cluster.status(leader))["replication"].values()}
            self.assertIn(transport, used)
            self.assertLessEqual(used, {transport, "http"})  # a stream may still be opening

    async def traffic(self, cluster: LocalCluster, one: int, other: int) -> list[float]:
        """Return the bytes that each of two nodes has sent to the other, and received from it."""
        found = []
        for node_id, peer in ((one, other), (other, one)):
            _, _, text = await cluster.request(node_id, "GET", "/metrics")
            for family in text_string_to_metric_families(text.decode()):
                if family.name in ("etcd_network_peer_sent_bytes", "etcd_network_peer_received_bytes"):
                    found += [each.value for each in family.samples if str(peer) in each.labels.values()]
        self.assertEqual(len(found), 4)
        return found
