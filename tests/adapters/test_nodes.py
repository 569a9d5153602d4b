"""The embedded nodes of ``blocking`` and ``aio``, on real sockets and files."""

from __future__ import annotations

import asyncio
import io
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from decimal import Decimal, localcontext
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.cases import programs
from tests.kits.real_nodes.deployment import wait_for
from tests.kits.system import free_ports
from tests.kits.threads import in_thread
from zlayer_consensus import aio, blocking
from zlayer_consensus._adapters import node as adapter
from zlayer_consensus.errors import (
    AddressInUse,
    ApplyFailed,
    ConfigError,
    NodeNotStarted,
    NodeRemoved,
    StorageLocked,
    WrongApplication,
)
from zlayer_consensus.storage import BackupFile

TIMEOUT = 60.0
CONFIG = zc.ConsensusConfig(election_timeout_min_ms=500, election_timeout_max_ms=1000, heartbeat_interval_ms=50)


class Refused(zc.DomainError):
    def __init__(self, first: str, second: str) -> None:
        super().__init__(first + second)


@dataclass
class Length(zc.Query[int]):
    pass


def append(state: list[Any], item: Any) -> list[Any]:
    if item == "refuse":
        raise Refused("re", "fused")
    if item == "crash":
        raise KeyError(item)
    state.append(item)
    return state


ITEMS: zc.Application = function_application([], append, query=lambda state, _query: len(state))


@implementer(zc.IStateMachine)
class Machine:
    def __init__(self) -> None:
        self.items: list[Any] = []

    def apply(self, command: Any, context: zc.ApplyContext) -> Any:
        self.items.append(command)

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        yield b"not restored in these tests"

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        raise NotImplementedError


def members(count: int = 1) -> list[zc.InitialMember]:
    return [zc.InitialMember(n, f"127.0.0.1:{port}") for n, port in enumerate(free_ports(count), 1)]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[blocking.Node]:
    with blocking.Node(1, members(), tmp_path, ITEMS, config=CONFIG) as started:
        yield started


@pytest.mark.slow
def test_data_survives_restart_and_a_node_object_starts_only_once(tmp_path: Path) -> None:
    cluster = members()
    for count in (1, 2):
        node = blocking.Node(1, cluster, tmp_path, ITEMS, config=CONFIG)
        with pytest.raises(NodeNotStarted):
            node.propose("a")
        with node:
            assert (node.propose("a"), node.query(Length())) == (["a"] * count, count)
            assert (node.is_leader, node.status().ready) == (True, True)
        assert node.when_stopped() is None
        for call in (lambda: node.propose("a"), node.changes):  # noqa: B023
            with pytest.raises(zc.NodeStopped):
                call()
        with pytest.raises(RuntimeError, match="only once"):
            node.start()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [blocking.Node, aio.Node])
def test_application_runs_in_the_context_in_which_its_node_was_created(kind: Any, tmp_path: Path) -> None:
    tenant, seen = ContextVar("tenant", default="nobody"), SimpleQueue[object]()

    def record(*_arguments: object) -> None:
        seen.put((str(Decimal(1) / 3), tenant.get()))

    def create() -> Any:
        tenant.set("anna")
        with localcontext(prec=6):
            return kind(1, members(), tmp_path, function_application([], lambda state, _: record(), main=record))

    async def use(node: aio.Node) -> None:
        async with node:
            await node.propose("divide")
            await asyncio.to_thread(wait_for, lambda: seen.qsize() == 2)

    node = copy_context().run(create)
    if kind is aio.Node:
        asyncio.run(use(node))
    else:
        with node:
            node.propose("divide")
            wait_for(lambda: seen.qsize() == 2)
    assert [seen.get(), seen.get()] == [("0.333333", "anna")] * 2


def index_of_backup(chunks: list[bytes]) -> int:
    backup = BackupFile(io.BytesIO(b"".join(chunks)))
    backup.verify()
    return backup.end.last.index


@pytest.mark.slow
def test_backup_passes_a_whole_file_to_a_function_in_the_callers_thread(node: blocking.Node) -> None:
    node.propose("a" * 600_000)
    written = node.status().last_applied
    chunks: list[bytes] = []

    def save(chunk: bytes) -> None:
        assert node.query(Length()) == 1  # which raises in the node's thread
        chunks.append(chunk)

    assert node.backup(save) == index_of_backup(chunks) >= written


