"""How a difference between the members is found, how long it is remembered, and what it does to snapshots."""

from __future__ import annotations

from typing import Any

import pytest

from tests.kits.applications.totals import BAD, GOOD, Add, Total
from tests.kits.simulated_nodes.node_cluster import DiskCluster, parts, problems_of, propose_all
from tests.node._differing import DEFAULTS, DifferingTestCase
from zlayer_consensus import Application, ConsensusNode
from zlayer_consensus.errors import StandsAside
from zlayer_consensus.node._state_machine import _versions

IDLE_SECONDS = 6 * DEFAULTS.digest_interval


def snapshot_index(node: ConsensusNode) -> int:
    snapshot = node.metrics().snapshot
    return snapshot.index if snapshot else 0


class RestartTests(DifferingTestCase):
    """Node 3 has a bad release, and stands aside. The right total is 2."""

    def setUp(self) -> None:
        super().setUp()
        self.start(1, 2, 3)
        self.replace(3, BAD)
        self.compare()
        self.assertEqual(self.aside(), [3])

    def assert_stays_aside(self, node: ConsensusNode, seconds: int = 15) -> None:
        for _ in range(seconds * 10):
            self.assertFalse(node.metrics().ready or node.is_leader)
            for stale in (False, True):
                self.failureResultOf(node.query(Total(), stale=stale), StandsAside)
            self.run_for(0.1)

    def test_it_stands_aside_from_the_first_moment_of_each_run(self) -> None:
        for _ in range(3):
            self.assert_stays_aside(self.crash_and_start(3, BAD), seconds=1)

    @pytest.mark.slow
    def test_it_stays_aside_after_a_clean_shutdown_and_with_a_snapshot_of_its_state(self) -> None:
        self.assert_stays_aside(self.replace(3, BAD))
        self.cluster.result(self.nodes[3].snapshot())
        self.assert_stays_aside(self.replace(3, GOOD))

    @pytest.mark.slow
    def test_it_stays_aside_while_no_majority_can_be_compared(self) -> None:
        self.cluster.crash(2)
        self.assert_stays_aside(self.crash_and_start(3, BAD), seconds=30)
        self.assertEqual(self.add(at=3), 3)

    @pytest.mark.slow
    def test_it_gives_no_backup_and_its_subscribers_get_nothing(self) -> None:
        node = self.crash_and_start(3, BAD)
        changes: list[Any] = []
        node.on_state_change(changes.append)
        self.cluster.error(node.backup(lambda _chunk: None), StandsAside)
        self.compare()
        self.assertEqual(changes, [])

    @pytest.mark.slow
    def test_it_does_not_lead_although_only_it_has_the_newest_entry(self) -> None:
        self.cluster.crash(2)
        self.add()
        self.cluster.crash(1)
        node = self.crash_and_start(3, BAD)
        self.crash_and_start(2, GOOD)
        self.assert_stays_aside(node, seconds=30)

        self.crash_and_start(1, GOOD)
        self.assertEqual(self.add(0), 3)

    @pytest.mark.slow
    def test_corrected_member_is_ready_soon_and_the_record_is_gone(self) -> None:
        self.cluster.result(self.crash_and_start(3, GOOD).wait.ready(), seconds=3)
        self.cluster.crash(1)
        self.cluster.crash(2)
        self.assertFalse(self.crash_and_start(3, GOOD).metrics().stands_aside)

    @pytest.mark.slow
    def test_it_is_compared_anew_soon_after_a_restart_although_the_cluster_is_idle(self) -> None:
        """An embedded start and ``zconsensus status --wait`` wait for that."""
        for release in (BAD, GOOD):
            node = self.crash_and_start(3, release)
            self.run_for(3)
            digest: Any = node.metrics().digest
            self.assertGreater(digest.differed if release is BAD else digest.agreed, digest.started_after)

    @pytest.mark.slow
    def test_corrected_member_is_cleared_by_its_replay_without_a_new_request(self) -> None:
        self.patch(parts(self.cluster.leader()).driver, "propose", lambda _entries: None)  # it requests no digest
        node = self.crash_and_start(3, GOOD)
        self.cluster.until(lambda: not node.metrics().stands_aside)

    @pytest.mark.slow
    def test_corrected_member_is_ready_while_another_is_down(self) -> None:
        self.cluster.crash(2)
        node = self.crash_and_start(3, GOOD)
        self.cluster.result(node.wait.ready())
        self.assertEqual(self.cluster.result(node.query(Total())), 2)

    @pytest.mark.slow
    def test_one_start_without_comparisons_drops_the_record_with_a_warning(self) -> None:
        self.cluster.result(self.crash_and_start(3, BAD, digest_interval=0).wait.ready())
        [warning] = self.logged("warn node 3 forgets that its state differed")
        self.assertIn("because digest_interval is 0. Its state now counts as right", warning)
        self.assertFalse(self.crash_and_start(3, BAD).metrics().stands_aside)

    @pytest.mark.slow
    def test_record_does_not_count_with_another_kind_of_digest(self) -> None:
        self.patch(_versions, "_WHOLE_STATE", "that of another release")
        node = self.crash_and_start(3, GOOD)
        self.assertFalse(node.metrics().stands_aside)
        self.cluster.result(node.wait.ready())

    @pytest.mark.slow
    def test_record_outlasts_the_run_ids_of_many_former_members(self) -> None:
        for node_id in range(4, 24):
            self.cluster.result(self.nodes[1].add_learner(node_id, self.cluster.make(node_id).peer_address))
            self.run_for(1)
            self.cluster.result(self.nodes[1].remove_member(node_id))
            self.cluster.crash(node_id)
        self.assertTrue(self.crash_and_start(3, BAD).metrics().stands_aside)

    @pytest.mark.slow
    def test_record_does_not_count_for_the_only_voter(self) -> None:
        """Node 3 leads with a state of its own, and then finds an old record, as after a time with an older version."""
        record = dict(self.cluster.logs[3].known_run_ids)
        node = self.replace(3, BAD, digest_interval=0)
        self.cluster.result(node.change_membership([3], force=True))
        self.cluster.until(lambda: node.is_leader)
        for node_id in (1, 2):
            self.cluster.crash(node_id)
        self.cluster.result(self.cluster.logs[3].save_run_ids(record))

        self.cluster.result(self.crash_and_start(3, BAD).wait.ready())
        self.assertTrue(self.logged("because it is the only voter"))

    @pytest.mark.slow
    def test_remedy_names_the_way_out_if_the_records_leave_nobody_to_lead(self) -> None:
        self.cluster.crash(2)
        self.add()
        self.cluster.crash(1)  # for ever
        node = self.crash_and_start(3, GOOD)
        self.crash_and_start(2, GOOD)
        self.cluster.until(lambda: bool(problems_of(node, "leader_awaited")), seconds=60)
        [remedy] = [each.remedy for each in node.metrics().problems if each.kind == "leader_awaited"]
        self.assertIn("start it once with digest_interval = 0", remedy)
        self.assertIn("its state then counts as right", remedy)

        self.crash_and_start(3, GOOD, digest_interval=0)
        self.assertEqual((self.leader_id(), self.add(0)), (3, 3))


