"""A machine, store, network or callback that breaks its contract gets an error or a problem that names the method."""

from __future__ import annotations

import contextlib
import io
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import chain
from time import time_ns
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, inlineCallbacks, succeed
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import alsoProvides

from tests.kits.examples import example
from tests.kits.simulated_nodes.node_cluster import (
    ChunkedMachine,
    DiskCluster,
    NodeCluster,
    failing_tasks,
    log_lines,
    problems_of,
    propose_all,
)
from zlayer_consensus import Application, ConsensusNode, MemLogStore, MemStateMachine
from zlayer_consensus.errors import (
    ApplyFailed,
    ExitCode,
    SnapshotFailed,
    SnapshotLoadFailed,
    StorageCorrupt,
    StorageFailed,
)
from zlayer_consensus.storage import MAX_CHUNK_BYTES, IStateDigest, IStateTimers, IStateVersions
from zlayer_consensus.testing import Cluster


def never(*_: object) -> Deferred[Any]:
    return Deferred()


def raises(*_: object) -> Any:
    raise KeyError("a bug")


async def work(*_: object) -> None:
    raise AssertionError("nobody runs this")


def machine_with(*contracts: Any, **members: Any) -> Any:
    machine = type("Own", (ChunkedMachine,), {})()
    vars(machine).update({name: partial(each, machine) if callable(each) else each for name, each in members.items()})
    alsoProvides(machine, *contracts)
    return machine


class ContractTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self, max_in_snapshot_log_to_keep=0, _log_cache_bytes=4096)
        self.addCleanup(self.flushLoggedErrors)

    def write(self, node: ConsensusNode, keys: str = "abc", value: object = 1) -> None:
        self.cluster.result(propose_all(node, [["set", key, value] for key in keys]))

    def assert_waits_for(self, node: ConsensusNode, method: str) -> None:
        self.cluster.run(55.0, step=0.5)  # a wait is reported after a minute
        self.assertNotIn(f"waiting for {method}", failing_tasks(node))
        self.cluster.run(30.0, step=0.5)
        self.assertIn(f"has been waiting for {method}", failing_tasks(node)[f"waiting for {method}"])


