"""Every operation ends with a result, a definite failure or an unknown outcome."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import CancelledError

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase, envelope_from
from zlayer_consensus.errors import (
    NotLeader,
    OutcomeUnknown,
)
from zlayer_consensus.raft import HeartbeatRequest, LogId, VoteRequest


class OutcomeTests(NodeTestCase):
    """A proposal fails definitely only if it cannot have been executed. Otherwise its outcome is unknown."""

    def test_timeout_after_append_is_an_unknown_outcome(self) -> None:
        """The entry is in the log and may still be committed (H-87, J-44)."""
        self.cluster.isolate(self.leader)
        waiting = self.leader.propose(["set", "a", 1], timeout=0.5, retry=False)
        self.cluster.error(waiting, OutcomeUnknown, seconds=0.6)
        self.assertEqual(self.leader.metrics().pending_proposals, 1)
        self.cluster.network.heal()
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"a": 1}] * 3)
        self.assertEqual(self.leader.metrics().pending_proposals, 0)

    def test_overwritten_proposal_fails_definitely(self) -> None:
        """Once another leader's entry is applied at its index, the proposal can never be committed (J-44, J-45)."""
        old = self.leader
        self.cluster.isolate(old)
        waiting = old.propose(["set", "a", "lost"], timeout=60.0, retry=False)
        new = self.cluster.leader([node.node_id for node in self.cluster.followers()])
        self.cluster.result(new.propose(["set", "b", 1]))
        self.cluster.network.heal()
        error = self.cluster.error(waiting, NotLeader)
        self.assertEqual(error.leader_id, new.node_id)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"b": 1}] * 3)

    @pytest.mark.slow
    def test_truncated_proposals_release_their_queue_slots(self) -> None:
        """A slot is freed once the entry is gone from the log and no caller waits for it (J-45)."""
        old = self.leader
        self.cluster.isolate(old)
        waiting = [
            old.propose(["set", "a", n], timeout=timeout, retry=False) for n, timeout in enumerate([0.5, 0.5, 20.0])
        ]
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

    def test_every_proposal_that_a_snapshot_covers_has_an_unknown_outcome(self) -> None:
        cluster = NodeCluster(self, max_in_snapshot_log_to_keep=0)
        old = cluster.bootstrap(1, 2, 3)
        cluster.settle()
        before = old.metrics().last.index
        cluster.isolate(old)
        waiting = [old.propose(["set", "a", n], timeout=60.0, retry=False) for n in range(2)]

        new = cluster.leader([node.node_id for node in cluster.followers()])
        last = cluster.result(new.propose_with_index(["set", "b", 1], retry=False)).index
        self.assertEqual(last, before + len(waiting), "the snapshot should end with the index of the last proposal")
        cluster.result(new.snapshot())
        cluster.run(0.1)
        cluster.network.heal()
        for each in waiting:
            self.assertEqual(cluster.error(each, OutcomeUnknown).reason, "a snapshot replaced the entry")

    def test_proposal_committed_by_next_leader_succeeds(self) -> None:
        """The old leader lost its leadership but not the entry, so it still gets the result."""
        old = self.leader
        follower = self.follower
        third = next(i for i in self.ids if i not in (old.node_id, follower.node_id))
        self.cluster.network.partition([self.cluster.address(third)], [old.peer_address, follower.peer_address])
        self.cluster.network.cut(follower.peer_address, old.peer_address)  # it gets the entry, its reply is lost
        waiting = old.propose(["add", "n", 1], timeout=60.0, retry=False)
        self.cluster.clock.advance(0)
        self.cluster.until(lambda: follower.metrics().last == old.metrics().last)
        self.cluster.network.heal()
        self.cluster.network.partition([old.peer_address], [self.cluster.address(third), follower.peer_address])
        self.cluster.until(lambda: follower.is_leader and follower.metrics().leads)
        self.cluster.network.heal()
        self.assertEqual(self.cluster.result(waiting), 1)

    def test_cancelling_does_not_undo_an_appended_proposal(self) -> None:
        waiting = self.leader.propose(["set", "a", 1], retry=False)
        self.cluster.clock.advance(0)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"a": 1}] * 3)
        self.assertEqual(self.leader.metrics().pending_proposals, 0)

    def test_cancelling_a_queued_proposal_releases_its_slot(self) -> None:
        waiting = self.leader.propose(["set", "a", 1], retry=False)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.run(0.5)
        self.assertEqual(self.leader.metrics().pending_proposals, 0)

    def test_proposal_without_leader_fails_definitely(self) -> None:
        """Nothing was sent, so the command cannot have been executed (J-42)."""
        node = self.follower
        self.cluster.isolate(node)
        self.cluster.until(lambda: node.leader_id is None)
        error = self.cluster.error(node.propose(["set", "a", 1], retry=False), NotLeader)
        self.assertIsNone(error.leader_id)

    def test_lost_reply_to_forwarded_proposal_is_an_unknown_outcome(self) -> None:
        """The leader may have executed the command, so the follower must not send it again (J-42)."""
        node = self.follower
        self.cluster.network.cut(self.leader.peer_address, node.peer_address)
        waiting = node.propose(["add", "n", 1], timeout=1.0, retry=False)
        self.cluster.error(waiting, OutcomeUnknown)
        self.cluster.network.heal()
        self.cluster.settle()
        self.assertEqual(self.leader.machine.state, {"n": 1})
        self.assertEqual(node.metrics().pending_proposals, 0)

    @pytest.mark.slow
    def test_forwarding_to_closed_port_fails_definitely(self) -> None:
        """The connection was refused, so the command cannot have been executed (J-42)."""
        node = self.follower
        # It keeps sending heartbeats, so it stays the leader.
        self.cluster.network.detach(self.leader.peer_address, silent=True)
        self.cluster.error(node.propose(["add", "n", 1], retry=False), NotLeader)
        self.cluster.network.attach(self.leader.peer_address, self.leader)

    def test_former_leader_refuses_forwarded_proposal_instead_of_forwarding_it_again(self) -> None:
        """The caller gets ``NotLeader`` with the id of the new leader, and the command is not executed."""
        old = self.leader
        node, other = self.cluster.followers()
        self.cluster.network.cut(other.peer_address, node.peer_address)  # it does not learn of the new leader
        self.cluster.result(old.transfer_leadership(other.node_id))
        self.assertEqual(node.leader_id, old.node_id)
        error = self.cluster.error(node.propose(["add", "n", 1], retry=False), NotLeader)
        self.assertEqual(error.leader_id, other.node_id)
        self.assertEqual(other.machine.state, {})

    def test_forwarded_proposal_has_an_unknown_outcome_if_its_node_stops(self) -> None:
        """The leader has applied both commands, so a caller who was told otherwise might repeat them (J-45)."""
        node = self.follower
        self.cluster.result(node.propose(["set", "n", 0]))  # registers the session
        self.cluster.network.link(node.peer_address, self.leader.peer_address).reply_loss = 1
        calls = [node.propose(["add", "n", 1], timeout=60.0, retry=retry) for retry in (True, False)]
        self.cluster.until(lambda: self.leader.machine.state == {"n": 2})

        self.cluster.stop(node.node_id)
        for call in calls:
            self.failureResultOf(call, OutcomeUnknown)


