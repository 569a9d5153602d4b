"""A member that restarts with an empty data directory waits, and can be replaced (H-29, J-11)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, ClassVar
from unittest import mock

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase, log_lines, problems_of
from zlayer_consensus._util.node_ids import GENERATION
from zlayer_consensus.errors import BootstrapMismatch, MembershipRefused, NodeRemoved
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import MemLogStore

from .._helpers import member_in


class LostDataTestCase(NodeTestCase):
    def restart_empty(self, node_id: int) -> ConsensusNode:
        """Start a member again with an empty disk."""
        if node_id in self.cluster.nodes:
            self.cluster.crash(node_id)
        return self.cluster.make(node_id, log=MemLogStore(node_id, random_bytes=self.cluster.random.randbytes))

    def bootstrap(self, node: ConsensusNode) -> None:
        self.waiting = waiting = node.bootstrap([self.cluster.member(node_id) for node_id in self.ids])
        self.addCleanup(lambda: waiting.addErrback(lambda _: None))  # often still pending when the test ends


class RemovedMemberTests(LostDataTestCase):
    """A node without data, under the name and the id of a removed member (H-49)."""

    def remove_and_restart_empty(self, configured_id: int, node_id: int) -> ConsensusNode:
        self.cluster.result(self.leader.remove_member(node_id))
        self.assertIsInstance(self.cluster.result(self.cluster.nodes[configured_id].when_stopped()), NodeRemoved)
        return self.restart_empty(configured_id)

    def test_it_waits_and_gets_a_new_id_each_time_that_it_is_added_by_name(self) -> None:
        members = [self.cluster.member(node_id) for node_id in self.ids]
        starts: list[Callable[[ConsensusNode], Deferred[None]]] = [
            lambda node: node.bootstrap(members),
            lambda node: node.bootstrap(members, existing=True),
            lambda node: node.join([members[self.leader.node_id - 1].peer_address]),
        ]
        victim = node_id = self.follower.node_id
        name, address = f"node-{victim}", self.cluster.address(victim)
        for start in starts:
            node = self.remove_and_restart_empty(victim, node_id)
            waiting = start(node)
            self.cluster.run(5.0)
            self.assertNoResult(waiting)
            self.assertEqual((node.cluster_id, node.metrics().term), (b"", 0))
            remedies = {each.kind: each.remedy for each in node.metrics().problems}
            self.assertEqual(remedies, {"not_member": f"zconsensus member add {name} {address}"})
            self.assertEqual(self.cluster.error(self.leader.add_voter(victim, address)).reason, "tombstoned")
            self.cluster.result(self.leader.add_voter(name, address))
            self.cluster.result(waiting)
            node_id += GENERATION
            self.assertEqual((node.node_id, self.leader.voter_ids), (node_id, {*self.ids, node_id} - {victim}))

    def test_it_does_not_complain_about_former_members_while_it_catches_up(self) -> None:
        one, other = (node.node_id for node in self.cluster.followers())
        for node_id in (one, other):
            self.bootstrap(self.remove_and_restart_empty(node_id, node_id))
        self.cluster.run(2.0)
        lines = log_lines(self)
        self.cluster.result(self.leader.add_member(f"node-{one}", self.cluster.address(one)))
        self.cluster.run(2.0)
        self.assertEqual([line for line in lines if line.startswith(("warn", "error"))], [])

    def test_search_for_a_missing_member_does_not_ask_a_waiting_node_for_that_name(self) -> None:
        """With TLS, the handshake would fail, and it would log that its certificate is refused."""
        one, other = self.cluster.make(4).node_id, self.follower.node_id
        self.cluster.result(self.leader.bootstrap([self.cluster.member(each) for each in (*self.ids, one)]))
        self.cluster.crash(other)
        network = self.cluster.network.endpoint(self.leader.peer_address)
        with mock.patch.object(network, "call", wraps=network.call) as call:
            self.cluster.run(2.0)
        names = {each.args[1].target_name for each in call.call_args_list if each.args[0] == self.cluster.address(one)}
        self.assertEqual(names, {""})

    def test_repeated_addition_gives_no_second_id_before_the_node_knows_the_first(self) -> None:
        victim = self.follower.node_id
        self.remove_and_restart_empty(victim, victim)
        for _ in range(2):
            self.cluster.result(self.leader.add_learner(f"node-{victim}", self.cluster.address(victim), blocking=False))
        self.assertEqual(self.leader.learner_ids, {victim + GENERATION})

    def test_it_is_not_added_under_an_unrelated_id(self) -> None:
        victim = self.follower.node_id
        node = self.remove_and_restart_empty(victim, victim)
        error = self.cluster.error(self.leader.add_learner(9, node.peer_address), MembershipRefused)
        self.assertEqual(error.reason, "wrong_node")

    def test_node_that_was_never_a_member_is_not_added_under_the_id_of_a_successor(self) -> None:
        node = self.cluster.make(4)
        error = self.cluster.error(self.leader.add_learner(4 + GENERATION, node.peer_address), MembershipRefused)
        self.assertEqual(error.reason, "wrong_node")

    def test_old_data_directory_is_refused_also_after_the_name_was_added_again(self) -> None:
        victim = self.follower.node_id
        name, address, old = f"node-{victim}", self.cluster.address(victim), self.cluster.logs[victim]
        self.cluster.crash(victim)  # so that it does not learn of its removal
        self.cluster.result(self.leader.remove_member(victim))
        self.bootstrap(self.restart_empty(victim))
        self.cluster.result(self.leader.add_voter(name, address))
        self.cluster.crash(victim)
        back = self.cluster.make(victim, log=old.reopened())
        self.assertIsInstance(self.cluster.result(back.when_stopped()), NodeRemoved)


class LostDataTests(LostDataTestCase):
    @pytest.mark.slow
    def test_member_that_lost_its_data_waits_and_logs_what_to_do(self) -> None:
        """By default, an empty member is not replaced automatically, because its data may come back."""
        lines = log_lines(self)
        victim = self.follower.node_id
        log = self.cluster.logs[victim]
        node = self.restart_empty(victim)
        self.bootstrap(node)
        self.cluster.run(30.0)
        self.assertNoResult(self.waiting)
        metrics = node.metrics()
        self.assertEqual((metrics.term, metrics.role, metrics.cluster_id), (0, "learner", ""))
        self.assertIn(f"knows it as node {victim} (node-{victim})", metrics.not_ready)
        self.assertEqual(len([line for line in lines if "mount its volume" in line]), 1)
        self.assertEqual(self.leader.voter_ids, set(self.ids))
        self.cluster.crash(victim)
        back = self.cluster.make(victim, log=log.reopened())
        self.cluster.result(back.bootstrap([self.cluster.member(node_id) for node_id in self.ids]))
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.cluster.settle()
        self.assertEqual(back.machine.state, {"a": 1})

    def test_leader_logs_once_that_a_member_runs_without_its_data(self) -> None:
        lines = log_lines(self)
        victim = self.follower.node_id
        self.restart_empty(victim)
        self.cluster.run(1.0)
        self.assertEqual(len([line for line in lines if f"error Node {victim} runs without its data" in line]), 1)

    def test_replace_member_gives_new_id_to_member_that_lost_its_data(self) -> None:
        """The empty node keeps its name, gets a new id, and becomes a voter once it has caught up."""
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        victim = self.follower.node_id
        node = self.restart_empty(victim)
        self.bootstrap(node)
        self.cluster.run(5.0)
        other = next(each for each in self.cluster.followers() if each is not node)
        self.cluster.result(other.replace_member(victim))
        self.cluster.result(self.waiting)
        self.cluster.until(lambda: node.node_id in self.leader.voter_ids and not self.leader.serving.membership.joint)
        self.assertEqual(node.node_id, victim + GENERATION)
        membership = self.leader.serving.membership
        self.assertEqual((membership.tombstones, len(membership.voters)), ({victim}, 3))
        self.assertEqual(membership.members[node.node_id].name, f"node-{victim}")
        self.cluster.until(lambda: node.metrics().ready)
        self.cluster.settle()
        self.assertEqual(node.machine.state, {"a": 1})

    def test_member_that_lost_its_data_can_be_replaced_at_a_new_address(self) -> None:
        """The node logs the command to run, which must name the new address."""
        lines = log_lines(self)
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.cluster.addresses[victim] = "new:7000"
        node = self.restart_empty(victim)
        waiting = node.join([self.leader.peer_address])
        self.cluster.run(5.0)
        self.assertTrue([line for line in lines if f"zconsensus member replace {victim} new:7000" in line])
        error = self.cluster.error(self.leader.replace_member(victim), MembershipRefused)
        self.assertEqual(error.reason, "unreachable")
        self.assertIn("runs at another address now, name that, too", error.detail)
        self.cluster.result(self.leader.replace_member(victim, "new:7000"))
        self.cluster.result(waiting)
        self.cluster.until(lambda: victim + GENERATION in self.leader.voter_ids and victim not in self.leader.voter_ids)
        self.assertEqual(self.leader.serving.membership.members[victim + GENERATION].peer_address, "new:7000")

    def test_member_running_with_its_data_is_not_replaced(self) -> None:
        """``replace_member`` refuses to put a second machine in the place of a member that still runs with its data."""
        victim = self.follower.node_id
        second = self.cluster.make(9)
        error = self.cluster.error(self.leader.replace_member(victim, second.peer_address), MembershipRefused)
        self.assertEqual(error.reason, "invalid")
        self.assertIn("has its data, and runs at", error.detail)
        self.assertEqual(self.leader.voter_ids, set(self.ids))

    def test_member_that_moved_with_its_data_is_not_replaced_at_old_address(self) -> None:
        """Before it accepts a blank node at the old address, the leader tries the new one from its configuration."""
        victim = self.follower.node_id
        log = self.cluster.logs[victim]
        blank = self.restart_empty(victim)
        self.addCleanup(lambda: self.cluster.result(blank.shutdown()))
        self.cluster.run(5.0)
        self.cluster.addresses[victim] = "new:7000"
        self.cluster.make(victim, log=log.reopened())
        self.bootstrap(self.leader)
        self.assertIn("has its data", self.cluster.error(self.leader.replace_member(victim), MembershipRefused).detail)

    def test_replace_member_refuses_member_that_is_unknown_or_running_or_unreachable(self) -> None:
        victim = self.follower.node_id
        self.assertEqual(self.cluster.error(self.leader.replace_member(9), MembershipRefused).reason, "unknown_member")
        self.assertEqual(self.cluster.error(self.leader.replace_member(victim), MembershipRefused).reason, "invalid")
        self.cluster.crash(victim)
        self.assertEqual(
            self.cluster.error(self.leader.replace_member(victim), MembershipRefused).reason, "unreachable"
        )
        self.cluster.make(victim, log=MemLogStore(victim))
        # The member may still be running elsewhere, because it responded recently.
        self.assertEqual(self.cluster.error(self.leader.replace_member(victim), MembershipRefused).reason, "invalid")
        self.assertEqual(self.leader.voter_ids, set(self.ids))

    def test_node_cannot_join_with_id_of_a_replacement_member(self) -> None:
        """The id is in use, so this node is not a member that lost its data."""
        victim = self.follower.node_id
        node = self.restart_empty(victim)
        self.bootstrap(node)
        self.cluster.run(5.0)
        self.cluster.result(self.leader.replace_member(victim))
        self.cluster.result(self.waiting)
        intruder = self.cluster.make(victim + GENERATION, log=MemLogStore(victim + GENERATION))
        error = self.cluster.error(intruder.join([self.leader.peer_address]), BootstrapMismatch)
        self.assertIn(f"the id {victim + GENERATION} belongs to node-{victim}", error.detail)


class LostLearnerTests(SynchronousTestCase):
    """Node 1 is the only voter. Its learner, node 2, has lost its data, and has been down for a while."""

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cluster.step = 0.02
        self.leader = self.cluster.bootstrap(1)
        self.cluster.result(self.leader.add_learner(2, self.cluster.make(2).peer_address))
        self.cluster.crash(2)
        del self.cluster.logs[2]
        self.cluster.run(4.0, step=0.1)

    def join(self, node: ConsensusNode, *further: str) -> Deferred[None]:
        joining = node.join([self.leader.peer_address, *further])
        self.addCleanup(lambda: joining.addErrback(lambda _: None))  # often still pending when the test ends
        return joining

    def client_address_of_successor(self, configured: str) -> str:
        self.cluster.client_addresses[2] = configured
        self.cluster.make(2)
        return member_in(self.cluster.result(self.leader.replace_member(2)), 2 + GENERATION).client_address

    def test_successor_brings_its_own_client_address(self) -> None:
        self.assertEqual(self.client_address_of_successor("new:8000"), "new:8000")

    def test_successor_without_a_client_address_keeps_the_recorded_one(self) -> None:
        self.assertEqual(self.client_address_of_successor(""), "client2:8000")

    def test_successor_at_a_loopback_address_is_refused(self) -> None:
        self.cluster.addresses[2] = "localhost:7002"
        self.cluster.make(2)
        error = self.cluster.error(self.leader.replace_member(2, "localhost:7002"), MembershipRefused)
        self.assertEqual(error.reason, "wrong_address")

    def test_successor_can_lead_without_a_restart(self) -> None:
        node = self.cluster.make(2)
        joining = self.join(node)
        self.cluster.result(self.leader.replace_member(2))
        self.cluster.result(joining)
        self.cluster.result(self.leader.promote_member(node.node_id))

        self.cluster.result(self.leader.transfer_leadership(node.node_id))
        self.cluster.result(node.propose(["time"], forward=False))

    def test_successor_no_longer_asks_to_be_replaced_while_it_waits_for_the_log(self) -> None:
        node = self.cluster.make(2)
        _ = node.bootstrap([self.cluster.member(1), self.cluster.member(2)]).addErrback(lambda _stopped: None)
        self.cluster.until(lambda: bool(problems_of(node, "no_data")))
        self.cluster.result(self.leader.replace_member(2))

        self.cluster.network.link(self.leader.peer_address, node.peer_address).rejects = True
        self.cluster.until(lambda: bool(node.cluster_id))
        self.assertEqual((node.metrics().last.index, problems_of(node, "no_data")), (0, {}))

    def test_node_keeps_waiting_if_it_asks_a_node_that_does_not_know_the_members_yet(self) -> None:
        newcomer = self.cluster.make(3)
        _ = self.join(newcomer)
        self.cluster.until(lambda: bool(newcomer.cluster_id))

        joining = self.join(self.cluster.make(2), newcomer.peer_address)
        self.cluster.run(2.0, step=0.1)
        self.cluster.result(self.leader.replace_member(2))
        self.cluster.result(joining)

    def test_node_that_was_given_a_name_later_is_recognized_by_its_id(self) -> None:
        self.cluster.names[2] = "db-2"
        node = self.cluster.make(2)
        joining = self.join(node)
        self.cluster.until(lambda: bool(problems_of(node, "no_data")))
        self.assertNoResult(joining)

    def test_node_that_has_its_name_from_the_list_of_members_can_be_replaced(self) -> None:
        self.cluster.names[3] = "db-3"
        self.cluster.result(self.leader.add_learner(3, self.cluster.make(3).peer_address))
        self.cluster.crash(3)
        del self.cluster.logs[3], self.cluster.names[3]

        members = [self.cluster.member(1), replace(self.cluster.member(3), name="db-3")]
        waiting = self.cluster.make(3).bootstrap(members)
        self.cluster.run(4.0, step=0.1)
        self.cluster.result(self.leader.replace_member("db-3"))
        self.cluster.result(waiting)

    def test_member_that_was_replaced_is_accepted_under_its_old_id_in_a_list_of_members(self) -> None:
        joining = self.join(self.cluster.make(2))
        self.cluster.result(self.leader.replace_member(2))
        self.cluster.result(joining)
        self.cluster.settle()

        self.cluster.crash(1)
        del self.cluster.logs[1]
        empty = self.cluster.make(1)
        _ = empty.bootstrap([self.cluster.member(1), self.cluster.member(2)]).addErrback(lambda _stopped: None)
        self.cluster.until(lambda: bool(problems_of(empty, "no_data")))


class ReplaceLostTestCase(LostDataTestCase):
    """With ``replace_lost``, the leader replaces empty members automatically."""

    settings: ClassVar[dict[str, Any]] = {
        "replace_lost": True,
        "election_timeout_min_ms": 300,
        "election_timeout_max_ms": 600,
        "heartbeat_interval_ms": 100,
        "digest_interval": 0,
    }

    def settled(self, *ids: int) -> bool:
        """Return whether these are the voters and no change is in progress."""
        membership = self.cluster.leader().serving.membership
        return membership.voters == set(ids) == set(membership.members)


class ReplaceLostTests(ReplaceLostTestCase):
    """With ``replace_lost``, the leader automatically replaces a member that restarts without its data."""

    def test_member_that_loses_its_data_twice_gets_next_id_each_time(self) -> None:
        """A member gets a second new id even if it loses its data again before it has learned the first one."""
        victim = self.follower.node_id
        rest = set(self.ids) - {victim}
        for generation in (1, 2):
            node = self.restart_empty(victim)
            self.bootstrap(node)
            if generation == 1:
                self.cluster.until(lambda: victim + GENERATION in self.leader.serving.membership.members)
                self.assertEqual(node.node_id, victim)
        self.cluster.until(lambda: self.settled(*rest, victim + 2000), 60.0)
        self.assertEqual(self.leader.serving.membership.tombstones, {victim, victim + GENERATION})

    def test_replacement_member_becomes_voter_although_it_restarts_before_learning_its_id(self) -> None:
        """The restarted node finds itself in the membership by the incarnation of its data directory."""
        victim = self.follower.node_id
        rest = set(self.ids) - {victim}
        self.bootstrap(self.restart_empty(victim))
        self.cluster.until(lambda: victim + GENERATION in self.leader.serving.membership.members)
        self.cluster.crash(victim)
        self.bootstrap(self.cluster.make(victim))
        self.cluster.until(lambda: self.settled(*rest, victim + GENERATION))

    def test_node_with_old_data_directory_stops_after_member_was_replaced(self) -> None:
        """The replacement removed the old id, so a node that returns with the old data stops with ``NodeRemoved``."""
        victim = self.follower.node_id
        log = self.cluster.logs[victim]
        self.bootstrap(self.restart_empty(victim))
        rest = set(self.ids) - {victim}
        self.cluster.until(lambda: self.settled(*rest, victim + GENERATION))
        self.cluster.crash(victim)
        back = self.cluster.make(victim, log=log.reopened())
        self.assertIsInstance(self.cluster.result(back.when_stopped()), NodeRemoved)

    def test_replaced_learner_stays_a_learner(self) -> None:
        """A learner that lost its data gets a new id but no vote, and the operator is not asked to add it again."""
        self.cluster.make(6)
        self.cluster.result(self.leader.add_learner(6, self.cluster.address(6)))
        lines = log_lines(self)
        joining = self.restart_empty(6).join([self.leader.peer_address])
        self.cluster.result(joining)
        self.assertFalse([line for line in lines if "waits to be added" in line])
        self.assertEqual((self.leader.learner_ids, self.leader.voter_ids), ({6 + GENERATION}, set(self.ids)))

    def test_member_that_is_down_does_not_hold_up_the_replacement_of_another(self) -> None:
        """The leader tries one replacement at a time, so it must not try to replace a member that is only down."""
        self.cluster.result(self.leader.add_learner(6, self.cluster.make(6).peer_address))
        self.cluster.crash(self.follower.node_id)
        self.cluster.network.link(self.leader.peer_address, self.cluster.address(6)).delay = (0.01, 0.01)
        joining = self.restart_empty(6).join([self.leader.peer_address])
        self.cluster.result(joining, 10.0)
        self.assertEqual(self.leader.learner_ids, {6 + GENERATION})

    def assert_not_replaced(self, victim: int, reason: str) -> None:
        """Check that the member stays, and that the leader logs the reason once, and returns it."""
        lines = log_lines(self)
        self.cluster.run(5.0)
        self.assertTrue(self.settled(*self.ids))
        [logged] = (line for line in lines if f"node {victim} is not replaced" in line)
        self.assertIn(reason, logged)
        self.assertIn(reason, self.cluster.error(self.leader.replace_member(victim), MembershipRefused).detail)

    def test_blank_node_with_another_name_does_not_replace_member(self) -> None:
        victim = self.follower.node_id
        self.cluster.names[victim] = "trial"
        self.restart_empty(victim)
        self.assert_not_replaced(victim, f"is not called node-{victim}")

    def test_blank_node_with_another_id_does_not_replace_member(self) -> None:
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.cluster.names[9], self.cluster.addresses[9] = f"node-{victim}", self.cluster.address(victim)
        self.cluster.make(9)
        self.assert_not_replaced(victim, "has another id")

    def test_blank_node_with_another_cluster_name_does_not_replace_member(self) -> None:
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.cluster.make(victim, log=MemLogStore(victim), cluster_name="trial")
        self.assert_not_replaced(victim, "has another cluster_name than 'zlayer'")

    def test_node_bootstrapping_another_cluster_does_not_replace_member(self) -> None:
        """A blank node with another list of initial members is meant for another cluster, even if all names match."""
        victim = self.follower.node_id
        waiting = self.restart_empty(victim).bootstrap([self.cluster.member(victim), self.cluster.member(9)])
        self.addCleanup(lambda: waiting.addErrback(lambda _: None))
        self.assert_not_replaced(victim, "is waiting to bootstrap")

    def test_partitioned_member_is_not_replaced(self) -> None:
        self.cluster.isolate(self.follower)
        self.cluster.run(10.0)
        self.assertEqual(self.leader.serving.membership.tombstones, set())


class FiveMemberReplaceLostTests(ReplaceLostTestCase):
    """Automatic replacement in a cluster of five, where several members can lose their data."""

    ids = (1, 2, 3, 4, 5)

    @pytest.mark.slow
    def test_two_members_that_lost_their_data_are_replaced_one_at_a_time(self) -> None:
        """The leader starts the second replacement only when the first replacement has become a voter."""
        one, two = (node.node_id for node in self.cluster.followers()[:2])
        rest = set(self.ids) - {one, two}
        both = [self.restart_empty(one), self.restart_empty(two)]
        waiting = [node.bootstrap([self.cluster.member(i) for i in self.ids]) for node in both]
        seen: list[tuple[int, int]] = []

        def done() -> bool:
            membership = self.leader.serving.membership
            seen.append((len(membership.auto_promote), len(membership.voters)))
            return self.settled(*rest, one + GENERATION, two + GENERATION)

        self.cluster.until(done)
        most_awaiting_promotion, fewest_voters = max(seen)[0], min(each[1] for each in seen)
        self.assertEqual((most_awaiting_promotion, fewest_voters), (1, len(self.ids) - 1))
        for each in waiting:
            self.cluster.result(each)

    @pytest.mark.slow
    def test_second_member_is_replaced_although_member_lists_are_outdated(self) -> None:
        """A replacement succeeds even if every configuration still lists an earlier replaced member by its old id."""
        one, two = sorted(node.node_id for node in self.cluster.followers())[:2]
        rest = set(self.ids) - {one, two}
        self.bootstrap(self.restart_empty(one))
        self.cluster.until(lambda: self.settled(*rest, two, one + GENERATION), 60.0)
        self.cluster.result(self.waiting)
        self.bootstrap(self.restart_empty(two))
        self.cluster.until(lambda: self.settled(*rest, one + GENERATION, two + GENERATION), 60.0)
        self.cluster.result(self.waiting)

    @pytest.mark.slow
    def test_crashed_replacement_does_not_block_next_replacement(self) -> None:
        one, two = (node.node_id for node in self.cluster.followers()[:2])
        self.bootstrap(self.restart_empty(one))
        self.cluster.until(lambda: one + GENERATION in self.leader.serving.membership.members)
        self.cluster.crash(one)
        self.bootstrap(self.restart_empty(two))
        self.cluster.until(lambda: two + GENERATION in self.leader.voter_ids, 20.0)

    @pytest.mark.slow
    def test_nothing_is_replaced_if_majority_lost_its_data(self) -> None:
        """With three of five empty, no leader is elected and no new cluster is bootstrapped."""
        victims = [node.node_id for node in self.cluster.followers()[:3]]
        for victim in victims:
            self.bootstrap(self.restart_empty(victim))
        self.cluster.run(10.0)
        self.assertEqual(self.leader.voter_ids, set(self.ids))
        self.assertEqual([n.metrics().leads for n in self.cluster.nodes.values()], [False] * len(self.ids))
        self.assertEqual({self.cluster.nodes[victim].metrics().last.index for victim in victims}, {0})

    @pytest.mark.slow
    def test_next_leader_completes_interrupted_replacement(self) -> None:
        victim = self.follower.node_id
        self.bootstrap(self.restart_empty(victim))
        self.cluster.until(lambda: victim + GENERATION in self.leader.serving.membership.members)
        self.cluster.isolate(self.leader)
        old = self.leader
        self.cluster.until(lambda: any(n.is_leader for n in self.cluster.nodes.values() if n is not old))
        self.cluster.network.heal()
        rest = set(self.ids) - {victim}
        self.cluster.until(lambda: not old.is_leader and self.settled(*rest, victim + GENERATION))
