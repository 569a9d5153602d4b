"""Tests for a node that keeps the working copy of a ``ReplicatedDatabase``."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.storage.sqlite import HeldExecutor, apply, migration_of, opened
from zlayer_consensus._encoding.raft_types import description_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase, _contents, _kept, _library
from zlayer_consensus.contrib.replicated.sqlite._writer import Writer
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing._node_internals import NodeInternals


class Tally(ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE tally (n); INSERT INTO tally VALUES (0)"}

    @replicated.command
    def add(self, n: int) -> None:
        self.db.execute("UPDATE tally SET n = n + ?", [n])

    @replicated.command
    def add_later(self, n: int) -> None:
        self.timers.set(Tally.add(n), after=60)

    @replicated.query
    def is_readable(self) -> bool:
        try:
            self.db.execute("SELECT * FROM tally").fetchall()
        except sqlite3.DatabaseError:
            return False
        return True


class NewTally(Tally, name="Tally"):
    migrations = {"double": "UPDATE tally SET n = 2 * n"}


class ResumingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster: Any = Cluster(Tally)
        self.addCleanup(self.cluster.close)
        self.cluster.propose(Tally.add(1))
        self.cluster.advance(1)
        self.node_id = self.cluster.wait_for_leader() % 3 + 1
        self.path = self.machine()._writer.path

    def machine(self) -> Any:
        return self.cluster.node(self.node_id).machine

    def stop(self) -> None:
        self.cluster.wait(self.cluster._nodes.shut_down(self.node_id))

    def check_restart(self, total: int, *, resumes: bool) -> None:
        """Check how the follower starts, and that its data and its sessions are those of the others."""
        self.cluster.restart(self.node_id)
        self.cluster.advance(3)
        self.assertEqual(NodeInternals(self.cluster.node(self.node_id)).has_resumed, resumes)
        nodes = [self.cluster.node(each) for each in (1, 2, 3)]
        for node in nodes:
            rows = node.machine.read(lambda tally: tally.db.execute("SELECT * FROM tally").fetchall())
            self.assertEqual(rows, [(total,)])
        self.assertEqual(len({b"".join(node._runtime.parts.applied.sessions.snapshot()) for node in nodes}), 1)

    def test_timer_and_session_after_the_snapshot(self) -> None:
        client = self.cluster.client()
        client.propose(Tally.add_later(100))
        client.propose(Tally.add(10))
        self.cluster.advance(1)
        self.patch(self.cluster.node(self.node_id)._runtime.parts.replica._at_shutdown, "_is_too_large", lambda: True)
        self.check_restart(11, resumes=True)
        self.assertEqual(self.machine().measure()[0], 1)
        self.cluster.advance(70)
        self.check_restart(111, resumes=True)

    def test_stop_waits_for_the_batch(self) -> None:
        machine = self.machine()
        apply = machine._apply
        held: Deferred[None] = Deferred()
        machine._apply = lambda *arguments: held.addCallback(lambda _: apply(*arguments))
        self.patch(self.cluster.node(self.node_id)._runtime.parts.replica._at_shutdown, "_is_too_large", lambda: True)
        self.cluster.propose(Tally.add(10))
        self.cluster.advance(1)
        stopping = self.cluster._nodes.shut_down(self.node_id)
        self.cluster.advance(1)
        held.callback(None)
        self.cluster.wait(stopping)
        self.check_restart(11, resumes=True)

    def test_part_of_a_migration(self) -> None:
        self.cluster.node(self.node_id)._runtime.parts.processor.applier.parts.append(b"part")
        self.check_restart(1, resumes=False)

    def test_rolling_release_with_migration(self) -> None:
        for node_id in (1, 2, 3):
            self.cluster.restart(node_id, NewTally)
        self.cluster.advance(5)
        self.check_restart(2, resumes=True)

    def test_crash_after_resuming(self) -> None:
        self.check_restart(1, resumes=True)
        self.assertNotIn("kept", os.listdir(os.path.dirname(self.path)))
        self.cluster.crash(self.node_id)
        self.check_restart(1, resumes=False)

    def test_files_that_are_older_than_the_snapshot(self) -> None:
        directory = os.path.dirname(self.path)
        self.stop()
        old = shutil.copytree(directory, self.mktemp())
        self.check_restart(1, resumes=True)
        self.cluster.propose(Tally.add(10))
        self.cluster.advance(1)
        self.stop()
        shutil.rmtree(directory)
        shutil.copytree(old, directory)
        self.check_restart(11, resumes=False)
        self.check_restart(11, resumes=True)

    def test_files_that_another_program_has_changed(self) -> None:
        self.stop()
        with closing(sqlite3.connect(self.path)) as db, db:
            db.execute("UPDATE tally SET n = 5")
        self.check_restart(1, resumes=False)

    def test_another_library(self) -> None:
        self.stop()
        self.patch(_kept, "LIBRARY", "another")
        self.check_restart(1, resumes=False)

    def test_full_disk_at_the_stop(self) -> None:
        def refuse(*_: object) -> None:
            raise OSError(errno.ENOSPC, "no space")

        patch = self.patch(_kept, "replace_file", refuse)
        self.stop()
        patch.restore()
        self.assertEqual(os.listdir(os.path.dirname(self.path)), [])
        self.check_restart(1, resumes=False)

    def damage(self, table: str) -> None:
        """Overwrite the root page of a table, after a snapshot, so that the stop takes none."""
        self.cluster.wait(self.cluster.node(self.node_id).snapshot())
        writer = self.machine()._writer
        [(page,)] = writer.run("SELECT rootpage FROM sqlite_master WHERE name = ?", [table]) or [(1,)]
        _contents.checkpoint(writer, "TRUNCATE")
        with open(self.path, "r+b") as file:
            file.seek((page - 1) * writer.page_bytes)
            file.write(bytes(writer.page_bytes))

    def test_damage_that_a_query_has_caught(self) -> None:
        self.damage("tally")
        self.assertFalse(self.cluster.wait(self.cluster.node(self.node_id).query(Tally.is_readable())))
        self.check_restart(1, resumes=False)

    def test_damage_that_a_query_has_caught_which_still_runs_at_the_stop(self) -> None:
        self.damage("tally")
        jobs = self.machine()._jobs

        def run_without_end(work, *arguments):
            result = work(*arguments)
            is_connecting = bool(arguments)
            return succeed(result) if is_connecting else Deferred()

        for thread in jobs._query_threads:
            self.patch(thread, "run", run_without_end)
        running = jobs.query([lambda db: self.assertRaises(sqlite3.DatabaseError, db.execute, "SELECT * FROM tally")])
        self.check_restart(1, resumes=False)
        self.failureResultOf(running)

    def test_damage_in_the_schema(self) -> None:
        self.damage("sqlite_master")
        self.check_restart(1, resumes=False)

    def test_member_that_cannot_apply_an_entry(self) -> None:
        self.machine()._writer.run("DELETE FROM tally")
        self.cluster.propose(Tally.add(1))
        self.cluster.advance(1)
        self.check_restart(2, resumes=False)

    def test_member_that_differs(self) -> None:
        self.machine()._writer.run("UPDATE tally SET n = 5")
        self.cluster.propose(Tally.add(1))
        self.cluster.advance_until(lambda: self.cluster.node(self.node_id).metrics().digest.differed)
        self.check_restart(2, resumes=False)


class FilesTests(SynchronousTestCase):
    def stopped(self) -> str:
        """Return the directory that an orderly stop has left."""
        machine = opened(self, Tally)
        self.successResultOf(apply(machine, migration_of(machine)))
        machine.keep(b"record")
        self.successResultOf(machine.close())
        return machine._directory

    def test_start_reads_the_files_in_a_thread(self) -> None:
        """A million timers, or a long write-ahead log, take seconds."""
        directory = self.stopped()
        executor = HeldExecutor()
        executor.stop = lambda: succeed(None)
        machine = description_of(Tally).make_machine()
        machine.use_threads(lambda name: executor)

        opening = machine.open(directory)
        self.assertIn("kept", os.listdir(directory))
        executor.release()
        self.successResultOf(opening)
        self.addCleanup(lambda: self.successResultOf(machine.close()))

        self.assertEqual(machine.last_checkpoint(), b"record")
        self.assertFalse(machine.definition.pending_migrations(machine.records.releases))

    def test_files_are_durable_before_the_note_and_so_is_its_deletion(self) -> None:
        steps = []
        self.patch(_kept, "sync_file", lambda descriptor: steps.append(os.fstat(descriptor).st_ino))
        self.patch(_kept, "sync_directory_of", lambda path: steps.append(os.path.exists(note)))
        directory = os.path.abspath(self.mktemp())
        note = os.path.join(directory, "kept")
        files = [Path(directory, name) for name in ("1.sqlite", "1.sqlite-wal")]
        os.mkdir(directory)
        for each in files:
            each.touch()

        _kept.seal(str(files[0]), b"record")
        self.assertEqual(steps, [*(each.stat().st_ino for each in files), False])

        steps.clear()
        self.assertEqual(_kept.unseal(directory), (str(files[0]), b"record"))
        self.assertEqual(steps, [False])

    def test_log_that_is_half_shortened(self) -> None:
        self.patch(_library, "_SHRINK_BYTES", 20_000)
        path = os.path.abspath(self.mktemp())
        with closing(Writer(path)) as writer:
            writer.run("CREATE TABLE t (a)")
            for n in range(40):
                writer.run("INSERT INTO t VALUES (?)", [n])
            _contents.checkpoint(writer, "TRUNCATE")
            self.assertGreater(os.path.getsize(f"{path}-wal"), 0)
        with closing(Writer(path)) as writer:
            self.assertEqual(writer.run("SELECT count(*) FROM t"), [(40,)])
