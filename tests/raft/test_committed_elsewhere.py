"""A member helps no log to lead that lacks an entry which another member has committed (S-27)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster
from tests.kits.raft.core_scripts import cluster_with_commands, vote
from zlayer_consensus.raft import LogId, Role

COMMITTED = LogId(2, 5)


class CommittedElsewhereTests(TestCase):
    def test_vote_and_pre_vote_go_only_to_a_log_that_reaches_the_entry(self) -> None:
        cases = {LogId(2, 4): False, LogId(1, 9): False, COMMITTED: True, LogId(2, 6): True, LogId(3, 6): True}
        for pre in (True, False):
            for last, granted in cases.items():
                cluster = CoreCluster(3)
                cluster[1].core.committed_elsewhere(COMMITTED)
                self.assertEqual(cluster.send_request(1, 2, vote(4, last, pre=pre)).granted, granted, (pre, last))

    def test_transfer_does_not_get_an_older_log_a_vote(self) -> None:
        cluster = CoreCluster(3)
        cluster[1].core.committed_elsewhere(COMMITTED)
        self.assertFalse(cluster.send_request(1, 2, vote(4, LogId(2, 4), transfer=True)).granted)

    def test_member_that_lacks_the_entry_is_not_elected_although_all_grant_their_votes(self) -> None:
        for size, pre_vote, term in ((3, True, 0), (3, False, 1), (1, True, 1)):
            cluster = CoreCluster(size, logs={}, enable_prevote=pre_vote)
            cluster[1].core.committed_elsewhere(COMMITTED)
            cluster[1].input("campaign")
            cluster.settle()
            self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.FOLLOWER, term), (size, pre_vote))

    def test_candidate_that_learns_of_the_entry_during_its_election_gives_up(self) -> None:
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].input("campaign")
        cluster.sync()
        self.assertEqual(cluster[1].role, Role.CANDIDATE)
        cluster[1].core.committed_elsewhere(COMMITTED)
        cluster.settle()
        self.assertEqual(cluster[1].role, Role.FOLLOWER)

    def test_member_that_has_the_entry_is_elected_by_those_that_lack_it(self) -> None:
        cluster = CoreCluster(3, logs={1: [1, 1, 2, 2]})
        for node in cluster.nodes.values():
            node.core.committed_elsewhere(COMMITTED)
        self.assertEqual(cluster.elect(1).role, Role.LEADER)

    def test_member_may_lead_once_it_has_caught_up(self) -> None:
        cluster = cluster_with_commands()
        cluster.isolate(3)
        cluster[1].write(b"more", seconds=0.5)
        cluster[3].core.committed_elsewhere(cluster[1].core.known_committed)
        cluster.heal()
        cluster.advance(30.0)
        cluster[1].crash()
        cluster.sleep(1.0)
        self.assertEqual(cluster.elect(3).role, Role.LEADER)

    def test_known_committed_is_the_newer_of_the_own_commit_and_those_of_others(self) -> None:
        core = cluster_with_commands()[2].core
        core.committed_elsewhere(LogId(1, 2))
        self.assertEqual(core.known_committed, core.last)
        core.committed_elsewhere(LogId(2, 20))
        core.committed_elsewhere(LogId(1, 15))
        self.assertEqual(core.known_committed, LogId(2, 20))
