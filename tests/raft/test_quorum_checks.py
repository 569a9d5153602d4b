"""When a leader steps down, and when it stays (H-08, H-12, H-14, J-14, J-15)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster
from tests.kits.raft.core_scripts import PAST_ELECTION_TIMEOUT
from zlayer_consensus.raft import (
    ChangeVoters,
    HeartbeatRequest,
    Role,
    SteppedDown,
)


class QuorumCheckTests(TestCase):
    def test_leader_without_a_majority_steps_down(self) -> None:
        """The leader waits for an election timeout without a quorum before it steps down (H-08)."""
        cluster = CoreCluster(5, leader=1)
        cluster.cut({1, 2}, {3, 4, 5})
        cluster.advance(2.5)
        self.assertEqual(cluster[1].role, Role.LEADER)
        cluster.advance(1.0)
        self.assertNotEqual(cluster[1].role, Role.LEADER)
        cluster.advance(3.0)
        self.assertIn(cluster.leader().id, (3, 4, 5))

    def test_leader_with_a_majority_does_not_step_down(self) -> None:
        """Losing two of five voters is no reason to step down (H-08)."""
        cluster = CoreCluster(5, leader=1)
        cluster.cut({1, 2, 3}, {4}, {5})
        cluster.advance(60.0)
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))

    def test_replies_to_appends_count_as_contact_with_a_majority(self) -> None:
        """Heartbeats have their own connections, which may fail alone."""
        cluster = CoreCluster(3, leader=1)
        cluster.loses = lambda each: isinstance(each.message, HeartbeatRequest)
        for _ in range(5):
            cluster[1].write(b"a", seconds=1.0)
        self.assertEqual(cluster[1].stepped_down, [])

    def test_five_nodes_connected_in_a_line_elect_a_stable_leader(self) -> None:
        """Each node reaches only its neighbors. The first leader is at one end, so it has no majority (H-08)."""
        cluster = CoreCluster(5)
        cluster.elect(1).write(b"a")
        cluster.cut()
        for a, b in ((1, 2), (2, 3), (3, 4), (4, 5)):
            cluster.cut_links -= {(a, b), (b, a)}
        cluster.advance(60.0)
        self.assertIn(cluster.leader().id, (2, 3, 4))
        self.assertTrue(cluster.leader().core.leads)
        term = cluster.leader().core.term
        cluster.advance(60.0)
        self.assertEqual(cluster.leader().core.term, term, "the elections do not end")
        self.assertLess(term, 12, "a few elections should have been enough")

    def test_leader_keeps_leading_when_it_reaches_only_one_of_two_followers(self) -> None:
        """Node 2 still hears from the leader, so node 3 cannot win an election (H-08)."""
        cluster = CoreCluster(3, leader=1)
        cluster.cut_link(1, 3)
        cluster.advance(60.0)
        self.assertEqual((cluster[1].role, cluster[1].core.term, cluster[2].core.leader_id), (Role.LEADER, 1, 1))
        cluster[1].propose(b"a")
        cluster.advance(0.1)
        self.assertEqual(cluster[2].commands, [b"a"])

    def test_leader_that_cannot_receive_is_replaced(self) -> None:
        """The leader's heartbeats keep the others from campaigning, so it must step down without replies (H-12)."""
        cluster = CoreCluster(3, leader=1)
        cluster.cut_link(2, 1, both=False)
        cluster.cut_link(3, 1, both=False)
        cluster.advance(15.0)
        self.assertIn(cluster.leader().id, (2, 3))
        term = cluster.leader().core.term
        cluster.advance(60.0)
        self.assertEqual(cluster.leader().core.term, term)

    def test_leader_that_cannot_send_is_replaced(self) -> None:
        """The followers get no heartbeats, so they elect a new leader, which the old one does not depose (H-12)."""
        cluster = CoreCluster(3, leader=1)
        cluster.cut_link(1, 2, both=False)
        cluster.cut_link(1, 3, both=False)
        cluster.advance(15.0)
        self.assertIn(cluster.leader().id, (2, 3))
        term = cluster.leader().core.term
        cluster.advance(60.0)
        self.assertEqual((cluster.leader().core.term, cluster[1].role is Role.LEADER), (term, False))

    def test_follower_that_cannot_receive_does_not_disrupt_the_cluster(self) -> None:
        """The others refuse the repeated pre-votes of the follower, so no term changes (H-12)."""
        cluster = CoreCluster(3, leader=1)
        cluster.cut_link(1, 3, both=False)
        cluster.cut_link(2, 3, both=False)
        cluster.advance(60.0)
        self.assertEqual((cluster[1].role, cluster[1].core.term, cluster[3].core.term), (Role.LEADER, 1, 1))

    def test_quorum_check_timer_starts_when_the_leader_is_elected(self) -> None:
        """A leader that is elected after a long silence must not be deposed at once by its own check (J-14)."""
        cluster = CoreCluster(3, leader=1)
        cluster.sleep(100.0)
        cluster[2].input("campaign")
        cluster.settle()
        self.assertEqual(cluster[2].role, Role.LEADER)
        cluster.isolate(2)
        cluster.advance(1.0)
        self.assertEqual(cluster[2].role, Role.LEADER)

    def test_healthy_cluster_keeps_its_leader(self) -> None:
        """No role, term or leader changes in two minutes (J-15)."""
        cluster = CoreCluster(5, leader=1)
        cluster.advance(1.0)
        for node in cluster.nodes.values():
            node.changes.clear()
        cluster.advance(120.0)
        self.assertEqual([node.changes for node in cluster.nodes.values()], [[]] * 5)

    def test_leader_reports_why_it_stepped_down(self) -> None:
        cluster = CoreCluster(3, leader=1)
        cluster.isolate(1)
        cluster.advance(4.0)
        self.assertEqual(cluster[1].stepped_down, [SteppedDown("no_quorum")])

        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = True
        cluster[1].propose(b"a")
        cluster.advance(4.0)
        self.assertEqual(cluster[1].stepped_down, [SteppedDown("disk_stalled")])

        cluster = CoreCluster(3, leader=1)
        cluster[1].input("transfer", "t", 2)
        cluster.settle()
        self.assertEqual(cluster[1].stepped_down, [SteppedDown("transferred", 2)])

        cluster = CoreCluster(3, leader=1)
        cluster[1].change("c", ChangeVoters(frozenset({2, 3})))
        cluster.settle()
        self.assertEqual(cluster[1].stepped_down, [SteppedDown("no_voter")])

        cluster = CoreCluster(3, leader=1)
        cluster[1].input("request", "token", 3, HeartbeatRequest(term=7, commit=0, round=1))
        self.assertEqual(cluster[1].stepped_down, [SteppedDown("newer_term", 3)])

    def test_leader_with_stalled_disk_stays_if_the_others_are_not_a_majority(self) -> None:
        """The leader is the only voter, or one of two, so no other node could take over."""
        for size in (1, 2):
            cluster = CoreCluster(size, leader=1)
            cluster.advance(1.0)
            cluster[1].hold_disk = True
            cluster[1].propose(b"a")
            cluster.advance(60.0)
            self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))
            cluster[1].hold_disk = False
            cluster.settle()
            self.assertEqual(cluster[1].commands, [b"a"])


