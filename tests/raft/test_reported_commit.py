"""A follower follows the commit index in the leader's reply to forwarded proposals (H-24)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.core_scripts import led
from zlayer_consensus.raft import AppendRequest


class ReportedCommitTests(TestCase):
    def test_follower_commits_an_entry_of_the_current_leader(self) -> None:
        c, lead = led()
        lead.write(b"x")
        self.assertEqual(c[2].commands, [])
        c[2].input("reported_commit", 1, lead.core.term, lead.core.commit_index)
        self.assertEqual(c[2].commands, [b"x"])

    def test_follower_commits_an_entry_that_arrives_after_the_reply(self) -> None:
        c, lead = led()
        lead.propose(b"x")
        c[2].input("reported_commit", 1, lead.core.term, lead.core.last.index)
        self.assertEqual(c[2].commands, [])
        c.settle()
        self.assertEqual((c[2].commands, c[3].commands), ([b"x"], []))

    def test_follower_ignores_other_senders_and_terms(self) -> None:
        c, lead = led()
        lead.write(b"x")
        term = lead.core.term
        for sender, its_term in ((3, term), (1, term - 1), (1, term + 1)):
            c[2].input("reported_commit", sender, its_term, lead.core.commit_index)
        self.assertEqual(c[2].commands, [])

    def test_follower_does_not_commit_an_entry_of_another_term(self) -> None:
        c, former = led()
        c.isolate(1)
        former.write(b"lost", b"lost", b"lost")
        before = former.core.commit_index
        c.advance(10.0)
        lead = c.leader()
        c.loses = lambda envelope: envelope.target == 1 and isinstance(envelope.message, AppendRequest)
        c.heal()
        lead.write(b"x", seconds=1.0)
        self.assertEqual(former.core.leader_id, lead.id)
        self.assertGreaterEqual(former.core.last.index, lead.core.commit_index)
        former.input("reported_commit", lead.id, lead.core.term, lead.core.commit_index)
        self.assertEqual(former.core.commit_index, before)
