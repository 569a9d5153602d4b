"""The log says what happened to which node and what follows from it, without repeating itself."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from twisted.internet.defer import Deferred, fail
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase, log_lines
from zlayer_consensus.errors import OutcomeUnknown, Overloaded
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import AppendRequest
from zlayer_consensus.storage._snapshots._streams import Receiver


class LogTestCase(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()))
        self.lines = log_lines(self)

    def logged(self, text: str) -> list[str]:
        return [line for line in self.lines if text in line]


class QuorumTests(LogTestCase):
    def lose_majority(self, survivor: ConsensusNode) -> tuple[int, int]:
        gone = sorted({1, 2, 3} - {survivor.node_id})
        for node_id in gone:
            self.cluster.crash(node_id)
        return gone[0], gone[1]

    def test_leader_logs_loss_of_quorum_promptly(self) -> None:
        leader = self.leader
        a, b = self.lose_majority(leader)
        self.cluster.run(4.0)
        (why,) = self.logged("no longer leads")
        self.assertEqual(why, f"warn node {leader.node_id} no longer leads: a majority of the voters does not respond")
        (message,) = self.logged(f"node {leader.node_id} has had no quorum")
        self.assertRegex(
            message,
            rf"error node {leader.node_id} has had no quorum since 2023-11-14 22:13:\d\d UTC \([34] s\), and refuses "
            rf"writes\. Missing: node {a} at node{a}:7000, node {b} at node{b}:7000\. 2 of 3 voters are needed",
        )

    def test_quorum_message_names_both_majorities_of_joint_configuration(self) -> None:
        leader = self.leader
        stays, goes = sorted({1, 2, 3} - {leader.node_id})
        _ = leader.remove_member(goes).addErrback(lambda failure: failure.trap(OutcomeUnknown))
        self.lose_majority(leader)
        self.cluster.run(4.0)
        (message,) = self.logged(f"node {leader.node_id} has had no quorum")
        new = ", ".join(map(str, sorted({leader.node_id, stays})))
        self.assertIn(f"The voters are being changed, which needs 2 of nodes 1, 2, 3 and 2 of nodes {new}", message)

    def test_follower_logs_loss_of_quorum_when_elections_fail(self) -> None:
        survivor = self.follower
        a, b = self.lose_majority(survivor)
        self.cluster.run(8.0)
        (message,) = self.logged(f"node {survivor.node_id} has had no quorum")
        self.assertIn(f"Missing: node {a} at node{a}:7000, node {b} at node{b}:7000.", message)

    def test_learner_logs_loss_of_quorum_when_its_leader_is_gone(self) -> None:
        """A learner takes no part in elections, so it can only name its last leader as missing."""
        learner = self.cluster.make(4)
        self.cluster.result(self.leader.add_learner(4, learner.peer_address))
        self.cluster.until(lambda: learner.metrics().ready)
        self.cluster.crash(self.leader.node_id)
        self.cluster.crash(self.follower.node_id)
        self.cluster.run(10.0)
        (message,) = self.logged("node 4 has had no quorum")
        self.assertIn(f"Missing: node {self.leader.node_id} at {self.leader.peer_address}, which led last", message)

    @pytest.mark.slow
    def test_ten_minutes_without_quorum_produce_only_a_few_log_lines(self) -> None:
        survivor = self.follower
        self.lose_majority(survivor)
        self.cluster.run(600.0, step=0.2)
        self.assertIn(len(self.logged(f"node {survivor.node_id} has had no quorum")), range(3, 6))
        # No node logs more than 30 lines.
        self.assertLess(len(self.lines), 3 * 30, "the two other nodes log as much")
        self.assertEqual([line for line in self.lines if not line.startswith("debug") and "candidate" in line], [])

    @pytest.mark.slow
    def test_every_node_logs_when_quorum_returns(self) -> None:
        for node in list(self.cluster.nodes.values()):
            self.cluster.isolate(node)
        self.cluster.run(60.0)
        self.assertEqual(len(self.logged("has had no quorum")), 3)
        self.cluster.network.heal()
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()))
        self.assertEqual(
            sorted(self.logged("a quorum again")), [f"info node {n} has a quorum again" for n in (1, 2, 3)]
        )

    def test_quorum_errors_stop_when_one_missing_voter_returns(self) -> None:
        """One of the two missing voters is enough for a quorum."""
        leader = self.leader
        a, _ = self.lose_majority(leader)
        self.cluster.run(30.0)
        self.cluster.make(a)
        self.cluster.until(lambda: bool(self.logged(f"node {leader.node_id} has a quorum again")))
        self.assertEqual(len(self.logged(f"node {leader.node_id} has had no quorum")), 1)

    def test_quorum_message_says_if_voters_respond_but_elect_no_leader(self) -> None:
        """No disk stores the vote, so the message must not claim that voters are missing."""
        for node in self.cluster.followers():
            self.patch(self.cluster.logs[node.node_id], "write", lambda _: Deferred())
        survivor = self.follower
        self.cluster.crash(self.leader.node_id)
        self.cluster.run(10.0)
        (line,) = self.logged(f"node {survivor.node_id} has had no quorum")
        self.assertIn("and refuses writes. Enough voters respond, but no leader is confirmed", line)

    def test_follower_that_hears_its_leader_but_gets_no_read_index_reports_no_loss_of_quorum(self) -> None:
        """The leader would have stepped down without a quorum. The follower is not ready, and names the leader."""
        leader, follower = self.leader, self.follower
        self.cluster.network.link(follower.peer_address, leader.peer_address).hangs = True
        self.cluster.run(20.0)
        self.assertEqual(self.logged("quorum"), [])
        self.assertTrue(self.logged(f"warn node {leader.node_id} at {leader.peer_address} has not responded"))
        [problem] = follower.metrics().problems
        self.assertEqual(problem.kind, "not_ready")
        self.assertIn(f"node {leader.node_id}, the last known leader, has not yet said", problem.text)

    def test_successful_election_logs_no_loss_of_quorum(self) -> None:
        old = self.leader.node_id
        self.cluster.crash(old)
        self.cluster.leader()
        self.cluster.run(30.0)
        self.assertEqual([line for line in self.logged("quorum") if f"node {old} has" not in line], [])

    def test_clock_jump_after_suspend_is_not_logged_as_loss_of_quorum(self) -> None:
        """A jump of this process's clock is no evidence that the cluster had no quorum."""
        self.cluster.clock.advance(3600.0)
        self.cluster.run(20.0)
        self.assertEqual(self.logged("has had no quorum"), [])

    @pytest.mark.slow
    def test_node_without_cluster_logs_no_loss_of_quorum(self) -> None:
        self.cluster.make(4)
        self.cluster.run(60.0)
        self.assertEqual(self.logged("quorum"), [])


