"""Runs random values and statements in batches, with restarts and snapshots. No member may stop or differ."""

from __future__ import annotations

import os
import sqlite3
from collections import Counter
from functools import partial
from random import Random
from typing import Any, NamedTuple

import pytest
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.contrib.kits.storage.sqlite import NOW_MS, apply, database_class, evaluate, migration_of, opened
from zlayer_consensus.contrib.replicated.sqlite import Database
from zlayer_consensus.contrib.replicated.sqlite._changes import Section
from zlayer_consensus.contrib.replicated.sqlite._database import InvalidValue
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

SCHEMA = """
CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE, y DEFAULT (random()));
CREATE TABLE b (id INTEGER PRIMARY KEY, x REFERENCES a (x) ON DELETE CASCADE, y CHECK (date(y) IS NOT '2000-01-01'));
CREATE TABLE c (id, x, y DEFAULT CURRENT_TIMESTAMP, PRIMARY KEY (id)) WITHOUT ROWID;
CREATE TABLE d (id INT, x TEXT, y ANY, z TEXT AS (json_type(x)) STORED) STRICT;
CREATE TABLE e (id INTEGER PRIMARY KEY, x REFERENCES b DEFERRABLE INITIALLY DEFERRED, y);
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
    *("zeroblob(? % 99)", "randomblob(? % 99)", "mod(?, ?)", "(SELECT sum(id) + ? FROM b)", "quote(?)", "?", "?"),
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
    *("VACUUM", "SELECT * FROM sqlite_temp_master", "COMMIT"),
    *("SAVEPOINT s", "SAVEPOINT s", "ROLLBACK TO s", "RELEASE s") * 2,
    *STATEMENTS * 3,
]


class Command(NamedTuple):
    """Statements with their parameters.

    :param catches: whether it goes on after a statement has failed.
    :param raises: whether it raises after its last statement.
    """

    statements: list[tuple[str, list[Any]]]
    catches: bool
    raises: bool

    def run(self, seen: list[Any], db: Database) -> None:
        """Note all that a method can observe."""
        for sql, parameters in self.statements:
            try:
                rows = db.execute(sql, parameters)
                seen.append(ascii([rows.fetchall(), rows.columns, rows.rowcount, rows.lastrowid]))
            except sqlite3.Error as error:
                if not self.catches:
                    raise
                seen.append(type(error))
        if self.raises:
            raise LookupError


class Reference(Database):
    """Runs each command once, in a transaction of its own that it commits. Nothing is encoded or replayed."""

    def __init__(self, machine: Any) -> None:
        self._writer = machine._writer
        self._count = 0

    def execute(self, sql: str, parameters: Any = ()) -> Any:
        if any(isinstance(each, list) for each in parameters):
            raise InvalidValue
        self._count += 1
        self._writer._functions.seed(self._count)
        return self._writer.execute(sql, parameters)

    def commit(self, command: Command, context: zc.ApplyContext) -> tuple[list[Any], bool]:
        """Return what the command has seen, and whether it has taken effect."""
        seen: list[Any] = []
        self._count = 0
        self._writer.run("BEGIN")
        self._writer.start(Section(context.index, context.time_ms))
        try:
            command.run(seen, self)
            self._writer._check()
            self._writer.run("COMMIT")
        except (sqlite3.Error, LookupError):
            self._writer.roll_back()
            return seen, False
        return seen, True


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
        kinds: dict[str, Any] = {"value": FUNCTIONS, "table": "abcde", "column": ["id", "x", "y"], "n": "123"}
        return str(choice({**kinds, "conflict": conflicts, "unique": ["", "UNIQUE"]}[name]))


def random_command(random: Random, is_wild: bool) -> Command:
    templates = random.choices(WILD if is_wild else STATEMENTS, k=random.randint(1, 5 if is_wild else 2))
    texts = [each.format_map(Parts(random)) for each in templates]
    values = VALUES if random.random() < 0.5 else [None, 1, 2, 3, 4]
    statements = [(sql, random.choices(values, k=sql.count("?"))) for sql in texts]
    return Command(statements, is_wild and random.random() < 0.8, random.random() < 0.1)


class FuzzTests(SynchronousTestCase):
    def fuzz(self, seed: int, batches: int) -> None:
        """With an odd seed, the schema changes too, and most commands catch the errors of statements."""
        random, is_wild, index = Random(seed), seed % 2 == 1, 1
        machines = leader, follower, plain = [opened(self, database_class({"tables": SCHEMA})) for _ in range(3)]
        migration = migration_of(leader)
        for each in machines:
            self.successResultOf(apply(each, migration))
        reference, draft, outcomes, behind = Reference(plain), leader.draft(), Counter[str](), []
        for number in range(1, batches + 1):
            batch: list[Any] = []
            while not (draft.is_batch_over or (batch and random.random() < 0.2)):
                index += 1
                command, context = random_command(random, is_wild), zc.ApplyContext(index, NOW_MS + index * 999, 0)
                seen: list[Any] = []
                batch.append(evaluate(leader, draft, partial(command.run, seen), context))
                error = batch[-1].error
                self.assertEqual((seen, error is None), reference.commit(command, context), (seed, command))
                outcomes[getattr(error, "reason", type(error).__name__)] += 1
            outcomes["ended"] += draft.is_batch_over
            draft.end_batch()
            self.successResultOf(apply(leader, *batch))
            behind += batch
            if random.random() < 0.3 or number % 10 == 0:
                self.successResultOf(apply(follower, *behind))
                behind = []
            if number % 10 == 0:
                self.assertEqual(len({self.successResultOf(each.state_digest()) for each in machines}), 1, seed)
                self.successResultOf(restore_snapshot(follower, list(follower.snapshot())))
                draft.close()
                leader, follower = follower, leader
                draft = leader.draft()
        expected = {"NoneType", "LookupError", "constraint", "invalid_value", "ended"}
        self.assertEqual({each for each in +outcomes if each in expected or not is_wild}, expected, seed)
        self.assertGreater(outcomes["NoneType"], index // 10)

    @pytest.mark.slow
    def test_leader_follower_and_a_plain_database_have_the_same_results_and_rows(self) -> None:
        for seed in (1, 2):
            self.fuzz(seed, 150)

    @pytest.mark.slow
    def test_leader_follower_and_a_plain_database_are_equal_with_more_seeds(self) -> None:
        for seed in range(3, int(os.environ.get("SQLITE_SEEDS", "5"))):
            self.fuzz(seed, 400)