class SnapshotTests(ContractTestCase):
    def disk_cluster(self, make_machine: Callable[[], Any]) -> ConsensusNode:
        self.cluster = DiskCluster(self, application=lambda: (make_machine(),), max_in_snapshot_log_to_keep=0)
        return self.cluster.bootstrap(1)

    def restart(self) -> ConsensusNode:
        self.cluster.stop(1)
        self.cluster.make(1)
        return self.cluster.leader()

    def test_wrong_chunks_fail_the_snapshot_and_lose_nothing(self) -> None:
        def with_bare_yields(machine: Any, _version: int) -> Any:
            for chunk in ChunkedMachine.snapshot(machine):
                yield chunk
                yield

        def exits(*_: object) -> Any:
            raise SystemExit(3)

        def is_cancelled(*_: object) -> Any:
            raise CancelledError

        cases: list[tuple[Any, str]] = [
            (with_bare_yields, "snapshot has yielded a chunk of type NoneType"),
            (lambda machine, _: map(succeed, ChunkedMachine.snapshot(machine)), "Deferred that fired with bytes"),
            (lambda *_: [bytes(MAX_CHUNK_BYTES + 1)], "snapshot has yielded a chunk of 16,777,209 bytes"),
            (lambda *_: b"the state", "snapshot has yielded a chunk of type int"),
            (lambda *_: None, "snapshot has returned NoneType"),
            (lambda machine, _: succeed(ChunkedMachine.snapshot(machine)), "snapshot has returned Deferred"),
            (inlineCallbacks(with_bare_yields), "snapshot has returned Deferred"),
            (lambda *_: {b"key": b"value"}, "snapshot has returned dict"),
            (lambda *_: [fail(CancelledError())], "snapshot was cancelled"),
            (is_cancelled, "snapshot was cancelled"),
            (exits, "SystemExit"),
        ]
        for snapshot, problem in cases:
            with self.subTest(problem):
                node = self.disk_cluster(lambda snapshot=snapshot: machine_with(snapshot=snapshot))  # type: ignore[misc]
                self.write(node)
                self.assertIn(problem, str(self.cluster.error(node.snapshot(), SnapshotFailed)))
                self.assertIn(problem, problems_of(node, "snapshot_failed")[""])
                self.write(node, "d")
                state = self.cluster.result(self.restart().read_state(lambda machine: list(machine.state)))
                self.assertEqual(state, ["a", "b", "c", "d"])

    @pytest.mark.slow
    def test_example_saves_a_state_that_exceeds_the_limit_of_a_chunk(self) -> None:
        node = self.disk_cluster(example("simulation").Seats)
        for start in range(0, 10_000, 1000):
            self.cluster.result(propose_all(node, [[f"seat {start + n}", "x" * 1800] for n in range(1000)]))
        self.cluster.result(node.snapshot())
        self.assertGreater(node.metrics().snapshot_bytes, MAX_CHUNK_BYTES)
        self.assertEqual(self.cluster.result(self.restart().read_state(lambda seats: len(seats.owners))), 10_000)

    def test_chunk_of_the_largest_size_is_saved(self) -> None:
        node = self.disk_cluster(lambda: machine_with(snapshot=lambda *_: [bytes(MAX_CHUNK_BYTES)]))
        self.cluster.result(node.snapshot())

    def test_generator_captures_the_state_before_another_command_is_applied(self) -> None:
        def snapshot(machine: Any, _version: int) -> Iterator[bytes]:
            yield from ChunkedMachine.snapshot(machine)

        store = MemStateMachine(machine_with(snapshot=snapshot))
        self.cluster.make_machine = lambda: store
        node = self.cluster.bootstrap(1)
        self.cluster.result(node.propose(["add", "n", 1]))
        make_writer, disk = store.writer, Deferred[None]()

        def slow_writer(point: Any) -> Any:
            writer: Any = make_writer(point)
            write = writer.write
            writer.write = lambda chunk: write(chunk).addCallback(lambda _: None if disk.called else disk)
            return writer

        self.patch(store, "writer", slow_writer)
        taken = node.snapshot()
        self.cluster.result(node.propose(["add", "n", 1]))
        disk.callback(None)
        self.cluster.result(taken)
        self.cluster.crash(1)
        self.cluster.make(1, machine=store.reopened(ChunkedMachine()))
        self.assertEqual(self.cluster.result(self.cluster.leader().read_state(lambda each: each.state)), {"n": 2})

    def test_deferreds_that_have_fired_already_do_not_block_the_event_loop(self) -> None:
        clock, turns = self.cluster.clock, list[None]()

        def snapshot(*_arguments: object) -> Iterator[Any]:
            clock.callLater(0, turns.append, None)
            for _ in range(100):
                clock.rightNow += 0.001
                yield succeed(None)
            self.assertTrue(turns)

        self.cluster.make_machine = lambda: MemStateMachine(machine_with(snapshot=snapshot))
        self.cluster.result(self.cluster.bootstrap(1).snapshot())

    def test_error_in_closing_the_chunks_is_reported_and_the_node_goes_on(self) -> None:
        chunks = type("Chunks", (io.BytesIO,), {"close": raises, "__del__": lambda _: None})
        node = self.disk_cluster(lambda: machine_with(snapshot=lambda *_: chunks(b"state")))
        self.cluster.result(node.snapshot())
        self.assertIn("closing the iterator of snapshot", failing_tasks(node))
        self.write(node)


