"""Tests for a ``ReplicatedDatabase`` in a cluster."""

from __future__ import annotations

import contextlib
import os
import shutil
import sqlite3
import threading
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import apsw
import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase, TestCase

import zlayer_consensus as zc
from tests.contrib.kits.storage.sqlite import HeldExecutor, Scripted, damage_index, database_class, fill_disk, numbered
from tests.kits.storage.real_disk import mount
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import Database
from zlayer_consensus.errors import OutOfSpace, SnapshotFailed
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.testing import Cluster, MemoryNetwork
from zlayer_consensus.testing._node_internals import NodeInternals
from zlayer_consensus.testing.simulation import simulate

TABLE = "CREATE TABLE jobs (name TEXT PRIMARY KEY, token, luck DEFAULT (random()), at DEFAULT CURRENT_TIMESTAMP)"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
DUE = "ALTER TABLE jobs ADD due DEFAULT 7"
BOSSES = """
CREATE TABLE p (id INTEGER PRIMARY KEY, mail UNIQUE,
    boss REFERENCES p ON DELETE SET NULL DEFERRABLE INITIALLY DEFERRED);
INSERT INTO p VALUES (1, 'a', NULL), (2, 'b', 1);
"""
REPLACE_BOSS = "UPDATE OR REPLACE p SET mail = 'a' WHERE id = 2"


class Jobs(Scripted):
    @replicated.command
    def add(self, name: str) -> None:
        self.db.execute("INSERT INTO jobs (name, token) VALUES (?, ?)", [name, uuid4()])
        self.timers.set(Jobs.remove(name), after=1000)

    @replicated.command
    def remove(self, name: str) -> int:
        return self.db.execute("DELETE FROM jobs WHERE name = ?", [name]).rowcount

    @replicated.command
    def run(self, sql: str) -> None:
        self.db.execute(sql)

    @replicated.query
    def names(self) -> list[str]:
        return names(self)

    @replicated.query
    def select(self, sql: str) -> list[tuple[int | str | bytes, ...]]:
        return self.db.execute(sql).fetchall()


def names(jobs: Any) -> list[str]:
    return [row[0] for row in jobs.db.execute("SELECT * FROM jobs ORDER BY rowid")]


def release(**later: Any) -> Any:
    return database_class({"jobs": TABLE, **later}, Jobs)


def machine_of(node: Any) -> Any:
    return node.machine


def problems(node: Any) -> dict[str, Any]:
    return {each.kind: each for each in node.metrics().problems}


def insert_of(size: int) -> str:
    """Return a short statement that writes about so many bytes."""
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT {size >> 20})"
    return f"{numbers} INSERT INTO jobs (token) SELECT zeroblob({1 << 20}) FROM n"


