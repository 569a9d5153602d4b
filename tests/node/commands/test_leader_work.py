"""Work for the leader runs only in the terms that a node leads, and proposes only there."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.python.failure import Failure

from zlayer_consensus import (
    ConsensusError,
    ConsensusNode,
    ConversionError,
    Leadership,
    NodeStopped,
    NotLeader,
    OutcomeUnknown,
    TransferInProgress,
)

from ...kits.node_cluster import NodeCluster, NodeTestCase, failing_tasks, log_lines, parts


class Work:
    """Work that waits until it is cancelled."""

    def __init__(self) -> None:
        self.started: list[Leadership] = []
        self.running: dict[int, Leadership] = {}
        self.states: list[Any] = []

    async def __call__(self, node: ConsensusNode, leadership: Leadership) -> None:
        self.started.append(leadership)
        self.states.append(dict(node.machine.state))
        self.running[node.node_id] = leadership
        try:
            await Deferred()
        finally:
            del self.running[node.node_id]


class LeaderWorkTestCase(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.settle()

    def everywhere(self) -> Work:
        work = Work()
        for node in self.cluster.nodes.values():
            node.while_leader(work)
        return work

    def lead_again(self) -> None:
        """Let the leader lose its leadership, and get it back."""
        self.cluster.result(self.lead.transfer_leadership())
        self.cluster.result(self.cluster.leader().transfer_leadership(self.lead.node_id))
        self.cluster.leader()
        self.cluster.settle()


class StartAndEndTests(LeaderWorkTestCase):
    def test_it_follows_the_leadership(self) -> None:
        work, first = self.everywhere(), self.lead.metrics().term
        self.assertEqual(list(work.running), [self.lead.node_id])
        self.lead_again()
        self.assertEqual(list(work.running), [self.lead.node_id])
        self.assertEqual([each.term for each in work.started], [first, first + 1, first + 2])

    def test_it_starts_after_all_earlier_entries_are_applied(self) -> None:
        work = self.everywhere()
        self.cluster.result(self.lead.propose_many([["add", "n", 1]] * 3))
        self.assertEqual(self.follower.machine.state, {}, "the followers have not heard of the commit")
        for node in self.cluster.followers():
            parts(node).applier.pause()
        self.cluster.crash(self.lead.node_id)
        lead = self.cluster.leader()
        self.cluster.run(1.0)
        self.assertEqual(len(work.started), 1)
        parts(lead).applier.resume()
        self.cluster.until(lambda: len(work.started) == 2)
        self.assertEqual(work.states[1], {"n": 3})

    def test_a_leader_that_is_cut_off_cancels_it(self) -> None:
        work = self.everywhere()
        self.cluster.isolate(self.lead)
        self.cluster.until(lambda: not self.lead.is_leader)
        self.assertNotIn(self.lead.node_id, work.running)

    def test_work_that_returns_is_done_for_its_term(self) -> None:
        async def once(_node: ConsensusNode, leadership: Leadership) -> None:
            await leadership.propose(["add", "n", 1])

        self.lead.while_leader(once)
        self.cluster.run(5.0)
        self.lead_again()
        self.cluster.run(5.0)
        self.assertEqual(self.cluster.states(), [{"n": 2}] * 3)

    def test_it_can_be_removed(self) -> None:
        work = Work()
        remove = self.lead.while_leader(work)
        remove()
        remove()
        self.lead_again()
        self.assertEqual((len(work.started), work.running), (1, {}))

    def test_it_ends_with_the_node(self) -> None:
        cluster, work = NodeCluster(self), Work()
        node = cluster.make(1)
        node.while_leader(work)
        cluster.result(node.bootstrap())
        cluster.until(lambda: bool(work.running))
        cluster.stop(1)
        self.assertEqual(work.running, {})
        self.assertRaises(NodeStopped, node.while_leader, work)

    def test_work_that_stops_its_own_node_is_cancelled(self) -> None:
        cluster, work = NodeCluster(self), Work()

        async def stop(node: ConsensusNode, leadership: Leadership) -> None:
            await leadership.propose(["add", "n", 1])
            await node.shutdown()
            await work(node, leadership)

        cluster.begin(1).while_leader(stop)
        cluster.run(1.0)
        self.assertEqual((len(work.started), work.running), (1, {}))


class ProposeTests(LeaderWorkTestCase):
    def setUp(self) -> None:
        super().setUp()
        [self.leadership] = self.everywhere().started

    def test_a_result(self) -> None:
        self.assertEqual(self.cluster.result(self.leadership.propose(["add", "n", 2])), 2)

    def test_it_is_not_forwarded_and_does_not_outlive_its_term(self) -> None:
        self.cluster.result(self.lead.transfer_leadership())
        self.cluster.error(self.leadership.propose(["add", "n", 1]), NotLeader)
        self.lead_again()
        self.cluster.error(self.leadership.propose(["add", "n", 1]), NotLeader)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{}] * 3)

    def test_it_does_not_wait_during_a_transfer(self) -> None:
        target = self.follower
        self.cluster.isolate(target)
        transfer = self.lead.transfer_leadership(target.node_id)
        ordinary, own = self.lead.propose(["add", "ordinary", 1]), self.leadership.propose(["add", "own", 1])
        self.cluster.clock.advance(0)
        self.failureResultOf(own, TransferInProgress)
        self.assertEqual(list(parts(self.lead).forwards._waiting), [ordinary])
        self.cluster.error(transfer)
        self.cluster.result(ordinary)
        self.assertEqual(self.cluster.result(self.leadership.propose(["add", "own", 1])), 1, "the term goes on")

    def test_a_command_that_is_still_queued_does_not_get_into_a_later_term(self) -> None:
        held = self.patch(parts(self.lead).proposals, "_take_batch", list)
        proposal = self.leadership.propose(["add", "own", 1], timeout=600)
        outcomes: list[Failure] = []
        _ = proposal.addErrback(outcomes.append)
        self.lead_again()
        held.restore()
        parts(self.lead).proposals.flush_soon()
        self.cluster.settle()
        self.assertEqual(([each.type for each in outcomes], self.cluster.states()), ([NotLeader], [{}] * 3))

    def test_work_that_waits_for_an_appended_command_gets_an_unknown_outcome_and_is_then_cancelled(self) -> None:
        errors: list[type] = []

        async def work(_node: ConsensusNode, leadership: Leadership) -> None:
            for waiting in (lambda: leadership.propose(["add", "n", 1], timeout=600), Deferred):
                try:
                    await waiting()
                except (OutcomeUnknown, CancelledError) as error:
                    errors.append(type(error))

        self.cluster.isolate(self.lead)
        self.lead.while_leader(work)
        self.cluster.until(lambda: not self.lead.is_leader)
        self.assertEqual(errors, [OutcomeUnknown, CancelledError])

    def test_a_loop_that_ignores_errors_cannot_block_the_reactor(self) -> None:
        attempts: list[None] = []

        async def work(_node: ConsensusNode, leadership: Leadership) -> None:
            while len(attempts) < 100:
                try:
                    await leadership.propose(["add", "n", 1], timeout=600)
                except ConsensusError:
                    attempts.append(None)

        self.cluster.isolate(self.lead)
        self.lead.while_leader(work)
        self.cluster.until(lambda: not self.lead.is_leader)
        self.assertEqual(len(attempts), 1)

    def test_a_loop_that_ignores_even_its_cancellation_waits_between_attempts(self) -> None:
        """First during a transfer, then after its term, and then on a stopped node."""
        times: list[float] = []

        async def work(_node: ConsensusNode, leadership: Leadership) -> None:
            while len(times) < 1000:
                try:
                    await leadership.propose(["add", "n", 1])
                except Exception:
                    times.append(self.cluster.clock.seconds())

        self.cluster.network.default.delay = (0.001, 0.001)
        self.lead.while_leader(work)
        self.cluster.result(self.lead.shutdown())
        self.cluster.until(lambda: len(times) == 1000, seconds=60)
        self.assertLess(max(map(times.count, times)), 5)

    def test_an_immediate_refusal_arrives_in_a_later_turn(self) -> None:
        refused = self.leadership.propose(object())
        self.assertNoResult(refused)
        self.cluster.error(refused, ConversionError)


class FailureTests(LeaderWorkTestCase):
    def test_an_exception_is_shown_and_the_work_starts_again(self) -> None:
        work, attempts = Work(), list[float]()

        async def faulty(node: ConsensusNode, leadership: Leadership) -> None:
            attempts.append(self.cluster.clock.seconds())
            if len(attempts) < 3:
                raise KeyError("defect")
            await work(node, leadership)

        self.lead.while_leader(faulty)
        self.cluster.until(lambda: bool(work.running))
        self.assertGreaterEqual(attempts[2] - attempts[0], 2.0)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        status, _ = self.cluster.result(self.follower.ask_status(self.lead.node_id))
        self.assertIn("faulty as the leader: KeyError: 'defect'", status.problems[0].text)
        self.cluster.run(61.0, step=0.1)
        self.assertEqual(failing_tasks(self.lead), {})

    def test_a_refusal_in_a_healthy_term_is_a_failure(self) -> None:
        self.lead.while_leader(lambda _, leadership: leadership.propose(["fail", "no"]))
        self.cluster.until(lambda: bool(failing_tasks(self.lead)))
        self.assertEqual(len(self.flushLoggedErrors(ConsensusError)), 1)

    def test_errors_at_the_end_of_the_leadership_are_no_failures(self) -> None:
        async def busy(_node: ConsensusNode, leadership: Leadership) -> None:
            while True:
                await gatherResults([leadership.propose(["add", "n", 1])], consumeErrors=True)

        nodes = list(self.cluster.nodes.values())
        for node in nodes:
            node.while_leader(busy)
        for target in (self.follower, self.lead):
            self.cluster.run(0.1)
            self.cluster.result(self.cluster.leader().transfer_leadership(target.node_id))
        self.cluster.stop(self.lead.node_id)
        self.cluster.isolate(self.cluster.leader())
        self.cluster.run(5.0)
        self.assertEqual([failing_tasks(node) for node in nodes], [{}] * 3)

    def test_work_that_ignores_its_cancellation_is_reported_and_never_runs_twice(self) -> None:
        lines, work, gate = log_lines(self), Work(), Deferred[None]()

        async def stubborn(node: ConsensusNode, leadership: Leadership) -> None:
            try:
                await work(node, leadership)
            except CancelledError:
                if not gate.called:
                    await gate

        self.lead.while_leader(stubborn)
        self.lead_again()
        self.cluster.until(lambda: bool(failing_tasks(self.lead)))
        self.assertEqual(len([line for line in lines if "must not ignore CancelledError" in line]), 1)
        self.assertEqual(len(work.started), 1)
        gate.callback(None)
        self.assertEqual(work.running[self.lead.node_id].term, self.lead.metrics().term)
        self.assertEqual(failing_tasks(self.lead), {})
