"""Tests for the state machine of a ``ReplicatedDatabase``, without a node."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sqlite3
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from itertools import count, pairwise
from operator import methodcaller
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import apsw
import pytest
from twisted.internet.defer import CancelledError, Deferred, execute, succeed

from tests.contrib.kits.storage.sqlite import HeldExecutor, apply, damage_index, fill_disk, other_library, start_query
from zlayer_consensus import ConfigError, DomainError, Overloaded
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated._records import join_changes
from zlayer_consensus.contrib.replicated.sqlite import Database, _contents, _jobs, _workspace
from zlayer_consensus.contrib.replicated.sqlite._changes import Section, StatementEncoder
from zlayer_consensus.contrib.replicated.sqlite._connections import Reader
from zlayer_consensus.contrib.replicated.sqlite._console import run_sql
from zlayer_consensus.errors import RequestRefused, StorageFull
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

from ._cases import MachineTestCase, rows

LARGEST = 2**63 - 1
USERS = "CREATE TABLE users (mail TEXT); CREATE UNIQUE INDEX by_mail ON users (lower(mail));"


class CommandTests(MachineTestCase):
    def test_domain_error_rolls_back_the_changes_of_the_command(self) -> None:
        def refuse(db: Database) -> None:
            db.executescript("INSERT INTO t VALUES (1, 'a;b'); INSERT INTO t VALUES (2, 2) -- no commit;")
            self.assertEqual(rows(db), [(1, "a;b"), (2, 2)])
            raise DomainError("no")

        self.assertEqual(self.assertRaises(DomainError, self.apply, refuse).reason, "no")
        self.assertEqual(self.select(), [])

    def test_constraint_violation_rolls_back_and_raises_domain_error(self) -> None:
        inserts = [f"INSERT {conflict} INTO t (id) VALUES (2), (1)" for conflict in ("", "OR ROLLBACK", "OR FAIL")]
        for statement in (*inserts, "INSERT INTO child VALUES (9)"):
            error = self.assertRaises(DomainError, self.apply, "INSERT INTO t (id) VALUES (1)", statement)
            self.assertEqual((error.reason, self.select()), ("constraint", []))

    def test_row_with_the_maximum_rowid_is_refused(self) -> None:
        """After that row, SQLite would pick random rowids, or report a full disk with AUTOINCREMENT (J-113)."""
        self.apply("CREATE TABLE auto (id INTEGER PRIMARY KEY AUTOINCREMENT, value)", "ALTER TABLE t RENAME TO old")
        self.apply("CREATE TABLE t (id INTEGER PRIMARY KEY, value)", "CREATE TABLE k (id PRIMARY KEY) WITHOUT ROWID")
        restored = self.make()
        self.successResultOf(restore_snapshot(restored, list(self.machine.snapshot())))
        for self.machine in (self.machine, restored):  # noqa: B020
            self.apply(f"INSERT INTO k VALUES ({LARGEST})")
            for table in ("auto", "old", "t"):
                self.apply(f"INSERT INTO {table} VALUES ({LARGEST - 1}, 0)")
                for statement in ("INSERT OR IGNORE INTO {} (value) VALUES (1), (2)", "UPDATE {} SET id = id + 1"):
                    error = self.assertRaises(DomainError, self.apply, statement.format(table))
                    self.assertIn("rowid", str(error))

    def test_maximum_rowid_is_refused_whatever_the_columns_are_called(self) -> None:
        self.apply("CREATE TABLE u (id INTEGER PRIMARY KEY, _rowid_, rowid, oid)")
        self.assertEqual(self.refusal(f"INSERT INTO u VALUES ({LARGEST}, 1, 1, 1)"), "constraint")
        self.assert_usable()

    def test_used_up_autoincrement_is_a_broken_constraint_and_not_a_full_disk(self) -> None:
        self.apply("CREATE TABLE u (id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE)")
        values = f"(NULL, 'ann'), ({LARGEST}, 'ann'), (NULL, 'eve')"
        self.assertEqual(self.refusal(f"INSERT OR IGNORE INTO u VALUES {values}"), "constraint")
        self.assertEqual(self.apply("INSERT INTO u (name) VALUES ('eve') RETURNING id"), [(1,)])

    def test_keywords_of_date_functions_as_values_refuse_the_command(self) -> None:
        self.apply("CREATE TABLE u (due CHECK (date(due) IS NOT NULL))", "CREATE INDEX i ON t (date(value))")
        for value in ("UTC", "localtime", "soon"):
            self.assertEqual(self.refusal(f"INSERT INTO u VALUES ('{value}')"), "constraint")
        for sql in ("INSERT INTO u VALUES ('now')", "INSERT INTO t VALUES (1, 'now')"):
            self.assertEqual(self.refusal(sql), "invalid_value")
        self.apply("INSERT INTO u VALUES ('2026-01-01')", "INSERT INTO t VALUES (1, '2026-01-01')")
        self.assert_usable()

    def test_value_that_sqlite_cannot_use_refuses_the_command(self) -> None:
        cases: list[tuple[str, object]] = [
            ("?", LARGEST + 1),
            ("?", "\ud800"),
            ("?", [1]),
            ("abs(?)", -LARGEST - 1),
            ("json(?)", "{"),
            ("json_extract('{}', ?)", "path"),
            ("zeroblob(?)", 1 << 40),
            ("randomblob(?)", 1 << 40),
            ("'a' LIKE 'a' ESCAPE ?", "long"),
            ("'a' LIKE ?", "a" * 60_000),
            ("date('now', ?)", "localtime"),
            ("CAST(? AS TEXT)", b"\xff"),
            ("ntile(?) OVER ()", 0),
        ]
        for sql, value in cases:
            with self.subTest(sql):
                command = partial(lambda sql, value, db: db.execute(f"SELECT {sql}", [value]), sql, value)
                self.assertEqual(self.refusal(command), "invalid_value")

    def test_more_parameters_than_sqlite_allows_refuse_the_command(self) -> None:
        values = [1] * 250_001
        sql = f"SELECT 1 IN ({','.join('?' * len(values))})"
        self.assertEqual(self.refusal(lambda db: db.execute(sql, values)), "invalid_value")

    def test_wrong_statement_raises_the_exception_of_sqlite3(self) -> None:
        for sql, kind in (
            ("SELECT missing FROM t", sqlite3.OperationalError),
            ("SELECT ?", sqlite3.ProgrammingError),
            ("SELECT 1; SELECT 2", sqlite3.ProgrammingError),
        ):
            self.assertIs(type(self.assertRaises(sqlite3.Error, self.apply, sql)), kind)

    def test_rowcount_and_lastrowid_describe_only_their_own_statement(self) -> None:
        upsert = "INSERT INTO t VALUES ({}, 0) ON CONFLICT DO UPDATE SET value = 1"
        self.apply("CREATE TRIGGER copy AFTER INSERT ON t BEGIN INSERT INTO child (rowid) VALUES (new.id + 50); END")
        for sql, expected in (
            ("INSERT INTO t (id) VALUES (4), (5)", (2, 5)),
            (upsert.format(4), (1, None)),
            (upsert.format(6), (1, 6)),
            ("INSERT OR IGNORE INTO t (id) VALUES (4)", (0, None)),
            ("/* a */ WITH a(n) AS (SELECT 4), b AS (SELECT 1) UPDATE t SET value = 2 WHERE id IN a", (1, None)),
            ("WITH a AS (SELECT 9) UPDATE t SET value = 2 WHERE id IN a", (0, None)),
            ("WITH a AS (SELECT 9) SELECT * FROM a", (-1, None)),
            ("CREATE TABLE u AS SELECT * FROM t", (-1, None)),
            ("DELETE FROM t", (3, None)),
        ):
            result = self.apply(partial(lambda sql, db: db.execute(sql), sql))
            self.assertEqual((result.rowcount, result.lastrowid), expected, sql)

    def test_harmful_schemas_are_refused(self) -> None:
        for sql in ('CREATE INDEX i ON t ("b")', "CREATE TABLE u (a CHECK (changes(1)))", 'SELECT "b" FROM t'):
            self.assertRaises(sqlite3.DatabaseError, self.apply, sql)
        self.apply("ALTER TABLE t ADD b DEFAULT 1")
        self.assertEqual(self.apply("SELECT * FROM sqlite_temp_master"), [])
        self.assert_usable()

    def test_index_or_column_that_builds_json_is_refused_but_a_default_is_not(self) -> None:
        """SQLite would compute another value for the index than from the stored row, and call that damage."""
        for sql in ("CREATE INDEX i ON t (json_array(value))", "ALTER TABLE t ADD c AS (json_quote(value))"):
            self.assertRaises(sqlite3.NotSupportedError, self.apply, sql)
        self.apply("CREATE TABLE u (a DEFAULT (json_array()))", "CREATE INDEX i ON t (value ->> 'a')")

    def test_column_that_would_change_the_meaning_of_a_definition_is_refused(self) -> None:
        """The index would no longer match its table, and the next snapshot would call that damage."""
        self.apply(
            "CREATE TABLE u (a, b, c AS (false))",
            "CREATE INDEX by_c ON u (c)",
            "CREATE INDEX some ON u (a) WHERE TRUE AND oid > 0",
            'CREATE TABLE "v\'s" (a, "true")',
            'CREATE INDEX other ON "v\'s" (a) WHERE true',
            "INSERT INTO u VALUES (1, 0)",
        )
        for sql in (
            'ALTER TABLE u ADD COLUMN "true"',
            "ALTER TABLE main.U ADD 'False' DEFAULT 1",
            "ALTER TABLE u RENAME COLUMN b TO oid",
            "ALTER TABLE u RENAME b TO [true]",
            "ALTER TABLE 'v''s' DROP COLUMN true",
        ):
            self.assertRaises(sqlite3.NotSupportedError, self.apply, sql)
        self.apply("ALTER TABLE t ADD false DEFAULT true", "ALTER TABLE t DROP false", "ALTER TABLE u RENAME TO oid")
        self.assert_usable()

    def test_byte_order_mark_is_white_space_as_it_is_for_sqlite(self) -> None:
        """Some editors put one at the start of a file."""
        self.apply("CREATE TABLE u (a)", "CREATE INDEX some ON u (a) WHERE true", "INSERT INTO u VALUES (1)")
        for sql in ('\ufeffALTER TABLE u ADD "true"', "ALTER TABLE u ADD \ufefftrue"):
            self.assertRaises(sqlite3.NotSupportedError, self.apply, sql)
        two = 'CREATE TRIGGER g DELETE ON u BEGIN SELECT 1; \ufeffEND; ALTER TABLE u ADD "true"'
        self.assertRaises(sqlite3.ProgrammingError, self.apply, two)
        self.assertEqual(self.apply(lambda db: db.execute("\ufeffDELETE FROM u").rowcount), 1)
        self.assert_usable()

    def test_table_with_the_most_columns_can_be_hashed(self) -> None:
        self.apply(f"CREATE TABLE u ({', '.join(f'c{n}' for n in range(2000))})", "INSERT INTO u DEFAULT VALUES")
        before = self.successResultOf(self.machine.state_digest())
        self.apply("UPDATE u SET c1999 = 1")
        self.assertNotEqual(self.successResultOf(self.machine.state_digest()), before)

    @pytest.mark.slow
    def test_temporary_files_of_a_command_are_in_the_working_directory(self) -> None:
        self.apply("INSERT INTO t VALUES (1, zeroblob(20000000))")

        def copy(db: Database) -> list[str]:
            db.execute("INSERT INTO t SELECT id + 1, value FROM t")
            db.execute("SAVEPOINT s")
            db.execute("UPDATE t SET value = randomblob(20000000)")
            return [str(path.resolve()) for path in Path("/proc/self/fd").glob("*")]

        if not any(Path("/proc/self/fd").glob("*")):
            self.skipTest("needs /proc")
        deleted = [path for path in self.apply(copy) if "etilqs" in path or path.endswith(".tmp (deleted)")]
        self.assertEqual({os.path.dirname(path) for path in deleted}, {os.path.realpath(self.machine._directory)})

    def test_invalid_parameter_gives_same_error_whether_or_not_statement_is_cached(self) -> None:
        def bind_after_an_error(value: object, db: Database) -> str:
            with contextlib.suppress(sqlite3.IntegrityError):
                db.execute("INSERT INTO t VALUES (1, 1), (1, 1)")
            return repr(self.failureResultOf(execute(db.execute, "SELECT ?", [value])).value)

        values: list[object] = [LARGEST + 1, [], "\ud800"]
        for value in values:
            self.machine = self.make()
            command = partial(bind_after_an_error, value)
            self.assertEqual(self.apply(command), self.apply(command))

    def test_command_cannot_continue_after_sqlite_has_rolled_back(self) -> None:
        def persist(db: Database) -> None:
            for statement in ("INSERT OR ROLLBACK INTO t (id) VALUES (1), (1)", "INSERT INTO t (id) VALUES (2)"):
                with contextlib.suppress(sqlite3.Error):
                    db.execute(statement)

        self.assertRaises(DomainError, self.apply, persist)
        self.assertEqual(self.select(), [])

    def test_storage_full_is_raised_even_if_the_method_catches_the_error(self) -> None:
        """Only the leader's disk may be full, so the other members could not repeat the failure."""

        def hide(db: Database) -> None:
            fill_disk(db)
            with contextlib.suppress(Exception):
                db.execute("INSERT INTO t VALUES (1, zeroblob(100000))")

        def refuse(db: Database) -> None:
            hide(db)
            raise DomainError("no")

        for command in (hide, refuse):
            self.machine = self.make()
            self.assertRaises(StorageFull, self.apply, command)

    def test_unread_rows_do_not_prevent_the_commit(self) -> None:
        result = self.apply(lambda db: db.execute("INSERT INTO t (id) VALUES (1), (2) RETURNING id"))
        self.assertEqual((result.columns, result.rowcount, result.fetchone()), (["id"], 2, (1,)))
        self.assertEqual(len(self.select()), 2)

    def test_database_cannot_be_changed_after_the_method_has_returned(self) -> None:
        self.assertRaises(sqlite3.ProgrammingError, self.apply(lambda db: db).execute, "DELETE FROM t")

    def test_sql_time_functions_return_the_time_of_the_command(self) -> None:
        for sql, expected in (
            ("CURRENT_TIMESTAMP", "2023-11-14 22:13:20"),
            ("CURRENT_DATE || CURRENT_TIME", "2023-11-1422:13:20"),
            ("datetime('NOW', '+1 day')", "2023-11-15 22:13:20"),
            ("date(CAST('now' AS BLOB)) || date('now' || char(0))", "2023-11-14" * 2),
            ("strftime('%s') || strftime('now')", "1700000000now"),
            ("date('2020-02-28', '+1 day')", "2020-02-29"),
        ):
            self.assertEqual(self.apply(f"SELECT {sql}"), [(expected,)])

    def test_sql_random_functions_are_deterministic_per_command(self) -> None:
        sql = "SELECT random(), random(), randomblob(9)"
        [first], [again], [other] = (self.apply(sql, index=index) for index in (2, 2, 3))
        self.assertEqual((first, len(first[2]), len({*first, *other})), (again, 9, 6))

    def test_function_that_is_not_known_to_be_deterministic_fails_a_command_that_catches_the_error(self) -> None:
        def caught(sql: str, db: Database) -> None:
            with contextlib.suppress(sqlite3.Error):
                db.execute(sql)

        self.machine._writer.run("CREATE TABLE d (a, b DEFAULT (fts5_locale('a', 'b')))")
        for sql in (
            "INSERT INTO t SELECT 1, fts5_locale('a', 'b')",
            "INSERT INTO t SELECT 1, FTS5_INSTTOKEN('a')",
            "INSERT INTO d (a) VALUES (1)",
        ):
            error = self.assertRaises(sqlite3.NotSupportedError, self.apply, partial(caught, sql))
            self.assertRegex(str(error), r"fts5_\w+\(\) is not allowed")

    def test_entry_of_an_earlier_version_is_applied_although_its_function_is_no_longer_allowed(self) -> None:
        changes = StatementEncoder()
        changes.start(Section(2, 0))
        changes.add("INSERT INTO t VALUES (1, geopoly_area('[[0,0],[2,0],[0,2],[0,0]]'))", [], 1, 1, "")
        self.successResultOf(apply(self.machine, Evaluation(changes=join_changes({}, changes.encode()))))
        self.assertEqual(self.select(), [(1, 2.0)])

    def test_sql_that_could_differ_between_members_is_refused(self) -> None:
        self.machine._writer.run("CREATE TABLE d (a, b DEFAULT (changes()))")  # older libraries accept this
        for sql in (
            "SELECT last_insert_rowid()",
            "SELECT sqlite_version()",
            "SELECT fts3_tokenizer('simple')",
            "SELECT load_extension('any')",
            "CREATE TEMP TABLE u (id)",
            "CREATE TABLE temp.u (id)",
            "CREATE TEMP VIEW u AS SELECT 1",
            "CREATE TEMP TRIGGER u AFTER INSERT ON t BEGIN SELECT 1; END",
            "CREATE TRIGGER temp.u AFTER INSERT ON t BEGIN SELECT 1; END",
            "CREATE VIRTUAL TABLE u USING fts5(a)",
            "PRAGMA user_version = 7",
            "SELECT * FROM pragma_page_count",
            "ATTACH ':memory:' AS other",
            "ANALYZE",
            "COMMIT",
            "ROLLBACK",
        ):
            with self.subTest(sql):
                self.assertIn("not allowed", str(self.assertRaises(sqlite3.NotSupportedError, self.apply, sql)))
        self.assertRaisesRegex((DomainError, sqlite3.Error), "not allowed", self.apply, "INSERT INTO d (a) VALUES (1)")
        for sql in ("SELECT datetime('now', 'localtime')", "SELECT time(0, 'UTC')"):
            self.assertIn("not allowed", str(self.assertRaises(DomainError, self.apply, sql)))
        for sql in ("CREATE INDEX i ON t (date(value, '+1 day'))", "SELECT * FROM dbstat"):
            self.assertRaises(sqlite3.OperationalError, self.apply, sql)

    def test_savepoints_json_and_schema_pragmas_are_allowed(self) -> None:
        self.apply("SAVEPOINT s", "INSERT INTO t (id) VALUES (1)", "ROLLBACK TO s", "RELEASE s")
        self.apply("INSERT INTO t SELECT value, name FROM json_each('[5]'), pragma_table_info('child')")
        self.assertEqual(self.select(), [(5, "parent")])


