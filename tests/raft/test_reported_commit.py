"""A follower follows the commit index in the leader's reply to forwarded proposals (H-24)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_scripts import elected_cluster
from zlayer_consensus.raft import AppendRequest, Entry, EntryKind


class ReportedCommitTests(TestCase):
    def test_follower_commits_up_to_index_reported_by_current_leader(self) -> None:
        cluster, leader = elected_cluster()
        leader.write(b"x")
        self.assertEqual(cluster[2].commands, [])
        cluster[2].input("reported_commit", 1, leader.core.term, leader.core.commit_index)
        self.assertEqual(cluster[2].commands, [b"x"])

    def test_follower_commits_entry_that_arrives_after_its_commit_was_reported(self) -> None:
        cluster, leader = elected_cluster()
        leader.propose(b"x")
        cluster[2].input("reported_commit", 1, leader.core.term, leader.core.last.index)
        self.assertEqual(cluster[2].commands, [])
        cluster.settle()
        self.assertEqual((cluster[2].commands, cluster[3].commands), ([b"x"], []))

    def test_follower_ignores_commit_reported_by_another_node_or_in_another_term(self) -> None:
        cluster, leader = elected_cluster()
        leader.write(b"x")
        term = leader.core.term
        for sender, its_term in ((3, term), (1, term - 1), (1, term + 1)):
            cluster[2].input("reported_commit", sender, its_term, leader.core.commit_index)
        self.assertEqual(cluster[2].commands, [])

    def test_reported_commit_does_not_commit_an_entry_of_another_term(self) -> None:
        """The former leader still has its own uncommitted entry at the index that the new leader reports."""
        cluster, former = elected_cluster()
        cluster.isolate(1)
        former.write(b"lost", b"lost", b"lost")
        before = former.core.commit_index
        cluster.advance(10.0)
        leader = cluster.leader()
        cluster.loses = lambda envelope: envelope.target == 1 and isinstance(envelope.message, AppendRequest)
        cluster.heal()
        leader.write(b"x", seconds=1.0)
        self.assertEqual(former.core.leader_id, leader.id)
        self.assertGreaterEqual(former.core.last.index, leader.core.commit_index)
        former.input("reported_commit", leader.id, leader.core.term, leader.core.commit_index)
        self.assertEqual(former.core.commit_index, before)

    def test_commit_reported_by_a_former_leader_does_not_commit_the_entries_of_the_next(self) -> None:
        """The report may have been false, if it came from a non-member that claimed to lead."""
        cluster, leader = elected_cluster()
        follower = cluster[3]
        last = follower.core.last
        follower.input("reported_commit", 1, leader.core.term, last.index + 1)

        entry = Entry.make(last.index + 1, last.term + 1, EntryKind.COMMAND, b"x")
        reply = cluster.send_request(3, 2, AppendRequest(entry.term, 0, 0, last, (entry,), commit=last.index))
        self.assertEqual((reply.success, follower.commands), (True, []))
