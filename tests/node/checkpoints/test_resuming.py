"""A start resumes from the machine's checkpoint if nothing casts doubt on it, and otherwise rebuilds the state."""

from __future__ import annotations

import shutil
import sqlite3
import zlib

from twisted.internet.defer import Deferred, fail, succeed
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.applications.journals import RebuiltJournal, Rows, Write, release
from tests.kits.applications.kept_journals import (
    BeginsWithWith,
    CommitsInApply,
    CommitsInClose,
    CommitsRightly,
    KeptJournal,
    NotesVersions,
    UsesSavepoints,
)
from tests.kits.simulated_nodes.kept_files import KeptTestCase
from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines, parts
from zlayer_consensus.errors import (
    NodeStopped,
    ReplayDiverged,
    StateDiverged,
    StorageCorrupt,
    StorageFailed,
    VersionTooOld,
)
from zlayer_consensus.node._snapshots._at_shutdown import SnapshotAtShutdown
from zlayer_consensus.node._snapshots._checkpoint_record import CheckpointRecord
from zlayer_consensus.storage import FileLogStore, IStopsIfDiverged, MemStateMachine


class Shouts(NotesVersions):
    """A release whose ``apply`` differs."""

    def apply(self, command, context):
        return super().apply(Write(command.key.upper()), context)


class ResumeTests(KeptTestCase):
    def setUp(self) -> None:
        self.start()
        self.write_and_wait("a", "b")

    def test_start_after_a_crash_restores_nothing_and_applies_only_the_later_entries(self) -> None:
        applied = []

        class Watched(KeptJournal):
            def apply(self, command, context):
                applied.append(command.key)
                return super().apply(command, context)

            async def restore(self, chunks):
                raise AssertionError

        self.write("c")
        self.restart(Watched)
        self.assert_resumed("a b c")
        self.assertEqual(applied, ["c"])

    def test_repeated_command_of_a_session_gets_its_first_result(self) -> None:
        session = self.cluster.result(self.node.register_session())
        for sequence, key in enumerate("cd", 1):
            self.cluster.result(self.node.propose(Write(key), session=session, sequence=sequence))
            self.wait(1.1)
        self.restart()
        for sequence, key in enumerate("cd", 1):
            result = self.cluster.result(self.node.propose(Write(key), session=session, sequence=sequence))
            self.assertEqual(result, 2 + sequence)
        self.assert_resumed("a b c d")

    def test_position_members_and_cluster_time_are_those_before_the_stop(self) -> None:
        def known() -> CheckpointRecord:
            return CheckpointRecord.of(self.node._runtime.node, parts(self.node).applied, 0)

        seen = []
        before = known()

        class Watched(KeptJournal):
            def drop_checkpoint(machine):
                seen.append(known())
                super().drop_checkpoint()

        self.restart(Watched)
        self.assert_resumed("a b")
        self.assertEqual(seen[0], before)

    def test_timer_of_the_checkpoint_fires_once(self) -> None:
        self.write_and_wait("c", alarm_ms=3000)
        self.restart()
        self.assert_resumed("a b c")
        self.cluster.until(lambda: self.machine().count == 4)
        self.restart()
        self.wait(5)
        self.assert_resumed("a b c alarm")

    def test_older_copy_of_the_files_resumes_while_no_snapshot_is_newer(self) -> None:
        self.kill()
        copy = shutil.copytree(self.work(), self.cluster.root / "copy")
        self.restart()
        self.write_and_wait("c")
        self.kill()
        shutil.rmtree(self.work())
        copy.rename(self.work())
        self.restart()
        self.assert_resumed("a b c")

    def test_row_that_is_changed_while_the_node_is_down_is_served_until_the_files_are_deleted(self) -> None:
        self.kill()
        self.sql("UPDATE journal SET value = ? WHERE number = 1", b'["z", 0, 0]')
        self.restart()
        self.assert_resumed("z b")
        self.kill()
        shutil.rmtree(self.work())
        self.restart()
        self.assert_rebuilt("working directory is empty", "a b")

    def test_start_that_is_refused_leaves_the_files(self) -> None:
        self.restart(KeptJournal, version=2)
        self.cluster.until(lambda: self.node.metrics().applied_version == 2)
        self.write_and_wait("c")
        self.cluster.stop(1)
        self.assertRaises(VersionTooOld, self.restart, KeptJournal, version=1)
        self.restart(KeptJournal, version=2)
        self.assert_resumed("a b c")

    def test_machine_may_open_and_close_asynchronously(self) -> None:
        clock = self.cluster.clock

        def later() -> Deferred[None]:
            waiting: Deferred[None] = Deferred()
            clock.callLater(0.02, waiting.callback, None)
            return waiting

        class Slow(KeptJournal):
            async def open(self, directory):
                await later()
                super().open(directory)

            async def close(self):
                await later()
                super().close()

        self.restart(Slow)
        self.assert_resumed("a b")
        self.restart(Slow, version=2)
        self.assert_rebuilt("another version", "a b")


