"""Which writes wake a query of a database. ``../test_live_query_fuzz.py`` checks that none is missed."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.storage.sqlite import (
    HeldExecutor,
    Scripted,
    apply,
    database_class,
    evaluate,
    migration_of,
    numbered,
    opened,
)
from tests.kits.sources import run_python
from zlayer_consensus._calls.read_sets import EVERYTHING, ReadSet

SCHEMA = """
CREATE TABLE messages (id INTEGER PRIMARY KEY, room TEXT, author INTEGER);
CREATE TABLE authors (id INTEGER PRIMARY KEY, name TEXT);
CREATE TABLE computed (double AS (2 * number), number INTEGER);
CREATE VIEW recent AS SELECT * FROM messages WHERE id > 0;
"""
IN_A, IN_B = (f"INSERT INTO messages (room, author) VALUES ('{room}', 1)" for room in "ab")
AUTHOR = "INSERT INTO authors (name) VALUES ('anna')"
COMPUTED = "INSERT INTO computed (number) VALUES (1)"


class ReadSetTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.machine = opened(self, database_class({"first": SCHEMA}))
        self.successResultOf(apply(self.machine, migration_of(self.machine)))
        self.written: set[int] = set()
        self.machine.report_writes(self.written)

    def read(self, sql: str, parameters: Any) -> set[int]:
        reads = ReadSet(float)
        query = Scripted.look(numbered(lambda instance: instance.db.execute(sql, parameters).fetchall()))
        self.successResultOf(self.machine.answer(query, reads).start(str))
        return reads.parts

    def write(self, sql: str, executor: HeldExecutor | None = None) -> Deferred[None]:
        draft = self.machine.draft()
        evaluation = evaluate(self.machine, draft, lambda db: db.execute(sql))
        draft.close()
        if executor is not None:
            self.patch(self.machine, "_changes", executor)
        self.written.clear()
        return apply(self.machine, evaluation)

    def wakes(self, parts: set[int], sql: str) -> bool:
        self.successResultOf(self.write(sql))
        return EVERYTHING in self.written or not parts.isdisjoint(self.written)

    def test_statements_are_woken_as_the_manual_says(self) -> None:
        for sql, parameters, expected in [
            ("SELECT * FROM messages WHERE room = ? AND id > ? ORDER BY id LIMIT ?", ["a", 0, 5], [IN_A]),
            ("SELECT count(*) FROM recent WHERE room = :room", {"room": "a"}, [IN_A]),
            ("SELECT * FROM messages m JOIN authors a ON a.id = author WHERE room = ?", ["a"], [IN_A, AUTHOR]),
            ("SELECT * FROM messages WHERE room = 'a'", [], [IN_A, IN_B]),
            ("SELECT * FROM messages WHERE room IN (?, ?)", ["a", "c"], [IN_A, IN_B]),
            ("SELECT * FROM messages WHERE room = ?", [1], [IN_A, IN_B]),
            ("SELECT * FROM computed WHERE number = ?", [2], [COMPUTED]),
            ("SELECT * FROM authors WHERE name = CAST(x'ff' AS TEXT)", [], [IN_A, IN_B, AUTHOR, COMPUTED]),
            ("PRAGMA table_info(authors)", [], [IN_A, IN_B, AUTHOR, COMPUTED]),
        ]:
            parts = self.read(sql, parameters)
            self.assertEqual(
                [each for each in (IN_A, IN_B, AUTHOR, COMPUTED) if self.wakes(parts, each)], expected, sql
            )

    def test_batch_that_began_before_a_query_brought_its_columns_wakes_it(self) -> None:
        executor, query = HeldExecutor(), ("SELECT * FROM messages WHERE room = ?", ["a"])
        applying = self.write(IN_A, executor)
        first, second = self.read(*query), self.read(*query)
        executor.held = False
        executor.release()
        self.successResultOf(applying)
        self.assertTrue(first & self.written and second & self.written)
        self.assertFalse(self.wakes(self.read(*query), IN_B))

    def test_row_that_the_hook_cannot_read_is_written_and_wakes_everything(self) -> None:
        self.read("SELECT * FROM authors WHERE name = ?", ["anna"])
        self.assertTrue(self.wakes(set(), "INSERT INTO authors (name) VALUES (CAST(x'ff' AS TEXT))"))

    @pytest.mark.slow
    def test_planner_is_closed_before_the_interpreter_unloads_apsw(self) -> None:
        printed = run_python(
            "import atexit\n"
            "atexit.register(lambda: print(apsw.connections()))  # the first to be registered runs last\n"
            "import apsw\n"
            "from zlayer_consensus.contrib.replicated.sqlite._connections import Connection\n"
            "from zlayer_consensus.contrib.replicated.sqlite._planner import Planner\n"
            "db = Connection(':memory:')\n"
            "planner = Planner(db)\n"
            "db.close()\n"
        )
        self.assertEqual(printed, "[]\n")
