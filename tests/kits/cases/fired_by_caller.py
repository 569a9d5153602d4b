"""A caller may fire a Deferred itself, as a timeout does with ``callLater(5, deferred.errback, error)``."""

import gc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs
from twisted.python.failure import Failure

from zlayer_consensus.testing import Cluster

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


def fire(deferred: Deferred[Any], result: object) -> None:
    """Fire a Deferred, and check that its caller gets exactly that result."""
    results: list[object] = []
    _ = deferred.addBoth(results.append)
    deferred.callback(result)
    assert results == [result]


class WithoutLoggedFailures:
    @pytest.fixture(autouse=True)
    def no_failure_is_logged(self) -> Iterator[None]:
        """An error in a callback is only logged, when its Deferred is collected."""
        gc.collect()
        with capturedLogs() as events:
            yield
            gc.collect()
        failures = [event["log_failure"] for event in events if "log_failure" in event]
        assert failures == []


class FiredCases(WithoutLoggedFailures):
    application: Any
    add: Any
    count: Any
    """The query that returns how often the command ``add`` was applied."""

    @pytest.mark.parametrize("result", ["default", Failure(TimeoutError())], ids=["callback", "errback"])
    @pytest.mark.parametrize("where", ["leader", "follower", "client"])
    def test_caller_gets_its_own_result_and_later_calls_work(self, result: object, where: str) -> None:
        application, add, count = self.application, self.add, self.count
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