class OtherCommitTests(KeptTestCase):
    def crash_after_a_command(self, machine: type) -> None:
        self.start(machine)
        self.write_and_wait("a")
        self.write("b")
        self.restart()

    def test_commit_outside_a_checkpoint_costs_a_rebuild_and_applies_nothing_twice(self) -> None:
        for machine in (CommitsInApply, CommitsInClose, CommitsRightly):
            self.crash_after_a_command(machine)
            self.assert_rebuilt("no checkpoint", "a b")

    def test_statements_that_would_commit_outside_a_transaction_do_not(self) -> None:
        for machine in (UsesSavepoints, BeginsWithWith):
            self.crash_after_a_command(machine)
            self.assert_resumed("a b")

    def test_record_is_dropped_again_after_a_checkpoint_between_two_entries_of_one_slice(self) -> None:
        self.start(CommitsInApply)
        self.write("a")
        snapshots = []

        def changed(change: object) -> None:
            if not snapshots:
                snapshots.append(self.node.snapshot())

        self.node.on_state_change(changed)
        for call in [self.node.propose(Write(key)) for key in "bc"]:
            self.cluster.result(call)
        self.cluster.result(snapshots[0])
        self.restart()
        self.assert_rebuilt("no checkpoint", "a b c")


class RebuildTests(KeptTestCase):
    def setUp(self) -> None:
        self.start()
        self.write_and_wait("a", "b")
        self.kill()

    def record(self) -> CheckpointRecord:
        [[data]] = self.sql("SELECT record FROM checkpoint")
        return CheckpointRecord.decode(data)

    def restart_with(self, record: bytes) -> None:
        """Start on files whose rows are wrong, so that they show if they are used."""
        self.sql("UPDATE checkpoint SET record = ?", record)
        self.sql("DELETE FROM journal")
        self.restart()

    def test_damaged_record_is_not_used(self) -> None:
        data = bytearray(self.record().encode())
        data[10] ^= 1
        self.restart_with(bytes(data))
        self.assert_rebuilt("it is damaged", "a b")

    def test_record_of_another_format_is_not_used(self) -> None:
        body = b"\x02" + self.record().encode()[5:]
        self.restart_with(zlib.crc32(body).to_bytes(4, "little") + body)
        self.assert_rebuilt("another format", "a b")

    def test_record_whose_contents_raise_is_not_used(self) -> None:
        record = self.record()
        for change in ({"membership": b"\x01"}, {"sessions": record.sessions[:-1]}, {"entry": "x"}, {"sessions": []}):
            self.restart_with(record._replace(**change).encode())
            self.assert_rebuilt("cannot be read", "a b")
            self.cluster.stop(1)

    def test_record_of_another_cluster_or_member_is_not_used(self) -> None:
        record = self.record()
        for field in ("cluster_id", "incarnation"):
            self.restart_with(record._replace(**{field: bytes(16)}).encode())
            self.assert_rebuilt("another member", "a b")
            self.kill()

    def test_record_whose_entry_the_log_lacks_is_not_used(self) -> None:
        record = self.record()
        for change in ({"entry": record.entry + 100}, {"term": record.term + 1}):
            self.restart_with(record._replace(**change).encode())
            self.assert_rebuilt("log lacks", "a b")
            self.kill()

    def test_record_that_is_older_than_the_snapshot_is_not_used(self) -> None:
        record = self.record()
        self.restart()
        self.write("c")
        self.cluster.stop(1)
        self.restart_with(record.encode())
        self.assert_rebuilt("snapshot is newer", "a b c")

    def test_record_of_another_kind_of_digest_is_not_used(self) -> None:
        self.restart(type("Other", (KeptJournal,), {"digest_kind": "journal 2"}))
        self.assert_rebuilt("another kind of digest", "a b")

    def test_files_that_the_machine_cannot_open_are_closed_and_replaced(self) -> None:
        (self.work() / "journal.sqlite").write_bytes(b"x" * 9000)
        closed = []

        class Watched(KeptJournal):
            def close(self):
                closed.append(self)
                super().close()

        self.restart(Watched)
        self.assert_rebuilt("cannot use its files: .*not a database", "a b")
        self.assertEqual((len(closed), len(self.flushLoggedErrors(sqlite3.DatabaseError))), (1, 1))

    def test_files_whose_record_the_machine_cannot_read_are_replaced(self) -> None:
        self.sql("ALTER TABLE checkpoint RENAME COLUMN record TO other")
        self.restart()
        self.assert_rebuilt("cannot use its files: .*no such column", "a b")
        self.assertEqual(len(self.flushLoggedErrors(sqlite3.OperationalError)), 1)

    def test_machine_that_cannot_open_an_empty_directory_does_not_start(self) -> None:
        class Broken(KeptJournal):
            def open(self, directory):
                raise LookupError("no library")

        error = self.assertRaises(StorageFailed, self.restart, Broken)
        self.assertIn("LookupError: no library", str(error))
        self.flushLoggedErrors(LookupError)

    def test_damaged_snapshot_refuses_a_rebuild_and_leaves_the_files(self) -> None:
        disk = self.cluster.disks[1]
        [part] = [path for path, _ in disk.files() if path.startswith("/data/snap/") and path.endswith("/0")]
        disk.corrupt(part, 10, b"\xff\xfe")
        self.assertRaises(StorageCorrupt, self.restart, KeptJournal, version=2)
        self.restart(KeptJournal)
        self.assert_resumed("a b")

    def test_damaged_log_refuses_a_rebuild_and_leaves_the_files(self) -> None:
        self.restart()
        self.write_and_wait("c", pad="x" * 1000)
        self.kill()
        damage = StorageCorrupt("the log", 0, "an entry is damaged")  # a start reads only the last segment
        patch = self.patch(FileLogStore, "read", lambda *_arguments: fail(damage))
        self.assertRaises(StorageCorrupt, self.restart, KeptJournal, version=2)
        patch.restore()
        self.restart(KeptJournal)
        self.assert_resumed("a b c")

    def test_directory_is_renamed_before_it_is_deleted(self) -> None:
        def dies(path: str, **_options: object) -> None:
            if self.work().with_suffix(".old").exists():
                raise OSError("the process dies")

        patch = self.patch(shutil, "rmtree", dies)
        self.assertRaises(StorageFailed, self.restart, KeptJournal, version=2)
        patch.restore()
        self.restart(KeptJournal)
        self.assert_rebuilt("working directory is empty", "a b")
        self.assertEqual(list(self.cluster.root.iterdir()), [self.work()])

    def test_machine_without_checkpoints_begins_empty_and_leaves_nothing(self) -> None:
        self.restart(RebuiltJournal)
        self.write("c")
        self.assertEqual(self.keys(), "a b c")
        self.cluster.stop(1)
        self.assertFalse(self.work().exists())
        self.restart(KeptJournal)
        self.assert_rebuilt("working directory is empty", "a b c")

    def test_store_that_is_opened_without_a_node_empties_the_directory(self) -> None:
        store = self.cluster.state_machine(1)
        self.successResultOf(store.open())
        self.assertEqual((store.machine.count, store.machine.last_checkpoint()), (0, b""))
        self.successResultOf(store.close())


