"""Tests for the state machine of an ``SqliteApplication``, without a node."""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, execute
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ApplyContext, DomainError, Overloaded, StorageFull
from zlayer_consensus.sqlite import Database, SqliteApplication, _machine
from zlayer_consensus.testing import StateMachineContract
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

from ..kits.sqlite import NOW_MS, HeldExecutor, opened, run_statements

TABLES = """
CREATE TABLE t (id INTEGER PRIMARY KEY, value);
CREATE TABLE child (parent REFERENCES t ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);
"""
LARGEST = 2**63 - 1
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"


def call(db: Database, command: Any, context: ApplyContext) -> Any:
    return command(db) if callable(command) else run_statements(db, command, context)


def rows(db: Database) -> list[Any]:
    return db.execute("SELECT * FROM t").fetchall()


class ContractTests(StateMachineContract, SynchronousTestCase):
    def make_machine(self) -> Any:
        return opened(self, SqliteApplication(run_statements, migrations={1: TABLES}, exceptions_are_results=True))

    def commands(self) -> list[Any]:
        insert = "INSERT INTO t VALUES ({}, random()) RETURNING *"
        return [[insert.format(n)] for n in (1, 2, 2, 3)] + [["DELETE FROM t", "nonsense"]]

    def state_of(self, machine: Any) -> Any:
        return rows(machine)


class MachineTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.machine = self.make()

    def make(self, executor: HeldExecutor | None = None, **later: Any) -> Any:
        migrations = {1: TABLES} | {int(name[1:]): migration for name, migration in later.items()}
        return opened(self, SqliteApplication(call, migrations=migrations), executor=executor)

    def apply(self, *command: Any, index: int = 2) -> Any:
        return self.machine.apply(command[0] if callable(command[0]) else command, ApplyContext(index, NOW_MS, 0))

    def files(self) -> list[str]:
        return sorted(name for name in os.listdir(self.machine._directory) if name.endswith(".sqlite"))


