"""A node may crash between any two effects without losing anything that it has promised (H-01, H-35, H-66, J-01).

The cluster compares every vote and acknowledgement that is sent with the durable writes. These tests restart a node at
every point of a script, with any number of its unfinished writes on disk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, member
from tests.kits.raft.core_scripts import numbers, voters
from zlayer_consensus.raft import AddLearner, HardState, LogId, LogWrite, Role, VoteRequest


class CrashingCluster(CoreCluster):
    """A cluster with slow disks, in which one node crashes once.

    :param at: the number of the event before which the node crashes.
    :param victim: the node that crashes, and restarts at once.
    :param kept: how many of its unfinished writes are on disk by then (-1 for all).
    """

    def __init__(self, size: int, at: int, victim: int, kept: int, **settings: Any) -> None:
        super().__init__(size, **settings)
        self.events = 0
        self._at, self._victim, self._kept = at, victim, kept

    def _do_one(self) -> bool:
        self.events += 1
        if self.events == self._at:
            node = self[self._victim]
            node.disk.flush(None if self._kept < 0 else self._kept)
            node.restart()
        if self.wire and self.events % 3:
            self.deliver(self.wire[0])
            return True
        for node in self.nodes.values():
            if node.up and node.disk.pending:
                node.sync(1)
                return True
        return super()._do_one()

    def has_leader(self) -> bool:
        """Return whether any node is a leader."""
        return any(node.role is Role.LEADER for node in self.nodes.values())


def short_script(cluster: CrashingCluster) -> None:
    """Elect a leader, propose commands, and elect another leader."""
    cluster.advance(2.5)
    for number in numbers(3):
        if cluster.has_leader():
            cluster.leader().propose(number)
        cluster.advance(0.05)
    cluster.isolate(1)
    cluster.advance(4.0)
    if cluster.has_leader():
        cluster.leader().propose(b"x")
    cluster.settle()
    cluster.heal()


def long_script(cluster: CrashingCluster) -> None:
    """Take snapshots, let a follower lag, add a voter, remove a voter, and transfer leadership."""
    cluster.advance(2.5)
    cluster.isolate(3)
    for number in numbers(12):
        if cluster.has_leader():
            cluster.leader().propose(number)
        cluster.advance(0.05)
    for node in cluster.nodes.values():
        have = node.core.snapshot.last.index if node.core.snapshot else 0
        if have < len(node.machine) <= node.core.durable:
            node.snapshot()
    cluster.heal()
    cluster.advance(2.0)
    for change in (AddLearner(member(4)), voters(1, 2, 3, 4), voters(2, 3, 4)):
        if cluster.has_leader():
            cluster.leader().change("change", change)
        cluster.advance(1.0)
    if cluster.has_leader():
        cluster.leader().input("transfer", "t", None)
    cluster.advance(1.0)


class CrashTests(TestCase):
    def play(self, script: Callable[[CrashingCluster], None], at: int, victim: int, kept: int) -> int:
        # Heartbeats are rare, because a crash between two of them shows nothing new.
        cluster = CrashingCluster(3, at, victim, kept, max_in_snapshot_log_to_keep=1, heartbeat_interval_ms=500)
        if script is long_script:
            cluster.add_blank(4)
        script(cluster)
        events = cluster.events
        self.wait_for_leader(cluster)
        where = (script.__name__, at, victim, kept)
        leader = cluster.leader()
        self.assertTrue(leader.core.leads, where)
        self.assertFalse(leader.core.membership.joint, where)
        leader.propose(b"end")
        cluster.advance(1.0)
        for node_id in leader.core.membership.members:
            self.assertEqual(cluster[node_id].commands, leader.commands, where)
        self.assertEqual(leader.commands[-1], b"end", where)
        return events

    def wait_for_leader(self, cluster: CrashingCluster) -> None:
        """Advance the clock until all members follow one leader, for at most 12 seconds."""
        for _ in range(6):
            cluster.advance(2.0)
            leaders = [node for node in cluster.nodes.values() if node.role is Role.LEADER]
            members = [cluster[node_id] for leader in leaders for node_id in leader.core.membership.members]
            if leaders and len({(node.core.term, node.core.commit_index) for node in members}) == 1:
                return

    @pytest.mark.slow
    def test_cluster_recovers_from_a_crash_at_any_point_of_an_election_or_write(self) -> None:
        """Each node crashes in turn, with none, one or all of its pending writes on disk (H-01, J-01)."""
        events = self.play(short_script, 0, 1, 0)
        self.assertGreater(events, 60, "the script is too short to show much")
        for at in range(1, events + 1):
            for victim in (1, 2, 3):
                self.play(short_script, at, victim, (0, 1, -1)[(at + victim) % 3])

    @pytest.mark.slow
    def test_cluster_recovers_from_crashes_during_snapshots_and_membership_changes(self) -> None:
        """A node crashes before every fifth event of the script, which also transfers leadership (H-35, H-43, H-66)."""
        events = self.play(long_script, 0, 1, 0)
        self.assertGreater(events, 300, "the script is too short to show much")
        for at in range(1, events + 1, 5):
            self.play(long_script, at, 1 + at % 4, at % 3 - 1)


class InvariantCheckTests(TestCase):
    """The checks of ``CoreCluster`` detect the violations that they are meant to detect."""

    def test_invariant_check_detects_a_vote_sent_before_it_is_durable(self) -> None:
        cluster = CoreCluster(3)
        cluster[1].hold_disk = True
        cluster[1].waiting[1] = None
        cluster._tokens = 1
        cluster[1].input("request", 1, 2, VoteRequest(term=1, last=LogId(0, 1), campaign=1))
        write = cluster[1].disk.pending.pop()
        with self.assertRaisesRegex(AssertionError, "may forget"):
            cluster[1].input("persisted", write.seq, write.last)

    def test_invariant_check_detects_a_second_vote_on_disk(self) -> None:
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, VoteRequest(term=1, last=LogId(0, 1), campaign=1))
        image = cluster[1].disk.durable
        with self.assertRaisesRegex(AssertionError, "second vote"):
            image.apply(LogWrite(hard_state=HardState(term=1, voted_for=3)))

    def test_invariant_check_detects_two_leaders_in_one_term(self) -> None:
        """Every test of the core relies on this check, which runs after each step (J-05)."""
        cluster = CoreCluster(3, leader=1)
        cluster.leaders[1] = 2
        with self.assertRaisesRegex(AssertionError, "both led in term 1"):
            cluster[1].input("heartbeat")

    def test_invariant_check_detects_a_commit_without_a_quorum(self) -> None:
        cluster = CoreCluster(3, leader=1)
        for node_id in (2, 3):
            cluster[node_id].disk.durable.entries.clear()
        cluster[1].hold_apply = True
        cluster[1].commit += 1
        with self.assertRaises(AssertionError):
            cluster.check(cluster[1])
