"""Elections after evidence that the leader's process has ended."""

from __future__ import annotations

from itertools import permutations
from unittest import TestCase

from tests.kits.core_cluster import CoreCluster
from tests.kits.core_scripts import led
from zlayer_consensus.raft import AppendRequest, Role, VoteReply, VoteRequest

SOON = 0.5
"""Seconds; the shortest election timeout is three times as long."""


def report_leader_down(c: CoreCluster, *node_ids: int) -> None:
    for node_id in node_ids:
        c[node_id].input("leader_down", c[node_id].core.leader_contact)


class FailoverTests(TestCase):
    def assert_elected(self, c: CoreCluster, term: int) -> None:
        c.advance(SOON)
        self.assertNotEqual(c.leader().id, 1)
        self.assertEqual(c.leader().core.term, term + 1)

    def test_one_election_suffices_whichever_followers_notice_first_or_lag(self) -> None:
        for size in (3, 5):
            for order in permutations(range(2, size + 1)):
                for gap in (0.0, 0.02, 0.1):
                    for lagging in ((), (2,), (size,), (2, 3)[: size // 2]):
                        with self.subTest(order=order, gap=gap, lagging=lagging):
                            self.fail_over(order, gap, lagging)

    def fail_over(self, order: tuple[int, ...], gap: float, lagging: tuple[int, ...]) -> None:
        c, lead = led(len(order) + 1)
        c.loses = lambda each: each.source == 1 and each.target in lagging and isinstance(each.message, AppendRequest)
        lead.write(b"committed")
        term = lead.core.term
        lead.crash()
        for node_id in order:
            if c[node_id].core.term == term:
                report_leader_down(c, node_id)
            c.advance(gap)
        self.assert_elected(c, term)
        self.assertEqual(c.leader().commands, [b"committed"])

    def test_simultaneous_pre_votes_do_not_split_the_vote(self) -> None:
        c, lead = led()
        term = lead.core.term
        lead.crash()
        report_leader_down(c, 2, 3)
        c.sleep(0.1)
        c[2].input("tick")
        c[3].input("tick")
        c.deliver(*c.sent(VoteRequest, 2, 3), *c.sent(VoteRequest, 3, 2))
        self.assert_elected(c, term)

    def test_a_refused_pre_vote_is_repeated(self) -> None:
        """The requests of node 3 are lost, so only a repetition by node 2 elects a leader."""
        c, lead = led()
        term = lead.core.term
        lead.crash()
        c.loses = lambda each: each.source == 3 and isinstance(each.message, VoteRequest)
        report_leader_down(c, 2)
        c.advance(0.1)
        report_leader_down(c, 3)
        self.assert_elected(c, term)

    def test_leader_is_elected_soon_when_the_last_voter_notices_late(self) -> None:
        for size in (3, 4):
            for lags in (False, True):
                with self.subTest(size=size, lags=lags):
                    c, lead = led(size)
                    if lags:
                        c.cut_link(1, size)
                    lead.write(b"committed")
                    term = lead.core.term
                    lead.crash()
                    report_leader_down(c, *range(2, size))
                    c.advance(0.6)
                    report_leader_down(c, size)
                    c.advance(0.1)
                    self.assertEqual(c.leader().core.term, term + 1)

    def test_a_split_vote_is_repeated_soon(self) -> None:
        """Nodes 4 and 5 grant both pre-votes before the two candidates hear of each other."""
        c, lead = led(5)
        term = lead.core.term
        lead.crash()
        report_leader_down(c, 2, 3, 4, 5)
        c.sleep(0.05)
        for candidate in (2, 3):
            c[candidate].input("tick")
            for voter in (4, 5):
                c.deliver(*c.sent(VoteRequest, candidate, voter))
                c.deliver(*c.sent(VoteReply, voter, candidate))
        c.sync()
        c.deliver(*c.sent(VoteRequest, 2, 4), *c.sent(VoteRequest, 3, 5))
        c.settle()
        self.assertEqual([c[each].core.voted_for for each in (2, 3, 4, 5)], [2, 3, 2, 3])
        self.assert_elected(c, term + 1)

    def test_a_minority_cannot_depose_a_leader_that_the_others_hear(self) -> None:
        c, lead = led(5)
        c.cut_link(1, 2)
        c.cut_link(1, 3)
        report_leader_down(c, 2, 3)
        c.advance(20.0)
        self.assertEqual((lead.role, lead.stepped_down), (Role.LEADER, []))

    def test_evidence_older_than_the_last_message_of_the_leader_is_ignored(self) -> None:
        c, _ = led()
        contact = c[2].core.leader_contact
        c.advance(0.3)
        c[2].input("leader_down", contact)
        self.assertEqual(c[2].core.leader_id, 1)

    def test_follower_refuses_pre_votes_again_after_the_next_leader_message(self) -> None:
        c, lead = led()
        report_leader_down(c, 2)
        c.advance(0.3)
        reply = c.ask(2, 3, VoteRequest(lead.core.term + 1, lead.core.last, 1, pre_vote=True))
        self.assertEqual((c[2].core.leader_id, reply.granted), (1, False))

    def test_fast_failover_is_disabled_without_pre_vote(self) -> None:
        c, _ = led(enable_prevote=False)
        self.assertIsNone(c[2].core.leader_contact)