class OtherStoreTests(SynchronousTestCase):
    def test_node_on_another_store_takes_checkpoints_and_rebuilds_at_each_start(self) -> None:
        lines = log_lines(self)
        cluster = NodeCluster(self)
        store = MemStateMachine(KeptJournal())
        cluster.application = release(KeptJournal)
        cluster.make_machine = lambda: store
        cluster.result(cluster.bootstrap(1).propose(Write("a")))
        cluster.run(1.1, step=0.05)
        self.assertNotEqual(store.machine.last_checkpoint(), b"")

        cluster.stop(1)
        node = cluster.make(1, machine=store.reopened(KeptJournal()))
        self.assertEqual(node.machine.keys(), ["a"])
        self.assertEqual([line for line in lines if "resumes" in line], [])


class VersionTests(KeptTestCase):
    def test_new_version_rebuilds_until_it_has_a_snapshot_after_the_rise(self) -> None:
        self.start(NotesVersions, snapshot_policy="never")
        self.write("a")
        self.cluster.result(self.node.snapshot())
        self.restart(NotesVersions, version=2)
        self.cluster.until(lambda: self.machine().count == 2)
        self.assert_rebuilt("another version", "a version 2")

        self.wait(1.1)
        self.restart()
        self.assert_rebuilt("no snapshot since the version switch", "a version 2")
        self.cluster.result(self.node.snapshot())
        self.restart()
        self.assert_resumed("a version 2")

    def test_rollback_before_the_rise_heals_what_the_new_version_has_applied(self) -> None:
        self.start(NotesVersions, (1, 2, 3), digest_interval=0)
        self.write("a")
        self.restart(Shouts, version=2, node_id=3)
        self.write_and_wait("b")
        self.assertEqual(self.keys(3), "A B")
        self.cluster.stop(3)
        self.restart(NotesVersions, version=2, node_id=3)
        self.assert_rebuilt("in doubt", "a b", 3)

    def test_crash_inside_on_version_leaves_nothing_of_it(self) -> None:
        commits = []

        class Hangs(NotesVersions):
            def on_version(self, context):
                super().on_version(context)
                return Deferred() if context.version == 2 else succeed(None)

            def checkpoint(self, record):
                commits.append(self.count)
                super().checkpoint(record)

        self.start(NotesVersions)
        self.write_and_wait("a")
        self.restart(Hangs, version=2)
        self.cluster.until(lambda: self.machine().count == 2)
        self.wait(3)
        self.assertNotIn(2, commits)

        as_after_a_kill = shutil.copytree(self.work(), self.cluster.root / "copy")
        self.cluster.stop(1)
        self.assertEqual((2 in commits, self.work().exists()), (False, False))
        as_after_a_kill.rename(self.work())
        self.restart(NotesVersions, version=2)
        self.assert_rebuilt("in doubt", "a version 2")


