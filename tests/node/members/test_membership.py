"""Adding, promoting and removing members, and transferring leadership."""

from __future__ import annotations

from typing import Any

import pytest

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, envelope_from, log_lines, parts, propose_all
from zlayer_consensus._encoding import cbor
from zlayer_consensus.errors import (
    InvalidMessage,
    MembershipRefused,
    NodeRemoved,
    NodeStopped,
    NotLeader,
    OutcomeUnknown,
)
from zlayer_consensus.network import ForwardedProposal, OperateRequest, ProposeRequest
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.status import MembershipStatus
from zlayer_consensus.storage import MemLogStore

from .._helpers import member_in


class MembershipTests(NodeTestCase):
    def blank(self, node_id: int = 4) -> ConsensusNode:
        """Return a running node that belongs to no cluster."""
        return self.cluster.make(node_id)

    def fill(self, count: int = 50) -> None:
        self.cluster.result(propose_all(self.leader, [["set", str(n), n] for n in range(count)]))

    def test_new_learner_gets_all_data_but_no_vote(self) -> None:
        """The blank node adopts the cluster on first contact, because the leader knows its incarnation."""
        self.fill(50)
        node = self.blank()
        membership = self.cluster.result(self.leader.add_learner(4, node.peer_address, "client4:8000"))
        self.assertIsInstance(membership, MembershipStatus)
        self.assertEqual((membership.voter_ids, membership.learner_ids), ({1, 2, 3}, {4}))
        self.cluster.settle()
        self.assertEqual(node.machine.state, self.leader.machine.state)
        self.assertEqual(node.cluster_id, self.leader.cluster_id)
        self.assertEqual((node.metrics().role, node.learner_ids), ("learner", {4}))
        self.assertEqual(self.cluster.result(node.read_state(lambda state: len(state))), 50)

    def test_add_voter_makes_blank_node_a_voter(self) -> None:
        """The node is added as a learner, and promoted once it has caught up (H-44)."""
        self.fill()
        node = self.blank()
        membership = self.cluster.result(self.leader.add_voter(4, node.peer_address))
        self.assertEqual((membership.voter_ids, membership.joint), ({1, 2, 3, 4}, False))
        self.cluster.settle()
        self.assertEqual(node.metrics().role, "follower")

    def test_membership_changes_are_forwarded_to_leader(self) -> None:
        node = self.blank()
        membership = self.cluster.result(self.follower.add_voter(4, node.peer_address))
        self.assertEqual(membership.voter_ids, {1, 2, 3, 4})
        refused = self.cluster.error(self.follower.remove_member(9), MembershipRefused)
        self.assertEqual(refused.reason, "unknown_member")
        self.cluster.error(self.follower.remove_member(4, forward=False), NotLeader)
        membership = self.cluster.result(self.follower.remove_member(4, retain=True))
        self.assertEqual((membership.voter_ids, membership.learner_ids), ({1, 2, 3}, {4}))

    def test_node_can_be_added_by_name(self) -> None:
        """Adding a node by name is idempotent and can be requested at a follower, like adding it by id."""
        node = self.blank()
        for _ in range(2):
            self.assertEqual(
                self.cluster.result(self.follower.add_learner("node-4", node.peer_address)).learner_ids, {4}
            )
        self.assertEqual(self.cluster.result(self.follower.promote_member("node-4")).voter_ids, {1, 2, 3, 4})
        self.assertIn(5, self.cluster.result(self.leader.add_voter("node-5", self.blank(5).peer_address)).voter_ids)

    def test_node_is_not_added_if_its_name_differs_from_the_given_one(self) -> None:
        node = self.blank()
        refused = self.cluster.error(self.leader.add_voter("db-d", node.peer_address), MembershipRefused)
        self.assertEqual(refused.reason, "wrong_node")
        self.assertEqual(refused.detail, f"node 4 (node-4) responds at {node.peer_address}, not node db-d")
        self.assertEqual(
            self.cluster.error(self.leader.promote_member("db-d"), MembershipRefused).reason, "unknown_member"
        )
        self.assertEqual(self.leader.learner_ids, set())

    def test_learner_can_be_promoted_through_follower_that_does_not_know_it(self) -> None:
        """The leader uses its own record of the learner's address, so the forwarding follower does not need it."""
        node = self.cluster.make(4)
        lagging = self.follower
        self.cluster.isolate(lagging)
        self.cluster.result(self.leader.add_learner(4, node.peer_address, "client4:8000"))
        self.assertNotIn(4, lagging.learner_ids)
        self.cluster.network.heal()
        membership = self.cluster.result(lagging.promote_member(4))
        self.assertEqual(membership.voter_ids, {1, 2, 3, 4})
        member = member_in(membership, 4)
        self.assertEqual((member.peer_address, member.client_address), (node.peer_address, "client4:8000"))
        self.assertEqual(self.cluster.error(lagging.promote_member(9), MembershipRefused).reason, "unknown_member")

    def test_adding_a_member_is_idempotent(self) -> None:
        """A caller may retry after an unknown outcome."""
        node = self.blank()
        for _ in range(2):
            self.assertEqual(self.cluster.result(self.leader.add_learner(4, node.peer_address)).learner_ids, {4})
        for _ in range(2):
            self.assertEqual(self.cluster.result(self.leader.add_voter(4, node.peer_address)).voter_ids, {1, 2, 3, 4})

    def test_non_blocking_add_learner_does_not_wait_for_catch_up(self) -> None:
        node = self.blank()
        adding = self.leader.add_learner(4, node.peer_address, blocking=False)
        self.cluster.until(lambda: node.node_id in self.leader.learner_ids)
        self.cluster.network.partition([node.peer_address], [self.leader.peer_address])
        self.assertEqual(self.cluster.result(adding).learner_ids, {4})

    def test_slowly_responding_node_can_be_added_and_moved(self) -> None:
        """A node that has just started may take longer to respond than the heartbeat timeout allows."""
        node = self.blank()
        self.cluster.network.link(self.leader.peer_address, node.peer_address).delay = (2.0, 2.0)
        for _ in range(2):
            adding = self.leader.add_learner(4, node.peer_address, blocking=False)
            self.assertEqual(self.cluster.result(adding).learner_ids, {4})
        self.cluster.result(self.leader.move_member(4, node.peer_address))

    def test_promotion_waits_for_unreachable_learner(self) -> None:
        node = self.blank()
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.isolate(node)
        self.cluster.run(5.0)
        promoting = self.leader.promote_member(4)
        self.cluster.run(5.0)
        self.assertNoResult(promoting)
        self.cluster.network.heal()
        self.assertEqual(self.cluster.result(promoting).voter_ids, {1, 2, 3, 4})

    def test_promotion_waits_for_learner_that_has_just_missed_a_heartbeat(self) -> None:
        node = self.blank()
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.isolate(node)
        self.cluster.run(1.0)
        promoting = self.leader.promote_member(4)
        self.cluster.run(1.0)
        self.assertNoResult(promoting)
        self.cluster.network.heal()
        self.assertEqual(self.cluster.result(promoting).voter_ids, {1, 2, 3, 4})

    def test_promotion_waits_for_learner_with_a_full_disk(self) -> None:
        node = self.blank()
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        parts(node).driver.disk_full(True)
        self.cluster.run(0.3)
        promoting = self.leader.promote_member(4)
        self.assertNoResult(promoting)
        parts(node).driver.disk_full(False)
        self.assertEqual(self.cluster.result(promoting).voter_ids, {1, 2, 3, 4})

    def test_add_voter_times_out_but_promotes_learner_once_it_catches_up(self) -> None:
        """The error says that the promotion is still pending (J-47)."""
        node = self.blank()
        adding = self.leader.add_voter(4, node.peer_address, timeout=3.0)
        self.cluster.until(lambda: node.node_id in self.leader.learner_ids)
        self.cluster.network.partition([node.peer_address], [self.leader.peer_address])
        self.assertIn("as soon as it has caught up", str(self.cluster.error(adding, OutcomeUnknown, seconds=4.0)))
        self.assertEqual((self.leader.voter_ids, self.leader.learner_ids), ({1, 2, 3}, {4}))
        self.cluster.network.heal()
        self.cluster.result(self.leader.wait.voter_ids({1, 2, 3, 4}, timeout=10.0))

    def test_wrong_or_unreachable_node_is_not_added(self) -> None:
        """The node at the address must have the given id, and must not belong to another cluster (J-12)."""
        other = self.blank(4)
        self.cluster.result(other.bootstrap())
        cases = (
            (5, other.peer_address, "wrong_node", "responds at node4:7000, not node 5"),
            (4, other.peer_address, "wrong_node", "a node of another cluster"),
            (5, "nowhere:1", "unreachable", "node 5 does not respond at nowhere:1: the connection was refused"),
        )
        for node_id, address, reason, detail in cases:
            with self.subTest(detail):
                error = self.cluster.error(self.leader.add_learner(node_id, address), MembershipRefused)
                self.assertEqual(error.reason, reason)
                self.assertIn(detail, error.detail)
        self.assertEqual(self.leader.learner_ids, frozenset())

    def test_removed_voter_stops_and_its_id_cannot_be_reused(self) -> None:
        """The node stops with ``NodeRemoved`` as the cause (H-47, J-65, H-49)."""
        node = self.follower
        stopped = node.when_stopped()
        membership = self.cluster.result(self.leader.remove_member(node.node_id))
        self.assertEqual(membership.voter_ids, {1, 2, 3} - {node.node_id})
        self.assertIsInstance(self.cluster.result(stopped), NodeRemoved)
        del self.cluster.nodes[node.node_id]
        back = self.cluster.make(node.node_id, log=MemLogStore(node.node_id))
        for address in (back.peer_address, "nowhere:1"):  # the address is never contacted
            error = self.cluster.error(self.leader.add_learner(node.node_id, address), MembershipRefused)
            self.assertEqual(error.reason, "tombstoned")
            self.assertIn("was used by a former member and can never be used again; 4 is free", error.detail)
        self.cluster.result(self.leader.propose(["set", "a", 1]))

    def test_removed_leader_commits_its_removal_and_then_stops(self) -> None:
        """A leader that removes itself leads until the change is committed, so that the caller gets a result (H-42)."""
        stopped = self.leader.when_stopped()
        membership = self.cluster.result(self.leader.remove_member(self.leader.node_id))
        self.assertEqual(membership.voter_ids, {1, 2, 3} - {self.leader.node_id})
        self.assertIsInstance(self.cluster.result(stopped), NodeRemoved)
        del self.cluster.nodes[self.leader.node_id]
        new = self.cluster.leader()
        self.cluster.result(new.propose(["set", "a", 1]))

    def test_successor_of_a_removed_leader_is_elected_at_once_although_it_knows_of_the_removal(self) -> None:
        """Messages arrive in order, so the commit index comes before the request to campaign (H-42)."""
        self.cluster.network.default.delay = (0.002, 0.002)
        others = self.cluster.followers()
        self.cluster.result(self.leader.remove_member(self.leader.node_id))
        self.cluster.until(lambda: any(each.is_leader for each in others), 0.05)

    def test_refusal_does_not_name_a_leader_that_was_removed(self) -> None:
        """A follower goes on following that leader until the election."""
        removed = self.leader.node_id
        follower = self.follower
        self.cluster.network.default.delay = (0.02, 0.02)
        removing = self.leader.remove_member(removed)
        self.cluster.until(lambda: removed in parts(follower).core.membership.tombstones)
        self.assertEqual(follower.metrics().leader_id, removed)

        error = self.failureResultOf(follower.transfer_leadership(forward=False), NotLeader).value
        self.assertEqual((error.leader_id, error.leader_address), (None, ""))
        self.assertIsNone(follower.serving.leader_member())
        self.cluster.result(removing)

    def test_refusal_does_not_name_the_leader_that_refuses(self) -> None:
        """A caller that follows the redirection would only be refused again."""
        other_term = self.leader.metrics().term + 1
        request = OperateRequest(
            other_term, oldest=0, number=0, operation="remove_learner", arguments=b"\xa1gnode_id\x09", timeout_ms=1000
        )
        refusal = self.leader.raft_service.handle(envelope_from(self.follower, self.leader), request)
        reply: Any = self.cluster.result(refusal)
        self.assertEqual(reply.error, "not_leader")
        self.assertIsNone(cbor.loads(reply.payload)["leader_id"])

    def test_member_removed_while_isolated_stops_when_it_reconnects(self) -> None:
        """An isolated member learns of its removal when the other members refuse its requests (H-47)."""
        node = self.follower
        self.cluster.isolate(node)
        stopped = node.when_stopped()
        self.cluster.result(self.leader.remove_member(node.node_id))
        self.cluster.run(10.0)
        self.assertNoResult(stopped)
        self.cluster.network.heal()
        self.assertIsInstance(self.cluster.result(stopped), NodeRemoved)

    def learner(self) -> ConsensusNode:
        """Return a learner that has the whole log."""
        node = self.blank()
        self.cluster.result(self.leader.add_learner(node.node_id, node.peer_address))
        self.cluster.settle()
        return node

    def test_learner_removed_while_it_was_down_stops_when_it_is_started_again(self) -> None:
        node_id = self.learner().node_id
        self.cluster.crash(node_id)
        self.cluster.result(self.leader.remove_member(node_id))
        self.cluster.run(10.0)

        lines = log_lines(self)
        again = self.cluster.make(node_id)
        self.assertIsInstance(self.cluster.result(again.when_stopped()), NodeRemoved)
        self.assertNotIn("quorum", "".join(lines))

    @pytest.mark.slow
    def test_learner_removed_while_isolated_stops_when_it_reconnects(self) -> None:
        node = self.learner()
        self.cluster.isolate(node)
        stopped = node.when_stopped()
        self.cluster.result(self.leader.remove_member(node.node_id))
        self.cluster.run(60.0, step=0.1)
        self.assertNoResult(stopped)

        self.cluster.network.heal()
        self.assertIsInstance(self.cluster.result(stopped), NodeRemoved)

    @pytest.mark.slow
    def test_learner_without_a_leader_keeps_running_if_it_was_not_removed(self) -> None:
        node = self.learner()
        self.cluster.crash(self.leader.node_id)
        self.cluster.crash(self.follower.node_id)
        self.cluster.run(60.0, step=0.1)
        self.assertNoResult(node.when_stopped())

    def test_removed_node_refuses_to_start(self) -> None:
        """A node whose own snapshot records its removal fails to start, even if no peer reports it (H-47)."""
        node = self.follower
        stopped = node.when_stopped()
        removing = self.leader.remove_member(node.node_id)
        self.cluster.until(lambda: node.node_id in parts(node).core.committed_membership.tombstones)
        self.cluster.until(lambda: node.metrics().last_applied >= node.metrics().commit_index)
        self.cluster.result(node.snapshot())
        self.cluster.result(removing)
        self.assertIsInstance(self.cluster.result(stopped), NodeRemoved)
        self.cluster.dead.append(self.cluster.nodes.pop(node.node_id))
        log, machine = self.cluster.logs[node.node_id].reopened(), node._runtime.store.reopened()  # type: ignore[attr-defined]
        with self.assertRaises(NodeRemoved):
            self.cluster.make(node.node_id, log=log, machine=machine)
        again = self.cluster.nodes.pop(node.node_id)
        self.cluster.dead.append(again)
        self.assertIsInstance(self.cluster.result(again.when_stopped()), NodeRemoved)
        self.cluster.error(again.propose(["time"]), NodeStopped)

    def test_wiped_member_is_refused_and_does_not_disturb_cluster(self) -> None:
        """A node with a member's id but a new directory gets no entries and causes no election (H-29, J-11, S-19)."""
        node = self.follower
        self.cluster.crash(node.node_id)
        self.cluster.network.heal()
        term = self.leader.metrics().term
        wiped = self.cluster.make(node.node_id, log=MemLogStore(node.node_id))
        self.cluster.run(10.0)
        self.assertEqual(self.leader.metrics().term, term)
        self.assertEqual((wiped.metrics().last.index, wiped.cluster_id), (0, b""))
        self.cluster.result(self.leader.propose(["set", "a", 1]))

    def test_malformed_forwarded_requests_are_refused(self) -> None:
        """Unknown operations, and missing, extra or mistyped arguments, change nothing (A-21)."""
        envelope = envelope_from(self.follower, self.leader)
        good = b"\xa1gnode_id\x09"
        cases = (
            ("explode", good),
            ("remove_learner", b"\xa0"),
            ("remove_learner", b"\xa1gnode_idctwo"),
            ("remove_learner", b"\xa1gnode_id\xf5"),
            ("remove_learner", b"\xff"),
            ("remove_learner", b"\x9a\x00\x01\x00\x00" + b"\x80" * (1 << 16)),
            ("remove_learner", b"\xa2gnode_id\x09eextra\x01"),
            ("add_voter", good),
            ("change_membership", b"\xa3eforce\xf4fretain\xf4fvoters\x81ctwo"),
        )
        for number, (name, payload) in enumerate(cases):
            with self.subTest(name=name, payload=payload):
                request = OperateRequest(
                    self.leader.metrics().term,
                    oldest=0,
                    number=number,
                    operation=name,
                    arguments=payload,
                    timeout_ms=1000,
                )
                self.cluster.error(self.leader.raft_service.handle(envelope, request), InvalidMessage)
        last = self.leader.metrics().last
        wrong = (
            ForwardedProposal(b"\xff", kind=1, session=0, sequence=0, timeout_ms=1000, frees=False, previous=None),
            ForwardedProposal(b"\x01", kind=2, session=0, sequence=0, timeout_ms=1000, frees=False, previous=None),
            ForwardedProposal(b"\x01", kind=1, session=1, sequence=0, timeout_ms=1000, frees=False, previous=None),
            ForwardedProposal(
                b"\x01", kind=1, session=1 << 63, sequence=1, timeout_ms=1000, frees=False, previous=None
            ),
            ForwardedProposal(b"\x01", kind=1, session=0, sequence=0, timeout_ms=0, frees=False, previous=None),
        )
        reply: Any = self.cluster.result(
            self.leader.raft_service.handle(
                envelope, ProposeRequest(self.leader.metrics().term, oldest=9, number=9, proposals=wrong)
            )
        )
        self.assertEqual(
            [each.error for each in reply.outcomes], ["conversion"] + ["invalid_message"] * (len(wrong) - 1)
        )
        self.assertEqual(self.leader.metrics().last, last)