@pytest.mark.slow
def test_backup_fails_if_the_node_stops_meanwhile(node: blocking.Node) -> None:
    with pytest.raises(zc.NodeStopped):
        node.backup(lambda _chunk: node.shutdown())


async def write_when_awaited(_chunk: bytes) -> None:
    """Like the ``write`` of a file for asyncio."""


@pytest.mark.slow
def test_backup_refuses_a_coroutine_function_which_would_write_nothing(node: blocking.Node) -> None:
    with pytest.raises(TypeError, match=r"on_chunk must be .* not a coroutine function"):
        node.backup(write_when_awaited)
    with pytest.raises(TypeError, match="on_chunk has returned a coroutine"):
        node.backup(lambda chunk: write_when_awaited(chunk))


@pytest.mark.slow
def test_work_that_returns_a_coroutine_is_reported(node: blocking.Node) -> None:
    end = node.while_leader(lambda *_: write_when_awaited(b""))
    wait_for(lambda: any("has returned a coroutine" in each.text for each in node.status().problems))
    end()


@pytest.mark.slow
def test_backup_of_an_asyncio_node_refuses_a_coroutine_function(tmp_path: Path) -> None:
    async def save() -> None:
        async with aio.Node(1, members(), tmp_path, ITEMS, config=CONFIG) as node:
            with pytest.raises(TypeError, match=r"on_chunk must be .* not a coroutine function"):
                await node.backup(write_when_awaited)
            with pytest.raises(TypeError, match="on_chunk has returned a coroutine"):
                await node.backup(lambda chunk: write_when_awaited(chunk))

    asyncio.run(save())


@pytest.mark.slow
def test_backup_of_an_asyncio_node_is_a_whole_file(tmp_path: Path) -> None:
    chunks: list[bytes] = []

    async def save() -> int:
        async with aio.Node(1, members(), tmp_path, ITEMS, config=CONFIG) as node:
            await node.propose("a")
            return await node.backup(chunks.append)

    assert asyncio.run(save()) == index_of_backup(chunks)


def test_shutdown_while_the_node_records_its_cluster_is_no_failure(tmp_path: Path) -> None:
    started = threading.Event()

    class SlowStore(zc.FileLogStore):
        def adopt(self, identity: Any) -> Deferred[None]:
            started.set()
            return Deferred()

    with blocking.Node(1, members(), tmp_path, ITEMS, log_store=SlowStore, wait=False) as node:
        assert started.wait(TIMEOUT)
    assert node.when_stopped() is None


@pytest.mark.slow
def test_start_raises_if_the_address_or_the_data_directory_is_in_use(tmp_path: Path) -> None:
    cluster = members()
    with blocking.Node(1, cluster, tmp_path, ITEMS):
        with pytest.raises(AddressInUse):
            blocking.Node(1, cluster, tmp_path / "other", ITEMS).start()
        with pytest.raises(StorageLocked):
            blocking.Node(1, members(), tmp_path, ITEMS).start()


@pytest.mark.slow
def test_mutating_results_or_changes_does_not_affect_the_state(node: blocking.Node) -> None:
    changes = node.changes()
    node.propose([1])[0].append("from the result")
    change = next(changes)
    assert isinstance(change, zc.CommandApplied)
    change.command.append("from the change")
    node.read_state(lambda state: state).append("from the read")
    assert node.read_state(list) == [[1]]


@pytest.mark.slow
def test_read_state_returns_a_copy_if_the_application_is_a_state_machine_class(tmp_path: Path) -> None:
    application: zc.Application = zc.Application(Machine)
    with blocking.Node(1, members(), tmp_path, application) as node:
        node.read_state(lambda machine: machine.items).append("from the read")
        assert node.read_state(lambda machine: len(machine.items)) == 0


