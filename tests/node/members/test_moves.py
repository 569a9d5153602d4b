"""Nodes find members whose addresses in the log are outdated, and the leader corrects the log."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines, parts, problems_of
from zlayer_consensus.errors import NotLeader
from zlayer_consensus.network import Envelope, IdentifyRequest, RpcReply, RpcRequest
from zlayer_consensus.node import ConsensusNode, InitialMember
from zlayer_consensus.raft import Member
from zlayer_consensus.testing._contracts._network import RecordingService

from .._helpers import record_requests


class MoveTestCase(SynchronousTestCase):
    """A cluster of three whose members can be stopped, and started elsewhere."""

    def setUp(self) -> None:
        self.lines = log_lines(self)
        # No digest entries, so that only address changes are appended.
        self.cluster = NodeCluster(self, digest_interval=0)
        self.cluster.bootstrap(1, 2, 3)
        self.write("before")

    def write(self, key: str) -> None:
        self.cluster.result(self.cluster.leader().propose(["set", key, 1]))

    def stop(self, *ids: int) -> None:
        for node_id in ids:
            self.cluster.crash(node_id)

    def listed(self, *ids: int) -> list[InitialMember]:
        """Return the members with their current addresses, as a configuration file would list them."""
        return [self.cluster.member(node_id) for node_id in ids]

    def start(self, node_id: int, known: list[InitialMember]) -> ConsensusNode:
        node = self.cluster.make(node_id)
        self.cluster.result(node.bootstrap(known))
        return node

    def move_all(self, *addresses: str) -> None:
        """Restart all three at these addresses with updated lists, and wait until the log has the addresses."""
        self.stop(1, 2, 3)
        self.cluster.addresses = dict(zip((1, 2, 3), addresses, strict=True))
        for node_id in (1, 2, 3):
            self.start(node_id, self.listed(1, 2, 3))
        self.write("after")
        self.until_logged(_1=addresses[0], _2=addresses[1], _3=addresses[2])
        self.cluster.settle()

    def logged(self, node_id: int) -> Member:
        """Return a member as the leader's log records it."""
        return self.cluster.leader().serving.membership.members[node_id]

    def until_logged(self, **addresses: str) -> None:
        wanted = {int(key[1:]): address for key, address in addresses.items()}
        self.cluster.until(lambda: all(self.logged(i).peer_address == where for i, where in wanted.items()))


