"""Sends random values and statements to three members, with restarts and snapshots. None may stop or differ."""

from __future__ import annotations

import os
import sqlite3
from random import Random
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.kits.sqlite import sqlite_application
from zlayer_consensus.sqlite import Database
from zlayer_consensus.testing import Cluster

SCHEMA = """
CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE, y DEFAULT (random()));
CREATE TABLE b (id INTEGER PRIMARY KEY, x REFERENCES a (x) ON DELETE CASCADE, y CHECK (date(y) IS NOT '2000-01-01'));
CREATE TABLE c (id, x, y DEFAULT CURRENT_TIMESTAMP, PRIMARY KEY (id)) WITHOUT ROWID;
CREATE TABLE d (id INT, x TEXT, y ANY, z TEXT AS (json_type(x)) STORED) STRICT;
CREATE INDEX by_day ON c (date(x)) WHERE abs(y) > 1;
CREATE TRIGGER copy AFTER UPDATE ON a BEGIN INSERT OR IGNORE INTO b (id, y) VALUES (new.id + 1, new.x); END;
"""
VALUES: list[Any] = [
    *(None, 0, 1, 2, 3, -1, 2**31, 2**63 - 2, 2**63 - 1, -(2**63), 2**63, 0.5, -0.0, 1e308, float("inf"), [1]),
    *("", "a", "É", "a\0b", "now", "NOW", "utc", "localtime", "subsec", "+1 day", "2000-01-01", "2026-02-30", "%s %J"),
    *("{", "{}", "[1, 2]", "$", "$[0]", "$.", "%", "9223372036854775807", b"", b"\xff", b"now", b"\xcc\xff\x01"),
]
FUNCTIONS = [
    *(
        "abs(?)",
        "date(?)",
        "datetime(?, ?)",
        "strftime(?, ?, ?)",
        "timediff(?, ?)",
        "unixepoch()",
        "random()",
        "?",
        "?",
    ),
    *("json(?)", "jsonb(?)", "json_set(?, ?, ?)", "(? -> ?)", "CAST(? AS TEXT)", "CAST(? AS INTEGER)", "char(?)", "?"),
    *("lower(?)", "substr(?, ?)", "round(?, ?)", "unhex(?)", "unistr(?)", "(? LIKE ? ESCAPE ?)", "(? + ?)", "(? || ?)"),
    *("zeroblob(? % 99)", "randomblob(? % 99)", "pow(?, ?)", "(SELECT sum(id) + ? FROM b)", "quote(?)", "?", "?"),
]
STATEMENTS = [
    "INSERT {conflict} INTO {table} (id, x, y) VALUES ({value}, {value}, {value}) RETURNING *",
    "INSERT {conflict} INTO {table} (id, x) VALUES (NULL, {value}), ({value}, {value}), (NULL, {value})",
    "INSERT INTO {table} (id, x) VALUES ({value}, {value}) ON CONFLICT DO UPDATE SET y = {value}",
    "INSERT {conflict} INTO {table} (x, y) SELECT y, {value} FROM {table} LIMIT 3",
    "UPDATE {conflict} {table} SET {column} = {value} WHERE {column} IS NOT {value}",
    "WITH w AS (SELECT {value}) DELETE FROM {table} WHERE {column} IN w",
    "SELECT {column}, {value} FROM {table} LIMIT {value}",
]
"""These are valid, so only their values can make them fail."""
WILD = [
    *STATEMENTS,
    "CREATE {unique} INDEX i{n} ON {table} ({constant}, {column})",
    "CREATE TABLE t{n} (id INTEGER PRIMARY KEY, x DEFAULT ({constant}), y CHECK ({constant}))",
    "CREATE TRIGGER g{n} BEFORE INSERT ON {table} BEGIN UPDATE {table} SET {column} = {constant}; END",
    "CREATE VIEW v{n} AS SELECT {constant} FROM {table}",
    "ALTER TABLE {table} ADD e{n} AS ({constant})",
    "ALTER TABLE {table} ADD e{n} CHECK ({constant})",
    "ALTER TABLE {table} DROP e{n}",
    "ALTER TABLE {table} RENAME y TO _rowid_",
    "ALTER TABLE {table} RENAME _rowid_ TO y",
    "INSERT INTO t{n} (y) VALUES ({value})",
    "UPDATE sqlite_sequence SET seq = {value}",
    *("DROP INDEX i{n}", "DROP TRIGGER g{n}", "DROP TABLE t{n}", "DROP VIEW v{n}", "SELECT * FROM v{n}", "REINDEX"),
    *("SAVEPOINT s", "ROLLBACK TO s", "RELEASE s", "VACUUM", "SELECT * FROM sqlite_temp_master"),
]


