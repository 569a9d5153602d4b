"""The status that members report to each other for monitoring."""

from __future__ import annotations

import zlib

from twisted.logger import LogLevel

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, parts
from zlayer_consensus.errors import InvalidMessage, NodeStopped, PeerUnreachable
from zlayer_consensus.network import MAX_STATUS_BYTES, StatusReply, StatusRequest
from zlayer_consensus.node._base._events import RecentEvents


class StatusTests(NodeTestCase):
    def test_ask_status_returns_status_of_each_member(self) -> None:
        cluster, leader = self.cluster, self.leader
        for number in range(3):
            cluster.result(leader.propose(["set", str(number), number], retry=False))
        cluster.settle()
        asking = cluster.followers()[0]
        for node_id, node in cluster.nodes.items():
            (status, _), own = cluster.result(asking.serving.ask_status(node_id)), node.metrics()
            self.assertEqual((status.role, status.last), (own.role, own.last), node_id)
            self.assertEqual(sorted(status.replication), sorted(own.replication))
            self.assertEqual(sum(status.writes.counts), 3 if node is leader else 0)
            self.assertEqual(status.writes.total > 0, node is leader)

    def test_status_with_a_problem_fits_into_one_packet(self) -> None:
        """A status reply has to arrive even over a link that drops large packets."""
        self.cluster.run(5.0)
        self.leader.repeat("counting", lambda: "the file is empty", 0.1)
        self.cluster.run(0.2)
        reply = parts(self.leader).status.reply(StatusRequest(1 << 62))
        self.assertLess(len(reply.status), 1000)  # a packet has room for about 1,400 bytes

    def test_status_with_unknown_fields_is_accepted(self) -> None:
        """A member that runs a later version may send additional fields."""
        reply = StatusReply(zlib.compress(b'{"id": 2, "term": 7, "new": [1]}'), ())
        self.patch(parts(self.follower).status, "reply", lambda _: reply)
        status, _ = self.cluster.result(self.leader.serving.ask_status(self.follower.node_id))
        self.assertEqual((status.node_id, status.term), (2, 7))

    def test_invalid_status_is_refused(self) -> None:
        too_long = b'{"id": 2' + b" " * MAX_STATUS_BYTES + b"}"
        invalid = b"", b"\xff", b'{"id": "two"}', b'{"new": ' + b"[" * 100_000, too_long
        for data in (b"not compressed", *map(zlib.compress, invalid)):
            self.patch(parts(self.follower).status, "reply", lambda _, data=data: StatusReply(data, ()))
            self.cluster.error(self.leader.serving.ask_status(self.follower.node_id), InvalidMessage)

    def test_ask_status_returns_only_events_after_given_time(self) -> None:
        cluster, leader = self.cluster, self.leader
        _, before = cluster.result(leader.serving.ask_status(leader.node_id))
        led = f"node {leader.node_id} is leader in term {leader.metrics().term}"
        self.assertIn(led, [each.text for each in before])
        cluster.result(leader.transfer_leadership())
        _, after = cluster.result(leader.serving.ask_status(leader.node_id, before[-1].at_ms))
        self.assertIn("no longer leads", after[0].text)

    def test_event_times_keep_increasing_when_clock_is_set_back(self) -> None:
        """A client polls for events after the last time it saw, so it would miss an event with an earlier time."""
        events = RecentEvents()
        for time in (5.0, 1.0, 1.0, 7.0):
            events({"log_level": LogLevel.info, "log_format": "at {time}", "log_time": time, "time": time})
        self.assertEqual([each.at_ms for each in events.since(0)], [5000, 5001, 5002, 7000])

    def test_ask_status_fails_for_unreachable_peer_or_stopped_node(self) -> None:
        leader = self.leader
        silent = self.cluster.followers()[0]
        self.cluster.crash(silent.node_id)
        self.cluster.error(leader.serving.ask_status(silent.node_id), PeerUnreachable)
        self.cluster.error(leader.serving.ask_status(9), PeerUnreachable)
        self.cluster.stop(leader.node_id)
        self.cluster.error(leader.serving.ask_status(leader.node_id), NodeStopped)
