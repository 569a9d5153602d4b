"""Every operation ends: result, definite failure, or unknown outcome."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import CancelledError

from zlayer_consensus.errors import (
    NotLeader,
    OutcomeUnknown,
)
from zlayer_consensus.raft import HeartbeatRequest, LogId, VoteRequest

from ...kits.node_cluster import NodeTestCase, envelope_from


class UnknownOutcomeTests(NodeTestCase):
    def test_deadline_after_append(self) -> None:
        """H-87, J-44: the entry is in the log and may still be committed."""
        self.cluster.isolate(self.lead)
        waiting = self.lead.propose(["set", "a", 1], timeout=0.5)
        self.cluster.error(waiting, OutcomeUnknown, seconds=0.6)
        self.assertEqual(self.lead.metrics().pending_proposals, 1)
        self.cluster.network.heal()
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"a": 1}] * 3)
        self.assertEqual(self.lead.metrics().pending_proposals, 0)

    def test_overwritten_proposal_is_definitely_not_done(self) -> None:
        """J-44, J-45: another leader's entry applied in its place is a definite refusal."""
        old = self.lead
        self.cluster.isolate(old)
        waiting = old.propose(["set", "a", "lost"], timeout=60.0)
        new = self.cluster.leader([node.node_id for node in self.cluster.followers()])
        self.cluster.result(new.propose(["set", "b", 1]))
        self.cluster.network.heal()
        error = self.cluster.error(waiting, NotLeader)
        self.assertEqual(error.leader_id, new.node_id)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"b": 1}] * 3)

    def test_truncated_proposals_give_their_place_back(self) -> None:
        """J-45: entries that are gone from the log hold no place any more once nobody waits for them."""
        old = self.lead
        self.cluster.isolate(old)
        waiting = [old.propose(["set", "a", n], timeout=timeout) for n, timeout in enumerate([0.5, 0.5, 20.0])]
        outcomes = [self.cluster.outcome(each) for each in waiting[:2]]
        self.cluster.leader([node.node_id for node in self.cluster.followers()])
        self.cluster.network.heal()
        self.cluster.settle()
        for outcome in outcomes:
            self.assertIsInstance(outcome.value, OutcomeUnknown)
        self.assertEqual(old.metrics().pending_proposals, 1)
        self.cluster.error(waiting[2], OutcomeUnknown)
        self.assertEqual(old.metrics().pending_proposals, 0)
        self.assertIsNone(self.cluster.result(old.propose(["set", "b", 1])))
        self.assertEqual(old.metrics().pending_proposals, 0)

    def test_proposal_that_a_successor_commits_succeeds(self) -> None:
        """The old leader lost its office but not the entry: the result comes all the same."""
        old = self.lead
        follower = self.follower
        third = next(i for i in self.ids if i not in (old.node_id, follower.node_id))
        self.cluster.network.partition([self.cluster.address(third)], [old.address, follower.address])
        self.cluster.network.cut(follower.address, old.address)  # it gets the entry, its reply is lost
        waiting = old.propose(["add", "n", 1], timeout=60.0)
        self.cluster.clock.advance(0)
        self.cluster.until(lambda: follower.metrics().last == old.metrics().last)
        self.cluster.network.heal()
        self.cluster.network.partition([old.address], [self.cluster.address(third), follower.address])
        self.cluster.until(lambda: follower.is_leader and follower.metrics().leads)
        self.cluster.network.heal()
        self.assertEqual(self.cluster.result(waiting), 1)

    def test_cancelling_gives_up_waiting_not_the_proposal(self) -> None:
        waiting = self.lead.propose(["set", "a", 1])
        self.cluster.clock.advance(0)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"a": 1}] * 3)
        self.assertEqual(self.lead.metrics().pending_proposals, 0)

    def test_cancelled_before_it_went_anywhere(self) -> None:
        waiting = self.lead.propose(["set", "a", 1])
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.run(0.5)
        self.assertEqual(self.lead.metrics().pending_proposals, 0)

    def test_no_leader_is_a_definite_refusal(self) -> None:
        """J-42: nothing was sent, nothing happened."""
        node = self.follower
        self.cluster.isolate(node)
        self.cluster.until(lambda: node.leader_id is None)
        error = self.cluster.error(node.propose(["set", "a", 1]), NotLeader)
        self.assertIsNone(error.leader_id)

    def test_forwarded_and_not_answered_is_unknown(self) -> None:
        """J-42: the request arrived, the reply got lost; it is not sent again."""
        node = self.follower
        self.cluster.network.cut(self.lead.address, node.address)
        waiting = node.propose(["add", "n", 1], timeout=1.0)
        self.cluster.error(waiting, OutcomeUnknown)
        self.cluster.network.heal()
        self.cluster.settle()
        self.assertEqual(self.lead.machine.state, {"n": 1})
        self.assertEqual(node.metrics().pending_proposals, 0)

    def test_forwarded_to_a_closed_port_is_refused(self) -> None:
        """J-42: certainly not executed, so a definite failure."""
        node = self.follower
        self.cluster.network.detach(self.lead.address, silent=True)  # its heartbeats go on, so it stays the leader
        self.cluster.error(node.propose(["add", "n", 1]), NotLeader)
        self.cluster.network.attach(self.lead.address, self.lead)

    def test_a_forwarded_proposal_makes_one_hop(self) -> None:
        """A node that no longer leads refuses it, and does not pass it on."""
        old = self.lead
        node, other = self.cluster.followers()
        self.cluster.network.cut(other.address, node.address)  # it hears nothing of the new leader
        self.cluster.result(old.transfer_leadership(other.node_id))
        self.assertEqual(node.leader_id, old.node_id)
        error = self.cluster.error(node.propose(["add", "n", 1]), NotLeader)
        self.assertEqual(error.leader_id, other.node_id)
        self.assertEqual(other.machine.state, {})


