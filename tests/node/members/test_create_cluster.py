"""With ``existing``, nodes without data wait until an operator creates their cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest import mock

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines, parts, problems_of
from zlayer_consensus.errors import MembershipRefused
from zlayer_consensus.node import ConsensusNode

IDS = (1, 2, 3)


class CreateClusterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.nodes = self.cluster.nodes

    def start(
        self, node_id: int, listed: tuple[int, ...] = IDS, existing: bool = True, **settings: Any
    ) -> ConsensusNode:
        """Start or restart a node, as its service does."""
        if node_id in self.nodes:
            self.cluster.crash(node_id)
        node = self.cluster.make(node_id, **settings)
        waiting = node.bootstrap([self.cluster.member(each) for each in listed], existing=existing)
        self.addCleanup(lambda: waiting.addErrback(lambda _: None))  # often still pending when the test ends
        return node

    def start_all(self) -> None:
        for node_id in IDS:
            self.start(node_id)

    def lose_volume(self, node_id: int) -> ConsensusNode:
        del self.cluster.logs[node_id]
        return self.start(node_id)

    def refusal(self, node_id: int) -> str:
        return str(self.cluster.error(self.nodes[node_id].create_cluster(), MembershipRefused).reason)

    def assert_no_cluster(self) -> None:
        self.cluster.run(5.0)
        self.assertEqual({node.cluster_id for node in self.nodes.values()}, {b""})

    def assert_one_cluster(self) -> None:
        self.cluster.until(lambda: all(node.metrics().ready for node in self.nodes.values()))
        self.assertEqual(len({node.cluster_id for node in self.nodes.values()}), 1)
        self.assertEqual([node.metrics().problems for node in self.nodes.values()], [()] * len(self.nodes))

    def test_nodes_wait_until_one_of_them_is_told_and_that_works_once(self) -> None:
        self.start_all()
        self.assert_no_cluster()
        self.assertTrue(problems_of(self.nodes[1], "not_member"))
        self.cluster.result(self.nodes[2].create_cluster())
        self.assertEqual([self.refusal(node_id) for node_id in (3, 2)], ["exists"] * 2)
        self.assert_one_cluster()

    def test_waiting_nodes_log_the_command_and_no_refusal_once_it_is_given(self) -> None:
        lines = log_lines(self)
        self.start_all()
        self.cluster.run(15.0)
        self.assertTrue([line for line in lines if "zconsensus bootstrap" in line])
        for other in (1, 2):  # so node 3 is the last to learn of the cluster
            self.cluster.network.link(self.nodes[3].peer_address, self.nodes[other].peer_address).rejects = True
        self.cluster.result(self.nodes[2].create_cluster())
        self.cluster.run(5.0)
        self.cluster.network.restore()
        self.assert_one_cluster()
        self.assertEqual([line for line in lines if "refuses" in line], [])

    def test_single_node_waits_too(self) -> None:
        node = self.start(1, (1,))
        self.assert_no_cluster()
        self.cluster.result(node.create_cluster())
        self.assert_one_cluster()

    def test_nodes_take_their_names_from_the_list(self) -> None:
        members = [replace(self.cluster.member(node_id), name=f"pod-{node_id}") for node_id in IDS]
        waiting = [self.cluster.make(node_id).bootstrap(members, existing=True) for node_id in IDS]
        for each in (self.nodes[1].create_cluster(), *waiting):
            self.cluster.result(each)
        self.assertEqual(self.nodes[3].metrics().name, "pod-3")

    def test_node_with_another_name_than_in_the_list_is_refused(self) -> None:
        members = [self.cluster.member(1)]
        self.cluster.names[1] = "other"
        _ = self.cluster.make(1).bootstrap(members, existing=True).addErrback(lambda _stopped: None)
        self.assertEqual(self.refusal(1), "invalid")

    def test_node_need_not_reach_its_own_address(self) -> None:
        node = self.start(1, (1,))
        self.cluster.network.detach(node.peer_address)
        self.cluster.result(node.create_cluster())

    def test_bootstrap_can_be_called_again_once_the_cluster_is_created(self) -> None:
        node = self.start(1, (1,))
        self.cluster.result(node.create_cluster())
        self.cluster.result(node.bootstrap([self.cluster.member(1)], existing=True))

    def test_node_that_is_not_in_its_list_asks_to_be_added_only_until_it_is(self) -> None:
        leader = self.cluster.bootstrap(1)
        node = self.start(2, (1,))
        self.cluster.until(lambda: bool(problems_of(node, "not_member")))

        with mock.patch.object(parts(leader).peers, "call", lambda *_: Deferred()):  # so the node gets no entries
            self.cluster.result(leader.add_learner(2, node.peer_address, blocking=False))
            self.cluster.until(lambda: bool(node.cluster_id))
        self.assertEqual((node.metrics().last.index, problems_of(node, "not_member")), (0, {}))

    def test_refused_command_has_no_effect_when_the_missing_member_starts(self) -> None:
        self.start(1)
        self.start(2)
        self.assertEqual(self.refusal(1), "unreachable")
        self.start(3)
        self.assert_no_cluster()

    def test_members_must_agree_on_list_cluster_name_and_release(self) -> None:
        self.start_all()
        self.start(3, (3, 4, 5))
        self.assertEqual(self.refusal(1), "invalid")
        self.start(3, cluster_name="other")
        self.assertEqual(self.refusal(1), "invalid")
        self.cluster.version = 2
        self.start(3)
        self.assertEqual(self.refusal(1), "invalid")
        self.assert_no_cluster()

    def test_member_that_does_not_wait_for_the_command_is_not_counted(self) -> None:
        self.start(1)
        self.start(2)
        self.cluster.make(3)
        self.assertEqual([self.refusal(1), self.refusal(3)], ["unreachable", "invalid"])

    def test_member_without_existing_does_not_take_waiting_ones_along(self) -> None:
        self.start_all()
        self.start(1, existing=False)
        self.assert_no_cluster()
        self.cluster.result(self.nodes[2].create_cluster())
        self.assert_one_cluster()

    def test_another_cluster_at_a_listed_address_does_not_take_waiting_nodes_along(self) -> None:
        self.start(3, (3,), existing=False)
        self.cluster.leader()
        self.start(1)
        self.start(2)
        self.cluster.run(3.0)
        self.assertEqual(self.refusal(1), "exists")
        self.lose_volume(3)
        self.assert_no_cluster()
        self.assertIn("finds no cluster", problems_of(self.nodes[1], "not_member")[""])
        self.cluster.result(self.nodes[1].create_cluster())
        self.assert_one_cluster()

    def test_node_that_is_listed_later_waits_until_it_is_added(self) -> None:
        self.start_all()
        self.cluster.result(self.nodes[1].create_cluster())
        leader, node = self.cluster.leader(), self.start(4, (*IDS, 4))
        self.cluster.run(5.0)
        self.assertEqual([each.remedy for each in node.metrics().problems], ["zconsensus member add 4 node4:7000"])
        self.cluster.result(leader.add_member(4, self.cluster.address(4)))
        self.assert_one_cluster()

    def test_simultaneous_commands_create_one_cluster(self) -> None:
        self.start_all()
        for each in [self.nodes[node_id].create_cluster() for node_id in (1, 1, 2, 3)]:
            self.cluster.outcome(each)
        self.assert_one_cluster()

    def test_one_member_with_data_prevents_it_whether_it_responds_or_not(self) -> None:
        self.start_all()
        self.cluster.result(self.nodes[1].create_cluster())
        self.assert_one_cluster()
        self.lose_volume(1)
        self.lose_volume(2)
        self.assertEqual(self.refusal(1), "exists")
        self.cluster.crash(3)
        self.assertEqual(self.refusal(1), "unreachable")
        self.assert_no_cluster()

    def test_members_that_lose_their_volumes_one_by_one_wait_and_can_start_over(self) -> None:
        self.start_all()
        self.cluster.result(self.nodes[1].create_cluster())
        self.assert_one_cluster()
        for node_id in IDS:
            self.lose_volume(node_id)
            self.cluster.run(1.0)
        self.assert_no_cluster()
        self.cluster.result(self.nodes[1].create_cluster())
        self.assert_one_cluster()

    def test_member_that_loses_its_volume_after_the_check_has_to_be_replaced(self) -> None:
        self.start_all()
        self.cluster.result(self.nodes[1].create_cluster())
        node = self.lose_volume(3)
        leader = self.cluster.leader((1, 2))
        self.cluster.run(5.0)
        self.assertEqual((node.cluster_id, bool(problems_of(node, "no_data"))), (b"", True))
        self.cluster.result(leader.replace_member(3))
        self.assert_one_cluster()

    def test_others_elect_a_leader_if_the_node_that_was_told_fails(self) -> None:
        self.start_all()
        self.cluster.result(self.nodes[1].create_cluster())
        self.cluster.until(lambda: all(node.cluster_id for node in self.nodes.values()))
        self.cluster.crash(1)
        self.assert_one_cluster()

    def test_node_that_crashes_before_the_first_entry_finishes_at_its_next_start(self) -> None:
        self.start_all()
        with mock.patch.object(parts(self.nodes[1]).driver, "bootstrap"):
            creating = self.nodes[1].create_cluster()
            self.cluster.until(lambda: bool(self.nodes[1].cluster_id))
        self.assertEqual(self.refusal(2), "exists")
        self.start(1)
        _ = creating.addErrback(lambda _: None)
        self.assert_one_cluster()

    def test_caller_that_gives_up_does_not_interrupt_the_writes(self) -> None:
        self.start_all()
        log, disk = self.cluster.logs[1], Deferred[None]()
        adopt = log.adopt
        with mock.patch.object(log, "adopt", side_effect=lambda mine: disk.addCallback(lambda _: adopt(mine))) as slow:
            creating = self.nodes[1].create_cluster()
            self.cluster.until(lambda: slow.called)
        creating.cancel()
        self.failureResultOf(creating, CancelledError)
        disk.callback(None)
        self.assert_one_cluster()

    def test_command_that_is_repeated_while_the_disk_is_slow_creates_the_cluster_once(self) -> None:
        node = self.start(1, (1,))
        log, disk = self.cluster.logs[1], Deferred[None]()
        adopt = log.adopt
        with mock.patch.object(log, "adopt", side_effect=lambda mine: disk.addCallback(lambda _: adopt(mine))):
            commands = [node.create_cluster(), node.create_cluster()]
            self.cluster.run(0.1)
            disk.callback(None)
        for each in commands:
            self.cluster.result(each)
        self.assert_one_cluster()

    def test_member_follows_a_leader_that_reaches_it_just_as_it_finds_the_cluster_itself(self) -> None:
        """Its disk is slow, so that the second adoption starts before the first has ended."""
        self.start_all()
        self.cluster.result(self.nodes[1].create_cluster())
        self.cluster.crash(3)
        self.cluster.leader()
        node = self.cluster.make(3)
        log, disk = self.cluster.logs[3], Deferred[None]()
        adopt = log.adopt
        with mock.patch.object(log, "adopt", side_effect=lambda mine: disk.addCallback(lambda _: adopt(mine))) as slow:
            self.cluster.until(lambda: slow.called)
            waiting = node.bootstrap([self.cluster.member(each) for each in IDS], existing=True)
            self.cluster.run(1.0)
            disk.callback(None)
        self.cluster.result(waiting)
        self.assertEqual(slow.call_count, 1)
        self.assert_one_cluster()
