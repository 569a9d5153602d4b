"""How a follower handles appends: order, conflicts, hints and the commit index (§5.3, H-22 to H-28, J-24 to J-30)."""

from __future__ import annotations

from itertools import permutations
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, Envelope
from tests.kits.raft.core_scripts import CONFIG
from zlayer_consensus.errors import InvalidMessage, InvariantBroken
from zlayer_consensus.raft import (
    MAX_INDEX,
    AppendReply,
    AppendRequest,
    Effects,
    Entry,
    EntryKind,
    HeartbeatRequest,
    LogId,
)


def entry(term: int, index: int, payload: bytes = b"") -> Entry:
    return Entry.make(index, term, EntryKind.COMMAND, payload or f"{term}-{index}".encode())


def append(
    term: int, prev: tuple[int, int], *terms: int, seq: int = 0, stream: int = 0, commit: int = 0
) -> AppendRequest:
    """Build an append of commands with these terms."""
    entries = tuple(entry(of_term, index) for index, of_term in enumerate(terms, prev[1] + 1))
    return AppendRequest(term, stream, seq, LogId(*prev), entries, commit)


def terms(cluster: CoreCluster, node_id: int) -> list[int]:
    return [entry.term for entry in cluster[node_id].disk.written.entries[1:]]


class LogMatchingTests(TestCase):
    """A follower checks each append against its own log before it stores or commits entries."""

    def test_follower_accepts_entries_only_after_a_matching_position(self) -> None:
        """The consistency check refuses an append if the log is too short or has another term there (§5.3)."""
        cluster = CoreCluster(3, logs={1: [1, 1, 2]})
        self.assertFalse(cluster.send_request(1, 2, append(3, (2, 9), 3)).success)
        self.assertFalse(cluster.send_request(1, 2, append(3, (3, 4), 3, stream=1)).success)
        self.assertEqual(terms(cluster, 1), [1, 1, 2])
        reply = cluster.send_request(1, 2, append(3, (2, 4), 3, 3, stream=2))
        # Index 1 has the configuration, so the three old commands and the two new ones end at index 6.
        self.assertEqual((reply.success, reply.match, terms(cluster, 1)), (True, 6, [1, 1, 2, 3, 3]))

    def test_append_from_the_previous_term_is_refused_and_overwrites_nothing(self) -> None:
        """Otherwise a deposed leader could replace entries that its successor has committed (§5.1)."""
        cluster = CoreCluster(3)
        self.assertTrue(cluster.send_request(1, 2, append(3, (0, 1), 3)).success)
        reply = cluster.send_request(1, 3, append(2, (0, 1), 2, stream=1))
        self.assertEqual((reply.success, reply.term, terms(cluster, 1)), (False, 3, [3]))

    def test_duplicate_or_older_append_does_not_truncate_the_log(self) -> None:
        """Only a conflict may shorten the log (H-22)."""
        cluster = CoreCluster(3)
        longer = append(1, (0, 1), 1, 1, 1)
        last_index = CONFIG.index + len(longer.entries)
        self.assertEqual(cluster.send_request(1, 2, longer).match, last_index)
        self.assertEqual(cluster.send_request(1, 2, longer).match, last_index)
        self.assertEqual(cluster.send_request(1, 2, append(1, (0, 1), 1)).match, 2)
        self.assertEqual(cluster.send_request(1, 2, append(1, (0, 1))).match, 1)
        self.assertEqual(terms(cluster, 1), [1, 1, 1])

    def test_follower_refuses_append_with_invalid_entries_or_position(self) -> None:
        """An append is refused whole if it has a gap, a repeated index, or a term that decreases or is too high.

        So is one with an entry after a configuration, because a configuration always ends its message (H-27).
        """
        cluster = CoreCluster(3, logs={1: [1]})
        for entries in (
            (entry(1, 4),),
            (entry(1, 3), entry(1, 5)),
            (entry(1, 3), entry(1, 3)),
            (entry(2, 3), entry(1, 4)),
            (entry(0, 3),),
            (entry(4, 3),),
            (Entry.make(3, 2, EntryKind.CONFIG, b"nonsense"),),
            (Entry.make(3, 2, EntryKind.CONFIG, cluster.membership.encode()), entry(2, 4)),
        ):
            with self.assertRaises(InvalidMessage):
                cluster[1].core.request(
                    "token",
                    2,
                    AppendRequest(term=3, stream=0, seq=0, prev=LogId(1, 2), entries=entries, commit=0),
                    cluster.now,
                )
        for prev in (LogId(0, -1), LogId(-1, 1), LogId(4, 2)):
            with self.assertRaises(InvalidMessage):
                cluster[1].core.request(
                    "token", 2, AppendRequest(term=3, stream=0, seq=0, prev=prev, entries=(), commit=0), cluster.now
                )
        self.assertEqual((terms(cluster, 1), cluster[1].core.term, cluster[1].core.leader_id), ([1], 1, None))

    def test_follower_refuses_append_that_ends_beyond_the_highest_index(self) -> None:
        cluster = CoreCluster(3)
        with self.assertRaises(InvalidMessage):
            cluster.send_request(1, 2, append(1, (1, MAX_INDEX), 1))

    def test_follower_commits_only_entries_verified_by_an_append(self) -> None:
        """Later entries may come from a deposed leader, so neither an append nor a heartbeat commits them (H-24)."""
        cluster = CoreCluster(3, logs={1: [1, 1, 1, 1]})
        cluster.send_request(1, 2, HeartbeatRequest(term=2, commit=5, round=1))
        self.assertEqual(cluster[1].core.commit_index, 0)
        cluster.send_request(1, 2, append(2, (1, 2), 1, commit=5))
        self.assertEqual(cluster[1].core.commit_index, 3)
        cluster.send_request(1, 2, HeartbeatRequest(term=2, commit=5, round=2))
        self.assertEqual(cluster[1].core.commit_index, 3)
        cluster.send_request(1, 2, append(2, (1, 3), 1, seq=1))
        cluster.send_request(1, 2, HeartbeatRequest(term=2, commit=5, round=3))
        self.assertEqual(cluster[1].core.commit_index, 4)  # the last index that an append has verified

    def test_follower_does_not_commit_entries_verified_only_by_the_previous_leader(self) -> None:
        """The new leader may have other entries at those indexes, so its heartbeat cannot commit them (H-24)."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, append(1, (0, 1), 1, 1))
        cluster.send_request(1, 3, HeartbeatRequest(term=2, commit=3, round=1))
        self.assertEqual(cluster[1].core.commit_index, 0)

    def test_append_that_contradicts_a_committed_entry_stops_the_node(self) -> None:
        """The node raises an error and leaves its log unchanged (H-25, J-29)."""
        for request in (append(3, (1, 2), 3), append(3, (0, 1), 3), append(3, (3, 3))):
            cluster = CoreCluster(3, logs={1: [1, 1, 1]})
            cluster.send_request(1, 2, append(2, (1, 4), commit=3))
            self.assertEqual(cluster[1].core.commit_index, 3)
            with self.assertRaisesRegex(InvariantBroken, "committed"):
                cluster.send_request(1, 3, request)
            self.assertEqual(terms(cluster, 1), [1, 1, 1])

    def test_append_after_a_purged_position_is_accepted(self) -> None:
        """Purged entries are committed, so they match the leader's log although they cannot be compared (J-28)."""
        cluster = CoreCluster(3, logs={1: [1, 1, 1, 1]}, max_in_snapshot_log_to_keep=0)
        cluster.send_request(1, 2, append(2, (1, 5), commit=5))
        cluster[1].snapshot(4)
        self.assertEqual(cluster[1].core.purged, LogId(1, 4))
        for prev in ((0, 0), (0, 1), (1, 2), (1, 3), (1, 4)):
            sent = [0, 1, 1, 1, 1, 2][prev[1] :]
            if prev == (0, 0):
                head = (cluster.nodes[2].disk.durable.entries[0],)
                request = AppendRequest(term=2, stream=1, seq=0, prev=LogId(0, 0), entries=head, commit=5)
                self.assertEqual(cluster.send_request(1, 2, request).match, 1)
                continue
            reply = cluster.send_request(1, 2, append(2, prev, *sent, stream=2 + prev[1]))
            self.assertEqual((reply.success, reply.match), (True, 6), prev)
        self.assertEqual(
            (cluster[1].core.purged, cluster[1].core.last, cluster[1].core.commit_index), (LogId(1, 4), LogId(2, 6), 5)
        )

    def test_conflict_hint_skips_whole_terms(self) -> None:
        """The hint is a position in the follower's log at which the two logs may agree (§5.3)."""
        cluster = CoreCluster(3, logs={1: [1, 1, 3, 3, 3]})
        # The log has term 1 at the indexes 2 and 3, and term 3 at 4 to 6.
        self.assertEqual(cluster.send_request(1, 2, append(5, (4, 20))).conflict, LogId(3, 6))
        self.assertEqual(cluster.send_request(1, 2, append(5, (4, 5), stream=1)).conflict, LogId(3, 5))
        self.assertEqual(cluster.send_request(1, 2, append(5, (2, 5), stream=2)).conflict, LogId(1, 3))

    def test_conflict_hint_is_never_before_the_commit_index(self) -> None:
        cluster = CoreCluster(3, logs={1: [2, 2, 2, 2]})
        cluster.send_request(1, 2, append(4, (2, 4), commit=4))
        self.assertEqual(cluster.send_request(1, 2, append(4, (1, 5), stream=1)).conflict, LogId(2, 4))