class StartAndStopTests(LogTestCase):
    """Failures that are normal while a node joins or stops are not logged."""

    def test_new_node_does_not_log_its_leader_as_unresponsive(self) -> None:
        """A new learner that has heartbeats but no entries yet does not report that its leader is not responding."""
        node = self.cluster.make(4)
        with mock.patch.object(node.raft_service, "handle", self.without_entries(node.raft_service.handle)):
            self.cluster.result(self.leader.add_learner(4, node.peer_address, blocking=False))
            self.cluster.run(15.0)
            self.assertEqual(node.leader_id, self.leader.node_id)
        self.assertEqual(self.logged("has not responded"), [])

    def test_two_lost_pre_votes_that_are_seconds_apart_are_not_logged_as_one_silence(self) -> None:
        cluster = self.cluster
        node, other = cluster.followers()
        heartbeats = cluster.network.link(self.leader.peer_address, node.peer_address)
        votes = cluster.network.link(node.peer_address, other.peer_address)
        for _ in range(2):
            heartbeats.hangs = votes.hangs = True
            cluster.until(lambda: node.leader_id is None)
            heartbeats.hangs = votes.hangs = False
            cluster.run(4.0)  # longer than an election timeout
        self.assertEqual(self.logged(f"{other.peer_address} has not responded"), [])

    def without_entries(self, handle: Callable[..., Deferred[Any]]) -> Callable[..., Deferred[Any]]:
        def held(envelope: Any, request: Any) -> Deferred[Any]:
            return fail(Overloaded("entries", 0)) if isinstance(request, AppendRequest) else handle(envelope, request)

        return held

    def test_requests_cancelled_by_shutdown_are_not_logged_as_refused(self) -> None:
        """A node that stops while its peers do not respond has requests in flight."""
        node_id = self.follower.node_id
        self.cluster.isolate(self.follower)
        self.cluster.crash(node_id)
        node = self.cluster.make(node_id)
        self.cluster.run(0.1)
        self.cluster.result(node.shutdown())
        self.assertEqual(self.logged("refuses this node's messages"), [])


