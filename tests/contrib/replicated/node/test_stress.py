"""
Three nodes of a class with real threads, which Python switches as often as it can, under load and faults.

The simulator runs each method in one step, so only this test sees what happens during one. Its threads make every run
different. It therefore does a fixed amount of work, and allows every outcome that a slow machine can cause.
"""

from __future__ import annotations

import contextlib  # trial takes a global named suppress for a list of warnings
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, NamedTuple

import pytest
from twisted.internet import reactor as global_reactor
from twisted.internet.defer import CancelledError, Deferred, DeferredList, gatherResults
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import TestCase

import zlayer_consensus as zc
from tests.kits.simulated_nodes.node_cluster import problems_of
from zlayer_consensus._util.threads import Interrupted
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import ConsensusError
from zlayer_consensus.storage import FileLogStore, FileStateMachine
from zlayer_consensus.testing import MemoryNetwork
from zlayer_consensus.testing._node_internals import NodeInternals

reactor: Any = global_reactor
CELLS = 20
ROUNDS = 2
"""How often each fault happens."""
BURSTS = 100
"""So often, queries are interrupted among others."""
SUCCESSES = 30
"""So many commands, and as many queries, have to succeed after each fault."""
MEMBERS = [zc.InitialMember(node_id, f"node{node_id}:1") for node_id in (1, 2, 3)]
CONFIG = zc.ConsensusConfig(
    probation=0,
    election_timeout_min_ms=300,
    election_timeout_max_ms=600,
    heartbeat_interval_ms=60,
    method_timeout=0.25,
    snapshot_logs_since_last=100,
    max_in_snapshot_log_to_keep=10,
    digest_interval=0.5,
)


class Journal(replicated.Replicated):
    """A list of tokens, and cells that each have its length. A token below 0 is that of a migration."""

    def append(self, token: int) -> int:
        raise NotImplementedError

    def cell(self, number: int) -> int:
        raise NotImplementedError

    def tokens(self, first: int = 0) -> list[int]:
        raise NotImplementedError

    @replicated.command
    def write(self, token: int, refuses: bool) -> int:
        length = self.append(token)
        if refuses:
            raise zc.DomainError("refused")
        return length

    @replicated.command
    def write_for_ever(self, token: int) -> int:
        while True:
            self.append(token)

    @replicated.query
    def look(self) -> tuple[list[int], list[int]]:
        """Return the cells, and the tokens from the last one that they count."""
        cells = [self.cell(number) for number in range(CELLS)]
        return cells, self.tokens(max(0, cells[0] - 1))

    @replicated.query
    def look_for_ever(self) -> None:
        while True:
            self.cell(0)


@dataclass
class InFields(Journal):
    journal: list[int] = field(default_factory=list)
    cells: dict[int, int] = field(default_factory=lambda: dict.fromkeys(range(CELLS), 0))

    def append(self, token: int) -> int:
        for number in range(CELLS):
            self.cells[number] += 1
        self.journal.append(token)
        return len(self.journal)

    def cell(self, number: int) -> int:
        return self.cells[number]

    def tokens(self, first: int = 0) -> list[int]:
        return self.journal[first:]

    @staticmethod
    def migration(token: int) -> object:
        def migrate(data: dict[str, Any]) -> None:
            data["cells"] = {number: value + 1 for number, value in data["cells"].items()}
            data["journal"].append(token)

        return migrate


class InTables(Journal, ReplicatedDatabase):
    migrations = {
        "journal": "CREATE TABLE journal (position INTEGER PRIMARY KEY, token)",
        "cells": "CREATE TABLE cells (number INTEGER PRIMARY KEY, value); INSERT INTO cells VALUES "
        + ", ".join(f"({number}, 0)" for number in range(CELLS)),
    }

    def append(self, token: int) -> int:
        self.db.execute("UPDATE cells SET value = value + 1")
        return int(
            self.db.execute("INSERT INTO journal (token) VALUES (?) RETURNING position", [token]).fetchall()[0][0]
        )

    def cell(self, number: int) -> int:
        return int(self.db.execute("SELECT value FROM cells WHERE number = ?", [number]).fetchone()[0])

    def tokens(self, first: int = 0) -> list[int]:
        return [
            each
            for (each,) in self.db.execute("SELECT token FROM journal WHERE position > ? ORDER BY position", [first])
        ]

    @replicated.query
    def count_to(self, end: int) -> int:
        """Count in a single statement, which never ends for -1."""
        sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?) SELECT count(*) FROM n"
        return int(self.db.execute(sql, [end]).fetchone()[0])

    @staticmethod
    def migration(token: int) -> object:
        return f"UPDATE cells SET value = value + 1; INSERT INTO journal (token) VALUES ({token})"