class InstallationTests(KeptTestCase):
    def fall_behind(self) -> None:
        self.start(ids=(1, 2, 3), max_in_snapshot_log_to_keep=0)
        self.write_and_wait("a")
        self.kill(3)
        self.write("b", "c")
        for node in self.cluster.nodes.values():
            self.cluster.result(node.snapshot())

    def test_member_resumes_after_it_has_installed_a_snapshot(self) -> None:
        self.fall_behind()
        self.restart(node_id=3)
        self.cluster.until(lambda: bool(self.logged("installed the leader's snapshot")))
        self.wait(1.1)
        self.restart(node_id=3)
        self.assert_resumed("a b c", 3)

    def test_rollback_is_noticed_before_the_first_checkpoint_after_an_installation(self) -> None:
        self.fall_behind()
        self.restart(node_id=3)
        self.cluster.until(lambda: bool(self.logged("installed the leader's snapshot")))
        self.write("d")
        self.machine(3).db.rollback()
        self.wait(1.1)
        self.assertIn("has rolled back", str(self.successResultOf(self.cluster.nodes[3].when_stopped())))

    def test_stale_read_waits_for_an_installation_because_its_rollback_would_lose_rows(self) -> None:
        pause: Deferred[None] = Deferred()
        staged = []

        class Waits(KeptJournal):
            async def replace_rows(self, rows):
                async def pausing():
                    async for row in rows:
                        yield row
                        staged.append(row)
                        await pause

                await super().replace_rows(pausing())

        self.fall_behind()
        self.restart(Waits, node_id=3)
        self.cluster.until(lambda: bool(staged))
        reading = self.cluster.nodes[3].read_state(lambda journal: journal.db.rollback(), stale=True)
        self.wait(0.2)
        self.assertNoResult(reading)
        reading.addErrback(lambda _: None).cancel()

        pause.callback(None)
        self.assertEqual(self.keys(3), "a b c")

    def test_query_from_before_an_installation_that_rolls_it_back_stops_the_node(self) -> None:
        pause: Deferred[None] = Deferred()
        answer: Deferred[None] = Deferred()
        staged = []

        class Waits(KeptJournal):
            async def replace_rows(self, rows):
                self.db.execute("DELETE FROM journal")
                async for row in rows:
                    self.put(*row)
                staged.append(True)
                await pause

        def query(journal, _):
            return answer.addCallback(lambda _: journal.db.rollback() or journal.rows())

        self.fall_behind()
        self.cluster.application = release(Waits).replace(query=query)
        self.restart(node_id=3)
        asking = self.cluster.nodes[3].query(Rows(), stale=True)
        self.cluster.until(lambda: bool(staged))
        answer.callback(None)
        pause.callback(None)
        self.cluster.error(asking, NodeStopped)
        self.assertIn("has rolled back", str(self.cause(3)))

    def test_no_checkpoint_comes_inside_an_installation_and_a_crash_there_rebuilds(self) -> None:
        events = []

        class Hangs(KeptJournal):
            async def replace_rows(self, rows):
                self.put(1, b'["half", 0, 0]')
                events.append("restore")
                await Deferred()

            def checkpoint(self, record):
                events.append("checkpoint")
                super().checkpoint(record)

        self.fall_behind()
        self.restart(Hangs, node_id=3)
        self.cluster.until(lambda: "restore" in events)
        self.wait(3)
        self.cluster.stop(3)
        self.assertEqual(events[-1], "restore")
        self.restart(KeptJournal, node_id=3)
        self.assert_rebuilt("snapshot is newer", "a b c", 3)


