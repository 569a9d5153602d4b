"""When a node takes a checkpoint, and what it does if the machine fails."""

from __future__ import annotations

import errno
import shutil
import sqlite3

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.kits.applications.journals import Rows, Write
from tests.kits.applications.kept_journals import (
    CommitsAndRollsBack,
    DefersAKey,
    ForgetsToDrop,
    KeptJournal,
    RollsBackRefusals,
)
from tests.kits.simulated_nodes.kept_files import KeptTestCase
from tests.kits.simulated_nodes.node_cluster import parts
from zlayer_consensus.errors import ApplyFailed, DomainError, NodeStopped, StorageFailed, StorageFull
from zlayer_consensus.node._snapshots import _checkpoints, _policy
from zlayer_consensus.node._snapshots._checkpoint_record import IN_DOUBT


class Watched(KeptJournal):
    """Notes its calls, and the records of its checkpoints with the number of rows at each."""

    def open(self, directory):
        super().open(directory)
        self.calls = []
        self.records = []

    def apply(self, command, context):
        self.calls.append("apply")
        return super().apply(command, context)

    def drop_checkpoint(self):
        self.calls.append("drop")
        super().drop_checkpoint()

    def checkpoint(self, record):
        self.calls.append("checkpoint")
        self.records.append((self.count, record))
        super().checkpoint(record)

    def snapshot(self, version):
        self.calls.append("snapshot")
        return super().snapshot(version)


class WatchedTestCase(KeptTestCase):
    def start_idle(self, **settings: object) -> None:
        """Start a node that has just taken a checkpoint, and forget its calls so far."""
        self.start(Watched, **settings)
        self.write("a")
        self.await_checkpoint()
        self.calls = self.machine().calls
        self.calls.clear()

    def await_checkpoint(self) -> float:
        """Return how long it takes until the next checkpoint."""
        started = self.cluster.clock.seconds()
        records = self.machine().records
        count = len(records)
        self.cluster.until(lambda: len(records) > count)
        return self.cluster.clock.seconds() - started


class TimeTests(WatchedTestCase):
    def test_record_is_dropped_once_before_the_first_entry_and_replaced_after_a_second(self) -> None:
        self.start_idle()
        self.write("b", "c")
        self.wait(0.7)
        self.assertEqual(self.calls, ["drop", "apply", "apply"])
        self.wait(0.4)
        self.assertEqual(self.calls[3:], ["checkpoint"])

    def test_slow_checkpoint_is_followed_by_twenty_times_its_duration(self) -> None:
        self.start_idle(digest_interval=0)
        clock = self.cluster.clock

        def slow(record: bytes) -> None:
            clock.rightNow += 0.2
            Watched.checkpoint(self.machine(), record)

        self.patch(self.machine(), "checkpoint", slow)
        self.write("b")
        self.await_checkpoint()
        self.write("c")
        self.assertAlmostEqual(self.await_checkpoint(), 4.2, delta=0.15)

    def test_entries_that_leave_the_machine_as_it_is_get_a_checkpoint_each_minute(self) -> None:
        self.start_idle()
        self.write("b", alarm_ms=10**9)  # the leader now records the time every few seconds
        self.await_checkpoint()
        self.calls.clear()
        self.cluster.run(58, step=0.25)
        self.assertEqual(self.calls, ["drop"])
        self.cluster.run(4, step=0.25)
        self.assertEqual(self.calls.count("checkpoint"), 1)

    def test_node_that_applies_nothing_writes_nothing(self) -> None:
        self.start_idle(digest_interval=0)
        self.cluster.run(62, step=0.25)
        self.assertEqual(self.calls, [])

    def test_snapshot_follows_a_checkpoint_and_so_has_all_commands(self) -> None:
        self.start_idle()
        self.write("b")
        self.cluster.result(self.node.snapshot())
        self.assertEqual(self.calls, ["drop", "apply", "checkpoint", "snapshot"])

    def test_checkpoints_go_on_while_a_snapshot_is_read(self) -> None:
        self.start_idle()
        paused: Deferred[None] = Deferred()

        def snapshot(version: int):
            chunks = KeptJournal.snapshot(self.machine(), version)
            yield next(chunks)
            yield paused
            yield from chunks

        self.patch(self.machine(), "snapshot", snapshot)
        saving = self.node.snapshot()
        self.write("b")
        self.await_checkpoint()
        paused.callback(None)
        self.cluster.result(saving)
        self.kill()
        shutil.rmtree(self.work())
        self.restart()
        self.assertEqual(self.keys(), "a b")

    def test_stop_takes_a_checkpoint_and_then_its_snapshot(self) -> None:
        self.start_idle()
        self.write("b")
        self.cluster.stop(1)
        self.assertEqual(self.calls, ["drop", "apply", "checkpoint", "snapshot"])

    def test_stop_takes_a_checkpoint_even_if_the_index_has_not_moved(self) -> None:
        self.start_idle()
        self.cluster.result(self.node.snapshot())
        self.await_checkpoint()
        self.machine().checkpoint(b"")  # as a digest or a query may do
        self.cluster.stop(1)
        self.restart()
        self.assert_resumed("a")

    def test_stop_after_a_resumed_start_takes_no_snapshot_of_an_unchanged_state(self) -> None:
        self.start_idle()
        self.cluster.stop(1)
        for _ in range(2):
            self.restart()
            self.assert_resumed("a")
            calls = self.machine().calls
            self.cluster.stop(1)
            self.assertNotIn("snapshot", calls)

    def test_record_is_in_doubt_while_the_release_awaits_the_rise(self) -> None:
        self.start_idle()
        self.restart(Watched, version=2, hold_feature_levels=True)
        self.write_and_wait("b")
        self.assertEqual(self.machine().records[-1], (2, IN_DOUBT))
        self.assertEqual({record for _, record in self.machine().records}, {IN_DOUBT, b""})  # that is of restore


