"""Snapshots and purging (§7, H-52, H-60 to H-68, J-32, J-61, J-84 to J-88)."""

from __future__ import annotations

from dataclasses import replace
from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster, Node
from tests.kits.raft.core_scripts import PAST_ELECTION_TIMEOUT, add_learners, elected_cluster, numbers, voters
from zlayer_consensus.errors import InvalidMessage, InvariantBroken
from zlayer_consensus.raft import (
    AppendRequest,
    Entry,
    EntryKind,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    RaftCore,
    Role,
    SnapshotPoint,
)

MISSED = 20
"""How many commands node 3 has missed in :func:`with_lagging_follower`."""


def with_lagging_follower(**settings: int) -> tuple[CoreCluster, Node]:
    """Return a cluster whose leader has purged entries that node 3 missed during a partition."""
    cluster, leader = elected_cluster(3, **{"max_in_snapshot_log_to_keep": 0, **settings})
    cluster.cut({1, 2}, {3})
    leader.write(*numbers(MISSED), seconds=0.5)
    leader.snapshot()
    cluster.heal()
    return cluster, leader


class SnapshotSendingTests(TestCase):
    def test_blank_learner_catches_up_from_a_fully_purged_log(self) -> None:
        """The leader has no entries left, so it sends its snapshot (J-32)."""
        cluster, leader = elected_cluster(1, max_in_snapshot_log_to_keep=0)
        leader.write(*numbers(10))
        leader.snapshot()
        add_learners(cluster, 2)
        cluster.advance(1.0)
        self.assertEqual(cluster[2].commands, numbers(10))
        leader.change("vote", voters(1, 2))
        cluster.advance(1.0)
        self.assertIn("vote", leader.done)

    def test_leader_sends_a_snapshot_if_entries_are_purged_while_being_read(self) -> None:
        """Either the store reports that the entries are gone, or the position before them is no longer known (H-60)."""
        for gone in (True, False):
            cluster, leader = elected_cluster(3, max_in_snapshot_log_to_keep=0, _log_cache_bytes=0)
            cluster.cut({1, 2}, {3})
            for number in numbers(20):
                leader.write(number)
            cluster.heal()
            cluster.sleep(cluster.config.rpc_timeout + 0.5)
            for peer in (2, 3):
                cluster.time_out(AppendRequest, 1, peer)
                cluster.time_out(HeartbeatRequest, 1, peer)
            leader.input("heartbeat")
            cluster.deliver(*cluster.sent(HeartbeatRequest, target=3))
            cluster.deliver(*cluster.sent(HeartbeatReply, source=3))
            (request,) = leader.log_reads
            leader.log_reads.clear()
            entries = leader.disk.written.serve(request)
            leader.snapshot()
            leader.input("log_read", request, None if gone else entries)
            self.assertEqual(leader.core.progress()[3].state, "snapshot")
            self.assertEqual(cluster.sent(AppendRequest, target=3), [])
            cluster.advance(3.0)
            self.assertEqual(cluster[3].commands, numbers(20))

    def test_failed_snapshot_transfer_is_retried(self) -> None:
        """The leader retries after the peer's next reply. Until then, the peer gets only heartbeats."""
        cluster, leader = with_lagging_follower()
        cluster.hold_transfers = True
        cluster.advance(6.0)
        (transfer,) = cluster.transfers
        cluster.transfers.clear()
        leader.input("snapshot_sent", transfer.request, None)
        self.assertEqual(cluster.transfers, [])
        cluster.hold_transfers = False
        cluster.advance(1.0)
        self.assertEqual(cluster[3].commands, numbers(MISSED))

    def test_only_heartbeats_are_sent_during_a_snapshot_transfer(self) -> None:
        """The peer still counts as live, so the leader keeps its quorum."""
        cluster, leader = with_lagging_follower()
        cluster.hold_transfers = True
        cluster.advance(6.0)
        cluster[2].crash()
        before = cluster.delivered[AppendRequest]
        leader.propose(b"x")
        cluster.advance(20.0)
        self.assertEqual((leader.role, len(cluster.transfers)), (Role.LEADER, 1))
        self.assertEqual(cluster.delivered[AppendRequest], before)
        cluster.hold_transfers = False
        cluster.advance(1.0)
        self.assertEqual(leader.commands[-1], b"x")

    def test_result_of_an_earlier_snapshot_transfer_is_ignored(self) -> None:
        """A transfer that was abandoned, or that started in an earlier term, does not change the match index (H-64)."""
        cluster, leader = with_lagging_follower()
        cluster.hold_transfers = True
        cluster.advance(6.0)
        old = cluster.transfers.pop()
        leader.input("snapshot_sent", old.request, None)
        cluster.advance(0.5)
        self.assertEqual(len(cluster.transfers), 1)
        leader.input("snapshot_sent", old.request, old.point.last)
        self.assertLess(leader.core.progress()[3].match_index, old.point.last.index)
        cluster.isolate(3)
        for giver, taker in ((1, 2), (2, 1)):
            cluster[giver].input("transfer", "t", taker)
            cluster.settle()
        self.assertEqual((leader.role, leader.core.term), (Role.LEADER, 3))
        leader.input("snapshot_sent", old.request, old.point.last)
        self.assertLess(leader.core.progress()[3].match_index, old.point.last.index)

    def test_leader_stops_if_peer_installed_a_snapshot_that_is_not_in_the_log(self) -> None:
        """A peer cannot have installed a snapshot of entries that were never committed."""
        cluster, leader = with_lagging_follower()
        cluster.hold_transfers = True
        cluster.advance(6.0)
        with self.assertRaisesRegex(InvariantBroken, "installed a snapshot"):
            leader.input("snapshot_sent", cluster.transfers[0].request, LogId(1, 999))  # beyond the log

    def test_peer_that_lacks_only_the_last_entry_of_the_snapshot_gets_it(self) -> None:
        cluster, leader = elected_cluster(3, max_in_snapshot_log_to_keep=0)
        cluster[3].crash()
        leader.write(b"a")
        leader.snapshot()
        cluster[3].start()
        cluster.advance(0.5)
        self.assertEqual(cluster[3].commands, [b"a"])