class AllMovedTests(MoveTestCase):
    """Several or all members change their addresses at the same time."""

    @pytest.mark.slow
    def test_cluster_recovers_after_all_members_change_address(self) -> None:
        """The members find each other through their configured lists, and the log is corrected once."""
        self.move_all("new1:7000", "new2:7000", "new3:7000")
        self.assertEqual(self.logged(1).former_address, "node1:7000")
        self.assertEqual(self.cluster.states(), [{"before": 1, "after": 1}] * 3)
        last = self.cluster.leader().metrics().last
        self.cluster.run(30.0)
        self.assertEqual(self.cluster.leader().metrics().last, last)

    def test_unresponsive_old_addresses_do_not_delay_recovery(self) -> None:
        for node_id in (1, 2, 3):
            for other in (1, 2, 3):
                self.cluster.network.cut(f"new{node_id}:7000", f"node{other}:7000")
        started = self.cluster.clock.seconds()
        self.move_all("new1:7000", "new2:7000", "new3:7000")
        self.assertLess(self.cluster.clock.seconds() - started, 10.0)

    @pytest.mark.slow
    def test_cluster_recovers_after_members_swap_addresses(self) -> None:
        """Another member responds at each recorded address, and must not be mistaken for the expected one."""
        self.move_all("node2:7000", "node1:7000", "node3:7000")
        self.move_all("node1:7000", "node3:7000", "node2:7000")

    def test_moved_cluster_recovers_if_one_member_list_is_up_to_date(self) -> None:
        """The one node whose configuration has the new addresses can reach the others, so the log gets corrected."""
        old = self.listed(1, 2, 3)
        self.stop(1, 2, 3)
        self.cluster.addresses = {2: "new2:7000", 3: "new3:7000"}
        self.start(1, self.listed(1, 2, 3))
        for node_id in (2, 3):
            self.start(node_id, old)
        self.write("after")
        self.until_logged(_2="new2:7000", _3="new3:7000")

    def test_moved_members_are_found_although_their_configured_names_changed(self) -> None:
        """The cluster was bootstrapped without names, so the names in the log differ from those in the lists."""
        self.stop(1, 2, 3)
        self.cluster.addresses = {1: "new1:7000", 2: "new2:7000", 3: "new3:7000"}
        named = [replace(each, name=f"db{each.node_id}") for each in self.listed(1, 2, 3)]
        self.cluster.names = {1: "db1", 2: "db2", 3: "db3"}
        for node_id in (1, 2, 3):
            self.start(node_id, named)
        self.write("after")
        self.until_logged(_1="new1:7000", _2="new2:7000", _3="new3:7000")
        self.assertEqual(self.logged(1).name, "node-1")

    def test_joined_member_finds_moved_leader_at_its_join_addresses(self) -> None:
        """A member finds the leader among its join addresses, although they do not say which node is at each."""
        cluster = NodeCluster(self, seed=2)
        leader = cluster.bootstrap(1)
        cluster.result(leader.add_learner(4, cluster.make(4).peer_address))
        cluster.crash(1)
        cluster.crash(4)
        cluster.addresses = {1: "new1:7000", 4: "new4:7000"}
        leader = cluster.make(1)
        cluster.result(leader.bootstrap([cluster.member(1), cluster.member(4)]))
        node = cluster.make(4)
        cluster.result(node.join(["nowhere:1", "new1:7000"]))
        cluster.until(lambda: leader.serving.membership.members[1].peer_address == "new1:7000")
        cluster.settle()
        cluster.result(node.propose(["time"]))

    def test_changed_client_addresses_are_recorded(self) -> None:
        """Each member reports its own client address."""
        self.stop(1, 2, 3)
        self.cluster.client_port = 9000
        for node_id in (1, 2, 3):
            self.start(node_id, [])
        self.cluster.until(lambda: all(self.logged(i).client_address == f"client{i}:9000" for i in (1, 2, 3)))
        leader = self.cluster.leader()
        self.cluster.settle()
        error = self.cluster.error(self.cluster.followers()[0].propose(["time"], forward=False), NotLeader)
        self.assertEqual(error.leader_client_address, f"client{leader.node_id}:9000")


