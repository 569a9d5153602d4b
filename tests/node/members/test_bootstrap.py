"""Bootstrapping and joining a cluster, and the checks on the envelope of each request."""

from __future__ import annotations

import dataclasses
from typing import Any
from unittest import mock

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase, parts
from zlayer_consensus.errors import (
    BootstrapMismatch,
    ClusterMismatch,
    IncarnationMismatch,
    InvalidMessage,
    NodeRemoved,
    NodeStopped,
    TargetMismatch,
    VersionTooOld,
)
from zlayer_consensus.network import Envelope, IdentifyReply, IdentifyRequest
from zlayer_consensus.node import ConsensusNode, InitialMember
from zlayer_consensus.raft import HeartbeatReply, HeartbeatRequest, LogId, VoteRequest
from zlayer_consensus.storage import MemLogStore


class BootstrapTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)

    def members(self, *ids: int) -> list[InitialMember]:
        return [self.cluster.member(node_id) for node_id in ids]

    def test_single_node_bootstraps_its_own_cluster(self) -> None:
        node = self.cluster.make(1)
        self.assertEqual((node.metrics().role, node.cluster_id), ("learner", b""))
        self.cluster.result(node.bootstrap())
        self.cluster.leader()
        self.assertEqual((node.voter_ids, len(node.cluster_id)), ({1}, 16))

    def test_members_can_be_a_mapping_from_ids_to_addresses(self) -> None:
        nodes = [self.cluster.make(node_id) for node_id in (1, 2)]
        addresses = {node.node_id: node.peer_address for node in nodes}
        for each in [node.bootstrap(addresses) for node in nodes]:
            self.cluster.result(each)
        self.assertEqual(self.cluster.leader().voter_ids, {1, 2})

    def test_members_of_another_type_are_refused(self) -> None:
        node = self.cluster.make(1)
        wrong: list[Any] = [[node.peer_address], [(1, node.peer_address)], node.peer_address]
        for members in wrong:
            self.assertIn("InitialMember", str(self.cluster.error(node.bootstrap(members), TypeError)))

    def test_node_without_cluster_starts_no_election(self) -> None:
        node = self.cluster.make(1)
        self.cluster.run(10.0)
        self.assertEqual((node.metrics().role, node.metrics().term, node.leader_id), ("learner", 0, None))

    def test_initial_members_compute_same_cluster_id(self) -> None:
        """The order of the list does not matter, but other data directories give another cluster id."""
        for node_id in (1, 2, 3):
            self.cluster.make(node_id)
        orders = ((1, 2, 3), (3, 2, 1), (2, 1, 3))
        waiting = [self.cluster.nodes[i].bootstrap(self.members(*orders[i - 1])) for i in (1, 2, 3)]
        for each in waiting:
            self.cluster.result(each)
        ids = {node.cluster_id for node in self.cluster.nodes.values()}
        self.assertEqual(len(ids), 1)
        other = NodeCluster(self, seed=2)
        self.assertNotEqual(ids, {other.bootstrap(1, 2, 3).cluster_id})

    def test_bootstrap_waits_for_all_initial_members(self) -> None:
        """No node writes to its log before the last member has called ``bootstrap``."""
        for node_id in (1, 2):
            self.cluster.make(node_id)
        waiting = [self.cluster.nodes[i].bootstrap(self.members(1, 2, 3)) for i in (1, 2)]
        self.cluster.run(5.0)
        for i, each in zip((1, 2), waiting, strict=True):
            self.assertNoResult(each)
            self.assertEqual(self.cluster.nodes[i].metrics().last.index, 0)
        self.cluster.make(3)
        self.cluster.run(5.0)
        self.assertNoResult(waiting[0])
        self.cluster.result(self.cluster.nodes[3].bootstrap(self.members(1, 2, 3)))
        for each in waiting:
            self.cluster.result(each)
        self.cluster.leader()

    def test_bootstrap_fails_if_member_lists_differ(self) -> None:
        """Nothing is written, and the error shows the other node's list."""
        for node_id in (1, 2):
            self.cluster.make(node_id)
        first = self.cluster.nodes[1].bootstrap(self.members(1, 2))
        second = self.cluster.nodes[2].bootstrap(self.members(1, 2, 3))
        error = self.cluster.error(first, BootstrapMismatch)
        self.assertIn("3 at node3:7000", error.detail)
        self.assertEqual(self.cluster.nodes[1].metrics().last.index, 0)
        second.cancel()
        _ = second.addErrback(lambda _: None)

    def test_error_shows_just_the_member_whose_client_address_or_name_differs(self) -> None:
        for node_id in (1, 2):
            self.cluster.make(node_id)
        ours = self.members(1, 2, 3)
        theirs = [*ours[:2], dataclasses.replace(ours[2], client_address="elsewhere:8000", name="third")]
        first, second = self.cluster.nodes[1].bootstrap(ours), self.cluster.nodes[2].bootstrap(theirs)
        there, here = self.cluster.error(first, BootstrapMismatch).detail.split("only this node's has")
        self.assertIn("(third, clients at elsewhere:8000)", there)
        self.assertIn("(node-3, clients at ", here)
        self.assertNotIn("node 1", there + here)
        second.cancel()
        _ = second.addErrback(lambda _: None)

    def test_bootstrap_fails_if_cluster_names_differ(self) -> None:
        self.cluster.make(1, cluster_name="red")
        self.cluster.make(2, cluster_name="blue")
        waiting = [self.cluster.nodes[i].bootstrap(self.members(1, 2)) for i in (1, 2)]
        self.assertIn("blue", self.cluster.error(waiting[0], BootstrapMismatch).detail)
        waiting[1].cancel()
        _ = waiting[1].addErrback(lambda _: None)

    def test_restarted_node_keeps_stored_cluster_name_and_ignores_configured_one(self) -> None:
        node = self.cluster.make(1, cluster_name="red")
        self.cluster.result(node.bootstrap(self.members(1)))
        self.cluster.leader()
        self.cluster.crash(1)
        again = self.cluster.make(1, cluster_name="blue")
        self.cluster.result(again.bootstrap(self.members(1)))
        self.cluster.leader()
        self.assertEqual(again.cluster_id, node.cluster_id)
        self.assertEqual(again.cluster_name, "red")

    def test_new_node_cannot_enter_existing_cluster_by_bootstrapping_with_a_longer_list(self) -> None:
        """The error tells the new node to use ``join``."""
        self.cluster.bootstrap(1)
        newcomer = self.cluster.make(2)
        error = self.cluster.error(newcomer.bootstrap(self.members(1, 2)), BootstrapMismatch)
        self.assertIn("has no member 2: start this node with 'join'", error.detail)

    def test_invalid_member_lists_are_refused(self) -> None:
        """``bootstrap`` fails at once for a list that omits this node or has duplicate or invalid entries (H-50)."""
        node = self.cluster.make(1)
        for members in (
            self.members(2, 3),
            self.members(1, 2, 2),
            [*self.members(1), InitialMember(2, self.cluster.address(1))],
            [InitialMember(1, "elsewhere:1")],
            [*self.members(1), InitialMember(0, "x:1")],
            [*self.members(1), InitialMember(2, "")],
            [],
        ):
            with self.subTest(members):
                self.failureResultOf(node.bootstrap(members), BootstrapMismatch)

    def test_bootstrap_fails_if_wrong_node_responds_at_an_address(self) -> None:
        """The error names the node that responded and the expected one (J-12)."""
        for node_id in (1, 2):
            self.cluster.make(node_id)
        self.cluster.network.attach("node3:7000", self.cluster.nodes[2])
        error = self.cluster.error(self.cluster.nodes[1].bootstrap(self.members(1, 3)), BootstrapMismatch)
        self.assertIn("node 2 responds at node3:7000, not node 3", error.detail)

    def test_bootstrap_fails_if_a_blank_node_has_the_listed_name_but_another_id(self) -> None:
        self.cluster.names[2] = "node-3"
        self.cluster.network.attach("node3:7000", self.cluster.make(2))
        self.cluster.error(self.cluster.make(1).bootstrap(self.members(1, 3)), BootstrapMismatch)

    def test_bootstrap_fails_if_an_unlisted_member_of_a_cluster_responds_at_an_address(self) -> None:
        self.cluster.network.attach("node3:7000", self.cluster.bootstrap(2))
        error = self.cluster.error(self.cluster.make(1).bootstrap(self.members(1, 3)), BootstrapMismatch)
        self.assertIn("node 2 responds at node3:7000, not node 3", error.detail)

    def test_bootstrap_completes_only_when_the_first_entry_is_durable(self) -> None:
        node = self.cluster.make(1)
        log, disk = self.cluster.logs[1], Deferred[None]()
        write = log.write
        with mock.patch.object(log, "write", side_effect=lambda each: disk.addCallback(lambda _: write(each))) as slow:
            waiting = node.bootstrap()
            self.cluster.until(lambda: slow.called)
        self.assertNoResult(waiting)
        disk.callback(None)
        self.cluster.result(waiting)

    def test_repeated_bootstrap_changes_nothing(self) -> None:
        """A member may call ``bootstrap`` at every start with any list, whose addresses are only used as hints."""
        leader = self.cluster.bootstrap(1, 2, 3)
        last = leader.metrics().last
        lists = ((3, 1, 2), (1, 2), (leader.node_id, 7, 8), (7, 8), ())
        for node in self.cluster.nodes.values():
            for ids in lists:
                self.cluster.result(node.bootstrap(self.members(*ids)))
            self.cluster.result(node.bootstrap())
        self.cluster.run(10.0)
        self.assertEqual((leader.metrics().last, leader.voter_ids), (last, {1, 2, 3}))

    def late_member(self) -> ConsensusNode:
        """Return node 3, restarted after it had responded to the others' bootstrap but had written nothing."""
        for node_id in (1, 2, 3):
            self.cluster.make(node_id)
        dying = self.cluster.nodes[3].bootstrap(self.members(1, 2, 3))
        self.cluster.run(0.005, step=0.001)  # it has sent its requests, but the others are not bootstrapping yet
        starts = [self.cluster.nodes[i].bootstrap(self.members(1, 2, 3)) for i in (1, 2)]
        while not all(each.called for each in starts):
            self.cluster.clock.advance(0.001)
        for each in starts:
            self.successResultOf(each)
        self.assertNoResult(dying)
        self.assertEqual(self.cluster.nodes[3].metrics().last.index, 0)
        self.cluster.crash(3)
        _ = dying.addErrback(lambda _: None)
        self.cluster.leader()
        return self.cluster.make(3)

    def test_late_initial_member_catches_up_with_running_cluster(self) -> None:
        late = self.late_member()
        self.cluster.result(late.bootstrap(self.members(1, 2, 3)))
        self.cluster.result(self.cluster.leader().propose(["set", "a", 1]))
        self.cluster.settle()
        self.assertEqual(late.machine.state, {"a": 1})

    def test_late_initial_member_learns_of_later_membership_changes(self) -> None:
        late = self.late_member()
        new = self.cluster.make(4)
        self.cluster.result(self.cluster.leader().add_learner(4, new.peer_address))
        self.cluster.result(late.bootstrap(self.members(1, 2, 3)))
        self.cluster.settle()
        self.assertEqual((late.voter_ids, late.learner_ids), ({1, 2, 3}, {4}))

    def test_late_bootstrap_succeeds_through_peer_without_initial_member_list(self) -> None:
        """A member that joined has no list of initial members, but it knows who belongs to its cluster."""
        late = self.late_member()
        log = self.cluster.logs[1]
        self.cluster.crash(1)
        log = log.reopened()
        log.identity = dataclasses.replace(log.identity, origin=b"")
        self.cluster.make(1, log)
        self.cluster.result(late.bootstrap(self.members(1, 2, 3)))
        self.cluster.settle()

    def test_late_bootstrap_skips_peer_that_has_no_entries_yet(self) -> None:
        """A peer that has just joined knows only the cluster id, so the bootstrapping node asks another peer."""
        late = self.late_member()
        identity = self.cluster.logs[1].identity
        self.cluster.crash(1)
        log = self.cluster.emptied(1)
        log.identity = dataclasses.replace(identity, origin=b"")
        self.cluster.make(1, log)
        self.cluster.network.partition([self.cluster.address(1)], [self.cluster.address(2)])
        self.cluster.result(late.bootstrap(self.members(1, 2, 3)))
        self.assertEqual(late.cluster_id, identity.cluster_id)
        self.cluster.network.heal()
        self.cluster.settle()

    def test_late_initial_member_can_bootstrap_with_a_different_member_list(self) -> None:
        """The cluster knows it by id and incarnation, and its configuration file may have been updated."""
        late = self.late_member()
        self.cluster.result(late.bootstrap(self.members(2, 3)))
        self.cluster.settle()
        self.assertEqual(late.voter_ids, {1, 2, 3})
        self.assertEqual(self.cluster.logs[3].identity.origin, self.cluster.logs[1].identity.origin)

    def test_late_initial_member_with_an_older_version_is_refused_and_writes_nothing(self) -> None:
        self.cluster.version = 2
        self.late_member()
        self.cluster.crash(3)
        self.cluster.version = 1
        late = self.cluster.make(3)
        self.cluster.error(late.bootstrap(self.members(1, 2, 3)), VersionTooOld)
        self.assertEqual((late.cluster_id, late.metrics().last.index), (b"", 0))

    def test_interrupted_bootstrap_finds_a_member_that_has_moved_since(self) -> None:
        """Its old address is in the stored list, and the new one in the given list."""
        first, second = self.cluster.make(1), self.cluster.make(2)
        with mock.patch.object(parts(first).driver, "bootstrap"):
            _ = first.bootstrap(self.members(1, 2)).addErrback(lambda _stopped: None)
            self.cluster.result(second.bootstrap(self.members(1, 2)))
            self.cluster.until(lambda: bool(first.cluster_id))
        for node_id in (1, 2):
            self.cluster.crash(node_id)

        self.cluster.addresses[2] = "new:7000"
        self.cluster.make(2)
        again = self.cluster.make(1)
        self.cluster.result(again.bootstrap(self.members(1, 2)), seconds=1.0)
        self.assertEqual(again.voter_ids, {1, 2})

    def test_interrupted_bootstrap_resumes_with_stored_list(self) -> None:
        """A node that stored its cluster identity but crashed before the first entry ignores a new list of members."""
        node = self.cluster.make(1)
        self.cluster.result(node.bootstrap())
        cluster_id = node.cluster_id
        blank = MemLogStore(1, random_bytes=lambda n: bytes.fromhex(node.metrics().incarnation))
        self.successResultOf(blank.open())
        self.successResultOf(blank.adopt(self.cluster.logs[1].identity))
        self.cluster.crash(1)
        again = self.cluster.make(1, log=blank.reopened())
        self.assertEqual(again.cluster_id, cluster_id)
        self.cluster.result(again.bootstrap(self.members(1, 2)))
        self.cluster.leader()
        self.assertEqual(again.voter_ids, {1})

    def test_pending_bootstrap_fails_when_node_stops(self) -> None:
        """A bootstrap has no timeout, so only the stop can end it (J-47)."""
        node = self.cluster.make(1)
        waiting = node.bootstrap(self.members(1, 2))
        self.cluster.run(1.0)
        self.cluster.result(node.shutdown())
        self.failureResultOf(waiting, NodeStopped)


