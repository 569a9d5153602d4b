"""Limits on messages in flight, and the handling of replies (§5.3, H-23, H-26, H-29, H-32, J-25, J-26, J-33, J-34)."""

from __future__ import annotations

from unittest import TestCase

from msgspec.structs import replace

from tests.kits.raft.core_cluster import CoreCluster, Node
from tests.kits.raft.core_disk import Disk
from tests.kits.raft.core_scripts import elected_cluster, numbers
from zlayer_consensus.raft import (
    MAX_INDEX,
    MAX_TERM,
    AppendReply,
    AppendRequest,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    NewEntry,
    Role,
    VoteRequest,
)


class WindowTests(TestCase):
    """The appends in flight to one peer are bounded (H-32)."""

    def in_flight(self, cluster: CoreCluster, peer: int = 3) -> list[AppendRequest]:
        return [envelope.message for envelope in cluster.sent(AppendRequest, target=peer)]

    def test_appends_in_flight_and_entries_per_append_are_bounded(self) -> None:
        """The remaining entries are sent as replies arrive (H-32)."""
        cluster = CoreCluster(3, _max_inflight_appends=4, max_payload_entries=10, leader=1)
        for _ in range(100):
            cluster[1].propose(*numbers(10))
        self.assertEqual([len(message.entries) for message in self.in_flight(cluster)], [10, 10, 10, 10])
        cluster.advance(1.0)
        self.assertEqual(len(cluster[3].commands), 100 * 10)

    def test_wan_profile_allows_four_times_as_many_appends_in_flight(self) -> None:
        cluster = CoreCluster(3, _max_inflight_appends=4, profile="wan", leader=1)
        for _ in range(100):
            cluster[1].propose(*numbers(1))
        self.assertEqual(len(self.in_flight(cluster)), 4 * cluster.config.max_inflight_appends)

    def test_bytes_in_flight_and_bytes_per_append_are_bounded(self) -> None:
        """An entry that exceeds the limit is sent in an append of its own (H-32)."""
        cluster = CoreCluster(3, _max_payload_bytes=1000, max_inflight_bytes=3000, leader=1)
        for _ in range(40):
            cluster[1].propose(bytes(300))
        cluster[1].propose(bytes(5000))
        cluster[1].propose(bytes(300))
        sizes = []
        while messages := self.in_flight(cluster):
            flying = [sum(len(entry.raw) for entry in message.entries) for message in messages]
            self.assertLess(sum(flying), 3000 + max(flying))
            sizes.append(flying[0])
            self.assertTrue(flying[0] <= 1000 or len(messages[0].entries) == 1)
            cluster.deliver(cluster.sent(AppendRequest, target=3)[0])
            cluster[3].sync()
            for reply in cluster.sent(AppendReply, source=3):
                cluster.deliver(reply)
        self.assertIn(5000, [size - size % 1000 for size in sizes])
        self.assertEqual(len(cluster[3].log), 40 + 2)

    def test_only_one_append_is_in_flight_while_probing(self) -> None:
        """The leader does not pipeline appends until the logs are known to match."""
        cluster = CoreCluster(3, logs={1: [1, 1], 2: [1, 1], 3: []}, terms={3: 1})
        cluster[1].input("campaign")
        while cluster[1].role is not Role.LEADER:
            cluster.sync()
            cluster.deliver(cluster.wire[0])
        for number in numbers(10):
            cluster[1].propose(number)
        self.assertEqual(len(self.in_flight(cluster)), 1)
        self.assertEqual(cluster[1].core.progress()[3].state, "probe")

    def test_appends_that_overtake_each_other_need_not_be_sent_again(self) -> None:
        """The leader numbers them, so that the follower can restore their order."""
        cluster, leader = elected_cluster(3)
        for number in numbers(3):
            leader.propose(number)
        cluster.deliver(*reversed(cluster.sent(AppendRequest, target=3)))
        self.assertEqual(cluster[3].core.last, leader.core.last)

    def test_messages_to_a_hung_peer_are_bounded(self) -> None:
        """At most one window of appends and two heartbeats are in flight, and commits continue (J-33)."""
        cluster = CoreCluster(3, leader=1)
        for number in numbers(100):
            cluster[1].propose(number)
            for envelope in list(cluster.wire):
                if envelope.target != 3:
                    cluster.deliver(envelope)
                    cluster.sync()
            cluster.sleep(0.05)
            cluster[1].input("tick")
        cluster[1].input("heartbeat")
        self.assertEqual(len(self.in_flight(cluster)), cluster.config.max_inflight_appends)
        self.assertLessEqual(len(cluster.sent(HeartbeatRequest, target=3)), 2)
        self.assertGreater(len(cluster[1].commands), 98, "of the hundred commands, only the last may still be open")

    def test_no_appends_are_sent_after_a_loss_until_the_peer_replies(self) -> None:
        """A peer that is down costs one failed append, and then only heartbeats (J-33)."""
        cluster = CoreCluster(3, leader=1)
        cluster[3].crash()
        cluster[1].write(b"a")
        sent = 0
        for number in numbers(50):
            cluster[1].propose(number)
            sent += len(cluster.sent(AppendRequest, target=3))
            cluster.advance(0.1)
        self.assertEqual(sent, 0)
        cluster[3].start()
        cluster.advance(0.5)
        self.assertEqual(cluster[3].commands, [b"a", *numbers(50)])


