"""The simulator verifies elections and reads from the messages it sees, not from the state that nodes report."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.raft import Membership
from zlayer_consensus.testing.simulation._checks._evidence import Evidence


def configuration(*voters: int, outgoing: tuple[int, ...] = ()) -> Membership:
    return Membership(voters=frozenset(voters), outgoing=frozenset(outgoing))


class EvidenceTests(SynchronousTestCase):
    """``Evidence`` records votes and heartbeats, and decides whether they justify an election or a read."""

    def setUp(self) -> None:
        self.evidence = Evidence()

    def test_election_is_accepted_only_with_a_quorum_of_votes_for_that_leader_and_term(self) -> None:
        three = configuration(1, 2, 3)
        self.evidence.voted(5, 1, 1)
        self.evidence.voted(4, 2, 1)
        self.evidence.voted(5, 3, 2)
        self.assertIn("by [1] only", self.evidence.elected(5, 1, [three]))
        self.evidence.voted(5, 2, 1)
        self.assertEqual(self.evidence.elected(5, 1, [three]), "")

    def test_election_in_joint_configuration_is_accepted_only_with_a_quorum_of_both_halves(self) -> None:
        joint = configuration(1, 2, 3, outgoing=(3, 4, 5))
        for voter in (1, 2, 3):
            self.evidence.voted(5, voter, 1)
        self.assertNotEqual(self.evidence.elected(5, 1, [joint]), "")
        self.evidence.voted(5, 4, 1)
        self.assertEqual(self.evidence.elected(5, 1, [joint]), "")

    def test_read_is_confirmed_only_by_a_heartbeat_round_started_after_it(self) -> None:
        self.evidence.leads(5, 1, configuration(1, 2, 3))
        self.evidence.heartbeat_sent(5, 1, 7)
        began = self.evidence.moment
        self.evidence.heartbeat_acknowledged(5, 1, 7, 2)
        self.assertFalse(self.evidence.confirms(began))
        self.evidence.heartbeat_sent(5, 1, 8)
        self.assertFalse(self.evidence.confirms(began))
        self.evidence.heartbeat_acknowledged(5, 1, 8, 2)
        self.assertTrue(self.evidence.confirms(began))

    def test_reply_from_a_learner_does_not_confirm_a_read(self) -> None:
        self.evidence.leads(5, 1, configuration(1, 2, 3))
        self.evidence.heartbeat_sent(5, 1, 8)
        self.evidence.heartbeat_acknowledged(5, 1, 8, 4)
        self.assertFalse(self.evidence.confirms(0))

    def test_single_voter_confirms_reads_without_replies(self) -> None:
        self.evidence.leads(5, 1, configuration(1))
        self.assertTrue(self.evidence.confirms(self.evidence.moment))
