"""A loop with one ``except TemporaryError`` outlasts every cause that can end, and does not need a pause."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.node_cluster import parts
from zlayer_consensus.errors import (
    DeadlineExceeded,
    NodeNotStarted,
    NotLeader,
    OutOfSpace,
    Overloaded,
    QuotaExceeded,
)
from zlayer_consensus.testing import Cluster

TOO_MUCH = 13
MOST_ATTEMPTS = 1000
"""A loop that gets this far within ``SECONDS`` keeps the clock from advancing."""
SECONDS = 0.03


@dataclass(frozen=True)
class Length(zc.Query[int]):
    pass


def check_command(_numbers: list[int], number: int, _quota: int) -> None:
    if number == TOO_MUCH:
        raise QuotaExceeded(2, 1)


NUMBERS = function_application(
    list[int](),
    lambda numbers, number: numbers.append(number),
    zc.declare_raft_types(int, None, client_commands=int, client_queries=Length),
    query=lambda numbers, _query: len(numbers),
    check_command=check_command,
)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(NUMBERS) as started:
        started.wait_for_leader()
        yield started


def leader_of(cluster: Cluster) -> Any:
    return cluster.node(cluster.wait_for_leader())


def follower_of(cluster: Cluster) -> Any:
    return cluster.node(cluster.wait_for_leader() % 3 + 1)


def fill_disks(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts(leader_of(cluster)).space, "refusal", lambda: OutOfSpace([1, 2]))


async def insist(call: Callable[[], Awaitable[object]], errors: list[type]) -> object:
    """Repeat a call without a pause, and note the class of each error."""
    while len(errors) < MOST_ATTEMPTS:
        try:
            return await call()
        except zc.TemporaryError as error:
            errors.append(type(error))
    raise AssertionError("the loop has given the clock no chance to advance")


def assert_time_passes(cluster: Cluster, call: Callable[[], Awaitable[object]], expected: type) -> None:
    errors: list[type] = []
    insisting = Deferred.fromCoroutine(insist(call, errors))
    cluster.advance(SECONDS)
    insisting.cancel()
    with pytest.raises(CancelledError):
        cluster.wait(insisting)
    assert len(errors) > 1
    assert set(errors) == {expected}


CALLS: dict[str, Callable[..., Any]] = {
    "propose": lambda node, **options: node.propose(1, **options),
    "propose_with_index": lambda node, **options: node.propose_with_index(1, **options),
    "query": lambda node, **options: node.query(Length(), **options),
    "read_state": lambda node, **options: node.read_state(len, **options),
    "ensure_linearizable": lambda node, **options: node.ensure_linearizable(**options),
    "transfer_leadership": lambda node, **options: node.transfer_leadership(**options),
    "batcher": lambda node, **options: zc.Batcher(lambda _items: node.propose(1, **options), clock=node.clock)(1),
}
OTHER_CALLS: dict[str, Callable[..., Any]] = {
    "members": lambda node: node.members(),
    "register_session": lambda node: node.register_session(),
    "wait_until": lambda node: node.wait_until(Length()),
    "watch": lambda node: anext(node.watch(Length())),
    "snapshot": lambda node: node.snapshot(),
    "backup": lambda node: node.backup(lambda _chunk: None),
}


@pytest.mark.parametrize("name", CALLS)
def test_loop_at_a_follower_that_may_not_forward(cluster: Cluster, name: str) -> None:
    node = follower_of(cluster)
    assert_time_passes(cluster, lambda: CALLS[name](node, forward=False), NotLeader)


@pytest.mark.parametrize("name", CALLS | OTHER_CALLS)
def test_loop_at_a_node_that_has_not_started(cluster: Cluster, name: str) -> None:
    node = zc.ConsensusNode(
        node_id=4,
        peer_address="node4:7000",
        log_store=zc.MemLogStore(4),
        state_machine=zc.MemStateMachine(NUMBERS.make_machine()),
        network=leader_of(cluster)._runtime.network,
        clock=cluster.clock,
        application=NUMBERS,
    )
    assert_time_passes(cluster, lambda: (CALLS | OTHER_CALLS)[name](node), NodeNotStarted)


def test_loop_beyond_the_quota(cluster: Cluster) -> None:
    node = leader_of(cluster)
    assert_time_passes(cluster, lambda: node.propose(TOO_MUCH), QuotaExceeded)


@pytest.mark.parametrize("has_session", [False, True])
def test_loop_on_full_disks(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, has_session: bool) -> None:
    node = leader_of(cluster)
    if has_session:
        cluster.wait(node.propose(1))
    fill_disks(cluster, monkeypatch)
    assert_time_passes(cluster, lambda: node.propose(1), OutOfSpace)


def test_loop_that_tests_a_condition_once() -> None:
    with Cluster(NUMBERS, size=1) as cluster:
        node = leader_of(cluster)
        assert_time_passes(cluster, lambda: node.wait_until(Length(), timeout=0), DeadlineExceeded)


def test_loop_of_stale_reads_that_the_application_puts_off() -> None:
    def put_off(*_arguments: object) -> None:
        raise Overloaded("searches", 1)

    with Cluster(NUMBERS.replace(query=put_off), size=1) as cluster:
        node = leader_of(cluster)
        cluster.propose(1)
        assert_time_passes(cluster, lambda: node.query(Length(), stale=True), Overloaded)
        assert_time_passes(cluster, lambda: node.read_state(put_off, stale=True), Overloaded)


def test_loop_at_an_overloaded_node_lets_the_other_calls_end() -> None:
    with Cluster(NUMBERS, config=zc.ConsensusConfig(max_pending_proposals=4)) as cluster:
        node = leader_of(cluster)
        for number in range(4):
            node.propose(number)
        errors: list[type] = []
        cluster.wait(insist(lambda: node.propose(4), errors))
        assert set(errors) == {Overloaded}
        assert cluster.read_state(list) == [0, 1, 2, 3, 4]


def test_loop_outlasts_full_disks_and_its_command_is_applied_once(cluster: Cluster) -> None:
    node = follower_of(cluster)
    errors: list[type] = []
    with pytest.MonkeyPatch.context() as monkeypatch:
        fill_disks(cluster, monkeypatch)
        insisting = Deferred.fromCoroutine(insist(lambda: node.propose(1), errors))
        cluster.advance_until(lambda: len(errors) > 2)
    cluster.wait(insisting)
    assert cluster.read_state(list) == [1]


def test_loop_ends_when_its_node_stops(cluster: Cluster) -> None:
    node = leader_of(cluster)
    insisting = Deferred.fromCoroutine(insist(lambda: node.propose(TOO_MUCH), []))
    cluster.crash(node.node_id)
    with pytest.raises(zc.NodeStopped):
        cluster.wait(insisting)


@pytest.mark.parametrize("expected", [OutOfSpace, QuotaExceeded])
def test_nodes_and_clients_do_not_repeat_a_call_for_want_of_space(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, expected: type[Exception]
) -> None:
    with cluster.client() as client:
        leader_id = cluster.wait_for_leader()
        callers: list[Any] = [cluster.at(leader_id), cluster.at(leader_id % 3 + 1), client]
        for caller in callers:
            caller.propose(1)
        if expected is OutOfSpace:
            fill_disks(cluster, monkeypatch)

        for caller in callers:
            started = cluster.clock.seconds()
            with pytest.raises(expected) as raised:
                caller.propose(1 if expected is OutOfSpace else TOO_MUCH)
            assert cluster.clock.seconds() - started < 1  # repetitions would go on until the timeout
            assert isinstance(raised.value, zc.TemporaryError)
            assert isinstance(raised.value, zc.OperationalError)


@pytest.mark.parametrize("name", [*(name for name in CALLS if name != "batcher"), "register_session"])
def test_delayed_error_arrives_within_the_timeout_of_its_call(cluster: Cluster, name: str) -> None:
    node = follower_of(cluster)
    call = CALLS.get(name, lambda node, **options: node.register_session(**options))
    errors: list[type] = []

    for _ in range(100):
        call(node, forward=False, timeout=0.004).addErrback(lambda failure: errors.append(failure.type))
    assert len(errors) < 100, "some have to be delayed"
    cluster.advance(0.004)

    assert errors == [NotLeader] * 100


def test_delayed_errors_have_arrived_when_the_node_has_stopped(cluster: Cluster) -> None:
    node = follower_of(cluster)
    errors: list[type] = []
    for _ in range(100):
        node.ensure_linearizable(forward=False).addErrback(lambda failure: errors.append(failure.type))
    assert len(errors) < 100, "some have to be delayed"

    seen = cluster.wait(node.shutdown().addCallback(lambda _: list(errors)))

    assert seen == [NotLeader] * 100


def test_delayed_errors_share_one_timer_and_keep_no_frames(cluster: Cluster) -> None:
    timers = len(cluster.clock.getDelayedCalls())
    refused = [cluster.node().propose(TOO_MUCH) for _ in range(500)]
    assert len(cluster.clock.getDelayedCalls()) <= timers + 2  # the other one ends the burst

    errors: list[Any] = []
    for each in refused:
        each.addErrback(lambda failure: errors.append(failure.value))
    cluster.advance(SECONDS)
    assert [(type(each), each.__traceback__) for each in errors] == [(QuotaExceeded, None)] * 500