class PauseTests(TestCase):
    """A process is paused, or its clock jumps."""

    def test_paused_follower_does_not_campaign_at_once(self) -> None:
        """After a pause, a follower first gives the queued messages of its leader time to arrive (H-14)."""
        cluster = CoreCluster(3, leader=1)
        cluster.sleep(10.0)
        cluster[2].input("tick")
        self.assertEqual(cluster[2].role, Role.FOLLOWER)
        cluster.advance(0.0)
        self.assertEqual(cluster[2].core.term, 1)

    def test_paused_sole_voter_campaigns_at_once(self) -> None:
        """There is no leader whose messages it could wait for."""
        cluster = CoreCluster(1)
        cluster.sleep(10.0)
        cluster.advance(0.0)
        self.assertEqual(cluster[1].role, Role.LEADER)

    def test_paused_leader_steps_down_before_sending_heartbeats(self) -> None:
        """After a pause longer than an election timeout, a leader cannot assume that it has a quorum (H-14)."""
        cluster = CoreCluster(3, leader=1)
        cluster.advance(0.1)
        cluster.isolate(1)
        cluster.sleep(10.0)
        cluster[1].input("tick")
        self.assertEqual(cluster[1].role, Role.FOLLOWER)
        self.assertEqual(cluster.sent(HeartbeatRequest, source=1), [])

    def test_late_tick_sends_only_one_round_of_heartbeats(self) -> None:
        """The heartbeats that were missed during the pause are not made up for (H-14)."""
        cluster = CoreCluster(3, leader=1)
        cluster.advance(0.1)
        cluster.sleep(2.8)  # fourteen heartbeat intervals, but less than the longest election timeout
        cluster[1].input("tick")
        self.assertEqual(len(cluster.sent(HeartbeatRequest, source=1)), 2)
        wake = cluster[1].core.next_wake
        assert wake is not None
        self.assertAlmostEqual(wake, cluster.now + cluster.config.heartbeat_interval)

    def test_heartbeat_at_an_earlier_time_does_not_make_the_election_timeout_expire(self) -> None:
        cluster = CoreCluster(3, leader=1)
        cluster[2].core.request("token", 1, HeartbeatRequest(term=1, commit=0, round=1), cluster.now - 1000.0)
        self.assertGreater(cluster[2].core.next_wake or 0.0, cluster.now)

    def test_clock_that_goes_backwards_is_ignored(self) -> None:
        """A ``now`` that is earlier than the previous one is treated as the previous one (H-14)."""
        cluster = CoreCluster(3, leader=1)
        wake = cluster[1].core.next_wake
        cluster[1].core.tick(cluster.now - 1000.0)
        self.assertEqual((cluster[1].core.next_wake, cluster[1].role), (wake, Role.LEADER))