class MachineTests(ContractTestCase):
    def test_snapshot_that_waits_is_reported_until_it_goes_on(self) -> None:
        waiting = Deferred[None]()
        self.cluster.make_machine = lambda: MemStateMachine(machine_with(snapshot=lambda *_: [waiting]))
        node = self.cluster.bootstrap(1)
        taken = node.snapshot()
        self.assert_waits_for(node, "Own.snapshot")
        waiting.callback(None)
        self.cluster.run(6.0)
        self.successResultOf(taken)
        self.assertEqual(node.metrics().problems, ())

    def test_snapshot_that_goes_on_without_any_data_is_reported(self) -> None:
        def snapshot(first: list[bytes], *_arguments: object) -> Iterator[Any]:
            for _ in range(100):
                yield from chain(first, [deferLater(self.cluster.clock, 1.0)])

        for first, is_reported in ([], True), ([b""], True), ([b"data"], False):
            self.setUp()
            store = MemStateMachine(machine_with(snapshot=partial(snapshot, first)))
            self.cluster.make_machine = lambda store=store: store  # type: ignore[misc]
            taken = (node := self.cluster.bootstrap(1)).snapshot()
            self.cluster.run(85.0, step=0.5)  # a wait is reported after a minute
            self.assertEqual("waiting for Own.snapshot" in failing_tasks(node), is_reported)
            self.cluster.run(90.0, step=0.5)
            self.successResultOf(taken)
            self.assertEqual(node.metrics().problems, ())

    def test_on_timer_or_on_version_whose_body_would_never_run_stops_the_node(self) -> None:
        for method, machine in {
            "on_timer": machine_with(IStateTimers, next_timer=lambda _: 1000, on_timer=lambda *_: work()),
            "on_version": machine_with(IStateVersions, on_version=lambda *_: (each for each in "never")),
        }.items():
            self.setUp()
            node = self.cluster.make(1, machine=MemStateMachine(machine))
            _ = node.bootstrap().addErrback(lambda _: None)
            self.assertIsInstance(cause := self.cluster.result(node.when_stopped()), ApplyFailed)
            self.assertRegex(str(cause), f"{method} has returned a .*, which would never run")

    def test_apply_whose_body_would_never_run_stops_the_node(self) -> None:
        """Its caller must not be told that the command has taken effect."""
        node = self.cluster.make(1, machine=MemStateMachine(machine_with(apply=lambda *_: work())))
        self.cluster.result(node.bootstrap())
        _ = node.propose(["set", "a", 1]).addErrback(lambda _: None)
        self.cluster.run(5.0)
        self.assertIsInstance(cause := self.successResultOf(node.when_stopped()), ApplyFailed)
        self.assertIn("apply has returned a coroutine, which would never run", str(cause))

    def test_digest_that_never_fires_is_reported(self) -> None:
        machine = machine_with(IStateDigest, digest_kind="none", state_digest=lambda _: Deferred())
        self.cluster.settings["digest_interval"] = 1.0
        self.cluster.make_machine = lambda: MemStateMachine(machine)
        node = self.cluster.bootstrap(1)
        self.write(node)
        self.assert_waits_for(node, "Own.state_digest")

    def test_on_version_that_never_fires_is_reported(self) -> None:
        self.cluster.make_machine = lambda: MemStateMachine(machine_with(IStateVersions, on_version=never))
        self.assert_waits_for(self.cluster.bootstrap(1), "Own.on_version")

    def test_next_timer_that_is_no_number_is_reported(self) -> None:
        machine = machine_with(IStateTimers, next_timer=lambda _: datetime.max, on_timer=raises)
        self.cluster.make_machine = lambda: MemStateMachine(machine)
        node = self.cluster.bootstrap(1)
        self.cluster.run(1.0)
        self.assertIn("next_timer must return milliseconds", failing_tasks(node)["running timers"])

    def start_with(self, restore: Any, damage: Callable[[Any], None] = lambda _: None) -> Deferred[None]:
        """Start a node on a snapshot of three keys."""
        store = MemStateMachine(ChunkedMachine())
        self.cluster.make_machine = lambda: store
        self.write(self.cluster.bootstrap(1))
        self.cluster.stop(1)
        damage(store := store.reopened(machine_with(restore=restore)))
        node = self.cluster.nodes[1] = ConsensusNode(
            node_id=1,
            peer_address=self.cluster.address(1),
            log_store=self.cluster.logs[1].reopened(),
            state_machine=store,
            network=self.cluster.network.endpoint(self.cluster.address(1)),
            clock=self.cluster.clock,
        )
        return node.start()

    def test_restore_that_never_ends_is_logged_during_the_start(self) -> None:
        lines, waiting = log_lines(self), Deferred[None]()
        started = self.start_with(lambda *_: waiting)
        self.cluster.run(75.0, step=0.5)  # a wait is reported after a minute
        self.assertIn("has been waiting for Own.restore", "".join(lines))
        waiting.callback(None)
        self.assertIn("Own.restore did not read it to the end", str(self.cluster.error(started, SnapshotLoadFailed)))

    def test_restore_that_is_a_plain_function_is_named(self) -> None:
        error = self.cluster.error(self.start_with(lambda *_: None), SnapshotLoadFailed)
        self.assertIn("Own.restore must be a coroutine function", str(error))

    def test_restore_that_catches_the_error_of_a_damaged_snapshot_does_not_start_with_a_part_of_it(self) -> None:
        async def restore(machine: Any, chunks: AsyncIterator[bytes]) -> None:
            with contextlib.suppress(Exception):
                await ChunkedMachine.restore(machine, chunks)

        def damage(store: Any) -> None:
            def next_chunk(real: Any) -> Any:
                return real().addCallback(lambda chunk: chunk or fail(StorageCorrupt("snapshot", 0, "damaged")))

            change(store, "reader", "next_chunk", next_chunk)

        error = self.cluster.error(self.start_with(restore, damage), StorageCorrupt)
        self.assertEqual((error.path, error.reason), ("snapshot", "damaged"))

    def test_bug_in_restore_is_not_reported_as_damage(self) -> None:
        async def restore(machine: Any, chunks: AsyncIterator[bytes]) -> None:
            async for _ in chunks:
                raise KeyError("jobs")

        error = self.cluster.error(self.start_with(restore), SnapshotLoadFailed)
        self.assertRegex(str(error), "restore has failed .* KeyError: 'jobs'")
        self.assertEqual(error.exit_code, ExitCode.APPLICATION_FAILED)

    def test_damage_is_reported_as_such_if_restore_turns_it_into_another_exception(self) -> None:
        async def restore(machine: Any, chunks: AsyncIterator[bytes]) -> None:
            try:
                await ChunkedMachine.restore(machine, chunks)
            except Exception as error:
                raise RuntimeError("cannot restore") from error

        def damage(store: Any) -> None:
            change(store, "reader", "next_chunk", lambda real: real().addCallback(lambda _: None))

        error = self.cluster.error(self.start_with(restore, damage), StorageCorrupt)
        self.assertIn("it ends within the session table", str(error))