class HeartbeatTests(TestCase):
    def test_at_most_two_heartbeats_per_peer_are_in_flight(self) -> None:
        """Neither new heartbeat intervals nor new reads add heartbeats for a peer that does not reply."""
        cluster = CoreCluster(3, leader=1)
        for number in range(30):
            cluster.sleep(0.05)
            cluster[1].input("tick")
            cluster[1].input("read", number)
            cluster[1].input("heartbeat")
            for peer in (2, 3):
                self.assertLessEqual(len(cluster.sent(HeartbeatRequest, target=peer)), 2)

    def test_reply_or_loss_of_a_heartbeat_makes_room_for_only_one_more(self) -> None:
        for is_lost in (False, True):
            with self.subTest(is_lost=is_lost):
                cluster, leader = elected_cluster(3)
                leader.input("heartbeat")
                leader.input("heartbeat")
                first, _ = cluster.sent(HeartbeatRequest, target=3)
                if is_lost:
                    cluster.drop(first)
                    cluster.time_out(HeartbeatRequest, 1, 3)
                else:
                    cluster.deliver(first)
                    cluster.deliver(*cluster.sent(HeartbeatReply))

                for _ in range(3):
                    leader.input("heartbeat")
                self.assertEqual(len(cluster.sent(HeartbeatRequest, target=3)), 2)

    def test_hung_heartbeat_does_not_hold_up_the_next_after_an_earlier_one_was_lost(self) -> None:
        """The lost one must not count as in flight for the rest of the term."""
        cluster, leader = elected_cluster(3)
        leader.input("heartbeat")
        cluster.drop(*cluster.sent(HeartbeatRequest, target=3))
        cluster.time_out(HeartbeatRequest, 1, 3)
        cluster.advance(0.5)

        leader.input("heartbeat")
        leader.input("heartbeat")
        self.assertEqual(len(cluster.sent(HeartbeatRequest, target=3)), 2)

    def test_at_most_two_vote_requests_per_peer_are_in_flight(self) -> None:
        """A candidate must not pile up requests at a voter that hangs."""
        cluster = CoreCluster(3)
        for _ in range(12):
            cluster.sleep(1.0)
            wake = cluster[1].core.next_wake
            if wake is not None and wake <= cluster.now:
                cluster[1].input("tick")
            self.assertLessEqual(len(cluster.sent(VoteRequest, target=3)), 2)
            for envelope in cluster.sent(VoteRequest):
                cluster.drop(envelope)
                cluster.time_out(VoteRequest, 1, envelope.target)

    def test_heartbeat_is_sent_although_the_append_window_is_full(self) -> None:
        """Heartbeats have slots of their own (J-34)."""
        cluster = CoreCluster(3, _max_inflight_appends=1, leader=1)
        cluster[1].propose(*numbers(10))
        cluster[1].propose(*numbers(10))
        cluster[1].input("heartbeat")
        cluster.deliver(*cluster.sent(HeartbeatRequest, target=3))
        self.assertEqual(len(cluster.sent(HeartbeatReply, source=3)), 1)

    def test_heartbeats_to_a_peer_resume_after_the_lost_ones_time_out(self) -> None:
        """Only two heartbeats may be in flight to a peer, so a lost one must not keep its slot forever."""
        cluster = CoreCluster(3, leader=1)
        cluster.isolate(3)
        cluster.advance(10.0)
        cluster.heal()
        cluster.advance(1.0)
        self.assertLess(cluster.now - cluster[1].core.progress()[3].last_contact, 0.5)

    def test_commit_index_in_a_heartbeat_does_not_exceed_the_match_index(self) -> None:
        """The peer may commit only entries that it has acknowledged (§5.3)."""
        cluster = CoreCluster(3, leader=1)
        cluster.cut({1, 2}, {3})
        cluster[1].write(*numbers(5))
        cluster[1].input("heartbeat")
        beat = cluster.sent(HeartbeatRequest, target=3)[-1].message
        self.assertEqual(beat.commit, cluster[1].core.progress()[3].match_index)


