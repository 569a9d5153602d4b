"""The contract suite, ``Cluster`` and the simulator with machines that have checkpoints."""

from __future__ import annotations

import re
import sqlite3
import tempfile
import unittest
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path

import pytest
from twisted.internet.defer import succeed
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.applications import kept_journals as kept
from tests.kits.applications.journal_scenarios import scenario
from tests.kits.applications.journals import RebuiltJournal, Write, release
from tests.kits.applications.lmdb_journal import LmdbJournal, store
from tests.kits.simulated_nodes.node_cluster import log_lines
from zlayer_consensus.errors import DomainError, StorageFailed
from zlayer_consensus.storage import ICheckpoints, verify_machine
from zlayer_consensus.testing import Cluster, StateMachineContract
from zlayer_consensus.testing.simulation._run import run_seed


class JournalContract(StateMachineContract):
    machine: type

    def make_machine(self):
        machine = self.machine()
        machine.open(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(machine.close)
        return machine

    def commands(self):
        return [Write("a"), Write("b", alarm_ms=50), Write("c"), Write("refused"), Write("d")]


class SqliteContractTests(JournalContract, SynchronousTestCase):
    machine = kept.KeptJournal


@pytest.mark.slow
class LmdbContractTests(JournalContract, SynchronousTestCase):
    machine = LmdbJournal


class HoldsWriteCursor(LmdbJournal):
    def snapshot(self, version: int) -> Iterator[bytes]:
        cursor = self._txn.cursor(self._rows)
        return chain([store.FORMAT], (key + b"\xff" + value + b"\xff" for key, value in cursor))


class TrapTests(SynchronousTestCase):
    def problems(self, machine: type, *names: str) -> str:
        """Run some tests of the contract, and return the text of their failures."""
        case = type("Tests", (JournalContract, unittest.TestCase), {"machine": machine})
        result = unittest.TestResult()
        unittest.TestSuite(map(case, names)).run(result)
        self.assertEqual(result.skipped, [])
        return "\n".join(text for _, text in result.errors + result.failures)

    def assert_crash_fails(self, machine: type, text: str) -> None:
        self.assertRegex(self.problems(machine, "test_crash_leaves_no_record_with_another_state"), text)

    def assert_checkpoint_fails(self, machine: type, text: str) -> None:
        self.assertRegex(self.problems(machine, "test_checkpoint_survives_a_crash"), text)

    @pytest.mark.slow
    def test_contract_passes_machines_that_commit_as_they_may(self) -> None:
        names = [name for name in dir(JournalContract) if re.match("test_.*(checkpoint|record)", name)]
        self.assertEqual(len(names), 4)
        for machine in (kept.CommitsRightly, kept.UsesSavepoints, kept.BeginsWithWith):
            self.assertEqual(self.problems(machine, *names), "", machine)

    def test_contract_waits_for_the_deferreds_of_a_snapshot(self) -> None:
        from twisted.internet import reactor

        def waiting_for(wait: Callable[[], object]) -> type:
            def snapshot(journal: LmdbJournal, version: int) -> Iterator[object]:
                return iter([wait(), *LmdbJournal.snapshot(journal, version)])

            return type("Waits", (LmdbJournal,), {"snapshot": snapshot})

        names = "test_chunks_are_small", "test_restored_machine_behaves_like_the_original"
        self.assertEqual(self.problems(waiting_for(lambda: succeed(None)), *names), "")
        self.assertEqual(self.problems(waiting_for(lambda: deferLater(reactor, 0)), *names), "")
        self.assertIn("must fire with None", self.problems(waiting_for(lambda: succeed(b"chunk")), names[0]))

    def test_contract_finds_a_commit_in_apply(self) -> None:
        self.assert_crash_fails(kept.CommitsInApply, "after apply of .*commit only in checkpoint")
        self.assert_crash_fails(kept.HidesItsCommits, "after apply of .*commit only in checkpoint")

    def test_contract_finds_a_restore_that_cannot_be_committed(self) -> None:
        class Orphaning(kept.DefersAKey):
            async def restore(self, chunks):
                await super().restore(chunks)
                self.db.execute("INSERT INTO child VALUES (7)")

        self.patch(JournalContract, "state_of", lambda _, journal: journal.rows())
        self.assertIn("FOREIGN KEY", self.problems(Orphaning, "test_restore_replaces_the_whole_state"))

    def test_contract_finds_a_trigger_that_restore_drops(self) -> None:
        class HasTrigger(kept.KeptJournal):
            def open(self, directory):
                super().open(directory)
                action = "WHEN new.number = 1 BEGIN REPLACE INTO journal VALUES (99, x'00'); END"
                self.db.execute(f"CREATE TRIGGER IF NOT EXISTS copy AFTER INSERT ON journal {action}")

        self.assertIn("and triggers", self.problems(HasTrigger, "test_restore_keeps_what_a_new_machine_has"))

    def test_contract_finds_a_unique_index_that_restore_drops(self) -> None:
        class HasIndex(kept.KeptJournal):
            """Refuses the key ``c`` because of the row ``a``."""

            def open(self, directory):
                super().open(directory)
                self.db.execute("CREATE UNIQUE INDEX IF NOT EXISTS once ON journal (value) WHERE number < 0")

            def add(self, key, context, pad=b""):
                if key in ("a", "c"):
                    added = self.db.execute("INSERT OR IGNORE INTO journal VALUES (?, x'00')", [-ord(key)])
                    if not added.rowcount:
                        raise DomainError("taken", key)
                return super().add(key, context, pad)

        self.patch(JournalContract, "state_of", lambda _, journal: journal.rows())
        self.assertIn("such as indexes", self.problems(HasIndex, "test_restore_keeps_what_a_new_machine_has"))

    def test_contract_finds_a_command_and_a_migration_that_cannot_be_committed(self) -> None:
        self.patch(JournalContract, "commands", lambda _: [Write(key) for key in ("a", "b", "c", "orphan")])
        self.assertIn("FOREIGN KEY", self.problems(kept.DefersAKey, "test_replay_is_deterministic"))
        self.patch(JournalContract, "version", 2)
        self.assertIn("FOREIGN KEY", self.problems(kept.DefersAKey, "test_on_version_is_deterministic"))

    def test_contract_finds_a_commit_in_close(self) -> None:
        self.assert_crash_fails(kept.CommitsInClose, "after close, .*commit only in checkpoint")

    def test_contract_finds_a_record_that_restore_keeps(self) -> None:
        self.assert_crash_fails(kept.KeepsRecordInRestore, "after restore, .*commit only in checkpoint")

    def test_contract_finds_a_lost_record(self) -> None:
        self.assert_checkpoint_fails(kept.ForgetsToCommit, "the record is lost after checkpoint")
        self.assert_checkpoint_fails(kept.CommitsInDrop, "the record is lost after drop_checkpoint")
        self.assert_checkpoint_fails(kept.ClearsRecordInSnapshot, "the record is lost after snapshot")

    def test_contract_finds_what_open_does_not_set(self) -> None:
        self.assert_checkpoint_fails(kept.CountsInMemory, "open must set everything")

    def test_contract_finds_a_rollback_and_a_record_that_is_not_dropped(self) -> None:
        name = "test_dropped_record_does_not_come_back"
        self.assertIn("has rolled back; use a savepoint", self.problems(kept.RollsBackRefusals, name))
        self.assertIn("has rolled back; use a savepoint", self.problems(kept.CommitsAndRollsBack, name))
        self.assertIn("must delete the record", self.problems(kept.ForgetsToDrop, name))
        self.assertTrue(self.problems(kept.RollsBackRefusals, "test_checkpoints_do_not_change_the_results"))

    def test_contract_finds_a_snapshot_that_holds_a_cursor_of_the_write_transaction(self) -> None:
        self.assertEqual(self.problems(HoldsWriteCursor, "test_restored_machine_behaves_like_the_original"), "")
        self.assertIn("lmdb.Error", self.problems(HoldsWriteCursor, "test_snapshot_excludes_later_commands"))


class DeclarationTests(SynchronousTestCase):
    def test_undeclared_method_named_checkpoint_is_not_refused(self) -> None:
        machine = type("Own", (RebuiltJournal,), {"checkpoint": lambda self: None})()
        self.assertIs(verify_machine(machine), machine)

    def test_declared_machine_needs_all_methods_and_none_may_be_a_coroutine(self) -> None:
        async def later(self, record=None) -> None:
            pass

        with self.assertRaisesRegex(TypeError, "does not implement ICheckpoints.*drop_checkpoint"):
            verify_machine(implementer(ICheckpoints)(type("Own", (RebuiltJournal,), {}))())
        for name in ICheckpoints.names():
            with self.assertRaisesRegex(TypeError, f": {name} must not be a coroutine function"):
                verify_machine(type("Own", (kept.KeptJournal,), {name: later})())


class ClusterTests(SynchronousTestCase):
    def crash(self, machine: type, **options: bool) -> list[str]:
        """Crash a member after a checkpoint and a further command; return its keys after a restart."""
        self.lines = log_lines(self)
        with Cluster(release(machine)) as cluster:
            cluster.propose(Write("a"))
            cluster.advance(1.5)
            cluster.propose(Write("b"))
            node_id = cluster.wait_for_leader()
            cluster.crash(node_id, **options)
            cluster.restart(node_id)
            cluster.advance(2)
            return cluster.node(node_id).machine.keys()

    def has_resumed(self) -> bool:
        return any("resumes from its checkpoint" in line for line in self.lines)

    def test_node_resumes_after_a_crash(self) -> None:
        for machine in (kept.KeptJournal, LmdbJournal):
            self.assertEqual((self.crash(machine), self.has_resumed()), (["a", "b"], True))

    def test_node_that_has_committed_by_itself_rebuilds(self) -> None:
        for machine in (kept.CommitsRightly, kept.CommitsInApply, kept.CommitsInClose):
            self.assertEqual((self.crash(machine), self.has_resumed()), (["a", "b"], False))

    def test_end_of_a_test_commits_and_so_finds_what_the_next_checkpoint_would(self) -> None:
        with self.assertRaisesRegex(sqlite3.IntegrityError, "FOREIGN KEY"), Cluster(kept.defers, 1) as cluster:
            cluster.propose(Write("orphan"))
        self.flushLoggedErrors()
        with self.assertRaisesRegex(StorageFailed, "rolled back"), Cluster(kept.application, 1) as cluster:
            cluster.propose(Write("a"))
            cluster.read_state(lambda journal: journal.db.rollback())

    def test_lost_disk_takes_the_files_with_it(self) -> None:
        self.assertEqual((self.crash(kept.KeptJournal, lose_disk=True), self.has_resumed()), ([], False))

    def test_reopened_state_is_compared_with_that_of_the_checkpoint(self) -> None:
        for machine in (kept.HidesItsCommits, kept.CountsInMemory):
            with self.assertRaisesRegex(AssertionError, "has another state than at its last checkpoint"):
                self.crash(machine)


@pytest.mark.slow
class SimulatorTests(SynchronousTestCase):
    def test_nodes_resume_runs_repeat_and_no_files_are_left(self) -> None:
        root = self.enterContext(tempfile.TemporaryDirectory())
        self.patch(tempfile, "tempdir", root)
        first, second = (run_seed(4, scenario()) for _ in range(2))
        self.assertEqual((first.verdict, first.digest), ("passed", second.digest))
        self.assertGreater(first.counts["resumed from a checkpoint"], 0)
        self.assertEqual(list(Path(root).iterdir()), [])

    def test_machine_that_does_not_load_its_state_fails(self) -> None:
        faulty = scenario(kept.CountsInMemory)
        self.assertIn("resumed from a checkpoint", run_seed(4, faulty).text)