def change(store: Any, factory: str, method: str, replacement: Callable[..., Any]) -> None:
    """Replace a method of a store, or of what its method ``factory`` returns. The replacement gets the real one."""

    def changed(target: Any) -> Any:
        real = getattr(target, method)
        setattr(target, method, lambda *arguments: replacement(real, *arguments))
        return target

    if factory:
        change(store, "", factory, lambda real, *arguments: changed(real(*arguments)))
    else:
        changed(store)


def giving(convert: Callable[[Any], object]) -> Callable[..., Any]:
    return lambda real, *arguments: real(*arguments).addCallback(convert)


async def restore_without_empty_chunks(machine: Any, chunks: AsyncIterator[bytes]) -> None:
    await ChunkedMachine.restore(machine, (chunk async for chunk in chunks if chunk))


ANY_METHOD: dict[str, Callable[..., Any]] = {
    "not a Deferred": lambda *_: None,
    "raised KeyError": raises,
    "raised OSError": lambda *_: fail(OSError("it fails later")),
    "CancelledError": lambda *_: fail(CancelledError()),
}
NOTHING = giving(lambda _: None)
LOG_METHODS = ("open", "adopt", "save_run_ids", "write", "space", "read", "purge")
SNAPSHOT_METHODS = [
    *(("", each) for each in ("open", "reserve_space")),
    *((factory, each) for factory in ("writer", "receiver") for each in ("write", "publish")),
    *(("reader", each) for each in ("read", "next_chunk")),
]


