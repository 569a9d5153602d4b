"""Every kind of quorum needs a majority of each half of a joint configuration (§6, J-64).

Node 1 changes the voters from {1, 2, 3} to {1, 4, 5}. Each test tries every set of the other four nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, Envelope
from tests.kits.raft.core_scripts import elected_cluster, voters
from zlayer_consensus.raft import AppendReply, Role

OLD, NEW = frozenset({2, 3}), frozenset({4, 5})
OTHERS = OLD | NEW
GROUPS = [frozenset(group) for size in range(5) for group in combinations(sorted(OTHERS), size)]


def with_node_1(group: frozenset[int]) -> bool:
    """Return whether these nodes and node 1 are a majority of both halves."""
    return bool(group & OLD and group & NEW)


def without_node_1(group: frozenset[int]) -> bool:
    """Return whether these nodes alone are a majority of both halves."""
    return group == OTHERS


def is_append_reply(envelope: Envelope) -> bool:
    return isinstance(envelope.message, AppendReply)


def joint(*, enable_prevote: bool = True) -> CoreCluster:
    """Return a cluster in which every log has the joint configuration. Node 1 leads, and gets no acknowledgements."""
    cluster, leader = elected_cluster(3, 4, 5, enable_prevote=enable_prevote)
    cluster.loses = is_append_reply
    leader.change("change", voters(1, 4, 5))
    cluster.settle()
    assert all(node.core.membership.joint for node in cluster.nodes.values())
    return cluster


class JointQuorumTests(TestCase):
    def check(
        self, decides: Callable[[frozenset[int]], bool], expected: Callable[[frozenset[int]], bool] = with_node_1
    ) -> None:
        self.assertEqual([group for group in GROUPS if decides(group)], [group for group in GROUPS if expected(group)])

    @pytest.mark.slow
    def test_joint_configuration_commits_only_with_both_majorities(self) -> None:
        def commits(group: frozenset[int]) -> bool:
            cluster, leader = elected_cluster(3, 4, 5)
            before = leader.core.commit_index
            cluster.cut({1, *group})
            leader.change("change", voters(1, 4, 5))
            cluster.settle()
            return leader.core.commit_index > before

        self.check(commits)

    def test_pre_vote_in_joint_configuration_needs_both_majorities(self) -> None:
        def raises_its_term(group: frozenset[int]) -> bool:
            cluster = joint()
            cluster.restart()
            cluster.cut({1, *group})
            term = cluster[1].core.term
            cluster[1].input("campaign")
            cluster.settle()
            return cluster[1].core.term > term

        self.check(raises_its_term)

    @pytest.mark.slow
    def test_joint_configuration_elects_only_with_both_majorities(self) -> None:
        def is_elected(group: frozenset[int]) -> bool:
            cluster = joint(enable_prevote=False)
            cluster.restart()
            cluster.cut({1, *group})
            cluster[1].input("campaign")
            cluster.settle()
            return cluster[1].role is Role.LEADER

        self.check(is_elected)

    def test_refusals_from_either_half_of_joint_configuration_end_a_campaign(self) -> None:
        def gives_up(group: frozenset[int]) -> bool:
            cluster = joint()
            cluster[1].restart()  # the others have just heard from a leader, so they refuse
            cluster.cut({1, *group})
            cluster[1].input("campaign")
            cluster.settle()
            return cluster[1].role is Role.FOLLOWER

        self.check(gives_up, lambda group: not with_node_1(OTHERS - group))

    @pytest.mark.slow
    def test_leader_read_in_joint_configuration_needs_both_majorities(self) -> None:
        def reads(group: frozenset[int]) -> bool:
            cluster = joint()
            cluster.cut({1, *group})
            cluster[1].input("read", "r")
            cluster.settle()
            return "r" in cluster[1].reads

        self.check(reads)

    @pytest.mark.slow
    def test_follower_read_in_joint_configuration_needs_both_majorities(self) -> None:
        """The request confirms the leader, but the leader and one follower are a majority of only one half."""

        def reads(group: frozenset[int]) -> bool:
            cluster = joint()
            cluster.cut({1, *group})
            for node_id in group:
                cluster[node_id].input("read", "r")
            cluster.settle()
            return any("r" in cluster[node_id].reads for node_id in group)

        self.check(reads)

    @pytest.mark.slow
    def test_leader_of_joint_configuration_steps_down_without_both_majorities(self) -> None:
        def keeps_leading(group: frozenset[int]) -> bool:
            cluster = joint()
            cluster.cut({1, *group})
            cluster.advance(1.5 * cluster.config.election_timeout_max)
            return not cluster[1].stepped_down

        self.check(keeps_leading)

    @pytest.mark.slow
    def test_cluster_time_in_joint_configuration_advances_only_with_both_majorities(self) -> None:
        """The leader gets no tick, so the time must stop even though no quorum check deposes the leader."""

        def advances(group: frozenset[int]) -> bool:
            cluster, leader = elected_cluster(3, 4, 5)
            cluster.cut({1, *group})
            leader.change("change", voters(1, 4, 5))
            before, timeout = leader.core.advance_time(cluster.now), cluster.config.election_timeout_max
            for _ in range(6):
                leader.input("heartbeat")
                cluster.settle()
                cluster.sleep(timeout / 2)
                leader.core.advance_time(cluster.now)
            return leader.core.advance_time(cluster.now) - before > 1500 * timeout

        self.check(advances)

    @pytest.mark.slow
    def test_proposal_in_joint_configuration_is_accepted_only_if_both_majorities_have_disk_space(self) -> None:
        def accepts_proposals(group: frozenset[int]) -> bool:
            cluster = joint()
            for node_id in OTHERS - group:
                cluster[node_id].input("space", True)
            cluster.advance(2 * cluster.config.heartbeat_interval)
            return cluster[1].propose(b"x") is not None

        self.check(accepts_proposals)

    @pytest.mark.slow
    def test_leader_without_progress_steps_down_only_if_others_have_both_majorities(self) -> None:
        """Stepping down helps only if the other nodes can elect a successor without the leader."""

        def steps_down(group: frozenset[int]) -> bool:
            cluster = joint()
            cluster.cut({1, *group})
            # A leader gives up after three of these timeouts without progress.
            cluster.advance(3.3 * cluster.config.election_timeout_max)
            return "no_progress" in [each.reason for each in cluster[1].stepped_down]

        self.check(steps_down, without_node_1)

    @pytest.mark.slow
    def test_leader_with_stalled_disk_steps_down_only_if_others_have_both_majorities(self) -> None:
        def steps_down(group: frozenset[int]) -> bool:
            cluster, leader = elected_cluster(3, 4, 5)
            leader.hold_disk = True
            # All of them get the entry, but only the group has it on disk when the leader decides.
            for node_id in OTHERS - group:
                cluster[node_id].hold_disk = True
            leader.change("change", voters(1, 4, 5))
            cluster.advance(1.5 * cluster.config.election_timeout_max)
            return "disk_stalled" in [each.reason for each in leader.stepped_down]

        self.check(steps_down, without_node_1)
