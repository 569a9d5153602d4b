"""Run ids detect copied and outdated data directories, so that two processes never act as one member (H-29)."""

from __future__ import annotations

import copy
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase, envelope_from, log_lines, parts
from zlayer_consensus.errors import (
    DirectoryOutdated,
    InvalidMessage,
    NodeStopped,
    SenderUnconfirmed,
    WrongCertificate,
)
from zlayer_consensus.network import DigestRequest, IdentifyRequest
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import HeartbeatRequest, RunId
from zlayer_consensus.storage import MemLogStore

from .._helpers import record_requests

DIGEST = DigestRequest()


class RunIdTests(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.settle()
        self.victim = self.follower.node_id

    def stop(self) -> MemLogStore:
        """Stop the follower; return a copy of its log."""
        self.cluster.crash(self.victim)
        copied: MemLogStore = copy.deepcopy(self.cluster.logs[self.victim])
        copied._random_bytes = Random(99).randbytes  # the copy generates its own run ids
        return copied

    def start(self) -> ConsensusNode:
        """Restart the follower with its own log, and let it contact the others."""
        node = self.cluster.make(self.victim)
        self.cluster.run(0.1)
        return node

    def cause(self, node: ConsensusNode) -> Any:
        """Wait until a node has stopped; return why."""
        return self.cluster.result(node.when_stopped())

    def assert_works(self, *nodes: ConsensusNode) -> None:
        """Check that these nodes are running and can commit a command."""
        self.cluster.result(self.cluster.leader(node.node_id for node in nodes).propose(["add", "n", 1]))
        self.assertEqual([False] * len(nodes), [node.metrics().stopped for node in nodes])

    def test_node_with_copied_directory_stops_if_original_is_running(self) -> None:
        copied = self.stop()
        original = self.start()
        impostor = self.cluster.make(9, copied.reopened())  # it takes the member's id from the data directory
        self.assertEqual(self.victim, impostor.node_id)
        error = self.cause(impostor)
        self.assertIsInstance(error, DirectoryOutdated)
        self.assertIn("empty this one, start the node again, and replace node", str(error))
        del self.cluster.nodes[9]
        self.assert_works(*self.cluster.nodes.values())
        self.assertIs(original, self.cluster.nodes[self.victim])

    @pytest.mark.slow
    def test_node_with_copied_directory_is_refused_and_stops_once_original_starts(self) -> None:
        copied = self.stop()
        impostor = self.cluster.make(9, copied.reopened())
        self.cluster.run(20.0)
        self.assertEqual((impostor.metrics().stopped, impostor.leader_id), (False, None))
        original = self.start()
        self.assertIsInstance(self.cause(impostor), DirectoryOutdated)
        del self.cluster.nodes[9]
        self.cluster.run(20.0)
        self.assert_works(original, self.leader)

    def test_node_with_copied_directory_of_sole_voter_stops_once_original_starts(self) -> None:
        """The copy elects itself, but the learner follows only the original."""
        cluster = NodeCluster(self, seed=2)
        leader = cluster.bootstrap(1)
        cluster.result(leader.add_learner(4, cluster.make(4).peer_address))
        cluster.settle()
        copied = copy.deepcopy(cluster.logs[1])
        copied._random_bytes = Random(99).randbytes
        cluster.crash(1)
        impostor = cluster.make(9, copied.reopened())
        cluster.run(5.0)
        original = cluster.make(1)
        self.assertIsInstance(cluster.result(impostor.when_stopped()), DirectoryOutdated)
        del cluster.nodes[9]
        cluster.result(original.propose(["add", "n", 1]))
        cluster.settle()

    @pytest.mark.slow
    def test_follower_accepts_original_after_contact_from_node_with_copied_directory(self) -> None:
        """A follower confirms a run id at the member's recorded address, so a copy cannot lock the original out."""
        copied = self.stop()
        other = next(node for node in self.cluster.followers() if node.node_id != self.victim)
        self.cluster.network.cut(self.cluster.address(self.victim), other.peer_address)
        original = self.start()
        impostor = self.cluster.make(9, copied.reopened())
        self.cluster.network.cut(impostor.peer_address, self.leader.peer_address)
        self.cluster.run(20.0)
        self.cluster.network.heal()
        self.assertIsInstance(self.cause(impostor), DirectoryOutdated)
        del self.cluster.nodes[9]
        self.cluster.run(20.0)
        self.assert_works(original, self.leader, other)

    @pytest.mark.slow
    def test_run_id_from_sender_that_was_not_yet_known_as_member_is_ignored(self) -> None:
        """A lagging follower that kept a copy's run id would refuse the real member after catching up."""
        behind = self.cluster.nodes[self.victim]
        new = self.cluster.make(4)
        self.cluster.isolate(behind)
        self.cluster.result(self.leader.add_learner(4, new.peer_address))
        greeting = envelope_from(new, behind)
        self.cluster.result(behind.raft_service.handle(replace(greeting, sender_run_id=RunId(1, b"a copy's")), DIGEST))
        self.cluster.network.heal()
        self.cluster.settle()
        self.cluster.result(behind.raft_service.handle(greeting, DIGEST))
        self.assert_works(*self.cluster.nodes.values())

    def test_data_directory_detected_as_a_copy_is_refused_at_every_start(self) -> None:
        copied = self.stop()
        self.start()
        copied = copied.reopened()
        self.cause(self.cluster.make(9, copied))
        del self.cluster.nodes[9]
        for _ in range(12):
            copied = copied.reopened()
            with self.assertRaises(DirectoryOutdated):
                self.cluster.make(9, copied)
            del self.cluster.nodes[9]

    def test_node_with_outdated_directory_stops_at_first_message_it_receives(self) -> None:
        """A directory restored from an old backup lacks the node's latest run id, which the peers' messages carry."""
        old = self.stop()
        self.start()
        self.stop()
        self.cluster.network.cut(self.cluster.address(self.victim), self.cluster.address(self.leader.node_id))
        self.assertIsInstance(self.cause(self.cluster.make(self.victim, old.reopened())), DirectoryOutdated)

    def test_outdated_directory_is_detected_even_with_higher_start_counter(self) -> None:
        """Restarting an old copy raises its start counter, but its run does not descend from the one peers know."""
        old = self.stop()
        self.start()
        self.stop()
        for _ in range(5):
            old = old.reopened()
        self.assertIsInstance(self.cause(self.cluster.make(self.victim, old.reopened())), DirectoryOutdated)

    def test_outdated_directory_is_detected_after_peers_restart(self) -> None:
        old = self.stop()
        self.start()
        self.stop()
        for node_id in list(self.cluster.nodes):
            self.cluster.crash(node_id)
            self.cluster.make(node_id)
        self.assertIsInstance(self.cause(self.cluster.make(self.victim, old.reopened())), DirectoryOutdated)

    def test_follower_greets_a_new_member_and_the_others_not_again(self) -> None:
        """Followers send each other nothing else from which they could learn a run id."""
        self.cluster.run(1.5)  # a greeting during the bootstrap may have come too early, and is repeated
        greetings = record_requests(self.cluster, self.follower, IdentifyRequest)
        new = self.cluster.make(4)
        # If the new member called first, the follower would call it back in any case.
        self.cluster.network.link(new.peer_address, self.cluster.address(self.victim)).hangs = True
        self.cluster.result(self.leader.add_voter(4, new.peer_address))
        self.cluster.run(0.5)
        self.assertEqual({each.address for each in greetings}, {new.peer_address})

    def test_restarted_node_is_never_mistaken_for_a_copied_directory(self) -> None:
        random = Random(5)
        for _ in range(12):
            node_id = random.choice(list(self.cluster.nodes))
            self.cluster.crash(node_id)
            self.cluster.run(random.choice((0.0, 0.01, 3.0)))
            self.cluster.make(node_id)
        self.assert_works(*self.cluster.nodes.values())

    def test_briefly_unreachable_restarted_member_is_refused_without_log_message(self) -> None:
        """Peers refuse a restarted member until it confirms its run id. A short delay is normal and is not logged."""
        lines = log_lines(self)
        self.stop()
        node = self.cluster.make(self.victim)
        self.cluster.network.detach(node.peer_address)
        refused = self.leader.raft_service.handle(envelope_from(node, self.leader), DIGEST)
        self.cluster.error(refused, SenderUnconfirmed)
        self.cluster.run(1.0)
        self.cluster.network.attach(node.peer_address, node)
        self.assert_works(*self.cluster.nodes.values())
        self.cluster.run(10.0)
        self.assertEqual([], [line for line in lines if "this node's messages" in line])

    def message(self, **changes: Any) -> Any:
        """Deliver a heartbeat from the follower to the leader, with these changes to the envelope."""
        envelope = envelope_from(self.cluster.nodes[self.victim], self.leader)
        return self.leader.raft_service.handle(
            replace(envelope, **changes), HeartbeatRequest(term=1, commit=0, round=1)
        )

    def test_certificate_of_one_member_cannot_be_used_for_another(self) -> None:
        """A known sender must use its own certificate. A sender that is not known yet may use any member's (A-02)."""
        envelope, leader = envelope_from(self.cluster.nodes[self.victim], self.leader), f"node-{self.leader.node_id}"
        for sender, certified in ((self.victim, leader), (self.victim, ""), (99, "")):
            refused = self.leader.raft_service.handle(
                replace(envelope, sender_id=sender, sender_name=certified), DIGEST
            )
            self.assertEqual(self.failureResultOf(refused, WrongCertificate).value.peer_status, 403)
        non_member = replace(envelope, sender_id=99, sender_incarnation=b"9" * 16, sender_name=leader)
        for message in (replace(envelope, sender_name=f"node-{self.victim}"), non_member):
            self.cluster.result(self.leader.raft_service.handle(message, DIGEST))

    def test_non_member_with_incarnation_of_a_member_is_refused(self) -> None:
        """A non-member that used a member's incarnation could announce a later run and stop that member for good."""
        later = self.cluster.nodes[self.victim]._runtime.log_store.run_id.next(b"x" * 8)
        self.failureResultOf(self.message(sender_id=99, sender_run_id=later), InvalidMessage)
        self.assert_works(*self.cluster.nodes.values())

    def test_late_message_from_earlier_run_is_refused_and_stops_no_node(self) -> None:
        earlier = self.cluster.nodes[self.victim]._runtime.log_store.run_id
        self.stop()
        node = self.start()
        error = self.failureResultOf(self.message(sender_run_id=earlier), DirectoryOutdated).value
        parts(node).run_ids.refused(error)
        self.assert_works(*self.cluster.nodes.values())

    def test_first_message_of_a_restarted_member_is_served(self) -> None:
        self.stop()
        self.cluster.network.link(self.cluster.address(self.victim), self.leader.peer_address).rejects = True
        node = self.cluster.make(self.victim)
        self.cluster.result(self.leader.raft_service.handle(envelope_from(node, self.leader), DIGEST))

    def test_outdated_directory_that_responds_at_the_address_of_a_member_does_not_become_the_known_one(self) -> None:
        """The leader is down, and the outdated node reaches nobody, so nothing has told it to stop."""
        other = next(node for node in self.cluster.followers() if node.node_id != self.victim)
        old = self.stop()
        original = self.start()
        envelope = envelope_from(original, other)
        self.stop()
        self.cluster.crash(self.leader.node_id)
        self.cluster.network.link(original.peer_address, other.peer_address).rejects = True
        outdated = self.cluster.make(self.victim, old.reopened())

        later = replace(envelope, sender_run_id=envelope.sender_run_id.next(b"x" * 8))
        self.cluster.error(other.raft_service.handle(later, DIGEST), DirectoryOutdated)
        self.cluster.error(other.raft_service.handle(envelope_from(outdated, other), DIGEST), DirectoryOutdated)

    def test_run_id_of_a_member_that_was_just_removed_stays_on_disk(self) -> None:
        """A removal that is not committed yet may be undone."""
        removed = next(node for node in self.cluster.followers() if node.node_id != self.victim)
        incarnation = bytes.fromhex(removed.metrics().incarnation)
        self.cluster.result(self.leader.remove_member(removed.node_id))
        self.stop()
        self.start()  # the leader saves the new run id of this node
        self.assertIn(incarnation, self.cluster.logs[self.leader.node_id].known_run_ids)

    def test_run_id_with_implausibly_high_start_counter_is_refused_and_locks_no_member_out(self) -> None:
        """A faulty node may send a wrong run id for the sender or for the receiver."""
        absurd = RunId(1 << 50, b"x" * 8)
        self.failureResultOf(self.message(sender_run_id=absurd), InvalidMessage)
        self.failureResultOf(self.message(target_run_id=absurd), InvalidMessage)
        self.stop()
        self.start()
        self.assert_works(*self.cluster.nodes.values())

    def test_non_member_cannot_stop_a_node_with_forged_run_ids(self) -> None:
        """A node does not save the run ids of non-members to disk, and keeps only a few of them in memory."""
        later = self.leader._runtime.log_store.run_id.next(b"x" * 8)
        self.patch(self.leader._runtime.log_store, "save_run_ids", self.fail)
        for n in range(1000):
            non_member = {"sender_id": 100 + n, "sender_incarnation": n.to_bytes(16, "big")}
            self.failureResultOf(self.message(**non_member, target_run_id=later), DirectoryOutdated)
            _ = self.message(**non_member, sender_run_id=RunId(9, b"y" * 8)).addErrback(lambda _: None)
        self.assertLess(len(parts(self.leader).run_ids.newest), 20)  # of the 1,000 senders
        self.assert_works(*self.cluster.nodes.values())

    def test_member_stops_when_a_peer_knows_a_newer_run_id_for_it(self) -> None:
        """A newer run id proves that the member's data directory is outdated, so it refuses this and later requests."""
        mine = self.leader._runtime.log_store.run_id
        self.failureResultOf(self.message(target_run_id=mine.next(b"x" * 8)), DirectoryOutdated)
        self.failureResultOf(self.message(), NodeStopped)
        self.assertIsInstance(self.cause(self.leader), DirectoryOutdated)
