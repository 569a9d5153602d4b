"""Members that are not where the log has them: each node finds them by itself, and the leader puts the log right."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import NotLeader
from zlayer_consensus.network import Envelope, RpcReply, RpcRequest
from zlayer_consensus.node import ConsensusNode, InitialMember
from zlayer_consensus.raft import Member

from ...kits.node_cluster import NodeCluster, log_lines


class MoveTestCase(SynchronousTestCase):
    """A cluster of three whose members can be stopped, and started elsewhere."""

    def setUp(self) -> None:
        self.lines = log_lines(self)
        self.cluster = NodeCluster(self, digest_interval=0)  # so that every entry after a move is one of its addresses
        self.cluster.begin(1, 2, 3)
        self.write("before")

    def write(self, key: str) -> None:
        self.cluster.result(self.cluster.leader().propose(["set", key, 1]))

    def stop(self, *ids: int) -> None:
        for node_id in ids:
            self.cluster.crash(node_id)

    def listed(self, *ids: int) -> list[InitialMember]:
        """Return today's list of these members, as it may stand in a configuration file."""
        return [self.cluster.member(node_id) for node_id in ids]

    def start(self, node_id: int, known: list[InitialMember]) -> ConsensusNode:
        node = self.cluster.make(node_id)
        self.cluster.result(node.bootstrap(known))
        return node

    def move_all(self, *addresses: str) -> None:
        """Stop all three, and start them at these addresses, of which their files know; the log is put right."""
        self.stop(1, 2, 3)
        self.cluster.addresses = dict(zip((1, 2, 3), addresses, strict=True))
        for node_id in (1, 2, 3):
            self.start(node_id, self.listed(1, 2, 3))
        self.write("after")
        self.until_logged(_1=addresses[0], _2=addresses[1], _3=addresses[2])
        self.cluster.settle()

    def logged(self, node_id: int) -> Member:
        """Return what the leader's log says of a member."""
        return self.cluster.leader().membership.members[node_id]

    def until_logged(self, **addresses: str) -> None:
        wanted = {int(key[1:]): address for key, address in addresses.items()}
        self.cluster.until(lambda: all(self.logged(i).peer_address == where for i, where in wanted.items()))


class AllMovedTests(MoveTestCase):
    def test_all_at_new_addresses(self) -> None:
        """The log is wrong for all: they find each other by their files, and the log is put right, and stays so."""
        self.move_all("new1:7000", "new2:7000", "new3:7000")
        self.assertEqual(self.logged(1).former_address, "node1:7000")
        self.assertEqual(self.cluster.states(), [{"before": 1, "after": 1}] * 3)
        last = self.cluster.leader().metrics().last
        self.cluster.run(30.0)
        self.assertEqual(self.cluster.leader().metrics().last, last)

    def test_old_addresses_that_never_answer(self) -> None:
        """A range of addresses that leads nowhere costs as long as one attempt at most, and no member waits for it."""
        for node_id in (1, 2, 3):
            for other in (1, 2, 3):
                self.cluster.network.cut(f"new{node_id}:7000", f"node{other}:7000")
        began = self.cluster.clock.seconds()
        self.move_all("new1:7000", "new2:7000", "new3:7000")
        self.assertLess(self.cluster.clock.seconds() - began, 10.0)

    def test_members_in_each_others_place(self) -> None:
        """At each one's address in the log answers another member: nobody takes it for the one that it is not."""
        self.move_all("node2:7000", "node1:7000", "node3:7000")
        self.move_all("node1:7000", "node3:7000", "node2:7000")

    def test_one_file_knows(self) -> None:
        """The others were given old lists; whoever knows leads them, and tells the log."""
        old = self.listed(1, 2, 3)
        self.stop(1, 2, 3)
        self.cluster.addresses = {2: "new2:7000", 3: "new3:7000"}
        self.start(1, self.listed(1, 2, 3))
        for node_id in (2, 3):
            self.start(node_id, old)
        self.write("after")
        self.until_logged(_2="new2:7000", _3="new3:7000")

    def test_names_that_are_newer_than_the_cluster(self) -> None:
        """It began without any, so the log has other names than the files: whose an address is, is found out."""
        self.stop(1, 2, 3)
        self.cluster.addresses = {1: "new1:7000", 2: "new2:7000", 3: "new3:7000"}
        named = [replace(each, name=f"db{each.node_id}") for each in self.listed(1, 2, 3)]
        self.cluster.names = {1: "db1", 2: "db2", 3: "db3"}
        for node_id in (1, 2, 3):
            self.start(node_id, named)
        self.write("after")
        self.until_logged(_1="new1:7000", _2="new2:7000", _3="new3:7000")
        self.assertEqual(self.logged(1).name, "node-1")

    def test_a_member_that_joined_finds_the_others_where_it_was_to_join(self) -> None:
        """Its file names addresses, and not whose they are. Here nobody else could say where the leader is."""
        cluster = NodeCluster(self, seed=2)
        lead = cluster.begin(1)
        cluster.result(lead.add_learner(4, cluster.make(4).address))
        cluster.crash(1)
        cluster.crash(4)
        cluster.addresses = {1: "new1:7000", 4: "new4:7000"}
        lead = cluster.make(1)
        cluster.result(lead.bootstrap([cluster.member(1), cluster.member(4)]))
        node = cluster.make(4)
        cluster.result(node.join(["nowhere:1", "new1:7000"]))
        cluster.until(lambda: lead.membership.members[1].peer_address == "new1:7000")
        cluster.settle()
        cluster.result(node.propose(["time"]))

    def test_only_the_addresses_for_clients_are_new(self) -> None:
        """Each member knows its own, and says it."""
        self.stop(1, 2, 3)
        self.cluster.client_port = 9000
        for node_id in (1, 2, 3):
            self.start(node_id, [])
        self.cluster.until(lambda: all(self.logged(i).client_address == f"client{i}:9000" for i in (1, 2, 3)))
        lead = self.cluster.leader()
        self.cluster.settle()
        error = self.cluster.error(self.cluster.followers()[0].propose(["time"], forward=False), NotLeader)
        self.assertEqual(error.leader_client_address, f"client{lead.node_id}:9000")


