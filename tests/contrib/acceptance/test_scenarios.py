"""Short versions of the scenarios for the store and classes. ``make acceptance`` runs them at full length."""

from __future__ import annotations

import sys

import pytest

from tests.acceptance import _snapshots, kill_all, memory, responses, torture
from tests.acceptance._cases import FREQUENT_SNAPSHOTS, ScenarioTestCase

from . import large_database, snapshot_load
from ._store import Store
from ._timers import APPLICATIONS
from .memory import StoreSoak
from .torture import StoreTorture, TimerTorture


@pytest.mark.slow
class ScenarioTests(ScenarioTestCase):
    """Each scenario raises an exception if a guarantee is violated."""

    keys = Store()

    @pytest.mark.extended
    async def test_acknowledged_writes_survive_killing_all_nodes_at_once(self) -> None:
        """No acknowledged write is lost or applied twice (J-80, J-101)."""
        await kill_all.KillAll(self.harness(FREQUENT_SNAPSHOTS), rounds=1, writers=6, acks=200).run()

    async def test_snapshots_under_write_load_cause_no_leader_change(self) -> None:
        """Snapshots are taken, sent and installed while writes continue."""
        harness = self.steady_harness(_snapshots.settings())
        # The limit of 50 ms is not checked, because other tests may run at the same time.
        await snapshot_load.SnapshotLoad(harness, keys=5_000, rounds=1, strict=False).run()

    async def test_requests_are_forwarded_limited_in_size_and_applied_once_despite_failures(self) -> None:
        """
        Clients use every node, send oversized proposals, retry after a leader crash, and ask a wiped node (H-29, S-19).
        """
        await responses.run(self.harness(responses.RAFT))

    @pytest.mark.extended
    async def test_nodes_with_full_disks_serve_reads_and_recover_when_keys_are_deleted(self) -> None:
        """A cluster recovers from full disks without a restart of any node (S-10, S-11)."""
        await self.fill_disks()

    @pytest.mark.extended
    async def test_large_database_goes_through_a_deploy_a_backup_and_an_absence_without_a_transfer(self) -> None:
        """The member misses more than ``max_in_snapshot_log_to_keep`` entries."""
        raft = {"probation": 1, "max_in_snapshot_log_to_keep": 10}
        await large_database.LargeDatabase(self.harness(raft, {}, large_database.APPLICATION), 20e6, absence=1).run()

    @pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
    @pytest.mark.extended
    async def test_memory_does_not_grow_while_clients_and_members_join_and_leave(self) -> None:
        await StoreSoak(self.harness(memory.RAFT, make_cluster=memory.FreezingCluster), rounds=2).run()

    async def test_random_process_faults_cause_no_lost_writes_or_stale_reads(self) -> None:
        """Nodes are killed, suspended and restarted at random while clients write and read."""
        await StoreTorture(self.harness(torture.RAFT), seconds=8, writers=2, readers=3).run()

    @pytest.mark.extended
    async def test_random_process_faults_cause_no_lost_writes_or_stale_reads_for_blocking_clients(self) -> None:
        await StoreTorture(self.harness(torture.RAFT), seconds=5, writers=2, readers=3, driver="blocking").run()

    @pytest.mark.extended
    async def test_random_process_faults_cause_no_lost_writes_or_stale_reads_for_asyncio_clients(self) -> None:
        await StoreTorture(self.harness(torture.RAFT), seconds=5, writers=2, readers=3, driver="asyncio").run()

    @pytest.mark.extended
    async def test_random_process_faults_neither_lose_timers_nor_run_them_twice_or_early(self) -> None:
        await TimerTorture(self.harness(torture.RAFT, application=APPLICATIONS["objects"]), seconds=8).run()

    async def test_random_process_faults_neither_lose_nor_double_the_commands_of_a_database(self) -> None:
        await TimerTorture(self.harness(torture.RAFT, application=APPLICATIONS["sqlite"]), seconds=8).run()