class PresentVotersTests(NodeTestCase):
    """``change_membership`` is given the voters that the cluster has."""

    def test_change_succeeds_and_changes_nothing(self) -> None:
        self.cluster.result(self.leader.add_learner(4, self.cluster.make(4).peer_address))
        last = self.leader.metrics().last
        for node in (self.leader, self.follower):
            for retain in (False, True):
                membership = self.cluster.result(node.change_membership([3, 2, 1], retain))
                self.assertEqual((membership.voter_ids, membership.learner_ids), ({1, 2, 3}, {4}))
        self.assertEqual(self.leader.metrics().last, last)

    def test_single_voter_succeeds(self) -> None:
        only = self.leader.node_id
        for _ in range(2):
            membership = self.cluster.result(self.leader.change_membership([only], retain=True))
            self.assertEqual(membership.voter_ids, {only})

    def test_leader_without_a_quorum_does_not_succeed(self) -> None:
        """The others may have elected another leader, and changed the voters."""
        self.cluster.isolate(self.leader)
        error = self.cluster.error(self.leader.change_membership([1, 2, 3], timeout=0.5), MembershipRefused)
        self.assertEqual(error.reason, "not_ready")
        self.cluster.error(self.leader.change_membership([1, 2, 3], forward=False), NotLeader)

    def test_change_is_refused_until_the_configuration_is_committed_and_not_joint(self) -> None:
        chosen = [self.leader.node_id, self.follower.node_id]
        self.cluster.network.default.delay = (0.02, 0.02)
        first = self.leader.change_membership(chosen, retain=True)
        for is_joint in (True, False):
            self.cluster.until(lambda: self.leader.metrics().joint == is_joint)  # noqa: B023
            error = self.failureResultOf(self.leader.change_membership(chosen), MembershipRefused).value
            self.assertEqual(error.reason, "in_progress")
        self.cluster.result(first)

    def test_change_is_refused_if_another_begins_before_the_leader_is_confirmed(self) -> None:
        same = self.leader.change_membership([1, 2, 3])
        other = self.leader.remove_member(self.follower.node_id, retain=True)
        self.assertEqual(self.cluster.error(same, MembershipRefused).reason, "in_progress")
        self.cluster.result(other)


