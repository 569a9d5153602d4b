"""Compares live queries with fresh ones after random writes. Mutations show that each fuzzer can fail.

``LIVE_QUERY_SEEDS=1000`` runs more seeds.
"""

from __future__ import annotations

import os
import sqlite3
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from twisted.web.resource import Resource

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.kits.mutations import Mutation
from tests.kits.simulated_nodes.live_queries import Follower
from tests.kits.web.connections import ConnectionsTestCase
from zlayer_consensus._config.clients import Clients
from zlayer_consensus._http import SiteLimits, limited_site
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.daemon import Components, Listener, TimeBudget, client_resource, make_host
from zlayer_consensus.testing import Cluster

pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("LIVE_QUERY_SEEDS", "3")))


class Stale(AssertionError):
    """A live query has broken a promise."""


def compare(cluster: Cluster[Any, Any, Any], queries: list[Any], writes: Iterator[Any]) -> None:
    """Follow queries, and compare each with a fresh one after every write."""
    node = cluster.node()
    followers = [Follower(node.watch(each)) for each in queries]
    for write in writes:
        cluster.propose(write)
        cluster.advance(0.001)
        fresh = [node.query(each, stale=True) for each in queries]
        for query, follower, result in zip(queries, followers, map(cluster.wait, fresh), strict=True):
            if follower.results[-1:] != [result]:
                raise Stale(f"after {write}, {query} has {follower.results[-1:] or follower.error}, not {result}")
    for each in followers:
        each.cancel()
        assert all(one != other for one, other in pairwise(each.results))


# Fields


class Colour(Enum):
    RED, GREEN, BLUE, GREY = range(4)


@dataclass
class Fields(replicated.Replicated):
    table: dict[int, int] = field(default_factory=dict)
    nested: dict[tuple[int, str], list[int]] = field(default_factory=dict)
    colours: dict[Colour, int] = field(default_factory=dict)
    members: set[int] = field(default_factory=set)
    counts: Counter[int] = field(default_factory=Counter)
    items: list[int] = field(default_factory=list)
    queue: deque[int] = field(default_factory=deque)
    number: int = 0

    @replicated.command
    def run(self, code: str) -> None:
        with suppress(LookupError):
            exec(code, {"s": self, "Colour": Colour})

    @replicated.query
    def ask(self, code: str) -> str:
        try:
            return repr(eval(code, {"s": self, "Colour": Colour}))
        except LookupError:
            return "missing"


FIELD_READS = """
    s.table.get({k}); s.table[{k}]; {k} in s.table; s.table.get({k}.0); len(s.table); list(s.table); bool(s.table)
    s.table.get(s.table.get({k})); next(reversed(s.table), None); sum(s.table.values()); s.table.get(s.number)
    s.table.pop({k}, None); s.table.setdefault({k}, 9); s.table == {{}}; s.table.copy(); ({k}, 1) in s.table.items()
    s.nested.get(({k}, "a")); s.colours.get(Colour({k})); s.colours.get({k}); {k} in s.members; sorted(s.members)
    s.members >= {{{k}}}; s.members.isdisjoint([{k}]); s.counts[{k}]; s.counts.most_common(1); s.items[{k}]
    len(s.items); list(s.queue); s.number; s.table.get({k}) if s.number % 2 else {k} in s.members
"""
FIELD_WRITES = """
    s.table[{k}] = {v}; s.table[{k}] = {v}; del s.table[{k}]; s.table.clear(); s.table = {{{k}: {v}}}
    s.table.popitem(); s.table[{k}] = s.table.pop({k}); s.table = dict(sorted(s.table.items()))
    s.nested.setdefault(({k}, "a"), []).append({v}); s.nested.clear(); s.colours[Colour({k})] = {v}
    del s.colours[Colour({k})]; s.members.add({k}); s.members.discard({k}); s.members ^= {{{k}, {v}}}
    s.counts[{k}] += 1; s.counts.clear(); s.items.append({v}); s.items.pop(0); s.items = []; s.queue.appendleft({v})
    s.queue.pop(); s.number = {v}
"""