class ReplyTests(TestCase):
    """Late, duplicated and invalid replies (H-23, H-26, H-29, J-25, J-26)."""

    def leader_with_window(self) -> tuple[CoreCluster, Node]:
        cluster = CoreCluster(3, max_payload_entries=1)
        leader = cluster.elect(1)
        cluster.advance(0.1)
        cluster.cut({1, 2}, {3})
        cluster.cut_links = set()
        leader.input("propose", [NewEntry(number) for number in numbers(6)], 0)
        return cluster, leader

    def test_match_index_never_decreases_when_replies_are_reordered(self) -> None:
        """The replies arrive in reverse order, so the first one already has the last index (H-23)."""
        cluster, leader = self.leader_with_window()
        for envelope in cluster.sent(AppendRequest, target=3):
            cluster.deliver(envelope)
        cluster[3].sync()
        seen = []
        for reply in reversed(cluster.sent(AppendReply, source=3)):
            cluster.deliver(reply)
            seen.append(leader.core.progress()[3].match_index)
        self.assertEqual(seen, [leader.core.last.index] * len(seen))
        self.assertGreater(len(seen), 3)

    def test_rejection_that_arrives_after_a_success_is_ignored(self) -> None:
        """A late rejection changes neither the match index nor the next index of the follower (H-23, J-26)."""
        cluster, leader = self.leader_with_window()
        request = cluster.sent(AppendRequest, target=3)[0].message
        cluster.settle()
        before = leader.core.progress()[3]
        refusal = AppendReply(
            term=1, stream=request.stream, seq=request.seq, success=False, match=0, conflict=LogId(0, 0), last_index=0
        )
        leader.input("response", 3, request, refusal)
        cluster.settle()
        after = leader.core.progress()[3]
        self.assertEqual(
            (after.match_index, after.next_index, after.alarmed), (before.match_index, before.next_index, False)
        )

    def test_leader_accepts_acknowledgements_but_ignores_refusals_from_an_abandoned_stream(self) -> None:
        """An old acknowledgement still shows which entries the peer has, but an old refusal shows nothing (J-25)."""
        cluster, leader = self.leader_with_window()
        requests = cluster.sent(AppendRequest, target=3)
        cluster.drop(requests[0])
        cluster.time_out(AppendRequest, 1, 3)
        stream = requests[1].message
        before = leader.core.progress()[3]
        leader.input(
            "response",
            3,
            stream,
            AppendReply(
                term=1, stream=stream.stream, seq=stream.seq, success=False, match=0, conflict=LogId(0, 0), last_index=0
            ),
        )
        self.assertEqual(leader.core.progress()[3].match_index, before.match_index)
        probes = len(cluster.sent(AppendRequest, target=3))
        late = requests[2].message
        leader.input(
            "response",
            3,
            late,
            AppendReply(
                term=1, stream=late.stream, seq=late.seq, success=False, match=0, conflict=LogId(0, 0), last_index=0
            ),
        )
        self.assertEqual(len(cluster.sent(AppendRequest, target=3)), probes, "the probe in flight was abandoned")
        match = stream.prev.index + 1
        cluster.deliver(requests[1])
        leader.input(
            "response",
            3,
            stream,
            AppendReply(
                term=1,
                stream=stream.stream,
                seq=stream.seq,
                success=True,
                match=match,
                conflict=LogId(0, 0),
                last_index=match,
            ),
        )
        self.assertEqual(leader.core.progress()[3].match_index, match)

    def test_acknowledgement_from_an_earlier_term_commits_nothing(self) -> None:
        """Node 2 acknowledges entries that were replaced since, so only two of five voters have the new one (H-23)."""
        cluster, leader = elected_cluster(5)
        leader.propose(b"replaced", b"replaced too")
        cluster.deliver(*cluster.sent(AppendRequest, 1, 2))
        cluster.sync()
        (late,) = cluster.sent(AppendReply, 2, 1)
        cluster.wire.clear()

        cluster.isolate(2)
        cluster.elect(3)
        cluster.loses = lambda each: isinstance(each.message, AppendRequest) and each.target != 3
        cluster.elect(1)
        self.assertEqual(leader.core.progress()[3].match_index, late.message.match)

        cluster.heal()
        cluster.wire.append(late)
        cluster.deliver(late)
        self.assertEqual(leader.core.progress()[2].match_index, 0)
        self.assertLess(leader.core.commit_index, late.message.match)

    def test_heartbeat_reply_from_an_earlier_term_confirms_no_read_and_raises_no_alarm(self) -> None:
        """The rounds of each term count from 1, so an old round may have a higher number than the present one."""
        cluster, leader = elected_cluster(3)
        leader.input("heartbeat")
        cluster.deliver(*cluster.sent(HeartbeatRequest, 1, 2))
        (late,) = cluster.sent(HeartbeatReply, 2, 1)
        cluster.wire.clear()
        cluster.elect(2)
        cluster.elect(1)

        leader.input("read", "read")
        self.assertLessEqual(cluster.sent(HeartbeatRequest, 1, 2)[-1].message.round, late.message.round)
        before = leader.core.progress()[2]
        cluster.wire.append(late)
        cluster.deliver(late)
        self.assertEqual((leader.reads, leader.alarms), ({}, []))
        self.assertEqual(leader.core.progress()[2], before)

        leader.input("heartbeat")  # the leader counts the acknowledged rounds again
        self.assertEqual(leader.reads, {})

    def test_heartbeat_reply_with_another_term_or_round_than_its_request_is_not_believed(self) -> None:
        """No correct peer sends it, so it neither confirms a read nor shows that entries were lost."""
        for terms_behind, rounds_ahead in ((1, 0), (0, 1)):
            with self.subTest(terms_behind=terms_behind, rounds_ahead=rounds_ahead):
                cluster, leader = elected_cluster(3)
                leader.input("read", "read")
                request = cluster.sent(HeartbeatRequest, 1, 2)[0].message
                term = request.term - terms_behind
                reply = HeartbeatReply(term, request.round + rounds_ahead, last_index=0, commit=0)
                leader.input("response", 2, request, reply)
                leader.input("heartbeat")  # the leader counts the acknowledged rounds again
                self.assertEqual((leader.reads, leader.alarms), ({}, []))

    def test_acknowledgement_with_an_earlier_term_than_its_request_commits_nothing(self) -> None:
        """That peer has not accepted this leader."""
        cluster, leader = elected_cluster(3)
        leader.propose(b"a")
        leader.sync()
        request = cluster.sent(AppendRequest, 1, 2)[0].message
        reply = cluster.send_request(2, 1, request)
        leader.input("response", 2, request, replace(reply, term=request.term - 1))
        self.assertEqual(leader.commands, [])

    def test_next_index_stays_in_range_for_any_conflict_hint(self) -> None:
        """Whatever position a refusal names, the next index stays within (match index, last index + 1] (H-26)."""
        for conflict in (
            LogId(0, 0),
            LogId(0, -9),
            LogId(-3, 2),
            LogId(MAX_TERM, MAX_INDEX),
            LogId(0, MAX_INDEX),
            LogId(MAX_TERM, 0),
        ):
            cluster = CoreCluster(3, logs={1: [1, 2, 3], 2: [1, 2, 3], 3: [1]}, terms={3: 3})
            cluster.cut({1, 2}, {3})
            leader = cluster.elect(1)
            request = next(item[1].message for item in cluster._lost if isinstance(item[1].message, AppendRequest))
            leader.input(
                "response",
                3,
                request,
                AppendReply(
                    term=4,
                    stream=request.stream,
                    seq=request.seq,
                    success=False,
                    match=0,
                    conflict=conflict,
                    last_index=0,
                ),
            )
            progress = leader.core.progress()[3]
            self.assertTrue(0 < progress.next_index <= request.prev.index, conflict)
            cluster.heal()
            cluster.advance(6.0)
            self.assertEqual(cluster[3].disk.written.entries, cluster[1].disk.written.entries)

    def test_acknowledgement_of_unsent_entries_commits_nothing_and_raises_an_alarm(self) -> None:
        """The peer cannot have entries that were never sent, so the leader distrusts it and keeps leading."""
        cluster, leader = self.leader_with_window()
        request = cluster.sent(AppendRequest, target=3)[0].message
        commit = leader.core.commit_index
        unsent = 99
        leader.input(
            "response",
            3,
            request,
            AppendReply(
                term=1,
                stream=request.stream,
                seq=request.seq,
                success=True,
                match=unsent,
                conflict=LogId(0, 0),
                last_index=unsent,
            ),
        )
        self.assertTrue(leader.core.progress()[3].alarmed)
        self.assertEqual(leader.core.commit_index, commit)
        self.assertEqual(leader.core.role, Role.LEADER)

    def test_reply_of_the_wrong_type_is_treated_as_lost(self) -> None:
        cluster, leader = self.leader_with_window()
        request = cluster.sent(AppendRequest, target=3)[0].message
        leader.input("response", 3, request, HeartbeatReply(term=1, round=1, last_index=0, commit=0))
        self.assertEqual(leader.core.progress()[3].state, "probe")


