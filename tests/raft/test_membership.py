"""Membership changes (§6, dissertation §4, H-40 to H-53, J-60 to J-70)."""

from __future__ import annotations

from random import Random
from unittest import TestCase

import pytest
from msgspec.structs import replace

from tests.kits.raft.core_cluster import CoreCluster, Node, member
from tests.kits.raft.core_scripts import UNTIL_CONSIDERED_DOWN, add_learners, elected_cluster, voters
from zlayer_consensus.errors import MembershipRefused, NotLeader, OutcomeUnknown, TransferInProgress
from zlayer_consensus.raft import (
    AddLearner,
    AppendRequest,
    ChangeAddress,
    Effects,
    HeartbeatRequest,
    LogId,
    Member,
    Membership,
    MembershipChange,
    RemoveLearner,
    Role,
    TimeoutNowRequest,
)


class RefusedChangeTests(TestCase):
    """The leader refuses membership changes that are invalid or unsafe."""

    def refused(self, node: Node, change: MembershipChange) -> str:
        """Assert that a change is refused and leaves the log unchanged, and return the reason."""
        last = node.core.last
        node.change("refused", change)
        error = node.refused.pop("refused")
        assert isinstance(error, MembershipRefused), error
        self.assertEqual(node.core.last, last)
        return error.reason

    def test_membership_change_is_refused_until_leader_has_committed_in_its_term(self) -> None:
        """The rule that fixes the known bug of single-server changes applies to every kind of change (H-40, J-60)."""
        cluster = CoreCluster(3)
        cluster.advance(1.6)
        cluster.elect(1)
        cluster.advance(0.5)
        cluster.elect(2, settle=False)
        for change in (voters(1, 2), AddLearner(member(4)), ChangeAddress(1, "new:1", "")):
            self.assertEqual(self.refused(cluster[2], change), "not_ready")
        cluster.settle()
        cluster[2].change("now", AddLearner(member(4)))
        cluster.settle()
        self.assertIn("now", cluster[2].done)

    def test_second_membership_change_is_refused_until_the_first_is_committed(self) -> None:
        """The leader is isolated, so its first change stays uncommitted (J-60, H-51)."""
        cluster, leader = elected_cluster(3, 4)
        cluster.isolate(1)
        leader.change("first", AddLearner(member(5)))
        for change in (AddLearner(member(6)), voters(1, 2), RemoveLearner(4), ChangeAddress(1, "new:1", "")):
            self.assertEqual(self.refused(leader, change), "in_progress")

    def test_membership_change_is_refused_in_a_joint_configuration(self) -> None:
        """The leader must leave the joint configuration before it accepts another change (H-51)."""
        _, leader = elected_cluster(3, 4)
        leader.change("first", voters(1, 2, 4))
        self.assertTrue(leader.core.membership.joint)
        self.assertEqual(self.refused(leader, voters(1, 2, 3)), "in_progress")
        with self.assertRaises(MembershipRefused):
            leader.core.membership.after(AddLearner(member(5)))

    def test_id_of_a_removed_member_is_never_reused(self) -> None:
        """Even a later leader refuses to add a member with the id of a removed voter or learner (H-49, J-11, J-68)."""
        cluster, leader = elected_cluster(4, 5)
        leader.change("learner", RemoveLearner(5))
        cluster.advance(0.5)
        leader.change("voter", voters(1, 2, 3))
        cluster.advance(0.5)
        self.assertEqual(leader.core.membership.tombstones, {4, 5})
        cluster.elect(2)
        cluster.advance(0.5)
        for gone in (4, 5):
            again = Member(gone, bytes(16), "elsewhere:1")
            self.assertEqual(self.refused(cluster[2], AddLearner(again)), "tombstoned")
            self.assertEqual(self.refused(cluster[2], voters(1, 2, 3, gone)), "unknown_member")

    def test_invalid_membership_changes_are_refused_with_a_reason(self) -> None:
        """The cases include no voters, unknown members, and a duplicate id or address (H-50)."""
        _, leader = elected_cluster(3, 4)
        for change, reason in (
            (voters(), "empty"),
            (voters(1, 2, 3), "invalid"),
            (voters(1, 2, 9), "unknown_member"),
            (AddLearner(member(3)), "duplicate"),
            (AddLearner(member(4)), "duplicate"),
            (AddLearner(Member(5, bytes(16), "n2:7000")), "duplicate"),
            (AddLearner(Member(0, bytes(16), "n5:7000")), "invalid"),
            (AddLearner(Member(5, b"short", "n5:7000")), "invalid"),
            (AddLearner(Member(5, bytes(16), "")), "invalid"),
            (RemoveLearner(9), "unknown_member"),
            (RemoveLearner(2), "invalid"),
            (ChangeAddress(9, "a:1", ""), "unknown_member"),
            (ChangeAddress(2, "n1:7000", "", planned=True), "duplicate"),
            (ChangeAddress(2, "", ""), "invalid"),
        ):
            self.assertEqual(self.refused(leader, change), reason, change)

    def test_taking_the_address_of_another_member_swaps_their_addresses(self) -> None:
        """If node 1 is now at the address of node 2, then node 2 has moved too, possibly to the old one of node 1."""
        before = Membership.initial([member(1), member(2), member(3)])
        after = before.after(ChangeAddress(1, "n2:7000", ""))
        where = {each.node_id: (each.peer_address, each.former_address) for each in after.members.values()}
        self.assertEqual(where, {1: ("n2:7000", "n1:7000"), 2: ("n1:7000", "n2:7000"), 3: ("n3:7000", "")})

    def test_lagging_learner_is_not_promoted(self) -> None:
        """Promotion is refused if the learner has never replied, or lags by more than the threshold (H-44)."""
        cluster, leader = elected_cluster(3, _replication_lag_threshold=10)
        leader.change("dead", AddLearner(member(4)))
        cluster.advance(0.5)
        self.assertEqual(self.refused(leader, voters(1, 2, 3, 4)), "not_caught_up")
        add_learners(cluster, 5)
        cluster.cut({1, 2, 3})
        leader.write(*(b"%d" % n for n in range(cluster.config.replication_lag_threshold + 1)))
        self.assertEqual(self.refused(leader, voters(1, 2, 3, 5)), "not_caught_up")
        cluster.heal()
        cluster.advance(6.0)
        leader.change("promote", voters(1, 2, 3, 5))
        cluster.settle()
        self.assertIn("promote", leader.done)

    def test_learner_that_lacks_few_but_large_entries_is_not_promoted(self) -> None:
        cluster, leader = elected_cluster(1, 2)
        leader.propose(*[bytes(100_000)] * 200)
        leader.sync()
        self.assertEqual(self.refused(leader, voters(1, 2)), "not_caught_up")
        cluster.settle()
        leader.change("promote", voters(1, 2))
        cluster.settle()
        self.assertIn("promote", leader.done)

    def test_learner_that_lacks_only_the_large_entries_that_fit_into_the_window_is_promoted(self) -> None:
        """Under steady writes on a distant link, a learner that keeps pace always lacks these."""
        cluster, leader = elected_cluster(1, 2)
        leader.propose(*[bytes(900_000)] * cluster.config.max_inflight_appends)
        leader.sync()
        leader.change("promote", voters(1, 2))
        cluster.settle()
        self.assertIn("promote", leader.done)

    def test_learner_that_lacks_large_entries_from_before_the_start_of_the_leader_is_not_promoted(self) -> None:
        cluster, leader = elected_cluster(1)
        leader.write(*[bytes(100_000)] * 200)
        leader.restart()
        cluster.advance(0.5)
        cluster.add_blank(2)
        leader.change("add", AddLearner(member(2)))
        while leader.core.progress()[2].match_index == 0:
            cluster.sync()
            cluster.deliver(cluster.wire[0])
        self.assertEqual(self.refused(leader, voters(1, 2)), "not_caught_up")

    def test_learner_with_a_full_disk_is_promoted_only_once_it_has_space(self) -> None:
        """As a voter, it would raise the quorum without helping to reach it."""
        cluster, leader = elected_cluster(3, 4)
        cluster[4].input("space", True)
        cluster.advance(1.0)
        self.assertEqual(self.refused(leader, voters(1, 2, 3, 4)), "not_caught_up")
        cluster[4].input("space", False)
        cluster.advance(1.0)
        leader.change("promote", voters(1, 2, 3, 4))
        cluster.settle()
        self.assertIn("promote", leader.done)

    def test_single_voter_refuses_to_promote_an_unreachable_learner_and_stays_writable(self) -> None:
        """With the learner as a second voter, every commit would need its acknowledgement (H-44)."""
        cluster, leader = elected_cluster(1)
        leader.change("add", AddLearner(member(2)))
        cluster.advance(0.5)
        self.assertEqual(self.refused(leader, voters(1, 2)), "not_caught_up")
        leader.write(b"a")
        self.assertEqual(leader.commands, [b"a"])

    def test_change_that_would_lose_the_quorum_is_refused_unless_forced(self) -> None:
        """With one of three voters down, that voter may be removed, but a live one only with ``force`` (H-45)."""
        cluster, leader = elected_cluster(3)
        cluster[3].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        self.assertEqual(self.refused(leader, voters(1, 3)), "quorum_at_risk")
        leader.change("right", voters(1, 2))
        cluster.advance(0.5)
        self.assertIn("right", leader.done)
        cluster, leader = elected_cluster(3)
        cluster[3].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        leader.change("forced", voters(1, 3, force=True))
        self.assertTrue(leader.core.membership.joint)

    def test_follower_refuses_a_membership_change_and_names_the_leader(self) -> None:
        cluster, _ = elected_cluster(3)
        cluster[2].change("there", AddLearner(member(4)))
        error = cluster[2].refused["there"]
        assert isinstance(error, NotLeader)
        self.assertEqual(error.leader_id, 1)

    def test_membership_change_is_refused_during_a_leadership_transfer(self) -> None:
        """A change would add an entry that the transfer target lacks (H-95)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.input("transfer", "t", 2)
        leader.change("change", AddLearner(member(4)))
        self.assertIsInstance(leader.refused["change"], TransferInProgress)

    def test_learner_whose_last_heartbeat_got_no_reply_is_not_promoted(self) -> None:
        """It has the whole log, and has not been silent for long. But the sole voter would lose its quorum."""
        cluster, leader = elected_cluster(1, 2)
        cluster[2].crash()
        cluster.advance(1.0)
        self.assertEqual(self.refused(leader, voters(1, 2)), "not_caught_up")

    def test_learner_that_replies_only_to_heartbeats_is_not_promoted(self) -> None:
        cluster, leader = elected_cluster(1, 2)
        cluster.loses = lambda each: isinstance(each.message, AppendRequest)
        leader.write(b"a")
        cluster.time_out(AppendRequest, 1, 2)
        cluster.advance(0.5)
        self.assertEqual(self.refused(leader, voters(1, 2)), "not_caught_up")

    def test_learner_that_has_lost_entries_is_not_promoted_even_after_it_has_caught_up(self) -> None:
        """It counts for no quorum of this leader."""
        cluster, leader = elected_cluster(3, 4)
        leader.input("heartbeat")
        (beat,) = cluster.sent(HeartbeatRequest, 1, 4)
        cluster.deliver(beat)
        leader.input("response", 4, beat.message, replace(cluster.reply_to(beat), last_index=0))
        cluster.advance(0.5)
        self.assertEqual(leader.core.progress()[4].lag, 0)
        self.assertEqual(self.refused(leader, voters(1, 2, 3, 4)), "not_caught_up")

    def test_voter_whose_last_append_got_no_reply_does_not_count_as_reachable(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster[2].crash()
        leader.write(b"a")
        self.assertEqual(self.refused(leader, voters(1, 2)), "quorum_at_risk")

    def test_refusal_of_the_id_of_a_former_member_names_a_free_id(self) -> None:
        cluster, leader = elected_cluster(1, 2, 3)
        leader.change("remove", RemoveLearner(2))
        cluster.settle()
        leader.change("add", AddLearner(member(2)))
        self.assertIn("4 is free", str(leader.refused["add"]))

    def test_node_that_is_no_member_has_not_caught_up(self) -> None:
        _, leader = elected_cluster(1)
        self.assertFalse(leader.core.is_caught_up(77))


class RemovedLeaderTests(TestCase):
    def test_refusal_does_not_name_a_leader_that_was_removed(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.loses = lambda envelope: isinstance(envelope.message, TimeoutNowRequest)
        leader.change("remove", voters(2, 3))
        cluster.settle()
        self.assertEqual(cluster[2].core.leader_id, 1)

        cluster[2].propose(b"late")
        error = cluster[2].refused["propose"]
        assert isinstance(error, NotLeader)
        self.assertIsNone(error.leader_id)

    def test_leader_that_is_losing_its_vote_refuses_proposals_and_does_not_name_itself(self) -> None:
        """Its successor needs the whole log (H-42)."""
        cluster, leader = elected_cluster(3)
        leader.change("demote", voters(2, 3, retain=True))
        while leader.core.membership.joint:
            cluster.sync()
            cluster.deliver(cluster.wire[0])
        self.assertIs(leader.role, Role.LEADER)

        self.assertIsNone(leader.propose(b"late"))
        error = leader.refused["propose"]
        assert isinstance(error, NotLeader)
        self.assertIsNone(error.leader_id)


class MembershipChangeTests(TestCase):
    """Changes go through a joint configuration, which the leader leaves by itself (§6)."""

    def test_voter_is_added_through_a_joint_configuration(self) -> None:
        cluster, leader = elected_cluster(3, 4)
        leader.change("vote", voters(1, 2, 3, 4))
        self.assertEqual((leader.core.membership.voters, leader.core.membership.outgoing), ({1, 2, 3, 4}, {1, 2, 3}))
        cluster.advance(0.5)
        final = leader.done["vote"]
        self.assertEqual(final, LogId(1, leader.core.last.index))
        for node in cluster.nodes.values():
            self.assertEqual(node.core.committed_membership.voters, {1, 2, 3, 4})
            self.assertFalse(node.core.membership.joint)
        self.assertEqual(cluster[4].role, Role.FOLLOWER)

    def test_all_voters_can_be_replaced_in_one_change(self) -> None:
        """The old voters learn of their removal, and the new ones elect a leader at once (§6)."""
        cluster, leader = elected_cluster(3, 4, 5, 6)
        leader.propose(b"before")
        leader.change("swap", voters(4, 5, 6))
        cluster.advance(0.5)
        self.assertIn("swap", leader.done)
        self.assertIn(cluster.leader().id, (4, 5, 6))
        self.assertEqual([cluster[n].removed for n in (1, 2, 3)], [True] * 3)
        cluster.leader().write(b"after", seconds=0.5)
        self.assertEqual(cluster.leader().commands, [b"before", b"after"])
        self.assertEqual([cluster[n].core.next_wake for n in (1, 2, 3)], [None] * 3)

    def test_voters_removed_with_retain_become_learners(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.change("demote", voters(1, 2, retain=True))
        cluster.advance(0.5)
        self.assertEqual((leader.core.membership.learners, leader.core.membership.tombstones), ({3}, frozenset()))
        self.assertEqual((cluster[3].role, cluster[3].removed), (Role.LEARNER, False))
        leader.write(b"a", seconds=0.5)
        self.assertEqual(cluster[3].commands, [b"a"])

    def test_learner_with_auto_promote_becomes_a_voter_when_caught_up(self) -> None:
        """The leader promotes the learner without a further request, and only once."""
        cluster, leader = elected_cluster(3, _replication_lag_threshold=0)
        leader.propose(*(b"%d" % n for n in range(20)))
        leader.change("add", AddLearner(member(4), auto_promote=True))
        cluster.advance(1.0)
        self.assertEqual(leader.core.membership.voters, {1, 2, 3})
        cluster.add_blank(4)
        cluster.advance(1.0)
        self.assertEqual(leader.core.committed_membership.voters, {1, 2, 3, 4})
        self.assertEqual(leader.core.membership.auto_promote, frozenset())
        last = leader.core.last
        cluster.advance(5.0)
        self.assertEqual(leader.core.last, last)

    def test_changed_address_reaches_all_nodes(self) -> None:
        cluster, leader = elected_cluster(3)
        old = leader.core.membership.members[2].peer_address
        leader.change("move", ChangeAddress(2, "new:1", "new:2"))
        cluster.advance(0.5)
        for node in cluster.nodes.values():
            self.assertEqual(
                node.core.membership.members[2], Member(2, b"\x02" * 16, "new:1", "new:2", former_address=old)
            )

    def test_new_member_takes_over_the_name_of_an_existing_member(self) -> None:
        """The existing member is renamed, so that names stay unique."""
        members = Membership.initial(Member(i, bytes(16), f"{i}:1", name=name) for i, name in ((1, "a"), (2, "b")))
        after = members.after(AddLearner(Member(3, bytes(16), "3:1", name="a")))
        self.assertEqual({1: "a~1", 2: "b", 3: "a"}, {i: each.name for i, each in after.members.items()})
        self.assertEqual(after, Membership.decode(after.encode()))
        for name in ("a b", "a~4"):
            with self.assertRaises(MembershipRefused):
                after.after(AddLearner(Member(4, bytes(16), "4:1", name=name)))
        twins = Membership.initial(Member(i, bytes(16), f"{i}:1", name="a") for i in (1, 2))
        self.assertRaises(ValueError, Membership.decode, twins.encode())

    def test_learners_do_not_count_towards_a_quorum(self) -> None:
        """A leader that reaches only learners cannot commit, serve a read, or stay leader (J-66)."""
        cluster, leader = elected_cluster(3, 4, 5, 6, 7, 8)
        cluster.cut({1, 4, 5, 6, 7, 8}, {2}, {3})
        commit = leader.core.commit_index
        leader.propose(b"a")
        leader.input("read", "r")
        cluster.advance(2.0)
        self.assertEqual((leader.core.commit_index, leader.reads), (commit, {}))
        cluster.advance(3.0)
        self.assertNotEqual(leader.role, Role.LEADER)

    def test_removing_one_of_two_voters_needs_both_to_acknowledge(self) -> None:
        """The removed voter has to acknowledge the change. If it is down, the other cannot continue alone (H-46)."""
        cluster, leader = elected_cluster(2)
        leader.change("alone", voters(1))
        cluster.advance(0.5)
        self.assertIn("alone", leader.done)
        leader.write(b"a")
        self.assertEqual(leader.commands, [b"a"])
        cluster, leader = elected_cluster(2)
        cluster[2].crash()
        leader.change("alone", voters(1))
        cluster.advance(10.0)
        self.assertIsInstance(leader.refused["alone"], OutcomeUnknown)
        self.assertNotEqual(leader.role, Role.LEADER)

    def test_membership_change_of_a_deposed_leader_has_an_unknown_outcome(self) -> None:
        """The change was appended, so the next leader may still commit it (J-44, J-45)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.change("change", AddLearner(member(4)))
        cluster.advance(5.0)
        self.assertIsInstance(leader.refused["change"], OutcomeUnknown)
        self.assertNotIn("change", leader.done)

    def test_configuration_takes_effect_when_it_is_appended(self) -> None:
        """The leader and its followers use a new configuration before it is committed (H-53)."""
        cluster, leader = elected_cluster(3, 4)
        cluster.hold_transfers = True
        leader.change("vote", voters(1, 2, 3, 4))
        cluster.deliver(*cluster.sent(AppendRequest, target=2))
        for node in (leader, cluster[2]):
            self.assertEqual(node.core.membership.outgoing, {1, 2, 3})
            self.assertEqual(node.core.committed_membership.voters, {1, 2, 3})
        self.assertEqual(cluster[3].core.membership.voters, {1, 2, 3})

    def test_completed_change_gets_no_second_outcome_when_the_leader_steps_down(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.change("add", AddLearner(member(4)))
        cluster.settle()
        self.assertIn("add", leader.done)
        leader.input("stand_aside", True)
        self.assertEqual(leader.refused, {})

    def test_configuration_is_reported_when_it_is_committed_and_not_with_later_commands(self) -> None:
        cluster, leader = elected_cluster(3)
        reported: dict[int, Membership] = {}

        def record(node: Node, name: str, arguments: object, effects: Effects) -> None:
            if effects.committed_membership is not None:
                reported[node.id] = effects.committed_membership

        cluster.on_step = record
        leader.change("add", AddLearner(member(4)))
        leader.write(b"a", seconds=0.1)
        self.assertEqual(reported, dict.fromkeys((1, 2, 3), leader.core.membership))

        reported.clear()
        leader.write(b"b", seconds=0.1)
        self.assertEqual(reported, {})

    def test_configuration_that_the_leader_appends_by_itself_has_the_time_of_the_entry_before_it(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("change_membership", "shrink", voters(1, 2), 1_000_000)
        cluster.settle()
        joint, final = leader.machine[-2:]
        self.assertEqual((joint.time_ms, final.time_ms), (1_000_000, 1_000_000))


class RemovalTests(TestCase):
    def test_leader_that_removes_itself_commits_the_change_and_then_steps_down(self) -> None:
        """The leader accepts writes during the change, and another voter takes over at once afterwards (H-42)."""
        cluster, leader = elected_cluster(3)
        leader.change("go", voters(2, 3))
        leader.write(b"meanwhile")
        self.assertIn("go", leader.done)
        self.assertTrue(leader.removed)
        self.assertNotEqual(leader.role, Role.LEADER)
        self.assertIn(cluster.leader().id, (2, 3), "one of the others takes over at once")
        for node_id in (2, 3):
            self.assertEqual(cluster[node_id].core.committed_membership.voters, {2, 3})
        self.assertIsNone(leader.core.next_wake)
        cluster.leader().write(b"after", seconds=0.5)
        self.assertEqual(cluster.leader().commands, [b"meanwhile", b"after"])

    @pytest.mark.slow
    def test_leader_that_removes_itself_under_load_has_a_successor_at_once(self) -> None:
        """Entries after the new configuration could give another voter a longer log than the transfer target (H-42)."""
        for seed in range(20):
            cluster, leader = elected_cluster(3)
            random = Random(seed)
            leader.change("go", voters(2, 3))
            accepted = 0
            while cluster.wire:
                accepted += leader.propose(b"meanwhile") is not None
                cluster.deliver(random.choice(cluster.wire))
                cluster.sync()
            self.assertEqual(len(cluster.leader().commands), accepted)
            self.assertEqual(len(leader.commands), accepted, "no outcome is unknown")

    def test_removed_leader_does_not_count_itself_in_the_new_configuration(self) -> None:
        """Both new voters must have the entry. The leader and one of them are not a majority (H-42)."""
        cluster, leader = elected_cluster(3)
        cluster.cut({1, 2}, {3})
        leader.change("go", voters(2, 3))
        cluster.settle()
        self.assertTrue(leader.core.membership.joint, "the joint configuration needs both of the new voters")
        self.assertNotIn("go", leader.done)
        cluster.heal()
        cluster.advance(6.0)
        self.assertIn("go", leader.done)

    def test_leader_can_demote_itself_to_a_learner(self) -> None:
        """A leader that is removed with ``retain`` remains a member and keeps receiving entries (H-42)."""
        cluster, leader = elected_cluster(3)
        leader.change("demote", voters(2, 3, retain=True))
        cluster.advance(1.0)
        self.assertEqual((leader.role, leader.removed), (Role.LEARNER, False))
        cluster.leader().write(b"a", seconds=0.5)
        self.assertEqual(leader.commands, [b"a"])

    def test_removed_node_learns_of_its_removal(self) -> None:
        """The leader sends the node the commit of its removal, and then stops sending to it (H-47)."""
        cluster, leader = elected_cluster(3)
        leader.change("remove", voters(1, 2))
        cluster.advance(1.0)
        self.assertTrue(cluster[3].removed)
        self.assertEqual(set(leader.core.progress()), {2})
        cluster.advance(10.0)
        self.assertEqual((leader.role, leader.core.term), (Role.LEADER, 1))

    def test_removed_node_that_missed_its_removal_does_not_disrupt_the_cluster(self) -> None:
        """The removed node asks for votes after it reconnects, but the others keep their term (H-47, H-10, J-65)."""
        for prevote in (True, False):
            cluster, leader = elected_cluster(3, enable_prevote=prevote)
            cluster.isolate(3)
            leader.change("remove", voters(1, 2))
            cluster.advance(5.0)
            self.assertIn("remove", leader.done)
            cluster.heal()
            cluster.advance(30.0)
            self.assertEqual((leader.role, leader.core.term, cluster[2].core.term), (Role.LEADER, 1, 1), prevote)
            self.assertEqual(set(leader.core.progress()), {2})

    def test_restarted_removed_node_does_not_disrupt_the_cluster(self) -> None:
        """The log of the removed node records its removal, so the node does not campaign (J-65)."""
        cluster, leader = elected_cluster(3)
        leader.change("remove", voters(1, 2))
        cluster.advance(1.0)
        cluster[3].restart()
        cluster.advance(30.0)
        self.assertIn(3, cluster[3].core.membership.tombstones)
        self.assertEqual((leader.role, leader.core.term, cluster[2].core.term), (Role.LEADER, 1, 1))

    def test_isolated_leader_that_was_removed_steps_down_and_fails_reads(self) -> None:
        """The old leader never learns of its removal, but steps down because it has no quorum (H-48)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        cluster.elect(2)
        cluster[2].change("remove", voters(2, 3))
        cluster.settle()
        self.assertIn("remove", cluster[2].done)
        leader.input("read", "r")
        leader.propose(b"lost")
        cluster.advance(4.0)
        self.assertNotEqual(leader.role, Role.LEADER)
        self.assertIsInstance(leader.refused["r"], NotLeader)
        cluster.heal()
        cluster.advance(20.0)
        self.assertEqual((cluster[2].role, cluster[2].core.term), (Role.LEADER, 2))

    def test_node_learns_of_a_removal_that_is_committed_after_its_restart(self) -> None:
        cluster, leader = elected_cluster(3, 4)
        cluster[2].hold_disk = True
        cluster[3].hold_disk = True
        leader.change("remove", RemoveLearner(4))
        cluster.advance(0.3)
        cluster[4].restart()
        cluster.advance(0.5)
        self.assertFalse(cluster[4].removed)

        cluster[2].hold_disk = False
        cluster.advance(1.0)
        self.assertTrue(cluster[4].removed)


class LargeEntryTests(TestCase):
    """Large entries do not keep a learner that keeps pace from being promoted."""

    def assert_promoted(self, cluster: CoreCluster, leader: Node) -> None:
        leader.change("promote", voters(1, 2))
        cluster.settle()
        self.assertIn("promote", leader.done, leader.refused)

    def test_learner_may_lack_one_entry_of_any_size(self) -> None:
        cluster, leader = elected_cluster(1, 2)
        leader.propose(bytes(15 << 20))
        leader.sync()
        self.assert_promoted(cluster, leader)

    def test_learner_may_lack_entries_that_are_not_committed(self) -> None:
        cluster, leader = elected_cluster(1, 2)
        leader.propose(*[bytes(1 << 20)] * 10)
        self.assert_promoted(cluster, leader)

    def test_learner_may_lack_the_last_few_entries_of_a_long_series(self) -> None:
        cluster, leader = elected_cluster(1, 2, max_in_snapshot_log_to_keep=0)
        leader.write(*[bytes(1 << 20)] * 10)
        leader.write(b"small")
        leader.snapshot()
        leader.propose(*[bytes(1 << 20)] * 3)
        leader.sync()
        self.assert_promoted(cluster, leader)

    def test_only_the_leader_knows_that_a_learner_has_caught_up(self) -> None:
        cluster, leader = elected_cluster(2, 3)
        self.assertTrue(leader.core.is_caught_up(3))
        self.assertFalse(cluster[2].core.is_caught_up(3))

    def test_learner_may_lack_small_committed_entries_before_large_ones_that_are_not_committed(self) -> None:
        _, leader = elected_cluster(1, 2)
        leader.propose(b"a", b"b", b"c")
        leader.sync()
        leader.propose(*[bytes(1 << 20)] * 10)
        self.assertTrue(leader.core.is_caught_up(2))


class AutomaticPromotionTests(TestCase):
    """Node 4 is to be promoted, and catches up at a time at which the leader must not append a configuration."""

    def setUp(self) -> None:
        self.cluster, self.leader = elected_cluster(3)
        self.leader.change("add", AddLearner(member(4), auto_promote=True))
        self.cluster.advance(0.5)

    def hold_disks(self, is_held: bool) -> None:
        self.cluster[2].hold_disk = is_held
        self.cluster[3].hold_disk = is_held

    def assert_promotion_waits(self, leader: Node) -> None:
        last = leader.core.last
        self.cluster.add_blank(4)
        self.cluster.advance(1.5)
        self.assertTrue(leader.core.is_caught_up(4))
        self.assertEqual(leader.core.last, last)

    def assert_promoted_once_disks_work(self) -> None:
        self.hold_disks(False)
        self.cluster.advance(1.0)
        self.assertIn(4, self.cluster.leader().core.committed_membership.voters)

    def test_learner_is_not_promoted_before_the_last_change_is_committed(self) -> None:
        self.hold_disks(True)
        self.leader.change("move", ChangeAddress(2, "new:1", "new:2"))
        self.assert_promotion_waits(self.leader)
        self.assert_promoted_once_disks_work()

    def test_learner_is_not_promoted_in_a_joint_configuration(self) -> None:
        self.hold_disks(True)
        self.leader.change("shrink", voters(1, 2))
        self.assert_promotion_waits(self.leader)
        self.assert_promoted_once_disks_work()

    def test_learner_is_not_promoted_before_the_leader_has_committed_in_its_term(self) -> None:
        """An earlier leader may have appended a configuration of which this one does not know (H-40)."""
        self.cluster.loses = lambda each: isinstance(each.message, AppendRequest) and each.target != 4
        self.assert_promotion_waits(self.cluster.elect(2))

    def test_learner_is_not_promoted_during_a_leadership_transfer(self) -> None:
        self.cluster.loses = lambda each: isinstance(each.message, TimeoutNowRequest)
        self.leader.input("transfer", "transfer", 2)
        self.assert_promotion_waits(self.leader)


class DepartureTests(TestCase):
    """The leader goes on sending to the learner 4 after its removal, but only until that knows of it."""

    def setUp(self) -> None:
        self.cluster, self.leader = elected_cluster(3, 4)

    def remove(self, seconds: float) -> None:
        self.leader.change("remove", RemoveLearner(4))
        self.cluster.advance(seconds)

    def test_peer_and_its_address_are_kept_until_its_removal_is_committed(self) -> None:
        self.cluster.loses = lambda each: isinstance(each.message, AppendRequest)
        self.remove(UNTIL_CONSIDERED_DOWN)
        self.assertIn(4, self.leader.core.progress())
        self.assertEqual(self.leader.core.member(4), member(4))
        self.assertIsNone(self.leader.core.member(77))
        self.assertIsNone(self.cluster[2].core.member(77))

    def test_peer_is_dropped_once_it_was_notified(self) -> None:
        self.remove(0.3)
        self.assertTrue(self.cluster[4].removed)
        self.assertNotIn(4, self.leader.core.progress())
        self.assertIsNone(self.leader.core.member(4))

    def test_peer_that_is_slow_still_learns_of_its_removal(self) -> None:
        self.cluster[4].hold_disk = True
        self.remove(1.0)
        self.cluster[4].hold_disk = False
        self.cluster.advance(0.3)
        self.assertTrue(self.cluster[4].removed)

    def test_peer_that_replies_but_never_stores_its_removal_is_dropped_after_an_election_timeout(self) -> None:
        """Otherwise it would go on getting the requests of the leader, with the token of the members."""
        self.cluster[4].hold_disk = True
        self.remove(self.cluster.config.election_timeout_min + 0.5)
        self.assertNotIn(4, self.leader.core.progress())

    def test_address_of_a_slow_peer_is_kept_during_the_next_change(self) -> None:
        self.cluster[4].hold_disk = True
        self.remove(0.3)
        self.leader.change("move", ChangeAddress(2, "new:1", "new:2"))
        self.assertEqual(self.leader.core.member(4), member(4))
