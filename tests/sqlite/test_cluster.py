"""Tests for an ``SqliteStateMachine`` in a cluster."""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import apsw
import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase, TestCase

import zlayer_consensus as zc
from tests.kits.sqlite import sqlite_application
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.sqlite import Database, SqliteStateMachine
from zlayer_consensus.testing import Cluster, MemoryNetwork
from zlayer_consensus.testing.simulation import simulate

from ..kits.real_disk import mount
from ..kits.sqlite import HeldExecutor, damage_index, fill_disk

TABLE = "CREATE TABLE jobs (name TEXT PRIMARY KEY, due INTEGER, luck DEFAULT (random()), at DEFAULT CURRENT_TIMESTAMP)"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
RENAME = "ALTER TABLE jobs RENAME name TO title"


def add(db: Database, name: Any, context: zc.ApplyContext) -> int:
    column = "name" if db.version < 2 else "title"
    db.execute(f"INSERT INTO jobs ({column}, due) VALUES (?, ?)", [name, context.elapsed_ms + 20_000])
    return db.version


@dataclass(frozen=True)
class Jobs(zc.Query[list[str]]):
    pass


@dataclass(frozen=True)
class Select(zc.Query[list[tuple[int | str | bytes, ...]]]):
    sql: str


def jobs(db: Database, query: Jobs | None = None) -> list[str]:
    return [row[0] for row in db.execute("SELECT * FROM jobs ORDER BY rowid")]


def release(*later: Any, **options: Any) -> Any:
    return sqlite_application(
        add,
        migrations=dict(enumerate((TABLE, *later), 1)),
        next_timer=lambda db: db.execute("SELECT min(due) FROM jobs").fetchone()[0],
        on_timer=lambda db, context: db.execute("DELETE FROM jobs WHERE due <= ?", [context.elapsed_ms]).rowcount,
        **options,
    )


