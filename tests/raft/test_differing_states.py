"""A member whose state differs from the majority's does not lead, and no leader chooses it as its successor."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import member
from tests.kits.raft.core_scripts import UNTIL_CONSIDERED_DOWN, elected_cluster, numbers, voters
from zlayer_consensus.raft import AddLearner, Role, SteppedDown


class PreferenceTests(TestCase):
    """Node 2 differs. Otherwise it would be the target, because it has the lower id."""

    def setUp(self) -> None:
        self.cluster, self.leader = elected_cluster(3)
        self.leader.core.states_differ(frozenset({2}))

    def target(self) -> int | None:
        self.leader.input("transfer", "t", None)
        return self.leader.core.transferring

    def test_transfer_prefers_another_voter_even_if_that_lacks_some_entries(self) -> None:
        self.cluster.cut({1, 2}, {3})
        self.leader.write(*numbers(5))
        self.assertEqual(self.target(), 3)

    def test_higher_rank_does_not_make_it_the_target(self) -> None:
        self.leader.core.rank_voters({1: 1, 2: 2, 3: 1})
        self.assertEqual(self.target(), 3)

    def test_there_is_no_target_if_no_other_voter_responds(self) -> None:
        self.cluster[3].crash()
        self.cluster.advance(UNTIL_CONSIDERED_DOWN)
        self.assertIsNone(self.target())
        self.assertIn("has the state of the majority", str(self.leader.refused["t"]))

    def test_leader_with_a_full_disk_stays_if_no_other_voter_has_space(self) -> None:
        self.cluster[3].input("space", True)
        self.cluster.advance(1)
        self.leader.input("space", True)
        self.assertIsNone(self.leader.core.transferring)

    def test_transfer_that_names_it_succeeds_unless_it_stands_aside(self) -> None:
        self.leader.input("transfer", "t", 2)
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster.leader().id, 2)

    def test_transfer_that_names_it_fails_with_the_reason_if_it_stands_aside(self) -> None:
        self.cluster[2].input("stand_aside", True)
        self.leader.input("transfer", "t", 2)
        self.cluster.advance(UNTIL_CONSIDERED_DOWN)
        self.assertEqual(self.cluster.leader().id, 1)
        self.assertIn("stands aside", str(self.leader.refused["t"]))

    def test_leader_that_resigns_asks_another_voter(self) -> None:
        self.leader.input("stand_aside", True)
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster.leader().id, 3)

    def test_leader_with_a_full_disk_prefers_another_voter(self) -> None:
        self.leader.input("space", True)
        self.assertEqual(self.leader.core.transferring, 3)

    def test_leader_that_is_removed_prefers_another_voter(self) -> None:
        self.leader.change("remove", voters(2, 3))
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster.leader().id, 3)


class MembershipTests(TestCase):
    """Members that differ must not become the majority, because their state would then count as the right one."""

    def test_learner_that_differs_gets_a_vote_only_once_it_agrees(self) -> None:
        cluster, leader = elected_cluster(3, 4)
        leader.core.states_differ(frozenset({4}))
        leader.change("early", voters(1, 2, 3, 4))
        self.assertIn("while its state differs", str(leader.refused["early"]))

        leader.core.states_differ(frozenset())
        leader.change("later", voters(1, 2, 3, 4))
        cluster.settle()
        self.assertIn("later", leader.done)

    def test_learner_that_differs_is_not_promoted_automatically(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.add_blank(4)
        leader.core.states_differ(frozenset({4}))
        leader.change("add", AddLearner(member(4), auto_promote=True))
        cluster.advance(2)
        self.assertEqual(leader.core.membership.voters, {1, 2, 3})

        leader.core.states_differ(frozenset())
        cluster.advance(2)
        self.assertEqual(leader.core.membership.voters, {1, 2, 3, 4})

    def test_voters_of_which_a_majority_differs_need_force(self) -> None:
        cluster, leader = elected_cluster(5)
        leader.core.states_differ(frozenset({4, 5}))
        leader.change("three", voters(1, 4, 5))
        self.assertIn("node 4, 5 differs", str(leader.refused["three"]))

        leader.change("four", voters(1, 2, 4, 5))
        cluster.settle()
        leader.change("forced", voters(1, 4, 5, force=True))
        cluster.settle()
        self.assertLessEqual({"four", "forced"}, set(leader.done))


class StandingAsideTests(TestCase):
    def setUp(self) -> None:
        self.cluster, self.leader = elected_cluster(3)

    def test_leader_resigns_at_once_and_another_voter_leads_without_an_election_timeout(self) -> None:
        self.leader.input("stand_aside", True)
        self.assertEqual(self.leader.stepped_down, [SteppedDown("stands_aside")])
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster.leader().id, 2)

    def test_member_votes_and_counts_for_the_quorum(self) -> None:
        self.cluster[2].input("stand_aside", True)
        self.leader.crash()
        self.cluster.advance(3 * UNTIL_CONSIDERED_DOWN)

        leader = self.cluster.leader()
        leader.write(b"entry", seconds=0.5)
        self.assertEqual((leader.id, leader.core.commit_index), (3, leader.core.last.index))

    def test_candidate_gives_up_its_campaign(self) -> None:
        self.leader.crash()
        member = self.cluster[2]
        self.cluster.cut({2}, {3})
        member.input("campaign")
        self.assertIs(member.core.role, Role.PRE_CANDIDATE)
        member.input("stand_aside", True)
        self.assertIs(member.core.role, Role.FOLLOWER)

    def test_nobody_is_elected_while_only_this_member_has_the_newest_entry(self) -> None:
        self.cluster[2].input("stand_aside", True)
        self.cluster.cut({1, 2}, {3})
        self.leader.write(b"entry", seconds=0.1)
        self.leader.crash()
        self.cluster.heal()
        self.cluster.advance(5 * UNTIL_CONSIDERED_DOWN)
        self.assertEqual([self.cluster[each].core.leader_id for each in (2, 3)], [None, None])

        self.cluster[2].input("stand_aside", False)
        self.cluster.advance(3 * UNTIL_CONSIDERED_DOWN)
        self.assertEqual(self.cluster.leader().id, 2)

    def test_follower_that_stands_aside_keeps_its_leader(self) -> None:
        cluster, _ = elected_cluster(3)
        cluster[2].input("stand_aside", True)
        self.assertEqual(cluster[2].core.leader_id, 1)

    def test_leader_that_is_told_not_to_stand_aside_keeps_leading(self) -> None:
        _, leader = elected_cluster(3)
        leader.input("stand_aside", False)
        self.assertEqual(leader.stepped_down, [])

    def test_leader_resigns_even_if_no_voter_can_take_over(self) -> None:
        _, leader = elected_cluster(1, 2)
        leader.input("stand_aside", True)
        self.assertEqual([each.reason for each in leader.stepped_down], ["stands_aside"])

    def test_leader_that_resigns_first_sends_its_commit_index(self) -> None:
        cluster, leader = elected_cluster(1, 2)
        leader.write(b"a")
        leader.input("stand_aside", True)
        cluster.settle()
        self.assertEqual(cluster[2].commands, [b"a"])