def release(kind: Any, number: int) -> Any:
    """Return a release of a class that has so many further migrations."""

    class Release(kind, name="journal"):  # type: ignore[misc, call-arg]  # the base class is a variable
        migrations = {f"deploy-{each}": kind.migration(-each) for each in range(1, number + 1)}

    return Release


class Seen(NamedTuple):
    """A client has learnt that the journal had this length, and ended with this token."""

    length: int
    token: int


@pytest.mark.slow
class StressTests(TestCase):
    timeout = 600

    def setUp(self) -> None:
        self.directory = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, self.directory)
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(1e-6)
        # An interruption can arrive in a finalizer, where Python only reports it. The node then sends another one.
        report = sys.unraisablehook
        self.patch(sys, "unraisablehook", lambda each: None if each.exc_type is Interrupted else report(each))
        self.random = Random(1)
        self.network = MemoryNetwork(reactor, self.random)
        self.nodes: dict[int, zc.ConsensusNode] = {}
        self.deploys = 0
        self.tokens = count(1)
        self.written: set[Seen] = set()
        self.read: set[Seen] = set()
        self.may_be_written: set[int] = set()
        self.longest = 0
        """The greatest length that any client knows."""
        self.successes = Counter[str]()
        self.is_over = False

    async def test_fields_give_no_lost_doubled_dirty_torn_or_stale_result(self) -> None:
        await self.stress(InFields)

    async def test_database_gives_no_lost_doubled_dirty_torn_or_stale_result(self) -> None:
        await self.stress(InTables)

    async def test_interruption_of_a_query_hits_no_other_one_in_its_batch(self) -> None:
        self.release = release(InTables, 0)
        self.addCleanup(self.close)
        node = await self.start(1)
        await node.bootstrap(MEMBERS[:1])
        await node.wait.ready(timeout=self.timeout)
        for _ in range(BURSTS):
            kept, given_up = [], []
            for number in range(1, 21):
                kept.append(node.query(InTables.count_to(number), stale=True, timeout=60))
                if self.random.random() < 0.2:
                    given_up.append(self.give_up_query(node))
            outcomes = await gatherResults(kept + given_up, consumeErrors=True)
            self.assertEqual(outcomes[:20], list(range(1, 21)))

    def give_up_query(self, node: zc.ConsensusNode) -> Deferred[Any]:
        """Let a query time out, or cancel it, at about the time at which a thread gets to it."""
        calls: list[Any] = [Journal.look(), InTables.count_to(1), InTables.count_to(-1), Journal.look_for_ever()]
        seconds, is_cancelled = self.random.uniform(0.0001, 0.006), self.random.random() < 0.5
        query: Deferred[Any] = node.query(
            self.random.choice(calls), stale=True, timeout=60 if is_cancelled else seconds
        )
        _ = query.addErrback(lambda failure: failure.trap(CancelledError, zc.DeadlineExceeded, zc.Overloaded))
        return deferLater(reactor, seconds, query.cancel).addCallback(lambda _: query) if is_cancelled else query

    async def stress(self, kind: Any) -> None:
        self.kind, self.release = kind, release(kind, 0)
        self.addCleanup(self.close)
        await gatherResults([(await self.start(each.node_id)).bootstrap(MEMBERS) for each in MEMBERS])
        work = [self.repeat(self.write) for _ in range(4)] + [self.repeat(self.look) for _ in range(4)]
        running = [Deferred.fromCoroutine(each) for each in (*work, self.inject_faults())]
        for _, outcome in await DeferredList([each.addBoth(self.end) for each in running], consumeErrors=True):
            if isinstance(outcome, Failure):
                outcome.raiseException()
        await self.check_journals()

    def end(self, result: object) -> object:
        self.is_over = True
        return result

    async def start(self, node_id: int) -> zc.ConsensusNode:
        directory, address, application = (
            f"{self.directory}/{node_id}",
            f"node{node_id}:1",
            zc.Application(self.release),
        )
        node = self.nodes[node_id] = zc.ConsensusNode(
            node_id=node_id,
            peer_address=address,
            config=CONFIG,
            application=application,
            log_store=FileLogStore(directory, node_id, reactor=reactor, segment_bytes=1 << 18, reserve_bytes=1 << 16),
            state_machine=FileStateMachine(directory, application.make_machine(), reactor=reactor),
            network=self.network.endpoint(address),
            clock=reactor,
        )
        self.network.attach(address, node)
        await node.start()
        return node

    async def close(self) -> None:
        self.is_over = True
        await gatherResults([node.shutdown() for node in self.nodes.values()])

    # The clients

    async def repeat(self, operation: Callable[[zc.ConsensusNode], Awaitable[object]]) -> None:
        while not self.is_over:
            if not await self.succeeds(operation(self.random.choice(list(self.nodes.values())))):
                await deferLater(reactor, 0.01)  # a node that is down fails at once

    async def succeeds(self, operation: Awaitable[object]) -> bool:
        """Return whether an operation has a result. No method may fail, except at the time limit."""
        try:
            await operation
        except ConsensusError as error:
            if isinstance(error, zc.CallFailed) and error.exception != "TimeoutError":
                raise
            return False
        return True

    async def write(self, node: zc.ConsensusNode) -> None:
        token, known, refuses = next(self.tokens), self.longest, self.random.random() < 0.1
        try:
            length = await node.propose(Journal.write(token, refuses), timeout=2, retry=self.random.random() < 0.8)
        except ConsensusError as error:
            if error.may_have_happened and not refuses:
                self.may_be_written.add(token)
            raise
        self.assertGreater(length, known, "a command has run on a stale state")
        self.written.add(Seen(length, token))
        self.longest = max(self.longest, length)
        self.successes["command"] += 1

    async def look(self, node: zc.ConsensusNode) -> None:
        known, stale = self.longest, self.random.random() < 0.3
        cells, last = await node.query(Journal.look(), stale=stale, timeout=2)
        length = cells[0]
        self.assertEqual((cells, len(last)), ([length] * CELLS, min(1, length)), "a query has seen a torn state")
        self.assertTrue(stale or length >= known, f"a query has seen the stale length {length}, after {known}")
        self.read.update(Seen(length, token) for token in last)
        self.longest = max(self.longest, length)
        self.successes["query"] += 1

    # The faults

    async def inject_faults(self) -> None:
        faults = [self.partition, self.transfer, self.crash, self.deploy, self.snapshot, self.exceed_limits] * ROUNDS
        self.random.shuffle(faults)
        await self.progress()
        for fault in faults:
            if not self.is_over:
                leaders = [node for node in self.nodes.values() if node.is_leader]
                await self.succeeds(fault(self.random.choice([*self.nodes.values(), *leaders * 3])))
                await self.progress()

    async def progress(self) -> None:
        """Wait until the clients have had more results."""
        self.successes.clear()
        while min(self.successes["command"], self.successes["query"]) < SUCCESSES and not self.is_over:
            for node in self.nodes.values():
                self.assert_healthy(node)
            await deferLater(reactor, 0.05)

    def assert_healthy(self, node: zc.ConsensusNode) -> None:
        internals = NodeInternals(node)
        self.assertTrue(internals.running, f"node {node.node_id} has stopped")
        self.assertEqual((internals.digest_alarm, problems_of(node, "void_entry")), ("", {}))

    async def partition(self, node: zc.ConsensusNode) -> None:
        others = [each.peer_address for each in self.nodes.values() if each is not node]
        self.network.partition([node.peer_address], others)
        await deferLater(reactor, 1.5 * CONFIG.election_timeout_max, self.network.heal)

    async def transfer(self, node: zc.ConsensusNode) -> None:
        await node.transfer_leadership()

    async def crash(self, node: zc.ConsensusNode) -> None:
        self.assert_healthy(node)
        self.network.detach(node.peer_address)
        NodeInternals(node).abort()
        await node.when_stopped()
        await self.start(node.node_id)

    async def deploy(self, _node: zc.ConsensusNode) -> None:
        self.deploys += 1
        self.release = release(self.kind, self.deploys)
        for node in list(self.nodes.values()):
            self.assert_healthy(node)
            await node.shutdown()
            self.network.detach(node.peer_address)
            await (await self.start(node.node_id)).wait.ready(timeout=self.timeout)

    async def snapshot(self, node: zc.ConsensusNode) -> None:
        await node.snapshot()

    async def exceed_limits(self, node: zc.ConsensusNode) -> None:
        await self.succeeds(node.propose(Journal.write_for_ever(next(self.tokens))))
        await node.query(Journal.look_for_ever(), timeout=2 * CONFIG.method_timeout)

    # The result

    async def journal_at(self, node: zc.ConsensusNode) -> list[int]:
        while True:
            self.assert_healthy(node)
            with contextlib.suppress(ConsensusError):
                tokens: list[int] = await node.read_state(lambda state: state.tokens())
                return tokens
            await deferLater(reactor, 0.05)

    async def check_journals(self) -> None:
        migrations = set(range(-self.deploys, 0))
        allowed = {each.token for each in self.written} | self.may_be_written | migrations
        for node in self.nodes.values():
            tokens = await self.journal_at(node)
            states = {Seen(*each) for each in enumerate(tokens, 1)}
            self.assertEqual([token for token, times in Counter(tokens).items() if times > 1], [], "doubled")
            self.assertEqual((self.written - states, migrations - set(tokens)), (set(), set()), "lost")
            self.assertEqual(set(tokens) - allowed, set(), "commands that have failed have taken effect")
            self.assertEqual(self.read - states, set(), "queries have seen dirty states")