class StalledDiskTests(TestCase):
    """A disk stalls for longer than an election timeout."""

    def test_leader_with_stalled_disk_steps_down_if_the_others_make_progress(self) -> None:
        """The leader waits an election timeout for its disk, while the followers commit without it (S-21)."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = True
        cluster[1].propose(b"a")
        cluster.advance(2.5)
        self.assertEqual(
            (cluster[1].role, cluster[2].commands), (Role.LEADER, [b"a"]), "the others commit without its disk"
        )
        cluster.advance(1.0)
        self.assertNotEqual(cluster[1].role, Role.LEADER)
        cluster.advance(5.0)
        self.assertIn(cluster.leader().id, (2, 3))

    def test_former_leader_with_stalled_disk_does_not_campaign_until_a_write_completes(self) -> None:
        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = True
        cluster[1].propose(b"a")
        cluster.advance(3.5)  # longer than any election timeout, so the leader steps down
        cluster[1].input("campaign")
        self.assertEqual(cluster[1].role, Role.FOLLOWER)
        cluster.isolate(1)
        cluster.advance(20.0)
        self.assertEqual(cluster[1].role, Role.FOLLOWER)
        cluster[1].hold_disk = False
        cluster.advance(5.0)
        self.assertEqual(cluster[1].role, Role.PRE_CANDIDATE)

    def test_leader_with_stalled_disk_stays_if_the_others_lack_the_entries_too(self) -> None:
        """The disk of a follower stalls as well, so no other leader could commit either."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = cluster[2].hold_disk = True
        cluster[1].propose(b"a")
        cluster.advance(20.0)
        self.assertEqual((cluster[1].role, cluster[3].commands), (Role.LEADER, []))
        cluster[1].hold_disk = False
        cluster.advance(1.0)
        self.assertEqual(cluster[3].commands, [b"a"])

    def test_only_a_leader_with_uncommitted_entries_reports_how_long_they_have_waited(self) -> None:
        cluster = CoreCluster(3)
        leader = cluster.elect(1)
        cluster.sleep(1.0)
        self.assertEqual(leader.core.commit_wait(cluster.now), 0.0)

        cluster[2].hold_disk = True
        cluster[3].hold_disk = True
        leader.write(b"waits", seconds=1.0)
        self.assertAlmostEqual(leader.core.commit_wait(cluster.now), 1.0)
        self.assertEqual(cluster[2].core.commit_wait(cluster.now), 0.0)

    def test_leader_with_a_slow_disk_does_not_step_down(self) -> None:
        """Writes that take less than an election timeout change nothing, however many there are."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = True
        for number in range(20):
            cluster[1].propose(b"%d" % number)
            cluster.advance(1.0)
            cluster[1].sync(1 if number % 2 else None)
        cluster.advance(0.0)
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))

    def test_follower_with_a_stalled_disk_does_not_campaign(self) -> None:
        """A candidate must write its own vote to disk, so this follower could not win an election."""
        cluster = CoreCluster(3, leader=1)
        cluster[2].hold_disk = True
        cluster[1].propose(b"a")
        cluster.advance(PAST_ELECTION_TIMEOUT)
        cluster.isolate(2)
        cluster.advance(30.0)
        self.assertEqual((cluster[2].role, cluster[2].core.term), (Role.FOLLOWER, 1))
