"""Membership changes that fail halfway (§6, H-40, H-41, H-43, J-62, J-63, J-67, J-70)."""

from __future__ import annotations

from itertools import combinations
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, member
from tests.kits.raft.core_scripts import elected_cluster, voters
from zlayer_consensus.raft import (
    AddLearner,
    AppendRequest,
    Entry,
    EntryKind,
    LogId,
    Membership,
    MembershipChange,
    Role,
    VoteRequest,
)


class RollbackTests(TestCase):
    """An uncommitted configuration is rolled back when its entry is truncated (H-41, J-62, J-63)."""

    def config(self, term: int, index: int, membership: Membership) -> Entry:
        return Entry.make(index, term, EntryKind.CONFIG, membership.encode())

    def test_truncation_restores_the_previous_configuration(self) -> None:
        """An isolated leader's change is overwritten by the next leader (H-41)."""
        cluster, leader = elected_cluster(3, 4)
        before = leader.core.membership
        cluster.isolate(1)
        leader.change("lost", voters(1, 2))
        self.assertEqual(leader.core.membership.outgoing, {1, 2, 3})
        cluster.elect(2)
        cluster.heal()
        cluster.advance(6.0)
        self.assertEqual(leader.core.membership, before)
        self.assertTrue(all(node.core.membership == before for node in cluster.nodes.values()))

    def test_truncation_rolls_back_each_truncated_configuration(self) -> None:
        """The node goes back to the last configuration that is still in its log (J-63)."""
        cluster = CoreCluster(3, logs={1: [1]})
        base = cluster.membership
        one = base.after(AddLearner(member(4)))
        two = one.after(AddLearner(member(5)))
        entries = (self.config(2, 3, one), Entry.make(4, 2, EntryKind.NOOP), self.config(2, 5, two))
        cluster.send_request(
            1, 2, AppendRequest(term=2, stream=0, seq=0, prev=LogId(1, 2), entries=entries[:1], commit=0)
        )
        cluster.send_request(
            1, 2, AppendRequest(term=2, stream=0, seq=1, prev=LogId(2, 3), entries=entries[1:], commit=0)
        )
        self.assertEqual(cluster[1].core.membership, two)
        cluster.send_request(
            1,
            3,
            AppendRequest(
                term=3, stream=0, seq=0, prev=LogId(2, 3), entries=(Entry.make(4, 3, EntryKind.NOOP),), commit=0
            ),
        )
        self.assertEqual(cluster[1].core.membership, one)
        cluster.send_request(
            1,
            3,
            AppendRequest(
                term=3, stream=1, seq=0, prev=LogId(1, 2), entries=(Entry.make(3, 3, EntryKind.NOOP),), commit=0
            ),
        )
        self.assertEqual(cluster[1].core.membership, base)
        cluster[1].restart()
        self.assertEqual(cluster[1].core.membership, base)

    def test_truncation_restores_the_configuration_from_the_snapshot(self) -> None:
        """The entry of the last committed configuration has been purged, so only the snapshot has it (J-62)."""
        cluster, leader = elected_cluster(3, 4, max_in_snapshot_log_to_keep=0)
        before = leader.core.membership
        leader.write(b"a", seconds=0.5)
        for node in cluster.nodes.values():
            node.snapshot()
        self.assertGreater(leader.core.purged.index, 3)
        cluster.isolate(1)
        leader.change("lost", voters(1, 2))
        leader.sync()
        for restart in (False, True):
            if restart:
                leader.restart()
            self.assertEqual(leader.core.membership.outgoing, {1, 2, 3})
        cluster.elect(2)
        cluster.heal()
        cluster.advance(6.0)
        self.assertEqual(leader.core.membership, before)