class AppendOrderTests(TestCase):
    """A follower reorders appends that arrive out of order within the window."""

    def deliver(self, order: tuple[int, ...]) -> None:
        cluster = CoreCluster(3)
        replies: dict[int, AppendReply] = {}
        envelopes = {}
        for seq in order:
            request = append(1, (1 if seq else 0, 1 + 2 * seq), 1, 1, seq=seq, commit=1 + 2 * seq)
            reply = cluster.send_request(1, 2, request)
            if reply is None:
                envelopes[seq] = next(e for e in cluster[1].waiting.values() if e is not None and e.message is request)
            else:
                replies[seq] = reply
        replies.update({seq: cluster.reply_to(envelope) for seq, envelope in envelopes.items()})
        for seq in order:
            self.assertTrue(replies[seq].success, order)
            self.assertEqual((replies[seq].match, replies[seq].seq), (3 + 2 * seq, seq))
        self.assertEqual(cluster[1].waiting, {})
        self.assertEqual(terms(cluster, 1), [1] * 2 * len(order))
        self.assertEqual(cluster[1].core.commit_index, 1 + 2 * max(order))

    @pytest.mark.slow
    def test_appends_in_any_order_succeed_and_give_the_same_log(self) -> None:
        """The follower receives five appends in every possible order, and a full window in reverse order."""
        for order in (*permutations(range(5)), tuple(reversed(range(8)))):
            self.deliver(order)

    def test_held_appends_are_stored_as_soon_as_the_missing_one_arrives(self) -> None:
        self.deliver((3, 2, 1, 0))

    def test_appends_of_a_new_stream_are_reordered_from_its_start(self) -> None:
        """Neither the earlier appends of the old stream nor a late one count towards the new stream."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, append(1, (0, 1), 1))
        self.assertIsNone(cluster.send_request(1, 2, append(1, (1, 3), 1, stream=1, seq=1)))
        cluster.send_request(1, 2, append(1, (1, 2), seq=1))
        self.assertIsNone(cluster.send_request(1, 2, append(1, (1, 4), 1, stream=1, seq=2)))

        cluster.send_request(1, 2, append(1, (1, 2), 1, stream=1, seq=0))
        self.assertEqual(terms(cluster, 1), [1, 1, 1, 1])

    def test_wait_for_a_missing_append_is_not_shortened_by_an_earlier_gap_or_an_early_tick(self) -> None:
        cluster = CoreCluster(3)
        most_of_the_wait = 0.75 * cluster.config.heartbeat_interval
        cluster.send_request(1, 2, append(1, (1, 2), 1, seq=1))
        cluster.send_request(1, 2, append(1, (0, 1), 1, seq=0))
        cluster.sleep(most_of_the_wait)

        cluster.send_request(1, 2, append(1, (1, 4), 1, seq=3))
        cluster.sleep(most_of_the_wait)
        cluster[1].input("tick")
        cluster.send_request(1, 2, append(1, (1, 3), 1, seq=2))
        self.assertEqual(terms(cluster, 1), [1, 1, 1, 1])

    def test_follower_waits_only_once_for_a_missing_append(self) -> None:
        """The missing append had no entries, so the stream goes on without it."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, append(1, (0, 1), 1, seq=1))
        cluster.sleep(2 * cluster.config.heartbeat_interval)
        cluster[1].input("tick")
        cluster.send_request(1, 2, append(1, (1, 2), 1, seq=2))
        self.assertEqual(terms(cluster, 1), [1, 1])

    def test_appends_after_a_missing_one_are_refused_after_a_heartbeat_interval(self) -> None:
        """If an append is lost, the later ones must not wait for it forever."""
        cluster = CoreCluster(3)
        for seq in (0, 2, 3):
            cluster.send_request(1, 2, append(1, (1 if seq else 0, 1 + seq), 1, seq=seq))
        self.assertEqual(len(cluster[1].waiting), 2)
        wake = cluster[1].core.next_wake
        assert wake is not None
        self.assertAlmostEqual(wake, cluster.now + cluster.config.heartbeat_interval)
        cluster.sleep(0.2)
        cluster[1].input("tick")
        self.assertEqual(cluster[1].waiting, {})
        replies = [envelope.message for envelope in cluster.sent(AppendReply)]
        self.assertEqual([(reply.seq, reply.success) for reply in replies], [(2, False), (3, False)])
        # Three entries follow index 2.
        self.assertEqual(cluster.send_request(1, 2, append(1, (1, 2), 1, 1, 1, stream=1)).match, 2 + 3)

    def test_new_stream_releases_appends_held_for_the_old_stream(self) -> None:
        """When the leader starts a new stream, the held appends get their replies at once."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, append(1, (1, 2), 1, seq=3))
        self.assertEqual(len(cluster[1].waiting), 1)
        self.assertTrue(cluster.send_request(1, 2, append(1, (0, 1), 1, stream=1)).success)
        self.assertEqual(cluster[1].waiting, {})

    def test_late_append_of_an_old_stream_gets_a_reply_at_once(self) -> None:
        """The follower does not hold the late append, and still accepts the next append of the new stream."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, append(1, (0, 1), 1, 1, stream=4))
        self.assertEqual(cluster.send_request(1, 2, append(1, (0, 1), 1, stream=3, seq=7)).match, 2)
        self.assertEqual(cluster.send_request(1, 2, append(1, (1, 3), 1, stream=4, seq=1)).match, 4)

    def test_newer_term_refuses_held_appends(self) -> None:
        """The appends of a deposed leader get a reply, but are not executed."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, append(1, (0, 1), 1, seq=0))
        cluster.send_request(1, 2, append(1, (1, 3), 1, seq=2))
        cluster.send_request(1, 3, HeartbeatRequest(term=2, commit=0, round=1))
        self.assertEqual(cluster[1].waiting, {})
        reply = cluster.sent(AppendReply, target=2)[0].message
        self.assertEqual((reply.success, reply.term, reply.seq), (False, 2, 2))

    def test_campaign_discards_held_appends(self) -> None:
        """A node that kept the appends could add the old leader's entries after becoming the leader itself."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster.send_request(1, 2, append(1, (0, 1), 1, seq=1))
        cluster[1].input("campaign")
        cluster[1].sync()
        self.assertEqual(cluster[1].waiting, {})
        cluster.advance(1.0)
        self.assertEqual(cluster[1].log, [])

    def test_follower_holds_a_limited_number_of_out_of_order_appends(self) -> None:
        """A sender that never sends the first append must not fill the follower's memory."""
        cluster = CoreCluster(3, _max_inflight_appends=4)
        for seq in range(1, 40):
            cluster.send_request(1, 2, append(1, (1, 1 + seq), 1, seq=seq))
        self.assertLessEqual(len(cluster[1].waiting), 2 * cluster.config.max_inflight_appends)

    def test_duplicate_of_a_held_append_gets_its_own_reply(self) -> None:
        """Neither copy is left waiting for a reply (H-22)."""
        cluster = CoreCluster(3)
        second = append(1, (1, 2), 1, seq=1)
        cluster.send_request(1, 2, second)
        cluster.send_request(1, 2, second)
        self.assertTrue(cluster.send_request(1, 2, append(1, (0, 1), 1, seq=0)).success)
        cluster.sleep(1.0)
        cluster[1].input("tick")
        cluster[1].sync()
        self.assertEqual((cluster[1].waiting, terms(cluster, 1)[:1]), ({}, [1]))

    def test_reply_repeats_stream_and_sequence_number_of_its_request(self) -> None:
        """The leader needs both numbers, whether the append succeeds, fails or has an older term (J-30, J-25)."""
        cluster = CoreCluster(3)
        self.assertEqual(cluster.send_request(1, 2, append(3, (0, 1), 3, stream=7, seq=0)).stream, 7)
        late = cluster.send_request(1, 2, append(3, (3, 9), 3, stream=8, seq=0))
        self.assertEqual((late.stream, late.seq, late.success), (8, 0, False))
        old = cluster.send_request(1, 2, append(2, (0, 1), stream=9, seq=5))
        self.assertEqual((old.stream, old.seq, old.success, old.term), (9, 5, False, 3))

    def test_held_append_gets_a_reply_when_the_node_stops(self) -> None:
        cluster = CoreCluster(3, logs={1: [1]})
        self.assertIsNone(cluster.send_request(1, 2, append(1, (1, 3), 1, seq=1)))
        (reply,) = cluster[1].input("stop").replies
        self.assertFalse(reply.message.success)

    def test_released_append_that_is_overwritten_at_once_is_neither_kept_nor_committed(self) -> None:
        """No correct leader contradicts itself, but the appends of a non-member must not corrupt the log."""
        cluster = CoreCluster(3)
        held = Envelope(source=9, target=1, message=append(3, (0, 1), 2, 2, 2, seq=1), epoch=0)
        cluster.duplicate(held)  # discards the reply
        cluster.send_request(1, 9, append(3, (2, 2), 3, stream=1, commit=4))
        self.assertEqual((terms(cluster, 1), cluster[1].core.commit_index), ([2, 3], 3))