def templates(text: str) -> list[str]:
    return [each.strip() for line in text.strip().splitlines() for each in line.split(";")]


def fuzz_fields(seed: int) -> None:
    random = Random(seed)

    def fill(template: str) -> str:
        return template.format(k=random.randrange(4), v=random.randrange(4))

    def write() -> Any:
        return Fields.run("\n".join(map(fill, random.choices(templates(FIELD_WRITES), k=random.randint(1, 3)))))

    with Cluster(Fields, size=1) as cluster:
        compare(cluster, [Fields.ask(fill(each)) for each in templates(FIELD_READS)], (write() for _ in range(60)))


# SQL


class Tables(ReplicatedDatabase):
    @replicated.command
    def run(self, statements: list[tuple[str, list[Any]]]) -> None:
        for sql, parameters in statements:
            with suppress(sqlite3.Error):
                self.db.execute(sql, parameters)

    @replicated.query
    def ask(self, sql: str, parameters: list[Any]) -> str:
        try:
            given = dict(zip("pq", parameters, strict=False)) if ":p" in sql else parameters
            return repr(self.db.execute(sql, given).fetchall())
        except sqlite3.Error as error:
            return str(error)


VALUES = [1, 1, 1, 2, 2, 2, 1.0, "1", " 1", "x", "x", "X", "x ", b"x", None]
TYPES = ["INTEGER", "INTEGER", "TEXT", "TEXT", "", "REAL", "NUMERIC", "BLOB", "TEXT COLLATE NOCASE", "COLLATE RTRIM"]
SQL_READS = """
    SELECT * FROM {t} WHERE {c} = ?; SELECT count(*) FROM {t} WHERE {c} = ? AND {d} = ?; SELECT count(*) FROM {t}
    SELECT * FROM {t} WHERE {c} = ? OR {d} = ?; SELECT * FROM {t} WHERE {c} IN (?, ?); SELECT * FROM {t} WHERE {c} IS ?
    SELECT * FROM {t} WHERE {c} = ? COLLATE NOCASE; SELECT * FROM {t} WHERE {c} = CAST(? AS TEXT)
    SELECT * FROM {t} WHERE ? IS NULL OR {c} = ?; SELECT * FROM {t} WHERE {c} = :q AND {d} >= :p
    SELECT '?', ?2 FROM {t} /* ? */ WHERE {c} = ?1; SELECT * FROM {t} WHERE rowid = ?; SELECT * FROM {t} WHERE {c} = -?
    SELECT l.a FROM {t} l JOIN {u} r USING (id); SELECT * FROM {t} l JOIN {u} r ON l.{c} = r.{d} WHERE l.{c} = ?
    SELECT * FROM {t} l LEFT JOIN {u} r ON l.{c} = ? AND r.{d} = ?; SELECT * FROM {t} l FULL JOIN {u} r ON r.{c} = ?
    SELECT * FROM {t} l RIGHT JOIN {u} r ON r.{c} = ? AND l.{d} = ?; SELECT * FROM {t} WHERE ({c}, {d}) = (?, ?)
    SELECT * FROM {t} l LEFT JOIN {u} r ON l.id = r.id WHERE r.{c} = ?; SELECT * FROM joined WHERE {c} = ?
    SELECT * FROM {t} l WHERE NOT EXISTS (SELECT 1 FROM {u} WHERE {c} = ? AND l.{d} = ?)
    SELECT * FROM {t} l WHERE EXISTS (SELECT 1 FROM {u} WHERE {c} = l.{d} AND {d} = ?)
    SELECT * FROM {t} WHERE {c} IN (SELECT {d} FROM {u} WHERE {c} = ?); SELECT * FROM united WHERE {c} = ?
    SELECT {c}, count(*) FROM {t} GROUP BY {c} HAVING {c} = ?; SELECT * FROM (SELECT * FROM {t} LIMIT 1) WHERE {c} = ?
    SELECT * FROM (SELECT {c}, count(*) OVER () FROM {t}) WHERE {c} = ?; SELECT * FROM sqlite_sequence
    WITH w AS MATERIALIZED (SELECT * FROM {t}) SELECT * FROM w WHERE {c} = ?; SELECT name FROM sqlite_master
    SELECT * FROM {t}, json_each('[1, 2]') j WHERE {c} = j.value; SELECT * FROM {t} WHERE extra = ?
    SELECT * FROM {t} INDEXED BY by_a WHERE a = ?
"""
SQL_WRITES = """
    INSERT INTO {t} (id, a, b) VALUES (?, ?, ?); INSERT INTO {t} (a, b) VALUES (?, ?); DELETE FROM {t} WHERE {c} = ?
    REPLACE INTO {t} (id, a, b) VALUES (?, ?, ?); REPLACE INTO {t} (id, a, b) VALUES (?, ?, ?); DELETE FROM {t}
    UPDATE {t} SET {c} = ?; UPDATE OR REPLACE {t} SET {c} = ? WHERE {d} = ?; INSERT INTO {t} SELECT * FROM {u}
    INSERT INTO {t} (id, a, b) VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET {c} = excluded.{d}
"""
SQL_CHANGES = """
    ALTER TABLE {t} ADD COLUMN extra DEFAULT 1; ALTER TABLE {t} DROP COLUMN extra; ALTER TABLE {t} DROP COLUMN made
    CREATE INDEX by_a ON {t} (a); DROP VIEW joined
"""


