"""What members say of themselves to people who watch the cluster."""

from __future__ import annotations

from twisted.logger import LogLevel

from zlayer_consensus.errors import NodeStopped, PeerUnreachable
from zlayer_consensus.node._events import EventLog

from ...kits.node_cluster import NodeTestCase


class StatusTests(NodeTestCase):
    def test_each_member_answers_for_itself(self) -> None:
        cluster, leader = self.cluster, self.lead
        for number in range(3):
            cluster.result(leader.propose(["set", str(number), number]))
        cluster.settle()
        asking = cluster.followers()[0]
        for node_id, node in cluster.nodes.items():
            status, metrics = cluster.result(asking.ask_status(node_id)), node.metrics()
            self.assertEqual((status.role, status.last), (metrics.role, metrics.last.index), node_id)
            self.assertEqual([each.node_id for each in status.followers], sorted(metrics.replication))
            self.assertEqual(status.writes, 3 if node is leader else 0)
            self.assertEqual(status.write_us > 0, node is leader)

    def test_events(self) -> None:
        """Each is asked for once."""
        cluster, leader = self.cluster, self.lead
        before = cluster.result(leader.ask_status(leader.node_id)).events
        led = f"node {leader.node_id} is leader in term {leader.metrics().term}"
        self.assertIn(led, [each.text for each in before])
        cluster.result(leader.transfer_leadership())
        after = cluster.result(leader.ask_status(leader.node_id, before[-1].at_ms)).events
        self.assertIn("no longer leads", after[0].text)

    def test_a_clock_that_is_put_back(self) -> None:
        """Events stay in order, so that none is missed."""
        events = EventLog()
        for time in (5.0, 1.0, 1.0, 7.0):
            events({"log_level": LogLevel.info, "log_format": "at {time}", "log_time": time, "time": time})
        self.assertEqual([each.at_ms for each in events.since(0)], [5000, 5001, 5002, 7000])

    def test_no_answer(self) -> None:
        leader = self.lead
        silent = self.cluster.followers()[0]
        self.cluster.crash(silent.node_id)
        self.cluster.error(leader.ask_status(silent.node_id), PeerUnreachable)
        self.cluster.error(leader.ask_status(9), PeerUnreachable)
        self.cluster.stop(leader.node_id)
        self.cluster.error(leader.ask_status(leader.node_id), NodeStopped)