class ClusterTests(SynchronousTestCase):
    def start(self, application: Any, size: int = 3) -> Cluster[Any, Any, Database]:
        cluster: Cluster[Any, Any, Database] = Cluster(application, size)
        self.addCleanup(cluster.close)
        return cluster

    def hold_migration(self, cluster: Cluster[Any, Any, Database], *commands: str) -> HeldExecutor:
        """Upgrade a cluster, and wait until the migration of node 1 is pending. ``commands`` are applied first."""
        threads, application = HeldExecutor(held=False), release(RENAME)
        for node_id in (1, 2, 3):
            cluster.restart(node_id, application)
            if node_id == 1:
                for command in commands:
                    cluster.propose(command, at=1)
                machine: Any = cluster.read(lambda db: db, at=1)
                machine._changes = threads
                threads.held = True
        self.addCleanup(threads.release)
        cluster.advance_until(lambda: threads.calls)
        return threads

    def test_member_sees_effects_of_timers_and_of_commands_proposed_at_other_members(self) -> None:
        cluster = self.start(release(query=jobs))
        changes: list[Any] = []
        cluster.node(2).on_state_change(changes.append)
        self.assertEqual(cluster.propose("a", at=1), 1)
        self.assertEqual(self.assertRaises(zc.DomainError, cluster.propose, "a", at=3).reason, "constraint")
        self.assertEqual(cluster.query(Jobs(), at=2), ["a"])
        cluster.skip(30)
        self.assertEqual(cluster.read(jobs, at=2), [])
        self.assertEqual([change.result for change in changes], [1, None, 1])

    def test_database_is_rebuilt_from_snapshot_and_log(self) -> None:
        cluster = self.start(release(RENAME), 1)
        cluster.propose("a")
        cluster.wait(cluster.node().trigger("snapshot"))
        cluster.propose("b")
        before = cluster.read(lambda db: db.execute("SELECT * FROM jobs").fetchall())
        cluster.crash(1)
        cluster.restart(1)
        self.assertEqual(
            cluster.read(lambda db: (db.version, db.execute("SELECT * FROM jobs").fetchall())), (2, before)
        )

    def test_migration_runs_when_all_members_are_upgraded(self) -> None:
        cluster = self.start(release())
        for node_id in (1, 2, 3):
            self.assertEqual(cluster.propose(str(node_id)), 1)
            cluster.restart(node_id, release(RENAME))
        cluster.advance_until(lambda: cluster.node().metrics().cluster_version == 2)
        self.assertEqual(cluster.propose("4"), 2)
        self.assertEqual(cluster.read(lambda db: db.execute("SELECT max(title) FROM jobs").fetchone(), at=1), ("4",))

    def test_shutdown_during_a_migration_does_not_wait_for_a_snapshot(self) -> None:
        cluster = self.start(release())
        threads = self.hold_migration(cluster, "a")
        node = cluster.node(1)
        stopped = node.shutdown()
        cluster.advance(2)
        self.assertTrue(node.metrics().stopped)
        threads.release()
        cluster.wait(stopped)

    def test_commands_snapshots_and_linearizable_reads_wait_until_migration_has_ended(self) -> None:
        cluster = self.start(release())
        threads = self.hold_migration(cluster)
        node, leader = cluster.node(1), cluster.leader()
        proposal, snapshot, read = node.propose("a"), node.trigger("snapshot"), node.read_state(lambda db: db.version)
        cluster.advance(2)
        self.assertNoResult(read)
        self.assertEqual(cluster.read(lambda db: (db.version, jobs(db)), at=1, linearizable=False), (1, []))
        self.assertNoResult(snapshot)
        threads.release()
        cluster.wait(snapshot)
        self.assertEqual((cluster.wait(proposal), cluster.wait(read), cluster.leader()), (2, 2, leader))
        self.assertEqual(cluster.read(jobs, at=1), ["a"])

    @pytest.mark.slow
    def test_leaders_snapshot_is_installed_only_after_the_migration_has_ended(self) -> None:
        cluster = Cluster(release(), config=zc.ConsensusConfig(max_in_snapshot_log_to_keep=0))
        self.addCleanup(cluster.close)
        threads = self.hold_migration(cluster)
        changes: list[Any] = []
        cluster.node(1).on_state_change(changes.append)
        cluster.partition([1])
        cluster.propose("a")
        cluster.advance(60)
        cluster.propose("b")
        cluster.wait(cluster.node().trigger("snapshot"))
        cluster.advance(5)
        cluster.heal()
        cluster.advance_until(lambda: cluster.node(1).metrics().snapshot == cluster.node().metrics().snapshot)
        self.assertEqual((len(threads.calls), changes), (1, []))
        threads.release()
        self.assertEqual(cluster.read(lambda db: (db.version, jobs(db)), at=1), (2, ["b"]))
        self.assertEqual(cluster.propose("c", at=1), 2)

    def test_subscribers_get_snapshot_restored_after_a_migration(self) -> None:
        """A migration can change any row without a command, so subscribers have to read the state again."""
        cluster = self.start(release())
        threads = self.hold_migration(cluster)
        changes: list[Any] = []
        cluster.node(1).on_state_change(changes.append)
        threads.release()
        cluster.advance(1)
        self.assertEqual([type(change) for change in changes], [zc.SnapshotRestored])

    def test_migration_that_fails_despite_its_trial_stops_the_node_until_a_corrected_release_starts(self) -> None:
        cluster = self.start(release(), 1)
        cluster.propose("a")
        self.patch(SqliteStateMachine, "try_version", lambda _self, _context, _copied: succeed(None))
        with self.assertRaisesRegex(sqlite3.OperationalError, "no such table: typo"):
            cluster.restart(1, release("DELETE FROM jobs; DROP TABLE typo"))
            cluster.advance(10)
        self.assertEqual(len(self.flushLoggedErrors(sqlite3.OperationalError)), 1)
        self.assertRaises(ValueError, cluster.node, 1)
        cluster.restart(1, release(RENAME))
        self.assertEqual((cluster.propose("b"), cluster.read(jobs)), (2, ["a", "b"]))

    def test_full_disk_stops_the_node_even_if_exceptions_are_results(self) -> None:
        def apply(db: Database, name: str, context: zc.ApplyContext) -> None:
            fill_disk(db)
            db.execute("INSERT INTO jobs (name) VALUES (?)" if name else "nonsense", [name])

        cluster = self.start(sqlite_application(apply, migrations={1: TABLE}, exceptions_are_results=True), 1)
        self.assertEqual(self.assertRaises(zc.CallFailed, cluster.propose, "").exception, "OperationalError")
        self.assertRaises(zc.StorageFull, cluster.propose, "a" * 50_000)
        self.flushLoggedErrors()

    def test_member_whose_working_copy_is_damaged_stops_instead_of_saving_it(self) -> None:
        cluster = self.start(release(), 1)
        cluster.propose("needle")
        machine: Any = cluster.read(lambda db: db)
        machine._writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        damage_index(machine._writer.path, b"needle", b"noodle")
        node = cluster.node()
        with self.assertRaisesRegex(zc.StorageFailed, "the database is damaged"):
            cluster.wait(node.trigger("snapshot"))
            cluster.advance(1)
        self.assertEqual((node.metrics().stopped, node.metrics().snapshot), (True, None))
        self.flushLoggedErrors()
        cluster.restart(1)
        self.assertEqual(self.assertRaises(zc.DomainError, cluster.propose, "needle").reason, "constraint")

    def test_status_names_the_library(self) -> None:
        self.assertIn(f"SQLite {apsw.sqlite_lib_version()} ", self.start(release(), 1).node().metrics().library)

    def test_results_of_queries_are_limited_by_their_size_and_not_by_their_rows(self) -> None:
        cluster = self.start(release(query=lambda db, query: db.execute(query.sql).fetchall()), 1)
        numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) SELECT {} FROM n"
        self.assertEqual(len(cluster.query(Select(numbers.format(20_000, "i, i, i, i, i, 'text'")))), 20_000)
        for sql in (numbers.format(3, "zeroblob(3000000)"), numbers.format(160_000, "1, 1, 1, 1, 1, 1")):
            with self.assertRaisesRegex(zc.ConversionError, "select fewer rows"):
                cluster.query(Select(sql))
        self.assertRaisesRegex(zc.CallFailed, "too big", cluster.query, Select("SELECT zeroblob(200000000)"))
        self.flushLoggedErrors(sqlite3.DataError)

    def test_members_with_different_rows_raise_digest_alarm(self) -> None:
        cluster = self.start(release())
        cluster._replicas.is_enabled = False  # it would notice the difference before the nodes do
        machine: Any = cluster.read(lambda db: db, at=2)
        machine._writer.run("INSERT INTO jobs (name) VALUES ('only here')")
        cluster.propose("a")
        cluster.advance_until(lambda: (digest := cluster.node().metrics().digest) and digest.alarms, 300)
        self.flushLoggedErrors()