def schema(random: Random) -> Iterator[str]:
    for name in "tuv":
        key, options = random.choice(
            [("INTEGER PRIMARY KEY", ""), ("INTEGER PRIMARY KEY AUTOINCREMENT", ""), ("PRIMARY KEY", "WITHOUT ROWID")]
        )
        action = random.choice(["CASCADE", "SET NULL"])
        extra = random.choice(["", "", "UNIQUE", f"REFERENCES t ON DELETE {action} ON UPDATE {action}"])
        columns = [f"id {key}", f"a {random.choice(TYPES)}", f"b {random.choice(TYPES)} {extra}"]
        columns += random.choice([[], [], [], ["made AS (a || b) VIRTUAL"], ["made AS (a || b) STORED"]])
        random.shuffle(columns)
        yield f"CREATE TABLE {name} ({', '.join(columns)}) {options}"
    yield "CREATE VIEW joined AS SELECT t.id, t.a, u.b FROM t LEFT JOIN u ON t.a = u.a"
    yield "CREATE VIEW united AS SELECT id, a, b FROM u UNION ALL SELECT id, b, a FROM v"
    if random.random() < 0.5:
        yield "CREATE TRIGGER copy AFTER INSERT ON t BEGIN REPLACE INTO v (id, a, b) VALUES (new.id, new.b, new.a); END"
        yield "CREATE TRIGGER clear AFTER DELETE ON u BEGIN DELETE FROM v; END"


def fuzz_sql(seed: int) -> None:
    random = Random(seed)

    def fill(template: str) -> tuple[str, list[Any]]:
        (t, u), (c, d) = random.choices("tuv", k=2), random.sample(["id", "a", "b"], 2)
        count = 2 if ":p" in template or "?2" in template else template.count("?")
        return template.format(t=t, u=u, c=c, d=d), random.choices(VALUES, k=count)

    def write() -> Any:
        kind = SQL_CHANGES if random.random() < 0.05 else SQL_WRITES
        return Tables.run(list(map(fill, random.choices(templates(kind), k=random.randint(1, 3)))))

    with Cluster(Tables, size=1) as cluster:
        cluster.propose(Tables.run([(each, []) for each in schema(random)]))
        cluster.propose(Tables.run([(f"DELETE FROM {each}", []) for each in "tuv"]))  # now these are cached
        compare(cluster, [Tables.ask(*fill(each)) for each in templates(SQL_READS)], (write() for _ in range(50)))


