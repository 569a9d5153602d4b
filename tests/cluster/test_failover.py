"""Fast failover with real processes and TLS."""

from __future__ import annotations

from pathlib import Path

from tests.kits.processes import PATIENCE, ProcessesTestCase


class FailoverTests(ProcessesTestCase):
    async def test_followers_notice_a_killed_leader_and_the_client_follows(self) -> None:
        cluster = self.new_cluster({"election_timeout_min_ms": 1500, "election_timeout_max_ms": 3000})
        cluster.start(3)
        await cluster.wait_ready(timeout=PATIENCE)
        client = cluster.client()
        await client.put(b"key", b"before")
        leader = await cluster.leader(PATIENCE)
        cluster.kill(leader)
        await client.put(b"key", b"after")
        logs = "".join(Path(node.log_path).read_text("utf-8") for node in cluster.nodes.values())
        self.assertIn(f"has lost its leader, node {leader} (", logs)
