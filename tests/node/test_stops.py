"""Every pending operation completes, however and whenever the node stops."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, envelope_from, log_lines, parts, propose_all
from zlayer_consensus.errors import (
    ApplyFailed,
    ConsensusError,
    InvariantBroken,
    NodeStopped,
    OutcomeUnknown,
    StorageFailed,
)
from zlayer_consensus.network import SnapshotChunk
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import LogId, LogWrite
from zlayer_consensus.storage import MemLogStore, MemStateMachine

from ._helpers import OPERATIONS_WITH_TIMEOUT

BROKEN = StorageFailed("write", "the log", "input/output error")


def with_timeout(operation: Callable[[ConsensusNode, Any], Deferred[Any]]) -> Callable[[ConsensusNode], Deferred[Any]]:
    """Return the operation with a timeout of 100 seconds."""
    return lambda node: operation(node, 100.0)


OPERATIONS: dict[str, Callable[[ConsensusNode], Deferred[Any]]] = {
    **{name: with_timeout(operation) for name, operation in OPERATIONS_WITH_TIMEOUT.items()},
    "wait without a deadline": lambda node: node.wait.metrics(lambda metrics: False),
    "trigger elect": lambda node: node.trigger("elect"),
    "trigger heartbeat": lambda node: node.trigger("heartbeat"),
    "trigger purge": lambda node: node.trigger("purge"),
    "snapshot": lambda node: node.snapshot(),
    "bootstrap": lambda node: node.bootstrap(),
    "join": lambda node: node.join(["node9:7000"]),
}


class HeldLogStore(MemLogStore):
    """A log store whose writes complete only when the test releases them."""

    held: list[Deferred[None]] | None = None
    broken: Exception | None = None

    def write(self, write: LogWrite) -> Deferred[None]:
        if self.broken is not None:
            failed: Deferred[None] = Deferred()
            failed.errback(self.broken)
            return failed
        done = super().write(write)
        if self.held is None:
            return done
        waiting: Deferred[None] = Deferred()
        self.held.append(waiting)
        return waiting

    def release(self) -> None:
        held, self.held = self.held or [], None
        for waiting in held:
            waiting.callback(None)


def fail(node: ConsensusNode) -> None:
    node._lifecycle.fail(BROKEN)


def break_a_step(node: ConsensusNode) -> None:
    def step(now: float) -> None:
        raise RuntimeError("a broken step")

    parts(node).driver._input(step)


def shut_down(node: ConsensusNode) -> None:
    _ = node.shutdown()


def break_the_disk(node: ConsensusNode) -> None:
    log = node._runtime.log_store
    assert isinstance(log, HeldLogStore)
    held, log.held = log.held, None
    log.broken = BROKEN
    for waiting in held or []:
        waiting.errback(BROKEN)


STOPS = {"error": fail, "broken step": break_a_step, "shutdown": shut_down, "broken disk": break_the_disk}


@pytest.mark.slow
class EveryOperationEndsTests(SynchronousTestCase):
    """Runs each public operation on a leader, a follower or a single node that then stops."""

    def cluster_of(self, *ids: int) -> NodeCluster:
        cluster = NodeCluster(self)
        cluster.make_log = HeldLogStore
        cluster.bootstrap(*ids)
        return cluster

    def expect_end(self, cluster: NodeCluster, node: ConsensusNode, name: str, stop: str, later: float) -> None:
        seen: list[Any] = []
        log = cluster.logs[node.node_id]
        if stop == "broken disk":
            log.held = []
        _ = OPERATIONS[name](node).addBoth(seen.append)
        if later:
            cluster.run(later, step=later)
        STOPS[stop](node)
        if stop == "broken disk":
            _ = node.propose(["set", "other", 1], forward=False).addErrback(lambda _: None)
            _ = node.trigger("elect").addErrback(lambda _: None)
        cluster.run(8.0, step=0.2)
        if stop != "broken disk":
            self.assertTrue(node.metrics().stopped)
        elif not node.metrics().stopped:  # the operation never wrote to the disk
            fail(node)
            cluster.run(1.0)
        self.assertEqual(len(seen), 1, "the operation did not complete")
        if isinstance(seen[0], Failure):
            self.assertIsInstance(seen[0].value, ConsensusError, seen[0].getTraceback())
        self.assertEqual((node.metrics().pending_proposals, node.metrics().pending_reads), (0, 0))
        self.flushLoggedErrors()

    def expect_ends(self, ids: tuple[int, ...], leads: bool, stop: str) -> None:
        for name in OPERATIONS:
            for later in (0.0, 0.001):
                with self.subTest(f"{name}, {later}"):
                    cluster = self.cluster_of(*ids)
                    node = cluster.leader() if leads else cluster.followers()[0]
                    self.expect_end(cluster, node, name, stop, later)

    def test_operations_on_leader_complete_after_fatal_error(self) -> None:
        """Even proposals and reads from the reactor turn in which the node stops get a result or an error (H-87)."""
        self.expect_ends((1, 2, 3), True, "error")

    def test_operations_on_follower_complete_after_fatal_error(self) -> None:
        """Forwarded operations must not keep waiting for the leader (H-87)."""
        self.expect_ends((1, 2, 3), False, "error")

    def test_operations_on_single_node_complete_after_fatal_error(self) -> None:
        """No caller may wait forever for a node that has stopped (H-87)."""
        self.expect_ends((1,), True, "error")

    def test_pending_operations_complete_after_exception_in_raft_core(self) -> None:
        """No caller may wait forever after a bug has stopped the node (H-87)."""
        self.expect_ends((1, 2, 3), True, "broken step")

    def test_operations_on_leader_complete_after_shutdown(self) -> None:
        """No caller may wait forever for a node that has stopped (H-87)."""
        self.expect_ends((1, 2, 3), True, "shutdown")

    def test_operations_on_follower_complete_after_shutdown(self) -> None:
        """Forwarded operations must not keep waiting for the leader (H-87)."""
        self.expect_ends((1, 2, 3), False, "shutdown")

    def test_operations_on_leader_complete_after_disk_failure(self) -> None:
        """Operations that wait for a write must fail when the write does (H-87)."""
        self.expect_ends((1, 2, 3), True, "broken disk")

    def test_operations_on_single_node_complete_after_disk_failure(self) -> None:
        """Operations that wait for a write must fail when the write does (H-87)."""
        self.expect_ends((1,), True, "broken disk")


def raises(*_: Any) -> Any:
    raise RuntimeError("a bug")


class InterruptedOperationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.node = self.cluster.bootstrap(1, 2, 3)

    @pytest.mark.slow
    def test_exception_while_submitting_an_operation_fails_all_queued_ones(self) -> None:
        """The operation that hit the bug and all those queued after it must complete (H-87)."""
        cases: dict[str, Callable[[ConsensusNode], list[Deferred[Any]]]] = {
            "propose": lambda node: [node.propose(["set", "key", n], retry=False) for n in range(5000)],
            "read": lambda node: [node.read_state(lambda machine: 1) for _ in range(3)],
            "transfer": lambda node: [node.transfer_leadership(), node.transfer_leadership(2)],
            "forward": lambda node: [node.propose(["set", "key", n], retry=False) for n in range(3)],
        }
        for name, ask in cases.items():
            with self.subTest(name):
                self.setUp()
                node = self.node
                if name == "forward":
                    node = self.cluster.followers()[0]
                    self.patch(parts(node).peers, "call", raises)
                else:
                    self.patch(parts(node).core, name, raises)
                seen: list[Any] = []
                waiting = ask(node)
                for each in waiting:
                    _ = each.addBoth(seen.append)
                self.cluster.run(2.0)
                self.assertEqual(len(seen), len(waiting))
                self.assertIsInstance(self.cluster.result(node.when_stopped()), InvariantBroken)
                self.flushLoggedErrors()

    def test_snapshot_chunk_that_arrives_while_node_stops_gets_a_response(self) -> None:
        """The peer that sent the chunk must not wait forever for a node that has stopped (H-87)."""
        node = self.cluster.followers()[0]
        envelope = envelope_from(self.node, node)
        chunk = SnapshotChunk(self.node.metrics().term, LogId(1, 1000), bytes(32), b"", 0, 0, b"", False)
        seen: list[Any] = []

        def step(now: float) -> None:
            _ = node.raft_service.handle(envelope, chunk).addBoth(seen.append)
            fail(node)

        parts(node).driver._input(step)
        self.cluster.run(1.0)
        self.assertEqual(len(seen), 1)
        self.flushLoggedErrors()

    def test_shutdown_from_an_errback_does_not_leave_other_proposals_pending(self) -> None:
        """One caller shuts the node down on a refusal. The other callers must still get their errors (H-87)."""
        follower = self.cluster.followers()[0]
        seen: list[Any] = []

        def shut_down_on_error(failure: Failure) -> Failure:
            shut_down(follower)
            return failure

        for number in range(3):
            waiting = follower.propose(["set", "key", number], forward=False)
            _ = waiting.addErrback(shut_down_on_error).addBoth(seen.append)
        self.cluster.run(2.0)
        self.assertEqual(len(seen), 3)
        self.assertEqual(follower.metrics().pending_proposals, 0)


class StopDuringOtherWorkTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)

    def test_failure_right_after_start_logs_no_traceback_if_shutdown_is_already_pending(self) -> None:
        """A shutdown requested during the start still completes, and ``when_stopped`` reports the failure."""
        clock, log_store = self.cluster.clock, MemLogStore(1)
        self.patch(log_store, "open", partial(deferLater, clock, 1.0, log_store.open))
        shutdowns: list[Deferred[None]] = []

        def while_starting() -> None:
            node = self.cluster.nodes[1]
            _ = node.start().addCallback(lambda _: fail(node))
            shutdowns.append(node.shutdown())

        clock.callLater(0.5, while_starting)
        node = self.cluster.make(1, log_store)
        self.cluster.result(shutdowns[0])
        self.assertIs(self.successResultOf(node.when_stopped()), BROKEN)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_task_that_is_running_when_the_node_stops_fails_with_node_stopped(self) -> None:
        """A coroutine cannot be cancelled while it runs. Its caller must not get a ``CancelledError``."""
        node = self.cluster.bootstrap(1)

        async def work() -> None:
            await node._lifecycle.sleep(1.0)
            self.successResultOf(node.shutdown())

        self.cluster.error(node._lifecycle.task(work()), NodeStopped)

    def test_sleep_outside_a_task_fails_when_node_stops(self) -> None:
        node = self.cluster.bootstrap(1)
        sleep = node._lifecycle.sleep(3600)
        self.cluster.result(node.shutdown())
        self.failureResultOf(sleep, NodeStopped)

    def test_shutdown_cancels_tasks_in_the_order_they_started(self) -> None:
        """One seed has to reproduce a run, so the order must not depend on addresses in memory."""
        node = self.cluster.bootstrap(1)
        ended: list[int] = []

        async def work() -> None:
            await node._lifecycle.sleep(3600)

        for number in range(50):
            _ = node._lifecycle.task(work()).addErrback(lambda _failure, number: ended.append(number), number)
        self.cluster.result(node.shutdown())
        self.assertEqual(ended, list(range(50)))


class HangingLogStore(MemLogStore):
    """A log store whose writes never complete once ``hangs`` is set."""

    hangs = False

    def write(self, write: Any) -> Deferred[None]:
        return Deferred() if self.hangs else super().write(write)

    def close(self) -> Deferred[None]:
        return Deferred() if self.hangs else super().close()


class HangingDiskTests(SynchronousTestCase):
    def test_shutdown_times_out_if_disk_hangs(self) -> None:
        """A hanging disk must not keep the process from exiting, and the stop is reported as a failure."""
        cluster = NodeCluster(self)
        cluster.make_log = HangingLogStore
        node = cluster.bootstrap(1)
        cluster.logs[1].hangs = True
        stopped = node.when_stopped()
        cluster.result(node.shutdown(), seconds=2 * node._node.config.bulk_timeout + 5.0)
        self.assertIsInstance(cluster.result(stopped), StorageFailed)
        self.assertIn("log", str(cluster.result(node.when_stopped())))

    def test_when_stopped_reports_first_cause_even_if_disk_then_hangs(self) -> None:
        cluster = NodeCluster(self)
        log = HangingLogStore(1, random_bytes=cluster.random.randbytes)
        node = cluster.make(1, log=log)
        log.hangs = True
        fail(node)
        self.assertIs(cluster.result(node.when_stopped()), BROKEN)
        self.flushLoggedErrors()


class StopTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)

    def held_leader(self) -> ConsensusNode:
        """Return a single voter whose log writes are held back."""
        self.cluster.make_log = HeldLogStore
        node = self.cluster.bootstrap(1)
        self.cluster.logs[1].held = []
        return node

    def test_single_voter_acknowledges_only_after_write_is_durable(self) -> None:
        """A command that is not yet on disk could be lost, so it is neither applied nor acknowledged (J-21, H-34)."""
        node = self.held_leader()
        waiting = node.propose(["set", "a", 1], retry=False)
        self.cluster.run(1.0)
        self.assertNoResult(waiting)
        self.assertEqual(node.machine.state, {})
        self.cluster.logs[1].release()
        self.cluster.result(waiting)
        self.assertEqual(node.machine.state, {"a": 1})

    def test_pending_operations_fail_at_shutdown(self) -> None:
        """An appended proposal has an unknown outcome, and one that was not appended has definitely failed (J-45)."""
        node = self.held_leader()
        appended = node.propose(["set", "a", 1], timeout=600.0, retry=False)
        self.cluster.clock.advance(0)
        waiting = node.wait.applied_index_at_least(1000)
        many = propose_all(node, [["set", "b", 1], ["set", "c", 1]])
        fresh = node.propose(["set", "b", 1], retry=False)
        self.cluster.result(node.shutdown())
        self.failureResultOf(appended, OutcomeUnknown)
        self.failureResultOf(fresh, NodeStopped)
        self.failureResultOf(waiting, NodeStopped)
        self.assertEqual([type(each) for each in self.successResultOf(many)], [NodeStopped, NodeStopped])
        self.assertIsNone(self.successResultOf(node.when_stopped()))

    def test_forwarded_operations_have_unknown_outcome_after_shutdown(self) -> None:
        """The leader may have executed a forwarded operation even though the follower got no response (J-44)."""
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2, 3)
        node, other = cluster.followers()
        cluster.network.cut(leader.peer_address, node.peer_address)
        removing = node.remove_member(other.node_id)
        adding = node.propose(["add", "n", 1], retry=False)
        cluster.clock.advance(0)
        cluster.result(node.shutdown())
        self.failureResultOf(removing, OutcomeUnknown)
        self.failureResultOf(adding, OutcomeUnknown)

    @pytest.mark.slow
    def test_stopped_node_refuses_every_operation(self) -> None:
        node = self.cluster.bootstrap(1)
        self.cluster.result(node.shutdown())
        self.failureResultOf(node.read_state(lambda machine: None, stale=True), NodeStopped)
        for name, operation in OPERATIONS.items():
            with self.subTest(name):
                self.failureResultOf(operation(node), NodeStopped)

    def test_unstarted_node_refuses_operations(self) -> None:
        node = self.cluster.bootstrap(1)
        other = ConsensusNode(
            node_id=2,
            peer_address="x",
            log_store=MemLogStore(2),
            state_machine=self.cluster.make_machine(),
            network=self.cluster.network.endpoint("x"),
            clock=self.cluster.clock,
        )
        for refused in (other.propose(["time"]), other.bootstrap(), other.read_state(str), other.add_voter(3, "y")):
            self.assertIn("has not started yet: start()", str(self.failureResultOf(refused, NodeStopped).value))
        self.assertFalse(other.is_leader)
        self.assertEqual(other.metrics().last_applied, 0)
        self.cluster.result(other.shutdown())
        self.assertEqual(str(self.failureResultOf(other.bootstrap(), NodeStopped).value), "the node has stopped")
        self.assertTrue(node.is_leader)

    def test_storage_failure_stops_the_node(self) -> None:
        """The cause is reported and pending proposals fail, but the process keeps running (S-12)."""
        self.cluster.make_log = HeldLogStore
        node = self.cluster.bootstrap(1)
        stopping = node.when_stopped()
        also = node.when_stopped()
        self.cluster.logs[1].broken = StorageFailed("write", "wal", "Input/output error")
        waiting = node.propose(["set", "a", 1], retry=False)
        error = self.cluster.error(waiting, OutcomeUnknown)
        self.assertNotIsInstance(error, NodeStopped)
        self.cluster.run(0.1)
        self.assertIsInstance(self.successResultOf(stopping), StorageFailed)
        self.assertIsInstance(self.successResultOf(also), StorageFailed)
        refused = self.failureResultOf(node.propose(["set", "a", 1]), NodeStopped).value
        self.assertIsInstance(refused.cause, StorageFailed)

    def test_exception_in_apply_stops_node_before_last_applied_advances(self) -> None:
        """Every replica stops in the same way, and the error names the entry (H-81, J-102)."""
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2, 3)
        cluster.settle()
        applied = leader.metrics().last_applied
        stopping = {node_id: node.when_stopped() for node_id, node in cluster.nodes.items()}
        waiting = leader.propose(["raise", "a bug"], retry=False)
        cluster.error(waiting, OutcomeUnknown)
        cluster.run(3.0)
        # The third can only learn that the entry is committed from one of those that have stopped.
        stopped = [node_id for node_id, each in stopping.items() if each.called]
        self.assertGreaterEqual(len(stopped), 2)
        for node_id in stopped:
            cause: Any = self.successResultOf(stopping[node_id])
            self.assertIsInstance(cause, ApplyFailed)
            # The bug is the application's, so it must not be reported as a bug in the toolkit.
            self.assertNotIsInstance(cause, InvariantBroken)
            self.assertEqual((cause.index, cause.problem), (applied + 1, "RuntimeError: a bug"))
            for part in (f"entry {applied + 1} of term", "a command of type list (13 bytes)", "start the node again"):
                self.assertIn(part, str(cause))
            self.assertEqual(cluster.nodes[node_id].metrics().last_applied, applied)
        self.assertEqual(len(self.flushLoggedErrors(RuntimeError)), len(stopped))

    def test_proposing_from_apply_stops_node(self) -> None:
        """An ``apply`` function that proposes commands could make the application loop forever (J-40)."""
        self.assert_proposing_from_apply_stops_node(retry=True)

    def test_proposing_from_apply_without_retry_stops_node(self) -> None:
        self.assert_proposing_from_apply_stops_node(retry=False)

    def assert_proposing_from_apply_stops_node(self, retry: bool) -> None:
        nodes: list[ConsensusNode] = []

        def apply(state: dict[str, Any], command: Any) -> None:
            waiting = nodes[0].propose(command, retry=retry)
            failure = self.failureResultOf(waiting)
            failure.raiseException()

        self.cluster.make_machine = lambda: MemStateMachine({}, apply)
        node = self.cluster.bootstrap(1)
        nodes.append(node)
        self.cluster.error(node.propose("x"), OutcomeUnknown)
        cause: Any = self.cluster.result(node.when_stopped())
        self.assertIsInstance(cause, ApplyFailed)
        self.assertIn("InvariantBroken: ", cause.problem)
        self.assertEqual(len(self.flushLoggedErrors(InvariantBroken)), 1)

    def test_leader_transfers_leadership_before_shutdown(self) -> None:
        """Proposals made before the shutdown still get their results."""
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2, 3)
        waiting = leader.propose(["set", "a", 1], retry=False)
        started = cluster.clock.seconds()
        cluster.result(leader.shutdown())
        self.assertIsNone(self.successResultOf(waiting))
        self.assertLess(cluster.clock.seconds() - started, 1.0)
        rest = [node_id for node_id in cluster.nodes if node_id != leader.node_id]
        new = cluster.leader(rest)
        self.assertLess(cluster.clock.seconds() - started, leader._node.config.election_timeout_min)
        self.assertEqual(new.machine.state, {"a": 1})

    @pytest.mark.slow
    def test_shutdown_does_not_wait_for_members_that_stop_too(self) -> None:
        """When all nodes get SIGTERM, the transfer target may stop before or at any time during the transfer."""
        for steps in range(12):
            cluster = NodeCluster(self)
            leader = cluster.bootstrap(1, 2, 3)
            followers = cluster.followers()
            started = cluster.clock.seconds()
            stopped = leader.shutdown()
            cluster.run(steps * 0.001)
            for each in followers:
                _ = each.shutdown()
            cluster.result(stopped, seconds=7.0)
            self.assertLess(cluster.clock.seconds() - started, leader._node.config.election_timeout_max / 2, steps)

    def test_leader_that_has_stepped_down_does_not_say_that_it_still_leads(self) -> None:
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2, 3)
        cluster.settle()
        lines = log_lines(self)

        stopped = leader.shutdown()
        cluster.step = 0.0005
        cluster.until(lambda: not leader.is_leader)
        cluster.isolate(leader)
        cluster.step = 0.01
        cluster.result(stopped)
        self.assertIn("has stepped down, and stops", "".join(lines))
        self.assertNotIn("still leads", "".join(lines))

    def test_leader_whose_transfer_never_ends_logs_how_long_it_has_waited(self) -> None:
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2, 3)
        lines = log_lines(self)
        self.patch(parts(leader).driver, "transfer", lambda *_: None)
        cluster.result(leader.shutdown())
        self.assertRegex("".join(lines), r"still leads: leadership was not transferred: .* within [\d.]+ s")

    def test_shutdown_completes_even_if_no_member_can_take_over(self) -> None:
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2, 3)
        for node_id in (1, 2, 3):
            if node_id != leader.node_id:
                cluster.crash(node_id)
        cluster.result(leader.shutdown(), seconds=7.0)


class LastNotificationTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_subscribers_learn_of_every_kind_of_stop(self) -> None:
        def break_an_invariant(node: ConsensusNode) -> None:
            def run() -> None:
                raise InvariantBroken("on purpose")

            parts(node).driver._input(lambda now: parts(node).core._step(now, run))

        for name, stop in (STOPS | {"broken invariant": break_an_invariant}).items():
            for ids, leads in [((1,), True), ((1, 2, 3), True), ((1, 2, 3), False)]:
                with self.subTest(f"{name}, {ids}, {leads}"):
                    cluster = NodeCluster(self)
                    cluster.make_log = HeldLogStore
                    leader = cluster.bootstrap(*ids)
                    cluster.settle()
                    node = leader if leads else cluster.followers()[0]
                    roles: list[str] = []
                    leaders: list[int | None] = []
                    node.on_role_change(roles.append)
                    node.on_leader_change(leaders.append)
                    stop(node)
                    _ = propose_all(leader, [["set", "key", 1]])
                    cluster.result(node.when_stopped())
                    self.assertEqual((roles[-1:], roles.count("stopped"), leaders[-1:]), (["stopped"], 1, [None]))
                    self.assertEqual((node.is_leader, node.leader_id), (False, None))
                    self.flushLoggedErrors()

    def test_stop_is_the_last_role_even_if_a_subscriber_causes_it(self) -> None:
        cluster = NodeCluster(self, snapshot_policy="never")
        node = cluster.make(1)
        roles: list[str] = []
        node.on_role_change(lambda role: shut_down(node) if role == "leader" else None)
        node.on_role_change(roles.append)
        cluster.outcome(node.bootstrap())
        cluster.result(node.when_stopped())
        self.assertEqual(roles[-2:], ["leader", "stopped"])