class JoinTests(NodeTestCase):
    def test_join_completes_when_node_is_added(self) -> None:
        node = self.cluster.make(4)
        joining = node.join(["nowhere:1", self.leader.peer_address])
        self.cluster.run(1.0)
        self.assertNoResult(joining)
        self.assertEqual(node.cluster_id, self.leader.cluster_id)
        self.cluster.result(self.leader.add_voter(4, node.peer_address))
        self.cluster.result(joining)
        self.cluster.result(node.join(["nowhere:1"]))

    def test_join_waits_until_contacted_node_has_a_cluster(self) -> None:
        first, second = self.cluster.make(5), self.cluster.make(6)
        joining = second.join([first.peer_address])
        self.cluster.run(1.0)
        self.assertEqual(second.cluster_id, b"")
        self.cluster.result(first.bootstrap())
        self.cluster.until(lambda: second.cluster_id == first.cluster_id)
        self.cluster.until(lambda: first.metrics().leads)
        self.cluster.result(first.add_learner(6, second.peer_address))
        self.cluster.result(joining)

    def test_joining_node_stays_with_first_cluster_it_finds(self) -> None:
        """Later calls of ``join`` or ``bootstrap`` cannot move it to another cluster (H-30)."""
        node = self.cluster.make(4)
        joining = node.join([self.leader.peer_address])
        self.cluster.run(1.0)
        other = self.cluster.make(5)
        self.cluster.result(other.bootstrap())
        again = node.join([other.peer_address])
        self.cluster.result(node.bootstrap())
        self.cluster.run(5.0)
        self.assertEqual(node.cluster_id, self.leader.cluster_id)
        self.assertEqual(node.metrics().last.index, 0)
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.result(again)
        self.cluster.result(joining)


