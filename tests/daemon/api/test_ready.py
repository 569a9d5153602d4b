"""``GET /ready`` fails at a member whose state differs from that of a majority, so that a rollout stops there."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

from treq.testing import StubTreq
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines
from tests.kits.web.api import ClusterApiTestCase
from tests.kits.web.hosts import client_resource
from zlayer_consensus import ConsensusConfig
from zlayer_consensus.storage import ApplyContext, IStateDigest, IStateMachine, MemStateMachine


@implementer(IStateMachine, IStateDigest)
class Sum:
    """Adds up numbers. Tests make it differ by changing ``total``."""

    digest_kind = "sum 1"

    def __init__(self) -> None:
        self.total = 0

    def apply(self, command: int, context: ApplyContext) -> int:
        self.total += command
        return self.total

    def state_digest(self) -> bytes:
        return b"%d" % self.total

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        return iter([b"%d" % self.total])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.total = int(b"".join([chunk async for chunk in chunks]))


class DifferingStateTests(ClusterApiTestCase):
    def make_cluster(self) -> NodeCluster:
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(Sum())
        return cluster

    def setUp(self) -> None:
        super().setUp()
        log_lines(self)
        [self.other] = {1, 2, 3} - {self.leader, self.follower}
        self.compare()

    def compare(self) -> None:
        """Change the state, and let the members compare it."""
        self.cluster.result(self.cluster.nodes[self.leader].propose(1))
        self.cluster.run(ConsensusConfig().digest_interval + 3)

    def change(self, node_id: int, step: int) -> None:
        self.cluster.nodes[node_id].machine.total += step

    def failing(self) -> set[int]:
        """Return the ids of the members that fail the probe."""
        return {node_id for node_id in self.http if self.request(node_id, "GET", "/ready").status != 200}

    def test_follower_that_differs_from_a_majority_fails_the_probe_and_says_why(self) -> None:
        self.assertEqual(self.failing(), set())
        self.change(self.follower, 1)
        self.compare()

        self.assertEqual(self.failing(), {self.follower})
        response = self.request(self.follower, "GET", "/ready")
        self.assertEqual((response.status, response.json["code"]), (503, "not_ready"))
        self.assertEqual(
            response.json["message"], "it stands aside, because its state differs from that of a majority of the voters"
        )

    def test_leader_that_differs_from_a_majority_fails_the_probe(self) -> None:
        self.change(self.leader, 1)
        self.compare()
        self.assertEqual(self.failing(), {self.leader})

    def test_learner_that_differs_from_a_majority_fails_the_probe(self) -> None:
        learner = self.cluster.make(4)
        self.cluster.result(self.cluster.nodes[self.leader].add_learner(4, learner.peer_address))
        self.http[4] = StubTreq(client_resource(learner, self.application, clock=self.cluster.clock))
        self.compare()
        self.assertEqual(self.failing(), set())

        self.change(4, 1)
        self.compare()
        self.assertEqual(self.failing(), {4})

    def test_member_that_fails_the_probe_is_still_live_and_takes_calls_and_counts_for_the_quorum(self) -> None:
        node = self.cluster.nodes[self.follower]
        self.change(self.follower, 1)
        self.compare()
        self.cluster.isolate(self.cluster.nodes[self.other])

        self.cluster.result(node.propose(1))
        self.assertFalse(node.metrics().ready)
        self.assertEqual(self.request(self.follower, "GET", "/health").status, 200)
        self.assertIn(self.follower, self.failing())

    def test_probe_passes_again_once_the_member_agrees_with_a_majority(self) -> None:
        self.change(self.follower, 1)
        self.compare()
        self.change(self.follower, -1)
        self.assertEqual(self.failing(), {self.follower})

        self.compare()
        self.assertEqual(self.failing(), set())

    def test_probe_goes_on_failing_while_a_member_of_the_majority_is_silent(self) -> None:
        """The only majority that the member can still see is one for an older entry, at which it had agreed."""
        self.change(self.follower, 1)
        self.compare()
        self.cluster.isolate(self.cluster.nodes[self.other])
        del self.http[self.other]

        for _ in range(2):
            self.compare()
            self.assertEqual(self.failing(), {self.follower})

    def test_three_different_states_fail_no_probe(self) -> None:
        self.change(self.follower, 1)
        self.change(self.other, 2)
        self.compare()

        self.assertIn("3 different digests", self.request(self.leader, "GET", "/v1/status").json["digest"]["alarm"])
        self.assertEqual(self.failing(), set())

    def test_two_members_that_differ_fail_no_probe_while_the_third_is_silent(self) -> None:
        self.cluster.isolate(self.cluster.nodes[self.other])
        del self.http[self.other]
        self.change(self.follower, 1)
        self.compare()

        self.assertIn("2 different digests", self.request(self.leader, "GET", "/v1/status").json["digest"]["alarm"])
        self.assertEqual(self.failing(), set())
