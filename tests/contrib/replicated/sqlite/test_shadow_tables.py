"""The shadow tables of FTS5 differ between members, so the leader refuses a write that reads one."""

from __future__ import annotations

import contextlib
import sqlite3
from functools import partial
from typing import Any
from unittest import mock

from tests.contrib.kits.storage.sqlite import CONTEXT, apply, database_class, evaluate, migration_of, opened
from tests.contrib.replicated.sqlite._cases import TABLES, MachineTestCase
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated._records import join_changes
from zlayer_consensus.contrib.replicated.sqlite import Database, _shadow_tables
from zlayer_consensus.contrib.replicated.sqlite._changes import Section, StatementEncoder

SEARCH = """
CREATE VIRTUAL TABLE f USING fts5(body);
INSERT INTO f VALUES ('first');
CREATE TABLE twin (id INTEGER PRIMARY KEY, block BLOB);
CREATE TABLE watched (id);
CREATE TRIGGER copy AFTER INSERT ON watched BEGIN INSERT INTO t (value) SELECT block FROM f_data; END;
CREATE VIEW blocks AS SELECT block FROM f_data;
CREATE VIEW harmless AS SELECT 1 AS block;
"""
COPY = "INSERT INTO t (value) SELECT block FROM f_data"
FROM_BLOCKS = "INSERT INTO t (value) SELECT block FROM blocks"
FROM_HARMLESS = "INSERT INTO t (value) SELECT block FROM harmless"
MAKE_HARMFUL = ("DROP VIEW harmless", "CREATE VIEW harmless AS SELECT block FROM f_data")
MAKE_HARMLESS = ("DROP VIEW blocks", "CREATE VIEW blocks AS SELECT 1 AS block")


def caught(sql: str, db: Database) -> None:
    with contextlib.suppress(sqlite3.NotSupportedError):
        db.execute(sql)