class ReadTests(MachineTestCase):
    def test_reads_cannot_write(self) -> None:
        for sql in ("DROP TABLE child", "PRAGMA query_only = OFF", "BEGIN", "SAVEPOINT s", "VACUUM INTO 'copy'"):
            self.assertRaises(sqlite3.DatabaseError, self.select, sql)
            self.failureResultOf(start_query(self.machine, methodcaller("execute", sql)), sqlite3.Error)

    def test_reads_cannot_call_functions_that_can_crash_the_process(self) -> None:
        sql = "SELECT fts3_tokenizer('simple', ?)"
        self.assertRaises(sqlite3.NotSupportedError, self.machine.read, lambda it: it.db.execute(sql, [bytes(8)]))
        query = start_query(self.machine, lambda db: db.execute(sql, [bytes(8)]))
        self.failureResultOf(query, sqlite3.NotSupportedError)

    def test_unread_rows_do_not_make_later_reads_stale(self) -> None:
        self.apply("INSERT INTO t (id) VALUES (1), (2), (3)")
        unread: list[Any] = []
        self.machine.read(lambda instance: unread.append(instance.db.execute("SELECT * FROM t")))
        self.apply("DELETE FROM t")
        self.assertEqual((self.select(), len(unread[0].fetchall())), ([], 3))

    def test_query_digest_and_snapshot_see_the_state_at_their_start(self) -> None:
        expected = self.successResultOf(self.machine.state_digest())
        other, threads = self.machine, HeldExecutor()
        self.machine = self.make(threads)
        self.machine._jobs._query_threads = [threads]
        self.connect_queries()
        read, digest = start_query(self.machine, rows), self.machine.state_digest()
        snapshot = self.machine.snapshot()
        self.assertIsInstance(next(snapshot), Deferred)
        self.apply("INSERT INTO t VALUES (1, 1)")
        threads.release()
        self.successResultOf(restore_snapshot(other, snapshot))
        self.assertEqual(
            (self.successResultOf(read), self.successResultOf(digest), self.select(machine=other)), ([], expected, [])
        )
        self.assertEqual(len(self.files()), 1)

    def test_cancelled_query_runs_no_further_statement(self) -> None:
        threads, found = HeldExecutor(), []
        query = start_query(self.make(threads), lambda db: found.append(db.execute("SELECT 1")))
        query.cancel()
        threads.release()
        self.failureResultOf(query, CancelledError)
        self.assertEqual(found, [])


