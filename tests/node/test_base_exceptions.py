"""Exceptions of the application that ``except Exception`` does not catch, such as the cancellation of asyncio."""

from __future__ import annotations

import asyncio
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.node_cluster import failing_tasks
from zlayer_consensus import ConsensusNode, Leadership
from zlayer_consensus.errors import ApplyFailed
from zlayer_consensus.testing import Cluster


class Interrupt(BaseException):
    pass


def interrupt(*arguments: object) -> Any:
    raise Interrupt


def count(state: dict[str, int], command: object) -> None:
    state["n"] += 1


class BaseExceptionTests(SynchronousTestCase):
    def start(self, apply: Any = count, size: int = 1, **options: Any) -> Cluster[Any, Any, Any]:
        cluster: Cluster[Any, Any, Any] = Cluster(function_application({"n": 0}, apply, **options), size)
        self.addCleanup(self.flushLoggedErrors, Interrupt)
        self.addCleanup(cluster.close)
        return cluster

    def assert_stops(self, cluster: Cluster[Any, Any, Any]) -> None:
        node = cluster.node()
        _ = node.propose(1).addErrback(lambda _: None)
        self.assertRaises(Interrupt, cluster.advance, 1)
        self.assertIsInstance(self.successResultOf(node.when_stopped()), ApplyFailed)
        self.assertEqual(node.machine.state, {"n": 1})

    def test_base_exception_in_apply_stops_node_without_retry(self) -> None:
        def apply(state: dict[str, int], command: object) -> None:
            count(state, command)
            interrupt()

        self.assert_stops(self.start(apply))

    def test_base_exception_in_on_timer_stops_node(self) -> None:
        self.assert_stops(self.start(next_timer=lambda state: state["n"] or None, on_timer=interrupt))

    def test_base_exception_in_next_timer_is_reported_as_failed_task(self) -> None:
        cluster = self.start(next_timer=lambda state: interrupt() if state["n"] else None, on_timer=count)
        cluster.propose(1)
        self.assertRaises(Interrupt, cluster.advance, 1)
        self.assertIn("running timers", failing_tasks(cluster.node()))

    def test_base_exception_in_read_or_condition_fails_only_that_call(self) -> None:
        cluster = self.start()
        node = cluster.node()
        faulty = [node.read_state(interrupt), node.wait_until(lambda state: state["n"] and interrupt())]
        others = [node.read_state(len), node.wait_until(lambda state: state["n"])]
        cluster.propose(1)
        cluster.advance(1)
        for each in faulty:
            self.failureResultOf(each, Interrupt)
        self.assertEqual([self.successResultOf(each) for each in others], [1, 1])

    def test_testing_cluster_reraises_base_exception_from_main(self) -> None:
        """``pytest.fail`` raises a ``BaseException``, which has to reach the test that runs the cluster."""
        self.assertRaises(Interrupt, self.start, main=interrupt)

    def test_leader_work_restarts_after_base_exception(self) -> None:
        attempts: list[int] = []

        async def work(node: ConsensusNode, leadership: Leadership) -> None:
            attempts.append(leadership.term)
            if len(attempts) == 1:
                interrupt()

        cluster = self.start()
        cluster.node().while_leader(work)
        cluster.advance(2)
        self.assertEqual(len(attempts), 2)

    def test_leader_work_awaiting_asyncio_future_ends_without_error_when_leadership_is_lost(self) -> None:
        """Cancelling a future raises asyncio's ``CancelledError``, which must not be reported as a failed task."""
        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        cluster = self.start(size=3, while_leader=lambda node, leadership: Deferred.fromFuture(loop.create_future()))
        node = cluster.node()
        cluster.wait(node.transfer_leadership())
        loop.run_until_complete(asyncio.sleep(0))
        self.assertEqual(failing_tasks(node), {})
