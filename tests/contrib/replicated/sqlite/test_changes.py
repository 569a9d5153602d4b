"""Tests for the changes of commands: the leader evaluates them in batches, and every member applies them."""

from __future__ import annotations

import contextlib
import enum
import sqlite3
import sys
from collections import defaultdict
from datetime import date
from functools import partial
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.storage.sqlite import (
    MAX_BYTES,
    NOW_MS,
    HeldExecutor,
    Scripted,
    apply,
    damage_index,
    evaluate,
    numbered,
    start_query,
)
from zlayer_consensus._util.threads import Interrupted
from zlayer_consensus.contrib.replicated._evaluating_machine import ChangesDiffer, ChangesTooLarge, Evaluation
from zlayer_consensus.contrib.replicated._records import split_changes
from zlayer_consensus.contrib.replicated.sqlite import Database
from zlayer_consensus.contrib.replicated.sqlite._changes import describe_changes
from zlayer_consensus.errors import StorageFull
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

from ._cases import MachineTestCase, rows


class Level(enum.IntEnum):
    HIGH = 9


class Word(enum.StrEnum):
    YES = "yes"


def statements(*texts: str) -> Any:
    """Return a command that goes on after the statements that begin with a question mark, if they fail."""

    def run(db: Database) -> None:
        for sql in texts:
            with contextlib.suppress(*[sqlite3.Error] * sql.startswith("?")):
                db.execute(sql.removeprefix("?"))

    return run


def lines_of(evaluation: Evaluation) -> list[str]:
    return describe_changes(split_changes(evaluation.changes)[1])


