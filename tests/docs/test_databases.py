"""The examples of the page on replicating a database."""

from __future__ import annotations

import re
import shutil
import sqlite3
import tempfile
import textwrap
from contextlib import closing
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.examples import PROGRAMS, example
from zlayer_consensus import DomainError
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.testing import Cluster, StateMachineContract

kept = example("kept_database")
digested = example("digested_database")
indexed = example("indexed_database")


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


@pytest.mark.slow
class DigestedTests(AccountsContract, SynchronousTestCase):
    kind = digested.DigestedAccounts


@pytest.mark.slow
class IndexedTests(AccountsContract, SynchronousTestCase):
    kind = indexed.IndexedAccounts
    version = 2

    def setUp(self) -> None:
        self.patch(indexed, "STEP", 1)

    def commands(self) -> list[Any]:
        first, second, *rest = super().commands()
        return [first, second, indexed.FillIndex(), *rest, indexed.FillIndex()]

    def test_index_is_filled_after_a_deploy_beside_writes_and_through_a_rebuild(self) -> None:
        with Cluster(kept.application, 1) as cluster:
            for name, cents in (("anna", 5), ("bert", 7), ("carl", 3)):
                cluster.propose(kept.Book(name, cents))
            cluster.restart(1, indexed.application)
            cluster.advance(2)
            self.assertFalse(cluster.propose(indexed.FillIndex()))
            self.assertRaises(DomainError, cluster.query, indexed.Richest())

            cluster.propose(kept.Book("anna", 5))
            cluster.propose(kept.Book("carl", 5))
            cluster.wait(cluster.node(1).snapshot())
            cluster.crash(1)
            shutil.rmtree(cluster._nodes._checkpoints.directory(1))
            cluster.restart(1)
            self.assertEqual([cluster.propose(indexed.FillIndex()) for _ in range(3)], [False, True, True])

            index = cluster.read_state(lambda accounts: accounts.db.execute("SELECT * FROM by_cents").fetchall())
            self.assertEqual(index, [(7, "bert"), (8, "carl"), (10, "anna")])
            self.assertEqual(cluster.query(indexed.Richest()), "anna")

    def test_methods_on_the_page_are_those_of_the_example(self) -> None:
        page = (DOCS / "parts" / "own-machine.rst").read_text(encoding="utf-8")
        [block] = re.findall(r"(?m)^   def execute\(.*\n(?:\n|   .*\n)+", page)
        methods = textwrap.indent(textwrap.dedent(block), "    ").rstrip()
        self.assertIn(methods, PROGRAMS["indexed_database.py"].read_text(encoding="utf-8"))
