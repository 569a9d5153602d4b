"""Invalid timeouts and excess requests are refused without stopping the node."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any, ClassVar

import pytest
from twisted.internet.defer import CancelledError

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, envelope_from
from tests.node._helpers import OPERATIONS_WITH_TIMEOUT
from zlayer_consensus import ConsensusNode
from zlayer_consensus.errors import Overloaded, ProposalTooLarge
from zlayer_consensus.raft import ReadIndexReply, ReadIndexRequest, RunId

INVALID_TIMEOUTS: tuple[Any, ...] = (
    float("inf"),
    float("nan"),
    -float("inf"),
    0,
    -1.0,
    86_401,  # more than a day
    1e300,
    True,
    "5",
    b"5",
    [1],
)


class TimeoutTests(NodeTestCase):
    @pytest.mark.slow
    def test_every_operation_refuses_invalid_timeouts(self) -> None:
        """Leader and follower both return a failed Deferred, and nothing stays pending (H-87)."""
        before = self.leader.metrics()
        for node in (self.leader, self.follower):
            for name, operation in OPERATIONS_WITH_TIMEOUT.items():
                for timeout in INVALID_TIMEOUTS:
                    if timeout == 0 and name.startswith("wait"):  # that checks once
                        continue
                    with self.subTest(f"{name}, {timeout!r}"):
                        error = self.failureResultOf(operation(node, timeout), ValueError).value
                        self.assertIn(repr(timeout), str(error))
        self.cluster.run(1.0)
        self.assertEqual(self.leader.metrics().last, before.last)
        for node in self.cluster.nodes.values():
            metrics = node.metrics()
            self.assertEqual((metrics.stopped, metrics.pending_proposals, metrics.pending_reads), (False, 0, 0))

    def test_longest_and_shortest_valid_timeouts_are_accepted(self) -> None:
        for node in (self.leader, self.follower):
            for timeout in (86_400, 86_400.0, 1, None):
                self.cluster.result(node.propose(["set", "key", 1], timeout=timeout))
                self.assertEqual(self.cluster.result(node.read_state(lambda state: state["key"], timeout=timeout)), 1)
            self.cluster.result(node.wait.metrics(lambda metrics: True, timeout=1e-9))
        self.cluster.error(self.follower.wait.metrics(lambda metrics: False, timeout=1e-9))


class PendingLimitTests(NodeTestCase):
    """A node has room for two of these commands."""

    settings: ClassVar = {"max_proposal_bytes": 1000, "max_pending_bytes": 1000}
    command = ("set", "key", bytes(400))

    def assert_has_room_for_two(self, node: ConsensusNode, *, retry: bool) -> None:
        first, second, third = (node.propose(self.command, retry=retry) for _ in range(3))
        self.failureResultOf(third, Overloaded)
        self.cluster.result(first)
        self.cluster.result(second)

    def test_calls_count_while_they_wait_for_the_first_session(self) -> None:
        self.assert_has_room_for_two(self.follower, retry=True)

    def test_command_may_have_exactly_max_proposal_bytes(self) -> None:
        overhead = len(self.leader._types.encode_request(self.command)) - 400
        largest = bytes(1000 - overhead)
        self.cluster.result(self.leader.propose(("set", "key", largest), retry=False))
        self.failureResultOf(self.leader.propose(("set", "key", largest + b"x"), retry=False), ProposalTooLarge)

    def test_cancelled_call_no_longer_counts(self) -> None:
        """It is cancelled while it is queued, or after it was sent or appended."""
        for node, retry, turns in product((self.leader, self.follower), (True, False), (0, 1)):
            call = node.propose(self.command, retry=retry)
            self.cluster.clock.pump([0] * turns)
            call.cancel()
            self.failureResultOf(call, CancelledError)

            self.cluster.run(0.05)
            self.assertEqual(node.metrics().pending_proposals, 0)
            self.assert_has_room_for_two(node, retry=retry)


class PendingCountTests(NodeTestCase):
    settings: ClassVar = {"max_pending_proposals": 5}

    def test_calls_count_while_they_wait_for_the_first_session(self) -> None:
        calls = [self.follower.propose(["add", "n", 1]) for _ in range(6)]
        self.failureResultOf(calls.pop(), Overloaded)
        self.assertEqual([self.cluster.result(call) for call in calls], [1, 2, 3, 4, 5])


class ReadLimitTests(NodeTestCase):
    @pytest.mark.slow
    def test_flood_of_reads_from_non_member_does_not_block_reads_of_members(self) -> None:
        """Lazy reads wait for the next heartbeat, and one stream can deliver thousands of them before then."""
        self.cluster.settle()
        envelope = envelope_from(self.follower, self.leader)
        non_member = replace(envelope, sender_id=77, sender_incarnation=b"s" * 16, sender_run_id=RunId(1, b"s" * 8))
        term = self.leader.metrics().term
        reads = [
            self.leader.raft_service.handle(non_member, ReadIndexRequest(term, number, lazy=True))
            for number in range(5000)
        ]
        self.failureResultOf(reads.pop(), Overloaded)
        read = self.leader.raft_service.handle(envelope, ReadIndexRequest(term, context=1))
        self.assertIsInstance(self.cluster.result(read), ReadIndexReply)
        self.cluster.result(reads[0])
        for refused in reads:
            _ = refused.addErrback(lambda failure: failure.trap(Overloaded))