class BatchTestCase(MachineTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.follower = self.make()
        self.draft = self.machine.draft()

    def batch(self, *commands: Any) -> list[Evaluation]:
        """Evaluate commands as one batch, and apply it at the leader and at a follower."""
        contexts = (zc.ApplyContext(index, NOW_MS + 1000 * index, 0) for index in range(2, 99))
        evaluations = [evaluate(self.machine, self.draft, each, next(contexts)) for each in commands]
        self.draft.end_batch()
        self.successResultOf(apply(self.machine, *evaluations))
        for each in evaluations:  # members divide the log into batches differently
            self.successResultOf(apply(self.follower, each))
        self.assert_equal_digests(self.machine, self.follower)
        return evaluations


class BatchTests(BatchTestCase):
    def test_command_sees_the_earlier_ones_of_its_batch_and_reads_do_not(self) -> None:
        seen: list[Any] = []
        self.batch(statements("INSERT INTO t VALUES (1, 1)"), lambda db: seen.extend([rows(db), self.select()]))
        self.assertEqual(seen, [[(1, 1)], []])

    def test_batch_that_is_not_applied_changes_nothing(self) -> None:
        evaluate(self.machine, self.draft, statements("INSERT INTO t VALUES (1, 1)", "CREATE TABLE u (a)"))
        self.draft.end_batch()
        [again] = self.batch(statements("CREATE TABLE u (b)"))
        self.assertEqual((again.error, self.select()), (None, []))

    def test_command_that_raises_after_writing_leaves_the_others_of_its_batch(self) -> None:
        def fail(error: BaseException, db: Database) -> None:
            db.execute("INSERT INTO t (value) VALUES ('lost')")
            raise error

        errors = [zc.DomainError("no"), KeyError(), MemoryError(), RecursionError(), SystemExit()]
        insert = statements("INSERT INTO t (value) VALUES ('kept')")
        evaluations = self.batch(insert, *(partial(fail, each) for each in errors), insert)
        self.assertEqual([(each.error, each.changes) for each in evaluations[1:-1]], [(each, b"") for each in errors])
        self.assertEqual(self.select(), [(1, "kept"), (2, "kept")])

    def test_command_that_only_reads_has_no_changes(self) -> None:
        reads = "SELECT random()", "WITH a AS (SELECT 1) SELECT * FROM a", "PRAGMA table_info(t)", "?SELECT nothing"
        self.assertEqual([each.changes for each in self.batch(statements(*reads))], [b""])

    def test_write_that_looks_like_a_read_is_applied(self) -> None:
        self.batch(
            statements("INSERT INTO t VALUES (1, 1) RETURNING id", "/* SELECT */ REPLACE INTO t VALUES (2, 2)"),
            statements('WITH "(" AS (SELECT 1 AS ")") INSERT INTO t (id) SELECT 3'),
            statements('WITH "(" AS (SELECT 1) INSERT INTO t AS ")" SELECT 4, 4'),
        )
        self.assertEqual(self.select("SELECT count(*) FROM t"), [(4,)])

    def test_applied_time_and_random_numbers_are_those_that_the_command_has_seen(self) -> None:
        def draw(db: Database) -> None:
            for _ in range(2):
                seen.extend(db.execute("SELECT 0, random() || CURRENT_TIMESTAMP"))
                seen.extend(db.execute("INSERT INTO t (value) VALUES (random() || CURRENT_TIMESTAMP) RETURNING *"))

        seen: list[Any] = []
        self.batch(draw, draw)
        self.assertEqual((self.select(), len({value for _, value in seen})), (seen[1::2], 8))
        self.assertEqual({value[-8:] for _, value in seen}, {"22:13:22", "22:13:23"})

    def test_parameters_are_applied_with_the_types_and_values_that_were_bound(self) -> None:
        buffer = bytearray(b"\xff\0")
        given: list[Any] = [2**63 - 1, -(2**63), 0.1, -0.0, 3.0, float("inf"), None, "a\0é", "QQ==", b""]
        given += [buffer, memoryview(b"v"), True, Level.HIGH, Word.YES, date(2026, 1, 2)]
        stored = [*given[:10], b"\xff\0", b"v", 1, 9, "yes", "2026-01-02"]

        def insert(db: Database) -> None:
            db.executemany("INSERT INTO t (value) VALUES (?)", zip(given))
            buffer.clear()

        self.batch(insert)
        self.assertEqual(repr(self.select("SELECT value FROM t", self.follower)), repr(list(zip(stored))))

    def test_mapping_may_have_items_that_the_statement_does_not_use(self) -> None:
        values = defaultdict[str, Any](lambda: 7, {"é": Level.HIGH, "id": object()})
        self.batch(lambda db: db.execute("INSERT INTO t (id, value) VALUES (:made, @é || $é)", values))
        self.assertEqual(self.select(), [(7, "99")])
        [missing] = self.batch(lambda db: db.execute("DELETE FROM t WHERE id = :id", {}))
        self.assertIsInstance(missing.error, sqlite3.ProgrammingError)

    def test_what_a_failed_statement_has_written_is_applied(self) -> None:
        self.batch(statements("?INSERT OR FAIL INTO t (id) VALUES (1), (1)", "?INSERT INTO t (id) VALUES (2), (2)"))
        self.batch(statements("?INSERT INTO t VALUES (3, 3) RETURNING CAST(x'ff' AS TEXT)", "?COMMIT", "?nonsense"))
        self.assertEqual(self.select("SELECT id FROM t"), [(1,), (3,)])

    def test_command_can_go_on_after_a_parameter_that_sqlite_refuses(self) -> None:
        def insert(db: Database) -> None:
            for value in (2**63, 2**64, "\ud800", object(), 1):
                with contextlib.suppress(sqlite3.DataError):
                    db.execute("INSERT INTO t (value) VALUES (?)", [value])

        self.batch(insert)
        self.assertEqual(self.select(), [(1, 1)])

    def test_savepoints_are_applied_and_end_with_their_command(self) -> None:
        insert = "INSERT INTO t (id) VALUES ({})".format
        self.batch(
            statements("SAVEPOINT s", insert(1), "ROLLBACK TO s", insert(2)),
            statements(insert(3), "?ROLLBACK TO s", "?RELEASE s"),
        )
        self.assertEqual(self.select("SELECT id FROM t"), [(2,), (3,)])

    def test_deferred_foreign_key_has_to_hold_after_each_command(self) -> None:
        child, parent = "INSERT INTO child VALUES (1)", "INSERT INTO t VALUES (1, 1)"
        early, both = self.batch(statements(child), statements(child, parent))
        self.assertEqual((getattr(early.error, "reason", ""), both.error), ("constraint", None))

    def test_or_rollback_ends_the_batch_and_keeps_the_changes_of_earlier_commands(self) -> None:
        first = evaluate(self.machine, self.draft, statements("INSERT INTO t VALUES (1, 1)"))
        evaluate(self.machine, self.draft, statements("INSERT INTO t VALUES (1, 2)"))
        self.assertFalse(self.draft.is_batch_over)
        second = evaluate(self.machine, self.draft, statements("?INSERT OR ROLLBACK INTO t VALUES (1, 2)"))
        self.assertEqual((self.draft.is_batch_over, getattr(second.error, "reason", "")), (True, "constraint"))
        self.draft.end_batch()
        self.successResultOf(apply(self.machine, first, second))
        self.assertEqual((self.draft.is_batch_over, self.select()), (False, [(1, 1)]))

    def test_or_rollback_is_a_refusal_also_if_it_undoes_the_creation_of_its_table(self) -> None:
        create, insert = "CREATE TABLE u (a NOT NULL)", "INSERT OR ROLLBACK INTO u VALUES (NULL)"
        self.assertEqual(
            getattr(self.batch(statements(create), statements(insert))[1].error, "reason", ""), "constraint"
        )

    def test_loop_of_writes_fails_when_its_statements_are_too_large(self) -> None:
        def endless(db: Database) -> None:
            while True:
                db.execute("INSERT INTO t (value) VALUES (?)", [bytes(MAX_BYTES // 4)])

        large, small = self.batch(endless, statements("INSERT INTO t (value) VALUES (1)"))
        self.assertEqual((type(large.error), small.error, self.select()), (ChangesTooLarge, None, [(1, 1)]))

    def test_text_of_a_repeated_statement_is_in_the_changes_once(self) -> None:
        [evaluation] = self.batch(lambda db: db.executemany("INSERT INTO t (id) VALUES (?)", zip(range(50))))
        self.assertEqual((evaluation.changes.count(b"INSERT"), len(self.select())), (1, 50))

    @pytest.mark.slow
    def test_recursion_error_within_a_statement_never_lets_members_differ(self) -> None:
        def at_depth(depth: int, db: Database) -> None:
            if depth:
                return at_depth(depth - 1, db)
            with contextlib.suppress(RecursionError):
                seen.extend(db.execute("INSERT INTO t (value) VALUES (random()) RETURNING id"))
            return None

        def command(depth: int, db: Database) -> None:
            at_depth(depth, db)
            db.execute("INSERT INTO t (value) SELECT count(*) FROM t RETURNING id")
            counts.append(len(rows(db)))

        seen: list[Any] = []
        counts, outcomes = [0], set()
        for depth in range(sys.getrecursionlimit(), 0, -1):
            [evaluation] = self.batch(partial(command, depth))
            outcomes.add(type(evaluation.error))
            self.assertEqual(len(self.select()), counts[-1])
            if seen and evaluation.error is None:
                break
        self.assertEqual(outcomes, {RecursionError, RuntimeError, type(None)})

    def test_database_of_an_earlier_command_cannot_be_used_in_a_later_one(self) -> None:
        kept: list[Database] = []
        _, later = self.batch(kept.append, lambda db: kept[0].execute("DELETE FROM t"))
        self.assertIsInstance(later.error, sqlite3.ProgrammingError)

    def test_description_has_the_statements_with_their_parameters_and_outcomes(self) -> None:
        def run(db: Database) -> None:
            db.execute("INSERT INTO t\n  VALUES (?, ?)", [1, "a"])
            statements("?INSERT INTO t (id) VALUES (1)")(db)

        self.assertEqual(
            lines_of(self.batch(run)[0]),
            [
                "-- a command at 2023-11-14T22:13:22.000+00:00",
                "INSERT INTO t VALUES (?, ?); -- with [1, 'a'] changed 1 row",
                "INSERT INTO t (id) VALUES (1); -- changed 0 rows and failed with SQLITE_CONSTRAINT_PRIMARYKEY",
            ],
        )
        for damaged in (b"\1", b"\3\0\0\0abc", b"\7\0\0\0\x96\1\5\x90\1\1\xa0"):
            self.assertRaises(ValueError, describe_changes, damaged)


class ApplyTests(BatchTestCase):
    def test_statement_with_another_outcome_fails_the_whole_batch_and_is_named(self) -> None:
        self.follower._writer.run("INSERT INTO t VALUES (5, 'only here')")
        for sql, outcome in (
            ("UPDATE t SET value = 0", "changed 1 row at the leader, but has changed 2 rows"),
            ("INSERT INTO t VALUES (5, 0)", "changed 0 rows and failed with SQLITE_CONSTRAINT_PRIMARYKEY"),
        ):
            first, second = (
                evaluate(self.machine, self.draft, statements(each)) for each in ("INSERT INTO t VALUES (1, 1)", sql)
            )
            self.draft.end_batch()
            message = self.failureResultOf(apply(self.follower, first, second), ChangesDiffer).getErrorMessage()
            self.assertIn(sql, message)
            self.assertIn(outcome, message)
            self.assertEqual(self.select(machine=self.follower), [(5, "only here")])

    def test_deferred_key_that_is_broken_only_here_is_a_difference_and_no_storage_error(self) -> None:
        self.machine._writer.run("INSERT INTO t VALUES (5, 'only there')")
        evaluation = evaluate(self.machine, self.draft, statements("INSERT INTO child VALUES (5)"))
        self.assertIn("foreign key", str(self.failureResultOf(apply(self.follower, evaluation), ChangesDiffer).value))

    def test_damage_that_is_found_only_here_is_a_difference_and_no_storage_error(self) -> None:
        for machine in (self.machine, self.follower):
            machine._writer.run("CREATE INDEX i ON t (value)")
            machine._writer.run("INSERT INTO t VALUES (1, 'needle')")
        self.follower._writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        self.follower._writer.run("PRAGMA shrink_memory")
        damage_index(self.follower._writer.path, b"needle", b"noodle")
        evaluation = evaluate(self.machine, self.draft, statements("DELETE FROM t WHERE id = 1"))
        self.assertIn("CORRUPT", str(self.failureResultOf(apply(self.follower, evaluation), ChangesDiffer).value))

    def test_full_disk_is_a_storage_error_and_no_difference(self) -> None:
        evaluation = evaluate(self.machine, self.draft, statements("INSERT INTO t VALUES (1, zeroblob(100000))"))
        writer = self.follower._writer
        writer.run("PRAGMA max_page_count = 1")
        self.patch(writer, "begin", lambda: writer.run("BEGIN"))
        writer._vfs.is_disk_full = True
        self.failureResultOf(apply(self.follower, evaluation), StorageFull)

    def test_changes_are_applied_in_a_thread_and_a_read_sees_none_or_all_of_them(self) -> None:
        evaluation = evaluate(self.machine, self.draft, statements("INSERT INTO t (id) VALUES (1), (2)"))
        thread = self.follower._changes = HeldExecutor()
        applying = apply(self.follower, evaluation)

        def read(instance: Any) -> list[int]:
            before = len(rows(instance.db))
            self.assertNoResult(applying)
            thread.release()
            return [before, len(rows(instance.db))]

        self.assertEqual((self.follower.read(read), len(self.select(machine=self.follower))), ([0, 0], 2))
        self.successResultOf(applying)

    def test_closing_the_machine_during_an_apply_is_no_storage_error(self) -> None:
        evaluation = evaluate(self.machine, self.draft, statements("DELETE FROM t"))
        self.follower._changes = HeldExecutor()
        applying, closing = apply(self.follower, evaluation), self.follower.close()
        self.follower._writer.interrupt()
        self.follower._closed = True
        self.follower._changes.release()
        self.successResultOf(closing)
        self.failureResultOf(applying, zc.NodeStopped)


class ClosedDraftTests(BatchTestCase):
    def assert_free(self) -> None:
        """Check that nothing of the closed draft is left, and that the next one works."""
        self.draft = self.machine.draft()
        self.assertIsNone(self.batch(statements("INSERT INTO t VALUES (9, 9)"))[0].error)
        self.assertEqual((self.select(), self.machine._obstacle()), ([(9, 9)], ""))

    def test_draft_that_is_closed_in_a_batch_does_not_keep_the_next_leaders_changes_from_being_applied(self) -> None:
        evaluate(self.machine, self.draft, statements("INSERT INTO t VALUES (1, 1)"))
        self.draft.close()
        self.draft.end_batch()
        self.draft.close()
        self.assert_free()

    def test_unused_draft_can_be_closed(self) -> None:
        self.draft.close()
        self.assertIsInstance(evaluate(self.machine, self.draft, rows).error, Interrupted)
        self.assert_free()

    def test_interruption_fails_the_command_even_if_it_is_caught(self) -> None:
        def persist(db: Database) -> None:
            db.execute("INSERT INTO t VALUES (1, 1)")
            self.draft.close()
            self.assertRaises(Interrupted, rows, db)

        evaluation = evaluate(self.machine, self.draft, persist)
        self.assertEqual((type(evaluation.error), evaluation.changes), (Interrupted, b""))
        self.assert_free()


class RecordTests(BatchTestCase):
    def set_timer(self) -> None:
        call = Scripted.change(numbered(lambda instance: instance.timers.set(Scripted.change(0), after=5)))
        evaluation = self.draft.evaluate(
            self.machine.definition.types.encode_request(call), zc.ApplyContext(2, NOW_MS, 1000), MAX_BYTES
        )
        self.draft.end_batch()
        self.successResultOf(apply(self.machine, evaluation))

    def test_timers_and_migrations_are_in_digests_and_snapshots(self) -> None:
        self.set_timer()
        self.assertIn("zconsensus_records", self.machine.explain(*self.digests()))
        self.successResultOf(restore_snapshot(self.follower, list(self.machine.snapshot())))
        context = zc.ApplyContext(3, NOW_MS, 0)
        self.assertEqual((self.follower.next_due(context), self.follower.measure()[0]), (6000, 1))
        self.assertEqual(self.follower.records.items, self.machine.records.items)
        self.assertEqual(*self.digests())

    def digests(self) -> list[bytes]:
        return [self.successResultOf(each.state_digest()) for each in (self.machine, self.follower)]

    def test_removed_timer_is_not_in_a_snapshot(self) -> None:
        self.set_timer()
        context = zc.ApplyContext(3, NOW_MS, 6000)
        evaluation = self.draft.evaluate_stored(self.draft.next_due(context), context, MAX_BYTES)
        self.draft.end_batch()
        self.successResultOf(apply(self.machine, evaluation))
        self.successResultOf(restore_snapshot(self.follower, list(self.machine.snapshot())))
        self.assertEqual(self.follower.records.items, self.machine.records.items)

    def test_application_cannot_use_our_table(self) -> None:
        self.batch(statements("CREATE TABLE u (key BLOB PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID"))
        for template in (
            "SELECT * FROM {}",
            "SELECT count(*) FROM {}",
            "INSERT INTO u SELECT * FROM {}",
            "INSERT INTO {} VALUES (x'00', x'00')",
            "UPDATE {} SET value = x''",
            "DELETE FROM {}",
            "DROP TABLE {}",
            "ALTER TABLE {} RENAME TO mine",
            "CREATE UNIQUE INDEX i ON {} (value)",
            "CREATE TRIGGER g AFTER INSERT ON {} BEGIN DELETE FROM t; END",
            "CREATE TABLE v (a REFERENCES {} ON DELETE CASCADE)",
        ):
            for name in ("zconsensus_records", '"ZCONSENSUS_records"', "'zconsensus_records'"):
                with self.subTest(template.format(name)):
                    [evaluation] = self.batch(statements(template.format(name)))
                    self.assertIsInstance(evaluation.error, sqlite3.NotSupportedError)
        query = start_query(self.machine, lambda db: db.execute("SELECT * FROM zconsensus_records"))
        self.failureResultOf(query, sqlite3.NotSupportedError)

    def test_application_can_list_its_tables_without_ours(self) -> None:
        sql = (
            "SELECT DISTINCT m.name FROM sqlite_master m, pragma_table_info(m.name) "
            "WHERE m.name != 'zconsensus_records' ORDER BY 1"
        )
        self.assertEqual(self.select(sql), [("child",), ("t",)])
        self.assertEqual(len(self.select("SELECT * FROM pragma_table_info('zconsensus_records')")), 2)


class ReadTests(MachineTestCase):
    def test_result_of_a_read_is_a_copy(self) -> None:
        kept = [[1]]
        found = self.machine.read(lambda instance: kept)
        kept[0].clear()
        self.assertEqual(found, [[1]])

    def test_read_cannot_return_the_database(self) -> None:
        self.assertRaisesRegex(TypeError, "cannot be copied", self.machine.read, lambda instance: instance.db)