class EnvelopeTests(NodeTestCase):
    """A request with a wrong envelope is refused and changes nothing, not even the term (A-08)."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.follower
        self.cluster.settle()
        metrics = self.node.metrics()
        leader = self.leader.metrics()
        run_id = self.leader._runtime.log_store.run_id
        self.envelope = Envelope(
            self.node.cluster_id,
            leader.node_id,
            bytes.fromhex(leader.incarnation),
            metrics.node_id,
            bytes.fromhex(metrics.incarnation),
            run_id,
        )

    def deliver(self, node: ConsensusNode | None = None, request: Any = None, **changes: Any) -> Any:
        request = request or HeartbeatRequest(term=1_000_000, commit=0, round=1)
        return (node or self.node).raft_service.handle(dataclasses.replace(self.envelope, **changes), request)

    def refused(self, kind: type[Exception], **changes: Any) -> Any:
        before = self.node.metrics()
        error = self.failureResultOf(self.deliver(**changes), kind).value
        self.assertEqual(self.node.metrics(), before)
        return error

    def test_node_adopts_much_higher_term_and_reports_the_jump_in_its_metrics(self) -> None:
        """The term is legal, but too high for elections to explain it (H-15)."""
        term = self.node.metrics().term + 2_000_000
        self.deliver(request=HeartbeatRequest(term, commit=0, round=1))
        self.cluster.run(0.1)
        metrics = self.node.metrics()
        self.assertEqual((metrics.term, metrics.term_jumps), (term, 1))

    def test_request_from_another_cluster_is_refused(self) -> None:
        """The error has both cluster ids (H-30)."""
        error = self.refused(ClusterMismatch, cluster_id=bytes(16))
        self.assertEqual((error.expected, error.found), (self.node.cluster_id.hex(), bytes(16).hex()))

    def test_request_with_wrong_sender_or_target_is_refused(self) -> None:
        """The id or the data directory of either side is wrong, or the sender claims to be the receiver (H-28, H-29,
        H-31, J-11, J-12).
        """
        self.refused(TargetMismatch, target_id=9)
        self.refused(InvalidMessage, sender_id=self.node.node_id)
        self.assertIn("wiped or replaced", str(self.refused(IncarnationMismatch, target_incarnation=bytes(16))))
        error = self.refused(IncarnationMismatch, sender_incarnation=bytes(16))
        self.assertEqual(error.node_id, self.leader.node_id)

    def test_unknown_sender_from_same_cluster_is_accepted(self) -> None:
        """The sender may be a new member that the receiver has not learned of yet."""
        reply = self.deliver(
            sender_id=77, sender_incarnation=bytes(16), request=HeartbeatRequest(term=0, commit=0, round=1)
        )
        self.assertIsInstance(self.cluster.result(reply), HeartbeatReply)

    def test_request_from_removed_member_is_refused(self) -> None:
        """A node that has committed a member's removal refuses its requests with ``NodeRemoved`` (H-47, J-65)."""
        gone = next(node for node in self.cluster.followers() if node is not self.node)
        incarnation = bytes.fromhex(gone.metrics().incarnation)
        self.cluster.result(self.leader.remove_member(gone.node_id))
        self.cluster.result(self.leader.propose(["time"]))
        self.cluster.run(1.0)
        error = self.refused(NodeRemoved, sender_id=gone.node_id, sender_incarnation=incarnation)
        self.assertEqual(error.node_id, gone.node_id)

    def test_out_of_range_term_is_refused(self) -> None:
        """The request has no effect, and the node keeps running (H-15, A-24)."""
        self.refused(InvalidMessage, request=HeartbeatRequest(1 << 62, commit=0, round=1))
        self.refused(InvalidMessage, request=VoteRequest(-1, LogId(0, 0), campaign=1))
        self.cluster.result(self.leader.propose(["set", "a", 1]))

    def test_stopped_node_refuses_requests(self) -> None:
        node = self.node
        self.cluster.result(node.shutdown())
        self.failureResultOf(self.deliver(), NodeStopped)

    def test_blank_node_adopts_cluster_only_from_leader_that_knows_its_incarnation(self) -> None:
        blank = self.cluster.make(4)
        there: dict[str, Any] = {"target_id": 4, "target_incarnation": bytes.fromhex(blank.metrics().incarnation)}
        vote = VoteRequest(term=5, last=LogId(5, 5), campaign=1)
        self.failureResultOf(self.deliver(blank, vote, **there), ClusterMismatch)
        self.failureResultOf(self.deliver(blank, **{**there, "target_incarnation": bytes(16)}), IncarnationMismatch)
        self.failureResultOf(self.deliver(blank, **there, cluster_id=b""), InvalidMessage)
        self.assertEqual((blank.cluster_id, blank.metrics().term), (b"", 0))
        both = [self.deliver(blank, HeartbeatRequest(term=5, commit=0, round=n), **there) for n in (1, 2)]
        for each in both:
            self.assertIsInstance(self.cluster.result(each), HeartbeatReply)
        self.assertEqual(blank.cluster_id, self.envelope.cluster_id)
        self.assertEqual(self.cluster.logs[4].identity.cluster_id, self.envelope.cluster_id)
        self.failureResultOf(self.deliver(blank, **there, cluster_id=bytes(16)), ClusterMismatch)

    def test_bootstrapping_node_does_not_adopt_another_cluster(self) -> None:
        """A blank node that is waiting to bootstrap refuses a heartbeat from the leader of an existing cluster."""
        blank = self.cluster.make(4)
        waiting = blank.bootstrap([self.cluster.member(4), self.cluster.member(5)])
        self.cluster.run(0.5)
        there: dict[str, Any] = {"target_id": 4, "target_incarnation": bytes.fromhex(blank.metrics().incarnation)}
        self.failureResultOf(self.deliver(blank, **there), ClusterMismatch)
        waiting.cancel()
        _ = waiting.addErrback(lambda _: None)

    def test_identify_request_is_accepted_without_cluster_and_target_but_refused_with_wrong_ones(self) -> None:
        request = IdentifyRequest(b"")
        open_one: dict[str, Any] = {"cluster_id": b"", "target_id": 0, "target_incarnation": b""}
        reply = self.cluster.result(self.deliver(request=request, **open_one))
        assert isinstance(reply, IdentifyReply)
        self.assertEqual((reply.node_id, reply.cluster_id), (self.node.node_id, self.envelope.cluster_id))
        self.assertEqual(reply.leader_id, self.leader.node_id)
        self.failureResultOf(self.deliver(request=request, target_id=9), TargetMismatch)
        self.failureResultOf(self.deliver(request=request, cluster_id=bytes(16)), ClusterMismatch)
        self.failureResultOf(self.deliver(request=request, target_incarnation=bytes(16)), IncarnationMismatch)
