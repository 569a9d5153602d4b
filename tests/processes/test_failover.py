"""Fast failover with real processes and TLS."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kits.applications.counter import Add
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase


class FailoverTests(ProcessesTestCase):
    @pytest.mark.slow
    async def test_followers_report_killed_leader_and_client_fails_over(self) -> None:
        cluster = self.new_cluster({"election_timeout_min_ms": 1500, "election_timeout_max_ms": 3000})
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client = cluster.client()
        await client.propose(Add())
        leader = await cluster.leader(WAIT_TIMEOUT)
        cluster.kill(leader)
        await client.propose(Add())
        logs = "".join(Path(node.log_path).read_text("utf-8") for node in cluster.nodes.values())
        self.assertIn(f"has lost its leader, node {leader} (", logs)
