"""A ``CancelledError`` that the node has not caused counts like any other exception of the code that raises it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, NodeCluster, failing_tasks
from zlayer_consensus import Application, MemStateMachine, Query
from zlayer_consensus.errors import CallFailed, ReplayDiverged, SnapshotLoadFailed
from zlayer_consensus.storage import IStateDigest


@implementer(IStateDigest)
class Digested(ChunkedMachine):
    digest_kind = "constant"

    def state_digest(self) -> bytes:
        return b"digest"


@dataclass
class Anything(Query[int]):
    pass


class TwistedCancellationTests(SynchronousTestCase):
    error: type[BaseException] = CancelledError

    def setUp(self) -> None:
        self.cluster = NodeCluster(self, max_in_snapshot_log_to_keep=0, digest_interval=1.0)
        self.cluster.make_machine = lambda: MemStateMachine(Digested())
        self.addCleanup(self.flushLoggedErrors)

    def raises(self, *_arguments: object) -> Any:
        raise self.error

    def store_with(self, method: str) -> MemStateMachine:
        machine = Digested()
        setattr(machine, method, self.raises)
        return MemStateMachine(machine)

    def test_restore_of_a_leaders_snapshot_stops_the_node(self) -> None:
        leader = self.cluster.bootstrap(1)
        self.cluster.result(leader.propose(["set", "a", 1]))
        self.cluster.result(leader.snapshot())
        node = self.cluster.make(2, machine=self.store_with("restore"))
        self.cluster.result(leader.add_learner(2, self.cluster.address(2), blocking=False))
        self.assertIsInstance(cause := self.cluster.result(node.when_stopped()), SnapshotLoadFailed)
        self.assertIn("CancelledError", str(cause))

    def test_restore_at_the_start_names_the_snapshot(self) -> None:
        node = self.cluster.bootstrap(1)
        self.cluster.result(node.snapshot())
        self.cluster.stop(1)
        store: Any = node._runtime.store
        with self.assertRaisesRegex(SnapshotLoadFailed, "snapshot after entry .*CancelledError"):
            self.cluster.make(1, machine=store.reopened(self.store_with("restore").machine))

    def test_digest_is_reported_as_failed(self) -> None:
        self.cluster.make_machine = lambda: self.store_with("state_digest")
        node = self.cluster.bootstrap(1)
        self.cluster.result(node.propose(["set", "a", 1]))
        self.cluster.run(3.0)
        self.assertIn("CancelledError", failing_tasks(node)["hashing the state"])

    def test_digest_in_the_check_of_a_replay_stops_the_node(self) -> None:
        self.cluster.settings["snapshot_policy"] = "never"
        self.cluster.result(self.cluster.bootstrap(1).propose(["set", "a", 1]))
        self.cluster.run(5.0)
        self.cluster.crash(1)
        node = self.cluster.make(1, machine=self.store_with("state_digest"))
        self.assertIsInstance(self.cluster.result(node.when_stopped()), ReplayDiverged)

    def test_query_fails_its_callers(self) -> None:
        functions: list[Callable[..., Any]] = [self.raises, lambda *_: fail(self.error())]
        for function in functions:
            self.setUp()
            self.cluster.application = Application(Digested, query=function)
            node = self.cluster.bootstrap(1)
            self.assertIn("CancelledError", str(self.cluster.error(node.query(Anything()), CallFailed)))
            self.cluster.error(node.wait_until(Anything()), CallFailed)


class AsyncioCancellationTests(TwistedCancellationTests):
    error = asyncio.CancelledError


class OwnCancellationTests(SynchronousTestCase):
    def test_caller_that_cancels_a_query_cancels_its_deferred_and_counts_no_failure(self) -> None:
        cluster, cancelled = NodeCluster(self), list[Deferred[int]]()
        cluster.make_machine = lambda: MemStateMachine(Digested())
        cluster.application = Application(Digested, query=lambda *_: Deferred(cancelled.append))
        node = cluster.bootstrap(1)
        (asked := node.query(Anything(), stale=True)).cancel()
        self.failureResultOf(asked, CancelledError)
        self.assertEqual((len(cancelled), node.metrics().methods["Anything"].failed), (1, 0))