class SteppingDownTests(LogTestCase):
    """A leader logs why it steps down."""

    def test_step_down_message_names_transfer_target(self) -> None:
        target = self.follower
        self.cluster.result(self.leader.transfer_leadership(target.node_id))
        self.cluster.run(1.0)
        self.assertEqual(
            self.logged("no longer leads"),
            [
                f"info node {self.leader.node_id} no longer leads: it is handing over to "
                f"node {target.node_id} at {target.peer_address}"
            ],
        )

    def test_step_down_message_names_node_with_newer_term(self) -> None:
        """The leader learns of the newer term before it notices the loss of its quorum, as after a short pause."""
        leader = self.leader
        self.cluster.isolate(leader)
        target = self.follower
        target.trigger("elect")  # type: ignore[unused-awaitable]
        self.cluster.until(lambda: any(node.is_leader for node in self.cluster.nodes.values() if node is not leader))
        self.cluster.network.heal()
        self.cluster.run(2.0)
        (line,) = self.logged("no longer leads")
        self.assertRegex(
            line,
            rf"warn node {leader.node_id} no longer leads: node \d at node\d:7000 is in a newer term, "
            rf"{leader.metrics().term}",
        )

    def test_step_down_message_says_that_leader_was_removed(self) -> None:
        self.cluster.result(self.leader.remove_member(self.leader.node_id))
        self.cluster.run(2.0)
        self.assertEqual(
            self.logged("no longer leads"),
            [f"info node {self.leader.node_id} no longer leads: it no longer has a vote"],
        )

    def test_step_down_message_says_that_disk_has_stalled(self) -> None:
        self.patch(self.cluster.logs[self.leader.node_id], "write", lambda _: Deferred())
        _ = self.leader.propose(["set", "a", 1], retry=False).addErrback(lambda _: None)
        self.cluster.run(5.0)
        (line,) = self.logged("no longer leads")
        self.assertIn("its disk has not completed a write for 3 s, and the others are ahead", line)


class MembershipTests(LogTestCase):
    """Every member logs each membership change once it is committed."""

    def assert_logged(self, text: str, times: int) -> None:
        self.cluster.run(1.0)
        self.assertEqual(len(self.logged(text)), times, self.lines)
        self.assertTrue(all(line.startswith("info ") for line in self.logged(text)))

    def test_adding_promoting_and_removing_are_logged_by_every_member(self) -> None:
        self.cluster.names[4] = "delta"
        node = self.cluster.make(4)
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.assert_logged("node 4 (delta) at node4:7000 was added to the cluster as a learner. Voters: 1, 2, 3", 4)
        self.assert_logged("the members are node 1 at node1:7000, node 2 at node2:7000, node 3 at node3:7000", 1)
        self.cluster.result(self.leader.promote_member(4))
        self.assert_logged("node 4 (delta) at node4:7000 is a voter now. Voters: 1, 2, 3, 4", 4)
        gone = self.follower.node_id
        left = ", ".join(str(node_id) for node_id in (1, 2, 3, 4) if node_id != gone)
        self.cluster.result(self.leader.remove_member(gone))
        self.assert_logged(f"node {gone} at node{gone}:7000 was removed from the cluster. Voters: {left}", 4)

    def test_address_change_is_logged_with_previous_address(self) -> None:
        """An address that was only planned is never reported as the previous one."""
        node = self.follower
        self.cluster.result(self.leader.move_member(node.node_id, "planned:7000", force=True))
        self.assert_logged(f"node {node.node_id} at {node.peer_address} is to move to planned:7000", 3)
        self.cluster.network.attach("elsewhere:7000", node)
        self.cluster.result(self.leader.move_member(node.node_id, "elsewhere:7000"))
        self.assert_logged(f"node {node.node_id} at elsewhere:7000 was at {node.peer_address} before", 3)

    def test_restarted_node_logs_the_members(self) -> None:
        node_id = self.follower.node_id
        self.cluster.crash(node_id)
        self.cluster.make(node_id)
        self.cluster.run(3.0)
        (line,) = self.logged("the members are")
        self.assertEqual(re.findall(r"node (\d) at", line), ["1", "2", "3"])


class PeerTests(LogTestCase):
    @pytest.mark.slow
    def test_node_logs_once_that_peer_is_unreachable_and_once_that_it_is_back(self) -> None:
        away, address = self.follower.node_id, self.follower.peer_address
        self.cluster.isolate(self.follower)
        self.cluster.run(60.0)
        logged = self.logged(f"node {away} at {address} has not responded for 3 s: no reply within")
        self.assertEqual((len(logged), logged[0].split()[0]), (1, "warn"))
        self.cluster.network.heal()
        self.cluster.run(5.0)
        self.assertEqual(len(self.logged(f"node {away} responds again")), 1)
        self.assertEqual(len(self.logged("has not responded")), 3, "the isolated node logs both of its peers")

    def test_brief_unreachability_is_not_logged(self) -> None:
        self.cluster.isolate(self.follower)
        self.cluster.run(1.0)
        self.cluster.network.heal()
        self.cluster.run(5.0)
        self.assertEqual(self.logged("respond"), [])

    def test_follower_logs_new_leader_and_term(self) -> None:
        old = self.leader.node_id
        self.cluster.crash(old)
        new = self.cluster.leader()
        self.cluster.run(1.0)
        other = next(i for i in (1, 2, 3) if i not in (old, new.node_id))
        self.assertTrue(self.logged(f"node {other} follows node {new.node_id} in term {new.metrics().term}"))