class InterruptedChangeTests(TestCase):
    """The leader fails in the middle of a change (H-43, J-67)."""

    def test_election_in_a_joint_configuration_needs_both_majorities(self) -> None:
        """Neither the old voters nor the new ones can elect a leader alone (H-43)."""
        cluster, leader = elected_cluster(3, 4, 5)
        leader.change("change", voters(1, 4, 5))
        cluster.deliver(*cluster.sent(AppendRequest))
        for node_id in (2, 3, 4, 5):
            cluster[node_id].sync()
        leader.crash()
        cluster.wire.clear()
        for group in ((2, 3), (4, 5), (2, 3, 4), (3, 4, 5)):
            cluster.cut(group)
            cluster.advance(10.0)
            led_by = {node.id for node in cluster.nodes.values() if node.up and node.role is Role.LEADER}
            joint = len({2, 3} & set(group)) == 2 and len({4, 5} & set(group)) == 2
            self.assertEqual(bool(led_by), joint, group)
        cluster.heal()
        cluster.advance(10.0)
        self.assertEqual(cluster.leader().core.committed_membership.voters, {1, 4, 5})

    def test_new_leader_leaves_a_joint_configuration_that_it_knew_to_be_committed(self) -> None:
        """The former leader has committed it, but its final configuration has reached nobody (H-43)."""
        cluster, leader = elected_cluster(3, 4)
        leader.change("change", voters(1, 2, 3, 4))
        joint = leader.core.last.index
        cluster.loses = lambda each: isinstance(each.message, AppendRequest) and each.message.prev.index >= joint
        cluster.advance(0.5)
        self.assertTrue(cluster[2].core.committed_membership.joint)

        leader.crash()
        cluster.loses = lambda _: False
        self.assertFalse(cluster.elect(2).core.committed_membership.joint)

    @pytest.mark.slow
    def test_joint_configuration_is_left_only_after_it_is_committed(self) -> None:
        """A leader that starts with an uncommitted joint configuration commits it before it leaves it (J-67)."""
        cluster, leader = elected_cluster(3, 4)
        cluster.cut({1, 2}, {3}, {4})
        leader.change("change", voters(1, 2, 4))
        joint = leader.core.last.index
        cluster.settle()
        self.assertEqual(leader.core.last.index, joint + 1, "one of the new voters is enough with the leader")
        cluster, leader = elected_cluster(3, 4, 5)
        cluster.cut({1, 2}, {3}, {4}, {5})
        leader.change("change", voters(1, 4, 5))
        joint = leader.core.last.index
        cluster.settle()
        leader.restart()
        cluster.cut({1, 2, 3}, {4}, {5})
        cluster.advance(15.0)
        self.assertTrue(all(node.core.membership.joint for node in (leader, cluster[2])))
        self.assertLess(leader.core.commit_index, joint)
        cluster.heal()
        cluster.advance(10.0)
        self.assertEqual(cluster.leader().core.committed_membership.voters, {1, 4, 5})

    def test_leaving_voter_campaigns_until_its_removal_is_committed(self) -> None:
        """Node 2 needs the vote of node 1, whose log is longer, so only node 1 can be elected (dissertation §4.2.2)."""
        cluster, leader = elected_cluster(2)
        leader.change("change", voters(2))
        final = leader.core.last.index + 1
        cluster.loses = lambda e: isinstance(e.message, AppendRequest) and e.message.prev.index + 1 >= final
        cluster.settle()
        self.assertEqual((leader.core.membership.all_voters, cluster[2].core.membership.all_voters), ({2}, {1, 2}))
        leader.restart()
        cluster.loses = lambda _: False
        cluster.advance(15.0)
        self.assertEqual((cluster.leader().id, cluster[2].core.committed_membership.all_voters), (2, {2}))

    def test_commit_of_an_earlier_entry_neither_ends_a_joint_configuration_nor_completes_a_change(self) -> None:
        """Only the command before the configuration reaches the followers (J-67)."""
        for change in (voters(1, 2), AddLearner(member(4))):
            with self.subTest(change=change):
                cluster, leader = elected_cluster(3)
                leader.propose(b"a")
                leader.change("change", change)
                configuration = leader.core.last
                for peer in (2, 3):
                    cluster.drop(cluster.sent(AppendRequest, 1, peer)[-1])
                cluster.settle()
                self.assertEqual(leader.commands, [b"a"])
                self.assertEqual((leader.core.last, leader.done), (configuration, {}))


class CampaignWithOldConfigurationTests(TestCase):
    @pytest.mark.slow
    def test_node_with_an_outdated_configuration_never_becomes_a_second_leader(self) -> None:
        """Node 3 misses the addition of voters 4 and 5. In any later partition, only a majority has a leader (J-70)."""
        steps: tuple[MembershipChange, ...] = (
            AddLearner(member(4)),
            AddLearner(member(5)),
            voters(1, 2, 3, 4, 5),
        )
        for size in range(1, 5):
            for side in combinations((1, 2, 3, 4, 5), size):
                cluster, leader = elected_cluster(3)
                cluster.add_blank(4)
                cluster.add_blank(5)
                cluster.isolate(3)
                for step, change in enumerate(steps):
                    leader.change(step, change)
                    cluster.advance(0.5)
                self.assertIn(2, leader.done)
                self.assertEqual(cluster[3].core.membership.voters, {1, 2, 3})
                self.assertNotIn(4, cluster[3].core.membership.members)
                cluster.cut(side, {1, 2, 3, 4, 5} - set(side))
                cluster.advance(3.3)  # longer than any election timeout
                cluster[3].input("campaign")
                cluster.advance(12.0)
                leading = [node for node in cluster.nodes.values() if node.role is Role.LEADER]
                self.assertEqual(len(leading), 1, side)
                majority = set(side) if len(side) > 2 else {1, 2, 3, 4, 5} - set(side)
                self.assertIn(leading[0].id, majority)
                cluster.heal()
                cluster.advance(8.0)
                self.assertEqual(cluster[3].core.committed_membership.voters, {1, 2, 3, 4, 5})

    def test_learner_votes_before_it_learns_of_its_promotion(self) -> None:
        """A candidate may need the vote of a new voter whose own log still says that it is a learner (H-13)."""
        cluster, leader = elected_cluster(1, 2, 3)
        leader.change("change", voters(1, 2, 3))
        cluster.deliver(*cluster.sent(AppendRequest, target=2))
        cluster.sync()
        leader.crash()
        cluster.wire.clear()
        self.assertEqual((cluster[2].role, cluster[3].role), (Role.FOLLOWER, Role.LEARNER))
        reply = cluster.send_request(3, 2, VoteRequest(term=9, last=LogId(9, 99), campaign=1, transfer=True))
        self.assertTrue(reply.granted)
