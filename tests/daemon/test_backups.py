"""Backups by schedule."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from msgspec.structs import astuple, replace
from twisted.internet.defer import Deferred

from tests.kits.node_cluster import START_OF_TIME, NodeTestCase, log_lines
from zlayer_consensus.daemon._backups import ScheduledBackups
from zlayer_consensus.daemon.config._tables import BackupConfig
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.offline.backup import BackupFile
from zlayer_consensus.storage import InlineExecutor


class OtherThread(InlineExecutor):
    """Waits for each call, but runs it in another thread, in which the node refuses to be used."""

    def run(self, call: Callable[..., Any], *args: Any) -> Deferred[Any]:
        with ThreadPoolExecutor(1) as pool:
            return super().run(pool.submit(call, *args).result)


class ScheduledBackupTests(NodeTestCase):
    ahead = 0.0
    """Seconds by which the wall clock is wrong."""

    def setUp(self) -> None:
        super().setUp()
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = os.path.join(temporary.name, "backups")
        self.cluster.run(3.0)  # until all are ready

    def schedule(self, node: ConsensusNode, directory: str = "") -> ScheduledBackups:
        """Let a node take a backup every minute, and keep two."""
        backups = ScheduledBackups(
            BackupConfig(directory=directory or self.directory, every_minutes=1, keep=2),
            os.path.dirname(self.directory),
            node,
            OtherThread(),
            self.cluster.clock,
            lambda: START_OF_TIME + self.cluster.clock.seconds() + self.ahead,
        )
        backups.start()
        self.addCleanup(lambda: self.cluster.result(Deferred.fromCoroutine(backups.stop())))
        return backups

    def names(self) -> list[str]:
        return sorted(os.listdir(self.directory))

    def test_a_number_is_kept(self) -> None:
        """The first one is taken as soon as it is this node's turn, and each has all writes before it."""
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

    def test_members_share_a_directory(self) -> None:
        """One of them takes each backup."""
        taken: list[int] = []
        for node in self.cluster.nodes.values():
            plain = node.backup

            def backup(plain: Any = plain, node: ConsensusNode = node) -> Any:
                taken.append(node.node_id)
                return plain()

            self.patch(node, "backup", backup)
            self.schedule(node)
        self.cluster.run(50.0, step=0.05)
        self.assertEqual((taken[0], len(taken)), (1, len(self.names())))

    def test_failures_are_shown_and_cost_no_old_backup(self) -> None:
        backups = self.schedule(self.leader)
        self.cluster.run(1.0)
        before = self.names()
        plain = self.leader.backup
        self.patch(self.leader, "backup", lambda: plain().addCallback(self.damaged))
        self.cluster.run(90.0, step=0.05)
        self.assertIn("part 0 of the snapshot is damaged", backups.problem)
        self.assertEqual(self.names(), before)
        self.patch(self.leader, "backup", plain)
        self.cluster.run(41.0, step=0.05)
        self.assertEqual((backups.problem, len(self.names())), ("", 2))

    def test_a_clock_that_was_ahead(self) -> None:
        """What was taken then is older than its name says: it neither stands for the next backup, nor outlives it."""
        self.ahead = 1e9
        backups = self.schedule(self.leader)
        self.cluster.run(25.0, step=0.05)
        (wrong,) = self.names()
        self.ahead = 0.0
        self.cluster.run(25.0, step=0.05)
        self.assertLess((backups.last and backups.last.file) or wrong, wrong)
        self.cluster.run(80.0, step=0.05)
        self.assertEqual(len(self.names()), 2)
        self.assertNotIn(wrong, self.names())

    def test_it_leaves_the_node_its_space(self) -> None:
        """The directory is on the disk with the data, which would otherwise count as full."""
        plain = self.leader.metrics
        self.patch(self.leader, "metrics", lambda: replace(plain(), needed_bytes=1 << 60))
        backups = self.schedule(self.leader)
        self.cluster.run(25.0, step=0.05)
        self.assertIn("would fill the disk of the data directory", backups.problem)
        self.assertEqual(self.names(), [])

    def test_a_directory_that_does_not_answer(self) -> None:
        """The node can stop all the same."""
        backups = self.schedule(self.leader)
        self.patch(InlineExecutor, "run", lambda *_: Deferred())
        self.cluster.run(11.0)
        self.cluster.result(Deferred.fromCoroutine(backups.stop()))

    def hangs(self, what: str, owner: Any, method: str) -> None:
        """Let a call hang: it is reported, and the backup is finished when the call returns."""
        lines, plain, gate = log_lines(self), getattr(owner, method), Deferred[None]()
        patch = self.patch(owner, method, lambda *args: gate.addCallback(lambda _: plain(*args)))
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

    def test_a_directory_that_hangs_is_reported(self) -> None:
        self.hangs("its directory", InlineExecutor, "run")

    def test_a_snapshot_that_hangs_is_reported(self) -> None:
        self.hangs("a snapshot", self.leader, "backup")

    def test_a_read_that_hangs_is_reported(self) -> None:
        reader = self.cluster.result(self.leader.backup())
        reader.close()
        self.hangs("the disk with the snapshot", type(reader), "read")

    def test_a_directory_that_is_read_only(self) -> None:
        with mock.patch("os.mkdir", side_effect=OSError(errno.EROFS, "Read-only file system")):
            self.assertIn("ReadWritePaths", self.schedule(self.leader).problem)

    def damaged(self, reader: Any) -> Any:
        """Let a reader return other bytes than the snapshot has."""
        read = reader.read
        reader.read = lambda *where: read(*where).addCallback(lambda data: bytes(len(data)))
        return reader

    def test_a_directory_whose_volume_is_missing(self) -> None:
        """It is not made on another disk."""
        backups = self.schedule(self.leader, os.path.join(self.directory, "daily"))
        self.cluster.run(1.0)
        self.assertIn("No such file or directory", backups.problem)
        self.assertFalse(os.path.exists(self.directory))
