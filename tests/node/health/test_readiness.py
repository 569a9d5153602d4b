"""A node is ready when it has caught up and counts towards a quorum, so that another node can be stopped."""

from __future__ import annotations

from collections import Counter
from typing import Any, ClassVar

import pytest
from twisted.internet.defer import Deferred

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, propose_all
from zlayer_consensus.raft import HeartbeatRequest, ReadIndexRequest


class ReadinessTests(NodeTestCase):
    settings: ClassVar[dict[str, Any]] = {"max_payload_entries": 4}

    def setUp(self) -> None:
        super().setUp()
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()))

    def fill(self, count: int = 200) -> None:
        self.cluster.result(propose_all(self.leader, [["set", str(n), "x" * 1000] for n in range(count)]))

    def test_node_without_cluster_is_not_ready(self) -> None:
        node = self.cluster.make(4)
        self.cluster.run(5.0)
        self.assertEqual(
            (node.metrics().ready, node.metrics().not_ready), (False, "the node is not a member of a cluster yet")
        )

    def test_node_that_bootstraps_names_the_members_that_have_never_started(self) -> None:
        node = self.cluster.make(4)
        waiting = node.bootstrap([self.cluster.member(node_id) for node_id in (4, 5, 6)])
        self.cluster.run(1.0)
        self.assertEqual(node.metrics().not_ready, "it cannot create the cluster without node-5, node-6")
        waiting.addErrback(lambda _: None).cancel()
        self.assertEqual(node.metrics().not_ready, "the node is not a member of a cluster yet")

    @pytest.mark.slow
    def test_node_is_not_ready_until_it_has_caught_up(self) -> None:
        """A restarted node must have applied what the cluster committed while it was down, not only its own log."""
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.fill()
        self.cluster.network.default.delay = (0.1, 0.1)
        node = self.cluster.make(victim)
        acknowledged = self.leader.metrics().last_applied
        seen: list[str] = []

        def ready() -> bool:
            metrics = node.metrics()
            seen.append(metrics.not_ready)
            return metrics.ready

        self.cluster.until(ready)
        self.assertGreaterEqual(node.metrics().last_applied, acknowledged)
        self.assertTrue([reason for reason in seen if "entries that the cluster" in reason], set(seen))

    def test_no_node_is_ready_without_a_quorum(self) -> None:
        """When all nodes are isolated, even the leader stops being ready. All are ready again once they reconnect."""
        for node in list(self.cluster.nodes.values()):
            self.cluster.isolate(node)
        self.cluster.run(2 * 3.0 + 0.1)
        self.assertEqual([node.metrics().ready for node in self.cluster.nodes.values()], [False] * 3)
        self.cluster.network.heal()
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()), 12.0)

    def test_followers_stay_ready_while_leader_shuts_down(self) -> None:
        """A load balancer must not drop every node because one was shut down."""
        rest = self.cluster.followers()
        stopped = self.leader.shutdown()
        for _ in range(600):
            self.cluster.clock.advance(0.01)
            self.assertEqual([node.metrics().not_ready for node in rest], ["", ""])
        self.successResultOf(stopped)
        self.assertEqual(self.leader.metrics().not_ready, "the node has stopped")

    def test_node_with_stalled_disk_is_not_ready(self) -> None:
        """Entries that are only in memory do not count towards a quorum."""
        node = self.follower
        self.patch(self.cluster.logs[node.node_id], "write", lambda _: Deferred())
        self.fill(10)
        self.cluster.run(7.0)
        self.assertFalse(node.metrics().ready)

    def test_node_that_lost_its_log_is_not_ready_after_catching_up(self) -> None:
        """The node has every entry again, but the leader does not count it towards a quorum."""
        self.fill(10)
        self.cluster.settle()
        node = self.follower
        self.cluster.crash(node.node_id)
        again = self.cluster.make(node.node_id, self.cluster.emptied(node.node_id))
        self.cluster.run(10.0)
        self.assertEqual(again.metrics().last_applied, self.leader.metrics().last_applied)
        self.assertIn("does not count towards a quorum", again.metrics().not_ready)

    def test_permanent_learner_becomes_ready(self) -> None:
        node = self.cluster.make(4)
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.result(node.wait.ready(timeout=5.0))

    @pytest.mark.slow
    def test_learner_awaiting_promotion_is_not_ready_until_it_is_a_voter(self) -> None:
        """A learner does not count towards a quorum yet, so it is not safe to stop another voter."""
        self.fill()
        self.cluster.network.default.delay = (0.05, 0.05)
        for node_id, add in ((4, self.leader.add_voter), (5, self._add_learner_for_promotion)):
            node = self.cluster.make(node_id)
            adding = add(node_id, node.peer_address)
            self.cluster.until(lambda node=node: node.metrics().ready)  # type: ignore[misc]
            self.assertIn(node_id, self.leader.serving.membership.voters)
            self.assertFalse(
                self.leader.serving.membership.joint and node_id in self.leader.serving.membership.outgoing
            )
            self.cluster.result(adding)

    def _add_learner_for_promotion(self, node_id: int, address: str) -> Any:
        return self.leader.add_learner(node_id, address, auto_promote=True, blocking=False)

    def test_readiness_checks_send_few_messages_in_idle_cluster(self) -> None:
        """Each follower sends one small request per second, in addition to the usual heartbeats."""
        self.cluster.settle()
        sent: Counter[type] = Counter()
        self.cluster.network.watch = lambda what, _source, _target, message: sent.update(
            [type(message)] if what == "request" else []
        )
        self.cluster.run(20.0)
        followers, seconds, heartbeats_per_second = 2, 20 + 1, 5
        self.assertLessEqual(sent[ReadIndexRequest], followers * seconds)
        self.assertLessEqual(sent[HeartbeatRequest], followers * heartbeats_per_second * seconds)

    @pytest.mark.slow
    def test_rolling_restart_that_waits_for_readiness_keeps_quorum(self) -> None:
        """Writes keep committing under load, although each restarted member has much to catch up on."""
        cluster = self.cluster
        cluster.network.default.delay = (0.01, 0.02)
        written: list[int] = []

        def write() -> None:
            number = len(written)
            written.append(0)
            leader = next((node for node in cluster.nodes.values() if node.is_leader), None)
            if leader is not None:
                done = leader.propose(["set", str(number), "x" * 1000], forward=False)
                _ = done.addCallbacks(lambda _: written.__setitem__(number, 1), lambda _: None)

        def load(seconds: float) -> int:
            """Write for this long, and return how many writes succeeded."""
            first = len(written)
            for _ in range(round(seconds / 0.02)):
                write()
                cluster.clock.advance(0.02)
            return sum(written[first:])

        for node_id in (1, 2, 3):
            cluster.result(cluster.nodes[node_id].shutdown())
            cluster.dead.append(cluster.nodes.pop(node_id))
            # That makes 400 writes, some of which may meet an election.
            self.assertGreater(load(8.0), 300, "the two remaining nodes are a quorum")
            node = cluster.make(node_id)
            for _ in range(100):
                if node.metrics().ready:
                    break
                load(0.2)
            self.assertTrue(node.metrics().ready)
        cluster.settle()
