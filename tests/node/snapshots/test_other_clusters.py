"""A node refuses a snapshot that was copied from another cluster into its directory."""

from __future__ import annotations

from dataclasses import replace

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.disasters import back_up, restore
from tests.kits.simulated_nodes.node_cluster import DiskCluster, parts
from tests.kits.storage.backups import voters
from zlayer_consensus.errors import WrongIdentity
from zlayer_consensus.node._members._marks import MEMBER
from zlayer_consensus.raft import LogId, SnapshotPoint
from zlayer_consensus.storage._file_operations import remove_tree


class OtherClusterTests(SynchronousTestCase):
    """The cluster has node 2 alone. Its log has no configuration any more that could contradict a snapshot."""

    def setUp(self) -> None:
        self.cluster = DiskCluster(self, max_in_snapshot_log_to_keep=0)
        self.node = self.cluster.bootstrap(2)
        self.cluster.result(self.node.propose(["set", "of", "this cluster"]))

    def compact(self) -> None:
        """Take a snapshot behind the log's first segment, which is then deleted; and stop the node."""
        node = self.cluster.leader()
        for _ in range(8):
            self.cluster.result(node.propose(["set", "filler", bytes(4000)]))
        self.cluster.result(node.snapshot())
        self.cluster.run(0.5)
        self.cluster.stop(2)

    def copy_snapshot_of_another_cluster(self) -> str:
        """Add a later snapshot, which looks like one from a leader; return its path."""
        other = DiskCluster(self, seed=2)
        leader = other.bootstrap(1)
        for _ in range(30):
            other.result(leader.propose(["set", "of", "the other cluster"]))
        restore(other, back_up(other, leader), 1, time_ms=77)

        source = other.disks[1]
        target = self.cluster.disks[2]
        [name] = [each for each in source.list("/data/snap") if each[0].isdigit()]
        target.mkdir(f"/data/snap/{name}")
        for path, size in source.files():
            if path.startswith(f"/data/snap/{name}/"):
                file = target.create(path)
                file.write(0, source.read(path, 0, size))
                file.close()
        return f"/data/snap/{name}"

    def assert_refused(self) -> None:
        error = self.assertRaises(WrongIdentity, self.cluster.make, 2)
        self.assertIn("belongs to another cluster: expected one that has node 2", str(error))
        self.assertEqual(error.exit_code, 4)

    def test_start_is_refused_and_works_again_without_the_snapshot(self) -> None:
        self.compact()
        path = self.copy_snapshot_of_another_cluster()
        self.assert_refused()

        remove_tree(self.cluster.disks[2], path)
        self.assertEqual(
            self.cluster.result(self.cluster.make(2).read_state(lambda state: state["of"])), "this cluster"
        )

    @pytest.mark.slow
    def test_directory_of_an_earlier_version_is_guarded_after_one_run(self) -> None:
        self.compact()
        log = self.cluster.log_store(2)
        self.cluster.result(log.open())
        self.cluster.result(log.save_run_ids({key: each for key, each in log.known_run_ids.items() if key != MEMBER}))
        self.cluster.result(log.close())

        self.cluster.make(2)
        self.cluster.leader()
        self.cluster.stop(2)
        self.copy_snapshot_of_another_cluster()
        self.assert_refused()

    def test_snapshot_may_lack_a_member_only_before_it_was_added_or_as_removed(self) -> None:
        added = self.cluster.make(3)
        self.cluster.result(self.node.add_learner(3, added.peer_address))
        self.cluster.settle()
        index = added.metrics().commit_index
        check = parts(added).run_ids.check_snapshot

        others = voters(1, 2)
        check(SnapshotPoint(LogId(1, index - 1), others, 0, 0))
        for later in (index, index + 100):
            self.assertRaises(WrongIdentity, check, SnapshotPoint(LogId(1, later), others, 0, 0))
            check(SnapshotPoint(LogId(1, later), voters(2, 3), 0, 0))
            check(SnapshotPoint(LogId(1, later), replace(others, tombstones=frozenset({3})), 0, 0))

    def test_added_member_restarts_with_a_snapshot_from_before_it_was_added(self) -> None:
        self.cluster.result(self.node.snapshot())
        self.cluster.result(self.node.add_learner(3, self.cluster.make(3).peer_address))
        self.cluster.result(self.node.propose(["add", "n", 1]))
        self.cluster.settle()
        self.assertNotIn(3, parts(self.cluster.nodes[3]).core.snapshot.membership.members)

        self.cluster.power_failure(3)
        self.cluster.make(3)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"of": "this cluster", "n": 1}] * 2)