class QueryConnectionTests(MachineTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.apply("INSERT INTO t (id) VALUES (1), (2), (3)")
        self.opened: list[Any] = []
        self.patch(apsw, "connection_hooks", [self.opened.append])

    def test_queries_share_a_connection_and_see_new_rows_and_columns(self) -> None:
        self.assertEqual(self.successResultOf(start_query(self.machine, lambda db: rows(db)[0])), (1, None))
        self.failureResultOf(start_query(self.machine, methodcaller("execute", "SELECT nothing")), sqlite3.Error)
        self.apply("DELETE FROM t WHERE id > 1", "ALTER TABLE t ADD other DEFAULT 5")
        self.opened.clear()
        found = self.successResultOf(
            start_query(self.machine, lambda db: list(db.execute("SELECT * FROM t").into(dict)))
        )
        self.assertEqual((found, self.opened), ([{"id": 1, "value": None, "other": 5}], []))

    def test_connection_is_opened_in_a_thread_and_again_if_a_snapshot_was_restored_meanwhile(self) -> None:
        empty, thread = list(self.make().snapshot()), HeldExecutor()
        self.machine._jobs._query_threads = [thread]
        self.opened.clear()
        query = start_query(self.machine, rows)
        self.assertEqual(self.opened, [])
        self.successResultOf(restore_snapshot(self.machine, empty))
        thread.release()
        self.assertEqual(self.successResultOf(query), [])

    def test_query_after_a_restore_sees_the_new_database(self) -> None:
        self.successResultOf(start_query(self.machine, rows))
        self.successResultOf(restore_snapshot(self.machine, list(self.make().snapshot())))
        self.assertRaises(apsw.ConnectionClosedError, self.opened[0].execute, "SELECT 1")
        self.assertEqual(self.successResultOf(start_query(self.machine, rows)), [])

    def test_query_fails_if_its_connection_cannot_be_opened(self) -> None:
        os.remove(self.machine._reader.path)
        self.failureResultOf(start_query(self.machine, rows), sqlite3.OperationalError)

    def test_what_a_query_has_kept_does_not_affect_later_ones(self) -> None:
        unread = self.successResultOf(start_query(self.machine, methodcaller("execute", "SELECT * FROM t")))
        db = self.successResultOf(start_query(self.machine, lambda db: db))
        self.assertRaises(sqlite3.ProgrammingError, db.execute, "SELECT * FROM t")
        self.apply("DELETE FROM t")
        self.assertEqual(self.successResultOf(start_query(self.machine, rows)), [])
        self.assertRaises(sqlite3.Error, unread.fetchall)


class ConsoleTests(MachineTestCase):
    """The SQL of an operator."""

    LONG = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) "
    WIDE = "SELECT " + ", ".join(["zeroblob(60000000)"] * 8)

    def read(self, sql: str) -> Deferred[Any]:
        return start_query(self.machine, lambda db: json.loads(run_sql(db, sql, may_write=False)))

    def write(self, sql: str) -> Any:
        return self.apply(lambda db: json.loads(run_sql(db, sql, may_write=True)))

    @contextlib.contextmanager
    def little_memory(self) -> Iterator[None]:
        tracemalloc.start()
        try:
            yield
            self.assertLess(tracemalloc.get_traced_memory()[1], 10 << 20)
        finally:
            tracemalloc.stop()

    @pytest.mark.slow
    def test_write_keeps_only_the_rows_that_it_shows_and_changes_all(self) -> None:
        with self.little_memory():
            selected = self.write(f"{self.LONG} SELECT zeroblob(200000) FROM n")
            inserted = self.write(f"{self.LONG} INSERT INTO t (id) SELECT i FROM n RETURNING zeroblob(200000)")
        self.assertEqual([(len(each["rows"]), each["more"]) for each in (selected, inserted)], [(2, True)] * 2)
        self.assertEqual((inserted["changed"], len(self.select())), (200, 200))

    def test_wide_row_is_refused_before_it_is_in_memory(self) -> None:
        with self.little_memory():
            self.assertEqual(self.failureResultOf(self.read(self.WIDE), DomainError).value.reason, "invalid_sql")
            self.assertEqual(self.assertRaises(DomainError, self.write, self.WIDE).reason, "invalid_sql")

    def test_methods_of_the_application_do_not_get_these_limits(self) -> None:
        wide, large = "SELECT " + ", ".join(["1"] * 1000), "SELECT length(randomblob(1000000))"
        self.successResultOf(self.read(wide))
        self.successResultOf(start_query(self.machine, lambda db: db.execute(large).fetchall()))
        self.write(wide)
        self.assertEqual(len(self.apply(large, f"{self.LONG} SELECT zeroblob(10000) FROM n")), 200)