class PurgeTests(TestCase):
    def test_entries_after_a_snapshot_in_transfer_are_not_purged(self) -> None:
        """The follower needs the entries after the snapshot next, even if the leader takes newer snapshots (H-65)."""
        cluster, leader = with_lagging_follower()
        cluster.hold_transfers = True
        cluster.advance(6.0)
        pinned = cluster.transfers[0].point.last.index
        for number in numbers(10):
            leader.write(number)
            leader.snapshot()
        self.assertEqual(leader.core.purged.index, pinned)
        cluster.hold_transfers = False
        cluster.advance(1.0)
        self.assertEqual(
            (cluster[3].commands, cluster.delivered[HeartbeatRequest] > 0), ([*numbers(MISSED), *numbers(10)], True)
        )
        self.assertEqual(cluster[3].core.purged.index, pinned, "one transfer was enough")

    def test_entries_kept_for_a_snapshot_transfer_are_limited_in_size(self) -> None:
        """Above the limit, the log is purged and the follower gets another snapshot (H-65)."""
        cluster, leader = with_lagging_follower(_max_pinned_log_bytes=4 << 20)
        cluster.hold_transfers = True
        cluster.advance(6.0)
        pinned = cluster.transfers[0].point.last.index
        for _ in range(8):
            leader.write(bytes(1 << 20))
            leader.snapshot()
        self.assertGreater(leader.core.purged.index, pinned)
        cluster.hold_transfers = False
        cluster.advance(2.0)
        self.assertEqual(len(cluster[3].commands), MISSED + 8)

    def test_purged_entries_do_not_count_towards_those_kept_for_a_snapshot_transfer(self) -> None:
        cluster, leader = elected_cluster(3, max_in_snapshot_log_to_keep=0, _max_pinned_log_bytes=4 << 20)
        cluster.cut({1, 2}, {3})
        leader.write(*[bytes(1 << 20)] * 5)
        leader.write(b"last", seconds=0.5)
        pinned = leader.snapshot().last.index
        cluster.heal()
        cluster.hold_transfers = True
        cluster.advance(6.0)

        leader.write(b"later")
        leader.snapshot()
        self.assertEqual(leader.core.purged.index, pinned)

    def test_purge_keeps_the_configured_number_of_entries(self) -> None:
        """A follower that is only slightly behind then needs no snapshot (H-65)."""
        _c, leader = elected_cluster(3, max_in_snapshot_log_to_keep=7)
        leader.write(*numbers(20), seconds=0.5)
        point = leader.snapshot()
        self.assertEqual(leader.core.purged.index, point.last.index - 7)
        self.assertEqual(leader.core.term_at(point.last.index - 7), 1)
        self.assertIsNone(leader.core.term_at(point.last.index - 8))

    def test_requested_purge_removes_only_entries_that_a_snapshot_covers(self) -> None:
        """A node needs the entries that are in no snapshot to rebuild its state, so it keeps them (H-60)."""
        _c, leader = elected_cluster(3)
        leader.write(*numbers(20), seconds=0.5)
        self.assertIsNone(leader.input("purge", 4).purge)
        leader.snapshot(10)
        self.assertEqual(leader.core.purged.index, 0)
        leader.input("purge", 999)  # beyond the log
        self.assertEqual(leader.core.purged.index, 10)
        leader.input("purge", 5)
        self.assertEqual(leader.core.purged.index, 10)

    def test_purge_at_any_position_keeps_the_terms_of_later_entries(self) -> None:
        """The purge may end in the middle of a run of entries that have the same term."""
        terms = [1, 1, 2, 4, 4, 4, 5]
        for upto in range(1, len(terms) + 2):
            cluster = CoreCluster(3, logs={1: terms, 2: terms, 3: terms}, max_in_snapshot_log_to_keep=0)
            leader = cluster.elect(1)
            cluster.advance(0.5)
            before = [leader.core.term_at(index) for index in range(upto, leader.core.last.index + 1)]
            leader.snapshot(upto)
            self.assertEqual(leader.core.purged.index, upto)
            after = [leader.core.term_at(index) for index in range(upto, leader.core.last.index + 1)]
            self.assertEqual(before, after, upto)
            leader.write(b"x", seconds=0.5)
            leader.restart()
            cluster.advance(5.0)
            self.assertEqual(leader.commands, cluster[2].commands)

    def test_snapshot_of_entries_that_are_not_durable_stops_the_node(self) -> None:
        """A state machine must never store a position beyond the durable log."""
        _c, leader = elected_cluster(3)
        leader.hold_disk = True
        leader.write(b"a")
        self.assertGreater(leader.core.commit_index, leader.core.durable)
        point = SnapshotPoint(leader.core.last, leader.core.membership)
        with self.assertRaisesRegex(InvariantBroken, "durable"):
            leader.input("snapshot_taken", point)

    def test_repeated_purge_keeps_the_terms_of_later_entries(self) -> None:
        """With wrong terms, a leader and its followers would disagree about which entries match (§5.3)."""
        cluster = CoreCluster(1, logs={1: [1, 2, 3]})
        leader = cluster.elect(1)
        first = leader.snapshot(2).last.index
        for _ in range(2):
            leader.input("purge", first)
        self.assertEqual([leader.core.term_at(first + offset) for offset in range(4)], [1, 2, 3, 4])

    def test_purge_is_passed_on_to_the_store(self) -> None:
        _, leader = with_lagging_follower()
        self.assertEqual(leader.disk.written.entries, [])

    def test_snapshot_of_entries_that_are_not_committed_stops_the_node(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.write(b"durable")
        point = SnapshotPoint(leader.core.last, leader.core.membership, 0, 0)
        self.assertRaises(InvariantBroken, leader.input, "snapshot_taken", point)

    def test_older_snapshot_does_not_replace_a_newer_one(self) -> None:
        _, leader = elected_cluster(1)
        older = leader.snapshot()
        leader.write(b"a")
        newer = leader.snapshot()
        leader.input("snapshot_taken", older)
        self.assertEqual(leader.core.snapshot, newer)


class CatchingUpTests(TestCase):
    """Node 3 has installed a snapshot, and lacks the entries after it (H-65)."""

    def setUp(self) -> None:
        self.cluster, self.leader = cluster, leader = with_lagging_follower()
        cluster.hold_transfers = True
        cluster.advance(6.0)
        self.installed = cluster.transfers[0].point.last.index
        leader.write(*numbers(10), seconds=0.5)
        self.appends_arrive = False
        cluster.loses = lambda it: it.target == 3 and type(it.message) is AppendRequest and not self.appends_arrive
        cluster.hold_transfers = False
        cluster.advance(1.0)
        self.assertEqual(leader.core.progress()[3].match_index, self.installed)

    def is_log_kept(self) -> bool:
        self.leader.write(b"x", seconds=0.1)
        return self.leader.snapshot().last.index > self.leader.core.purged.index

    def test_member_that_is_still_behind_needs_no_second_snapshot(self) -> None:
        self.cluster.advance(20.0)
        self.assertTrue(self.is_log_kept())
        self.appends_arrive = True
        self.cluster.advance(10.0)
        self.assertEqual(self.cluster[3].commands, self.leader.commands)
        self.assertEqual(self.cluster[3].core.purged.index, self.installed)

    def test_log_is_not_kept_once_the_member_has_caught_up(self) -> None:
        self.appends_arrive = True
        self.cluster.advance(10.0)
        self.appends_arrive = False
        self.assertFalse(self.is_log_kept())

    def test_log_is_not_kept_for_a_member_that_stops_responding(self) -> None:
        self.cluster.cut({1, 2}, {3})
        self.cluster.advance(4.0)
        self.assertFalse(self.is_log_kept())

    def test_log_is_not_kept_for_a_member_that_makes_no_progress(self) -> None:
        self.cluster.advance(self.cluster.config.snapshot_timeout + 1)
        self.assertFalse(self.is_log_kept())

    def test_log_is_not_kept_if_space_is_short_nor_afterwards(self) -> None:
        self.assertTrue(self.is_log_kept())
        last = self.leader.core.last.index
        self.leader.input("purge", last, needs_space=True)
        self.assertEqual(self.leader.core.purged.index, last)
        self.assertFalse(self.is_log_kept())

    def test_log_is_not_kept_for_a_member_whose_disk_is_full(self) -> None:
        """Node 2 is full as well, so node 3 does not simply get the newer snapshot."""
        self.cluster.hold_transfers = True
        for node_id in (2, 3):
            self.cluster[node_id].input("space", True)
        self.cluster.advance(0.5)
        self.assertFalse(self.is_log_kept())


class SnapshotInstallTests(TestCase):
    """How a follower handles a leader's snapshot."""

    def follower(self, terms: list[int], commit: int = 1) -> tuple[CoreCluster, Node]:
        cluster = CoreCluster(3, logs={1: terms, 2: terms, 3: terms}, terms=dict.fromkeys((1, 2, 3), 5))
        entries = tuple(cluster[1].disk.written.entries[:commit])
        cluster.send_request(
            1, 2, AppendRequest(term=5, stream=0, seq=0, prev=LogId(0, 0), entries=entries[:1], commit=0)
        )
        cluster.send_request(
            1, 2, AppendRequest(term=5, stream=0, seq=1, prev=LogId(0, 1), entries=entries[1:], commit=commit)
        )
        self.assertEqual(cluster[1].core.commit_index, commit)
        return cluster, cluster[1]

    def offer(self, cluster: CoreCluster, last: LogId, term: int = 5, sender: int = 2) -> str:
        verdict, effects = cluster[1].core.snapshot_offered(sender, term, last, cluster.now)
        cluster[1]._execute(effects)
        return str(verdict)

    def install(self, cluster: CoreCluster, last: LogId) -> None:
        """Publish and install a snapshot, as the driver does."""
        point = SnapshotPoint(last, cluster.membership)
        node = cluster[1]
        data = [Entry.make(index, 1, EntryKind.NOOP) for index in range(1, last.index + 1)]
        if node.core.needs_install(point):
            node.disk.publish(point, data, installed=True)
            node.commit, node.machine = max(node.commit, last.index), data
        node.input("install", point)

    def test_snapshot_of_already_committed_entries_is_not_installed(self) -> None:
        """The follower replies that it already has the entries, and changes nothing (H-61)."""
        cluster, node = self.follower([1, 1, 1, 1], commit=4)
        for index in (2, 3, 4):
            self.assertEqual(self.offer(cluster, LogId(1, index)), "covered")
            self.assertFalse(node.core.needs_install(SnapshotPoint(LogId(1, index), cluster.membership)))
        self.install(cluster, LogId(1, 3))
        self.assertEqual((node.core.commit_index, node.core.last, node.core.purged.index), (4, LogId(1, 5), 0))

    def test_follower_replies_busy_to_a_snapshot_until_the_same_entries_are_durable_in_its_log(self) -> None:
        """Replying that the log covers the snapshot would acknowledge entries that a crash could lose (H-61, H-01)."""
        cluster, node = self.follower([1])
        node.hold_disk = True
        entries = tuple(Entry.make(index, 1, EntryKind.NOOP) for index in (3, 4))
        cluster.send_request(
            1, 2, AppendRequest(term=5, stream=0, seq=1, prev=LogId(1, 2), entries=entries, commit=4), sync=False
        )
        self.assertEqual(self.offer(cluster, LogId(1, 4)), "busy")
        node.sync()
        self.assertEqual(self.offer(cluster, LogId(1, 4)), "covered")

    def test_snapshot_that_matches_the_log_only_advances_the_commit_index(self) -> None:
        """The entries after the snapshot are kept (H-62)."""
        cluster, node = self.follower([1, 1, 2, 2, 2])
        self.assertEqual(self.offer(cluster, LogId(2, 5)), "covered")
        self.assertEqual((node.core.commit_index, node.core.last), (5, LogId(2, 6)))
        cluster, node = self.follower([1, 1, 2, 2, 2])
        self.assertFalse(node.core.needs_install(SnapshotPoint(LogId(2, 5), cluster.membership)))
        node.input("install", SnapshotPoint(LogId(2, 5), cluster.membership))
        self.assertEqual((node.core.commit_index, node.core.last), (5, LogId(2, 6)))

    def test_snapshot_that_conflicts_with_the_log_replaces_it(self) -> None:
        """The whole log is discarded, and entries that follow the snapshot are accepted (H-63, J-84)."""
        cluster, node = self.follower([1, 1, 2, 2, 2])
        self.assertEqual(self.offer(cluster, LogId(3, 5)), "accept")
        self.install(cluster, LogId(3, 5))
        self.assertEqual((node.core.last, node.core.purged, node.core.commit_index), (LogId(3, 5), LogId(3, 5), 5))
        node.sync()
        self.assertEqual(node.core.durable, 5)
        reply = cluster.send_request(
            1,
            2,
            AppendRequest(
                term=5, stream=1, seq=0, prev=LogId(3, 5), entries=(Entry.make(6, 5, EntryKind.NOOP),), commit=6
            ),
        )
        self.assertEqual((reply.success, reply.match), (True, 6))

    def test_heartbeat_reply_reports_acknowledged_entries_during_an_install(self) -> None:
        """If the reply had a lower last index, the leader would conclude that the follower has lost entries (J-26)."""
        cluster, node = self.follower([1])
        node.hold_disk = True
        entries = tuple(Entry.make(index, 5, EntryKind.NOOP) for index in (3, 4))
        self.assertIsNone(
            cluster.send_request(
                1, 2, AppendRequest(term=5, stream=0, seq=0, prev=LogId(1, 2), entries=entries, commit=0), sync=False
            )
        )
        self.install(cluster, LogId(5, 6))
        node.sync(1)
        reply = cluster.send_request(1, 2, HeartbeatRequest(term=5, commit=1, round=1), sync=False)
        self.assertEqual(reply.last_index, 4)

    def test_snapshot_that_contradicts_a_committed_entry_stops_the_node(self) -> None:
        """The snapshot ends at a committed index, but with another term (J-86, H-25)."""
        cluster, _ = self.follower([1, 1, 1], commit=4)
        with self.assertRaisesRegex(InvariantBroken, "committed"):
            self.offer(cluster, LogId(2, 3))

    def test_installing_the_same_or_an_older_snapshot_changes_nothing(self) -> None:
        """Such a snapshot may still have been in flight when the first one was installed (J-87, J-85)."""
        cluster, node = self.follower([1])
        self.offer(cluster, LogId(4, 30))
        self.install(cluster, LogId(4, 30))
        for last in (LogId(4, 30), LogId(4, 20)):
            self.install(cluster, last)
            self.assertEqual((node.core.last, node.core.commit_index), (LogId(4, 30), 30))
        self.assertEqual(len(node.disk.pending), 1)

    def test_newer_snapshot_replaces_one_that_is_not_yet_durable(self) -> None:
        """The completed write of the first snapshot does not make the second durable (J-85)."""
        cluster, node = self.follower([1])
        node.hold_disk = True
        self.install(cluster, LogId(4, 30))
        self.install(cluster, LogId(4, 40))
        self.assertEqual(self.offer(cluster, LogId(4, 30)), "busy")
        node.sync(1)
        self.assertLess(node.core.durable, 40)
        node.sync()
        self.assertEqual((node.core.durable, node.core.last), (40, LogId(4, 40)))

    def test_term_survives_a_snapshot_install(self) -> None:
        """The hard state must not be discarded together with the log (J-88, J-02)."""
        cluster, node = self.follower([1])
        cluster.send_request(1, 3, HeartbeatRequest(term=9, commit=0, round=1))
        self.install(cluster, LogId(4, 30))
        node.sync()
        node.restart()
        self.assertEqual((node.core.term, node.core.last, node.core.commit_index), (9, LogId(4, 30), 30))

    def test_snapshot_from_a_deposed_leader_is_refused_as_stale(self) -> None:
        """Chunks from an older term are refused once the new leader has sent its own (H-64)."""
        cluster, node = self.follower([1])
        self.assertEqual(self.offer(cluster, LogId(4, 30)), "accept")
        self.assertEqual(self.offer(cluster, LogId(5, 31), term=6, sender=3), "accept")
        self.assertEqual(self.offer(cluster, LogId(4, 30)), "stale")
        self.assertEqual((node.core.term, node.core.leader_id), (6, 3))

    def test_snapshot_chunk_resets_the_election_timer(self) -> None:
        """A follower that is receiving a snapshot must not campaign."""
        cluster, node = self.follower([1])
        for _ in range(10):
            cluster.sleep(1.4)  # just below the shortest election timeout
            self.offer(cluster, LogId(4, 30))
            wake = node.core.next_wake
            assert wake is not None and wake > cluster.now + 1.4

    def test_snapshot_with_a_term_out_of_range_is_refused(self) -> None:
        """A garbage term must not be adopted (H-15)."""
        cluster, node = self.follower([1])
        for term in (-1, 1 << 62):
            with self.assertRaises(InvalidMessage):
                node.core.snapshot_offered(2, term, LogId(1, 9), cluster.now)

    def test_snapshot_from_a_later_term_than_its_sender_is_refused(self) -> None:
        """The log would end in a term that this member has not reached."""
        cluster, node = self.follower([1])
        term = node.core.term
        with self.assertRaises(InvalidMessage):
            node.core.snapshot_offered(2, term + 1, LogId(term + 2, 9), cluster.now)
        self.assertEqual(node.core.term, term)

    def test_follower_recovers_from_a_crash_at_each_step_of_an_install(self) -> None:
        """After each restart, the log and the snapshot agree, and the follower catches up (H-66)."""
        for crash in ("before", "published", "written", "durable"):
            cluster, leader = with_lagging_follower()
            cluster.hold_transfers = True
            cluster.advance(6.0)
            transfer = cluster.transfers[0]
            if crash == "published":
                cluster[3].disk.publish(transfer.point, transfer.data, installed=True)
            elif crash != "before":
                cluster[3].hold_disk = True
                cluster[3].take_snapshot(1, transfer, leader.core.term)
                if crash == "durable":
                    cluster[3].sync()
            cluster[3].crash()
            cluster[3].hold_disk = False
            cluster[3].start()
            have = crash != "before"
            self.assertEqual(cluster[3].commands, numbers(MISSED) if have else [], crash)
            self.assertEqual(cluster[3].core.commit_index == transfer.point.last.index, have)
            cluster.hold_transfers = False
            cluster.advance(8.0)
            leader.propose(b"x")
            cluster.advance(1.0)
            self.assertEqual(cluster[3].commands, [*numbers(MISSED), b"x"], crash)

    def test_commit_index_after_a_restart_includes_all_applied_entries(self) -> None:
        """The state machine may be ahead of the commit index on disk (H-68)."""
        cluster, leader = elected_cluster(3)
        leader.write(*numbers(5))
        start = leader.disk.start()
        self.assertLess(start.hard_state.commit, leader.core.commit_index)
        start = replace(start, last_applied=leader.core.commit_index)
        core = RaftCore(node_id=1, config=cluster.config, start=start, random=lambda: 0.5, now=cluster.now)
        self.assertEqual(core.commit_index, leader.core.commit_index)
        leader.snapshot()
        leader.restart()
        self.assertEqual(leader.core.commit_index, leader.disk.data[-1].index)

    def test_snapshot_that_contradicts_the_last_committed_entry_stops_the_node(self) -> None:
        cluster, leader = elected_cluster(3)
        term = leader.core.term + 1
        last = LogId(term, cluster[3].core.commit_index)
        _, effects = cluster[3].core.snapshot_offered(2, term, last, cluster.now)
        self.assertIsInstance(effects.fatal, InvariantBroken)

    def test_commit_index_after_a_restart_includes_the_snapshot_before_it_is_applied(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.write(b"a")
        point = leader.snapshot()
        start = replace(leader.disk.start(), last_applied=0)
        core = RaftCore(node_id=1, config=cluster.config, start=start, random=lambda: 0.5, now=cluster.now)
        self.assertEqual(core.commit_index, point.last.index)

    def test_core_does_not_start_without_the_last_entry_unless_the_snapshot_ends_there(self) -> None:
        """It would not know the cluster time, which must never go back."""
        cluster, leader = elected_cluster(1)
        older = leader.snapshot()
        leader.write(b"a")
        for snapshot in (None, older):
            start = replace(leader.disk.start(), tail=(), snapshot=snapshot)
            with self.assertRaisesRegex(ValueError, "last entry"):
                RaftCore(node_id=1, config=cluster.config, start=start, random=lambda: 0.5, now=cluster.now)

    def test_no_op_after_an_installed_snapshot_has_its_wall_clock_time(self) -> None:
        cluster, leader = elected_cluster(3, max_in_snapshot_log_to_keep=0)
        cluster[3].crash()
        leader.propose(b"a", time_ms=1_000_000)
        cluster.settle()
        leader.snapshot()
        cluster[3].start()
        cluster.advance(0.5)
        no_op = cluster.elect(3).machine[-1]
        self.assertEqual((no_op.kind, no_op.time_ms), (EntryKind.NOOP, 1_000_000))

    def test_write_of_a_longer_log_that_a_snapshot_has_replaced_does_not_make_later_entries_durable(self) -> None:
        """Entry 5 is written before the install, and again with another term after it (J-24)."""
        cluster, node = self.follower([1])
        replaced = tuple(Entry.make(index, 5, EntryKind.NOOP) for index in (3, 4, 5))
        cluster.send_request(1, 2, AppendRequest(5, 1, 0, LogId(1, 2), replaced, commit=0), sync=False)

        last = LogId(6, 4)
        self.offer(cluster, last, term=6, sender=3)
        self.install(cluster, last)
        later = Entry.make(5, 6, EntryKind.NOOP)
        cluster.send_request(1, 3, AppendRequest(6, 0, 0, last, (later,), commit=0), sync=False)
        node.sync(1)
        self.assertLess(node.core.durable, later.index)


class SnapshotConfigurationTests(TestCase):
    def test_snapshot_has_the_configuration_at_its_index(self) -> None:
        """A snapshot has the voters and tombstones as of its last entry, not those of a later change (H-67, J-61)."""
        cluster, leader = elected_cluster(4, 5)
        leader.write(b"a")
        early = len(leader.machine)
        leader.change("remove", voters(1, 2, 3))
        cluster.advance(0.5)
        late = len(leader.machine)
        cluster.isolate(1)
        leader.change("uncommitted", voters(1, 2))
        self.assertEqual(leader.core.membership_at(early).tombstones, frozenset())
        self.assertEqual(leader.core.membership_at(early).voters, {1, 2, 3, 4})
        self.assertEqual(leader.core.membership_at(late).tombstones, {4})
        self.assertEqual(leader.core.membership_at(late).voters, {1, 2, 3})
        self.assertEqual(leader.snapshot().membership, leader.core.membership_at(late))

    def test_follower_adopts_the_configuration_of_an_installed_snapshot(self) -> None:
        """The follower takes the voters and tombstones from the snapshot, and later changes from the log (H-52)."""
        cluster, leader = elected_cluster(4, 5, max_in_snapshot_log_to_keep=0)
        cluster.isolate(3)
        leader.change("remove", voters(1, 2, 3))
        cluster.settle()
        leader.write(b"a")
        leader.snapshot()
        leader.change("add", voters(1, 2, 3, 5))
        cluster.settle()
        self.assertIn("add", leader.done)
        cluster.heal()
        cluster.advance(8.0)
        self.assertEqual(cluster[3].core.membership, leader.core.membership)
        self.assertEqual(cluster[3].core.committed_membership.tombstones, {4})
        cluster[3].restart()
        self.assertEqual(cluster[3].core.membership, leader.core.membership)

    def test_snapshot_install_discards_an_uncommitted_configuration(self) -> None:
        """The configuration of a deposed leader is discarded with its log, so that quorums keep overlapping (J-61)."""
        cluster, leader = elected_cluster(3, 4, max_in_snapshot_log_to_keep=0)
        cluster.isolate(1)
        leader.change("lost", voters(1, 4))
        cluster.sleep(PAST_ELECTION_TIMEOUT)
        cluster[2].input("campaign")
        cluster.settle()
        cluster[2].write(*numbers(5))
        cluster[2].snapshot()
        self.assertTrue(leader.core.membership.joint)
        cluster.heal()
        cluster.advance(8.0)
        self.assertEqual(leader.core.membership, cluster[2].core.membership)
        self.assertFalse(leader.core.membership.joint)
        self.assertEqual(leader.commands, numbers(5))

    def test_node_learns_of_its_removal_from_a_snapshot(self) -> None:
        """A tombstone in a snapshot has the same effect as one in an entry (H-47)."""
        cluster, leader = elected_cluster(3)
        self.assertFalse(cluster[3].removed)
        gone = leader.core.membership.after(voters(1, 2)).left_joint()
        point = SnapshotPoint(LogId(1, 50), gone)
        verdict, effects = cluster[3].core.snapshot_offered(1, 1, point.last, cluster.now)
        self.assertEqual(verdict, "accept")
        cluster[3]._execute(effects)
        cluster[3].machine = [Entry.make(index, 1, EntryKind.NOOP) for index in range(1, point.last.index + 1)]
        cluster[3].commit = point.last.index
        cluster[3].disk.publish(point, cluster[3].machine, installed=True)
        cluster[3].input("install", point)
        self.assertTrue(cluster[3].removed)


class TransferInProgressTests(TestCase):
    """The leader is sending its snapshot to node 3, and has later entries."""

    def setUp(self) -> None:
        self.cluster, self.leader = with_lagging_follower()
        self.cluster.hold_transfers = True
        self.cluster.time_out(AppendRequest, 1, 3)
        self.cluster.advance(1.0)
        (self.transfer,) = self.cluster.transfers
        self.last = self.transfer.point.last
        self.leader.write(b"later")

    def test_requested_purge_keeps_the_entries_after_the_snapshot_however_long_the_transfer_takes(self) -> None:
        self.cluster.isolate(3)
        self.cluster.advance(PAST_ELECTION_TIMEOUT + 0.5)
        self.leader.input("purge", self.leader.snapshot().last.index)
        self.assertEqual(self.leader.core.purged, self.last)

    def test_entries_follow_as_soon_as_the_snapshot_has_arrived(self) -> None:
        self.cluster.transfer(self.transfer)
        (append,) = self.cluster.sent(AppendRequest, 1, 3)
        self.assertEqual(append.message.prev, self.last)

    def test_log_is_kept_until_the_peer_has_all_committed_entries_after_the_snapshot(self) -> None:
        """Its first acknowledgement does not show that it has caught up."""
        self.cluster.transfer(self.transfer)
        (append,) = self.cluster.sent(AppendRequest, 1, 3)
        self.cluster.wire.remove(append)
        self.leader.write(b"still missing")
        self.cluster.loses = lambda each: each.target == 3 and each is not append
        self.cluster.wire.append(append)
        self.cluster.settle()

        acknowledged = append.message.entries[-1].id
        self.assertEqual(self.leader.core.progress()[3].match_index, acknowledged.index)
        self.leader.snapshot()
        self.assertEqual(self.leader.core.purged, acknowledged)

    def test_log_is_not_kept_for_a_transfer_that_has_failed(self) -> None:
        self.leader.input("snapshot_sent", self.transfer.request, None)
        newest = self.leader.snapshot()
        self.assertEqual(self.leader.core.purged, newest.last)

    def test_failed_transfer_is_not_repeated_until_the_peer_replies(self) -> None:
        self.leader.input("snapshot_sent", self.cluster.transfers.pop().request, None)
        self.leader.write(b"more")
        self.assertEqual(self.cluster.transfers, [])

    def test_leader_stops_if_the_peer_installed_a_snapshot_of_another_term(self) -> None:
        other = self.last._replace(term=self.last.term + 1)
        self.assertRaises(InvariantBroken, self.leader.input, "snapshot_sent", self.transfer.request, other)