# A cluster


@dataclass
class Rooms(replicated.Replicated):
    counts: dict[int, int] = field(default_factory=dict)

    @replicated.command
    def add(self, room: int) -> None:
        self.counts[room] = self.counts.get(room, 0) + 1

    @replicated.query
    def count(self, room: int) -> int:
        return self.counts.get(room, 0)


@dataclass
class NewRooms(replicated.Replicated, name="Rooms"):
    """It still has the former field, but no longer writes it."""

    counts: dict[int, int] = field(default_factory=dict)
    later: dict[int, int] = field(default_factory=dict)

    @replicated.command
    def add(self, room: int) -> None:
        self.later[room] = self.later.get(room, 0) + 1

    @replicated.query
    def count(self, room: int) -> int:
        return self.counts.get(room, 0) + self.later.get(room, 0)


class ClusterFuzzer(ClassTestCase, ConnectionsTestCase):
    """Counts only rise, so a result that goes back in time is smaller than the one before."""

    __test__ = False
    ROOMS = range(4)

    def make_site(self, node: zc.ConsensusNode) -> Any:
        clock, budget = self.clock, TimeBudget(self.clock)
        site = limited_site(Resource(), limits=SiteLimits(), reactor=clock, budget=budget)
        listener = Listener(node, zc.ConsensusConfig(), Components(site=site), Clients(), (), clock)
        client_resource(make_host(zc.Application(self.releases[node.node_id]), node, budget, listener)).serve_at(site)
        return site

    def fuzz(self, seed: int) -> None:
        self.random = Random(seed)
        self.releases: dict[int, Any] = dict.fromkeys((1, 2, 3), Rooms)
        self.start(Rooms, 1, 2, 3, snapshot_logs_since_last=5, max_in_snapshot_log_to_keep=0)
        self.setUp()
        self.cluster.step = 0.01
        self.followers: list[tuple[int, Follower]] = []
        for first in range(3):
            addresses = [f"client{1 + (first + each) % 3}:8000" for each in range(3)]
            client = ApplicationClient(self.clock, Rooms, addresses, discover=False, agent=self.make_agent())
            self.addCleanup(lambda own: self.cluster.result(own.close()), client)
            self.followers += [(room, Follower(client.watch(Rooms.count(room)))) for room in self.ROOMS]
        faults = [self.lose_responses, self.crash, self.deploy, self.fall_behind, self.write]
        for fault in self.random.choices(faults, k=8):
            fault()
            self.write()
            self.check()

    def at_leader(self, method: str, name: str, room: int) -> Any:
        while True:
            leader = self.cluster.leader(self.reachable)
            with suppress(zc.NotLeader, zc.OutcomeUnknown):
                call = getattr(self.releases[leader.node_id], name)(room)
                return self.cluster.result(getattr(leader, method)(call))

    reachable = frozenset({1, 2, 3})

    def write(self) -> None:
        room = self.random.choice(self.ROOMS)
        self.at_leader("propose", "add", room)

    def lose_responses(self) -> None:
        self.frozen.update((1, 2, 3))
        self.write()
        self.cluster.run(self.random.choice([0, 0.01, 0.1]))
        self.cut()
        self.frozen.clear()

    def crash(self, release: Any = None) -> None:
        node_id = self.random.randint(1, 3)
        if [each for each, kind in self.releases.items() if kind is NewRooms] == [node_id]:
            node_id = node_id % 3 + 1  # otherwise the old release would lead again, whose fresh counts are smaller, too
        self.releases[node_id] = release or self.releases[node_id]
        self.restart(node_id, self.releases[node_id], kill=self.random.random() < 0.5)
        self._sites.pop(node_id, None)
        self.cut()

    def deploy(self) -> None:
        self.crash(NewRooms)
        self.cluster.run(3)

    def fall_behind(self) -> None:
        """Let a member need a snapshot, while its live queries stay with it."""
        node = self.random.choice(self.cluster.followers())
        self.cluster.isolate(node)
        self.reachable = frozenset({1, 2, 3} - {node.node_id})
        for _ in range(12):
            self.write()
        self.cluster.network.heal()
        self.reachable = frozenset({1, 2, 3})

    def check(self) -> None:
        fresh = [self.at_leader("query", "count", room) for room in self.ROOMS]
        end = self.clock.seconds() + 30
        while behind := [each for room, each in self.followers if each.results[-1:] != [fresh[room]]]:
            if self.clock.seconds() > end:
                raise Stale(f"{behind[0].results} has not arrived at one of {fresh}: {behind[0].error}")
            self.cluster.run(0.1)
        for _, each in self.followers:
            if any(one >= other for one, other in pairwise(each.results)):
                raise Stale(f"{each.results} repeats a result, or goes back")