class OneMovedTests(MoveTestCase):
    """A single member changes its address."""

    def victim(self, *, leads: bool = False) -> int:
        leader = self.cluster.leader().node_id
        return leader if leads else min({1, 2, 3} - {leader})

    @pytest.mark.slow
    def test_address_announced_only_by_moved_node_is_not_accepted(self) -> None:
        """The node might be a copy. It logs what to do, and any other member's list is enough to confirm the move."""
        moved = self.victim()
        old = self.cluster.address(moved)
        self.stop(moved)
        self.cluster.addresses[moved] = "new:7000"
        node = self.start(moved, self.listed(1, 2, 3))
        self.cluster.run(30.0)
        self.assertEqual((self.logged(moved).peer_address, node.leader_id), (old, None))
        messages = [line for line in self.lines if line.startswith(f"error node {moved} is at")]
        self.assertIn(f"node {moved} is at new:7000, but its cluster looks for it at {old}", messages[-1])
        [remedy] = (each.remedy for each in node.metrics().problems if each.kind == "wrong_address")
        for text in (messages[-1], remedy):
            self.assertIn(f"zconsensus member move {moved} new:7000", text)
        other = next(each.node_id for each in self.cluster.followers() if each.node_id != moved)
        self.stop(other)
        self.start(other, self.listed(1, 2, 3))
        self.until_logged(**{f"_{moved}": "new:7000"})
        self.cluster.settle()

    def test_only_a_member_that_is_elsewhere_and_has_no_leader_reports_a_wrong_address(self) -> None:
        moved = self.victim()
        old = self.cluster.address(moved)
        self.stop(moved)
        self.assertEqual(problems_of(self.cluster.make(moved), "wrong_address"), {})

        self.stop(moved)
        self.cluster.addresses[moved] = "new:7000"
        node = self.cluster.make(moved)
        [text] = problems_of(node, "wrong_address").values()
        self.assertIn(old, text)

        self.cluster.network.attach(old, node)
        self.cluster.until(lambda: node.leader_id is not None)
        self.assertEqual(problems_of(node, "wrong_address"), {})

    def test_follower_does_not_have_its_own_new_address_recorded(self) -> None:
        """It might be a copy, which the leader would accept as soon as the original does not respond."""
        moved = self.victim()
        old = self.cluster.address(moved)
        self.stop(moved)
        self.cluster.addresses[moved] = "new:7000"
        node = self.cluster.make(moved)
        self.cluster.network.attach(old, node)
        self.cluster.until(lambda: node.leader_id is not None)
        self.cluster.network.detach(old)
        self.cluster.run(3.0, step=0.05)
        self.assertEqual(self.logged(moved).peer_address, old)

    def test_join_list_of_new_member_confirms_address_of_moved_member(self) -> None:
        """The leader records a moved member's address even if only a member that has just joined lists it."""
        moved, leader = self.cluster.followers()[0].node_id, self.cluster.leader()
        self.stop(moved)
        self.cluster.addresses = {moved: "new:7000"}
        self.start(moved, self.listed(moved))
        new = self.cluster.make(4)
        joined = new.join([leader.peer_address, "new:7000"])
        self.cluster.result(leader.add_learner(4, new.peer_address))
        self.cluster.result(joined)
        self.until_logged(**{f"_{moved}": "new:7000"})

    def test_node_does_not_look_for_lost_leader_at_address_of_another_member(self) -> None:
        """A join address is not tried for other members once the log says which member it belongs to."""
        leader, known = self.cluster.leader(), self.cluster.followers()[0]
        new = self.cluster.make(4)
        joined = new.join([known.peer_address])
        self.cluster.result(leader.add_learner(4, new.peer_address))
        self.cluster.result(joined)
        sought: set[str] = set()
        network = self.cluster.network.endpoint(new.peer_address)
        call = network.call

        def note(address: str, envelope: Envelope, request: RpcRequest, *rest: Any) -> Deferred[RpcReply]:
            if address == known.peer_address:
                sought.add(envelope.target_name)
            return call(address, envelope, request, *rest)

        self.patch(network, "call", note)
        self.cluster.network.detach(leader.peer_address, silent=True)  # so that there is no new leader at once
        self.stop(leader.node_id)
        self.cluster.error(new.propose(["time"], timeout=0.1), NotLeader)
        self.cluster.run(10.0)
        self.assertEqual(sought, {f"node-{known.node_id}"})

    def test_node_expects_no_other_name_at_the_join_address_of_a_removed_member(self) -> None:
        """With TLS, the handshake would fail, and the removed member would warn of a revoked certificate."""
        removed = self.cluster.leader()
        new = self.cluster.make(4)
        joined = new.join([removed.peer_address])
        self.cluster.result(removed.add_voter(4, new.peer_address))
        self.cluster.result(joined)

        expected: set[str] = set()
        network = self.cluster.network.endpoint(new.peer_address)
        call = network.call

        def note(address: str, envelope: Envelope, request: RpcRequest, *rest: Any) -> Deferred[RpcReply]:
            if address == removed.peer_address:
                expected.add(envelope.target_name)
            return call(address, envelope, request, *rest)

        self.patch(network, "call", note)
        self.cluster.result(removed.remove_member(removed.node_id))
        self.cluster.run(10.0)
        self.assertEqual(expected - {f"node-{removed.node_id}"}, {""})

    def test_recorded_address_is_kept_while_member_still_responds_there(self) -> None:
        """A second address in the configured lists may be a copy of the member, or another interface of its machine."""
        node_id = self.victim()
        self.cluster.network.attach("second:7000", self.cluster.nodes[node_id])
        hint = InitialMember(node_id, "second:7000")
        for node in self.cluster.nodes.values():
            self.cluster.result(node.bootstrap([hint]))
        last = self.cluster.leader().metrics().last
        self.cluster.run(30.0)
        self.assertEqual(self.cluster.leader().metrics().last, last)

    @pytest.mark.slow
    def test_moved_member_is_found_if_member_lists_were_updated_beforehand(self) -> None:
        """The leader records the new address even if only one running follower has it in its configured list."""
        moved = self.victim()
        self.cluster.addresses[moved] = "new:7000"
        for node in self.cluster.followers():
            if node.node_id != moved:
                self.cluster.result(node.bootstrap(self.listed(1, 2, 3)))
        self.cluster.run(20.0)
        address = self.cluster.nodes[moved].peer_address
        self.cluster.network.detach(address)
        _ = self.cluster.network.endpoint(address).stop()
        self.cluster.dead.append(self.cluster.nodes.pop(moved))
        self.start(moved, [])
        self.until_logged(**{f"_{moved}": "new:7000"})

    def test_leader_asks_at_the_planned_address_and_then_at_the_former_one(self) -> None:
        """The order must not depend on the hashes of the addresses, or a seed would not reproduce a run."""
        leader = self.cluster.leader()
        node_id = self.victim()
        former = self.cluster.address(node_id)
        asked: list[str] = []

        async def responds_at(_member: Member, address: str) -> bool:
            asked.append(address)
            return True

        self.patch(parts(leader).admin, "_responds_at", responds_at)
        for number in range(20):
            planned = f"planned{number}:7000"
            self.cluster.result(leader.move_member(node_id, planned, force=True))
            asked.clear()
            self.cluster.result(Deferred.fromCoroutine(parts(leader).admin.correct_address(node_id, "other:7000")))
            self.assertEqual(asked, [planned, former])

    def test_address_that_a_follower_has_found_is_not_recorded_while_the_leader_reaches_the_member(self) -> None:
        """That also holds while the member has yet to move to a planned address."""
        leader = self.cluster.leader()
        finder, member = self.cluster.followers()
        self.cluster.network.attach("second:7000", member)
        self.cluster.network.link(finder.peer_address, member.peer_address).rejects = True
        self.cluster.result(finder.bootstrap([InitialMember(member.node_id, "second:7000")]))
        self.cluster.run(1.0)
        self.assertEqual(self.logged(member.node_id).peer_address, member.peer_address)

        self.cluster.result(leader.move_member(member.node_id, "planned:7000", force=True))
        self.cluster.run(2.0)
        self.assertEqual(self.logged(member.node_id).peer_address, "planned:7000")

    def test_planned_move_is_complete_once_the_member_responds_at_its_new_address(self) -> None:
        moving = self.victim()
        self.cluster.result(self.cluster.leader().move_member(moving, "planned:7000", force=True))
        self.cluster.network.attach("planned:7000", self.cluster.nodes[moving])
        self.cluster.until(lambda: not any(self.plans(moving)))
        self.assertEqual(self.logged(moving).peer_address, "planned:7000")

    def test_member_is_found_when_it_moves_back_to_former_address(self) -> None:
        moved = self.victim()
        node, old = self.cluster.nodes[moved], self.cluster.address(moved)
        self.cluster.network.attach("new:7000", node)
        self.cluster.network.detach(old)
        self.cluster.result(self.cluster.leader().move_member(moved, "new:7000"))
        self.cluster.network.detach("new:7000")
        self.cluster.network.attach(old, node)
        self.until_logged(**{f"_{moved}": old})

    @pytest.mark.slow
    def test_planned_address_stays_pending_until_member_responds_there(self) -> None:
        """A follower or leader with a planned address is reached at its old address until it has really moved."""
        for leads in (False, True):
            with self.subTest(leads=leads):
                moving, where = self.victim(leads=leads), f"planned{leads}:7000"
                node = self.cluster.nodes[moving]
                self.cluster.result(self.cluster.leader().move_member(moving, where, force=True))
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
        """Return whether each node has the member's address as planned."""
        return [node.serving.membership.members[moving].planned for node in self.cluster.nodes.values()]

    def test_member_is_found_if_it_moves_to_another_address_than_the_planned_one(self) -> None:
        """An address from another member's configured list replaces the planned address in the log."""
        moved = self.victim()
        self.cluster.result(self.cluster.leader().move_member(moved, "planned:7000", force=True))
        other = next(each.node_id for each in self.cluster.followers() if each.node_id != moved)
        self.stop(moved, other)
        self.cluster.addresses[moved] = "new:7000"
        self.start(other, self.listed(1, 2, 3))
        self.start(moved, self.listed(1, 2, 3))
        self.until_logged(**{f"_{moved}": "new:7000"})
        self.assertFalse(self.logged(moved).planned)
        self.cluster.settle()

    def test_followers_reach_moved_leader_through_their_member_lists(self) -> None:
        """Forwarding works while the log still has the old address."""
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

    def test_moved_member_gets_no_votes_until_a_peer_lists_its_new_address(self) -> None:
        """A node at an address that no peer knows might be running on a copy of the member's data directory."""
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

    def test_new_leader_replaces_its_planned_address_with_actual_one(self) -> None:
        """Peers and clients must be sent to where the member really is."""
        moved, old = self.victim(), self.cluster.leader().node_id
        self.cluster.result(self.cluster.leader().move_member(moved, "planned:7000", "planned:8000", force=True))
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
        """Start an election or a transfer to the node, and return whether it is the leader."""
        if node.metrics().role == "follower":
            leader = next((each for each in self.cluster.nodes.values() if each.is_leader), None)
            if leader is None:
                self.cluster.outcome(node.trigger("elect"))
            else:
                self.cluster.outcome(leader.transfer_leadership(node.node_id))
        return node.leader_id == node.node_id

    def test_new_leader_does_not_record_address_where_it_cannot_reach_itself(self) -> None:
        """A mistake in its configuration must not get into the log."""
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

    def test_sole_member_records_its_own_new_address(self) -> None:
        """There is no other member that a node with a copied data directory could mislead."""
        cluster = NodeCluster(self, seed=2)
        cluster.bootstrap(1)
        cluster.crash(1)
        cluster.addresses[1] = "new:7000"
        cluster.make(1)
        cluster.until(lambda: cluster.leader().serving.membership.members[1].peer_address == "new:7000")


class PlannedMoveTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cluster.step = 0.02
        self.leader = self.cluster.bootstrap(1)

    def test_move_of_a_sole_member_is_complete_when_it_runs_at_the_planned_address(self) -> None:
        cluster = self.cluster
        cluster.result(self.leader.move_member(1, "planned:7000", force=True))
        cluster.run(1.0, step=0.05)
        self.assertTrue(self.leader.serving.membership.members[1].planned)

        cluster.crash(1)
        cluster.addresses[1] = "planned:7000"
        node = cluster.make(1)
        cluster.until(lambda: not node.serving.membership.members[1].planned)
        self.assertEqual(node.serving.membership.members[1].peer_address, "planned:7000")

    def test_move_of_a_learner_is_complete_when_it_also_responds_at_the_planned_address(self) -> None:
        """No request fails, so only the plan gives the leader a reason to look there."""
        cluster = self.cluster
        learner = cluster.make(2)
        cluster.result(self.leader.add_learner(2, learner.peer_address))
        cluster.result(self.leader.move_member(2, "planned:7000", force=True))
        cluster.run(1.0, step=0.05)
        self.assertTrue(self.leader.serving.membership.members[2].planned)

        cluster.network.attach("planned:7000", learner)
        cluster.until(lambda: not self.leader.serving.membership.members[2].planned)
        self.assertEqual(self.leader.serving.membership.members[2].peer_address, "planned:7000")


