"""Queries of a database that share a thread and a transaction."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, gatherResults

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.contrib.kits.storage.sqlite import HeldExecutor
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import QUERY_THREADS
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase, _jobs

RUNS: list[int] = []
DURING: dict[int, Callable[[Any], object]] = {}
"""What happens while the query with a certain number runs. It gets the connection."""


class Table(ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE t (id)"}

    @replicated.command
    def insert(self) -> None:
        self.db.execute("INSERT INTO t VALUES (1)")

    @replicated.query
    def count(self, number: int) -> int:
        """Return the number, plus 100 for each row."""
        RUNS.append(number)
        db: Any = self.db
        DURING.get(number, bool)(db.connection)
        return number + 100 * int(db.execute("SELECT count(*) FROM t").fetchone()[0])


def refuse(_connection: object) -> None:
    raise zc.DomainError("refused")


class BatchTests(ClassTestCase):
    def setUp(self) -> None:
        self.addCleanup(RUNS.clear)
        self.addCleanup(DURING.clear)
        self.node = self.start(Table, 1)
        self.threads = self.node.machine._jobs._query_threads = [HeldExecutor(False) for _ in range(QUERY_THREADS)]
        self.transactions: list[object] = []
        begun = _jobs._begun

        def counted(reader: Any) -> Any:
            self.transactions.append(reader)
            return begun(reader)

        self.patch(_jobs, "_begun", counted)

    def ask(self, *numbers: int) -> list[Deferred[Any]]:
        calls = [self.node.query(Table.count(each), stale=True) for each in numbers]
        return [each.addErrback(lambda failure: failure.type) for each in calls]

    def ask_held(self, *numbers: int) -> list[Deferred[Any]]:
        """Have a batch begin its transaction, and wait until the first thread is released."""
        self.outcomes(self.ask(-1))  # opens the connection
        RUNS.clear()
        self.threads[0].held = True
        calls = self.ask(*numbers)
        self.cluster.clock.advance(0)
        return calls

    def outcomes(self, calls: list[Deferred[Any]]) -> Any:
        return self.cluster.result(gatherResults(calls))

    def test_queries_of_one_turn_share_a_transaction_even_if_one_refuses(self) -> None:
        DURING[1] = refuse
        self.assertEqual(self.outcomes(self.ask(0, 1, 2)), [0, zc.DomainError, 2])
        self.assertEqual(len(self.transactions), 1)

    def test_exception_fails_only_its_own_query(self) -> None:
        DURING[1] = lambda _: 1 / 0
        self.assertEqual((self.outcomes(self.ask(0, 1, 2)), RUNS), ([0, zc.CallFailed, 2], [0, 1, 2]))
        self.assertEqual(self.node.metrics().methods["count"].failed, 1)

    def test_transaction_that_has_ended_or_is_restricted_serves_no_further_query(self) -> None:
        DURING.update({0: lambda connection: connection.run("ROLLBACK"), 1: lambda each: each._restrict(list)})
        self.assertEqual((self.outcomes(self.ask(0, 1, 2)), len(self.transactions)), ([0, 1, 2], 3))

    def test_connection_serves_no_further_query_while_its_unread_rows_exist(self) -> None:
        kept: list[object] = []
        DURING[1] = lambda connection: kept.append(connection.execute("SELECT name FROM sqlite_master"))
        self.assertEqual((self.outcomes(self.ask(0, 1, 2, 3)), len(set(self.transactions))), ([0, 1, 2, 3], 2))

    def test_query_does_not_join_a_transaction_that_has_begun(self) -> None:
        early = self.ask_held(0, 1)
        self.node.machine._writer.run("INSERT INTO t VALUES (1)")
        late = self.ask(2)
        self.cluster.clock.advance(0)
        self.threads[0].release()
        self.assertEqual(self.outcomes(early + late), [0, 1, 2 + 100])  # only the late one sees the row

    def test_slow_query_holds_up_neither_earlier_nor_later_ones_for_more_than_4_ms(self) -> None:
        def slow(_connection: object) -> None:
            self.cluster.clock.advance(0.004)
            answered.extend(self.successResultOf(calls[each]) for each in (0, 2, 3))

        answered: list[int] = []
        calls, DURING[1] = self.ask_held(0, 1, 2, 3), slow
        self.threads[0].release()
        self.assertEqual((answered, self.successResultOf(calls[1]), RUNS), ([0, 2, 3], 1, [0, 1, 2, 3]))

    def test_cancellation_interrupts_the_running_query_and_no_other(self) -> None:
        def cancel(connection: Any) -> None:
            calls[1].cancel()
            errors.append(self.assertRaises(sqlite3.OperationalError, connection.execute, "SELECT 1"))

        errors: list[Exception] = []
        calls, DURING[1] = self.ask_held(0, 1, 2), cancel
        self.threads[0].release()
        self.assertEqual((self.outcomes(calls), RUNS, len(errors)), ([0, CancelledError, 2], [0, 1, 2], 1))

    def test_cancellation_of_a_query_that_has_run_interrupts_nothing(self) -> None:
        calls = self.ask_held(0, 1, 2)
        DURING[1] = lambda _: calls[0].cancel()
        self.threads[0].release()
        self.assertEqual(self.outcomes(calls), [CancelledError, 1, 2])

    def test_query_that_is_cancelled_before_its_turn_does_not_run(self) -> None:
        calls = self.ask_held(0, 1, 2)
        calls[1].cancel()
        self.threads[0].release()
        self.assertEqual((self.outcomes(calls), RUNS), ([0, CancelledError, 2], [0, 2]))

    def test_only_the_query_that_has_run_for_method_timeout_counts_as_failed(self) -> None:
        calls = self.ask_held(0, 1, 2)
        DURING[1] = lambda _: self.cluster.run(11)  # longer than the default timeout of a query
        self.threads[0].release()
        self.assertEqual(self.outcomes(calls), [0, zc.DeadlineExceeded, 2])
        self.assertEqual(self.node.metrics().methods["count"].failed, 1)

    def test_live_queries_among_others_are_woken_by_a_write(self) -> None:
        others = self.ask(1)
        first = self.node.serving.next_encoded(Table.count(0), "key", b"", True)
        others += self.ask(2)
        digest, _ = self.cluster.result(first)
        second = self.node.serving.next_encoded(Table.count(0), "key", digest, True)
        self.propose(Table.insert())
        self.assertNotEqual(self.cluster.result(second)[0], digest)
        self.assertEqual(self.outcomes(others), [1, 2])

    def test_stop_fails_the_whole_batch_and_starts_no_further_query(self) -> None:
        calls = self.ask_held(0, 1, 2)
        DURING[1] = lambda _: self.kill(1)
        self.threads[0].release()
        self.assertEqual(([self.successResultOf(each) for each in calls], RUNS), ([zc.NodeStopped] * 3, [0, 1]))