def fuzz_cluster(seed: int) -> None:
    fuzzer = ClusterFuzzer()
    try:
        fuzzer.fuzz(seed)
    finally:
        fuzzer.doCleanups()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fuzz", [fuzz_fields, fuzz_sql, fuzz_cluster])
def test_live_queries_arrive_at_the_result_of_a_fresh_query(fuzz: Callable[[int], None], seed: int) -> None:
    fuzz(seed)


FIELDS, PLANNER = "contrib.replicated._fields._read_sets", "contrib.replicated.sqlite._planner"
MUTATIONS = {
    "a missing key is no read": (
        fuzz_fields,
        Mutation(f"{FIELDS}:_RecordingTable._at", "not self._is_whole", "key in self._table"),
    ),
    "clearing writes no key": (fuzz_fields, Mutation(f"{FIELDS}:written_by", "type(old) is dict", "False")),
    "the old row is no write": (
        fuzz_sql,
        Mutation("contrib.replicated.sqlite._read_sets:_Hook.__call__", "change.old, ", "None, "),
    ),
    "cached statements are kept": (
        fuzz_sql,
        Mutation("contrib.replicated.sqlite._writer:Writer.apply", "self.raw.authorizer = self._authorize", "pass"),
    ),
    "ON restricts the left table": (
        fuzz_sql,
        Mutation(f"{PLANNER}:_Table.BestIndexObject", "info.set_aConstraintUsage_argvIndex(at, len(terms))", "pass"),
    ),
    "collations are ignored": (fuzz_sql, Mutation(f"{PLANNER}:Planner._plan", 'each[1].upper() == "BINARY"', "True")),
    "affinity is ignored": (fuzz_sql, Mutation(f"{PLANNER}:_is_compared_as_it_is", "int | float", "()")),
    "a new schema wakes nobody": (
        fuzz_sql,
        Mutation("contrib.replicated.sqlite._read_sets:Tracker.start_batch", "== schema", "or schema"),
    ),
    "a snapshot wakes nobody": (
        fuzz_cluster,
        Mutation("contrib.replicated._fields._machine:FieldsMachine._replace", "self._wrote()", "pass"),
    ),
    "old code serves clients": (
        fuzz_cluster,
        Mutation("node._reads._live_queries:LiveQueries.check_gate", "gate.runs_commands", "1"),
    ),
    "a lost set is not sent again": (
        fuzz_cluster,
        Mutation("client._live_queries:_Set._start_over", "dict.fromkeys(self._waits)", "{}"),
    ),
}
FIRST_SEEDS = {
    "cached statements are kept": 2,
    "ON restricts the left table": 2,
    "collations are ignored": 6,
    "affinity is ignored": 4,
}
"""Earlier seeds are known to miss the mutation, and would only take time."""


@pytest.mark.parametrize("name", MUTATIONS)
def test_fuzzer_finds_a_mutation(name: str) -> None:
    fuzz, mutation = MUTATIONS[name]
    with mutation.applied(), pytest.raises(Stale):
        for seed in range(FIRST_SEEDS.get(name, 0), 30):
            fuzz(seed)