class WriteCompletionTests(TestCase):
    """The core learns through inputs that its writes are complete (J-13, J-23, J-24)."""

    def test_append_is_not_acknowledged_before_it_is_durable(self) -> None:
        """A crash before the write completes leaves no entry, so there must have been no reply (H-01, H-35)."""
        cluster = CoreCluster(3)
        cluster[1].hold_disk = True
        self.assertIsNone(cluster.send_request(1, 2, append(1, (0, 1), 1), sync=False))
        cluster[1].restart()
        self.assertEqual(cluster[1].core.last, CONFIG)

    def test_heartbeat_reply_waits_for_a_term_write_but_not_for_entry_writes(self) -> None:
        """A slow disk must not delay heartbeats, but a new term must be durable first (S-21, J-34, H-01)."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, HeartbeatRequest(term=1, commit=0, round=1))
        cluster.send_request(1, 2, append(1, (0, 1), 1), sync=False)
        reply = cluster.send_request(1, 2, HeartbeatRequest(term=1, commit=0, round=2), sync=False)
        self.assertEqual((reply.round, reply.last_index), (2, 1))
        self.assertIsNone(cluster.send_request(1, 3, HeartbeatRequest(term=2, commit=0, round=1), sync=False))

    def test_duplicate_append_is_acknowledged_when_the_original_is_durable(self) -> None:
        """An append that adds nothing still waits for the write that it relies on (H-01)."""
        cluster = CoreCluster(3)
        self.assertIsNone(cluster.send_request(1, 2, append(1, (0, 1), 1), sync=False))
        self.assertIsNone(cluster.send_request(1, 2, append(1, (0, 1), 1), sync=False))
        cluster[1].sync()
        self.assertEqual([e.message.match for e in cluster.sent(AppendReply)], [2, 2])

    def test_completed_write_of_an_overwritten_entry_does_not_count_as_durable(self) -> None:
        """An older entry at the same index on disk does not make the new entry durable (J-24)."""
        cluster = CoreCluster(3, logs={1: [1]})
        cluster.send_request(1, 2, append(2, (1, 2), 2, 2), sync=False)
        cluster.send_request(1, 3, append(3, (1, 2), 3, 3), sync=False)
        cluster[1].sync(1)
        self.assertEqual(cluster[1].core.durable, 2)
        self.assertEqual(cluster.sent(AppendReply, target=3), [])
        cluster[1].sync(1)
        # The second write has the entries 3 and 4.
        self.assertEqual((cluster[1].core.durable, len(cluster.sent(AppendReply, target=3))), (4, 1))

    def test_rewritten_entry_is_durable_only_after_its_last_write(self) -> None:
        """An entry is written, overwritten and written again. Its first write does not make it durable (J-24)."""
        cluster = CoreCluster(3, logs={1: [1]})
        cluster.send_request(1, 2, append(2, (1, 2), 2, 2), sync=False)
        cluster.send_request(1, 3, append(3, (1, 2), 3, 3), sync=False)
        cluster.send_request(1, 2, append(4, (1, 2), 2, 2, 4), sync=False)
        for durable in (2, 2, 5):
            cluster[1].sync(1)
            self.assertEqual(cluster[1].core.durable, durable)

    def test_late_completion_of_the_first_write_of_a_rewritten_entry_does_not_make_it_durable(self) -> None:
        """Entry 4 is written, removed by the leader of term 3, and is now being written again (J-23, J-24)."""
        cluster = CoreCluster(3, logs={1: [1]})
        node = cluster[1]
        cluster.send_request(1, 2, append(2, (1, 2), 2, 2), sync=False)
        first = node.disk.pending[0]
        cluster.send_request(1, 3, append(3, (1, 2), 3))
        cluster.send_request(1, 2, append(4, (1, 2), 2))
        cluster.send_request(1, 2, append(4, (2, 3), 2, seq=1), sync=False)

        node.input("persisted", first.seq, first.last)
        self.assertEqual(node.core.durable, 3)

    def test_write_from_before_a_snapshot_install_does_not_count_as_durable(self) -> None:
        """The snapshot replaces the log, so earlier writes say nothing about the new log (J-24)."""
        cluster = CoreCluster(2, max_in_snapshot_log_to_keep=0)
        cluster.elect(1).write(*(b"%d" % n for n in range(10)), seconds=0.5)
        cluster.add_blank(3)
        cluster.send_request(3, 1, append(1, (0, 0), 0, 0, 0), sync=False)
        point = cluster[1].snapshot()
        verdict, _ = cluster[3].core.snapshot_offered(1, 1, point.last, cluster.now)
        self.assertEqual(verdict, "accept")
        cluster[3].disk.publish(point, cluster[1].machine, installed=True)
        cluster[3].input("install", point)
        cluster[3].sync(1)
        self.assertLess(cluster[3].core.durable, point.last.index)
        cluster[3].sync(1)
        self.assertEqual(cluster[3].core.durable, point.last.index)

    def test_completion_of_a_write_makes_all_earlier_writes_durable(self) -> None:
        """Late completions of earlier writes change nothing. The completion of an unissued write is an error (J-23)."""
        cluster = CoreCluster(3)
        for index in range(1, 5):
            cluster.send_request(1, 2, append(1, (1 if index > 1 else 0, index), 1, seq=index - 1), sync=False)
        writes = list(cluster[1].disk.pending)
        cluster[1].sync(3)
        # The three completed writes have the entries 2 to 4.
        self.assertEqual((cluster[1].core.durable, len(cluster.sent(AppendReply))), (4, 3))
        for write in writes[:3]:
            cluster[1].input("persisted", write.seq, write.last)
        self.assertEqual(cluster[1].core.durable, 4)
        with self.assertRaisesRegex(InvariantBroken, "before it was issued"):
            cluster[1].input("persisted", writes[-1].seq + 1, writes[-1].last)

    def test_write_that_completes_after_the_leader_is_deposed_commits_nothing(self) -> None:
        """The entry of that write has been overwritten by the new leader (J-13)."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = True
        cluster[1].propose(b"lost")
        cluster.wire.clear()
        cluster.send_request(1, 2, append(2, (1, 2), 2), sync=False)
        self.assertEqual(terms(cluster, 1), [1, 2])
        cluster[1].sync()
        self.assertEqual((cluster[1].core.commit_index, cluster[1].core.durable), (2, 3))

    def test_follower_catches_up_after_a_crash_in_the_middle_of_a_batch(self) -> None:
        """A prefix of the batch survives the crash, and the leader sends the rest (H-35)."""
        cluster = CoreCluster(3, leader=1)
        cluster[3].hold_disk = True
        cluster[1].write(b"a", b"b", b"c")
        write = cluster[3].disk.pending[0]
        cluster[3].disk.durable.entries += write.write.entries[:1]
        cluster[3].crash()
        cluster[3].hold_disk = False
        cluster[3].start()
        cluster.advance(1.0)
        self.assertEqual(cluster[3].commands, [b"a", b"b", b"c"])

    def test_completion_of_a_write_that_a_later_one_has_covered_is_ignored(self) -> None:
        cluster = CoreCluster(3)
        node = cluster[1]
        cluster.send_request(1, 2, append(1, (0, 1), 1), sync=False)
        cluster.send_request(1, 2, append(1, (1, 2), 1, seq=1), sync=False)
        first = node.disk.pending[0]
        node.sync()
        self.assertEqual(node.input("persisted", first.seq, first.last), Effects())