class OneMovedTests(MoveTestCase):
    def victim(self, *, leads: bool = False) -> int:
        lead = self.cluster.leader().node_id
        return lead if leads else min({1, 2, 3} - {lead})

    def test_an_address_that_only_the_moved_node_announces_is_not_taken(self) -> None:
        """It may be a copy. The node says what to do; any other member's file is enough."""
        moved = self.victim()
        old = self.cluster.address(moved)
        self.stop(moved)
        self.cluster.addresses[moved] = "new:7000"
        node = self.start(moved, self.listed(1, 2, 3))
        self.cluster.run(30.0)
        self.assertEqual((self.logged(moved).peer_address, node.leader_id), (old, None))
        said = [line for line in self.lines if line.startswith(f"error node {moved} is at")]
        self.assertIn(f"node {moved} is at new:7000, but its cluster looks for it at {old}", said[-1])
        [remedy] = (each.remedy for each in node.metrics().problems if each.kind == "wrong_address")
        for text in (said[-1], remedy):
            self.assertIn(f"zconsensus member move {moved} new:7000", text)
        other = next(each.node_id for each in self.cluster.followers() if each.node_id != moved)
        self.stop(other)
        self.start(other, self.listed(1, 2, 3))
        self.until_logged(**{f"_{moved}": "new:7000"})
        self.cluster.settle()

    def test_the_file_of_a_new_member_says_where_it_is(self) -> None:
        """Nobody else knows, and the new one has not been started again since it joined."""
        moved, leader = self.cluster.followers()[0].node_id, self.cluster.leader()
        self.stop(moved)
        self.cluster.addresses = {moved: "new:7000"}
        self.start(moved, self.listed(moved))
        new = self.cluster.make(4)
        joined = new.join([leader.address, "new:7000"])
        self.cluster.result(leader.add_learner(4, new.address))
        self.cluster.result(joined)
        self.until_logged(**{f"_{moved}": "new:7000"})

    def test_nobody_is_looked_for_at_the_address_of_another_member(self) -> None:
        """A new member knows an address from its file, and whose it is from the log."""
        leader, known = self.cluster.leader(), self.cluster.followers()[0]
        new = self.cluster.make(4)
        joined = new.join([known.address])
        self.cluster.result(leader.add_learner(4, new.address))
        self.cluster.result(joined)
        sought: set[str] = set()
        network = self.cluster.network.endpoint(new.address)
        call = network.call

        def note(address: str, envelope: Envelope, request: RpcRequest, *rest: Any) -> Deferred[RpcReply]:
            if address == known.address:
                sought.add(envelope.target_name)
            return call(address, envelope, request, *rest)

        self.patch(network, "call", note)
        self.cluster.network.detach(leader.address, silent=True)  # so that there is no new leader at once
        self.stop(leader.node_id)
        self.cluster.error(new.propose(["time"], timeout=0.1), NotLeader)
        self.cluster.run(10.0)
        self.assertEqual(sought, {f"node-{known.node_id}"})

    def test_a_member_that_answers_where_it_was_stays_there(self) -> None:
        """Also if it answers elsewhere, too, and files say so: a copy, or a second address of the same machine."""
        node_id = self.victim()
        self.cluster.network.attach("second:7000", self.cluster.nodes[node_id])
        hint = InitialMember(node_id, "second:7000")
        for node in self.cluster.nodes.values():
            self.cluster.result(node.bootstrap([hint]))
        last = self.cluster.leader().metrics().last
        self.cluster.run(30.0)
        self.assertEqual(self.cluster.leader().metrics().last, last)

    def test_a_member_that_moves_later_than_the_files(self) -> None:
        """The list is changed first, the machine moves while the others run: a follower's list is enough."""
        moved = self.victim()
        self.cluster.addresses[moved] = "new:7000"
        for node in self.cluster.followers():
            if node.node_id != moved:
                self.cluster.result(node.bootstrap(self.listed(1, 2, 3)))
        self.cluster.run(20.0)
        address = self.cluster.nodes[moved].address
        self.cluster.network.detach(address)
        _ = self.cluster.network.endpoint(address).stop()
        self.cluster.dead.append(self.cluster.nodes.pop(moved))
        self.start(moved, [])
        self.until_logged(**{f"_{moved}": "new:7000"})

    def test_a_member_that_moves_back(self) -> None:
        """Where it was before is tried without being told."""
        moved = self.victim()
        node, old = self.cluster.nodes[moved], self.cluster.address(moved)
        self.cluster.network.attach("new:7000", node)
        self.cluster.network.detach(old)
        self.cluster.result(self.cluster.leader().change_address(moved, "new:7000"))
        self.cluster.network.detach("new:7000")
        self.cluster.network.attach(old, node)
        self.until_logged(**{f"_{moved}": old})

    def test_a_planned_address_stays_until_the_member_is_there(self) -> None:
        """For a follower and for the leader; meanwhile it is reached where it was."""
        for leads in (False, True):
            with self.subTest(leads=leads):
                moving, where = self.victim(leads=leads), f"planned{leads}:7000"
                node = self.cluster.nodes[moving]
                self.cluster.result(self.cluster.leader().change_address(moving, where, force=True))
                self.cluster.until(lambda moving=moving: all(self.plans(moving)))  # type: ignore[misc]
                for follower in self.cluster.followers():
                    self.cluster.result(follower.propose(["time"]))
                self.cluster.run(20.0)
                self.assertEqual((self.logged(moving).peer_address, self.logged(moving).planned), (where, True))
                self.write("meanwhile")
                self.cluster.result(self.cluster.followers()[0].propose(["time"]))
                self.cluster.network.attach(where, node)
                self.cluster.until(lambda moving=moving: not self.logged(moving).planned)  # type: ignore[misc]
                self.assertEqual(self.logged(moving).peer_address, where)

    def plans(self, moving: int) -> list[bool]:
        """Return what each node knows of a planned address."""
        return [node.membership.members[moving].planned for node in self.cluster.nodes.values()]

    def test_a_member_that_moved_to_another_place_than_was_planned(self) -> None:
        """The plan was wrong, or is out of date: the file of any other member is enough, as without a plan."""
        moved = self.victim()
        self.cluster.result(self.cluster.leader().change_address(moved, "planned:7000", force=True))
        other = next(each.node_id for each in self.cluster.followers() if each.node_id != moved)
        self.stop(moved, other)
        self.cluster.addresses[moved] = "new:7000"
        self.start(other, self.listed(1, 2, 3))
        self.start(moved, self.listed(1, 2, 3))
        self.until_logged(**{f"_{moved}": "new:7000"})
        self.assertFalse(self.logged(moved).planned)
        self.cluster.settle()

    def test_the_leader_is_found_by_the_others(self) -> None:
        """By their files, while the log has another address: what is forwarded to it arrives."""
        moved = self.victim(leads=True)
        self.stop(1, 2, 3)
        self.cluster.addresses[moved] = "new:7000"
        self.start(moved, [])
        others = [self.start(node_id, self.listed(1, 2, 3)) for node_id in sorted({1, 2, 3} - {moved})]
        self.cluster.leader()
        self.cluster.result(self.cluster.leader().transfer_leadership(moved))
        self.cluster.until(lambda: all(node.leader_id == moved for node in others))
        for node in others:
            self.cluster.result(node.propose(["time"]))
        self.until_logged(**{f"_{moved}": "new:7000"})

    def test_a_member_that_only_its_own_file_knows_to_have_moved_gets_no_votes(self) -> None:
        """It may be a copy. It is elected as soon as the file of another member says where it is."""
        moved, old = self.victim(), self.cluster.leader().node_id
        other = self.cluster.nodes[({1, 2, 3} - {moved, old}).pop()]
        self.stop(moved, old)
        self.cluster.addresses[moved] = "new:7000"
        node = self.start(moved, [])
        for _ in range(20):
            self.cluster.result(node.trigger("elect"))
            self.cluster.run(1.0)
        self.assertEqual([None, None], [node.leader_id, other.leader_id])
        refused = f"warn node {other.node_id} has refused this node's messages for . s: after a start, node {moved} "
        self.assertTrue([line for line in self.lines if re.match(refused, line)], self.lines)
        self.cluster.result(other.bootstrap(self.listed(moved)))
        self.cluster.until(lambda: self.elected(node))
        self.until_logged(**{f"_{moved}": "new:7000"})
        self.cluster.settle()
        self.cluster.result(other.propose(["time"]))
        self.cluster.until(lambda: other.metrics().ready)

    def test_an_elected_member_that_came_up_at_another_place_than_was_planned(self) -> None:
        """The plan is void: peers and clients are sent to where the member is."""
        moved, old = self.victim(), self.cluster.leader().node_id
        self.cluster.result(self.cluster.leader().change_address(moved, "planned:7000", "planned:8000", force=True))
        self.cluster.until(lambda: all(self.plans(moved)))
        other = self.cluster.nodes[({1, 2, 3} - {moved, old}).pop()]
        self.stop(moved, old)
        self.cluster.addresses[moved] = "new:7000"
        self.cluster.result(other.bootstrap(self.listed(moved)))
        node = self.start(moved, [])
        self.cluster.until(lambda: self.elected(node))
        self.until_logged(**{f"_{moved}": "new:7000"})
        self.assertEqual((self.logged(moved).client_address, self.logged(moved).planned), (node.client_address, False))
        self.cluster.settle()
        self.cluster.result(other.propose(["time"]))

    def elected(self, node: ConsensusNode) -> bool:
        """Have a node campaign, or another one hand over to it, until it leads."""
        if node.metrics().role == "follower":
            leader = next((each for each in self.cluster.nodes.values() if each.is_leader), None)
            if leader is None:
                self.cluster.outcome(node.trigger("elect"))
            else:
                self.cluster.outcome(leader.transfer_leadership(node.node_id))
        return node.leader_id == node.node_id

    def test_an_elected_member_that_does_not_find_itself_at_its_new_address(self) -> None:
        """A mistake in its file is not written into the log."""
        moved, old = self.victim(), self.cluster.leader().node_id
        other = self.cluster.nodes[({1, 2, 3} - {moved, old}).pop()]
        self.stop(moved, old)
        self.cluster.addresses[moved] = "new:7000"
        node = self.start(moved, [])
        self.cluster.network.detach("new:7000")
        self.cluster.network.attach("right:7000", node)
        self.cluster.result(other.bootstrap([InitialMember(moved, "right:7000")]))
        self.cluster.until(lambda: self.elected(node))
        self.until_logged(**{f"_{moved}": "right:7000"})
        self.cluster.run(20.0)
        self.assertEqual(self.logged(moved).peer_address, "right:7000")

    def test_a_member_that_is_alone(self) -> None:
        """There is nobody whom a copy could mislead, so its own word is enough."""
        cluster = NodeCluster(self, seed=2)
        cluster.begin(1)
        cluster.crash(1)
        cluster.addresses[1] = "new:7000"
        cluster.make(1)
        cluster.until(lambda: cluster.leader().membership.members[1].peer_address == "new:7000")


class ReplacedTests(MoveTestCase):
    def test_todays_list_for_a_member_that_was_down(self) -> None:
        """Another one was replaced meanwhile. Its log does not know that, its file does, and both are right."""
        down, gone = (node.node_id for node in self.cluster.followers())
        self.stop(down)
        new = self.cluster.make(4)
        lead = self.cluster.leader()
        self.cluster.result(lead.add_learner(4, new.address))
        self.cluster.result(lead.change_membership({lead.node_id, 4, down}, force=True))
        back = self.start(down, self.listed(lead.node_id, down, 4))
        self.cluster.until(lambda: back.voter_ids == {lead.node_id, 4, down})
        self.assertNotIn(gone, back.membership.members)
