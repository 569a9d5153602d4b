"""What the tests of the machine without a node have in common."""

from __future__ import annotations

import os
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.contrib.kits.storage.sqlite import (
    NOW_MS,
    HeldExecutor,
    apply,
    database_class,
    evaluate,
    migration_of,
    opened,
    start_query,
)
from zlayer_consensus import ApplyContext, DomainError
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated.sqlite import Database
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

RELEASES = ROOT / "tests" / "contrib" / "released"
TABLES = """
CREATE TABLE t (id INTEGER PRIMARY KEY, value);
CREATE TABLE child (parent REFERENCES t ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);
"""


def rows(db: Database) -> list[Any]:
    return db.execute("SELECT * FROM t").fetchall()


class MachineTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.machine = self.make()

    def make(self, executor: HeldExecutor | None = None) -> Any:
        """Return a machine that has the tables. Its executor is held from then on."""
        machine = opened(self, database_class({"tables": TABLES}), executor)
        if executor is not None:
            executor.held = False
        self.successResultOf(apply(machine, migration_of(machine)))
        if executor is not None:
            machine._changes, executor.held = HeldExecutor(held=False), True
        return machine

    def connect_queries(self) -> None:
        """Let the held threads for queries open their connections, so that further queries start at once."""
        threads = self.machine._jobs._query_threads
        for _ in threads:
            _ = start_query(self.machine, bool)
        for thread in threads:
            thread.release()
        for thread in threads:
            thread.held = True

    def evaluate(self, *command: Any, index: int = 2) -> tuple[Any, Evaluation]:
        """Evaluate a function or statements; return its result or the rows of the last one, and the evaluation."""

        def run(db: Database) -> None:
            results.extend(each(db) if callable(each) else db.execute(each).fetchall() for each in command)

        results: list[Any] = [None]
        if vars(self).get("_drafted") is not self.machine._writer:
            self._drafted, self.draft = self.machine._writer, self.machine.draft()
        evaluation = evaluate(self.machine, self.draft, run, ApplyContext(index, NOW_MS, 0))
        self.draft.end_batch()
        return results[-1], evaluation

    def apply(self, *command: Any, index: int = 2) -> Any:
        """Evaluate a command and apply its changes; return its result, or raise its error."""
        result, evaluation = self.evaluate(*command, index=index)
        self.successResultOf(apply(self.machine, evaluation))
        if evaluation.error is not None:
            raise evaluation.error
        return result

    def refusal(self, *command: Any) -> str:
        return str(self.assertRaises(DomainError, self.apply, *command).reason)

    def select(self, sql: str = "SELECT * FROM t", machine: Any = None) -> Any:
        return (machine or self.machine).read(lambda instance: instance.db.execute(sql).fetchall())

    def assert_equal_digests(self, *machines: Any) -> None:
        self.assertEqual(len({self.successResultOf(each.state_digest()) for each in machines}), 1)

    def assert_usable(self) -> None:
        """Check that the state can be read, hashed, saved and restored, and has the same digest afterwards."""
        self.successResultOf(start_query(self.machine, rows))
        other = self.make()
        self.successResultOf(restore_snapshot(other, list(self.machine.snapshot())))
        self.assert_equal_digests(other, self.machine)

    def files(self) -> list[str]:
        return sorted(name for name in os.listdir(self.machine._directory) if name.endswith(".sqlite"))
