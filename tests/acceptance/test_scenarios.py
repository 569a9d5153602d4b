"""Short versions of the scenarios with real processes. ``make acceptance`` runs them at full length."""

from __future__ import annotations

import sys

import pytest

from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from zlayer_consensus.errors import ProposalTooLarge

from . import interrupted_transfer, kill_all, large_log, large_state, memory, responses, torture
from ._cases import FREQUENT_SNAPSHOTS, ScenarioTestCase
from ._harness import SHORT_TIMEOUTS, STORAGE
from .catch_up import CatchUp, settings
from .stopped import StoppedFollower, StoppedLeader


@pytest.mark.slow
class ScenarioTests(ScenarioTestCase):
    """Short runs of the acceptance scenarios, each of which raises an exception if a guarantee is violated."""

    async def test_acknowledged_writes_survive_killing_all_nodes_at_once(self) -> None:
        """No acknowledged write is lost or applied twice (J-80, J-101)."""
        await kill_all.KillAll(self.harness(FREQUENT_SNAPSHOTS), rounds=1, writers=6, acks=200).run()

    async def test_suspended_follower_does_not_disrupt_the_leader_when_it_resumes(self) -> None:
        """A follower whose election timer expired while it was suspended must not raise the term (H-10)."""
        await StoppedFollower(self.steady_harness({}), seconds=4).run()

    async def test_suspended_leader_serves_no_stale_reads_when_it_resumes(self) -> None:
        """A leader that resumes does not know yet that another node has become the leader and accepted writes."""
        await StoppedLeader(self.harness(SHORT_TIMEOUTS), seconds=4).run()

    async def test_lagging_and_new_nodes_catch_up_by_snapshot(self) -> None:
        """A node needs a snapshot if every other node has purged the entries that it lacks."""
        await CatchUp(self.steady_harness(settings(600)), entries=600, writers=12, keys=5).run()

    @pytest.mark.extended
    async def test_interrupted_snapshot_transfers_complete(self) -> None:
        """A transfer resumes if the receiver was suspended, and starts over if either side was killed."""
        harness = self.steady_harness({**interrupted_transfer.RAFT, "_snapshot_chunk_bytes": 8 << 10})
        await interrupted_transfer.InterruptedTransfer(harness, keys=5_000, stopped=2.0).run()

    async def test_requests_are_forwarded_limited_in_size_and_applied_once_despite_failures(self) -> None:
        """
        Clients use every node, send oversized proposals, retry after a leader crash, and ask a wiped node (H-29, S-19).
        """
        await responses.run(self.harness(responses.RAFT))

    async def test_nodes_with_full_disks_serve_reads_and_recover_when_keys_are_deleted(self) -> None:
        """A cluster recovers from full disks without a restart of any node (S-10, S-11)."""
        await self.fill_disks()

    async def test_node_with_a_large_log_starts_with_little_memory(self) -> None:
        """A node does not read all of its segments when it starts."""
        messages: list[str] = []
        harness = self.harness(large_log.RAFT, STORAGE, large_log.APPLICATION)
        harness.report = messages.append
        await large_log.LargeLog(harness, 50_000, STORAGE["segment_bytes"]).run()
        self.assertIn("start 2: ready", messages[-1])

    async def test_large_plain_state_goes_through_a_deploy_a_kill_and_a_new_member_without_a_failed_call(self) -> None:
        """The members compare their states more often than by default, or ``status --wait`` would take long."""
        harness = self.steady_harness({"digest_interval": 1}, {}, large_state.APPLICATION)
        await large_state.LargeState(harness, 10_000).run()

    @pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
    @pytest.mark.extended
    async def test_memory_does_not_grow_while_clients_and_members_join_and_leave(self) -> None:
        await memory.MemorySoak(self.harness(memory.RAFT, make_cluster=memory.FreezingCluster), rounds=2).run()

    async def test_random_process_faults_cause_no_lost_writes_or_stale_reads(self) -> None:
        """Nodes are killed, suspended and restarted at random while clients write and read."""
        await torture.Torture(self.harness(torture.RAFT), seconds=8, writers=2, readers=3).run()

    @pytest.mark.extended
    async def test_random_process_faults_cause_no_lost_writes_or_stale_reads_for_blocking_clients(self) -> None:
        await torture.Torture(self.harness(torture.RAFT), seconds=5, writers=2, readers=3, driver="blocking").run()

    @pytest.mark.extended
    async def test_random_process_faults_cause_no_lost_writes_or_stale_reads_for_asyncio_clients(self) -> None:
        await torture.Torture(self.harness(torture.RAFT), seconds=5, writers=2, readers=3, driver="asyncio").run()


class OversizedProposalTests(NodeTestCase):
    def test_oversized_proposal_is_refused_at_every_node_and_not_appended(self) -> None:
        before = self.leader.metrics().last
        for node in self.cluster.nodes.values():
            error = self.cluster.error(node.propose(["set", "key", bytes(5_000_000)], retry=False), ProposalTooLarge)
            self.assertEqual(error.limit, 1544 << 10)
            self.assertGreater(error.size, 5_000_000)
            self.assertIn(str(1544 << 10), str(error))
        self.cluster.run(1.0)
        self.assertEqual(self.leader.metrics().last, before)