class StoreTests(ContractTestCase):
    def use_stores(self, damage: Callable[[Any, Any], None]) -> BaseException | None:
        """Make a cluster call every method of its stores; return what has stopped the first member."""
        self.setUp()
        cluster, causes = self.cluster, list[BaseException | None]()
        for node_id in (1, 2, 3):
            log, store = MemLogStore(node_id), MemStateMachine(machine_with(restore=restore_without_empty_chunks))
            damage(log, store)
            try:
                _ = cluster.make(node_id, log, store).when_stopped().addCallback(causes.append)
            except StorageFailed as error:
                return error

        def run(waiting: Deferred[Any]) -> None:
            _ = waiting.addErrback(lambda _: None)
            cluster.until(lambda: bool(causes) or (waiting.called and not waiting.paused))

        for node in cluster.nodes.values():
            _ = node.bootstrap([cluster.member(each) for each in (1, 2, 3)]).addErrback(lambda _: None)
        cluster.until(lambda: bool(causes) or any(each.is_leader for each in cluster.nodes.values()))
        cluster.run(0.2)  # for the snapshot after the first entries
        for needs_snapshot in (False, True):
            if not causes:
                leader = cluster.leader()
                cluster.isolate(cluster.followers()[0])
                run(propose_all(leader, [["set", str(n), "x" * 1000] for n in range(20)]))
                if needs_snapshot:
                    run(leader.snapshot())
                cluster.network.heal()
                cluster.run(3.0)
        return causes[0] if causes else None

    def assert_blames(self, damage: Callable[[Any, Any], None], method: str, problem: str) -> None:
        with self.subTest(f"{method}: {problem}"):
            error = self.use_stores(damage)
            self.assertIsInstance(error, StorageFailed, f"{method}: {problem}")
            self.assertRegex(str(error), rf"\w\.{method} .*{problem}")

    def check_log(self, method: str, replacement: Callable[..., Any], problem: str) -> None:
        self.assert_blames(lambda log, _: change(log, "", method, replacement), method, problem)

    def check_snapshots(self, factory: str, method: str, replacement: Callable[..., Any], problem: str) -> None:
        self.assert_blames(lambda _, store: change(store, factory, method, replacement), method, problem)

    def test_methods_may_be_coroutines(self) -> None:
        async def as_coroutine(real: Any, *arguments: object) -> Any:
            return await real(*arguments)

        def convert(log: Any, store: Any) -> None:
            for method in LOG_METHODS:
                change(log, "", method, as_coroutine)
            for factory, method in SNAPSHOT_METHODS:
                change(store, factory, method, as_coroutine)

        self.assertIsNone(self.use_stores(convert))
        self.cluster.settle()

    @pytest.mark.slow
    def test_method_that_raises_or_returns_no_deferred_stops_the_node(self) -> None:
        for problem, replacement in ANY_METHOD.items():
            for method in LOG_METHODS:
                self.check_log(method, replacement, problem)
            for factory, method in SNAPSHOT_METHODS:
                self.check_snapshots(factory, method, replacement, problem)

    def test_read_that_returns_no_entries_or_the_wrong_ones_stops_the_node(self) -> None:
        for convert in (lambda _: [], lambda _: None, lambda found: found[1:], lambda found: [found[0].raw]):
            self.check_log("read", giving(convert), "and not a list that begins with entry")

    @pytest.mark.slow
    def test_other_results_that_the_contracts_do_not_allow_stop_the_node(self) -> None:
        self.check_log("open", NOTHING, "not a RecoveredState")
        self.check_log("open", giving(lambda state: replace(state, last=type(state.last)(1, 5))), "terms")
        self.check_log("space", giving(lambda space: space.free), "not a DiskSpace")
        self.assert_blames(lambda log, _: setattr(log, "run_id", None), "open", "run_id")
        self.check_snapshots("", "open", giving(lambda _: False), "not a Manifest or None")
        self.check_snapshots("", "newest", raises, "raised KeyError")
        self.check_snapshots("reader", "read", giving(lambda _: b""), "not 1 to")
        self.check_snapshots("reader", "next_chunk", giving(lambda chunk: chunk or b""), "not None at the end")
        self.check_snapshots("reader", "next_chunk", giving(lambda _: "text"), "not bytes or None")
        for factory in ("writer", "receiver"):
            self.check_snapshots(factory, "publish", NOTHING, "not the Manifest")
        for factory in ("writer", "receiver", "reader"):
            self.check_snapshots("", factory, lambda *_: None, "returned None")
        self.assert_blames(lambda _, store: change(store, "", "newest", lambda _: None), "publish", "newest does not")

    @pytest.mark.slow
    def test_wrong_attributes_and_parts_of_results_stop_the_node(self) -> None:
        def with_attributes(**attributes: object) -> Callable[..., Any]:
            def make(real: Any, manifest: object) -> Any:
                receiver = real(manifest)
                return type("Own", (), {"__getattr__": lambda _, name: getattr(receiver, name), **attributes})()

            return make

        for name in ("hard_state", "configs"):
            self.check_log("open", giving(partial(replace, **{name: None})), name)
        self.check_log("space", giving(partial(replace, free=None)), "not a DiskSpace")
        self.check_snapshots("reader", "close", raises, "raised KeyError")
        self.check_snapshots("", "receiver", with_attributes(position=None), "position")
        for wrong in ({"position": (0, 0)}, {"complete": False}):
            damage = with_attributes(**wrong)
            self.assert_blames(lambda _, store: change(store, "", "receiver", damage), "write", "position")  # noqa: B023

    def test_write_that_fires_before_an_earlier_one_acknowledges_neither(self) -> None:
        node = self.cluster.bootstrap(1)
        results = [Deferred[None](), succeed(None)]
        change(self.cluster.logs[1], "", "write", lambda *_: results.pop(0))
        first = node.propose(["set", "a", 1], retry=False)
        self.cluster.run(0.1)
        self.write(node, "b")
        self.cluster.error(first)
        self.assertIn("MemLogStore.write fired before an earlier", str(self.cluster.result(node.when_stopped())))

    @pytest.mark.slow
    def test_write_that_never_fires_is_reported(self) -> None:
        leader = self.cluster.bootstrap(1, 2, 3)
        follower = self.cluster.followers()[0]
        change(self.cluster.logs[follower.node_id], "", "write", never)
        self.write(leader)
        self.assert_waits_for(follower, "MemLogStore.write")

    def test_backup_is_complete_if_a_reader_returns_less_than_was_asked_for(self) -> None:
        store, files = MemStateMachine(ChunkedMachine()), [io.BytesIO(), io.BytesIO()]
        self.cluster.make_machine = lambda: store
        self.write(node := self.cluster.bootstrap(1))
        self.cluster.result(node.backup(files[0].write))
        change(store, "reader", "read", lambda real, part, offset, size: real(part, offset, min(size, 7)))
        self.cluster.result(node.backup(files[1].write))
        self.assertEqual(files[1].tell(), files[0].tell())


