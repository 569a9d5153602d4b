"""Work that ends after the leader's term, its stream or the peer's membership has ended changes nothing."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import Node
from tests.kits.raft.core_scripts import elected_cluster, numbers
from zlayer_consensus.raft import (
    NO_LOG,
    AppendReply,
    AppendRequest,
    Effects,
    HeartbeatReply,
    HeartbeatRequest,
    LogRead,
    Role,
    SendSnapshot,
    TimeoutNowRequest,
)


class LateInputTests(TestCase):
    def setUp(self) -> None:
        self.cluster, self.leader = elected_cluster(3)
        self.leader.propose(b"a")
        self.append = self.cluster.sent(AppendRequest, 1, 3)[0].message
        self.cluster.advance(0.5)

    def assert_ignored(self, node: Node, name: str, *arguments: object) -> None:
        before = (node.core.progress(), node.core.is_caught_up(3))
        self.assertEqual(node.input(name, *arguments), Effects())
        self.assertEqual((node.core.progress(), node.core.is_caught_up(3)), before)

    def assert_replies_are_ignored(self, peer: int, term: int) -> None:
        """Reply in ``term`` to requests of the first term, with an empty log."""
        append = self.append
        refusal = AppendReply(term, append.stream, append.seq, False, 0, NO_LOG, 0)
        self.assert_ignored(self.leader, "response", peer, append, refusal)
        heartbeat = HeartbeatRequest(append.term, commit=0, round=99)
        status = HeartbeatReply(term, heartbeat.round, last_index=0, commit=0)
        self.assert_ignored(self.leader, "response", peer, heartbeat, status)

    def assert_ends_of_work_are_ignored(self, peer: int) -> None:
        """Report the end of everything that node 1 may have started for a peer in its first term."""
        append = self.append
        (entry,) = append.entries
        for request in (append, HeartbeatRequest(append.term, 0, 1), TimeoutNowRequest(append.term)):
            self.assert_ignored(self.leader, "send_failed", peer, request)
        self.assert_replies_are_ignored(peer, append.term)
        self.assert_replies_are_ignored(peer, self.leader.core.term)
        read = LogRead(peer, append.term, append.stream, entry.index, entry.index, 1000)
        self.assert_ignored(self.leader, "log_read", read, [entry])
        self.assert_ignored(self.leader, "snapshot_sent", SendSnapshot(peer, append.term, append.stream), entry.id)

        self.leader.core.forwarded(peer, self.cluster.now)
        self.leader.core.progressed(peer, None, self.cluster.now)

    def test_former_leader_ignores_the_ends_of_its_work(self) -> None:
        self.cluster.elect(2)
        self.assert_ends_of_work_are_ignored(3)

    def test_reelected_leader_ignores_the_ends_of_the_work_of_its_earlier_term(self) -> None:
        self.cluster.elect(2)
        self.cluster.elect(1)
        self.assert_ends_of_work_are_ignored(3)

    def test_leader_ignores_the_ends_of_its_work_for_a_node_that_is_no_peer(self) -> None:
        self.assert_ends_of_work_are_ignored(77)

    def test_loss_of_an_append_of_an_abandoned_stream_is_ignored(self) -> None:
        self.leader.input("send_failed", 3, self.append)
        self.cluster.advance(0.5)
        self.leader.write(b"b")
        self.assert_ignored(self.leader, "send_failed", 3, self.append)

    def test_stopped_node_ignores_requests(self) -> None:
        self.cluster[2].input("stop")
        self.assert_ignored(self.cluster[2], "request", "token", 3, HeartbeatRequest(term=9, commit=0, round=1))

    def test_follower_that_is_asked_for_heartbeats_sends_none(self) -> None:
        self.assert_ignored(self.cluster[2], "heartbeat")
        self.assertIs(self.cluster[2].role, Role.FOLLOWER)

    def test_loss_of_an_append_does_not_end_a_snapshot_transfer_that_has_started_since(self) -> None:
        self.leader.propose(b"b")
        (lost,) = self.cluster.sent(AppendRequest, 1, 3)
        self.cluster.wire.remove(lost)
        self.cluster[3].input("space", True)
        self.cluster.advance(0.5)
        self.leader.write(b"c")
        self.leader.snapshot()
        self.assertEqual(self.leader.core.progress()[3].state, "snapshot")
        self.assert_ignored(self.leader, "send_failed", 3, lost.message)

    def test_refusal_of_an_append_does_not_restart_a_snapshot_transfer_that_has_started_since(self) -> None:
        self.cluster[3].input("space", True)
        self.cluster.advance(0.5)
        self.leader.write(b"c")
        self.leader.snapshot()
        self.assertEqual(self.leader.core.progress()[3].state, "snapshot")

        append = self.append
        for full in (False, True):
            refusal = AppendReply(append.term, append.stream, append.seq, False, 0, NO_LOG, 0, full)
            self.assertEqual(self.leader.input("response", 3, append, refusal), Effects())


class LogReadTests(TestCase):
    """The leader's store is reading the entries that node 3 has missed."""

    def setUp(self) -> None:
        self.cluster, self.leader = elected_cluster(3, _log_cache_bytes=0)
        self.cluster[3].crash()
        for number in numbers(5):
            self.leader.write(number)
        self.cluster[3].start()
        self.request = self.next_read()
        self.entries = self.leader.disk.written.serve(self.request)

    def next_read(self) -> LogRead:
        """Deliver heartbeats until the leader asks its store for entries; return that request."""
        self.leader.input("heartbeat")
        while not self.leader.log_reads:
            self.cluster.deliver(self.cluster.wire[0])
        return self.leader.log_reads.pop()

    def start_new_stream(self) -> None:
        request = self.request
        lost = AppendRequest(request.term, request.stream, 0, self.leader.core.last, (), 0)
        self.leader.input("send_failed", 3, lost)

    def test_entries_that_were_read_for_an_abandoned_stream_are_not_sent(self) -> None:
        self.start_new_stream()
        self.next_read()
        self.assertEqual(self.leader.input("log_read", self.request, self.entries), Effects())

    def test_new_stream_does_not_wait_for_the_read_of_an_abandoned_one(self) -> None:
        self.start_new_stream()
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster[3].commands, numbers(5))

    def test_peer_gets_a_snapshot_if_the_store_has_purged_entries_that_the_core_has_not(self) -> None:
        self.leader.snapshot()
        self.leader.input("log_read", self.request, None)
        self.assertEqual((self.leader.core.progress()[3].state, self.leader.log_reads), ("snapshot", []))
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster[3].commands, numbers(5))

    def test_leader_does_not_step_down_while_its_store_reads_the_entries_that_a_quorum_needs(self) -> None:
        self.cluster.loses = lambda each: isinstance(each.message, AppendRequest)
        self.leader.propose(b"waits")
        self.cluster.advance(4 * self.cluster.config.election_timeout_max)
        self.assertEqual(self.leader.stepped_down, [])

    def test_entries_that_the_peer_acknowledges_during_the_read_are_not_sent_again(self) -> None:
        """The acknowledgement is for an append of an earlier stream."""
        request = self.request
        (entry,) = self.leader.disk.written.read(request.first, request.first)
        prev = entry.id._replace(index=entry.index - 1)
        earlier = AppendRequest(request.term, request.stream - 1, 0, prev, (entry,), 0)
        reply = AppendReply(request.term, earlier.stream, 0, True, entry.index, NO_LOG, entry.index)
        self.leader.input("response", 3, earlier, reply)

        effects = self.leader.input("log_read", request, self.entries)
        self.assertEqual((effects.send, effects.snapshots), ((), ()))
        self.assertEqual([read.first for read in effects.log_reads], [entry.index + 1])