class DataLossTests(TestCase):
    """A voter comes back with fewer entries than it had acknowledged.

    The check of its identity normally stops it first, so this is a second line of defense (H-29).
    """

    def wiped(self) -> CoreCluster:
        cluster = CoreCluster(3)
        cluster.elect(1).write(*numbers(5), seconds=0.5)
        cluster.check_durability = False
        cluster[3].crash()
        cluster[3].disk = Disk()
        cluster[3].start()
        return cluster

    def test_voter_that_lost_its_log_is_reported_and_excluded_from_quorums(self) -> None:
        """The voter still receives entries, but its replies neither commit entries nor confirm reads (H-29)."""
        cluster = self.wiped()
        cluster.advance(0.5)
        (alarm,) = cluster[1].alarms
        acknowledged = 2 + 5  # the configuration and the leader's first entry, and the commands
        self.assertEqual((alarm.peer, alarm.match_index, alarm.last_index), (3, acknowledged, 0))
        self.assertTrue(cluster[1].core.progress()[3].alarmed)
        self.assertEqual(
            [each.core.distrusted for each in (cluster[1], cluster[2], cluster[3])],
            [False, False, True],
            "node 3 is notified",
        )
        cluster[2].crash()
        commit = cluster[1].core.commit_index
        cluster[1].propose(b"x")
        cluster[1].input("read", "r")
        cluster.advance(1.0)
        self.assertEqual((cluster[1].core.commit_index, cluster[1].reads), (commit, {}))
        self.assertEqual(cluster[3].commands[:5], numbers(5), "node 3 still gets entries")
        cluster.advance(2.5)
        self.assertNotEqual(cluster[1].role, Role.LEADER)
        self.assertIn("r", cluster[1].refused)

    def test_leader_does_not_retry_in_a_loop_when_a_wiped_voter_refuses(self) -> None:
        """An append that is refused at a known match index is not repeated until a heartbeat shows the cause (H-29)."""
        cluster = self.wiped()
        cluster[1].propose(b"a")
        cluster.deliver(*cluster.sent(AppendRequest, target=3))
        cluster.sleep(0.2)
        cluster[3].input("tick")
        cluster.sync()
        before = cluster.delivered[AppendRequest]
        cluster.settle()
        self.assertLess(cluster.delivered[AppendRequest] - before, 5, "the leader retries in a loop")
        cluster.advance(0.5)
        self.assertEqual((len(cluster[1].alarms), cluster[3].commands), (1, [*numbers(5), b"a"]))

    def test_voter_that_loses_its_log_again_catches_up_without_a_second_alarm(self) -> None:
        cluster = self.wiped()
        cluster.advance(0.5)
        cluster[3].disk = Disk()
        cluster[3].restart()
        cluster.advance(0.5)
        self.assertEqual((len(cluster[1].alarms), cluster[3].commands), (1, numbers(5)))

    def test_late_heartbeat_reply_does_not_make_the_leader_send_a_distrusted_voter_its_log_again(self) -> None:
        cluster = self.wiped()
        leader = cluster[1]
        leader.input("heartbeat")
        leader.input("heartbeat")
        cluster.deliver(*cluster.sent(HeartbeatRequest, target=3))
        cluster.sync()
        _, late = cluster.sent(HeartbeatReply, source=3)
        cluster.wire.remove(late)
        cluster.advance(0.5)
        self.assertEqual(cluster[3].commands, numbers(5))

        cluster.wire.append(late)
        cluster.deliver(late)
        self.assertEqual([each for each in cluster.sent(AppendRequest) if each.message.entries], [])

    def test_distrusted_voter_that_is_elected_is_no_longer_distrusted(self) -> None:
        """Only heartbeats change that state otherwise, and a leader gets none."""
        cluster = self.wiped()
        cluster.advance(0.5)
        self.assertTrue(cluster[3].core.distrusted)
        self.assertFalse(cluster.elect(3).core.distrusted)

    def test_late_heartbeat_reply_is_not_mistaken_for_data_loss(self) -> None:
        """Only the reply to a heartbeat that was sent after the acknowledgement can show a loss (J-26)."""
        cluster = CoreCluster(3)
        leader = cluster.elect(1)
        cluster.advance(0.1)
        leader.input("heartbeat")
        early = cluster.sent(HeartbeatRequest, target=3)[0]
        cluster.deliver(early)
        leader.propose(b"a")
        held = cluster.sent(HeartbeatReply, source=3)[0]
        cluster.wire.remove(held)
        cluster.settle()
        cluster.wire.append(held)
        cluster.settle()
        self.assertEqual((leader.alarms, leader.core.progress()[3].alarmed), ([], False))