class QuorumTests(NodeTestCase):
    def test_removal_is_refused_if_quorum_would_need_a_just_crashed_voter(self) -> None:
        """Removing one of the two live voters would leave the cluster without a quorum (H-45)."""
        alive, dead = (node.node_id for node in self.cluster.followers())
        self.cluster.crash(dead)
        self.cluster.run(0.6)
        self.assertIn(self.leader.node_id, self.leader.voter_ids)
        error = self.cluster.error(self.leader.remove_member(alive), MembershipRefused)
        self.assertEqual(error.reason, "quorum_at_risk")
        self.assertFalse(self.leader.serving.membership.joint)
        self.assertEqual(self.cluster.result(self.leader.remove_member(dead)).voter_ids, {self.leader.node_id, alive})
        self.cluster.result(self.leader.propose(["set", "a", 1]))

    def test_just_crashed_learner_is_not_promoted(self) -> None:
        """Two voters are both needed for a quorum, so promoting a crashed learner would stop all writes (H-44)."""
        for follower in self.cluster.followers():
            self.cluster.result(self.leader.remove_member(follower.node_id))
        node = self.cluster.make(4)
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.crash(4)
        self.cluster.run(0.6)
        error = self.cluster.error(self.leader.change_membership([self.leader.node_id, 4]), MembershipRefused)
        self.assertEqual(error.reason, "not_caught_up")
        self.cluster.result(self.leader.propose(["set", "a", 1]))


class TransferTests(NodeTestCase):
    def test_leadership_transfer_makes_given_target_the_leader(self) -> None:
        target = self.follower
        self.assertEqual(self.cluster.result(self.leader.transfer_leadership(target.node_id)), target.node_id)
        self.cluster.until(lambda: target.is_leader)
        self.assertFalse(self.leader.is_leader)

    def test_leadership_transfer_without_target_returns_new_leader(self) -> None:
        taken = self.cluster.result(self.leader.transfer_leadership())
        self.cluster.until(lambda: self.cluster.nodes[taken].is_leader)

    def test_leadership_transfer_can_be_requested_at_follower(self) -> None:
        node = self.follower
        self.assertEqual(self.cluster.result(node.transfer_leadership(node.node_id)), node.node_id)
        self.cluster.until(lambda: node.is_leader)