class QueryThreadTests(MachineTestCase):
    """Each thread for queries is held until the test releases it. Limits of the WAL are an eighth of the real ones."""

    UNIT = (1 << 20) // 8

    def setUp(self) -> None:
        for limit in ("CHECKPOINT_PAGES", "_WAIT_BYTES", "_INLINE_BYTES", "_KEPT_BYTES"):
            self.patch(_jobs, limit, getattr(_jobs, limit) // 8)
        for module in (_workspace, _contents):
            self.patch(module, "_SPARE_BYTES", module._SPARE_BYTES // 8)
        super().setUp()
        self.threads = self.machine._jobs._query_threads = [HeldExecutor() for _ in range(4)]
        self.connect_queries()
        self.wal = Path(f"{self.machine._reader.path}-wal")
        self.patch(shutil, "disk_usage", lambda path: SimpleNamespace(free=200 * self.UNIT - self.wal.stat().st_size))

    def write(self, units: int) -> None:
        for _ in range(units):
            self.apply(f"REPLACE INTO t VALUES (1, zeroblob({self.UNIT}))", "UPDATE t SET value = value || 1")

    def test_query_beyond_1024_concurrent_queries_is_refused_as_overloaded(self) -> None:
        queries = [start_query(self.machine, bool).addErrback(lambda _: None) for _ in range(1024)]
        self.assertRaises(Overloaded, start_query, self.machine, bool)
        queries[-1].cancel()
        _ = start_query(self.machine, bool).addErrback(lambda _: None)

    def test_waiting_query_takes_the_first_thread_that_becomes_free(self) -> None:
        queries = [start_query(self.machine, bool) for _ in range(12)]
        self.threads[2].release()
        self.assertEqual([number for number, each in enumerate(queries) if not each.called], [0, 1, 3])
        for thread in self.threads:
            thread.release()

    def test_new_queries_wait_while_the_wal_is_long_and_its_space_comes_back(self) -> None:
        first = start_query(self.machine, bool)
        self.write(25)
        self.threads[1].release()
        second = start_query(self.machine, bool)
        self.assertNoResult(second)
        self.threads[0].release()
        self.assertEqual([self.successResultOf(each) for each in (first, second)], [True, True])
        self.write(1)
        self.assertLessEqual(self.wal.stat().st_size, 16 * self.UNIT)

    @pytest.mark.slow
    def test_query_is_interrupted_before_the_wal_fills_the_disk(self) -> None:
        query = start_query(self.machine, rows)
        self.write(70)
        self.assertEqual(self.failureResultOf(query, RequestRefused).value.reason, "query_interrupted")

    @pytest.mark.slow
    def test_large_commands_do_not_outrun_the_checkpoints(self) -> None:
        """Those in the thread achieve nothing here, as if commands wrote faster than it copies."""
        writer, thread = self.machine._writer, HeldExecutor()
        self.machine._jobs._checkpoints = thread
        self.patch(_jobs, "checkpoint", lambda db, *mode: _contents.checkpoint(db, *mode) if db is writer else (0, 0))
        for number in range(20):
            value = f"zeroblob({9 * self.UNIT}) || {number}"
            self.apply(f"REPLACE INTO t VALUES (1, {value})", "UPDATE t SET value = 1 || value")
            thread.release()
            thread.held = True
        self.assertLess(self.wal.stat().st_size, 40 * self.UNIT)

    @pytest.mark.slow
    def test_interrupted_query_that_is_busy_outside_sqlite_lets_the_wal_start_over(self) -> None:
        def busy(db: Database) -> None:
            unread = db.execute("SELECT 1 UNION SELECT 2")
            self.write(150)
            self.assertLess(self.wal.stat().st_size, 100 * self.UNIT)
            errors.append(self.assertRaises(sqlite3.OperationalError, unread.fetchall))

        errors: list[Exception] = []
        query = start_query(self.machine, busy)
        self.threads[0].release()
        self.assertEqual((self.failureResultOf(query).type, len(errors)), (RequestRefused, 1))

    def test_close_does_not_wait_for_a_query_that_has_outlasted_its_timeout(self) -> None:
        start_query(self.machine, bool).addErrback(lambda _: None).cancel()
        self.patch(self.threads[0], "stop", Deferred)
        self.successResultOf(self.machine._jobs.close())
        self.patch(self.threads[0], "stop", lambda: succeed(None))

    def test_wal_starts_over_while_the_copy_for_a_snapshot_is_checked(self) -> None:
        def check(_copy: Reader, **_: object) -> str:
            self.write(70)
            sizes.append(self.wal.stat().st_size)
            return ""

        sizes: list[int] = []
        self.patch(_contents, "damage_in", check)
        list(self.machine.snapshot())
        self.assertLess(sizes[0], 20 * self.UNIT)

    @pytest.mark.slow
    def test_query_gives_way_to_the_wal_while_the_copy_for_a_snapshot_is_checked(self) -> None:
        query = start_query(self.machine, rows)
        self.patch(_contents, "damage_in", lambda _copy, **_: self.write(70))
        list(self.machine.snapshot())
        self.assertEqual(self.failureResultOf(query, RequestRefused).value.reason, "query_interrupted")

    def test_digest_does_not_give_way_to_the_wal(self) -> None:
        expected = self.successResultOf(self.machine.state_digest())
        thread = self.machine._digests = HeldExecutor()
        digest = self.machine.state_digest()
        self.write(70)
        thread.release()
        self.assertEqual(self.successResultOf(digest), expected)


class DigestPauseTests(MachineTestCase):
    def pauses_beside(self, *commands: str) -> int:
        """Return how often the digest of a database of 20 MB pauses, if these commands are applied meanwhile."""
        for key in range(40):
            self.apply(f"INSERT INTO t VALUES ({key}, zeroblob(500000))")
        expected = self.successResultOf(self.machine.state_digest())
        pauses: list[float] = []
        self.patch(_contents, "time", SimpleNamespace(monotonic=partial(next, count()), sleep=pauses.append))
        thread = self.machine._digests = HeldExecutor()
        digest = self.machine.state_digest()
        for command in commands:
            self.apply(command)
        thread.release()
        self.assertEqual(self.successResultOf(digest), expected)
        return len(pauses)

    @pytest.mark.slow
    def test_digest_pauses_for_commands(self) -> None:
        self.assertGreaterEqual(self.pauses_beside("INSERT INTO t VALUES (100, 1)"), 40)

    @pytest.mark.slow
    def test_digest_does_not_pause_without_commands(self) -> None:
        """A node that starts waits for such a digest."""
        self.assertEqual(self.pauses_beside(), 0)

    @pytest.mark.slow
    def test_digest_does_not_pause_if_the_wal_is_long(self) -> None:
        commands = [f"INSERT INTO t VALUES ({key}, zeroblob(500000))" for key in range(100, 112)]
        self.assertEqual(self.pauses_beside(*commands), 0)


class ClosingTests(MachineTestCase):
    """Copying a long WAL into a database that is about to be deleted would make the node stop late, with an error."""

    def setUp(self) -> None:
        super().setUp()
        self.apply("INSERT INTO t VALUES (1, zeroblob(1000000))")
        self.database = self.mktemp()
        os.link(self.machine._reader.path, self.database)

    def assert_no_checkpoint(self) -> None:
        self.assertLess(os.path.getsize(self.database), 1_000_000)

    def test_close_does_not_start_a_checkpoint(self) -> None:
        self.successResultOf(self.machine.close())
        self.assert_no_checkpoint()

    def test_restore_does_not_checkpoint_the_replaced_database(self) -> None:
        self.successResultOf(restore_snapshot(self.machine, list(self.make().snapshot())))
        self.assert_no_checkpoint()

    def test_close_interrupts_a_checkpoint_in_another_thread(self) -> None:
        thread = self.machine._jobs._checkpoints = HeldExecutor()
        self.patch(_jobs, "_INLINE_BYTES", 0)
        self.apply("INSERT INTO t VALUES (2, zeroblob(10000000))")
        self.assertTrue(thread.calls)
        self.successResultOf(self.machine.close())
        self.assert_no_checkpoint()


class OtherLibraryTests(MachineTestCase):
    def written_with(self, lower: Any, *mails: str) -> list[bytes]:
        path = self.mktemp()
        with contextlib.closing(other_library(path, lower)) as other:
            other.execute(f"{USERS} CREATE TABLE zconsensus_records (key PRIMARY KEY, value)")
            other.executemany("INSERT INTO users VALUES (?)", zip(mails))
        return [Path(path).read_bytes()]

    def test_indexes_that_another_library_has_computed_are_rebuilt(self) -> None:
        self.successResultOf(restore_snapshot(self.machine, self.written_with(str.lower, "Émile@x")))
        self.assertEqual(self.apply("SELECT * FROM users WHERE lower(mail) = lower('Émile@X')"), [("Émile@x",)])
        self.assertEqual(self.refusal("INSERT INTO users VALUES ('Émile@X')"), "constraint")

    def test_unique_index_that_no_longer_holds_is_named_by_restore(self) -> None:
        chunks = self.written_with(str, "ann", "Ann")
        self.apply("INSERT INTO t VALUES (1, 1)")
        failure = self.failureResultOf(restore_snapshot(self.machine, chunks), ConfigError)
        self.assertIn("index by_mail", failure.getErrorMessage())
        self.assertEqual((self.select(), len(self.files())), ([(1, 1)], 1))


class SnapshotTests(MachineTestCase):
    def test_damaged_index_does_not_become_a_snapshot(self) -> None:
        self.apply("INSERT INTO t VALUES (1, 'needle')", "CREATE INDEX i ON t (value)")
        self.machine._writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        damage_index(self.machine._writer.path, b"needle", b"noodle")
        with self.assertRaisesRegex(sqlite3.DatabaseError, "damaged.*index i"):
            list(self.machine.snapshot())

    def test_row_that_this_library_would_not_accept_does_not_prevent_a_snapshot(self) -> None:
        self.apply("CREATE TABLE u (a CHECK (a > 0))")
        for sql in ("PRAGMA ignore_check_constraints = ON", "INSERT INTO u VALUES (0)"):
            self.machine._writer.run(sql)
        self.assert_usable()

    def test_foreign_keys_are_enforced_after_a_snapshot_is_loaded(self) -> None:
        self.successResultOf(restore_snapshot(self.machine, list(self.machine.snapshot())))
        self.assertEqual(self.refusal("INSERT INTO child VALUES (9)"), "constraint")

    def test_abandoned_snapshot_leaves_no_file(self) -> None:
        threads = HeldExecutor()
        self.machine = self.make(threads)
        self.machine.snapshot().close()
        threads.release()
        self.assertEqual(len(self.files()), 1)

    def test_snapshot_is_refused_if_its_copy_would_fill_the_disk(self) -> None:
        self.patch(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20))
        self.assertRaises(StorageFull, list, self.machine.snapshot())

    @pytest.mark.slow
    def test_copy_for_a_snapshot_is_synced_while_it_grows(self) -> None:
        """With gigabytes to write back at once, the kernel delays the log, and commands time out."""
        self.apply("INSERT INTO t VALUES (1, zeroblob(40000000))")
        sizes: list[int] = []
        self.patch(_contents, "sync_data", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
        total = sum(map(len, self.machine.snapshot()))
        unsynced = [later - earlier for earlier, later in pairwise([0, *sizes, total])]
        self.assertLess(max(unsynced), 20_000_000)

    def test_copy_and_check_report_their_progress(self) -> None:
        def step(reader: Reader, original: Any = Reader.step) -> bool:
            seen.append(self.machine.snapshot_progress())
            return bool(original(reader))

        numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30000)"
        self.apply("CREATE INDEX i ON t (value)", f"{numbers} INSERT INTO t SELECT i, i FROM n")
        seen: list[str] = []
        self.patch(_contents, "_SYNC_BYTES", 1 << 17)
        self.patch(Reader, "step", step)
        list(self.machine.snapshot())
        self.assertEqual((len(set(seen)), self.machine.snapshot_progress()), (len(seen), ""))
        for phase in ("copies", "checks"):
            self.assertGreater(sum(each.startswith(phase) for each in seen), 1, phase)

    def test_cache_of_the_check_grows_with_the_database_up_to_a_limit(self) -> None:
        found: list[int] = []
        self.patch(_contents, "damage_in", lambda copy, **_: found.append(copy.run("PRAGMA cache_size")[0][0] // -1024))
        for size in (1 << 20, 600 << 20, 1 << 40):
            with closing(Reader(self.machine._reader.path)) as copy:
                self.patch(_contents, "size_of", lambda _copy, size=size: size)
                _contents.damage_in_copy(copy)
        self.assertEqual(found, [16, 100, 256])

    def test_truncated_snapshot_is_refused(self) -> None:
        data = b"".join(self.machine.snapshot())
        self.failureResultOf(restore_snapshot(self.machine, [data[:-100]]), ValueError, sqlite3.DatabaseError)
        self.assertEqual(len(self.files()), 1)

    def test_running_query_completes_while_a_snapshot_is_restored(self) -> None:
        empty = list(self.machine.snapshot())
        self.apply("INSERT INTO t VALUES (1, 1)")
        threads = HeldExecutor()
        self.machine._jobs._query_threads = [threads]
        self.connect_queries()
        query = start_query(self.machine, rows)
        self.successResultOf(restore_snapshot(self.machine, empty))
        threads.release()
        self.assertEqual((self.successResultOf(query), self.select(), len(self.files())), ([(1, 1)], [], 1))


class DigestTests(MachineTestCase):
    def digest(self, *statements: str) -> Any:
        self.machine = self.make()
        self.apply(*statements)
        return self.successResultOf(self.machine.state_digest())

    @pytest.mark.slow
    def test_digest_differs_if_values_rowids_or_autoincrement_counters_differ(self) -> None:
        values = ("1", "1.0", "'1'", "x'31'", "NULL", "CAST(x'ff' AS TEXT)", "'1' || char(0) || '2'")
        digests = [self.digest(f"INSERT INTO t VALUES (1, {value})") for value in values]
        for n in (1, 2):
            digests += [
                self.digest("CREATE TABLE u (rowid)", f"INSERT INTO u (oid, rowid) VALUES ({n}, 0)"),
                self.digest(
                    "CREATE TABLE u (a, b, PRIMARY KEY (b DESC)) WITHOUT ROWID", f"INSERT INTO u VALUES ({n}, 0)"
                ),
                self.digest(
                    "CREATE TABLE u (id INTEGER PRIMARY KEY AUTOINCREMENT)",
                    f"INSERT INTO u VALUES ({n})",
                    "DELETE FROM u",
                ),
            ]
        self.assertEqual(len(set(digests)), len(digests))

    @pytest.mark.slow
    def test_digest_differs_if_the_schema_differs(self) -> None:
        schemas = (
            "CREATE INDEX i ON t (value)",
            "CREATE UNIQUE INDEX i ON t (value)",
            "CREATE TRIGGER i AFTER INSERT ON t BEGIN SELECT 'a'; END",
            "CREATE TRIGGER i AFTER INSERT ON t BEGIN SELECT 'A'; END",
            "CREATE TABLE i (a)",
            "CREATE TABLE i (a NOT NULL)",
            "CREATE TABLE i (a UNIQUE)",
            'CREATE TABLE i (a "UNIQUE")',
            'CREATE TABLE i (a DEFAULT "new")',
            'CREATE TABLE i (a DEFAULT "NEW")',
        )
        self.assertEqual(len({self.digest(schema) for schema in schemas}), len(schemas))

    def test_digest_does_not_depend_on_free_pages_or_spelling_of_the_schema(self) -> None:
        self.assertEqual(
            self.digest('CREATE TABLE "a""b" (c)', "INSERT INTO t VALUES (1, zeroblob(99999))", "DELETE FROM t"),
            self.digest('create table [a"b]([c])'),
        )