class LostAppendTests(TestCase):
    """The leader's appends to node 3 get no reply."""

    def lose_appends(self, cluster: CoreCluster) -> list[AppendRequest]:
        """Let the appends in flight to node 3 time out, and return them."""
        lost = cluster.sent(AppendRequest, 1, 3)
        cluster.drop(*lost)
        cluster.time_out(AppendRequest, 1, 3)
        return [envelope.message for envelope in lost]

    def exchange_heartbeats(self, cluster: CoreCluster) -> None:
        cluster[1].input("heartbeat")
        cluster.deliver(*cluster.sent(HeartbeatRequest, 1, 3))
        cluster.deliver(*cluster.sent(HeartbeatReply, 3, 1))

    def test_lost_bytes_no_longer_count_as_in_flight(self) -> None:
        cluster, leader = elected_cluster(3, max_inflight_bytes=1 << 20)
        leader.propose(bytes(1 << 20))
        self.lose_appends(cluster)
        cluster.advance(0.5)
        leader.write(b"next")
        self.assertEqual(cluster[3].core.last, leader.core.last)

    def test_next_append_starts_a_later_stream_right_after_the_match_index(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.propose(b"a")
        leader.propose(b"b")
        first, _ = self.lose_appends(cluster)
        self.exchange_heartbeats(cluster)
        (probe,) = self.lose_appends(cluster)
        self.assertEqual((probe.prev, probe.seq), (first.prev, 0))
        self.assertGreater(probe.stream, first.stream)

    def test_lost_probe_is_repeated_at_its_position_once_the_peer_replies(self) -> None:
        """A new leader knows no match index. If it went back to that, it would send its whole log."""
        cluster = CoreCluster(3, logs={1: [1, 1], 2: [1, 1], 3: [1, 1]})
        leader = cluster.elect(1, settle=False)
        (lost,) = self.lose_appends(cluster)
        leader.propose(b"a")
        self.assertEqual(cluster.sent(AppendRequest, 1, 3), [])

        self.exchange_heartbeats(cluster)
        (probe,) = self.lose_appends(cluster)
        self.assertEqual(probe.prev, lost.prev)

    def test_late_acknowledgement_from_an_abandoned_stream_does_not_count_as_the_reply_to_a_probe(self) -> None:
        """Otherwise the leader would send the entries of the probe a second time."""
        cluster = CoreCluster(3)
        leader = cluster.elect(1, settle=False)
        (lost,) = self.lose_appends(cluster)
        late = cluster.send_request(3, 1, lost)
        leader.propose(b"a")
        self.exchange_heartbeats(cluster)
        (probe,) = cluster.sent(AppendRequest, 1, 3)

        leader.input("response", 3, lost, late)
        self.assertEqual(cluster.sent(AppendRequest, 1, 3), [probe])

    def test_appends_become_smaller_after_a_loss_and_grow_again(self) -> None:
        """The link may be too slow for a large append to arrive before its timeout."""
        cluster, leader = elected_cluster(3)
        leader.propose(*[bytes(100)] * 40)
        self.lose_appends(cluster)
        self.exchange_heartbeats(cluster)
        (probe,) = cluster.sent(AppendRequest, 1, 3)
        self.assertTrue(1 < len(probe.message.entries) <= 20)

        cluster.settle()
        leader.propose(*[bytes(100)] * 40)
        self.assertEqual([len(each.entries) for each in self.lose_appends(cluster)], [40])

    def test_appends_do_not_return_to_the_size_that_was_lost_after_one_success(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.propose(*[bytes(100)] * 40)
        for _ in range(3):
            self.lose_appends(cluster)
            self.exchange_heartbeats(cluster)
        cluster.deliver(*cluster.sent(AppendRequest, 1, 3))
        cluster.sync()
        cluster.deliver(*cluster.sent(AppendReply, 3, 1))
        self.assertLessEqual(max(len(each.entries) for each in self.lose_appends(cluster)), 20)

    def test_loss_of_an_append_without_entries_does_not_make_appends_smaller(self) -> None:
        """A follower that has restarted gets such an append, to learn the commit index."""
        cluster, leader = elected_cluster(3)
        cluster[3].restart()
        self.exchange_heartbeats(cluster)
        self.assertEqual([each.entries for each in self.lose_appends(cluster)], [()])

        leader.propose(*numbers(10))
        self.exchange_heartbeats(cluster)
        self.assertEqual([len(each.entries) for each in self.lose_appends(cluster)], [10])
