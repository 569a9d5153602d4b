"""Where the cluster believes its members to be: checked when it is told, and filled in by the members themselves."""

from __future__ import annotations

from zlayer_consensus.errors import MembershipRefused, NotLeader
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import MemLogStore

from ...kits.node_cluster import NodeTestCase


class AddressTests(NodeTestCase):
    def move(self, node: ConsensusNode, address: str) -> None:
        """Let a node be reached at another address, and at its old one no more."""
        self.cluster.network.detach(node.address)
        self.cluster.network.attach(address, node)

    def twin(self, node: ConsensusNode, address: str) -> ConsensusNode:
        """Start a node with the same id and another data directory."""
        twin = ConsensusNode(
            node_id=node.node_id,
            address=address,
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
        """Try to change a member's address; return why that was refused, and see that nothing has changed."""
        before = self.lead.membership
        changing = self.follower.change_address(node.node_id, address, client_address)
        error = self.cluster.error(changing, MembershipRefused)
        self.assertEqual(error.reason, reason)
        self.assertEqual(self.lead.membership, before)
        return str(error.detail)

    def test_member_that_moved(self) -> None:
        """It is reached where it is now. What clients need, it says itself."""
        node = self.follower
        self.move(node, "elsewhere:1")
        membership = self.cluster.result(self.lead.change_address(node.node_id, "elsewhere:1"))
        member = membership.members[node.node_id]
        self.assertEqual((member.peer_address, member.former_address), ("elsewhere:1", node.address))
        self.assertEqual((member.client_address, member.planned), (node.client_address, False))
        self.cluster.result(self.lead.propose(["set", "a", 1]))
        self.cluster.settle()
        self.assertEqual(node.machine.state, {"a": 1})
        error = self.cluster.error(self.lead.change_address(9, "elsewhere:2"), MembershipRefused)
        self.assertEqual(error.reason, "unknown_member")

    def test_address_where_nobody_listens(self) -> None:
        """A follower's as well as the leader's own, without which no forwarded request would reach it again."""
        for node in (self.follower, self.lead):
            detail = self.refused(node, "unreachable", "elsewhere:1")
            self.assertIn(f"node {node.node_id} does not respond at elsewhere:1: the connection was refused", detail)

    def test_address_where_another_node_listens(self) -> None:
        stranger = self.cluster.make(4)
        detail = self.refused(self.follower, "wrong_node", stranger.address)
        self.assertEqual(detail, f"node 4 responds at {stranger.address}, not node {self.follower.node_id}")

    def test_address_where_another_data_directory_is(self) -> None:
        node = self.follower
        twin = self.twin(node, "elsewhere:1")
        self.assertIn("another data directory", self.refused(node, "wrong_node", "elsewhere:1"))
        self.cluster.result(twin.bootstrap())
        self.assertIn("a node of another cluster", self.refused(node, "wrong_node", "elsewhere:1"))

    def test_address_that_means_each_node_itself(self) -> None:
        """The leader finds itself, or a neighbour, at a loopback address; members on other machines do not."""
        for address in ("127.0.0.1:7001", "localhost:7001", "[::1]:7001"):
            with self.subTest(address):
                self.cluster.network.attach(address, self.lead)
                detail = self.refused(self.lead, "wrong_address", address)
                self.assertIn(f"{address} is a loopback address", detail)
        newcomer = self.cluster.make(4)
        self.cluster.network.attach("localhost:7004", newcomer)
        error = self.cluster.error(self.lead.add_learner(4, "localhost:7004"), MembershipRefused)
        self.assertEqual(error.reason, "wrong_address")

    def test_client_address_that_the_node_contradicts(self) -> None:
        node = self.follower
        detail = self.refused(node, "wrong_address", node.address, self.lead.client_address)
        self.assertIn(f"says that clients reach it at {node.client_address}, not at {self.lead.client_address}", detail)
        newcomer = self.cluster.make(4)
        adding = self.lead.add_voter(4, newcomer.address, self.lead.client_address)
        self.assertEqual(self.cluster.error(adding, MembershipRefused).reason, "wrong_address")
        self.assertNotIn(4, self.lead.membership.members)

    def test_clients_are_sent_to_a_voter_that_was_added_without_a_client_address(self) -> None:
        newcomer = self.cluster.make(4)
        self.cluster.result(self.lead.add_voter(4, newcomer.address))
        self.cluster.result(self.lead.transfer_leadership(4))
        self.cluster.until(lambda: self.lead.leader_id == 4)
        error = self.cluster.error(self.lead.propose(["set", "a", 1], forward=False), NotLeader)
        self.assertEqual((error.leader_id, error.leader_client_address), (4, newcomer.client_address))

    def test_address_ahead_of_a_move(self) -> None:
        """With ``force`` nobody is asked. Where the member was last stays known, whatever was planned meanwhile."""
        node = self.follower
        for address in ("planned:1", "elsewhere:1"):
            changing = self.lead.change_address(node.node_id, address, "there:2", force=True)
            member = self.cluster.result(changing).members[node.node_id]
            self.assertEqual((member.peer_address, member.client_address, member.planned), (address, "there:2", True))
            self.assertEqual(member.former_address, node.address)
        self.move(node, "elsewhere:1")
        self.cluster.result(self.lead.propose(["set", "a", 1]))
        self.cluster.settle()

    def test_promotion_ahead_of_a_move(self) -> None:
        """A learner that is to move is reached where it is, and can be made a voter there."""
        node = self.cluster.make(4)
        self.cluster.result(self.lead.add_learner(4, node.address))
        self.cluster.result(self.lead.change_address(4, "planned:1", force=True))
        self.cluster.run(1.0)
        membership = self.cluster.result(self.lead.add_voter(4))
        self.assertIn(4, membership.voters)
        self.assertEqual(membership.members[4].peer_address, "planned:1")

    def test_client_address_of_another_member(self) -> None:
        """Nobody is asked with ``force``, but what is known already counts: clients would be sent to the wrong node."""
        taken = self.lead.client_address
        changing = self.lead.change_address(self.follower.node_id, "planned:1", taken, force=True)
        error = self.cluster.error(changing, MembershipRefused)
        self.assertEqual((error.reason, taken in error.detail), ("duplicate", True))

    def test_planned_move_that_is_taken_back(self) -> None:
        node = self.follower
        self.cluster.result(self.lead.change_address(node.node_id, "planned:1", force=True))
        member = self.cluster.result(self.lead.change_address(node.node_id, node.address)).members[node.node_id]
        self.assertEqual((member.peer_address, member.former_address, member.planned), (node.address, "", False))

    def test_address_at_which_only_the_leader_finds_itself(self) -> None:
        """Such as that of a bridge, which each machine has. What the others forward still arrives."""
        self.cluster.network.attach("bridge:1", self.lead)
        for node in self.cluster.followers():
            self.cluster.network.cut(node.address, "bridge:1")
        membership = self.cluster.result(self.lead.change_address(self.lead.node_id, "bridge:1"))
        self.assertEqual(membership.members[self.lead.node_id].peer_address, "bridge:1")
        self.cluster.run(10.0)
        for node in self.cluster.followers():
            self.cluster.result(node.propose(["set", "a", node.node_id]))
