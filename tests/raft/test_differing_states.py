"""The choice of a transfer target, when the states of some voters are known to differ from the majority's."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_scripts import UNTIL_CONSIDERED_DOWN, elected_cluster, numbers, voters
from zlayer_consensus.raft import CANNOT_LEAD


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

    def test_rank_counts_more(self) -> None:
        self.leader.core.rank_voters({1: 1, 2: 2, 3: 1})
        self.assertEqual(self.target(), 2)

    def test_voter_that_differs_is_the_target_if_no_other_one_responds(self) -> None:
        self.cluster[3].crash()
        self.cluster.advance(UNTIL_CONSIDERED_DOWN)
        self.assertEqual(self.target(), 2)

    def test_leader_with_a_full_disk_prefers_another_voter(self) -> None:
        self.leader.input("space", True)
        self.assertEqual(self.leader.core.transferring, 3)

    def test_leader_that_is_removed_prefers_another_voter(self) -> None:
        self.leader.change("remove", voters(2, 3))
        self.cluster.advance(0.5)
        self.assertEqual(self.cluster.leader().id, 3)


class EqualSuccessorsTests(TestCase):
    def test_learners_and_voters_that_differ_are_full_or_are_down_are_left_out(self) -> None:
        cluster, leader = elected_cluster(5, 6)
        self.assertEqual(leader.core.equal_successors(), [2, 3, 4, 5])

        leader.core.states_differ(frozenset({2}))
        cluster[3].input("space", True)
        cluster[4].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        self.assertEqual(leader.core.equal_successors(), [5])

    def test_voter_that_lacks_too_many_entries_is_left_out(self) -> None:
        cluster, leader = elected_cluster(3, _replication_lag_threshold=4)
        cluster[2].hold_disk = True
        leader.write(*numbers(4), seconds=0.1)
        self.assertEqual(leader.core.equal_successors(), [3, 2])
        leader.write(b"one more", seconds=0.1)
        self.assertEqual(leader.core.equal_successors(), [3])

    def test_voters_with_another_rank_or_an_unknown_one_are_left_out(self) -> None:
        _, leader = elected_cluster(5)
        leader.core.rank_voters({1: 2, 2: 1, 3: 3, 5: 2})
        self.assertEqual(leader.core.equal_successors(), [5])
        leader.core.rank_voters({1: CANNOT_LEAD, 2: CANNOT_LEAD})
        self.assertEqual(leader.core.equal_successors(), [])

    def test_there_are_none_at_a_follower_or_during_a_transfer(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "t", 2)
        self.assertEqual((leader.core.equal_successors(), cluster[3].core.equal_successors()), ([], []))