class DeposedTests(NodeTestCase):
    """A leader steps down because it has seen a later term."""

    def depose(self) -> None:
        """Have a follower ask for the leader's vote in a later term, as after a transfer."""
        node, metrics = self.follower, self.leader.metrics()
        vote = VoteRequest(
            metrics.term + 1, LogId(metrics.last.term, metrics.last.index), campaign=1, pre_vote=False, transfer=True
        )
        _ = self.leader.raft_service.handle(envelope_from(node, self.leader), vote).addErrback(lambda _: None)
        self.assertFalse(self.leader.is_leader)

    def test_proposal_not_appended_before_step_down_fails_definitely(self) -> None:
        """The command never reached the log (H-33)."""
        waiting = self.leader.propose(["set", "a", 1], forward=False)
        self.depose()
        self.cluster.error(waiting, NotLeader)
        self.cluster.leader()
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{}] * 3)

    def test_proposal_appended_before_step_down_has_unknown_outcome(self) -> None:
        """The entry may still be committed after the caller's timeout (H-33)."""
        self.cluster.network.partition(*[[self.cluster.address(node_id)] for node_id in self.ids])
        last = self.leader.metrics().last.index
        waiting = self.leader.propose(["set", "a", 1], forward=False, timeout=1.0)
        self.cluster.clock.advance(0)
        self.assertEqual(self.leader.metrics().last.index, last + 1)
        self.depose()
        self.cluster.error(waiting, OutcomeUnknown)

    def test_heartbeat_from_deposed_leader_is_rejected(self) -> None:
        """The follower replies with the newer term, and the leader does not change (H-33)."""
        metrics = self.leader.metrics()
        node = self.follower
        envelope = envelope_from(self.leader, node)
        self.depose()
        new = self.cluster.leader()
        reply: Any = self.cluster.result(
            node.raft_service.handle(envelope, HeartbeatRequest(metrics.term, commit=0, round=1))
        )
        self.assertGreater(reply.term, metrics.term)
        self.assertEqual(self.cluster.leader(), new)
