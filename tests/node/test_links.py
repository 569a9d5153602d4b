"""Network links that deliver heartbeats but drop or delay other requests."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import (
    NodeCluster,
    NodeTestCase,
    log_lines,
    parts,
    problems_of,
    propose_all,
)
from zlayer_consensus.errors import OutcomeUnknown
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import HeartbeatRequest, ReadIndexRequest
from zlayer_consensus.testing import MemoryNetwork

from ._helpers import record_requests

LARGE = ["set", "k", "x" * 3000]


def drop_large(cluster: NodeCluster, node: ConsensusNode, max_bytes: int = 1400) -> None:
    """Make the links of a node drop all requests larger than ``max_bytes``."""
    for other in cluster.nodes.values():
        if other is not node:
            for ends in ((node.peer_address, other.peer_address), (other.peer_address, node.peer_address)):
                cluster.network.link(*ends).max_bytes = max_bytes


class LargeRequestTests(NodeTestCase):
    def test_leader_that_cannot_replicate_logs_error_and_steps_down(self) -> None:
        cluster, lines = self.cluster, log_lines(self)
        drop_large(cluster, self.leader)
        cluster.error(self.leader.propose(LARGE, timeout=5, retry=False), OutcomeUnknown)
        self.assertIn("writes do not commit", self.leader.metrics().not_ready)
        self.assertTrue([line for line in lines if line.startswith("error") and "writes do not commit" in line])
        cluster.until(lambda: not self.leader.is_leader, seconds=5.0)
        self.assertIn("its entries do not reach them", lines[-1] + lines[-2])
        other = cluster.leader()
        self.assertIsNot(other, self.leader)
        cluster.result(other.propose(LARGE))

    def test_link_problem_messages_mention_quic_only_if_the_transport_is_quic(self) -> None:
        cluster = self.cluster
        cluster.crash(self.follower.node_id)
        drop_large(cluster, self.leader)
        _ = self.leader.propose(LARGE, retry=False).addErrback(lambda _: None)
        cluster.run(30.0, step=0.05)
        for transport in ("stream", "quic"):
            self.patch(parts(self.leader).links, "transport", lambda _, transport=transport: transport)
            named = {each.kind: "QUIC" in each.text for each in self.leader.metrics().problems}
            self.assertEqual([named["no_commits"], named["link_failing"]], [transport == "quic"] * 2)

    @pytest.mark.slow
    def test_leader_with_failing_links_keeps_leading_if_others_lack_a_majority(self) -> None:
        """The other members could not elect a successor, so the leader stays and reports the failing link."""
        cluster = self.cluster
        cluster.crash(self.follower.node_id)
        drop_large(cluster, self.leader)
        _ = self.leader.propose(LARGE, retry=False).addErrback(lambda _: None)
        term = self.leader.metrics().term
        cluster.run(60.0, step=0.05)
        metrics = self.leader.metrics()
        self.assertEqual((metrics.role, metrics.term, metrics.ready), ("leader", term, False))
        self.assertEqual(
            list(problems_of(self.leader, "link_failing")), [f"sending entries to node {self.follower.node_id}"]
        )
        drop_large(cluster, self.leader, 0)
        cluster.until(lambda: self.leader.metrics().ready and not problems_of(self.leader, "link_failing"))

    def test_batches_shrink_until_they_fit_through_the_link(self) -> None:
        drop_large(self.cluster, self.leader, 20_000)
        results = self.cluster.result(propose_all(self.leader, [LARGE] * 10, timeout=60))
        self.assertEqual(results, [None] + [LARGE[2]] * 9)

    def test_follower_reports_failing_link_until_a_forwarded_write_succeeds(self) -> None:
        cluster, node, lines = self.cluster, self.follower, log_lines(self)
        drop_large(cluster, node)
        for _ in range(2):
            cluster.error(node.propose(LARGE, retry=False), OutcomeUnknown)
            cluster.run(1.0)
        cluster.run(1.0)
        task = f"forwarding writes to node {self.leader.node_id}"
        self.assertEqual(list(problems_of(node, "link_failing")), [task])
        self.assertTrue([line for line in lines if line.startswith("error") and task in line])
        cluster.result(node.propose(["add", "n", 1]))
        self.assertEqual(problems_of(node, "link_failing"), {})

    def test_single_lost_write_is_not_reported_as_failing_link(self) -> None:
        self.cluster.step = 0.05
        self.lose_write(self.follower)
        self.assertEqual(problems_of(self.follower, "link_failing"), {})

    def test_failing_link_is_forgotten_if_no_write_has_failed_for_long(self) -> None:
        node = self.follower_with_failing_link()
        self.cluster.run(35.0, step=0.2)
        self.assertEqual(node.leader_id, self.leader.node_id)
        self.assertEqual(problems_of(node, "link_failing"), {})

    def test_failing_link_to_a_former_leader_is_not_reported(self) -> None:
        node = self.follower_with_failing_link()
        self.cluster.result(self.leader.transfer_leadership(node.node_id))
        self.assertEqual(problems_of(node, "link_failing"), {})

    def lose_write(self, node: ConsensusNode) -> None:
        drop_large(self.cluster, node)
        self.cluster.error(node.propose(LARGE, retry=False), OutcomeUnknown)
        self.cluster.run(1.0, step=0.05)

    def follower_with_failing_link(self) -> ConsensusNode:
        node = self.follower
        self.cluster.step = 0.05
        self.lose_write(node)
        self.lose_write(node)
        self.assertTrue(problems_of(node, "link_failing"))
        return node

    def test_unreachable_member_is_not_reported_as_failing_link(self) -> None:
        self.cluster.isolate(self.follower)
        for _ in range(30):
            self.cluster.result(self.leader.propose(LARGE))
            self.cluster.run(1.0, step=0.05)
        self.assertEqual(problems_of(self.leader, "link_failing"), {})

    def test_check_writes_fails_on_member_that_large_entries_do_not_reach(self) -> None:
        cluster = self.cluster
        broken, other = cluster.followers()
        checks: list[Deferred[Any]] = [node.check_writes() for node in cluster.nodes.values()]
        self.assertEqual(len({cluster.result(each) for each in checks}), 3)
        self.assertEqual(cluster.states(), [{}] * 3)
        cluster.network.link(self.leader.peer_address, broken.peer_address).max_bytes = 9000
        cluster.result(other.check_writes())
        self.assertIn("receiving the committed entry", str(cluster.error(broken.check_writes())))


class DroppedConnectionTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_calls_at_a_follower_succeed_within_five_seconds_after_a_nat_has_dropped_its_connections(self) -> None:
        cluster = NodeCluster(self)
        cluster.network = MemoryNetwork(cluster.clock, cluster.random, streams=True)
        leader = cluster.bootstrap(1, 2, 3)
        node = cluster.followers()[0]
        for count in (1, 2, 3):
            cluster.result(node.propose(["add", "n", 0]))
            cluster.run(30.0, step=0.05)
            cluster.network.sever(node.peer_address, leader.peer_address, silent=True)
            command = node.propose(["add", "n", 1], timeout=5)
            cluster.result(node.read_state(len, timeout=2))
            self.assertEqual(cluster.result(command), count)
        cluster.run(150.0, step=0.1)  # until the leader has closed its ends


class ReadIndexTimeoutTests(SynchronousTestCase):
    """The timeout must be long enough for a slow leader, and otherwise short, to notice a dropped connection."""

    def setUp(self) -> None:
        self.cluster = cluster = NodeCluster(self)
        leader = cluster.bootstrap(1)
        self.node = cluster.make(2)
        cluster.result(leader.add_learner(2, self.node.peer_address))
        self.sent = record_requests(cluster, self.node, ReadIndexRequest)
        self.usual = self.timeout_of_a_read()

        link = cluster.network.link(self.node.peer_address, leader.peer_address)
        link.delay = (0.6, 0.6)
        cluster.result(self.node.ensure_linearizable())
        link.delay = cluster.network.default.delay

    def timeout_of_a_read(self) -> float:
        self.cluster.result(self.node.ensure_linearizable())
        return self.sent[-1].timeout

    def test_timeout_stays_long_after_a_slow_reply_although_many_fast_reads_follow(self) -> None:
        timeouts = [self.timeout_of_a_read() for _ in range(30)]
        self.assertGreater(min(timeouts), self.usual)

    def test_timeout_becomes_short_again_if_the_leader_stays_fast(self) -> None:
        self.cluster.run(30.0, step=0.05)
        self.assertEqual(self.timeout_of_a_read(), self.usual)


class NarrowLinkTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_write_that_takes_longer_than_any_election_timeout_causes_no_election(self) -> None:
        cluster = NodeCluster(self)
        cluster.network = MemoryNetwork(cluster.clock, cluster.random, streams=True)
        leader = cluster.bootstrap(1, 2, 3)
        cluster.run(1.0)
        term = leader.metrics().term
        for follower in cluster.followers():
            cluster.network.link(leader.peer_address, follower.peer_address).bandwidth = 125_000

        started = cluster.clock.seconds()
        cluster.result(leader.propose(["set", "k", bytes(900_000)], timeout=60, retry=False), 60)
        self.assertGreater(cluster.clock.seconds() - started, 7)
        self.assertEqual({node.metrics().term for node in cluster.nodes.values()}, {term})


class HighLatencyLinkTests(SynchronousTestCase):
    def test_leader_reports_a_slow_link_while_the_round_trips_of_heartbeats_are_long(self) -> None:
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1)
        learner = cluster.make(2)
        cluster.result(leader.add_learner(2, learner.peer_address))
        link = cluster.network.link(leader.peer_address, learner.peer_address)

        link.delay = (0.4, 0.4)
        cluster.run(1.0, step=0.05)
        self.assertEqual(problems_of(leader, "link_slow"), {})
        cluster.run(12.0, step=0.05)
        self.assertEqual(list(problems_of(leader, "link_slow")), ["2"])

        link.delay = cluster.network.default.delay
        cluster.run(2.0, step=0.05)
        self.assertEqual(problems_of(leader, "link_slow"), {})

    def test_only_heartbeats_count_as_round_trips(self) -> None:
        """The reply to entries also waits for the follower's disk."""
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1, 2)
        [follower] = cluster.followers()
        cluster.run(0.1)
        before = sum(leader.metrics().calls[follower.node_id].round_trips.counts)
        heartbeats = record_requests(cluster, leader, HeartbeatRequest)
        for _ in range(10):
            cluster.result(leader.propose(["add", "n", 1]))
        cluster.run(0.5)
        counted = sum(leader.metrics().calls[follower.node_id].round_trips.counts) - before
        self.assertApproximates(counted, len(heartbeats), 1)  # one may be in flight

    def test_cluster_with_the_wan_profile_is_bootstrapped_although_round_trips_take_seconds(self) -> None:
        cluster = NodeCluster(self, profile="wan")
        cluster.step = 0.1
        cluster.network.default.delay = (0.8, 0.8)
        members = [cluster.member(1), cluster.member(2)]
        starts = [cluster.make(node_id).bootstrap(members) for node_id in (1, 2)]
        for start in starts:
            cluster.result(start)

    @pytest.mark.slow
    def test_long_round_trips_cause_warning_unless_profile_is_wan(self) -> None:
        for profile, warnings in (("lan", 2), ("wan", 0)):
            cluster, lines = NodeCluster(self, profile=profile), log_lines(self)
            cluster.network.default.delay = (0.15, 0.15)
            leader = cluster.bootstrap(1, 2, 3)
            cluster.run(30.0, step=0.05)
            self.assertEqual(len([line for line in lines if 'set profile = "wan"' in line]), warnings)
            self.assertEqual(len(problems_of(leader, "link_slow")), warnings)

    @pytest.mark.slow
    def test_wan_profile_lengthens_proposal_timeout(self) -> None:
        cluster = NodeCluster(self, profile="wan")
        leader = cluster.bootstrap(1, 2, 3)
        cluster.isolate(leader)
        # The profile multiplies the default of 10 s by four.
        self.assertIn("within 40 s", str(cluster.error(leader.propose(LARGE, retry=False), OutcomeUnknown, seconds=50)))
