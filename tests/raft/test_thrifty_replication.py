"""While a majority replies quickly, the leader sends fewer messages to the other peers, which it is said to spare."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, Node
from tests.kits.raft.core_scripts import elected_cluster
from zlayer_consensus.raft import AppendRequest, HeartbeatRequest, Role

FALLBACK_DELAY = 0.0051
"""Slightly more than the time after which the leader sends to all peers."""
BEFORE_SPARING = 8
"""How many writes of a burst go to all peers."""
SPARED_MS, SPARED_ENTRIES, SPARED_BYTES = 25, 256, 64 << 10
"""A spared peer gets an append after this time, or once so many entries or bytes wait for it."""
BURST = 20
"""How many commands :func:`with_node_3_spared` writes."""


def greatest_lags(leader: Node, count: int, *, every: float = 0.001, size: int = 1) -> dict[int, int]:
    """Write commands, one each millisecond by default; return the greatest lag in entries, by the peer's id."""
    lags = dict.fromkeys(leader.core.progress(), 0)
    for _ in range(count):
        leader.write(bytes(size))
        assert leader.core.commit_index == leader.core.last.index, "a commit had to wait"
        lags = {peer: max(lags[peer], p.lag) for peer, p in leader.core.progress().items()}
        leader.cluster.advance(every)
    return lags


def lag_of(peer: int, leader: Node, *, writes: int, **options: Any) -> int:
    """Write commands, and return the greatest lag that one peer has had meanwhile, in entries."""
    return greatest_lags(leader, writes, **options)[peer]


def read(node: Node, count: int) -> None:
    """Read once in each millisecond."""
    for _ in range(count):
        node.input("read", token := object())
        node.cluster.settle()
        assert node.reads[token] <= len(node.machine), "a read had to wait"
        node.cluster.advance(0.001)


def over_slow_links(cluster: CoreCluster, start: Callable[[], object]) -> None:
    """Call ``start`` every 4 ms, and deliver each message only after the next call."""
    for _ in range(20):
        in_flight = list(cluster.wire)
        start()
        cluster.deliver(*in_flight)
        cluster.sync()
        cluster.sleep(0.004)
        cluster[1].input("tick")


def with_node_3_spared(**settings: Any) -> tuple[CoreCluster, Node]:
    """Return a cluster whose leader holds entries back from node 3."""
    cluster, leader = elected_cluster(3, **settings)
    assert greatest_lags(leader, BURST) == {2: 0, 3: BURST - BEFORE_SPARING}
    return cluster, leader