class SearchTests(MoveTestCase):
    """When, where and how often nodes look for a member."""

    def test_nobody_is_sought_while_all_members_are_at_their_addresses(self) -> None:
        """The initial members have a list of addresses, and the learner has none."""
        cluster = self.cluster
        cluster.result(cluster.leader().add_learner(4, cluster.make(4).peer_address))
        cluster.run(2.0, step=0.05)
        asked = [record_requests(cluster, node, IdentifyRequest) for node in cluster.nodes.values()]
        cluster.run(6.0, step=0.05)
        self.assertEqual(asked, [[], [], [], []])

    def test_missing_member_is_sought_rarely_and_not_at_the_addresses_of_other_members(self) -> None:
        cluster = self.cluster
        leader = cluster.leader()
        missing, other = cluster.followers()
        cluster.result(leader.bootstrap([InitialMember(missing.node_id, "second:7000")]))
        self.stop(missing.node_id)
        cluster.run(4.0, step=0.05)

        asked = record_requests(cluster, leader, IdentifyRequest)
        cluster.run(6.0, step=0.05)
        addresses = [each.address for each in asked]
        self.assertIn(addresses.count("second:7000"), range(1, 6))
        self.assertNotIn(other.peer_address, addresses)

    def test_member_is_sought_at_once_when_it_becomes_the_leader(self) -> None:
        """Otherwise requests would go to its old address until the search has ended its pause."""
        cluster = self.cluster
        leader = cluster.leader()
        moved, node = cluster.followers()
        cluster.result(node.bootstrap([InitialMember(moved.node_id, "new:7000")]))
        cluster.run(7.0, step=0.05)
        asked = record_requests(cluster, node, IdentifyRequest)
        cluster.until(lambda: bool(asked))  # a long pause follows
        cluster.run(0.1)

        cluster.network.link(node.peer_address, moved.peer_address).hangs = True
        cluster.network.attach("new:7000", moved)
        cluster.result(leader.transfer_leadership(moved.node_id))
        cluster.run(0.1)
        cluster.result(node.propose(["time"], timeout=0.5))