class SizeTests(WatchedTestCase):
    def setUp(self) -> None:
        self.patch(_checkpoints, "CHECKPOINT_BYTES", 20_000)

    def test_large_entries_make_a_checkpoint_due_at_once(self) -> None:
        self.start_idle()
        self.write("b", "c", "d", pad="x" * 12_000)
        self.assertEqual(self.calls, ["drop", "apply", "apply", "checkpoint", "drop", "apply"])

    def test_limit_is_at_least_four_times_the_last_record(self) -> None:
        self.start_idle()
        for each in [self.node.register_session(owner="x" * 100) for _ in range(100)]:
            self.cluster.result(each)
        self.write("b")
        self.await_checkpoint()
        size = len(self.machine().records[-1][1])
        self.assertGreater(size, 10_000)

        self.calls.clear()
        self.write("c", pad="x" * (3 * size))
        self.assertNotIn("checkpoint", self.calls)
        self.write("d", pad="x" * size)
        self.assertIn("checkpoint", self.calls)

    def test_rebuild_commits_by_size_and_without_a_record_until_it_is_checked(self) -> None:
        self.start_idle(digest_interval=0.5)
        self.write(*"bcdefg", pad="x" * 100_000)
        self.wait(2)
        self.kill()
        shutil.rmtree(self.work())
        self.restart()
        self.assertEqual(self.keys(), "a b c d e f g")
        self.assertIn(IN_DOUBT, [record for count, record in self.machine().records if 1 < count < 7])
        self.assertEqual({record for count, record in self.machine().records if count < 7}, {IN_DOUBT, b""})


class SnapshotPolicyTests(KeptTestCase):
    def snapshots_between_restarts(self, **fields: object) -> list[bool]:
        first = self.snapshot_index()
        found = []
        for _ in range(3):
            self.restart()
            self.write_and_wait(*"abcd", **fields)
            self.assertEqual(len(self.logged("resumes")), 1)
            found.append(self.snapshot_index() > first)
        return found

    def test_entries_count_across_restarts(self) -> None:
        self.start(snapshot_logs_since_last=18, digest_interval=0)
        self.wait(1.1)
        self.assertEqual(self.snapshots_between_restarts(), [False, False, True])

    def test_bytes_count_across_restarts(self) -> None:
        self.start(snapshot_bytes_since_last=10_000)
        self.wait(1.1)
        self.assertEqual(self.snapshots_between_restarts(pad="x" * 1000), [False, False, True])

    def test_bytes_before_a_snapshot_do_not_count_after_a_restart(self) -> None:
        self.start(snapshot_bytes_since_last=10_000)
        self.write("a", pad="x" * 9000)
        self.cluster.stop(1)
        self.restart()
        first = self.snapshot_index()
        self.write_and_wait("b", pad="x" * 2000)
        self.assertEqual(self.snapshot_index(), first)

    def test_large_state_is_due_when_its_replay_would_take_as_long_as_a_snapshot_and_not_for_a_start(self) -> None:
        self.start(_large_snapshot_bytes=1000)
        self.write("a", grow=100_000)
        self.cluster.stop(1)
        self.patch(_policy, "_DEFAULT_ENTRIES", 3)
        self.restart()
        first = self.snapshot_index()
        self.write(*"bcdef")
        self.assertEqual(self.snapshot_index(), first)

        def slow(command: Write, context: object) -> int:
            self.cluster.clock.rightNow += 0.002  # a snapshot is assumed to take 1 ms
            return KeptJournal.apply(self.machine(), command, context)

        self.patch(self.machine(), "apply", slow)
        self.write_and_wait("g")
        self.assertGreater(self.snapshot_index(), first)


