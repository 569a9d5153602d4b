"""Tests for scheduled backups."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import astuple, replace
from twisted.internet.defer import Deferred

from tests.kits.simulated_nodes.node_cluster import START_OF_TIME, NodeTestCase, log_lines
from zlayer_consensus._config.tables import BackupConfig
from zlayer_consensus.daemon._backups import ScheduledBackups
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import InlineExecutor
from zlayer_consensus.storage._offline.backup import BackupFile


class OtherThread(InlineExecutor):
    """Runs each call synchronously in another thread, where using the node would raise an error."""

    def run(self, call: Callable[..., Any], *args: Any) -> Deferred[Any]:
        with ThreadPoolExecutor(1) as pool:
            return super().run(pool.submit(call, *args).result)


class ScheduledBackupTests(NodeTestCase):
    clock_offset = 0.0
    """Seconds by which the wall clock is wrong."""

    def setUp(self) -> None:
        super().setUp()
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = os.path.join(temporary.name, "backups")
        self.cluster.run(3.0)  # until all are ready

    def schedule(self, node: ConsensusNode, directory: str = "") -> ScheduledBackups:
        """Schedule a backup every minute on a node, keeping two."""
        backups = ScheduledBackups(
            BackupConfig(directory=directory or self.directory, every_minutes=1, keep=2),
            os.path.dirname(self.directory),
            node,
            OtherThread(),
            self.cluster.clock,
            lambda: START_OF_TIME + self.cluster.clock.seconds() + self.clock_offset,
        )
        backups.start()
        self.addCleanup(lambda: self.cluster.result(Deferred.fromCoroutine(backups.stop())))
        return backups

    def names(self) -> list[str]:
        return sorted(os.listdir(self.directory))

    @pytest.mark.slow
    def test_only_the_newest_backups_are_kept(self) -> None:
        """Two backups remain, the newest contains all writes, and only the owner can read the directory."""
        backups = self.schedule(self.follower)
        self.cluster.run(25.0, step=0.05)
        first = self.names()
        self.assertEqual((len(first), backups.last and backups.last.file), (1, first[0]))
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.cluster.run(150.0, step=0.05)
        self.assertEqual(len(self.names()), 2)
        self.assertNotIn(first[0], self.names())
        with open(os.path.join(self.directory, self.names()[-1]), "rb") as file:
            backup = BackupFile(file)
            backup.verify()
        self.assertEqual(backup.end.last, astuple(self.leader.metrics().last))
        self.assertEqual(os.stat(self.directory).st_mode & 0o077, 0)

    @pytest.mark.slow
    def test_members_sharing_a_directory_take_each_backup_once(self) -> None:
        taken: list[int] = []
        for node in self.cluster.nodes.values():
            original = node.serving.open_backup

            def backup(original: Any = original, node: ConsensusNode = node) -> Any:
                taken.append(node.node_id)
                return original()

            self.patch(node.serving, "open_backup", backup)
            self.schedule(node)
        self.cluster.run(50.0, step=0.05)
        self.assertEqual((taken[0], len(taken)), (1, len(self.names())))

    @pytest.mark.slow
    def test_member_whose_state_differs_leaves_the_backups_to_the_others(self) -> None:
        log_lines(self)
        self.cluster.nodes[1].machine.state["only here"] = 1
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.cluster.until(lambda: self.cluster.nodes[1].metrics().stands_aside)

        for node in self.cluster.nodes.values():
            self.schedule(node)
        self.cluster.run(50.0, step=0.05)
        self.assertTrue(self.names())
        for name in self.names():
            with open(os.path.join(self.directory, name), "rb") as file:
                self.assertNotIn(b"only here", file.read())

    @pytest.mark.slow
    def test_failed_backup_is_reported_and_deletes_no_old_backup(self) -> None:
        backups = self.schedule(self.leader)
        self.cluster.run(1.0)
        before = self.names()
        original = self.leader.serving.open_backup
        self.patch(self.leader.serving, "open_backup", lambda: original().addCallback(self.damaged))
        self.cluster.run(90.0, step=0.05)
        self.assertIn("part 0 of the snapshot is damaged", backups.problem)
        self.assertEqual(self.names(), before)
        self.patch(self.leader.serving, "open_backup", original)
        self.cluster.run(41.0, step=0.05)
        self.assertEqual((backups.problem, len(self.names())), ("", 2))

    @pytest.mark.slow
    def test_backup_dated_in_the_future_neither_delays_nor_outlives_later_backups(self) -> None:
        """A backup gets a date in the future if it is taken while the wall clock is wrong."""
        self.clock_offset = 1e9
        backups = self.schedule(self.leader)
        self.cluster.run(25.0, step=0.05)
        (wrong,) = self.names()
        self.clock_offset = 0.0
        self.cluster.run(25.0, step=0.05)
        self.assertLess((backups.last and backups.last.file) or wrong, wrong)
        self.cluster.run(80.0, step=0.05)
        self.assertEqual(len(self.names()), 2)
        self.assertNotIn(wrong, self.names())

    @pytest.mark.slow
    def test_backup_is_skipped_if_it_would_fill_the_data_disk(self) -> None:
        """A backup on the same disk as the data directory must not take the space that the node needs."""
        original = self.leader.metrics
        self.patch(self.leader, "metrics", lambda: replace(original(), needed_bytes=1 << 60))
        backups = self.schedule(self.leader)
        self.cluster.run(25.0, step=0.05)
        self.assertIn("would fill the disk of the data directory", backups.problem)
        self.assertEqual(self.names(), [])

    def test_stop_does_not_wait_for_a_hanging_backup_directory(self) -> None:
        backups = self.schedule(self.leader)
        self.patch(InlineExecutor, "run", lambda *_: Deferred())
        self.cluster.run(11.0)
        self.cluster.result(Deferred.fromCoroutine(backups.stop()))

    def test_stop_succeeds_although_the_thread_of_the_backups_never_ends(self) -> None:
        """The service shuts its node down only afterwards."""
        backups = self.schedule(self.leader)
        self.patch(InlineExecutor, "stop", lambda _: Deferred())
        self.assertIsNone(self.cluster.result(Deferred.fromCoroutine(backups.stop())))

    def assert_hang_is_reported(self, what: str, owner: Any, method: str) -> None:
        """Make a call hang. Assert that this is reported, and that the backup completes when the call returns."""
        lines, original, gate = log_lines(self), getattr(owner, method), Deferred[None]()
        patch = self.patch(owner, method, lambda *args: gate.addCallback(lambda _: original(*args)))
        backups = self.schedule(self.leader)
        self.cluster.run(280.0, step=0.1)
        self.assertEqual(backups.problem, "")
        self.cluster.run(40.0, step=0.1)
        self.assertIn(f"has waited for {what}", backups.problem)
        self.assertEqual(len([line for line in lines if line.startswith("error") and "has no new backup" in line]), 1)
        patch.restore()
        gate.callback(None)
        self.cluster.run(25.0, step=0.05)
        self.assertEqual((backups.problem, backups.last and backups.last.file), ("", self.names()[-1]))

    @pytest.mark.slow
    def test_hanging_backup_directory_is_reported(self) -> None:
        self.assert_hang_is_reported("its directory", InlineExecutor, "run")

    @pytest.mark.slow
    def test_hanging_snapshot_is_reported(self) -> None:
        self.assert_hang_is_reported("a snapshot", self.leader.serving, "open_backup")

    @pytest.mark.slow
    def test_slow_snapshot_is_reported_only_when_it_ceases_to_make_progress(self) -> None:
        progress = property(lambda _serving: str(min(self.cluster.clock.seconds(), 290)))
        self.patch(type(self.leader.serving), "snapshot_progress", progress)
        self.patch(self.leader.serving, "open_backup", Deferred)
        backups = self.schedule(self.leader)
        self.cluster.run(320.0, step=0.1)
        self.assertEqual(backups.problem, "")
        self.cluster.run(300.0, step=0.1)
        self.assertIn("has waited for a snapshot", backups.problem)

    @pytest.mark.slow
    def test_hanging_snapshot_read_is_reported(self) -> None:
        reader = self.cluster.result(self.leader.serving.open_backup())
        reader.close()
        self.assert_hang_is_reported("the disk with the snapshot", type(reader._reader), "read")

    def test_read_only_directory_is_reported_with_a_systemd_hint(self) -> None:
        with mock.patch("os.mkdir", side_effect=OSError(errno.EROFS, "Read-only file system")):
            self.assertIn("ReadWritePaths", self.schedule(self.leader).problem)

    def damaged(self, backup: Any) -> Any:
        """Make a backup have zeros instead of the snapshot's data."""
        read = backup._reader.read
        backup._reader.read = lambda *where: read(*where).addCallback(lambda data: bytes(len(data)))
        return backup

    def test_missing_parent_directory_is_reported_and_not_created(self) -> None:
        """A missing parent may be an unmounted volume, so creating it would put the backups on the wrong disk."""
        backups = self.schedule(self.leader, os.path.join(self.directory, "daily"))
        self.cluster.run(1.0)
        self.assertIn("No such file or directory", backups.problem)
        self.assertFalse(os.path.exists(self.directory))