def apply(db: Database, statements: list[Any], context: zc.ApplyContext) -> str:
    """Store all that a command can observe, so that a difference shows in the digest."""
    seen: list[Any] = []
    for sql, parameters, is_wild in statements:
        try:
            rows = db.execute(sql, parameters)
            seen += [rows.fetchall(), rows.columns, rows.rowcount, rows.lastrowid]
        except sqlite3.Error as error:
            if not is_wild:
                raise
            seen.append(repr(error))
    db.execute("INSERT INTO seen VALUES (?)", [ascii(seen)])
    return ascii(seen)


class Parts(dict[str, str]):
    """Gives a new random text for each use of a field in a template."""

    def __init__(self, random: Random) -> None:
        self.random = random

    def __missing__(self, name: str) -> str:
        choice = self.random.choice
        if name == "constant":
            first, *rest = choice([*FUNCTIONS, "changes()", "changes(1)"]).split("?")
            return first + "".join(choice(["x", "y", "1", "'now'", '"q"']) + each for each in rest)
        conflicts = ["", "OR IGNORE", "OR REPLACE", "OR FAIL", "OR ROLLBACK"]
        kinds: dict[str, Any] = {"value": FUNCTIONS, "table": "abcd", "column": ["id", "x", "y"], "n": "123"}
        return str(choice({**kinds, "conflict": conflicts, "unique": ["", "UNIQUE"]}[name]))


class FuzzTests(SynchronousTestCase):
    def fuzz(self, seed: int, commands: int) -> None:
        """With an odd seed, the schema changes too, and ``apply`` catches the errors of statements."""
        random, is_wild = Random(seed), seed % 2 == 1
        application: Any = sqlite_application(apply, migrations={1: f"{SCHEMA} CREATE TABLE seen (what)"})
        accepted = 0
        with Cluster(application, seed=seed) as cluster:
            for number in range(1, commands + 1):
                templates = random.choices(WILD if is_wild else STATEMENTS, k=random.randint(1, 2))
                texts = [each.format_map(Parts(random)) for each in templates]
                try:
                    cluster.propose([[sql, random.choices(VALUES, k=sql.count("?")), is_wild] for sql in texts])
                    accepted += 1
                except zc.DomainError as error:
                    self.assertIn(error.reason, ("constraint", "invalid_value"), seed)
                if number % 40 == 0:
                    cluster.wait(cluster.node(random.randint(1, 3)).trigger("snapshot"))
                    cluster.crash(node_id := random.randint(1, 3))
                    cluster.restart(node_id)
            machines: list[Any] = [cluster.read(lambda db: db, at=node_id) for node_id in (1, 2, 3)]
            self.assertEqual(len({self.successResultOf(each.state_digest()) for each in machines}), 1, seed)
        self.assertGreater(accepted, commands // 20)

    def test_members_neither_stop_nor_differ(self) -> None:
        for seed in (1, 2):
            self.fuzz(seed, 200)

    @pytest.mark.slow
    def test_members_neither_stop_nor_differ_with_more_seeds(self) -> None:
        for seed in range(3, int(os.environ.get("SQLITE_SEEDS", "12"))):
            self.fuzz(seed, 500)