class WaitingForClusterTests(SynchronousTestCase):
    """A node that is bootstrapping or joining logs what it waits for."""

    def setUp(self) -> None:
        self.lines = log_lines(self)

    def waits(self, node_id: int) -> list[str]:
        return [line for line in self.lines if f"node {node_id} has waited for" in line]

    @pytest.mark.slow
    def test_bootstrap_logs_which_initial_members_it_waits_for(self) -> None:
        """After a few seconds, the log names the missing member and the error of the last attempt."""
        cluster = NodeCluster(self)
        members = [cluster.member(node_id) for node_id in (1, 2, 3)]
        waiting = [cluster.make(node_id).bootstrap(members) for node_id in (1, 2)]
        cluster.run(2.0)
        self.assertEqual(self.waits(1) + self.waits(2), [])
        cluster.run(28.0)
        logged = "warn node 1 has waited for the other initial members for "
        self.assertEqual(len(self.waits(1)), 1, "no line for each attempt")
        self.assertTrue(self.waits(1)[0].startswith(logged), self.waits(1))
        self.assertTrue(self.waits(1)[0].endswith("node 3 at node3:7000 does not respond (the connection was refused)"))
        self.assertEqual(len(self.waits(2)), 1)
        cluster.make(3)
        cluster.run(20.0)
        self.assertIn("node 3 at node3:7000 runs, but has not been told to bootstrap the cluster", self.waits(1)[1])
        cluster.run(600.0, step=0.5)
        self.assertIn(len(self.waits(1)), range(4, 9), "ten minutes of it are a few lines")
        cluster.result(cluster.nodes[3].bootstrap(members))
        for each in waiting:
            cluster.result(each)

    def test_joining_node_logs_what_it_waits_for(self) -> None:
        """The log names the join address that does not respond, or else the command that adds the node."""
        cluster = NodeCluster(self)
        cluster.bootstrap(1)
        node = cluster.make(4)
        _ = node.join(["nowhere:1"]).addErrback(lambda _: None)
        cluster.run(30.0)
        self.assertEqual(len(self.waits(4)), 1)
        self.assertTrue(self.waits(4)[0].endswith("nowhere:1 does not respond (the connection was refused)"))
        other = cluster.make(5)
        _ = other.join([cluster.address(1)]).addErrback(lambda _: None)
        cluster.run(5.0)
        waits = "info node 5 is not a member: it waits to be added to the cluster"
        self.assertIn(f"{waits}. What to do: zconsensus member add 5 node5:7000", self.lines)

    def test_joining_node_does_not_ask_to_be_added_while_it_receives_its_snapshot(self) -> None:
        cluster = NodeCluster(self, max_in_snapshot_log_to_keep=0)
        leader = cluster.bootstrap(1)
        cluster.result(leader.propose(("add", "key", 1)))
        cluster.result(leader.snapshot())
        node = cluster.make(5)
        _ = node.join([cluster.address(1)]).addErrback(lambda _: None)
        cluster.run(1.0)

        self.patch(Receiver, "write", lambda *_: Deferred())
        _ = leader.add_learner(5, cluster.address(5)).addErrback(lambda _: None)
        cluster.run(2.0)
        self.lines.clear()
        cluster.run(70.0, step=0.05)
        self.assertEqual([line for line in self.lines if "member add" in line], [])
        self.assertNotIn("member add", str(node.metrics()))
        self.assertIn("is catching up", node.metrics().not_ready)

        cluster.result(leader.remove_member(5))
        cluster.run(70.0, step=0.05)
        self.assertIn("waits to be added to the cluster. What to do: zconsensus member add", self.lines[-1])

    def test_nodes_that_join_each_other_log_that_there_is_no_cluster(self) -> None:
        """Two blank nodes that try to join each other wait forever, so the log has to explain why."""
        cluster = NodeCluster(self)
        for one, other in ((4, 5), (5, 4)):
            _ = cluster.make(one).join([cluster.address(other)]).addErrback(lambda _: None)
        cluster.run(10.0)
        self.assertIn("node 5 at node5:7000 belongs to no cluster yet", self.waits(4)[0])