class DifferenceTests(KeptTestCase):
    def let_member_differ(self, machine: type) -> None:
        self.start(ids=(1, 2, 3), digest_interval=0.5)
        self.write_and_wait("a")
        self.cluster.stop(3)
        self.restart(machine, node_id=3)
        self.cluster.result(self.node.propose(Write("b")))

    def stands_aside(self) -> bool:
        return parts(self.cluster.nodes[3]).applied.stands_aside

    def test_difference_clears_the_record_at_once_and_a_replay_heals_the_member(self) -> None:
        self.let_member_differ(Shouts)
        self.cluster.until(self.stands_aside)
        self.assertEqual(self.sql("SELECT record FROM checkpoint", node_id=3), [(b"in doubt",)])
        self.restart(KeptJournal, node_id=3)
        self.cluster.until(lambda: not self.stands_aside())
        self.assert_rebuilt("in doubt", "a b", 3)

        self.cluster.until(lambda: not parts(self.node).replica._agreement.knows_of_difference)
        self.wait(1.1)
        self.restart()
        self.assert_resumed("a b")

    def test_mark_of_a_difference_is_enough_if_a_power_cut_has_undone_that(self) -> None:
        class KeepsRecord(Shouts):
            def checkpoint(self, record):
                if record != b"in doubt":
                    super().checkpoint(record)

        self.let_member_differ(KeepsRecord)
        self.cluster.result(self.cluster.nodes[3].read_state(lambda _: None))
        parts(self.cluster.nodes[3]).replica._checkpoints.take()
        self.cluster.until(self.stands_aside)
        self.restart(KeptJournal, node_id=3)
        self.cluster.until(lambda: not self.stands_aside())
        self.assert_rebuilt("has differed", "a b", 3)

    def test_member_that_stops_for_a_difference_deletes_its_files(self) -> None:
        self.let_member_differ(implementer(IStopsIfDiverged)(type("Stops", (Shouts,), {})))
        self.assertIsInstance(self.cause(3), StateDiverged)
        self.assertFalse(self.work(3).exists())


class ReplayCheckTests(KeptTestCase):
    def crash_with_a_digest_after_the_checkpoint(self) -> None:
        self.start(digest_interval=0.5)
        self.write_and_wait("a")
        parts(self.node).replica._checkpoints._timer.cancel()
        self.write("b")
        applied = parts(self.node).applied
        self.cluster.until(lambda: parts(self.node).replica._own_digests.recorded_index > applied.changed_at)

    def test_entries_after_the_checkpoint_are_checked_and_a_failure_deletes_the_files(self) -> None:
        self.crash_with_a_digest_after_the_checkpoint()
        self.restart(Shouts)
        self.assertIsInstance(self.cause(), ReplayDiverged)
        self.assertEqual((len(self.logged("resumes")), self.work().exists()), (1, False))
        self.restart(KeptJournal)
        self.assert_rebuilt("working directory is empty", "a b")

    def test_last_record_stays_until_the_check_has_passed(self) -> None:
        class NeverChecked(KeptJournal):
            def state_digest(self):
                return Deferred()

        self.crash_with_a_digest_after_the_checkpoint()
        before = self.sql("SELECT record FROM checkpoint")
        self.restart(NeverChecked)
        self.wait(3)
        self.cluster.stop(1)
        self.assertEqual(self.sql("SELECT record FROM checkpoint"), before)

    def test_stop_without_a_snapshot_warns_of_a_rebuild_and_not_of_the_next_start(self) -> None:
        self.start()
        self.write("a")
        self.patch(SnapshotAtShutdown, "_is_too_large", lambda _: True)
        self.cluster.stop(1)
        [warning] = self.logged("stops without a new snapshot")
        self.assertIn("A rebuild of its state would replay the log after entry", warning)
        self.restart()
        self.assert_resumed("a")

    def test_clean_stop_takes_a_snapshot_so_that_a_changed_apply_meets_no_old_command(self) -> None:
        self.start(_large_snapshot_bytes=100)
        self.write_and_wait("a", "b")
        self.cluster.stop(1)
        self.restart(Shouts)
        self.assert_resumed("a b")
        self.kill()
        shutil.rmtree(self.work())
        self.restart()
        self.assert_rebuilt("working directory is empty", "a b")
