"""The example that version 0.13 had for a database with checkpoints."""

from __future__ import annotations

import sqlite3
import tempfile
from contextlib import closing
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications import sqlite_accounts as kept
from zlayer_consensus import DomainError
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.testing import Cluster, StateMachineContract


class AccountsContract(StateMachineContract):
    kind: type

    def make_machine(self) -> Any:
        machine = self.kind()
        machine.open(self.enterContext(tempfile.TemporaryDirectory()))
        machine.db.execute("PRAGMA synchronous = OFF")  # the test cuts no power
        self.addCleanup(machine.close)
        return machine

    def commands(self) -> list[Any]:
        return [kept.Book(*each) for each in (("anna", 50), ("bert", 20), ("anna", -80), ("anna", -10), ("carl", 1))]


class KeptTests(AccountsContract, SynchronousTestCase):
    kind = kept.Accounts

    def test_number_that_sqlite_cannot_store_is_refused(self) -> None:
        machine = self.make_machine()
        for cents in (2**63, -(10**5000)):
            self.assertRaises(DomainError, machine.apply, kept.Book("anna", cents), None)

    def test_only_a_failure_of_the_disk_is_reported_as_one(self) -> None:
        machine = self.make_machine()
        machine.db.execute("PRAGMA max_page_count = 1")
        self.assertRaises(StorageFailed, machine.apply, kept.Book("x" * 100_000, 1), None)
        machine.db.execute("DROP TABLE accounts")
        self.assertRaises(sqlite3.OperationalError, machine.apply, kept.Book("anna", 1), None)

    def test_full_disk_in_restore_is_reported_as_a_failure_of_the_disk(self) -> None:
        machine = self.make_machine()
        self.run_commands(machine, [kept.Book("x" * 100_000, 1)])
        machine.checkpoint(b"")
        restored = self.make_machine()
        restored.db.execute("PRAGMA max_page_count = 1")
        with closing(machine.snapshot(1)) as chunks:
            self.assertRaises(StorageFailed, self.restore_into, restored, chunks)

    def test_restore_of_many_chunks_commits_on_the_way_and_loses_nothing(self) -> None:
        machine = self.make_machine()
        restored = self.make_machine()
        self.run_commands(machine, [kept.Book(str(number) * 20_000, 1) for number in range(100, 210)])
        machine.checkpoint(b"")
        restored.checkpoint(b"record")
        self.restore_into(restored, machine.snapshot(1))
        self.assertEqual(restored.last_checkpoint(), b"")
        self.assertEqual(self.state_of(restored), self.state_of(machine))

    def test_node_resumes_it_after_a_crash(self) -> None:
        with Cluster(kept.application, 1) as cluster:
            cluster.propose(kept.Book("anna", 50))
            cluster.advance(2)
            cluster.propose(kept.Book("anna", 5))
            cluster.crash(1)
            cluster.restart(1)
            self.assertEqual(cluster.query(kept.Balance("anna")), 55)
