"""Parameters and functions that would silently give a wrong result are refused, except where they already exist."""

import contextlib
import math
import sqlite3
from decimal import Decimal

from tests.contrib.kits.storage.sqlite import NOW_MS, apply, database_class, migration_of, opened, start_query
from zlayer_consensus import DomainError
from zlayer_consensus.contrib.replicated.sqlite._changes import Section, StatementEncoder

from ._cases import MachineTestCase

REFUSED = [(math.nan, "is NaN"), (Decimal("9.00"), r"is a Decimal.*cents.*str\(\)")]


class ParameterTests(MachineTestCase):
    def test_nan_and_decimal_refuse_a_command(self):
        for value, text in REFUSED:
            statements = [
                ("INSERT INTO t VALUES (1, ?)", [value]),
                ("INSERT INTO t VALUES (1, ?)", iter([value])),
                ("SELECT * FROM t WHERE value > :least", {"least": value}),
            ]
            for statement in statements:
                error = self.assertRaises(DomainError, self.apply, lambda db, each=statement: db.execute(*each))
                self.assertEqual(error.reason, "invalid_value")
                self.assertRegex(error.message, f"parameter (1|least) {text}")
        self.assertEqual(self.select(), [])

    def test_nan_and_decimal_fail_a_query_and_a_read(self):
        for value, text in REFUSED:

            def above(db, value=value):
                return db.execute("SELECT * FROM t WHERE value > ?", [value]).fetchall()

            self.assertRegex(str(self.failureResultOf(start_query(self.machine, above)).value), text)
            with self.assertRaisesRegex(sqlite3.DataError, text):
                self.machine.read(lambda instance, above=above: above(instance.db))

    def test_iterator_and_unused_items_of_a_mapping_are_accepted(self):
        self.apply(lambda db: db.execute("INSERT INTO t VALUES (?, ?)", iter([1, math.inf])))
        self.apply(lambda db: db.execute("INSERT INTO t VALUES (2, :a)", {"a": "9.00", "b": Decimal(9)}))
        self.assertEqual(self.select(), [(1, math.inf), (2, "9.00")])


class FunctionTests(MachineTestCase):
    def test_inexact_function_in_a_statement_that_can_write_fails_the_command(self):
        statements = [
            *(f"INSERT INTO t VALUES (1, {name}(0.5))" for name in ("exp", "ln", "log", "log2", "sin", "atanh")),
            "INSERT INTO t VALUES (1, POW /* why not */ (1.05, 18.37))",
            'INSERT INTO t VALUES (1, "power"(1.05, 18.37))',
            "INSERT INTO t SELECT 1, log(2) AS materialized",
            "INSERT INTO t SELECT 1, 2 FROM t JOIN child ON cos(value)",
            "UPDATE t SET value = 1 WHERE tan(value) > 0",
            "WITH w AS (SELECT exp(1)) DELETE FROM t WHERE value IN w",
            "CREATE INDEX i ON t (log(value))",
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET value = exp(value); END",
        ]
        for statement in statements:
            error = self.assertRaises(sqlite3.NotSupportedError, self.apply, statement)
            self.assertIn("compute the value in Python", str(error))
        self.assertEqual(self.select(), [])

    def test_write_whose_keyword_is_hidden_fails_the_command_even_if_it_catches_the_error(self):
        def write(db):
            with contextlib.suppress(sqlite3.Error):
                db.execute(f"{hiding} INSERT INTO t VALUES (1, exp(1))")

        hiding = 'WITH w AS (SELECT ")" "select" FROM (SELECT 1 AS ")"))'
        self.assertIn("exp() is not allowed", str(self.assertRaises(sqlite3.NotSupportedError, self.apply, write)))
        self.assertEqual(self.select(), [])

    def test_tables_with_the_names_of_such_functions_can_be_used(self):
        self.apply(
            "CREATE TABLE log (text)",
            "CREATE TABLE IF NOT EXISTS power (id REFERENCES log (text))",
            "CREATE UNIQUE INDEX by_text ON log (text)",
            "CREATE VIEW sin (text) AS SELECT * FROM log",
            "INSERT INTO log (text) VALUES ('pow(1, 2)') -- exp(1)",
            "INSERT INTO main.log(text) VALUES ('b')",
            "INSERT INTO t AS tan (id) VALUES (1)",
            "WITH exp (a) AS (SELECT 3), ln (a, b) AS NOT MATERIALIZED (SELECT 1, 2) INSERT INTO log SELECT a FROM exp",
        )
        self.assertEqual(self.select("SELECT count(*) FROM sin"), [(3,)])

    def test_reads_and_exact_functions_work(self):
        self.assertEqual(self.apply("SELECT pow(2, 3)"), [(8.0,)])
        self.assertEqual(self.select("SELECT pow(2, 3)"), [(8.0,)])
        self.apply("INSERT INTO t VALUES (1, sqrt(16) + floor(1.5) + mod(5, 3))")
        self.assertEqual(self.select(), [(1, 7.0)])


class ExistingDataTests(MachineTestCase):
    def test_migrations_and_what_they_have_created_keep_working(self):
        script = """
            CREATE TABLE t (id, value, square AS (pow(id, 2)));
            CREATE VIEW cubes AS SELECT pow(id, 3) AS cube FROM t;
            CREATE TRIGGER g AFTER INSERT ON t WHEN new.id > 3 BEGIN UPDATE t SET value = exp(0) WHERE id = new.id; END;
        """

        def fill(db, context):
            db.execute("INSERT INTO t VALUES (1, ?), (pow(2, 1), ?)", [math.nan, Decimal("1.10")])

        self.machine = opened(self, database_class({"tables": script, "fill": fill}))
        self.successResultOf(apply(self.machine, migration_of(self.machine)))
        self.apply("INSERT INTO t (id) SELECT max(cube) FROM cubes")
        self.assertEqual(self.select(), [(1, None, 1), (2, "1.10", 4), (8, 1, 64)])

    def test_entry_of_an_earlier_version_is_applied(self):
        changes = StatementEncoder()
        changes.start(Section(2, NOW_MS))
        changes.add("INSERT INTO t VALUES (pow(2, 3), ?)", [math.nan], 1, 1, "")
        self.machine._writer.apply([changes.encode()], [])
        self.assertEqual(self.select(), [(8, None)])
