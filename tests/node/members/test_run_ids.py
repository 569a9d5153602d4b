"""Two processes never speak for one member: copies of a data directory, and old ones, are found out (H-29)."""

from __future__ import annotations

import copy
from dataclasses import replace
from random import Random
from typing import Any

from tests.kits.node_cluster import NodeTestCase, envelope_from, log_lines
from zlayer_consensus.errors import (
    DirectoryOutdated,
    InvalidMessage,
    NodeStopped,
    SenderUnconfirmed,
    WrongCertificate,
)
from zlayer_consensus.network import DigestRequest
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import HeartbeatRequest, RunId
from zlayer_consensus.storage import MemLogStore

from ...kits.node_cluster import NodeCluster, parts

DIGEST = DigestRequest()


class LivesTests(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.settle()
        self.victim = self.follower.node_id

    def stop(self) -> MemLogStore:
        """Stop the follower; return a copy of its log."""
        self.cluster.crash(self.victim)
        copied: MemLogStore = copy.deepcopy(self.cluster.logs[self.victim])
        copied._random_bytes = Random(99).randbytes  # the ids of its lives are its own
        return copied

    def start(self) -> ConsensusNode:
        """Start the follower again, with its own log, and let it tell the others."""
        node = self.cluster.make(self.victim)
        self.cluster.run(0.1)
        return node

    def cause(self, node: ConsensusNode) -> Any:
        """Wait until a node has stopped; return why."""
        return self.cluster.result(node.when_stopped())

    def assert_works(self, *nodes: ConsensusNode) -> None:
        """These nodes go on, and form a majority if one is missing."""
        self.cluster.result(self.cluster.leader(node.node_id for node in nodes).propose(["add", "n", 1]))
        self.assertEqual([False] * len(nodes), [node.metrics().stopped for node in nodes])

    def test_copy_beside_the_original(self) -> None:
        """It stops, wherever it is, and says what to do; the original goes on."""
        copied = self.stop()
        original = self.start()
        impostor = self.cluster.make(9, copied.reopened())  # as its directory says, it is the member
        self.assertEqual(self.victim, impostor.node_id)
        error = self.cause(impostor)
        self.assertIsInstance(error, DirectoryOutdated)
        self.assertIn("empty this one, start the node again, and replace node", str(error))
        del self.cluster.nodes[9]
        self.assert_works(*self.cluster.nodes.values())
        self.assertIs(original, self.cluster.nodes[self.victim])

    def test_copy_that_speaks_first(self) -> None:
        """Before the original has started, it is refused everywhere; afterwards it stops, and the original goes on."""
        copied = self.stop()
        impostor = self.cluster.make(9, copied.reopened())
        self.cluster.run(20.0)
        self.assertEqual((impostor.metrics().stopped, impostor.leader_id), (False, None))
        original = self.start()
        self.assertIsInstance(self.cause(impostor), DirectoryOutdated)
        del self.cluster.nodes[9]
        self.cluster.run(20.0)
        self.assert_works(original, self.lead)

    def test_copy_of_the_only_voter(self) -> None:
        """It elects itself. The learner follows the original, whichever speaks first."""
        cluster = NodeCluster(self, seed=2)
        lead = cluster.begin(1)
        cluster.result(lead.add_learner(4, cluster.make(4).address))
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

    def test_copy_that_a_follower_hears_of_before_the_original(self) -> None:
        """Its word does not count: the follower asks at the member's address."""
        copied = self.stop()
        other = next(node for node in self.cluster.followers() if node.node_id != self.victim)
        self.cluster.network.cut(self.cluster.address(self.victim), other.address)
        original = self.start()
        impostor = self.cluster.make(9, copied.reopened())
        self.cluster.network.cut(impostor.address, self.lead.address)
        self.cluster.run(20.0)
        self.cluster.network.heal()
        self.assertIsInstance(self.cause(impostor), DirectoryOutdated)
        del self.cluster.nodes[9]
        self.cluster.run(20.0)
        self.assert_works(original, self.lead, other)

    def test_copy_that_spoke_to_a_follower_that_did_not_know_the_member_yet(self) -> None:
        """What it said as a stranger does not count when the follower has caught up."""
        behind = self.cluster.nodes[self.victim]
        new = self.cluster.make(4)
        self.cluster.isolate(behind)
        self.cluster.result(self.lead.add_learner(4, new.address))
        greeting = envelope_from(new, behind)
        self.cluster.result(behind.handle(replace(greeting, sender_run_id=RunId(1, b"a copy's")), DIGEST))
        self.cluster.network.heal()
        self.cluster.settle()
        self.cluster.result(behind.handle(greeting, DIGEST))
        self.assert_works(*self.cluster.nodes.values())

    def test_copy_is_never_believed_later(self) -> None:
        """However often it is started, and also if the others have forgotten, or are away."""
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

    def test_old_directory(self) -> None:
        """One that was restored from before the last start is found out by the first message that it gets."""
        old = self.stop()
        self.start()
        self.stop()
        self.cluster.network.cut(self.cluster.address(self.victim), self.cluster.address(self.lead.node_id))
        self.assertIsInstance(self.cause(self.cluster.make(self.victim, old.reopened())), DirectoryOutdated)

    def test_old_directory_that_was_started_unheard(self) -> None:
        """Its life is the latest then, but it does not continue the one that the others know."""
        old = self.stop()
        self.start()
        self.stop()
        for _ in range(5):
            old = old.reopened()
        self.assertIsInstance(self.cause(self.cluster.make(self.victim, old.reopened())), DirectoryOutdated)

    def test_the_others_remember_over_their_own_restarts(self) -> None:
        old = self.stop()
        self.start()
        self.stop()
        for node_id in list(self.cluster.nodes):
            self.cluster.crash(node_id)
            self.cluster.make(node_id)
        self.assertIsInstance(self.cause(self.cluster.make(self.victim, old.reopened())), DirectoryOutdated)

    def test_restarts_are_believed(self) -> None:
        """In whatever order members stop and start, none takes another for a copy."""
        random = Random(5)
        for _ in range(12):
            node_id = random.choice(list(self.cluster.nodes))
            self.cluster.crash(node_id)
            self.cluster.run(random.choice((0.0, 0.01, 3.0)))
            self.cluster.make(node_id)
        self.assert_works(*self.cluster.nodes.values())

    def test_restart_of_a_member_that_does_not_answer_yet(self) -> None:
        """The others refuse it until it does. That is no news, unless it lasts."""
        lines = log_lines(self)
        self.stop()
        node = self.cluster.make(self.victim)
        self.cluster.network.detach(node.address)
        refused = self.lead.handle(envelope_from(node, self.lead), DIGEST)
        self.cluster.error(refused, SenderUnconfirmed)
        self.cluster.run(1.0)
        self.cluster.network.attach(node.address, node)
        self.assert_works(*self.cluster.nodes.values())
        self.cluster.run(10.0)
        self.assertEqual([], [line for line in lines if "this node's messages" in line])

    def message(self, **changes: Any) -> Any:
        """Hand the leader a heartbeat from the follower, changed so."""
        envelope = envelope_from(self.cluster.nodes[self.victim], self.lead)
        return self.lead.handle(replace(envelope, **changes), HeartbeatRequest(1, 0, 1))

    def test_member_that_speaks_for_another(self) -> None:
        """A-02: its own certificate proves its own name only. Any member may speak for a node that is not known yet."""
        envelope, leader = envelope_from(self.cluster.nodes[self.victim], self.lead), f"node-{self.lead.node_id}"
        for sender, certified in ((self.victim, leader), (self.victim, ""), (99, "")):
            refused = self.lead.handle(replace(envelope, sender_id=sender, sender_name=certified), DIGEST)
            self.assertEqual(self.failureResultOf(refused, WrongCertificate).value.peer_status, 403)
        stranger = replace(envelope, sender_id=99, sender_incarnation=b"9" * 16, sender_name=leader)
        for message in (replace(envelope, sender_name=f"node-{self.victim}"), stranger):
            self.cluster.result(self.lead.handle(message, DIGEST))

    def test_stranger_with_the_data_directory_of_a_member(self) -> None:
        """It cannot say that a later life of the member has begun, which would stop the member for good."""
        later = self.cluster.nodes[self.victim]._log_store.run_id.next(b"x" * 8)
        self.failureResultOf(self.message(sender_id=99, sender_run_id=later), InvalidMessage)
        self.assert_works(*self.cluster.nodes.values())

    def test_late_message_of_an_earlier_life(self) -> None:
        """It is refused, and nobody stops for it."""
        earlier = self.cluster.nodes[self.victim]._log_store.run_id
        self.stop()
        node = self.start()
        error = self.failureResultOf(self.message(sender_run_id=earlier), DirectoryOutdated).value
        parts(node).run_ids.refused(error)
        self.assert_works(*self.cluster.nodes.values())

    def test_impossible_life_shuts_nobody_out(self) -> None:
        """What a broken node says of another one's lives, or of the receiver's, is not believed."""
        absurd = RunId(1 << 50, b"x" * 8)
        self.failureResultOf(self.message(sender_run_id=absurd), InvalidMessage)
        self.failureResultOf(self.message(target_run_id=absurd), InvalidMessage)
        self.stop()
        self.start()
        self.assert_works(*self.cluster.nodes.values())

    def test_stranger_stops_nobody(self) -> None:
        """It can name whatever life it wants, of the receiver or of itself. Nothing is written, and little is kept."""
        later = self.lead._log_store.run_id.next(b"x" * 8)
        self.patch(self.lead._log_store, "save_run_ids", self.fail)
        for n in range(1000):
            stranger = {"sender_id": 100 + n, "sender_incarnation": n.to_bytes(16, "big")}
            self.failureResultOf(self.message(**stranger, target_run_id=later), DirectoryOutdated)
            _ = self.message(**stranger, sender_run_id=RunId(9, b"y" * 8)).addErrback(lambda _: None)
        self.assertLess(len(parts(self.lead).run_ids.newest), 20)
        self.assert_works(*self.cluster.nodes.values())

    def test_member_that_hears_of_a_later_life_of_its_own(self) -> None:
        """It answers nothing any more, not even the message that told it."""
        mine = self.lead._log_store.run_id
        self.failureResultOf(self.message(target_run_id=mine.next(b"x" * 8)), DirectoryOutdated)
        self.failureResultOf(self.message(), NodeStopped)
        self.assertIsInstance(self.cause(self.lead), DirectoryOutdated)
