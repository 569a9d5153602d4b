"""Fast failover with real processes and TLS."""

from __future__ import annotations

import pytest

from tests.kits.applications.counter import Add
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase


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
        await cluster.wait_logged(f"has lost its leader, node {leader} (")
