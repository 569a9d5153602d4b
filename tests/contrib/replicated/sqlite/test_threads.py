"""Tests for methods that are interrupted in real threads, without a node."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase

from tests.contrib.kits.storage.sqlite import apply, database_class, evaluate, migration_of, start_query
from zlayer_consensus._util.threads import Interrupted, interrupt
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated.sqlite import Database
from zlayer_consensus.storage import ThreadExecutor

from ._cases import TABLES, rows

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"


class ThreadTestCase(TestCase):
    timeout = 120

    def setUp(self) -> Any:
        from twisted.internet import reactor

        self.reactor: Any = reactor
        self.started, self.resume = threading.Event(), threading.Event()
        self.addCleanup(self.resume.set)
        self.machine = database_class({"tables": TABLES})._make_machine()
        self.machine.use_threads(partial(ThreadExecutor, reactor))
        os.mkdir(directory := os.path.abspath(self.mktemp()))
        self.machine.open(directory)
        self.addCleanup(lambda: self.machine._closed or ensureDeferred(self.machine.close()))
        return apply(self.machine, migration_of(self.machine))

    async def wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await deferLater(self.reactor, 0.002)

    def block(self, *_: object) -> None:
        """Stand in for a call of C code that cannot be interrupted."""
        self.started.set()
        self.resume.wait(100)


class CommandTests(ThreadTestCase):
    def start(self, command: Callable[[Database], object]) -> None:
        """Evaluate a command in a new draft and a thread of its own."""

        def run() -> None:
            with contextlib.suppress(Interrupted):
                outcomes.append(evaluate(self.machine, draft, command))

        draft = self.draft = self.machine.draft()
        outcomes: list[Evaluation] = []
        self.outcomes, self.thread = outcomes, threading.Thread(target=run, daemon=True)
        self.thread.start()

    async def commit(self, sql: str) -> None:
        self.start(lambda db: db.execute(sql))
        await self.wait_until(lambda: self.outcomes)
        self.draft.close()
        self.assertIsNone(self.outcomes[0].error)
        await apply(self.machine, *self.outcomes)

    def hold_database(self, db: Any) -> None:
        db._execute.__self__._writer.raw.create_scalar_function("block", self.block)
        db.execute("INSERT INTO t VALUES (7, block())")

    async def test_endless_statement_is_named_and_its_interruption_is_no_storage_error(self) -> None:
        def endless(db: Database) -> None:
            with contextlib.suppress(BaseException):
                db.execute(f"INSERT INTO t (value) {ENDLESS}")

        self.start(endless)
        await self.wait_until(lambda: "INSERT INTO t (value) WITH RECURSIVE" in self.draft.progress())
        self.draft.close()
        await self.wait_until(lambda: not self.thread.is_alive())
        self.assertEqual([type(each.error) for each in self.outcomes], [Interrupted])
        await self.commit("INSERT INTO t VALUES (1, 1)")

    async def test_method_that_sleeps_in_its_transaction_does_not_hold_the_database(self) -> None:
        def sleep(db: Database) -> None:
            db.execute("INSERT INTO t VALUES (1, 'old')")
            self.block()
            db.execute("INSERT INTO t VALUES (2, 'old')")

        self.start(sleep)
        await self.wait_until(self.started.is_set)
        self.draft.close()
        outcomes = self.outcomes
        await self.commit("INSERT INTO t VALUES (1, 'new')")
        self.resume.set()
        await self.wait_until(lambda: outcomes)
        self.assertEqual((type(outcomes[0].error), await start_query(self.machine, rows)), (Interrupted, [(1, "new")]))

    @pytest.mark.slow
    async def test_member_is_unfit_and_applies_nothing_while_a_call_holds_the_database(self) -> None:
        self.start(lambda db: db.execute("INSERT INTO t VALUES (1, 1)"))
        await self.wait_until(lambda: self.outcomes)
        self.draft.close()
        [of_next_leader] = self.outcomes
        self.start(self.hold_database)
        await self.wait_until(self.started.is_set)
        self.draft.close()
        applying = apply(self.machine, of_next_leader)
        await self.wait_until(lambda: "VALUES (7, block())" in self.machine.release(b"").unfit)
        self.assertNoResult(applying)
        self.assertEqual(await start_query(self.machine, rows), [])
        self.resume.set()
        await applying
        self.assertEqual((self.machine.release(b"").unfit, await start_query(self.machine, rows)), ("", [(1, 1)]))

    async def test_close_does_not_wait_for_a_call_that_holds_the_database(self) -> None:
        self.start(self.hold_database)
        await self.wait_until(self.started.is_set)
        await self.machine.close()
        self.assertTrue(self.thread.is_alive())

    @pytest.mark.slow
    async def test_database_is_free_wherever_a_method_is_interrupted(self) -> None:
        def busy(db: Database) -> None:
            self.started.set()
            while True:
                db.execute("SAVEPOINT s")
                db.execute("INSERT INTO t (value) VALUES (randomblob(30000)) RETURNING date('now', '+1 day')")
                self.assertEqual(db.execute("SELECT * FROM child").columns, ["parent"])
                db.execute("RELEASE s")

        random = Random(1)
        for number in range(1, 301):
            self.started.clear()
            self.start(busy)
            await self.wait_until(self.started.is_set)
            time.sleep(random.random() / 200)
            self.draft.close()
            interrupt(self.thread)
            await self.commit(f"INSERT INTO t VALUES ({number}, 0)")
        self.assertEqual(len(await start_query(self.machine, rows)), 300)
        self.machine.verify()


class QueryTests(ThreadTestCase):
    async def cancel_when_running(self, read: Callable[[Database], object]) -> threading.Thread:
        def run(db: Database) -> None:
            threads.append(threading.current_thread())
            read(db)

        threads: list[threading.Thread] = []
        query = start_query(self.machine, run)
        await self.wait_until(lambda: threads)
        query.cancel()
        await self.assertFailure(query, CancelledError)
        return threads[0]

    async def test_cancelled_queries_that_loop_in_python_or_sql_end(self) -> None:
        def in_python(db: Database) -> None:
            while True:
                with contextlib.suppress(Exception):
                    rows(db)

        threads = [await self.cancel_when_running(each) for each in [in_python, lambda db: db.execute(ENDLESS)] * 5]
        await self.wait_until(lambda: not any(each.is_alive() for each in threads) and not self.machine._jobs._running)
        self.assertEqual(await start_query(self.machine, rows), [])

    async def test_many_queries_with_sessions_each_see_one_state_while_rows_are_added(self) -> None:
        class Row:
            pass

        def read(db: Database) -> tuple[int, int]:
            return len(db.session.scalars(sa.select(Row)).all()), db.session.scalar(sa.text("SELECT count(*) FROM t"))

        models = orm.registry()
        self.addCleanup(models.dispose)
        models.map_imperatively(Row, sa.Table("t", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True)))
        queries = []
        for _ in range(5):
            queries += [start_query(self.machine, read) for _ in range(20)]
            draft = self.machine.draft()
            evaluation = evaluate(self.machine, draft, lambda db: db.session.add(Row()))
            draft.close()
            await apply(self.machine, evaluation)

        counts = [await each for each in queries]
        self.assertEqual([each for each in counts if each[0] != each[1]], [])
        self.assertEqual(await start_query(self.machine, read), (5, 5))

    async def test_cancelled_queries_that_cannot_be_interrupted_delay_neither_others_nor_close(self) -> None:
        threads = [await self.cancel_when_running(self.block) for _ in range(6)]
        self.assertEqual(await start_query(self.machine, rows), [])
        await self.machine.close()
        self.assertTrue(any(each.is_alive() for each in threads))