class DeferredAppendTests(TestCase):
    """A busy leader sends each entry to a majority at once, and defers it for the other peers."""

    def test_busy_leader_sends_each_entry_immediately_only_to_a_majority(self) -> None:
        for size in (2, 3, 4, 5):
            with self.subTest(size=size):
                _, leader = elected_cluster(size)
                without_lag = [peer for peer, lag in greatest_lags(leader, 100).items() if lag == 0]
                self.assertEqual(len(without_lag), size // 2)

    def test_peers_outside_the_majority_get_entries_in_batches_every_25_ms(self) -> None:
        cluster, leader = with_node_3_spared()
        cluster.delivered.clear()
        self.assertLessEqual(lag_of(3, leader, writes=100), SPARED_MS)
        self.assertEqual(cluster.delivered[AppendRequest], 100 + 100 // SPARED_MS)  # to node 2, and to node 3

    def test_all_peers_get_each_entry_at_once_if_writes_are_infrequent(self) -> None:
        _, leader = elected_cluster(3)
        self.assertEqual(greatest_lags(leader, 30, every=FALLBACK_DELAY), {2: 0, 3: 0})

    def test_all_peers_get_each_entry_at_once_if_commits_are_frequent_but_slow(self) -> None:
        cluster, leader = elected_cluster(3, max_payload_entries=10)

        sizes = iter([10] * 15 + [1] * 5)  # full appends are sent at once, so commits are 4 ms apart

        def start() -> None:
            leader.propose(*[b"a"] * next(sizes))
            self.assertEqual(len(cluster.sent(AppendRequest, target=3)), len(cluster.sent(AppendRequest, target=2)))

        over_slow_links(cluster, start)

    def test_deferred_entries_are_sent_before_they_are_purged(self) -> None:
        cluster, leader = with_node_3_spared(max_in_snapshot_log_to_keep=0)
        leader.snapshot()
        cluster.advance(FALLBACK_DELAY)
        self.assertEqual((cluster[3].commands, cluster[3].disk.snapshot), (leader.commands, None))

    @pytest.mark.slow
    def test_leader_defers_fewer_entries_the_larger_they_are(self) -> None:
        """The entries that are deferred for a peer are limited both in number and in total size."""
        for size, lag in ((1, SPARED_ENTRIES - 1), (20_000, SPARED_BYTES // 20_000), (100_000, 0)):
            with self.subTest(size=size):
                _, leader = elected_cluster(3)
                self.assertEqual(lag_of(3, leader, writes=300, every=0, size=size), lag)

    def test_deferred_entries_are_sent_soon_after_the_last_write(self) -> None:
        cluster, leader = with_node_3_spared()
        cluster.advance(FALLBACK_DELAY)
        self.assertEqual(cluster[3].commands, leader.commands)

    def test_deferred_entries_are_sent_when_a_disk_of_the_majority_stalls(self) -> None:
        for stalled in (1, 2):
            with self.subTest(stalled=stalled):
                cluster, leader = with_node_3_spared()
                cluster[stalled].hold_disk = True
                leader.write(b"next")
                self.assertNotIn(b"next", leader.commands)
                cluster.advance(FALLBACK_DELAY)
                self.assertIn(b"next", leader.commands)
                self.assertEqual(lag_of(3, leader, writes=30), 0)

    def test_leader_waits_four_round_trips_for_a_stalled_majority_but_25_ms_at_most(self) -> None:
        for round_trip, wait in ((0.003, 0.012), (0.015, 0.025)):
            with self.subTest(round_trip=round_trip):
                cluster, leader = elected_cluster(3)
                for _ in range(12):
                    leader.propose(b"a")
                    cluster.sleep(round_trip)
                    cluster.settle()
                cluster[2].hold_disk = True
                leader.write(b"next")
                cluster.advance(wait - 0.001)
                self.assertNotIn(b"next", leader.commands)
                cluster.advance(0.002)
                self.assertIn(b"next", leader.commands)

    def test_follower_that_serves_reads_gets_each_entry_at_once(self) -> None:
        cluster, leader = with_node_3_spared()
        read(cluster[3], 1)
        # A follower counts as serving clients for one heartbeat interval, which is 200 writes long.
        self.assertEqual(lag_of(3, leader, writes=100), 0)
        self.assertGreater(lag_of(3, leader, writes=200), 0, "its clients have stopped reading")

    def test_spared_peer_that_lacks_no_entry_learns_the_commit_index_after_a_restart(self) -> None:
        """It needs an append without entries to verify its log, so there is nothing to defer."""
        cluster, leader = elected_cluster(3)
        greatest_lags(leader, BEFORE_SPARING)
        cluster[3].restart()
        leader.input("heartbeat")
        cluster.advance(0.5)
        self.assertEqual(cluster[3].commands, leader.commands)

    def test_lazy_read_of_a_follower_does_not_end_the_deferral_of_its_entries(self) -> None:
        cluster, leader = with_node_3_spared()
        cluster[3].input("read", "r", lazy=True)
        cluster.settle()
        self.assertGreater(lag_of(3, leader, writes=3), 0)

    def test_follower_that_forwards_proposals_gets_each_entry_at_once(self) -> None:
        cluster, leader = with_node_3_spared()
        leader.core.forwarded(3, cluster.now)
        self.assertEqual(lag_of(3, leader, writes=100), 0)
        self.assertGreater(lag_of(3, leader, writes=200), 0, "its clients have stopped writing")

    def test_learner_gets_each_entry_at_once(self) -> None:
        learner = 4
        _, leader = elected_cluster(3, learner)
        self.assertEqual(lag_of(learner, leader, writes=30), 0)

    def test_leadership_can_be_transferred_to_a_peer_with_deferred_entries(self) -> None:
        cluster, leader = with_node_3_spared()
        leader.input("transfer", "t", 3)
        cluster.advance(FALLBACK_DELAY)
        self.assertIs(cluster[3].role, Role.LEADER)

    def test_deferred_entries_reach_all_peers_within_an_election_timeout_of_a_leader_crash(self) -> None:
        cluster, leader = with_node_3_spared()
        leader.crash()
        cluster.advance(cluster.config.election_timeout_max)
        self.assertEqual([len(cluster[2].commands), len(cluster[3].commands)], [BURST, BURST])

    def test_entries_are_not_deferred_if_they_are_many_or_large(self) -> None:
        batches = {
            "many": [b"a"] * SPARED_ENTRIES,
            "one large": [bytes(SPARED_BYTES)],
            "large together": [bytes(SPARED_BYTES // 2)] * 3,
        }
        for name, batch in batches.items():
            with self.subTest(name):
                _, leader = elected_cluster(3)
                greatest_lags(leader, BEFORE_SPARING)
                leader.write(*batch)
                self.assertEqual(leader.core.progress()[3].lag, 0)

    def test_entries_that_were_deferred_for_two_peers_are_read_from_the_store_for_both(self) -> None:
        cluster, leader = elected_cluster(5, _log_cache_bytes=0)
        greatest_lags(leader, BURST)
        cluster.advance(0.5)
        self.assertEqual([len(node.commands) for node in cluster.nodes.values()], [BURST] * 5)


class ReadConfirmationTests(TestCase):
    """A busy leader asks only a majority to confirm each read."""

    def test_busy_leader_asks_only_a_majority_to_confirm_each_read(self) -> None:
        for size in (2, 3, 4, 5):
            with self.subTest(size=size):
                cluster, leader = elected_cluster(size)
                read(leader, 10)
                cluster.delivered.clear()
                read(leader, 20)
                self.assertEqual(cluster.delivered[HeartbeatRequest], 20 * (size // 2))

    def test_read_is_confirmed_by_another_peer_if_the_usual_one_is_silent(self) -> None:
        cluster, leader = elected_cluster(3)
        read(leader, 10)
        cluster.isolate(2)
        leader.input("read", "r")
        cluster.settle()
        self.assertNotIn("r", leader.reads)
        cluster.advance(FALLBACK_DELAY)
        self.assertIn("r", leader.reads)
        read(leader, 20)

    def test_leader_is_idle_and_asks_all_peers_again_after_the_last_of_many_reads(self) -> None:
        cluster, leader = elected_cluster(3)
        read(leader, 10)
        cluster.sleep(FALLBACK_DELAY)
        leader.input("tick")
        self.assertGreater(leader.core.next_wake or 0, cluster.now)

        cluster.settle()
        leader.input("read", "r")
        self.assertEqual({each.target for each in cluster.sent(HeartbeatRequest)}, {2, 3})

    def test_all_peers_confirm_each_read_if_confirmations_are_frequent_but_slow(self) -> None:
        cluster, leader = elected_cluster(3)

        def start() -> None:
            leader.input("read", object())
            self.assertEqual(
                len(cluster.sent(HeartbeatRequest, target=3)), len(cluster.sent(HeartbeatRequest, target=2))
            )

        over_slow_links(cluster, start)

    @pytest.mark.slow
    def test_peer_that_confirms_no_reads_still_gets_regular_heartbeats(self) -> None:
        """Node 3 is not needed for the reads, but would campaign if it got no heartbeats."""
        cluster, leader = elected_cluster(3)
        cluster[3].changes.clear()
        read(leader, 3500)  # for 3.5 s, which is longer than any election timeout
        self.assertEqual(cluster[3].changes, [])

    def test_peer_that_confirms_no_reads_learns_of_a_commit_with_the_next_read(self) -> None:
        cluster, leader = elected_cluster(3)
        read(leader, 10)
        leader.write(b"a")
        read(leader, 1)
        self.assertEqual(cluster[3].commands, [b"a"])

    def test_peer_with_deferred_entries_gets_few_heartbeats_while_reads_and_writes_alternate(self) -> None:
        cluster, leader = elected_cluster(3)

        def alternate() -> None:
            for _ in range(BURST):
                leader.write(b"a")
                read(leader, 1)

        alternate()
        cluster.delivered.clear()
        alternate()
        to_spared_peer = cluster.delivered[HeartbeatRequest] - BURST
        self.assertLess(to_spared_peer, BURST // 4)
