"""A caller may fire a Deferred itself, as a timeout does with ``callLater(5, deferred.errback, error)``."""

import gc
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import capturedLogs
from twisted.python.failure import Failure

import zlayer_consensus as zc
from zlayer_consensus._util.deferreds import for_caller
from zlayer_consensus.contrib import kv, replicated
from zlayer_consensus.testing import Cluster


@dataclass
class Add:
    pass


@dataclass
class Count(zc.Query[int]):
    pass


MACHINE = zc.Application(
    lambda: zc.FunctionStateMachine([], lambda state, command: state.append(command), state_type=list[Add]),
    types=zc.declare_raft_types(Add, client_commands=Add, client_queries=Count),
    query=lambda state, query: len(state),
)


@dataclass
class Counter(replicated.Replicated):
    total: int = 0

    @replicated.command
    def add(self) -> None:
        self.total += 1

    @replicated.query
    def count(self) -> int:
        return self.total


APPLICATIONS: dict[str, Any] = {
    "machine": (MACHINE, Add(), Count()),
    "class": (Counter, Counter.add(), Counter.count()),
}
_Call = Callable[[Any, Any, Any], Deferred[Any]]
OF_ALL: dict[str, _Call] = {
    "propose": lambda caller, add, count: caller.propose(add),
    "query": lambda caller, add, count: caller.query(count),
    "wait_until": lambda caller, add, count: caller.wait_until(count, timeout=20),
    "check_writes": lambda caller, add, count: caller.check_writes(),
    "backup": lambda caller, add, count: caller.backup(lambda chunk: None),
    "add_member": lambda caller, add, count: caller.add_member(9, "nowhere:1"),
}
OF_NODES: dict[str, _Call] = {
    "propose once": lambda node, add, count: node.propose(add, retry=False),
    "propose_with_index": lambda node, add, count: node.propose_with_index(add),
    "propose_encoded": lambda node, add, count: node.serving.propose_encoded(add),
    "read_state": lambda node, add, count: node.read_state(bool),
    "ensure_linearizable": lambda node, add, count: node.ensure_linearizable(),
    "register_session": lambda node, add, count: node.register_session(),
    "check_session": lambda node, add, count: node.serving.check_session(1000, "anna", 5),
    "wait.metrics": lambda node, add, count: node.wait.applied_index_at_least(node.metrics().last_applied + 1),
    "when_stopped": lambda node, add, count: node.when_stopped(),
}


@pytest.fixture(autouse=True)
def no_failure_is_logged() -> Iterator[None]:
    """An error in a callback is only logged, when its Deferred is collected."""
    gc.collect()
    with capturedLogs() as events:
        yield
        gc.collect()
    failures = [event["log_failure"] for event in events if "log_failure" in event]
    assert failures == []


def fire(deferred: Deferred[Any], result: object) -> None:
    """Fire a Deferred, and check that its caller gets exactly that result."""
    results: list[object] = []
    _ = deferred.addBoth(results.append)
    deferred.callback(result)
    assert results == [result]


@pytest.mark.parametrize("kind", APPLICATIONS)
@pytest.mark.parametrize("result", ["default", Failure(TimeoutError())], ids=["callback", "errback"])
@pytest.mark.parametrize("where", ["leader", "follower", "client"])
def test_caller_gets_its_own_result_and_later_calls_work(kind: str, result: object, where: str) -> None:
    application, add, count = APPLICATIONS[kind]
    with Cluster(application) as cluster:
        leader = cluster.wait_for_leader()
        caller: Any
        if where == "client":
            caller = cluster.twisted_client()
            calls = OF_ALL
        else:
            caller = cluster.node(leader if where == "leader" else leader % 3 + 1)
            calls = OF_ALL | OF_NODES

        for name, call in calls.items():
            deferred = call(caller, add, count)
            assert not deferred.called, name
            fire(deferred, result)
        cluster.advance(12)

        before = cluster.wait(caller.query(count))
        cluster.wait(caller.propose(add))
        assert cluster.wait(caller.query(count)) == before + 1
        assert cluster.node(leader).metrics().pending_proposals == 0


def test_proposal_that_was_fired_before_it_was_sent_is_never_applied() -> None:
    with Cluster(MACHINE) as cluster:
        leader = cluster.wait_for_leader()
        follower = leader % 3 + 1
        cluster.partition([follower])
        fire(cluster.node(follower).propose(Add()), Failure(TimeoutError()))
        cluster.heal()
        cluster.advance(3)
        assert cluster.query(Count()) == 0


def test_work_of_the_leader_may_fire_its_proposals_also_after_its_term() -> None:
    leaderships = []

    async def work(node: Any, leadership: Any) -> None:
        leaderships.append(leadership)

    with Cluster(MACHINE) as cluster:
        node = cluster.node(cluster.wait_for_leader())
        end = node.while_leader(work)
        cluster.advance_until(lambda: leaderships)
        fire(leaderships[0].propose(Add()), Failure(TimeoutError()))
        cluster.advance(1)
        end()
        fire(leaderships[0].propose(Add()), Failure(TimeoutError()))
        cluster.advance(1)
        cluster.propose(Add())


def test_lock_that_was_given_up_is_not_acquired_later() -> None:
    with Cluster(kv.APPLICATION, 1) as cluster:
        client = kv.LocalClient(cluster.node(cluster.wait_for_leader()))
        first = cluster.wait(client.lock("a").acquire())
        waiting = client.lock("a").acquire()
        cluster.advance(1)
        fire(waiting, Failure(TimeoutError()))
        fire(first.when_ended(), None)
        fire(client.watch("b").read(), ())
        fire(client.put("b", "1"), None)

        cluster.wait(first.release())
        assert cluster.wait(client.lock("a", timeout=5).acquire()).held
        cluster.wait(client.close())


def test_cancelled_work_cleans_up_before_its_caller_is_notified() -> None:
    cleanup: Deferred[None] = Deferred()

    async def work() -> None:
        try:
            await Deferred()
        finally:
            await cleanup

    results: list[Any] = []
    deferred = for_caller(Deferred.fromCoroutine)(work()).addBoth(results.append)
    deferred.cancel()
    assert results == []
    cleanup.callback(None)
    assert results[0].check(CancelledError)
