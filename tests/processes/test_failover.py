"""Fast failover with real processes and TLS."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kits.applications.counter import Add
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import wait_for


class FailoverTests(ProcessesTestCase):
    @pytest.mark.slow
    async def test_followers_report_killed_leader_and_client_fails_over(self) -> None:
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client = cluster.client()
        await client.propose(Add())
        leader = await cluster.leader(WAIT_TIMEOUT)
        cluster.kill(leader)
        await client.propose(Add())
        logs = [Path(node.log_path) for node in cluster.nodes.values()]
        report = f"has lost its leader, node {leader} ("
        wait_for("a follower's report", lambda: any(report in log.read_text("utf-8") for log in logs))