class CommandTests(MachineTestCase):
    def test_domain_error_rolls_back_the_changes_of_the_command(self) -> None:
        def refuse(db: Database) -> None:
            db.executescript("INSERT INTO t VALUES (1, 'a;b'); INSERT INTO t VALUES (2, 2) -- no commit;")
            self.assertEqual(rows(db), [(1, "a;b"), (2, 2)])
            raise DomainError("no")

        self.assertEqual(self.assertRaises(DomainError, self.apply, refuse).reason, "no")
        self.assertEqual(rows(self.machine), [])

    def test_constraint_violation_rolls_back_and_raises_domain_error(self) -> None:
        inserts = [f"INSERT {conflict} INTO t (id) VALUES (2), (1)" for conflict in ("", "OR ROLLBACK", "OR FAIL")]
        for statement in (*inserts, "INSERT INTO child VALUES (9)"):
            error = self.assertRaises(DomainError, self.apply, "INSERT INTO t (id) VALUES (1)", statement)
            self.assertEqual((error.reason, rows(self.machine)), ("constraint", []))

    def test_row_with_the_maximum_rowid_is_refused(self) -> None:
        """After that row, SQLite would pick random rowids, or report a full disk with AUTOINCREMENT (J-113)."""
        self.apply("CREATE TABLE auto (id INTEGER PRIMARY KEY AUTOINCREMENT, value)", "ALTER TABLE t RENAME TO old")
        self.apply("CREATE TABLE t (id INTEGER PRIMARY KEY, value)", "CREATE TABLE k (id PRIMARY KEY) WITHOUT ROWID")
        restored = self.make()
        self.successResultOf(restore_snapshot(restored, list(self.machine.snapshot(1))))
        for self.machine in (self.machine, restored):  # noqa: B020
            self.apply(f"INSERT INTO k VALUES ({LARGEST})")
            for table in ("auto", "old", "t"):
                self.apply(f"INSERT INTO {table} VALUES ({LARGEST - 1}, 0)")
                for statement in ("INSERT OR IGNORE INTO {} (value) VALUES (1), (2)", "UPDATE {} SET id = id + 1"):
                    error = self.assertRaises(DomainError, self.apply, statement.format(table))
                    self.assertIn("largest rowid", str(error))

    def test_integer_parameter_that_is_too_large_raises_domain_error(self) -> None:
        error = self.assertRaises(DomainError, self.apply, lambda db: db.execute("SELECT ?", [LARGEST + 1]))
        self.assertIn("too large", str(error))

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
        self.assertEqual(rows(self.machine), [])

    def test_storage_full_is_raised_even_if_apply_catches_the_error(self) -> None:
        """Only one member's disk may be full, so a command that continued could make the members differ."""

        def hide(db: Database) -> None:
            with contextlib.suppress(Exception):
                db.execute("INSERT INTO t VALUES (1, zeroblob(100000))")

        def refuse(db: Database) -> None:
            hide(db)
            raise DomainError("no")

        for command in (hide, refuse):
            self.machine = self.make()
            self.machine._writer.run("PRAGMA max_page_count = 1")
            self.assertRaises(StorageFull, self.apply, command)

    def test_unread_rows_do_not_prevent_the_commit(self) -> None:
        result = self.apply(lambda db: db.execute("INSERT INTO t (id) VALUES (1), (2) RETURNING id"))
        self.assertEqual((result.columns, result.rowcount, result.fetchone()), (["id"], 2, (1,)))
        self.assertEqual(len(rows(self.machine)), 2)

    def test_database_cannot_be_changed_after_apply_has_returned(self) -> None:
        self.assertRaises(sqlite3.ProgrammingError, self.apply(lambda db: db).execute, "DELETE FROM t")

    def test_sql_time_functions_return_the_timestamp_of_the_log_entry(self) -> None:
        for sql, expected in (
            ("CURRENT_TIMESTAMP", "2023-11-14 22:13:20"),
            ("CURRENT_DATE || CURRENT_TIME", "2023-11-1422:13:20"),
            ("datetime('NOW', '+1 day')", "2023-11-15 22:13:20"),
            ("date(CAST('now' AS BLOB)) || date('now' || char(0))", "2023-11-14" * 2),
            ("strftime('%s') || strftime('now')", "1700000000now"),
            ("date('2020-02-28', '+1 day')", "2020-02-29"),
        ):
            self.assertEqual(self.apply(f"SELECT {sql}"), [(expected,)])

    def test_sql_random_functions_are_deterministic_per_log_entry(self) -> None:
        sql = "SELECT random(), random(), randomblob(9)"
        [first], [again], [other] = (self.apply(sql, index=index) for index in (2, 2, 3))
        self.assertEqual((first, len(first[2]), len({*first, *other})), (again, 9, 6))

    def test_sql_that_could_differ_between_members_is_refused(self) -> None:
        self.apply("CREATE TABLE d (a, b DEFAULT (changes()))")
        for sql in (
            "SELECT last_insert_rowid()",
            "SELECT sqlite_version()",
            "SELECT fts3_tokenizer('simple')",
            "INSERT INTO d (a) VALUES (1)",
            "SELECT datetime('now', 'localtime')",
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
        self.assertRaises(sqlite3.OperationalError, self.apply, "CREATE INDEX i ON t (date(value))")

    def test_savepoints_json_and_schema_pragmas_are_allowed(self) -> None:
        self.apply("SAVEPOINT s", "INSERT INTO t (id) VALUES (1)", "ROLLBACK TO s", "RELEASE s")
        self.apply("INSERT INTO t SELECT value, name FROM json_each('[5]'), pragma_table_info('child')")
        self.assertEqual(rows(self.machine), [(5, "parent")])


class ReadTests(MachineTestCase):
    def test_reads_cannot_write(self) -> None:
        for sql in ("DROP TABLE child", "PRAGMA query_only = OFF", "BEGIN", "SAVEPOINT s", "VACUUM INTO 'copy'"):
            self.assertRaises(sqlite3.DatabaseError, self.machine.execute, sql)
            self.failureResultOf(self.machine.start_query(lambda db, sql=sql: db.execute(sql)), sqlite3.Error)

    def test_unread_rows_do_not_make_later_reads_stale(self) -> None:
        self.apply("INSERT INTO t (id) VALUES (1), (2), (3)")
        unread = self.machine.execute("SELECT * FROM t")
        self.apply("DELETE FROM t")
        self.assertEqual((rows(self.machine), len(unread.fetchall())), ([], 3))

    def test_query_digest_and_snapshot_see_the_state_at_their_start(self) -> None:
        expected = self.successResultOf(self.machine.state_digest())
        other, threads = self.machine, HeldExecutor()
        self.machine = self.make(threads)
        read, digest = self.machine.start_query(rows), self.machine.state_digest()
        snapshot = self.machine.snapshot(1)
        self.assertIsInstance(next(snapshot), Deferred)
        self.apply("INSERT INTO t VALUES (1, 1)")
        threads.release()
        self.successResultOf(restore_snapshot(other, snapshot))
        self.assertEqual((self.successResultOf(read), self.successResultOf(digest), rows(other)), ([], expected, []))
        self.assertEqual(len(self.files()), 1)

    def test_cancelled_query_runs_no_further_statement(self) -> None:
        threads, found = HeldExecutor(), []
        query = self.make(threads).start_query(lambda db: found.append(db.execute("SELECT 1")))
        query.cancel()
        threads.release()
        self.failureResultOf(query, CancelledError)
        self.assertEqual(found, [])

    def test_wal_cannot_restart_during_a_checkpoint_in_another_thread(self) -> None:
        """SQLite before 3.51.3 could lose transactions if the WAL restarted during a checkpoint (J-115)."""
        writer, busy = self.machine._writer, []
        writer.run("PRAGMA busy_timeout = 0")

        def restart_wal(statement: str) -> None:
            if "wal_checkpoint" in statement:
                busy.append(writer.run("PRAGMA wal_checkpoint(RESTART)")[0][0])

        self.apply("INSERT INTO t VALUES (1, 1)")
        self.successResultOf(self.machine.start_query(lambda db: db.raw.set_trace_callback(restart_wal)))
        self.assertEqual(busy, [1])

    def test_query_beyond_64_concurrent_queries_is_refused_as_overloaded(self) -> None:
        self.machine._queries = [HeldExecutor(), HeldExecutor()]
        for _ in range(64):
            _ = self.machine.start_query(bool)
        self.assertRaises(Overloaded, self.machine.start_query, bool)

    def test_overlapping_queries_are_refused_while_the_wal_is_too_long(self) -> None:
        self.patch(_machine, "_MAX_LOG_PAGES", 10)
        self.machine._queries = [HeldExecutor(), HeldExecutor()]
        _ = self.machine.start_query(bool), self.machine.start_query(bool)
        self.apply("INSERT INTO t VALUES (1, zeroblob(100000))")
        self.machine._queries[0].release()
        self.assertRaises(Overloaded, self.machine.start_query, bool)
        self.machine._queries[1].release()
        self.successResultOf(self.machine.start_query(bool))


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
        self.successResultOf(restore_snapshot(self.machine, list(self.make().snapshot(1))))
        self.assert_no_checkpoint()

    def test_close_interrupts_a_running_checkpoint(self) -> None:
        self.machine._snapshots = SimpleNamespace(stop=Deferred)  # close() waits here

        def close(statement: str) -> None:
            if "wal_checkpoint" in statement:
                _ = Deferred.fromCoroutine(self.machine.close())

        self.successResultOf(self.machine.start_query(lambda db: db.raw.set_trace_callback(close)))
        self.machine.use_threads(lambda name: HeldExecutor(held=False))
        self.assert_no_checkpoint()


class SnapshotTests(MachineTestCase):
    def test_abandoned_snapshot_leaves_no_file(self) -> None:
        threads = HeldExecutor()
        self.machine = self.make(threads)
        self.machine.snapshot(1).close()
        threads.release()
        self.assertEqual(len(self.files()), 1)

    def test_snapshot_is_refused_if_its_copy_would_fill_the_disk(self) -> None:
        self.patch(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20))
        self.assertRaises(StorageFull, list, self.machine.snapshot(1))

    def test_copy_for_a_snapshot_is_synced_while_it_grows(self) -> None:
        """With gigabytes to write back at once, the kernel delays the log, and commands time out."""
        self.apply("INSERT INTO t VALUES (1, zeroblob(40000000))")
        sizes: list[int] = []
        self.patch(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
        total = sum(map(len, self.machine.snapshot(1)))
        unsynced = [later - earlier for earlier, later in pairwise([0, *sizes, total])]
        self.assertLess(max(unsynced), 20_000_000)

    def test_truncated_snapshot_is_refused(self) -> None:
        data = b"".join(self.machine.snapshot(1))
        self.failureResultOf(restore_snapshot(self.machine, [data[:-100]]), ValueError, sqlite3.DatabaseError)
        self.assertEqual(len(self.files()), 1)

    def test_running_query_completes_while_a_snapshot_is_restored(self) -> None:
        empty = list(self.machine.snapshot(1))
        self.apply("INSERT INTO t VALUES (1, 1)")
        threads = HeldExecutor()
        self.machine._queries = [threads]
        query = self.machine.start_query(rows)
        self.successResultOf(restore_snapshot(self.machine, empty))
        threads.release()
        self.assertEqual((self.successResultOf(query), rows(self.machine), len(self.files())), ([(1, 1)], [], 1))


class DigestTests(MachineTestCase):
    def digest(self, *statements: str) -> Any:
        self.machine = self.make()
        self.apply(*statements)
        return self.successResultOf(self.machine.state_digest())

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

    def test_digest_does_not_depend_on_free_pages_or_spelling_of_the_schema(self) -> None:
        self.assertEqual(
            self.digest('CREATE TABLE "a""b" (c)', "INSERT INTO t VALUES (1, zeroblob(99999))", "DELETE FROM t"),
            self.digest('create table [a"b]([c])'),
        )


class MigrationTests(MachineTestCase):
    def upgrade(self, version: int) -> Deferred[None]:
        return Deferred.fromCoroutine(self.machine.on_version(ApplyContext(9, NOW_MS, 0, version)))

    def test_pending_migrations_run_in_order_up_to_the_target_version(self) -> None:
        self.machine = self.make(
            v5="DROP TABLE t",
            v4=lambda db, context: db.execute("INSERT INTO t (name) VALUES (?)", [context.index]),
            v2="ALTER TABLE t RENAME value TO name",
        )
        self.successResultOf(self.upgrade(4))
        self.assertEqual((self.machine.version, rows(self.machine)), (4, [(1, 9)]))

    def test_foreign_keys_are_off_during_a_migration_and_on_afterwards(self) -> None:
        rebuild = "CREATE TABLE n (id INTEGER PRIMARY KEY); INSERT INTO n SELECT id FROM t; DROP TABLE t;"
        self.machine = self.make(v2=f"{rebuild} ALTER TABLE n RENAME TO t")
        self.apply("INSERT INTO t VALUES (1, 1)", "INSERT INTO child VALUES (1)")
        self.successResultOf(self.upgrade(2))
        self.assertEqual(self.apply("SELECT * FROM child"), [(1,)])
        self.assertEqual(self.apply("DELETE FROM t", "SELECT * FROM child"), [])

    def test_foreign_key_violation_rolls_back_all_migrations(self) -> None:
        self.machine = self.make(v2="INSERT INTO t VALUES (1, 1)", v3="INSERT INTO child VALUES (7)")
        failure = self.failureResultOf(self.upgrade(3), sqlite3.IntegrityError)
        self.assertEqual(failure.getErrorMessage(), "row 1 of child refers to a row that is missing in t")
        self.assertEqual(self.successResultOf(self.machine.start_query(lambda db: (db.version, rows(db)))), (1, []))

    def test_reads_see_the_old_tables_until_the_migration_is_reported_as_done(self) -> None:
        threads = HeldExecutor()
        self.machine = self.make(threads, v2="DROP TABLE t")
        upgrade = self.upgrade(2)
        done, migrate, arguments = threads.calls.popleft()
        migrate(*arguments)
        self.assertEqual((self.machine.version, rows(self.machine)), (1, []))
        done.callback(None)
        self.successResultOf(upgrade)
        self.assertEqual(self.machine.version, 2)
        self.assertRaises(sqlite3.OperationalError, rows, self.machine)


class ArgumentTests(SynchronousTestCase):
    def test_sqlite_application_refuses_invalid_constructor_arguments(self) -> None:
        cases: list[tuple[dict[str, Any], str]] = [
            ({"apply": lambda db, command: None}, "apply must be a function of"),
            ({"migrations": ["CREATE TABLE t (a)"]}, "dict by version"),
            ({"migrations": {0: ""}}, "versions from 1 on"),
            ({"migrations": {1: lambda db: None}}, r"migrations\[1\] must be"),
            ({"migrations": {2: ""}, "version": 1}, "migration 2 would never run"),
            ({"next_timer": lambda db: None}, "on_timer must be"),
        ]
        for arguments, message in cases:
            with self.assertRaisesRegex((TypeError, ValueError), message):
                SqliteApplication(**{"apply": call, **arguments})
