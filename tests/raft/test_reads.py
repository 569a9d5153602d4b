"""Linearizable reads (§8, dissertation §6.4, H-70 to H-76, J-50 to J-54)."""

from __future__ import annotations

from unittest import TestCase

from msgspec.structs import replace

from tests.kits.raft.core_cluster import CoreCluster
from tests.kits.raft.core_scripts import elected_cluster, voters
from zlayer_consensus.errors import NodeStopped, NotLeader
from zlayer_consensus.raft import (
    HeartbeatReply,
    HeartbeatRequest,
    ReadIndexReply,
    ReadIndexRequest,
    Role,
)

CONTEXT = 77
"""Any number, by which a follower recognizes the reply to its request for a read index."""


class LeaderReadTests(TestCase):
    def test_new_leader_delays_reads_until_it_commits_in_its_term(self) -> None:
        """A new leader does not know the commit index until it commits an entry of its own term (H-70, J-50, J-52)."""
        cluster = CoreCluster(3)
        cluster.elect(1).write(b"a")
        cluster.elect(2, settle=False)
        self.assertLess(cluster[2].core.commit_index, cluster[1].core.commit_index)
        cluster[2].input("read", "r")
        for _ in range(3):
            cluster[2].input("heartbeat")
            for envelope in [e for e in cluster.wire if isinstance(e.message, HeartbeatRequest | HeartbeatReply)]:
                cluster.deliver(envelope)
            cluster.sync()
        self.assertFalse(cluster[2].core.leads)
        self.assertEqual(cluster[2].reads, {})
        cluster.settle()
        self.assertEqual(cluster[2].reads, {"r": cluster[2].core.commit_index})
        self.assertGreater(cluster[2].core.commit_index, cluster[1].core.term_at(1) or 0)
        self.assertIn(b"a", cluster[2].commands)

    def test_isolated_leader_never_serves_a_read(self) -> None:
        """A newer leader accepts writes meanwhile. The reads fail when the old leader steps down (H-71)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        cluster.elect(2)
        cluster[2].write(b"new")
        self.assertEqual((leader.role, cluster[2].commands), (Role.LEADER, [b"new"]))
        for token in range(5):
            leader.input("read", token)
            cluster.advance(0.3)
        self.assertEqual(leader.reads, {})
        cluster.advance(5.0)
        self.assertEqual(leader.reads, {})
        self.assertTrue(all(isinstance(leader.refused[token], NotLeader) for token in range(5)))

    def test_deposed_leader_does_not_serve_a_read_after_reconnecting(self) -> None:
        """The replies of nodes that follow a newer leader depose it instead of confirming it (H-71)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.input("read", "r")
        cluster.elect(2)
        cluster.heal()
        cluster.advance(6.0)
        self.assertEqual(leader.reads, {})
        self.assertIn("r", leader.refused)

    def test_only_heartbeats_sent_after_a_read_confirm_it(self) -> None:
        """The reply to an earlier heartbeat does not count, however late it arrives (H-72, J-51)."""
        cluster, leader = elected_cluster(3)
        leader.input("heartbeat")
        old = cluster.sent(HeartbeatRequest)
        cluster.deliver(*old)
        early = cluster.sent(HeartbeatReply)
        leader.input("read", "r")
        for reply in early:
            cluster.deliver(reply)
        self.assertEqual(leader.reads, {})
        cluster.settle()
        self.assertIn("r", leader.reads)

    def test_paused_leader_confirms_its_quorum_again_before_a_read(self) -> None:
        """Replies that were queued during the pause do not confirm a later read (H-72, H-14, J-51)."""
        cluster, leader = elected_cluster(3)
        leader.input("heartbeat")
        cluster.deliver(*cluster.sent(HeartbeatRequest))
        waiting = cluster.sent(HeartbeatReply, target=1)
        for reply in waiting:
            cluster.wire.remove(reply)
        cluster.cut({2, 3}, {1})
        cluster.sleep(2.5)
        cluster[2].input("campaign")
        cluster.settle()
        cluster[2].write(b"new")
        cluster.cut_links = {(1, 2), (1, 3)}
        leader.input("read", "r")
        for reply in waiting:
            cluster.wire.insert(0, reply)
        cluster.settle()
        self.assertEqual(leader.reads, {})
        cluster.advance(5.0)
        self.assertIn("r", leader.refused)

    def test_each_read_waits_for_its_own_heartbeat_round(self) -> None:
        """The confirmation of an earlier read does not release a later one (H-72)."""
        cluster, leader = elected_cluster(3)
        leader.input("read", "first")
        first = cluster.sent(HeartbeatRequest, target=2)
        leader.input("read", "second")
        cluster.deliver(*first)
        cluster.deliver(*cluster.sent(HeartbeatReply))
        self.assertEqual(list(leader.reads), ["first"])
        cluster.settle()
        self.assertEqual(list(leader.reads), ["first", "second"])

    def test_concurrent_reads_share_heartbeats(self) -> None:
        """A thousand concurrent reads need fewer than ten heartbeats."""
        cluster, leader = elected_cluster(3)
        before = cluster.delivered[HeartbeatRequest]
        for token in range(1000):
            leader.input("read", token)
        cluster.settle()
        self.assertEqual(len(leader.reads), 1000)
        self.assertLess(cluster.delivered[HeartbeatRequest] - before, 10)

    def test_read_does_not_wait_for_the_slowest_follower(self) -> None:
        """Node 3 never replies to its heartbeats, but the leader and node 2 are a quorum."""
        cluster, leader = elected_cluster(3)
        for token in range(5):
            leader.input("read", token)
            cluster.deliver(*cluster.sent(HeartbeatRequest, target=2))
            cluster.deliver(*cluster.sent(HeartbeatReply))
        self.assertEqual(len(leader.reads), 5)
        self.assertLessEqual(len(cluster.sent(HeartbeatRequest, target=3)), 2)

    def test_read_index_includes_committed_entries_that_are_not_yet_applied(self) -> None:
        """The read index is the commit index, even if the state machine lags behind it (H-73)."""
        cluster, leader = elected_cluster(3)
        leader.hold_apply = True
        leader.write(b"a")
        leader.input("read", "r")
        cluster.settle()
        self.assertGreater(leader.reads["r"], len(leader.machine))

    def test_single_node_serves_reads_once_its_no_op_is_committed(self) -> None:
        """Earlier reads wait for the commit, and later ones are served at once (H-76)."""
        cluster = CoreCluster(1)
        cluster[1].hold_disk = True
        cluster[1].input("tick")
        cluster[1].sync()
        cluster[1].input("read", "early")
        self.assertEqual(cluster[1].reads, {})
        cluster[1].sync()
        self.assertEqual(cluster[1].reads, {"early": 2})
        cluster[1].input("read", "late")
        self.assertEqual(cluster[1].reads["late"], 2)

    def test_unconfirmed_reads_fail_when_leadership_is_transferred(self) -> None:
        """A former leader must not serve a read that it had not confirmed before it stepped down (J-53, J-54)."""
        cluster, leader = elected_cluster(3)
        cluster.cut_link(1, 3)
        leader.input("read", "before")
        for beat in cluster.sent(HeartbeatRequest):
            cluster.drop(beat)
        leader.input("transfer", "t", 2)
        leader.input("read", "during")
        for beat in cluster.sent(HeartbeatRequest):
            cluster.drop(beat)
        cluster.settle()
        self.assertEqual(cluster[2].role, Role.LEADER)
        self.assertEqual(leader.reads, {})
        self.assertEqual(set(leader.refused), {"before", "during"})

    def test_read_during_a_transfer_is_confirmed_by_a_quorum(self) -> None:
        """Reads do not rely on a leader lease, so they remain safe during a transfer (J-54)."""
        cluster, leader = elected_cluster(3)
        cluster.cut_link(1, 3)
        leader.write(b"a")
        leader.input("transfer", "t", 3)
        leader.input("read", "r")
        cluster.settle()
        self.assertEqual(leader.reads, {"r": leader.core.commit_index})

    def test_pending_reads_and_transfers_fail_when_the_node_stops(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("read", "r")
        cluster[2].input("read", "there")
        leader.input("transfer", "t", 2)
        leader.input("stop")
        cluster[2].input("stop")
        self.assertIn("r", leader.refused)
        self.assertIn("there", cluster[2].refused)
        self.assertIsInstance(leader.refused["t"], NodeStopped)
        self.assertIsNone(leader.core.next_wake)

    def test_reply_to_a_later_round_confirms_the_reads_of_earlier_rounds_too(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("read", "first")
        leader.input("read", "second")
        first, second = cluster.sent(HeartbeatRequest, 1, 2)
        cluster.drop(first)
        cluster.deliver(second)
        cluster.deliver(*cluster.sent(HeartbeatReply, 2, 1))
        self.assertEqual(set(leader.reads), {"first", "second"})

    def test_pending_read_and_membership_change_both_fail_when_the_leader_steps_down(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.input("read", "read")
        leader.change("change", voters(1, 2))
        cluster.advance(4.0)
        self.assertEqual(set(leader.refused), {"read", "change"})


class FollowerReadTests(TestCase):
    """A follower asks its leader for the read index, and gives the same guarantees (H-75)."""

    def test_follower_read_gets_the_commit_index_of_the_leader(self) -> None:
        """The read must see the latest committed entry, even if the follower has not received it yet (H-75)."""
        cluster, leader = elected_cluster(3)
        cluster.cut_link(1, 2)
        leader.write(b"a")
        cluster.heal()
        cluster[2].input("read", "r")
        cluster.settle()
        self.assertEqual(cluster[2].reads, {"r": leader.core.commit_index})

    def test_follower_read_needs_no_heartbeat_with_three_voters(self) -> None:
        """The request itself shows that the follower had not voted for a later leader when the read started (H-75)."""
        cluster, leader = elected_cluster(3)
        cluster.cut_link(1, 3)
        leader.write(b"a")
        before = cluster.delivered[HeartbeatRequest]
        for lazy in (False, True):
            cluster[2].input("read", lazy, lazy=lazy)
            cluster.deliver(*cluster.sent(ReadIndexRequest))
            cluster.deliver(*cluster.sent(ReadIndexReply))
        self.assertEqual(cluster[2].reads, dict.fromkeys((False, True), leader.core.commit_index))
        self.assertEqual((cluster.delivered[HeartbeatRequest], cluster.sent(HeartbeatRequest, target=2)), (before, []))

    def test_follower_read_needs_heartbeats_if_the_request_proves_no_quorum(self) -> None:
        """A read index request replaces a heartbeat round only if its sender and the leader are a quorum.

        They are not if there are five voters, if the sender is not a member, or if it has lost entries, and may
        therefore have lost its vote too (H-72).
        """
        for what, nodes, missing, sender in (
            ("five voters", 5, 0, 2),
            ("a log that lacks what was acknowledged", 3, 1, 2),
            ("a non-member", 3, 0, 77),  # no member has this id
        ):
            with self.subTest(what):
                cluster, leader = elected_cluster(nodes)
                term, last = leader.core.term, leader.core.last.index
                request = ReadIndexRequest(term, CONTEXT, last - missing)
                self.assertIsNone(cluster.send_request(1, sender, request))
                self.assertEqual(len(cluster.sent(HeartbeatRequest)), nodes - 1)

    def test_follower_read_is_not_confirmed_by_half_of_a_joint_configuration(self) -> None:
        """Leader and follower are a majority of the old or of the new voters, but not of both (H-72)."""
        cluster, leader = elected_cluster(3, 4, 5)
        for learner in (4, 5):
            cluster.cut_link(1, learner)
        leader.change("swap", voters(1, 4, 5))
        cluster.settle()
        self.assertEqual(leader.core.membership.outgoing, {1, 2, 3})
        cluster.isolate(1)
        for reader in (2, 4):
            request = ReadIndexRequest(leader.core.term, CONTEXT, leader.core.last.index)
            self.assertIsNone(cluster.send_request(1, reader, request), reader)

    def test_new_leader_delays_a_follower_read_until_it_commits_in_its_term(self) -> None:
        """The request confirms the leader, but the leader does not yet know which entries are committed (H-70)."""
        cluster = CoreCluster(3)
        cluster.elect(1).write(b"a")
        leader = cluster.elect(2, settle=False)
        self.assertFalse(leader.core.leads)
        last = leader.core.last.index
        self.assertIsNone(cluster.send_request(2, 3, ReadIndexRequest(leader.core.term, CONTEXT, last)))
        cluster.settle()
        self.assertEqual(cluster.send_request(2, 3, ReadIndexRequest(leader.core.term, CONTEXT + 1, last)).index, last)

    def test_follower_ignores_replies_to_a_read_index_request_delayed_into_a_later_term(self) -> None:
        """The read has already failed because the leader changed, and the next read gets the current index (H-75)."""
        cluster, leader = elected_cluster(3)
        cluster[2].input("read", "r")
        [late] = cluster.sent(ReadIndexRequest)
        cluster.wire.remove(late)
        cluster.elect(3)
        cluster[3].write(b"new")
        cluster.elect(1)
        cluster.wire.append(late)
        cluster.duplicate(late)
        cluster.settle()
        self.assertEqual((cluster[2].reads, set(cluster[2].refused)), ({}, {"r"}))
        cluster[2].input("read", "next")
        cluster.settle()
        self.assertEqual(cluster[2].reads, {"next": leader.core.commit_index})

    def test_read_index_advances_the_commit_index_of_the_follower(self) -> None:
        """A follower that has the entry applies it at once, without waiting for the next heartbeat (H-75)."""
        cluster, leader = elected_cluster(3)
        leader.write(b"a")
        self.assertEqual(cluster[2].commands, [])
        cluster[2].input("read", "r")
        cluster.settle()
        self.assertEqual(cluster[2].commands, [b"a"])

    def test_follower_batches_reads_into_one_request_at_a_time(self) -> None:
        """Reads that arrive while a request is in flight share the next request (H-75)."""
        cluster, _ = elected_cluster(3)
        for token in range(100):
            cluster[2].input("read", token)
        self.assertEqual(len(cluster.sent(ReadIndexRequest)), 1)
        cluster.settle()
        self.assertEqual(len(cluster[2].reads), 100)
        self.assertEqual(cluster.delivered[ReadIndexRequest], 2)

    def test_follower_without_a_leader_refuses_a_read_at_once(self) -> None:
        """There is no node that it could ask for the read index (H-75)."""
        cluster = CoreCluster(3)
        cluster[2].input("read", "r")
        self.assertIsInstance(cluster[2].refused["r"], NotLeader)

    def test_lost_read_index_request_fails_only_its_own_reads(self) -> None:
        """Reads that arrived later are sent with the next request (H-75)."""
        cluster, _ = elected_cluster(3)
        cluster[2].input("read", "lost")
        cluster[2].input("read", "next")
        cluster.drop(*cluster.sent(ReadIndexRequest))
        cluster.time_out(ReadIndexRequest, 2, 1)
        self.assertEqual(set(cluster[2].refused), {"lost"})
        cluster.settle()
        self.assertEqual(set(cluster[2].reads), {"next"})

    def test_leader_change_fails_pending_follower_reads(self) -> None:
        """A read index from the former leader is not used (H-75, J-53)."""
        cluster, leader = elected_cluster(3)
        cluster[3].input("read", "r")
        request = cluster.sent(ReadIndexRequest)[0]
        cluster.wire.remove(request)
        cluster.cut_link(1, 2)
        cluster.cut_link(1, 3)
        cluster.elect(2)
        self.assertIn("r", cluster[3].refused)
        cluster[3].input(
            "response", 1, request.message, ReadIndexReply(1, request.message.context, leader.core.commit_index)
        )
        self.assertEqual(cluster[3].reads, {})

    def test_follower_refuses_a_read_index_request(self) -> None:
        """Only the leader knows the read index, so a follower replies with index 0, which means a refusal (H-75)."""
        cluster, _ = elected_cluster(3)
        self.assertEqual(
            cluster.send_request(3, 2, ReadIndexRequest(1, CONTEXT)), ReadIndexReply(term=1, context=CONTEXT, index=0)
        )

    def test_leader_that_steps_down_refuses_pending_read_index_requests(self) -> None:
        """Every request gets a reply, whatever happens to the leader (J-53, H-75)."""
        cluster, leader = elected_cluster(5)
        cluster[2].input("read", "r")
        cluster.deliver(*cluster.sent(ReadIndexRequest))
        cluster.wire.clear()
        cluster.send_request(1, 3, HeartbeatRequest(term=9, commit=0, round=1))
        reply = cluster.sent(ReadIndexReply)[0].message
        self.assertEqual((reply.index, leader.role), (0, Role.FOLLOWER))
        cluster.settle()
        self.assertIn("r", cluster[2].refused)

    def test_reply_to_an_earlier_request_does_not_release_a_later_read(self) -> None:
        """Each request has a new context, which the reply has to repeat (H-72, J-51, H-75)."""
        cluster, _ = elected_cluster(3)
        cluster[2].input("read", "a")
        old = cluster.sent(ReadIndexRequest)[0]
        cluster.settle()
        cluster[2].input("read", "b")
        new = cluster.sent(ReadIndexRequest)[0]
        self.assertNotEqual(old.message.context, new.message.context)
        cluster[2].input("response", 1, old.message, ReadIndexReply(term=1, context=old.message.context, index=1))
        cluster[2].input("response", 1, new.message, ReadIndexReply(term=1, context=old.message.context, index=1))
        self.assertEqual(set(cluster[2].reads), {"a"})

    def test_reply_from_before_a_restart_does_not_release_a_later_read(self) -> None:
        """A restarted follower does not use the same contexts again (H-72)."""
        cluster, leader = elected_cluster(3)
        cluster[2].input("read", "before")
        cluster.deliver(*cluster.sent(ReadIndexRequest))
        (old,) = cluster.sent(ReadIndexReply)
        cluster[2].restart()
        leader.write(b"a")

        cluster[2].input("read", "after")
        (new,) = cluster.sent(ReadIndexRequest)
        cluster[2].input("response", 1, new.message, old.message)
        self.assertEqual(cluster[2].reads, {})

    def test_read_index_reply_from_another_term_fails_the_read(self) -> None:
        """The term of the reply has to be the follower's term (H-75)."""
        cluster, _ = elected_cluster(3)
        cluster[2].input("read", "a")
        request = cluster.sent(ReadIndexRequest)[0].message
        cluster[2].input("response", 1, request, ReadIndexReply(term=0, context=request.context, index=1))
        self.assertEqual((set(cluster[2].refused), cluster[2].reads), ({"a"}, {}))

    def test_distrusted_follower_does_not_confirm_its_own_read(self) -> None:
        """It has lost entries, so it may have lost its vote for a later leader, too."""
        cluster, leader = elected_cluster(3)
        leader.input("heartbeat")
        (beat,) = cluster.sent(HeartbeatRequest, 1, 2)
        cluster.deliver(beat)
        leader.input("response", 2, beat.message, replace(cluster.reply_to(beat), last_index=0))
        self.assertTrue(leader.core.progress()[2].alarmed)

        request = ReadIndexRequest(leader.core.term, CONTEXT, leader.core.last.index)
        self.assertIsNone(cluster.send_request(1, 2, request))

    def test_deposed_leader_gives_no_read_index_to_a_follower_of_a_later_term(self) -> None:
        """That follower may have voted for a leader that has accepted writes since."""
        cluster, leader = elected_cluster(3)
        request = ReadIndexRequest(leader.core.term + 1, CONTEXT, leader.core.last.index)
        self.assertEqual(cluster.send_request(1, 2, request).index, 0)

    def test_read_fails_if_the_leader_has_stepped_down_in_the_same_term(self) -> None:
        """Its reply has the index 0, at which the follower could serve any stale state."""
        cluster, leader = elected_cluster(3)
        leader.restart()
        cluster[2].input("read", "read")
        cluster.settle()
        self.assertEqual(cluster[2].reads, {})
        self.assertIsInstance(cluster[2].refused["read"], NotLeader)

    def test_reads_that_failed_with_a_leader_change_get_no_second_outcome(self) -> None:
        cluster, _ = elected_cluster(3)
        follower = cluster[3]
        follower.input("read", "asked")
        follower.input("read", "waiting")
        cluster.wire.clear()
        cluster.elect(2)
        self.assertEqual(set(follower.refused), {"asked", "waiting"})

        follower.input("read", "later")
        cluster.settle()
        self.assertEqual(set(follower.reads), {"later"})


class LazyReadTests(TestCase):
    """A lazy read is linearizable too, but it waits for the regular heartbeats instead of causing extra ones."""

    def test_lazy_read_waits_for_the_regular_heartbeats(self) -> None:
        for reader in (1, 2):
            with self.subTest(reader=reader):
                cluster, leader = elected_cluster(5)
                leader.write(b"a")
                before = cluster.delivered[HeartbeatRequest]
                cluster[reader].input("read", "r", lazy=True)
                cluster.settle()
                self.assertEqual((cluster[reader].reads, cluster.delivered[HeartbeatRequest]), ({}, before))
                leader.input("heartbeat")
                cluster.settle()
                self.assertEqual(cluster[reader].reads, {"r": leader.core.commit_index})
                self.assertEqual(cluster.delivered[HeartbeatRequest], before + len(leader.core.progress()))

    def test_commit_causes_no_heartbeats_for_a_lazy_read(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.delivered.clear()
        leader.input("read", "r", lazy=True)
        leader.write(b"a")
        self.assertEqual(cluster.delivered[HeartbeatRequest], 0)

    def test_lazy_read_does_not_delay_an_ordinary_read(self) -> None:
        """A follower has one ordinary request in flight at a time, and a lazy request does not count as one."""
        cluster, _ = elected_cluster(3)
        cluster[2].input("read", "lazy", lazy=True)
        cluster[2].input("read", "urgent")
        self.assertEqual([each.message.lazy for each in cluster.sent(ReadIndexRequest)], [True, False])
        cluster.settle()
        self.assertIn("urgent", cluster[2].reads)

    def test_lost_lazy_request_fails_only_the_lazy_read(self) -> None:
        cluster, _ = elected_cluster(3)
        cluster[2].input("read", "lazy", lazy=True)
        cluster.drop(*cluster.sent(ReadIndexRequest))
        cluster[2].input("read", "urgent")
        cluster.time_out(ReadIndexRequest, 2, 1)
        cluster.settle()
        self.assertEqual((set(cluster[2].refused), set(cluster[2].reads)), ({"lazy"}, {"urgent"}))

    def test_lazy_read_fails_without_a_quorum(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.input("read", "r", lazy=True)
        cluster.advance(4.0)
        self.assertEqual((leader.reads, set(leader.refused)), ({}, {"r"}))

    def test_follower_without_a_leader_refuses_a_lazy_read_at_once(self) -> None:
        cluster = CoreCluster(3)
        cluster[2].input("read", "read", lazy=True)
        self.assertIsInstance(cluster[2].refused["read"], NotLeader)