class FailureTests(KeptTestCase):
    def assert_stops_and_heals(self, problem: str, keys: str, kind: type = StorageFailed) -> None:
        cause = self.cause()
        self.assertIsInstance(cause, kind)
        self.assertRegex(str(cause), problem)
        self.assertFalse(self.work().exists())
        self.flushLoggedErrors()
        self.restart(KeptJournal)
        self.assert_rebuilt("working directory is empty", keys)

    def fail_in(self, name: str, error: BaseException) -> None:
        def fail(*_arguments: object) -> None:
            raise error

        self.start()
        self.write_and_wait("a")
        self.patch(self.machine(), name, fail)
        self.cluster.outcome(self.node.propose(Write("b")))

    def test_exception_of_a_method_for_checkpoints_stops_the_node_and_deletes_the_files(self) -> None:
        for name in ("checkpoint", "drop_checkpoint", "last_checkpoint"):
            self.fail_in(name, StorageFailed("write", "db", "no"))
            self.assert_stops_and_heals(f"^{name} of the working directory failed: .*no", "a b")
            self.fail_in(name, SystemExit("no"))
            self.assert_stops_and_heals(f"application.*{name}.*no", "a b", ApplyFailed)

    def test_error_of_the_disk_need_not_be_translated(self) -> None:
        of_sqlite = sqlite3.OperationalError("no")
        of_sqlite.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
        for error in (of_sqlite, OSError(errno.ENOSPC, "no")):  # a sync that has failed may have lost pages
            self.fail_in("checkpoint", error)
            self.assert_stops_and_heals("no", "a b")

    def test_constraint_that_fails_at_the_commit_is_blamed_on_the_application(self) -> None:
        self.start(DefersAKey)
        self.write_and_wait("a")
        self.write("orphan", "b")
        last = self.node.metrics().last_applied
        self.assert_stops_and_heals(f"commits entries {last - 1} to {last}.*FOREIGN KEY", "a orphan b", ApplyFailed)

    def test_commit_on_a_full_disk_keeps_the_last_checkpoint_only_if_the_machine_says_so(self) -> None:
        self.fail_in("checkpoint", StorageFull("commit", "db", "no space"))
        self.assertIsInstance(self.cause(), StorageFull)
        self.restart()
        self.assert_resumed("a b")

        self.write_and_wait("c")
        self.machine().db.execute("PRAGMA max_page_count = 1")
        self.patch(self.machine(), "checkpoint", lambda _: KeptJournal.checkpoint(self.machine(), bytes(100_000)))
        self.write("d")
        self.assert_stops_and_heals("disk is full", "a b c d")  # that may be half a commit of attached files

    def test_failure_inside_an_entry_deletes_the_files(self) -> None:
        for error, kind in (
            (LookupError("no"), ApplyFailed),
            (StorageFailed("write", "db", "no"), StorageFailed),
            (OSError(errno.EIO, "no"), StorageFailed),
        ):
            self.fail_in("apply", error)
            self.assert_stops_and_heals("no", "a b", kind)

    def test_failure_of_the_log_keeps_the_files(self) -> None:
        self.start()
        self.write_and_wait("a")
        self.node._lifecycle.fail(StorageFailed("sync", "the log", "no"))
        self.restart()
        self.assert_resumed("a")

    def test_damage_that_only_a_write_meets_stops_one_start(self) -> None:
        for table in ("checkpoint", "journal"):
            self.start()
            self.write_and_wait("a")
            self.kill()
            self.sql(f"CREATE TRIGGER damage BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'malformed'); END")
            self.restart()
            self.cluster.outcome(self.node.propose(Write("b")))
            self.assert_stops_and_heals("malformed", "a b", ApplyFailed)

    def test_rollback_in_apply_stops_the_node(self) -> None:
        self.start(RollsBackRefusals)
        self.write_and_wait("a")
        self.write("b")
        self.cluster.outcome(self.node.propose(Write("refused")))
        self.assert_stops_and_heals("has rolled back", "a b")

    def test_rollback_in_a_reader_stops_the_node_before_its_next_checkpoint(self) -> None:
        self.start()
        self.write_and_wait("a")
        self.write("b")
        self.machine().db.rollback()
        self.assert_stops_and_heals("has rolled back", "a b")

    def test_rollback_in_a_reader_stops_the_node_before_its_next_result(self) -> None:
        self.start()
        self.write_and_wait("a")
        self.write("b")
        self.machine().db.rollback()
        self.assertIsInstance(self.cluster.outcome(self.node.propose(Write("c"))), Failure)
        self.assert_stops_and_heals("has rolled back", "a b c")

    def test_rollback_in_a_reader_stops_the_node_before_its_next_read(self) -> None:
        for read in (
            lambda: self.node.query(Rows()),
            lambda: self.node.query(Rows(), stale=True),
            lambda: self.node.read_state(KeptJournal.keys),
            lambda: self.node.read_state(KeptJournal.keys, stale=True),
        ):
            self.start()
            self.write_and_wait("a")
            self.write("b")
            self.machine().db.rollback()
            self.cluster.error(read(), NodeStopped)
            self.assert_stops_and_heals("has rolled back", "a b")

    def test_rollback_after_a_commit_by_the_machine_itself_loses_nothing_in_silence(self) -> None:
        self.start()
        self.write_and_wait("a")
        self.write("b")
        self.machine().db.commit()
        self.write("c")
        self.machine().db.rollback()
        self.assertEqual(self.keys(), "a b c")

        self.write("d")
        self.machine().db.rollback()
        self.cluster.error(self.node.query(Rows()), NodeStopped)
        self.assert_stops_and_heals("has rolled back", "a b c d")

    def test_rollback_is_noticed_if_an_entry_of_the_same_batch_has_committed(self) -> None:
        class CommitsOne(RollsBackRefusals):
            def apply(self, command, context):
                result = super().apply(command, context)
                if command.key == "b":
                    self.db.commit()
                return result

        self.start(CommitsOne)
        self.write_and_wait("a")
        for call in [self.node.propose(Write(key)) for key in ("b", "c", "refused")]:
            self.cluster.outcome(call)
        self.assert_stops_and_heals("has rolled back", "a b c")

    def test_rollback_that_loses_nothing_does_not_stop_the_node(self) -> None:
        class HasReaders(CommitsAndRollsBack):
            def open(self, directory):
                super().open(directory)
                self.closed, self.reader = sqlite3.connect(self.path), sqlite3.connect(self.path)
                self.closed.close()
                self.reader.execute("BEGIN")

        self.start(HasReaders)
        self.addCleanup(self.machine().reader.close)
        self.write_and_wait("a")
        self.write("b")
        self.machine().reader.rollback()
        self.cluster.error(self.node.propose(Write("refused")), DomainError)
        self.write_and_wait("c")
        self.assertEqual(self.keys(), "a b c")

    def test_node_leaves_nothing_in_the_connection(self) -> None:
        self.start()
        self.write("a")
        self.machine().db.commit()
        self.write("b", "c")
        self.assertEqual([row[1] for row in self.machine().db.execute("PRAGMA database_list")], ["main"])

    def test_rollback_stops_the_node_also_while_its_release_awaits_the_rise(self) -> None:
        self.start()
        self.write_and_wait("a")
        self.restart(version=2, hold_feature_levels=True)
        self.write_and_wait("b")
        self.write("c")
        self.machine().db.rollback()
        self.assertIn("has rolled back", str(self.cluster.result(self.node.when_stopped())))

    def test_rollback_stops_the_node_before_the_next_entry_of_its_slice(self) -> None:
        self.start(RollsBackRefusals)
        self.write_and_wait("a")
        self.write("b")
        calls = [self.node.propose(Write(key)) for key in ("refused", "c")]
        outcomes = [self.cluster.outcome(call) for call in calls]
        self.assertIsInstance(outcomes[1], Failure)
        self.assert_stops_and_heals("has rolled back", "a b c")

    def test_rollback_is_noticed_before_the_first_checkpoint_after_a_rebuild(self) -> None:
        self.start()
        self.write("a")
        self.cluster.stop(1)
        shutil.rmtree(self.work())
        self.restart()
        self.write("b")
        self.machine().db.rollback()
        self.cluster.outcome(self.node.shutdown())
        self.assert_stops_and_heals("has rolled back", "a b")

    def test_rollback_is_not_saved_in_a_snapshot(self) -> None:
        for save in (lambda: self.node.snapshot(), lambda: self.node.shutdown()):
            self.start()
            self.write_and_wait("a")
            self.write("b")
            self.machine().db.rollback()
            self.cluster.outcome(save())
            self.assert_stops_and_heals("has rolled back", "a b")

    def test_machine_that_does_not_drop_its_record_stops_the_node(self) -> None:
        self.start()
        self.write_and_wait("a")
        self.restart(ForgetsToDrop)
        self.assertRegex(str(self.cause()), "after drop_checkpoint")
        self.assertTrue(parts(self.node).applied.has_failed)