class NetworkTests(ContractTestCase):
    def network_of(self, node: ConsensusNode) -> Any:
        return node._runtime.network

    @pytest.mark.slow
    def test_call_that_breaks_its_contract_is_reported_and_another_member_leads(self) -> None:
        for problem, replacement in (ANY_METHOD | {"returned None, and not a": NOTHING}).items():
            with self.subTest(problem):
                self.setUp()
                node = self.cluster.bootstrap(1, 2, 3)
                change(self.network_of(node), "", "call", replacement)
                self.cluster.run(10.0)
                [(task, text)] = failing_tasks(node).items()
                self.assertRegex(task, r"^calling \w+\.call$")
                self.assertIn(problem.removeprefix("raised "), text)
                self.assertEqual((node.is_leader, node.metrics().stopped), (False, False))
                self.write(self.cluster.leader())

    def test_call_that_never_fires_is_reported_while_the_node_bootstraps(self) -> None:
        node = self.cluster.make(1)
        change(self.network_of(node), "", "call", never)
        _ = node.bootstrap([self.cluster.member(1), self.cluster.member(2)]).addErrback(lambda _: None)
        self.assert_waits_for(node, f"{type(self.network_of(node)).__qualname__}.call")

    def test_status_works_if_the_name_of_the_transport_does_not(self) -> None:
        node = self.cluster.bootstrap(1, 2)
        for replacement in (raises, lambda *_: None):
            change(self.network_of(node), "", "transport", replacement)
            self.assertEqual([each.transport for each in node.metrics().replication.values()], [""])
            self.assertRegex("".join(failing_tasks(node)), r"^calling \w+\.transport$")


class CallbackTests(ContractTestCase):
    def test_callback_that_returns_a_coroutine_or_a_generator_is_reported(self) -> None:
        def changed(change: object) -> object:
            return work(change)

        def elected(leader: object) -> Iterator[object]:
            yield leader

        node = self.cluster.make(1)
        node.on_state_change(changed)
        node.on_leader_change(elected)
        node.on_role_change(lambda _: succeed(None))  # a Deferred runs by itself
        node.repeat("cleaning up", lambda: work(), 1.0)  # type: ignore[arg-type, return-value]
        self.cluster.result(node.bootstrap())
        self.write(self.cluster.leader())
        self.cluster.run(1.0)
        self.assertEqual(
            {name.rpartition(".")[2]: text.partition("returned ")[2] for name, text in failing_tasks(node).items()},
            {
                "changed": "a coroutine, which would never run",
                "elected": "a generator, which would never run",
                "cleaning up": "a coroutine, which would never run",
            },
        )

    def test_backup_fails_if_its_chunks_would_never_be_written(self) -> None:
        error = self.cluster.error(self.cluster.bootstrap(1).backup(lambda chunk: work(chunk)), TypeError)
        self.assertEqual(str(error), "on_chunk has returned a coroutine, which would never run")

    def test_backup_of_a_client_fails_if_its_chunks_would_never_be_written(self) -> None:
        with Cluster(Application(ChunkedMachine), 1) as cluster, self.assertRaisesRegex(TypeError, "would never run"):
            cluster.client().backup(lambda chunk: work(chunk))

    def test_wall_clock_has_to_return_seconds(self) -> None:
        arguments: dict[str, Any] = dict.fromkeys(["log_store", "state_machine", "network", "clock"])
        wrong: Any
        for wrong in (datetime.now, time_ns):
            with self.assertRaisesRegex(ValueError, "wall_clock must return seconds"):
                ConsensusNode(node_id=1, peer_address="a:1", wall_clock=wrong, **arguments)
