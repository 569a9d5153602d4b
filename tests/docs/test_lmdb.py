"""The example on LMDB, with the mistakes that users have made in that on ``sqlite3``."""

from __future__ import annotations

import errno
import re
import tempfile
import textwrap
from typing import Any

import lmdb
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.examples import example
from zlayer_consensus import DomainError
from zlayer_consensus.errors import StorageFailed, StorageFull
from zlayer_consensus.testing import StateMachineContract

store = example("lmdb_store")
accounts = example("lmdb_accounts")
Book = accounts.Book


class AccountsTests(StateMachineContract, SynchronousTestCase):
    def make_machine(self) -> Any:
        machine = accounts.Accounts()
        machine.open(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(machine.close)
        return machine

    def commands(self) -> list[Any]:
        return [Book(*each) for each in (("anna", 50), ("bert", 20), ("anna", -80), ("anna", -10), ("carl", 1))]

    def test_restore_has_every_table_and_commits_on_the_way(self) -> None:
        machine, restored = self.make_machine(), self.make_machine()
        self.run_commands(machine, self.commands())
        for number in range(9):
            machine.put("new", f"\0\xff{number}", "x" * 1_000_000)
        machine.checkpoint(b"")
        restored.checkpoint(b"record")
        self.restore_into(restored, machine.snapshot(1))
        self.assertEqual(accounts.query(restored, accounts.Richest()), ["anna", "bert", "carl"])
        self.assertEqual(restored.scan("new", limit=99), machine.scan("new", limit=99))
        self.assertEqual((restored.last_checkpoint(), restored.state_digest()), (b"", machine.state_digest()))

    def test_refusal_after_a_write_undoes_the_rows_and_the_digest(self) -> None:
        machine = self.make_machine()
        machine.apply(Book("anna", 1), None)
        before = machine.state_digest()
        self.assertRaises(DomainError, machine.apply, Book("x" * 495, 1), None)  # too long only for the index
        self.assertEqual((machine.scan("accounts", limit=9), machine.state_digest()), ([("anna", 1)], before))

    def test_scan_ends_with_its_prefix(self) -> None:
        machine = self.make_machine()
        for table, name in (("a", "x 1"), ("notes", "anna 1"), ("notes", "anna 2"), ("notes", "bert 1"), ("z", "")):
            machine.put(table, name, 0)
        self.assertEqual(machine.scan("notes", "anna ", limit=9), [("anna 1", 0), ("anna 2", 0)])
        self.assertEqual(machine.scan("notes", "anna ", start="anna 2", limit=9), [("anna 2", 0)])
        self.assertEqual(machine.scan("notes", start="anna 2", limit=9), [("anna 2", 0), ("bert 1", 0)])

    def test_method_on_the_page_fills_an_index_in_steps(self) -> None:
        page = (DOCS / "tasks" / "own-machine.rst").read_text(encoding="utf-8")
        [block] = re.findall(r"(?m)^   def fill_index\(self.*\n(?:   .*\n)+", page)
        names = {"MOST": accounts.MOST}
        exec(textwrap.dedent(block), names)
        machine = self.make_machine()
        for name, cents in (("anna", 5), ("bert", 7), ("carl", 3)):
            machine.put("accounts", name, cents)
        self.assertFalse(names["fill_index"](machine, 2))
        self.run_commands(machine, [Book("anna", 5), Book("carl", 5)])
        self.assertEqual([names["fill_index"](machine, 2) for _ in range(2)], [True, True])
        self.assertEqual(accounts.query(machine, accounts.Richest()), ["anna", "carl", "bert"])

    def test_only_a_failure_of_the_disk_is_reported_as_one(self) -> None:
        for code, kind in ((errno.ENOSPC, StorageFull), (errno.EIO, StorageFailed), (errno.EINVAL, lmdb.Error)):
            error = lmdb.Error("no")
            error.code = code
            with self.assertRaises(kind), store.disk_errors():
                raise error