class ClusterTests(SynchronousTestCase):
    def start(self, application: Any, size: int = 3, **options: Any) -> Any:
        cluster: Any = Cluster(application, size, **options)
        self.addCleanup(cluster.close)
        return cluster

    def hold_changes(self, cluster: Any) -> tuple[int, HeldExecutor]:
        """Keep a follower in the middle of applying the job ``a``; return its id, and the thread that does so."""
        follower = cluster.wait_for_leader() % 3 + 1
        cluster.advance(1)
        thread = machine_of(cluster.node(follower))._changes = HeldExecutor()
        self.addCleanup(thread.release)
        cluster.at(cluster.wait_for_leader()).propose(Jobs.add("a"))
        cluster.advance_until(lambda: thread.calls)
        return follower, thread

    @pytest.mark.slow
    def test_member_sees_effects_of_timers_and_of_commands_proposed_at_other_members(self) -> None:
        cluster = self.start(release())
        cluster.at(1).propose(Jobs.add("a"))
        self.assertEqual(self.assertRaises(zc.DomainError, cluster.at(3).propose, Jobs.add("a")).reason, "constraint")
        self.assertEqual(cluster.at(2).query(Jobs.names()), ["a"])
        self.assertEqual(len({repr(cluster.at(n).query(Jobs.select("SELECT * FROM jobs"))) for n in (1, 2, 3)}), 1)
        cluster.skip(1001)
        cluster.advance(1)
        self.assertEqual(cluster.at(2).read_state(names), [])

    def test_database_and_timers_are_rebuilt_from_snapshot_and_log(self) -> None:
        cluster, everything = self.start(release(due=DUE), 1), Jobs.select("SELECT * FROM jobs")
        cluster.propose(Jobs.add("a"))
        cluster.wait(cluster.node().snapshot())
        cluster.propose(Jobs.add("b"))
        before = cluster.query(everything)
        cluster.crash(1)
        cluster.restart(1)
        self.assertEqual(cluster.query(everything), before)
        cluster.skip(1001)
        cluster.advance(1)
        self.assertEqual(cluster.query(everything), [])

    def test_commands_after_one_that_ends_the_batch_take_effect(self) -> None:
        cluster = self.start(release())
        node, conflict = cluster.node(), Jobs.run("INSERT OR ROLLBACK INTO jobs (name) VALUES ('a')")
        first, refused, last = (node.propose(each, retry=False) for each in (Jobs.add("a"), conflict, Jobs.add("b")))
        self.assertEqual(self.assertRaises(zc.DomainError, cluster.wait, refused).reason, "constraint")
        self.assertEqual((cluster.wait(first), cluster.wait(last), cluster.read_state(names)), (None, None, ["a", "b"]))

    @pytest.mark.slow
    def test_migration_reaches_members_that_still_have_the_old_release(self) -> None:
        cluster, new = self.start(release()), release(due=DUE)
        cluster.propose(Jobs.add("a"))
        cluster.restart(1, new)
        cluster.advance(5)
        for node_id in (1, 2, 3):
            self.assertEqual(cluster.at(node_id).query(Jobs.select("SELECT name, due FROM jobs")), [("a", 7)])

    @pytest.mark.slow
    def test_shutdown_gives_up_its_snapshot_if_applying_changes_takes_too_long(self) -> None:
        cluster = self.start(release())
        follower, thread = self.hold_changes(cluster)
        node = cluster.node(follower)
        stopped = node.shutdown()
        cluster.advance(7)
        self.assertTrue(node.metrics().stopped)
        thread.release()
        cluster.wait(stopped)

    @pytest.mark.slow
    def test_snapshots_and_linearizable_reads_wait_until_changes_are_applied(self) -> None:
        cluster = self.start(release())
        follower, thread = self.hold_changes(cluster)
        node, leader = cluster.node(follower), cluster.wait_for_leader()
        snapshot, read = node.snapshot(), node.read_state(names)
        cluster.advance(2)
        self.assertNoResult(read)
        self.assertNoResult(snapshot)
        thread.release()
        cluster.wait(snapshot)
        self.assertEqual((cluster.wait(read), cluster.wait_for_leader()), (["a"], leader))

    @pytest.mark.slow
    def test_leaders_snapshot_is_installed_only_after_the_changes_are_applied(self) -> None:
        cluster = self.start(release(), config=zc.ConsensusConfig(max_in_snapshot_log_to_keep=0))
        follower, thread = self.hold_changes(cluster)
        node = cluster.node(follower)
        cluster.partition([follower])
        cluster.at(cluster.wait_for_leader()).propose(Jobs.add("b"))
        cluster.advance(60)
        cluster.wait(cluster.node().snapshot())
        cluster.advance(5)
        cluster.heal()
        cluster.advance_until(lambda: node.metrics().snapshot == cluster.node().metrics().snapshot)
        self.assertEqual(len(thread.calls), 1)
        thread.release()
        cluster.at(follower).propose(Jobs.add("c"))
        self.assertEqual(cluster.at(follower).read_state(names), ["a", "b", "c"])

    @pytest.mark.slow
    def test_subscribers_get_snapshot_restored_after_a_migration(self) -> None:
        """A migration can change any row without a command, so subscribers have to read the state again."""
        cluster = self.start(release())
        cluster.propose(Jobs.add("a"))
        cluster.advance(1)
        changes: list[Any] = []
        cluster.node(2).on_state_change(changes.append)
        cluster.restart(1, release(due=DUE))
        cluster.advance(5)
        self.assertEqual([type(change) for change in changes], [zc.SnapshotRestored])

    @pytest.mark.slow
    def test_member_at_which_a_statement_differs_applies_nothing_more_and_keeps_running(self) -> None:
        cluster = self.start(release())
        cluster.propose(Jobs.add("a"))
        cluster.advance(1)
        cluster._replicas.is_enabled = False  # it would notice the difference before the nodes do
        node = cluster.node(cluster.wait_for_leader() % 3 + 1)
        machine_of(node)._writer.run("INSERT INTO jobs (name) VALUES ('b')")
        for name in "bc":
            cluster.at(cluster.wait_for_leader()).propose(Jobs.add(name))
        cluster.advance(5)
        self.assertIn("INSERT INTO jobs (name, token)", node.metrics().release.unfit)
        self.assertEqual((node.metrics().stopped, machine_of(node).read(names)), (False, ["a", "b"]))
        self.flushLoggedErrors()

    @pytest.mark.slow
    def test_entry_that_cannot_be_applied_is_named_and_those_before_it_in_its_batch_are_applied(self) -> None:
        cluster = self.start(release())
        cluster._replicas.is_enabled = False  # it would notice the difference before the nodes do
        follower, thread = self.hold_changes(cluster)
        leader, node = cluster.wait_for_leader(), cluster.node(follower)
        machine_of(node)._writer.run("INSERT INTO jobs (name) VALUES ('d')")
        for name in "bcd":
            cluster.at(leader).propose(Jobs.add(name))
        index = cluster.node(leader).metrics().last_applied
        cluster.at(leader).propose(Jobs.add("e"))
        cluster.advance(1)
        thread.release()
        cluster.advance(1)
        self.assertRegex(node.metrics().release.unfit, f"cannot apply entry {index}: .*restore --before {index}")
        self.assertEqual((node.metrics().last_applied, machine_of(node).read(names)), (index - 1, [*"dabc"]))
        self.flushLoggedErrors()

    def test_defect_in_applying_stops_the_node_with_the_index_and_the_way_out(self) -> None:
        cluster = self.start(release(), 1)
        cluster.propose(Jobs.add("a"))
        node = cluster.node()
        index = node.metrics().last_applied + 1
        self.patch(machine_of(node), "apply", lambda changes, context: 1 / 0)
        self.assertRaises(ZeroDivisionError, cluster.propose, Jobs.add("b"))
        self.assertRegex(str(self.successResultOf(node.when_stopped())), f"entry {index} .*restore --before {index}")
        self.flushLoggedErrors()

    @pytest.mark.slow
    def test_command_that_repairs_a_foreign_key_which_sqlite_has_broken_stops_nobody(self) -> None:
        """SQLite's count of violations becomes negative, which only a commit would notice."""
        cluster = self.start(release(bosses=BOSSES))
        for sql in (REPLACE_BOSS, "INSERT INTO p VALUES (3, 'c', 1), (1, 'd', NULL)"):
            cluster.propose(Jobs.run(sql))
        self.assertRaises(zc.DomainError, cluster.propose, Jobs.run("INSERT INTO p VALUES (4, 'e', 9)"))
        for node_id in (1, 2, 3):
            self.assertEqual(cluster.at(node_id).query(Jobs.select("SELECT id FROM p ORDER BY 1")), [(1,), (2,), (3,)])

    def test_command_that_fills_the_disk_is_refused_and_its_timer_is_kept(self) -> None:
        def fill(jobs: Any) -> None:
            fill_disk(jobs.db)
            with contextlib.suppress(Exception):
                jobs.add("a" * 50_000)
            raise zc.DomainError("no")

        cluster, call = self.start(release(), 1), Jobs.change(numbered(fill))
        self.assertRaises(OutOfSpace, cluster.propose, call)
        cluster.propose(Jobs.change(numbered(lambda jobs: jobs.timers.set(call, after=1))))
        self.assertRaisesRegex(zc.CallFailed, "lacks the space", cluster.advance, 3)
        self.assertIn("timers_fail", problems(cluster.node()))
        self.flushLoggedErrors()

    @pytest.mark.slow
    def test_command_whose_pages_are_still_in_memory_is_refused_if_the_disk_lacks_space_for_them(self) -> None:
        cluster = self.start(release())
        self.patch(shutil, "disk_usage", lambda path: SimpleNamespace(free=12 << 20))
        insert = "INSERT INTO jobs (name, token) VALUES ('a', zeroblob({}))"
        self.assertRaises(OutOfSpace, cluster.propose, Jobs.run(insert.format(6 << 20)))
        cluster.propose(Jobs.run(insert.format(1 << 20)))
        self.flushLoggedErrors()

    @pytest.mark.slow
    def test_damaged_member_saves_no_snapshot_and_hands_over_and_a_restart_repairs_it(self) -> None:
        cluster = self.start(release())
        cluster.propose(Jobs.add("needle"))
        leader = cluster.wait_for_leader()
        node = cluster.node(leader)
        machine_of(node)._writer.run("PRAGMA wal_checkpoint(TRUNCATE)")
        damage_index(machine_of(node)._writer.path, b"needle", b"noodle")
        with self.assertRaisesRegex(SnapshotFailed, "the database is damaged"):
            cluster.wait(node.snapshot())
        cluster.advance(5)
        self.assertNotEqual(cluster.wait_for_leader(), leader)
        self.assertEqual((node.metrics().snapshot, "database_damaged" in problems(node)), (None, True))
        cluster.restart(leader)
        cluster.advance(5)
        cluster.wait(cluster.node(leader).snapshot())
        self.flushLoggedErrors()

    @pytest.mark.slow
    def test_cluster_whose_index_sqlite_has_damaged_goes_on_and_is_repaired_as_the_alarm_says(self) -> None:
        cluster = self.start(release(bosses=BOSSES, index="CREATE INDEX bosses ON p (boss)"))
        for sql in (REPLACE_BOSS, "INSERT INTO p VALUES (3, 'c', 1), (1, 'd', NULL)"):
            cluster.propose(Jobs.run(sql))
        first = cluster.node(cluster.wait_for_leader())
        self.assertRaisesRegex(zc.CallFailed, "damaged", cluster.propose, Jobs.run("DELETE FROM p"))
        self.assertIn("REINDEX", problems(first)["database_damaged"].remedy)
        for node_id in (1, 2, 3):
            self.assertRaises(SnapshotFailed, cluster.wait, cluster.node(node_id).snapshot())
        cluster.advance(10)
        cluster.propose(Jobs.run("REINDEX"))
        cluster.advance(1)
        for node_id in (1, 2, 3):
            cluster.wait(cluster.node(node_id).snapshot())
            self.assertLessEqual(problems(cluster.node(node_id)).keys(), {"calls_fail"})
        cluster.propose(Jobs.run("DELETE FROM p"))
        self.flushLoggedErrors()

    def test_status_names_the_library(self) -> None:
        self.assertIn(f"SQLite {apsw.sqlite_lib_version()} ", self.start(release(), 1).node().metrics().library)

    @pytest.mark.slow
    def test_results_of_queries_are_limited_by_their_size_and_not_by_their_rows(self) -> None:
        cluster = self.start(release(), 1)
        numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) SELECT {} FROM n"
        self.assertEqual(len(cluster.query(Jobs.select(numbers.format(20_000, "i, i, i, i, i, 'text'")))), 20_000)
        for sql in (numbers.format(3, "zeroblob(3000000)"), numbers.format(160_000, "1, 1, 1, 1, 1, 1")):
            with self.assertRaisesRegex(zc.CallFailed, "select fewer rows"):
                cluster.query(Jobs.select(sql))
        self.assertRaisesRegex(zc.CallFailed, "too big", cluster.query, Jobs.select("SELECT zeroblob(200000000)"))
        self.flushLoggedErrors(sqlite3.DataError, zc.ConversionError)

    @pytest.mark.slow
    def test_members_with_different_rows_raise_digest_alarm(self) -> None:
        cluster = self.start(release())
        cluster._replicas.is_enabled = False  # it would notice the difference before the nodes do
        cluster.advance(1)
        machine = machine_of(cluster.node(cluster.wait_for_leader() % 3 + 1))
        machine._writer.run("INSERT INTO jobs (name) VALUES ('only here')")
        cluster.propose(Jobs.add("a"))
        cluster.advance_until(lambda: (digest := cluster.node().metrics().digest) and digest.alarms, 300)
        self.flushLoggedErrors()


class SimulatorTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_simulator_accepts_a_deploy_with_a_migration_that_is_not_deterministic(self) -> None:
        def commands(random: Random, client: int) -> Any:
            return Jobs.add(f"job {random.getrandbits(40)}")

        def migrate(db: Database, context: zc.ApplyContext) -> None:
            db.execute(DUE)
            db.execute("UPDATE jobs SET due = ?", [os.urandom(8).hex()])

        simulate(release(), upgrade_to=release(due=migrate), commands=commands, read=names, seeds=[1])


class ThreadTests(TestCase):
    """One node with real files and threads."""

    timeout = 120

    async def start(self, directory: str, application: Any, *, is_ready: bool = True) -> Any:
        from twisted.internet import reactor

        self.reactor: Any = reactor
        application = zc.Application(application)
        node = ConsensusNode(
            application=application,
            node_id=1,
            peer_address="one:1",
            log_store=zc.FileLogStore(directory, 1, reactor=reactor),
            state_machine=zc.FileStateMachine(directory, application.make_machine(), reactor=reactor),
            network=MemoryNetwork(self.reactor, Random(0)).endpoint("one:1"),
            clock=reactor,
        )
        self.addCleanup(node.shutdown)
        await node.start()
        await node.bootstrap([zc.InitialMember(1, "one:1")])
        if is_ready:
            await node.wait.ready(timeout=60)
        return node

    async def wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await deferLater(self.reactor, 0.01)

    @pytest.mark.slow
    async def test_commands_and_snapshots_proceed_during_a_query_and_survive_a_restart(self) -> None:
        directory, resume, started = self.mktemp(), threading.Event(), threading.Event()
        self.addCleanup(resume.set)
        seen: list[Any] = []

        def slow(jobs: Any) -> None:
            started.set()
            resume.wait(60)
            seen.append(names(jobs))

        application = release(once=lambda db, context: seen.append(threading.current_thread().daemon))
        node = await self.start(directory, application)
        await node.propose(Jobs.add("a"), timeout=60)
        reading = node.query(Jobs.look(numbered(slow)), timeout=60)
        await self.wait_until(started.is_set)
        await node.propose(Jobs.add("b"), timeout=60)
        await node.snapshot()
        resume.set()
        await reading
        await node.shutdown()
        node = await self.start(directory, application)
        self.assertTrue(NodeInternals(node).has_resumed)
        self.assertEqual((await node.read_state(names, timeout=60), seen), (["a", "b"], [True, ["a"]]))

    @pytest.mark.slow
    async def test_endless_statement_fails_its_command_and_later_ones_succeed(self) -> None:
        node = await self.start(self.mktemp(), release())
        calls = Jobs.add("a"), Jobs.run(f"INSERT INTO jobs (name) {ENDLESS}"), Jobs.add("b")
        first, endless, last = (node.propose(each, timeout=60, retry=False) for each in calls)
        await self.assertFailure(endless, zc.CallFailed)
        self.assertEqual(
            (await first, await last, await node.query(Jobs.names(), timeout=60)), (None, None, ["a", "b"])
        )
        self.flushLoggedErrors()

    @pytest.mark.slow
    async def test_overlapping_queries_give_way_before_the_wal_fills_the_disk(self) -> None:
        node = await self.start(mount(self, 128 << 20) + "/node", release(row="INSERT INTO jobs (name) VALUES (1)"))
        refusals: list[Any] = []
        for number in range(400):  # each writes 1 MB
            if number % 10 == 0:
                _ = node.query(Jobs.select(ENDLESS), timeout=100).addErrback(
                    lambda failure: refusals.append(failure.value)
                )
            await node.propose(Jobs.run(f"UPDATE jobs SET token = zeroblob({1_000_000 + number})"), timeout=60)
        self.assertEqual({each.reason for each in refusals}, {"query_interrupted"})

    @pytest.mark.slow
    async def test_commands_that_do_not_fit_the_disk_are_refused_and_give_their_space_back(self) -> None:
        directory = mount(self, 128 << 20)
        node = await self.start(directory + "/node", release())
        free = shutil.disk_usage(directory).free
        # The first fits into the write-ahead log, but not into the database as well.
        for size in (free * 2 // 3, free * 2):
            await self.assertFailure(node.propose(Jobs.run(insert_of(size)), timeout=60), OutOfSpace)
            self.assertGreater(shutil.disk_usage(directory).free, free * 3 // 4)
        await node.wait.metrics(lambda status: not status.full, timeout=60)
        await node.propose(Jobs.run(insert_of(free // 8)), timeout=60)
        self.flushLoggedErrors()

    @pytest.mark.slow
    async def test_migration_that_does_not_fit_the_disk_makes_the_member_unfit(self) -> None:
        directory = mount(self, 128 << 20)
        await (await self.start(directory + "/node", release())).shutdown()
        fill = insert_of(shutil.disk_usage(directory).free * 2 // 3)
        node = await self.start(directory + "/node", release(fill=fill), is_ready=False)
        status = await node.wait.metrics(lambda status: status.release and status.release.unfit, timeout=60)
        self.assertRegex(status.release.unfit, "migration fill.*space")
        self.flushLoggedErrors()

    @pytest.mark.slow
    async def test_timeout_frees_the_thread_of_a_query_with_few_but_slow_instructions(self) -> None:
        """Counting instructions would not do: each ``LIKE`` here takes many milliseconds."""
        sql = f"{ENDLESS} WHERE hex(zeroblob(5000 + i)) LIKE '%' || hex(zeroblob(1000)) || '1'"
        node = await self.start(self.mktemp(), release())
        for slow in [node.query(Jobs.select(sql), timeout=0.2) for _ in range(4)]:
            await self.assertFailure(slow, zc.DeadlineExceeded)
        await self.wait_until(lambda: not machine_of(node)._jobs._running)
        self.assertEqual(await node.query(Jobs.select("SELECT 1"), timeout=60), [(1,)])

    @pytest.mark.slow
    async def test_timeout_and_shutdown_interrupt_a_query(self) -> None:
        events: list[str] = []

        def endless(jobs: Any) -> None:
            events.append("started")
            jobs.db.execute(ENDLESS)

        node, query = await self.start(self.mktemp(), release()), Jobs.look(numbered(endless))
        timeout = 0.05
        while not events:  # on a busy machine, the query can time out before it starts
            await self.assertFailure(node.query(query, timeout=timeout, stale=True), zc.DeadlineExceeded)
            await self.wait_until(lambda: not machine_of(node)._jobs._running)
            timeout *= 2
        events.clear()
        reading: Deferred[Any] = self.assertFailure(node.query(query, timeout=600), zc.NodeStopped)
        await self.wait_until(lambda: events)
        await node.shutdown()
        await reading
