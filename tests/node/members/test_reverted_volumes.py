"""A member whose volume was reverted helps no log to lead that lacks a committed entry (S-27)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.disasters import restore_survivors
from tests.kits.simulated_nodes.node_cluster import DiskCluster, NodeTestCase, envelope_from, parts
from zlayer_consensus.errors import NotLeader
from zlayer_consensus.network import IdentifyRequest
from zlayer_consensus.node._members._greetings import _encode
from zlayer_consensus.raft import LogId

FAR_AHEAD = LogId(99, 999)
WRITTEN = {"a": 1, "b": 1, "c": 1}


@pytest.mark.slow
class RevertedVolumeTests(SynchronousTestCase):
    def lose_writes(
        self, seed: int = 1, *, reverted: tuple[int, ...] = (2,), learner: bool = False, **settings: Any
    ) -> None:
        """Let leader 1 commit writes which the other voters then lack: these are stale, or their volumes reverted."""
        cluster = self.cluster = DiskCluster(self, seed, **settings)
        leader = cluster.bootstrap(1, 2, 3)
        if leader.node_id != 1:
            cluster.result(leader.transfer_leadership(1))
        leader = cluster.leader([1])
        if learner:
            cluster.result(leader.add_learner(4, cluster.make(4).peer_address))
        cluster.settle()

        volumes = {node_id: cluster.disks[node_id].crash("none") for node_id in reverted}
        cluster.power_failure(*({2, 3} - set(reverted)))
        for key in WRITTEN:
            cluster.result(leader.propose(["set", key, 1]))
        cluster.settle()
        self.committed = leader.metrics().commit_index
        cluster.power_failure(*reverted)
        cluster.disks.update(volumes)

    def start(self, *ids: int) -> None:
        for node_id in ids:
            self.cluster.make(node_id)

    def assert_writes_are_kept(self) -> None:
        self.assertEqual(self.cluster.result(self.cluster.leader().read_state(dict)), WRITTEN)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [WRITTEN] * len(self.cluster.nodes))

    def test_writes_are_kept_if_all_members_restart(self) -> None:
        for seed in range(4):
            for reverted in ((2,), (2, 3)):
                self.lose_writes(seed, reverted=reverted)
                self.cluster.power_failure(1)
                self.start(1, 2, 3)
                self.assert_writes_are_kept()

    def test_writes_are_kept_if_the_member_that_has_them_runs_on(self) -> None:
        for seed in range(4):
            self.lose_writes(seed)
            self.cluster.run(5.0)
            self.start(2, 3)
            self.assert_writes_are_kept()

    def test_writes_are_kept_if_the_network_comes_up_later(self) -> None:
        """The greetings have failed, and would be repeated only after the election."""
        for seed in range(4):
            self.lose_writes(seed)
            self.cluster.network.partition(*([self.cluster.address(each)] for each in (1, 2, 3)))
            self.start(2, 3)
            self.cluster.run(9.0 + seed)
            self.cluster.network.heal()
            self.assert_writes_are_kept()

    def test_member_with_the_last_copy_of_lost_writes_stops_and_says_so(self) -> None:
        self.lose_writes()
        self.cluster.stop(1)
        self.start(2, 3)
        self.cluster.result(self.cluster.leader().propose(["set", "d", 1]))
        error = self.cluster.result(self.cluster.make(1).when_stopped())
        self.assertEqual(error.exit_code, 7)
        self.assertIn("last copy of acknowledged writes, so keep its data directory", str(error))

    def test_writes_are_kept_without_pre_votes(self) -> None:
        for seed in range(4):
            self.lose_writes(seed, enable_prevote=False)
            self.cluster.power_failure(1)
            self.start(2, 3, 1)
            self.assert_writes_are_kept()

    def test_members_wait_for_the_complete_log_after_one_greeting(self) -> None:
        """The stale member hears of the entry only from the reverted one."""
        self.lose_writes()
        self.cluster.power_failure(1)
        self.start(1, 2)
        self.cluster.run(0.1)
        self.cluster.power_failure(1)
        self.start(3)
        self.cluster.run(15.0)
        for node_id in (2, 3):
            self.assertEqual(self.cluster.nodes[node_id].leader_id, None)
            self.assertIn("only a voter that has it may lead. Missing: node 1", self.no_quorum(node_id).text)

        self.start(1)
        self.assert_writes_are_kept()

    def no_quorum(self, node_id: int) -> Any:
        [problem] = [each for each in self.cluster.nodes[node_id].metrics().problems if each.kind == "no_quorum"]
        return problem

    def test_no_quorum_names_the_entry_that_only_a_learner_has_and_a_restore_keeps_it(self) -> None:
        self.lose_writes(learner=True)
        self.cluster.power_failure(1)
        self.start(2, 3)
        self.cluster.run(15.0)
        for node_id in (2, 3):
            self.cluster.error(self.cluster.nodes[node_id].propose(["set", "d", 1], forward=False), NotLeader)
            self.assertIn(f"It lacks entry {self.committed}, which is committed", self.no_quorum(node_id).text)
            self.assertIn("restore the backups of all survivors, also of the learners", self.no_quorum(node_id).remedy)

        restore_survivors(self.cluster, 2, 3, 4, time_ms=77)
        self.start(2, 3, 4)
        self.assert_writes_are_kept()

    def test_stale_member_without_a_majority_reports_the_missing_members_and_no_entry(self) -> None:
        self.lose_writes(learner=True)
        self.cluster.power_failure(1)
        self.start(3)
        self.cluster.run(15.0)
        self.assertIn("Missing: node 1 at node1:7000, node 2 at node2:7000", self.no_quorum(3).text)
        self.assertNotIn("It lacks entry", self.no_quorum(3).text)


class GreetingTests(NodeTestCase):
    """Whose word about the committed entries counts."""

    def setUp(self) -> None:
        super().setUp()
        self.cluster.run(1.5)  # all greetings have got through
        self.sender, self.target = self.cluster.followers()
        self.committed = parts(self.target).core.known_committed

    def greet(self, members: bytes, **changes: Any) -> bytes:
        envelope = replace(envelope_from(self.sender, self.target), **changes)
        return self.cluster.result(self.target.raft_service.handle(envelope, IdentifyRequest(members))).members

    def test_node_keeps_the_newest_entry_that_a_member_names_and_replies_with_it(self) -> None:
        self.assertEqual(self.greet(_encode(LogId(0, 1))), _encode(self.committed))
        self.assertEqual(self.greet(_encode(FAR_AHEAD)), _encode(FAR_AHEAD))
        self.assertEqual(self.greet(_encode(LogId(0, 1))), _encode(FAR_AHEAD))

    def test_greeting_of_a_non_member_another_directory_or_no_cluster_is_ignored(self) -> None:
        other = b"x" * 16
        for changes in (
            {"sender_id": 9, "sender_incarnation": other},
            {"sender_incarnation": other},
            {"cluster_id": b""},
            {"target_incarnation": b""},
        ):
            self.assertEqual(self.greet(_encode(FAR_AHEAD), **changes), self.greet(b""), changes)
            self.assertEqual(parts(self.target).core.known_committed, self.committed, changes)

    def test_greeting_without_an_entry_gets_the_initial_members(self) -> None:
        origin = self.cluster.logs[self.target.node_id].identity.origin
        for members in (b"", _encode(FAR_AHEAD)[:-1], _encode(FAR_AHEAD) + b"x"):
            self.assertEqual(self.greet(members), origin)
        self.assertEqual(parts(self.target).core.known_committed, self.committed)

    def test_reply_counts_only_from_a_member_of_this_cluster_with_its_incarnation(self) -> None:
        envelope = envelope_from(self.target, self.sender)
        reply = self.cluster.result(self.sender.raft_service.handle(envelope, IdentifyRequest(b"")))
        reply = structs.replace(reply, members=_encode(FAR_AHEAD))
        greetings = parts(self.target)._greetings
        for changes in ({"node_id": 9}, {"incarnation": b"x" * 16}, {"cluster_id": b"x" * 16}):
            greetings._replied(structs.replace(reply, **changes))
            self.assertEqual(parts(self.target).core.known_committed, self.committed, changes)
        greetings._replied(reply)
        self.assertEqual(parts(self.target).core.known_committed, FAR_AHEAD)

    def test_restart_forgets_what_a_member_has_named(self) -> None:
        self.greet(_encode(FAR_AHEAD))
        self.cluster.crash(self.target.node_id)
        restarted = self.cluster.make(self.target.node_id)
        self.cluster.run(0.5)
        self.assertEqual(parts(restarted).core.known_committed, self.committed)