@pytest.mark.slow
class OtherKindsOfRestartTests(DifferingTestCase):
    def test_record_survives_a_power_failure(self) -> None:

        cluster = self.cluster = DiskCluster(self, application=lambda: (GOOD.make_machine(),))
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        cluster.power_failure(3)
        self.assertTrue(cluster.make(3).metrics().stands_aside)

    def test_release_with_a_changed_copy_in_previous_stays_aside_until_it_is_corrected(self) -> None:
        def second(previous: Application) -> Application:
            return GOOD.replace(version=2, previous=previous, migrate=lambda state, _context: state)

        self.start(1, 2, 3)
        self.replace(3, second(BAD))
        self.compare()
        node = self.replace(3, second(BAD))
        self.failureResultOf(node.query(Total()), StandsAside)

        node = self.replace(3, second(GOOD))
        self.cluster.result(node.wait.ready())
        self.assertEqual(self.cluster.result(node.query(Total())), 2)


class FailedDigestTests(DifferingTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(1, 2, 3)

    def break_digest(self, *ids: int) -> None:
        for node_id in ids:
            self.nodes[node_id].machine.state.undeclared = 1  # which no snapshot or digest could hold
        self.compare()

    def test_member_whose_digest_fails_stands_aside_until_one_agrees(self) -> None:
        self.break_digest(3)
        self.failureResultOf(self.nodes[3].query(Total()), StandsAside)

        del self.nodes[3].machine.state.undeclared
        self.compare()
        self.assertEqual(self.aside(), [])

    @pytest.mark.slow
    def test_leader_whose_digest_fails_resigns(self) -> None:
        self.break_digest(1)
        self.assertEqual((self.aside(), self.leader_id()), ([1], 2))

    @pytest.mark.slow
    def test_nobody_stands_aside_if_the_digests_of_a_majority_fail(self) -> None:
        self.break_digest(2, 3)
        self.assertEqual((self.aside(), self.add()), ([], 3))


@pytest.mark.slow
class IdleTests(DifferingTestCase):
    def entries_during(self, seconds: float) -> int:
        leader = self.cluster.leader()
        before = leader.metrics().last.index
        self.run_for(seconds)
        return leader.metrics().last.index - before

    def test_state_that_changes_without_a_command_is_found(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.run_for(IDLE_SECONDS + 2 * DEFAULTS.digest_interval)
        self.assertEqual(self.aside(), [3])

    def test_there_is_one_request_and_one_record_in_six_intervals(self) -> None:
        self.start(1, 2, 3)
        self.assertEqual(self.entries_during(IDLE_SECONDS - 2 * DEFAULTS.digest_interval), 0)
        self.assertEqual(self.entries_during(4 * DEFAULTS.digest_interval), 2)

    def test_single_member_writes_nothing(self) -> None:
        self.start(1)
        self.assertEqual(self.entries_during(3 * IDLE_SECONDS), 0)

    def test_nothing_is_written_while_a_member_is_missing(self) -> None:
        self.start(1, 2, 3)
        self.cluster.crash(3)
        self.assertEqual(self.entries_during(3 * IDLE_SECONDS), 0)

    def test_member_that_differs_is_compared_again_while_another_is_missing(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        self.cluster.crash(2)
        self.corrupt(3, -100)
        self.run_for(IDLE_SECONDS + 2 * DEFAULTS.digest_interval)
        self.assertEqual(self.aside(), [])

    def test_nothing_is_written_while_the_member_that_differs_is_the_missing_one(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        self.cluster.crash(3)
        self.assertEqual(self.entries_during(3 * IDLE_SECONDS), 0)


@pytest.mark.slow
class SnapshotTests(DifferingTestCase):
    """Nodes 2 and 3 have a bad release, and the alarm is raised."""

    def deploy(self, **settings: Any) -> None:
        self.cluster.settings.update(settings)
        self.start(1, 2, 3)
        for node_id in (2, 3):
            self.replace(node_id, BAD)
        self.compare()
        self.assertEqual(self.aside(), [1])
        self.before = self.snapshots()

    def snapshots(self) -> list[int]:
        return [snapshot_index(node) for _, node in sorted(self.nodes.items())]

    def write(self, count: int) -> None:
        self.cluster.result(propose_all(self.cluster.leader(), [Add(1)] * count))
        self.run_for(1)

    def test_no_member_takes_a_periodic_snapshot_so_a_revert_heals_the_majority(self) -> None:
        self.deploy()
        self.write(10_000)
        self.write(10)
        self.assertEqual(self.snapshots(), self.before)
        for node_id in self.nodes:
            self.assertEqual(len(self.logged(f"warn node {node_id} puts off its snapshot")), 1)

        for node_id in (3, 2):
            self.replace(node_id, GOOD)
            self.run_for(DEFAULTS.digest_interval + 3)
        self.write(1)
        self.assertEqual((self.aside(), [state.total for state in self.cluster.states()]), ([], [10_013] * 3))
        self.assertGreater(min(self.snapshots()), 10_000)

    def test_limit_of_bytes_still_holds(self) -> None:
        self.deploy(snapshot_bytes_since_last=1 << 16)
        self.write(3000)
        self.assertGreater(min(self.snapshots()), max(self.before))

    def test_replay_leads_to_no_snapshot_before_the_members_are_compared(self) -> None:
        self.deploy(snapshot_logs_since_last=50)
        self.write(100)
        self.crash_and_start(3, BAD)
        self.run_for(2 * DEFAULTS.digest_interval)
        self.assertEqual(self.snapshots(), self.before)

    def test_replay_leads_to_no_snapshot_while_the_member_that_is_right_is_down(self) -> None:
        self.deploy(snapshot_logs_since_last=50)
        self.write(100)
        self.cluster.crash(1)
        node = self.crash_and_start(3, BAD)
        self.run_for(2 * DEFAULTS.digest_interval)
        self.assertEqual(snapshot_index(node), self.before[2])