class ReplacedMemberTests(MoveTestCase):
    def test_member_restarts_although_its_member_list_is_newer_than_its_log(self) -> None:
        """A member that was down while another was replaced starts with the new list, and learns the new voters."""
        down, gone = (node.node_id for node in self.cluster.followers())
        self.stop(down)
        new = self.cluster.make(4)
        leader = self.cluster.leader()
        self.cluster.result(leader.add_learner(4, new.peer_address))
        self.cluster.result(leader.change_membership({leader.node_id, 4, down}, force=True))
        back = self.start(down, self.listed(leader.node_id, down, 4))
        self.cluster.until(lambda: back.voter_ids == {leader.node_id, 4, down})
        self.assertNotIn(gone, back.serving.membership.members)


class RemovedMemberTests(MoveTestCase):
    def test_silent_member_is_not_sought_at_the_address_of_a_removed_one(self) -> None:
        """Whoever runs there would get the members' token."""
        leader = self.cluster.leader()
        removed, silent = (each.node_id for each in self.cluster.followers())
        self.cluster.result(leader.remove_member(removed))
        self.cluster.run(10)
        listener = RecordingService()
        self.cluster.network.attach(self.cluster.address(removed), listener)
        self.stop(silent)
        self.cluster.run(60, step=0.1)
        self.assertEqual(listener.arrived, [])