@pytest.mark.slow
def test_aio_node_gives_copies_of_the_state_of_a_state_machine_class(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.Node(1, members(), tmp_path, zc.Application(Machine)) as node:
            changes = node.changes()
            await node.propose(["a"])
            (await anext(changes)).command.append("from the change")
            (await node.read_state(lambda machine: machine.items)).append("from the read")
            (await node.wait_until(lambda machine: machine.items)).append("from the wait")
            assert await node.read_state(lambda machine: machine.items) == [["a"]]

    asyncio.run(main())


@pytest.mark.slow
def test_blocking_call_from_a_function_that_the_node_runs_is_an_error(node: blocking.Node) -> None:
    with pytest.raises(RuntimeError, match="cannot make a blocking call"):
        node.read_state(lambda _: node.propose("a"))
    assert node.query(Length()) == 0


@pytest.mark.slow
def test_change_subscriber_that_falls_behind_gets_snapshot_restored_event(
    node: blocking.Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the buffer of changes overflows, ``SnapshotRestored`` tells the subscriber that it has missed some."""
    monkeypatch.setattr(adapter, "_MAX_CHANGES", 2)
    changes = node.changes()
    with pytest.raises(zc.DomainError):
        node.propose("refuse")
    for item in "abc":
        node.propose(item)
    refused: Any = next(changes)
    assert (refused.error.reason, refused.error.message) == ("Refused", "refused")
    node.propose("d")  # there is space again, but it must not overtake the report of the gap
    first: Any = next(changes)
    assert (first.command, next(changes)) == ("a", zc.SnapshotRestored(first.index + 3))
    node.propose("e")
    node.shutdown()
    rest: list[Any] = list(changes)
    assert [each.command for each in rest] == ["e"]


@pytest.mark.slow
def test_discarded_change_iterator_is_unsubscribed(node: blocking.Node, monkeypatch: pytest.MonkeyPatch) -> None:
    buffered: list[object] = []
    monkeypatch.setattr(adapter._Buffer, "append", lambda _buffer, change: buffered.append(change))
    node.changes()
    node.propose("a")
    assert buffered == []

    kept = node.changes()
    node.propose("b")
    assert len(buffered) == 1
    del kept


@pytest.mark.slow
def test_failed_node_reports_the_cause_in_every_later_call(tmp_path: Path) -> None:
    with pytest.raises(ApplyFailed), blocking.Node(1, members(), tmp_path, ITEMS) as node:
        changes = node.changes()
        with pytest.raises(zc.OutcomeUnknown):
            node.propose("crash")
        assert isinstance(node.when_stopped(), ApplyFailed)
        for call in (lambda: next(changes), lambda: node.query(Length())):
            with pytest.raises(zc.NodeStopped) as stopped:
                call()
            assert stopped.value.cause is stopped.value.__cause__ is node.when_stopped()


@pytest.mark.slow
def test_while_leader_function_can_propose_until_it_is_stopped_or_the_node_shuts_down(node: blocking.Node) -> None:
    steps: SimpleQueue[object] = SimpleQueue()

    def work(given: blocking.Node, leadership: blocking.Leadership) -> None:
        steps.put((given, leadership.propose("a")))
        assert leadership.ended.wait(TIMEOUT)
        try:
            leadership.propose("too late")
        except (zc.NotLeader, zc.NodeStopped):
            steps.put("refused")

    end = node.while_leader(work)
    assert steps.get(timeout=TIMEOUT) == (node, ["a"])
    end()
    assert steps.get(timeout=TIMEOUT) == "refused"
    node.while_leader(work)
    assert steps.get(timeout=TIMEOUT) == (node, ["a", "a"])
    node.shutdown()
    assert steps.get_nowait() == "refused", "the shutdown waits for the work"


@pytest.mark.slow
def test_while_leader_function_that_raises_is_reported_and_restarted(node: blocking.Node) -> None:
    calls = threading.Semaphore(0)

    def faulty(_node: object, _leadership: object) -> None:
        calls.release()
        raise KeyError("mistake")

    node.while_leader(faulty)
    assert calls.acquire(timeout=TIMEOUT) and calls.acquire(timeout=TIMEOUT)
    assert "faulty as the leader: KeyError" in str(node.status().problems)


@pytest.mark.slow
def test_program_grows_from_three_members_to_five_and_back_by_its_own_calls(tmp_path: Path) -> None:
    addresses = {each.node_id: each.peer_address for each in members(5)}
    first = {n: addresses[n] for n in (1, 2, 3)}
    with ExitStack() as stack:

        def start(n: int, known: dict[int, str], join: Sequence[str] = ()) -> blocking.Node:
            node: blocking.Node = blocking.Node(n, known, tmp_path / str(n), ITEMS, join=join, wait=False)
            stack.enter_context(suppress(NodeRemoved))
            stack.callback(node.shutdown)
            return node.start()

        nodes = {n: start(n, first) for n in first}
        assert nodes[1].wait_for_leader(timeout=TIMEOUT) in first
        nodes[1].propose("a", timeout=TIMEOUT)
        for n in (4, 5):
            nodes[n] = start(n, {n: addresses[n]}, join=[addresses[1]])
            assert nodes[n - 2].add_member(n, addresses[n], timeout=TIMEOUT).voter_ids == set(range(1, n + 1))
        wait_for(lambda: nodes[3].members().voter_ids == addresses.keys())
        assert nodes[1].transfer_leadership(5, timeout=TIMEOUT) == 5
        assert nodes[4].propose("b", timeout=TIMEOUT) == ["a", "b"]
        nodes[1].remove_member(4, timeout=TIMEOUT)
        assert nodes[1].change_membership(first.keys(), timeout=TIMEOUT).voter_ids == set(first)
        assert nodes[2].propose("c", timeout=TIMEOUT) == ["a", "b", "c"]  # through the election that follows
        assert all(isinstance(nodes[n].when_stopped(), NodeRemoved) for n in (4, 5))


@pytest.mark.slow
def test_node_without_an_application_elects_a_leader_and_refuses_commands(tmp_path: Path) -> None:
    async def main() -> None:
        node: aio.Node
        async with aio.Node(1, {1: members()[0].peer_address}, tmp_path, wait=False) as node:
            assert (await node.wait_for_leader(timeout=TIMEOUT), node.is_leader, node.leader_id) == (1, True, 1)
            with pytest.raises(zc.DomainError, match="no application"):
                await node.propose("a")

    asyncio.run(main())


@pytest.mark.slow
def test_cluster_without_an_application_cannot_get_one_later(tmp_path: Path) -> None:
    cluster = members()
    blocking.Node(1, cluster, tmp_path).start().shutdown()
    with pytest.raises(WrongApplication, match="new data directories"):
        blocking.Node(1, cluster, tmp_path, ITEMS).start()


@pytest.mark.slow
def test_wait_for_a_leader_ends_at_its_timeout(tmp_path: Path) -> None:
    with blocking.Node(1, members(3), tmp_path, ITEMS, wait=False) as node, pytest.raises(zc.DeadlineExceeded):
        node.wait_for_leader(timeout=0.01)


@pytest.mark.slow
def test_wait_until_takes_a_query_or_a_function_whose_result_is_copied(node: blocking.Node) -> None:
    with pytest.raises(zc.DeadlineExceeded):
        node.wait_until(Length(), timeout=0.01)
    waiting = in_thread(lambda: node.wait_until(Length()))
    node.propose("a")
    assert waiting.result(TIMEOUT) == 1
    node.wait_until(lambda state: state).append("from the wait")
    assert node.query(Length()) == 1


@pytest.mark.slow
def test_changes_and_work_that_are_subscribed_before_the_start_miss_nothing(tmp_path: Path) -> None:
    cluster, config = members(), zc.ConsensusConfig(snapshot_policy="never")
    with blocking.Node(1, cluster, tmp_path, ITEMS, config=config) as node:
        node.propose("replayed")
    node, led = blocking.Node(1, cluster, tmp_path, ITEMS, config=config), SimpleQueue[str]()
    changes: Iterator[Any] = node.changes()
    node.while_leader(lambda *_: led.put("ended before the start"))()
    node.while_leader(lambda *_: led.put("led"))
    with node:
        assert (next(changes).command, led.get(timeout=TIMEOUT)) == ("replayed", "led")
    assert led.empty()


def test_reader_of_changes_learns_that_the_start_has_failed(tmp_path: Path) -> None:
    node = blocking.Node(2, members(), tmp_path, ITEMS)
    reading = in_thread(partial(next, node.changes()))
    with pytest.raises(zc.ConfigError):
        node.start()
    assert isinstance(reading.exception(TIMEOUT), zc.NodeStopped)


def test_shutdown_before_the_start_ends_the_changes_and_prevents_the_start(tmp_path: Path) -> None:
    node = blocking.Node(1, members(), tmp_path, ITEMS)
    reading = in_thread(partial(list, node.changes()))
    node.shutdown()
    assert reading.result(TIMEOUT) == []
    with pytest.raises(RuntimeError, match="only once"):
        node.start()


@pytest.mark.slow
def test_aio_node_copies_commands_and_loses_no_change_on_cancelled_read(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.Node(1, members(), tmp_path, ITEMS) as node:
            changes, command = node.changes(), [1]
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.01)
            proposing = asyncio.create_task(node.propose(command))
            await asyncio.sleep(0)
            command.append(2)
            assert await proposing == [[1]]
            change: Any = await anext(changes)
            assert (change.command, await node.query(Length()), await node.read_state(len)) == ([1], 1, 1)

    asyncio.run(main())


@pytest.mark.slow
def test_aio_start_that_is_cancelled_stops_the_node(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = members(2)
        node = aio.Node(1, cluster, tmp_path, ITEMS)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.start(), 0.3)
        assert await asyncio.wait_for(node.when_stopped(), TIMEOUT) is None
        async with aio.Node(1, cluster, tmp_path, ITEMS, wait=False) as node:
            assert not (await node.status()).ready

    asyncio.run(main())


@pytest.mark.slow
def test_aio_while_leader_coroutine_is_cancelled_when_the_majority_is_lost(tmp_path: Path) -> None:
    async def main() -> None:
        cluster, caller = members(2), asyncio.get_running_loop()
        steps: asyncio.Queue[Any] = asyncio.Queue()

        async def work(node: aio.Node, leadership: aio.Leadership) -> None:
            await leadership.propose(leadership.term)
            steps.put_nowait((node, asyncio.get_running_loop()))
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                steps.put_nowait("cancelled")
                raise

        nodes = [aio.Node(n, cluster, tmp_path / str(n), ITEMS, config=CONFIG) for n in (1, 2)]
        try:
            for node in await asyncio.gather(*(each.start() for each in nodes)):
                node.while_leader(work)
            leader, loop = await steps.get()
            assert loop is caller
            await nodes[2 - leader.node_id].shutdown()
            assert await steps.get() == "cancelled"
        finally:
            await asyncio.gather(*(each.shutdown() for each in nodes))

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


@pytest.mark.slow
class TestPrograms(programs.ProgramCases):
    start = """
from tests.kits.applications.counter import COUNTER, Add

node = blocking.Node(1, members, "data", COUNTER)
add = Add()
"""


EARLY_CALLS: dict[str, Any] = {
    "propose": lambda node: node.propose("a"),
    "query": lambda node: node.query(Length()),
    "read_state": lambda node: node.read_state(len),
    "wait_until": lambda node: node.wait_until(len),
    "watch": lambda node: anext(node.watch(Length())),
    "status": lambda node: node.status(),
    "members": lambda node: node.members(),
    "register_session": lambda node: node.register_session(),
    "change_membership": lambda node: node.change_membership([1]),
    "backup": lambda node: node.backup(print),
    "when_stopped": lambda node: node.when_stopped(),
}


@pytest.mark.parametrize("name", EARLY_CALLS)
def test_call_before_the_start_gives_other_asyncio_tasks_a_turn(tmp_path: Path, name: str) -> None:
    """One of them may be about to start the node, which a retry loop would otherwise prevent."""

    async def call() -> None:
        node = aio.Node(1, {1: "127.0.0.1:7001"}, tmp_path, ITEMS)
        other = asyncio.Event()
        asyncio.get_running_loop().call_soon(other.set)
        with pytest.raises(NodeNotStarted):
            await EARLY_CALLS[name](node)
        assert other.is_set()

    asyncio.run(call())


@pytest.mark.parametrize("has_failed", [False, True])
def test_error_of_a_node_that_will_never_start_is_not_temporary(tmp_path: Path, has_failed: bool) -> None:
    async def call() -> None:
        node = aio.Node(1, {1: "127.0.0.1:7001"}, tmp_path, ITEMS, transport="pigeon")
        if has_failed:
            with pytest.raises(ConfigError):
                await node.start()
        else:
            await node.shutdown()

        with pytest.raises(zc.NodeStopped) as raised:
            await node.propose("a")
        assert not isinstance(raised.value, zc.TemporaryError)

    asyncio.run(call())