class VersionTests(SynchronousTestCase):
    def test_migration_above_the_version_of_a_state_machine_is_refused(self) -> None:
        application = sqlite_application(lambda db, command, context: None, migrations={2: ""}, version=1)
        self.assertRaisesRegex(ValueError, "migration 2 would never run", Cluster, application)


class SimulatorTests(SynchronousTestCase):
    def simulate(self, migration: Any, *seeds: int) -> None:
        def commands(random: Random, client: int) -> str:
            return f"job {random.getrandbits(40)}"

        simulate(release(), upgrade_to=release(migration), commands=commands, read=jobs, seeds=seeds)

    @pytest.mark.slow
    def test_simulator_accepts_an_upgrade_with_a_migration(self) -> None:
        self.simulate(RENAME, 1)

    @pytest.mark.slow
    def test_simulator_detects_a_nondeterministic_migration(self) -> None:
        def migrate(db: Database, context: zc.ApplyContext) -> None:
            db.execute(RENAME)
            db.execute("INSERT INTO jobs (title) VALUES (?)", [os.urandom(8).hex()])

        with self.assertRaisesRegex(AssertionError, "a new version: the state's digest"):
            self.simulate(migrate, 1)


class ThreadTests(TestCase):
    """One node with real files and threads."""

    timeout = 120

    async def start(self, directory: str, application: Any) -> Any:
        from twisted.internet import reactor

        self.reactor: Any = reactor
        node = ConsensusNode(
            application=application,
            node_id=1,
            address="one:1",
            log_store=zc.FileLogStore(directory, 1, reactor=reactor),
            state_machine=zc.FileStateMachine(directory, application.make_machine(), reactor=reactor),
            network=MemoryNetwork(self.reactor, Random(0)).endpoint("one:1"),
            clock=reactor,
        )
        self.addCleanup(node.shutdown)
        await node.start()
        await node.bootstrap([zc.InitialMember(1, "one:1")])
        await node.wait.ready(60)
        return node

    async def wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await deferLater(self.reactor, 0.01)

    async def test_commands_and_snapshots_proceed_during_a_query_and_survive_a_restart(self) -> None:
        directory, resume, started = self.mktemp(), threading.Event(), threading.Event()
        self.addCleanup(resume.set)
        names: list[str] = []

        def migrate(db: Database, context: zc.ApplyContext) -> None:
            names.append(threading.current_thread().name)
            db.executescript(f"{TABLE}; {RENAME}")

        def slow(db: Database, query: Jobs) -> list[str]:
            started.set()
            resume.wait(60)
            return jobs(db)

        application: Any = sqlite_application(add, migrations={2: migrate}, query=slow)
        node = await self.start(directory, application)
        await node.propose("a", timeout=60)
        reading = node.query(Jobs(), 60)
        await self.wait_until(started.is_set)
        await node.propose("b", timeout=60)
        await node.trigger("snapshot")
        resume.set()
        self.assertEqual(await reading, ["a"])
        await node.shutdown()
        self.assertFalse(os.path.exists(f"{directory}/work"))
        node = await self.start(directory, application)
        self.assertEqual((await node.read_state(jobs, 60), names), (["a", "b"], ["sqlite changes"]))

    @pytest.mark.slow
    async def test_overlapping_queries_give_way_before_the_wal_fills_the_disk(self) -> None:
        def update(db: Database, command: int, context: zc.ApplyContext) -> None:
            db.execute("UPDATE t SET value = zeroblob(?)", [command])

        def read(db: Database, query: Jobs) -> None:
            db.execute(ENDLESS).fetchall()

        table = "CREATE TABLE t (value); INSERT INTO t VALUES (1)"
        directory = mount(self, 128 << 20) + "/node"
        node = await self.start(directory, sqlite_application(update, migrations={1: table}, query=read))
        refusals: list[Any] = []
        for number in range(400):  # each writes 1 MB
            if number % 10 == 0:
                _ = node.query(Jobs(), 100).addErrback(lambda failure: refusals.append(failure.value))
            await node.propose(1_000_000 + number, timeout=60)
        self.assertEqual({each.reason for each in refusals}, {"query_interrupted"})

    @pytest.mark.slow
    async def test_really_full_disk_stops_the_node_with_storage_full(self) -> None:
        def insert(db: Database, command: int, context: zc.ApplyContext) -> None:
            db.execute("INSERT INTO t VALUES (zeroblob(?)), (zeroblob(?1)), (zeroblob(?1))", [command])

        application: Any = sqlite_application(insert, migrations={1: "CREATE TABLE t (value)"})
        node = await self.start(mount(self, 128 << 20) + "/node", application)
        await self.assertFailure(node.propose(60_000_000, timeout=60), zc.ConsensusError)
        self.assertIsInstance(await node.when_stopped(), zc.StorageFull)
        self.flushLoggedErrors()

    async def test_timeout_frees_the_thread_of_a_query_with_few_but_slow_instructions(self) -> None:
        """Counting instructions would not do: each ``LIKE`` here takes many milliseconds."""
        sql = f"{ENDLESS} WHERE hex(zeroblob(5000 + i)) LIKE '%' || hex(zeroblob(1000)) || '1'"
        node = await self.start(self.mktemp(), release(query=lambda db, query: db.execute(query.sql).fetchall()))
        for slow in [node.query(Select(sql), 0.2) for _ in range(4)]:
            await self.assertFailure(slow, zc.DeadlineExceeded)
        self.assertEqual(await node.query(Select("SELECT 1"), 60), [(1,)])

    async def test_timeout_and_shutdown_interrupt_a_query(self) -> None:
        events: list[str] = []

        def endless(db: Database, query: Jobs) -> None:
            events.append("started")
            try:
                db.execute(ENDLESS)
            finally:
                events.append("ended")

        node = await self.start(self.mktemp(), release(query=endless))
        await self.assertFailure(node.query(Jobs(), 0.05, linearizable=False), zc.DeadlineExceeded)
        await self.wait_until(lambda: "ended" in events)
        events.clear()
        reading: Deferred[Any] = self.assertFailure(node.query(Jobs(), 600), zc.NodeStopped)
        await self.wait_until(lambda: events)
        await node.shutdown()
        await reading