class ShadowTableTests(MachineTestCase):
    def make(self, executor: Any = None, then: str = "") -> Any:
        machine = opened(self, database_class({"tables": TABLES + SEARCH + then}))
        migration = migration_of(machine)
        if migration.error is not None:
            raise migration.error
        self.successResultOf(apply(machine, migration))
        return machine

    def assert_refused(self, *command: Any, table: str = "f_data") -> None:
        self.assertRaisesRegex(sqlite3.NotSupportedError, f"reading {table} is not allowed", self.apply, *command)

    def apply_entry(self, *statements: tuple[str, int]) -> None:
        """Apply statements that this leader has not evaluated, each with the number of rows that it changes."""
        changes = StatementEncoder()
        changes.start(Section(2, CONTEXT.time_ms))
        for number, (sql, rows) in enumerate(statements, 1):
            changes.add(sql, [], number, ~rows, "")
        self.successResultOf(apply(self.machine, Evaluation(changes=join_changes({}, changes.encode()))))

    def test_members_with_different_indexes_stay_equal_if_a_command_catches_the_refusal(self) -> None:
        follower = self.make()
        entries = []
        total = "INSERT INTO t (value) SELECT sum(length(block)) FROM f_data"
        for each in ("INSERT INTO f VALUES ('a')", "INSERT INTO f VALUES ('b')", partial(caught, total)):
            entries.append(self.evaluate(each)[1])
            self.successResultOf(apply(self.machine, entries[-1]))
        self.successResultOf(apply(follower, *entries))
        self.assertNotEqual(self.select("SELECT * FROM f_data"), self.select("SELECT * FROM f_data", follower))
        self.assert_equal_digests(self.machine, follower)

    def test_write_that_reads_a_shadow_table_in_any_way_is_refused_each_time(self) -> None:
        for sql in 2 * (
            COPY,
            FROM_BLOCKS,
            "INSERT INTO watched VALUES (1)",
            "INSERT INTO twin SELECT * FROM f_data",
            "INSERT INTO t (value) SELECT 1 FROM twin JOIN f_data USING (block)",
            "INSERT INTO t (value) SELECT x'ff' UNION ALL SELECT block FROM main.'F_DATA'",
            "UPDATE t SET value = (SELECT count(*) FROM f_data)",
            "DELETE FROM t WHERE (id, value) IN f_data",
            "INSERT INTO t VALUES (1, 1) ON CONFLICT DO UPDATE SET value = (SELECT max(id) FROM f_data)",
            "CREATE TABLE u AS SELECT * FROM f_data",
            f'WITH w AS (SELECT ")" "select" FROM (SELECT 1 AS ")")) {COPY}',
        ):
            with self.subTest(sql):
                self.assert_refused(sql)
        for table in ("f_config", "f_content", "f_docsize", "f_idx"):
            self.assert_refused(f"INSERT INTO t (value) SELECT count(*) FROM {table}", table=table)
        self.assertEqual(self.select(), [])

    def test_migration_is_refused_with_its_line(self) -> None:
        self.assertRaisesRegex(Exception, r"line 12 \(INSERT.*reading f_data is not allowed", self.make, then=COPY)
        renamed = "DROP TABLE watched; DROP VIEW blocks; ALTER TABLE f RENAME TO g; INSERT INTO t SELECT * FROM g_data"
        self.assertRaisesRegex(Exception, "reading g_data is not allowed", self.make, then=renamed)

    def test_foreign_key_to_a_shadow_table_fails_a_command_that_catches_the_error_and_a_migration(self) -> None:
        refusal = "(?i)a foreign key of .* is not allowed to refer to f_data"
        for sql in ("CREATE TABLE u (id REFERENCES F_DATA)", "ALTER TABLE t ADD block REFERENCES f_data"):
            self.assertRaisesRegex(sqlite3.NotSupportedError, refusal, self.apply, partial(caught, sql))
            self.assertRaisesRegex(Exception, refusal, self.make, then=sql)
        self.apply("INSERT INTO f VALUES ('a')")

    def test_similar_names_searches_and_reads_into_python_are_allowed(self) -> None:
        self.apply(
            "CREATE TABLE notes_data (f_data)",
            "CREATE TABLE f_other AS SELECT x'ff' AS search_data",
            "INSERT INTO notes_data SELECT search_data FROM f_other",
            "WITH f_data AS (SELECT f_data FROM notes_data) INSERT INTO t SELECT 1, * FROM f_data",
            "INSERT INTO t SELECT 2, body FROM f('first')",
            "REINDEX",
            lambda db: db.execute("INSERT INTO t VALUES (3, ?)", db.execute("SELECT c0 FROM f_content").fetchone()),
        )
        self.assertEqual(self.select(), [(1, b"\xff"), (2, "first"), (3, "first")])

    def test_table_that_takes_the_name_and_the_pages_of_a_shadow_table_is_allowed(self) -> None:
        replaced = "DROP TABLE f; CREATE TABLE f_data AS SELECT 7 AS block;"
        self.assertEqual(self.select(machine=self.make(then=replaced + COPY)), [(1, 7)])

    def test_wrong_statement_keeps_its_error(self) -> None:
        self.assertRaisesRegex(sqlite3.OperationalError, "no such table: u", self.apply, "DELETE FROM u")
        self.assertRaises(sqlite3.ProgrammingError, self.apply, "DELETE FROM t WHERE id = ?")
        self.assertRaisesRegex(sqlite3.NotSupportedError, "ANALYZE is not allowed", self.apply, "ANALYZE")

    def test_statement_is_checked_again_after_a_change_of_the_schema(self) -> None:
        self.assert_refused(FROM_HARMLESS, *MAKE_HARMFUL, FROM_HARMLESS)
        self.apply(FROM_HARMLESS)
        self.apply_entry(*((each, 0) for each in MAKE_HARMFUL))
        self.assert_refused(FROM_HARMLESS)

    def test_statement_is_checked_again_after_a_change_of_the_schema_is_undone(self) -> None:
        def fail(db: Database) -> None:
            for sql in (*MAKE_HARMLESS, FROM_BLOCKS):
                db.execute(sql)
            raise ZeroDivisionError

        self.assert_refused("SAVEPOINT s", *MAKE_HARMLESS, FROM_BLOCKS, "ROLLBACK TO s", FROM_BLOCKS)

        self.assertIsNone(self.evaluate(*MAKE_HARMLESS, FROM_BLOCKS)[1].error)  # its entry is never applied
        self.assert_refused(FROM_BLOCKS)

        batch = [evaluate(self.machine, self.draft, each) for each in (fail, lambda db: db.execute(FROM_BLOCKS))]
        self.draft.end_batch()
        self.assertEqual([type(each.error) for each in batch], [ZeroDivisionError, sqlite3.NotSupportedError])

    def test_statement_is_explained_only_once(self) -> None:
        with mock.patch.object(_shadow_tables, "_pages_read", wraps=_shadow_tables._pages_read) as explain:
            for _ in range(3):
                self.apply(FROM_HARMLESS, FROM_HARMLESS)
        self.assertEqual(explain.call_count, 1)

    def test_member_applies_such_a_write_from_the_log(self) -> None:
        self.apply_entry(("INSERT INTO t SELECT id, c0 FROM f_content", 1))
        self.assertEqual(self.select(), [(1, "first")])
