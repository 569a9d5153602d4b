"""The leader verifies an address before it records it, and members supply their own client addresses."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase
from zlayer_consensus.errors import MembershipRefused, NotLeader
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import MemLogStore

from .._helpers import member_in


class AddressTests(NodeTestCase):
    def move(self, node: ConsensusNode, address: str) -> None:
        """Make a node reachable only at another address."""
        self.cluster.network.detach(node.peer_address)
        self.cluster.network.attach(address, node)

    def twin(self, node: ConsensusNode, address: str) -> ConsensusNode:
        """Start a node with the same id and another data directory."""
        twin = ConsensusNode(
            node_id=node.node_id,
            peer_address=address,
            log_store=MemLogStore(node.node_id, random_bytes=lambda size: b"t" * size),
            state_machine=self.cluster.make_machine(),
            network=self.cluster.network.endpoint(address),
            clock=self.cluster.clock,
        )
        self.cluster.dead.append(twin)
        self.cluster.network.attach(address, twin)
        self.cluster.result(twin.start())
        return twin

    def refused(self, node: ConsensusNode, reason: str, address: str, client_address: str = "") -> str:
        """Check that a change of address is refused and has no effect, and return the error's detail."""
        before = self.leader.serving.membership
        changing = self.follower.move_member(node.node_id, address, client_address)
        error = self.cluster.error(changing, MembershipRefused)
        self.assertEqual(error.reason, reason)
        self.assertEqual(self.leader.serving.membership, before)
        return str(error.detail)

    def test_change_address_records_new_address_of_moved_member(self) -> None:
        """The client address comes from the member itself."""
        node = self.follower
        self.move(node, "elsewhere:1")
        membership = self.cluster.result(self.leader.move_member(node.node_id, "elsewhere:1"))
        member = member_in(membership, node.node_id)
        self.assertEqual((member.peer_address, member.former_address), ("elsewhere:1", node.peer_address))
        self.assertEqual((member.client_address, member.planned), (node.client_address, False))
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.cluster.settle()
        self.assertEqual(node.machine.state, {"a": 1})
        error = self.cluster.error(self.leader.move_member(9, "elsewhere:2"), MembershipRefused)
        self.assertEqual(error.reason, "unknown_member")

    def test_address_change_is_refused_if_nothing_listens_there(self) -> None:
        """The leader verifies its own new address as well as a follower's, because forwarded requests depend on it."""
        for node in (self.follower, self.leader):
            detail = self.refused(node, "unreachable", "elsewhere:1")
            self.assertIn(f"node {node.node_id} does not respond at elsewhere:1: the connection was refused", detail)

    def test_address_change_is_refused_if_another_node_responds_there(self) -> None:
        non_member = self.cluster.make(4)
        detail = self.refused(self.follower, "wrong_node", non_member.peer_address)
        self.assertEqual(detail, f"node 4 responds at {non_member.peer_address}, not node {self.follower.node_id}")

    def test_address_change_is_refused_if_node_there_has_another_data_directory(self) -> None:
        node = self.follower
        twin = self.twin(node, "elsewhere:1")
        self.assertIn("another data directory", self.refused(node, "wrong_node", "elsewhere:1"))
        self.cluster.result(twin.bootstrap())
        self.assertIn("a node of another cluster", self.refused(node, "wrong_node", "elsewhere:1"))

    def test_address_change_to_loopback_is_refused(self) -> None:
        """A loopback address may work for the leader, but not for members on other machines."""
        for address in ("127.0.0.1:7001", "localhost:7001", "[::1]:7001"):
            with self.subTest(address):
                self.cluster.network.attach(address, self.leader)
                detail = self.refused(self.leader, "wrong_address", address)
                self.assertIn(f"{address} is a loopback address", detail)
        newcomer = self.cluster.make(4)
        self.cluster.network.attach("localhost:7004", newcomer)
        error = self.cluster.error(self.leader.add_learner(4, "localhost:7004"), MembershipRefused)
        self.assertEqual(error.reason, "wrong_address")

    def test_client_address_that_differs_from_advertised_one_is_refused(self) -> None:
        node = self.follower
        detail = self.refused(node, "wrong_address", node.peer_address, self.leader.client_address)
        self.assertIn(
            f"says that clients reach it at {node.client_address}, not at {self.leader.client_address}", detail
        )
        newcomer = self.cluster.make(4)
        adding = self.leader.add_voter(4, newcomer.peer_address, self.leader.client_address)
        self.assertEqual(self.cluster.error(adding, MembershipRefused).reason, "wrong_address")
        self.assertNotIn(4, self.leader.serving.membership.members)

    def test_client_address_of_new_voter_is_filled_in_automatically(self) -> None:
        newcomer = self.cluster.make(4)
        self.cluster.result(self.leader.add_voter(4, newcomer.peer_address))
        self.cluster.result(self.leader.transfer_leadership(4))
        self.cluster.until(lambda: self.leader.leader_id == 4)
        error = self.cluster.error(self.leader.propose(["set", "a", 1], forward=False), NotLeader)
        self.assertEqual((error.leader_id, error.leader_client_address), (4, newcomer.client_address))

    def test_forced_change_records_planned_address_and_keeps_former_one(self) -> None:
        """With ``force`` the address is not verified. The last working address survives any number of plans."""
        node = self.follower
        for address in ("planned:1", "elsewhere:1"):
            changing = self.leader.move_member(node.node_id, address, "there:2", force=True)
            member = member_in(self.cluster.result(changing), node.node_id)
            self.assertEqual((member.peer_address, member.client_address, member.planned), (address, "there:2", True))
            self.assertEqual(member.former_address, node.peer_address)
        self.move(node, "elsewhere:1")
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.cluster.settle()

    def test_learner_with_planned_address_can_be_promoted(self) -> None:
        """The leader still reaches the learner at its current address, so a planned move does not block promotion."""
        node = self.cluster.make(4)
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.result(self.leader.move_member(4, "planned:1", force=True))
        self.cluster.run(1.0)
        membership = self.cluster.result(self.leader.promote_member(4))
        self.assertIn(4, membership.voter_ids)
        self.assertEqual(member_in(membership, 4).peer_address, "planned:1")

    def test_forced_change_refuses_client_address_of_another_member(self) -> None:
        """If two members shared a client address, clients would be sent to the wrong node."""
        taken = self.leader.client_address
        changing = self.leader.move_member(self.follower.node_id, "planned:1", taken, force=True)
        error = self.cluster.error(changing, MembershipRefused)
        self.assertEqual((error.reason, taken in error.detail), ("duplicate", True))

    def test_changing_back_to_current_address_withdraws_planned_address(self) -> None:
        node = self.follower
        self.cluster.result(self.leader.move_member(node.node_id, "planned:1", force=True))
        member = member_in(self.cluster.result(self.leader.move_member(node.node_id, node.peer_address)), node.node_id)
        self.assertEqual((member.peer_address, member.former_address, member.planned), (node.peer_address, "", False))

    def test_followers_still_forward_writes_if_they_cannot_reach_new_address_of_leader(self) -> None:
        """The leader may verify an address that only it can reach, such as that of a local bridge."""
        self.cluster.network.attach("bridge:1", self.leader)
        for node in self.cluster.followers():
            self.cluster.network.cut(node.peer_address, "bridge:1")
        membership = self.cluster.result(self.leader.move_member(self.leader.node_id, "bridge:1"))
        self.assertEqual(member_in(membership, self.leader.node_id).peer_address, "bridge:1")
        self.cluster.run(10.0)
        for node in self.cluster.followers():
            self.cluster.result(node.propose(["set", "a", node.node_id]))


class SoleVoterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cluster.step = 0.02

    def test_client_address_can_be_given_for_a_node_without_one_and_outlasts_its_moves(self) -> None:
        leader = self.cluster.bootstrap(1)
        self.cluster.client_addresses[2] = ""
        node = self.cluster.make(2)
        self.cluster.result(leader.add_learner(2, node.peer_address, "given:8000"))

        self.cluster.network.attach("elsewhere:1", node)
        for address, force in (("elsewhere:1", False), ("planned:1", True)):
            membership = self.cluster.result(leader.move_member(2, address, force=force))
            self.assertEqual(member_in(membership, 2).client_address, "given:8000")

    def test_cluster_on_loopback_takes_no_node_from_another_machine_but_its_members_can_move(self) -> None:
        self.cluster.addresses = {1: "localhost:7001", 2: "localhost:7002"}
        leader = self.cluster.bootstrap(1)
        learner = self.cluster.make(2)
        self.cluster.result(leader.add_learner(2, learner.peer_address))

        adding = leader.add_learner(3, self.cluster.make(3).peer_address)
        self.assertEqual(self.cluster.error(adding, MembershipRefused).reason, "wrong_address")

        self.cluster.network.attach("elsewhere:1", learner)
        membership = self.cluster.result(leader.move_member(2, "elsewhere:1"))
        self.assertEqual(member_in(membership, 2).peer_address, "elsewhere:1")