class DeposedTests(NodeTestCase):
    def depose(self) -> None:
        """Have a follower ask for the leader's vote in a later term, as after a transfer."""
        node, metrics = self.follower, self.lead.metrics()
        vote = VoteRequest(metrics.term + 1, LogId(metrics.last.term, metrics.last.index), 1, False, True)
        _ = self.lead.handle(envelope_from(node, self.lead), vote).addErrback(lambda _: None)
        self.assertFalse(self.lead.is_leader)

    def test_a_proposal_that_was_not_appended_when_the_leader_stepped_down(self) -> None:
        """H-33: it definitely did not happen."""
        waiting = self.lead.propose(["set", "a", 1], forward=False)
        self.depose()
        self.cluster.error(waiting, NotLeader)
        self.cluster.leader()
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{}] * 3)

    def test_a_proposal_that_was_appended_when_the_leader_stepped_down(self) -> None:
        """H-33: it may yet be committed; who cannot wait for that is told so."""
        self.cluster.network.partition(*[[self.cluster.address(node_id)] for node_id in self.ids])
        last = self.lead.metrics().last.index
        waiting = self.lead.propose(["set", "a", 1], forward=False, timeout=1.0)
        self.cluster.clock.advance(0)
        self.assertEqual(self.lead.metrics().last.index, last + 1)
        self.depose()
        self.cluster.error(waiting, OutcomeUnknown)

    def test_an_old_leaders_heartbeat_changes_nothing(self) -> None:
        """H-33: neither does a deposed leader take the next proposal, nor does anybody take its orders."""
        metrics = self.lead.metrics()
        node = self.follower
        envelope = envelope_from(self.lead, node)
        self.depose()
        new = self.cluster.leader()
        reply: Any = self.cluster.result(node.handle(envelope, HeartbeatRequest(metrics.term, 0, 1)))
        self.assertGreater(reply.term, metrics.term)
        self.assertEqual(self.cluster.leader(), new)
