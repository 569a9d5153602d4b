"""Tests for the migrations of a ``ReplicatedDatabase``, without a node."""

from __future__ import annotations

from typing import Any

import zlayer_consensus as zc
from tests.contrib.kits.storage.sqlite import (
    CLUSTER_ID,
    MAX_BYTES,
    NOW_MS,
    Scripted,
    apply,
    damage_index,
    database_class,
    fill_disk,
    migration_of,
    opened,
)
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import Database, ReplicatedDatabase
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

from ._cases import TABLES, MachineTestCase


class MigrationTests(MachineTestCase):
    def deploy(self, base: type = Scripted, **later: Any) -> None:
        """Replace the machine by one of a later release that has the same data."""
        old, self.machine = self.machine, opened(self, database_class({"tables": TABLES, **later}, base))
        self.successResultOf(restore_snapshot(self.machine, list(old.snapshot())))

    def migrate(self, cluster_id: bytes = CLUSTER_ID) -> None:
        evaluation = migration_of(self.machine, zc.ApplyContext(9, NOW_MS, 0), cluster_id)
        self.assertIsNone(evaluation.error)
        self.successResultOf(apply(self.machine, evaluation))

    def error(self) -> str:
        """Return why the pending migrations fail, and check that they change nothing."""
        before = self.successResultOf(self.machine.state_digest())
        evaluation = migration_of(self.machine)
        self.assertEqual((evaluation.changes, self.successResultOf(self.machine.state_digest())), (b"", before))
        return str(evaluation.error)

    def test_pending_migrations_run_once_and_in_order(self) -> None:
        self.deploy(
            z="ALTER TABLE t RENAME value TO name",
            a=lambda db, context: db.execute("INSERT INTO t (name) VALUES (?)", [context.index]),
        )
        self.assertEqual(self.machine.release(CLUSTER_ID).pending, ("z", "a"))
        for _ in range(2):
            self.migrate()
        self.assertEqual((self.machine.release(CLUSTER_ID).pending, self.select()), ((), [(1, 9)]))

    def test_foreign_keys_are_off_during_a_migration_and_on_afterwards(self) -> None:
        rebuild = "CREATE TABLE n (id INTEGER PRIMARY KEY); INSERT INTO n SELECT id FROM t; DROP TABLE t;"
        self.apply("INSERT INTO t VALUES (1, 1)", "INSERT INTO child VALUES (1)")
        self.deploy(rebuild=f"{rebuild} ALTER TABLE n RENAME TO t")
        self.migrate()
        self.assertEqual(self.select("SELECT * FROM child"), [(1,)])
        self.apply("DELETE FROM t")
        self.assertEqual(self.select("SELECT * FROM child"), [])

    def test_on_new_cluster_runs_after_the_migrations_and_with_foreign_keys(self) -> None:
        class Resetting(Scripted):
            def on_new_cluster(self) -> None:
                self.db.execute("DELETE FROM t WHERE is_temporary")

        self.apply("INSERT INTO t (id) VALUES (1), (2)", "INSERT INTO child VALUES (1), (2)")
        self.deploy(Resetting, flag="ALTER TABLE t ADD is_temporary; UPDATE t SET is_temporary = id = 1")
        self.migrate(b"another cluster")
        self.assertEqual(self.select("SELECT * FROM child"), [(2,)])

    def test_on_new_cluster_can_roll_its_session_back_in_a_class_with_a_schedule(self) -> None:
        class Resetting(Scripted):
            @replicated.command(every=60)
            def tick(self) -> None:
                pass

            def on_new_cluster(self) -> None:
                session = self.db.session
                self.db.execute("DELETE FROM t")
                session.rollback()

        self.apply("INSERT INTO t (id) VALUES (1)")
        self.deploy(Resetting)
        self.migrate(b"another cluster")
        self.assertEqual(self.select("SELECT id FROM t"), [(1,)])
        self.assertEqual([queue.method for queue in self.machine.records.queues], ["tick"])

    def test_savepoint_of_one_migration_is_unknown_to_the_next(self) -> None:
        self.deploy(first="SAVEPOINT s; INSERT INTO t VALUES (1, 1)", second="ROLLBACK TO s")
        self.assertIn("no such savepoint", self.error())

    def test_migration_may_be_larger_than_a_command(self) -> None:
        def fill(db: Database, context: zc.ApplyContext) -> None:
            db.executemany("INSERT INTO t (value) VALUES (?)", [[bytes(MAX_BYTES // 4)]] * 5)

        self.deploy(fill=fill)
        self.migrate()
        self.assertEqual(self.select("SELECT count(*) FROM t"), [(5,)])

    def test_error_names_the_migration_the_line_and_the_statement(self) -> None:
        self.deploy(good="INSERT INTO t VALUES (1, 1)", bad="DELETE FROM t;\n-- then\nDROP TABLE\n  typo;")
        expected = "migration bad, line 3 (DROP TABLE typo): OperationalError: no such table: typo"
        self.assertEqual(self.error(), expected)

    def test_error_of_a_function_names_its_line(self) -> None:
        for function, rest in (
            (lambda db, context: db.execute("DROP TABLE typo"), r" \(DROP TABLE typo\): OperationalError"),
            (lambda db, context: {"a": 1}["b"], ": KeyError: 'b'"),
        ):
            self.deploy(bad=function)
            self.assertRegex(self.error(), rf"^migration bad, line \d+ of test_migrations.py{rest}")

    def test_migration_fails_for_a_trigger_that_cannot_run(self) -> None:
        for event, value in (("INSERT", '"added"'), ("UPDATE OF value", "last_insert_rowid()"), ("DELETE", "new.id")):
            self.deploy(trigger=f"CREATE TRIGGER g AFTER {event} ON t BEGIN SELECT {value}; END")
            self.assertIn("the trigger g cannot run", self.error())

    def test_migration_fails_if_it_returns_statements_that_would_never_run(self) -> None:
        self.deploy(fill=lambda db, _context: (db.execute("INSERT INTO t VALUES (?, 1)", [each]) for each in (1, 2)))
        self.assertRegex(self.error(), "migration fill.* has returned a generator")

    def test_broken_foreign_key_fails_all_pending_migrations(self) -> None:
        self.deploy(parent="INSERT INTO t VALUES (1, 1)", child="INSERT INTO child VALUES (7)")
        self.assertRegex(self.error(), "parent, child: .*row 1 of child refers to a row that is missing in t")

    def test_foreign_key_to_a_table_that_does_not_exist_fails_a_migration_although_no_row_uses_it(self) -> None:
        self.deploy(drop="DROP TABLE t")
        self.assertIn("a foreign key of child refers to the table t, which does not exist", self.error())
        self.deploy(other_case="CREATE TABLE other (parent REFERENCES T)")
        self.migrate()

    def test_full_disk_fails_the_migration_and_not_the_host(self) -> None:
        def fill(db: Database, context: zc.ApplyContext) -> None:
            fill_disk(db)
            db.execute("INSERT INTO t VALUES (1, zeroblob(100000))")

        self.deploy(fill=fill)
        self.assertRegex(self.error(), "migration fill.*StorageFull")

    def test_edited_migration_makes_a_member_unfit_and_a_reformatted_one_does_not(self) -> None:
        self.deploy(note="ALTER TABLE t ADD note DEFAULT 'a b'")
        self.migrate()
        self.deploy(note="-- why\nalter  table t /* new */\nADD note DEFAULT 'a b';\n")
        self.assertEqual(self.machine.release(CLUSTER_ID).unfit, "")
        for default in ("'a  b'", "'A b'"):
            self.deploy(note=f"ALTER TABLE t ADD note DEFAULT {default}")
            self.assertIn("migration note was edited", self.machine.release(CLUSTER_ID).unfit)

    def test_hash_of_a_migration_never_changes(self) -> None:
        """Clusters have recorded it, and another one would make all of their members unfit."""
        script = "CREATE TABLE \"T\" (a DEFAULT 'X'); DELETE FROM [t] WHERE a <= 1.5"
        self.assertEqual(ReplicatedDatabase._check_migration("", script).hex(), "28d2af1dac9a9761d911994372ab047d")

    def test_mistakes_in_migrations_are_refused(self) -> None:
        cases: list[tuple[Any, str]] = [
            (["CREATE TABLE t (a)"], "dict by name"),
            ({"a": lambda db: None}, "migration a of Scripted must be"),
            ({"a": "PRAGMA foreign_keys=OFF;\nBEGIN;\n--\nSELECT 1;\nCOMMIT;"}, r"lines 1 .*, 2 .*, 5 \("),
            ({"a": "CREATE TABLE a(b);\nCREATE TABLE sqlite_sequence(name,seq);"}, "delete line 2 "),
        ]
        for migrations, message in cases:
            self.assertRaisesRegex(TypeError, message, opened, self, database_class(migrations))


class VerifyTests(MachineTestCase):
    def test_damaged_index_is_found(self) -> None:
        self.apply("INSERT INTO t VALUES (1, 'needle')", "CREATE INDEX i ON t (value)")
        self.machine.verify()
        self.machine._writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        damage_index(self.machine._writer.path, b"needle", b"noodle")
        self.assertRaisesRegex(ValueError, "damaged.*index i", self.machine.verify)
