"""A state machine's log goes back to the older snapshot, so that a replay can start there."""

from __future__ import annotations

import pytest
from twisted.internet.defer import gatherResults
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.kits.simulated_nodes.node_cluster import DiskCluster, NodeCluster
from zlayer_consensus.node._execution._processor import CommandProcessor
from zlayer_consensus.testing._node_internals import NodeInternals

DEFAULT = zc.ConsensusConfig().max_in_snapshot_log_to_keep
SEGMENT = 16 << 10
AT_ONCE = 100


class OlderSnapshotTests(SynchronousTestCase):
    def start(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self.node = cluster.bootstrap(1)

    def write_and_save(self, writes: int = 2 * DEFAULT) -> int:
        """Write, and take a snapshot; return its index."""
        for _ in range(writes // AT_ONCE):
            self.cluster.result(gatherResults([self.node.propose(("add", "key", 1)) for _ in range(AT_ONCE)]))
        self.cluster.run(1.1)  # the node measures its log
        self.cluster.result(self.node.snapshot())
        return self.node.metrics().last_applied

    @property
    def purged(self) -> int:
        return self.node.metrics().purged

    def test_extra_snapshots_do_not_shorten_the_log_also_after_a_restart(self) -> None:
        settings = {"snapshot_policy": "never", "snapshot_logs_since_last": 3 * AT_ONCE}
        self.start(DiskCluster(self, max_in_snapshot_log_to_keep=1, **settings))
        first = self.write_and_save(AT_ONCE)
        second = self.write_and_save(3 * AT_ONCE)
        self.assertEqual(self.purged, first)
        self.write_and_save(AT_ONCE)
        self.cluster.stop(1)
        self.node = self.cluster.make(1)
        self.write_and_save(AT_ONCE)
        self.assertEqual(self.purged, first)
        self.assertEqual(len([name for name in self.cluster.disks[1].list("/data/snap") if name[0].isdigit()]), 3)
        self.write_and_save(AT_ONCE)
        self.assertEqual(self.purged, second)

    def saved(self) -> list[int]:
        return sorted(int(name.partition("-")[0]) for name in self.cluster.disks[1].list("/data/snap") if "-" in name)

    def restart(self) -> None:
        self.cluster.power_failure(1)
        self.node = self.cluster.make(1)
        self.cluster.leader()

    def test_former_snapshot_is_of_the_present_version_and_the_rise_can_still_be_undone(self) -> None:
        self.start(DiskCluster(self, max_in_snapshot_log_to_keep=1))
        *_, before = [self.write_and_save(AT_ONCE) for _ in range(3)]
        self.cluster.version = 2
        self.restart()
        self.cluster.until(lambda: self.saved()[-1] > before)
        former, rise = self.saved()
        self.assertEqual(former, before)

        for _ in range(2):
            self.restart()
            newest = self.write_and_save(AT_ONCE)
            self.assertEqual((self.saved(), self.purged), ([rise, newest], 0))

    def test_latest_of_several_version_switches_within_a_week_can_be_undone(self) -> None:
        self.start(DiskCluster(self, max_in_snapshot_log_to_keep=1))
        self.write_and_save(AT_ONCE)
        firsts = []
        for version in (2, 3, 4):
            before = self.saved()[-1]
            self.cluster.version = version
            self.restart()
            self.cluster.until(lambda before=before: self.saved()[-1] > before)
            firsts.append(self.saved()[-1])
            *_, newest = [self.write_and_save(AT_ONCE) for _ in range(2)]

        self.assertEqual((self.saved(), self.purged), ([*firsts[-2:], newest], firsts[-2]))

    def test_quiet_cluster_keeps_between_one_and_two_weeks_of_log(self) -> None:
        self.start(DiskCluster(self, max_in_snapshot_log_to_keep=1))
        days = []
        for _ in range(16):
            NodeInternals(self.node).age(24 * 3600)
            days.append(self.write_and_save(AT_ONCE))
        self.assertIn(self.purged, days[-15:-7])
        self.assertEqual(self.saved()[0], self.purged)

    def test_damaged_older_snapshot_does_not_prevent_a_start_and_is_not_spared(self) -> None:
        self.start(DiskCluster(self))
        first, second = (self.write_and_save(AT_ONCE) for _ in range(2))
        [name] = [name for name in self.cluster.disks[1].list("/data/snap") if name.startswith(f"{first}-")]
        self.cluster.disks[1].remove(f"/data/snap/{name}/manifest")
        self.cluster.disks[1].sync_dir(f"/data/snap/{name}")
        self.restart()
        third = self.write_and_save(AT_ONCE)
        self.assertEqual(self.saved(), [second, third])

    def test_snapshot_that_a_start_finds_is_not_kept_forever_without_replays(self) -> None:
        self.patch(CommandProcessor, "replays_commands", False)
        self.start(DiskCluster(self))
        for _ in range(2):
            self.write_and_save(AT_ONCE)
        self.cluster.stop(1)
        self.node = self.cluster.make(1)
        saved = {self.write_and_save(AT_ONCE) for _ in range(2)}
        names = [name for name in self.cluster.disks[1].list("/data/snap") if name[0].isdigit()]
        self.assertEqual({int(name.partition("-")[0]) for name in names}, saved)

    @pytest.mark.slow
    def test_log_keeps_no_more_files_than_hold_twice_snapshot_bytes_since_last(self) -> None:
        limit = 10 * SEGMENT
        self.start(cluster := DiskCluster(self, snapshot_policy="never", snapshot_bytes_since_last=limit // 2))
        saved = self.write_and_save(8 * DEFAULT)
        self.assertLess(0, self.purged)
        self.assertLess(self.purged, saved - DEFAULT)
        files = [name for name in cluster.disks[1].list("/data/wal") if name.endswith(".seg")]
        self.assertLessEqual(len(files), 2 * limit // SEGMENT)  # the segments are not quite full

    def test_setting_of_0_keeps_nothing(self) -> None:
        self.start(DiskCluster(self, max_in_snapshot_log_to_keep=0))
        self.assertEqual(self.write_and_save(), self.purged)

    def test_log_in_memory_keeps_only_the_configured_entries(self) -> None:
        self.start(NodeCluster(self))
        self.assertEqual(self.write_and_save() - DEFAULT, self.purged)

    @pytest.mark.slow
    def test_disk_that_runs_short_gives_that_log_up_without_becoming_full(self) -> None:
        self.start(cluster := DiskCluster(self, low_space_bytes=200_000))
        saved, disk = self.write_and_save(8 * DEFAULT), cluster.disks[1]
        disk.capacity = 10 * disk.used()
        cluster.run(2.0)
        self.assertEqual(self.purged, 0)
        disk.capacity = disk.used() + self.node.metrics().needed_bytes - 2 * SEGMENT
        cluster.run(1.1)
        self.assertEqual((self.purged, self.node.metrics().full), (saved - DEFAULT, False))
