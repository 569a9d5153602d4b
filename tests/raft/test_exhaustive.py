"""Explore every order of events, within small bounds, in elections, reads and membership changes of the real core.

``python -m tests.raft.exhaustive --wide`` explores the same scenarios within wider bounds.
"""

from __future__ import annotations

import dataclasses
import random
import unittest
from unittest import mock

import pytest

from tests.kits.raft.core_checks import is_quorum
from tests.raft.exhaustive import MUTANTS, SCENARIOS, Result, explore, mutated
from tests.raft.exhaustive._choices import actions
from tests.raft.exhaustive._member import Member
from tests.raft.exhaustive._model import Action, State
from tests.raft.exhaustive._world import World
from zlayer_consensus.raft import Membership


@pytest.mark.slow
class ExplorationTests(unittest.TestCase):
    """Each scenario is explored completely, reaches the situations that it is meant to, and violates no invariant."""

    def explore(self, name: str) -> Result:
        scenario = SCENARIOS[name]
        result = explore(scenario)
        self.assertEqual(result.violation, "", "\n".join(result.path))
        self.assertTrue(result.finished, str(result))
        self.assertEqual([what for what in scenario.wanted if not result.seen[what]], [], "these never happened")
        self.assertGreater(result.states, 400, "the scenario is too small to show much")
        return result

    def test_no_node_votes_twice_with_two_candidates_and_a_crash(self) -> None:
        """A node votes at most once in a term, whichever of its writes survive the crash (H-02, J-05)."""
        self.explore("votes")

    def test_duplicated_vote_requests_never_elect_two_leaders_in_one_term(self) -> None:
        """The network may deliver each request twice (H-02)."""
        self.explore("repeats")

    def test_each_term_has_at_most_one_leader_with_pre_vote(self) -> None:
        """Pre-vote must not weaken election safety (H-09, J-05)."""
        self.explore("prevote")

    def test_leaders_of_two_terms_violate_no_invariant_in_any_message_order(self) -> None:
        """The messages of both leaders are interleaved in every way (J-05)."""
        self.explore("election")

    def test_retried_appends_violate_no_invariant_in_any_message_order(self) -> None:
        """An append that is sent again may arrive twice (J-05, H-23)."""
        self.explore("retries")

    def test_committed_entries_survive_a_crash_at_any_write(self) -> None:
        """A crash may keep any prefix of the unfinished writes (J-05)."""
        self.explore("durability")

    def test_entry_of_an_old_term_is_not_committed_by_counting_replicas(self) -> None:
        """As figure 8 of the Raft paper shows, a later leader could still overwrite such an entry (H-20, J-20)."""
        self.explore("figure8")

    def test_no_read_is_stale_while_the_leader_changes(self) -> None:
        """Neither the old nor the new leader may serve a read before it is sure of the commit index (H-70, H-71)."""
        self.explore("reads")

    def test_no_read_is_served_with_the_reply_to_an_earlier_one(self) -> None:
        """An entry may be committed between the two (H-72, J-51)."""
        self.explore("reads-in-flight")

    def test_no_read_is_stale_at_the_follower_of_a_deposed_leader(self) -> None:
        """Its request counts as an acknowledgement, but five voters need one more (H-75)."""
        self.explore("reads-of-five")

    def test_commit_index_in_a_forwarded_reply_commits_no_other_entry(self) -> None:
        """The follower may have an entry of an earlier leader at that index (H-24)."""
        self.explore("reports")

    def test_concurrent_voter_removals_by_two_leaders_violate_no_invariant(self) -> None:
        """Each leader removes a different one of the four voters (H-40)."""
        self.explore("remove-remove")

    def test_concurrent_voter_addition_and_removal_by_two_leaders_violate_no_invariant(self) -> None:
        """One leader adds a voter, and the other removes the first leader (H-40)."""
        self.explore("add-remove")

    def test_concurrent_voter_additions_by_two_leaders_violate_no_invariant(self) -> None:
        """Each leader adds a different voter (H-40)."""
        self.explore("add-add")

    def test_each_term_has_at_most_one_leader_while_voters_are_added(self) -> None:
        """An election happens while three voters become five (J-70)."""
        self.explore("grow")

    def test_isolated_leader_cannot_start_a_second_membership_change(self) -> None:
        """Several uncommitted changes could give it a quorum of its own (J-60)."""
        self.explore("queue")

    def test_leader_crash_in_a_joint_configuration_violates_no_invariant(self) -> None:
        """The next leader either commits the joint configuration and leaves it, or rolls it back (H-43, J-67)."""
        self.explore("replace")


_SINGLE = "single-server changes"
_UNSAFE = "single-server changes without a commit of the own term"
_CROSSED = ("remove-remove", "add-remove", "add-add")
_FOUND_BY = {
    "a second vote in a term": ("votes", "voted for"),
    "a vote that leaves before it is durable": ("votes", "voted for"),
    "a vote that is not written": ("votes", "voted for"),
    "a vote for an older log": ("election", "leader completeness"),
    "an acknowledgement that leaves before the entries are durable": ("durability", "leader completeness"),
    "entries that count at the leader before they are durable": ("durability", "leader completeness"),
    "commit of an old term by counting": ("figure8", "leader completeness"),
    "a read that no quorum confirms": ("reads", "stale read"),
    "a read before a commit of the own term": ("reads", "stale read"),
    "a read that joins an earlier request": ("reads-in-flight", "stale read"),
    "a follower's read that needs no quorum": ("reads-of-five", "stale read"),
    "a reported commit index over unverified entries": ("reports", "was committed"),
    "several changes at once": ("queue", "leader completeness"),
    "a majority of the new voters only": ("replace", "leader completeness"),
    "a joint configuration left before it is committed": ("replace", "leader completeness"),
    "a configuration that takes effect when it is applied": ("grow", "election safety"),
    "a configuration that outlives its entry": ("remove-remove", "leader completeness"),
}
_FOUND_DIRECTLY = {"a configuration that takes effect at commit": ("grow", "durable on")}


@pytest.mark.slow
class MutantTests(unittest.TestCase):
    """The exploration detects deliberately broken cores by their consequences, and reports a shortest path."""

    def find(self, mutant: str, scenario: str, what: str, *, direct: bool = False) -> Result:
        with mutated(mutant):
            result = explore(dataclasses.replace(SCENARIOS[scenario], direct=direct))
        self.assertIn(what, result.violation, f"{mutant}: {result}")
        self.assertEqual(len(result.path), result.depth)
        self.assertGreater(result.depth, 1, "the first action broke it, so nothing was explored")
        return result

    def test_every_mutant_has_a_test(self) -> None:
        """Every deliberately broken core in ``MUTANTS`` must be explored by one of the tests of this class."""
        self.assertEqual(set(MUTANTS), {*_FOUND_BY, *_FOUND_DIRECTLY, _SINGLE, _UNSAFE})

    def test_exploration_finds_a_violation_for_each_broken_rule(self) -> None:
        """Each mutant breaks a safety invariant (H-01, H-02, H-20, H-41, J-60, J-64, J-67, J-70)."""
        for mutant, (scenario, what) in _FOUND_BY.items():
            with self.subTest(mutant):
                self.find(mutant, scenario, what)

    def test_exploration_detects_a_commit_with_the_quorum_of_an_outdated_configuration(self) -> None:
        """The direct check reports a commit that lacks the quorum of the configuration in the log (H-53)."""
        for mutant, (scenario, what) in _FOUND_DIRECTLY.items():
            with self.subTest(mutant):
                self.find(mutant, scenario, what, direct=True)

    def test_single_server_changes_lose_entries_if_leader_has_not_committed_in_its_term(self) -> None:
        """The exploration finds the known bug of changes without joint configurations, in all three variants (H-40)."""
        for scenario in _CROSSED:
            with self.subTest(scenario):
                result = self.find(_UNSAFE, scenario, "leader completeness")
                self.assertIn("change", result.path[0])

    def test_single_server_changes_lose_no_entries_if_leader_first_commits_in_its_term(self) -> None:
        """The exploration must accept the corrected algorithm, and not only reject the unsafe one (H-40)."""
        for scenario in _CROSSED:
            with self.subTest(scenario), mutated(_SINGLE):
                result = explore(SCENARIOS[scenario])
                self.assertEqual(result.violation, "", "\n".join(result.path))
                self.assertTrue(result.finished)
                self.assertGreater(result.seen["final configuration committed"], 0)


class ExplorerTests(unittest.TestCase):
    """The explorer itself: copied cores, limits, and its definition of a quorum."""

    def walk(self, world: World, choice: random.Random | list[Action], steps: int) -> list[tuple[Action, object]]:
        """Take random actions, or the given ones, and return each with the state that it led to."""
        state = world.start()
        taken = []
        for step in range(steps):
            if isinstance(choice, list):
                if step == len(choice):
                    break
                action = choice[step]
            else:
                possible = list(actions(world, state))
                if not possible:
                    break
                action = choice.choice(possible)
            before = state
            state, _ = world.apply(state, action)
            if state == before:
                continue
            taken.append((action, self.describe(world, state)))
        return taken

    def describe(self, world: World, state: State) -> object:
        members = [world.member(number).key() for number in state.members]
        return members, sorted(str(world.envelopes[number]) for number in state.net)

    @pytest.mark.slow
    def test_reusing_equal_member_states_does_not_change_exploration_results(self) -> None:
        """To save time and memory, the explorer copies the state of each member and reuses equal copies."""
        for name in ("votes", "durability", "figure8", "add-remove", "replace"):
            for seed in range(4):
                with self.subTest(scenario=name, seed=seed):
                    world = World(dataclasses.replace(SCENARIOS[name], links={}))
                    for warm in range(3):  # so that the walk reuses members that other paths have created
                        self.walk(world, random.Random(f"{seed} {warm}"), 40)
                    walked = self.walk(world, random.Random(seed), 40)
                    plain = _UncopiedWorld(dataclasses.replace(SCENARIOS[name], links={}))
                    plain.envelopes, plain._envelope_numbers = world.envelopes, world._envelope_numbers
                    with mock.patch.object(Member, "forked", _not_forked):
                        again = self.walk(plain, [action for action, _ in walked], 40)
                    self.assertEqual(walked, again)

    def test_exploration_stopped_by_a_limit_is_not_finished(self) -> None:
        by_depth = explore(SCENARIOS["grow"], depth=3)
        by_states = explore(SCENARIOS["grow"], limit_states=100)
        self.assertEqual((by_depth.finished, by_depth.depth), (False, 3))
        self.assertEqual((by_states.finished, by_states.states), (False, 100))

    def test_joint_quorum_needs_a_majority_of_both_the_old_and_the_new_voters(self) -> None:
        """Exactly half of the voters is not a majority (J-64)."""
        config = Membership(voters=frozenset({1, 2, 3}), outgoing=frozenset({3, 4}))
        self.assertTrue(is_quorum(config, {1, 3, 4}))
        self.assertFalse(is_quorum(config, {1, 2, 3}))
        self.assertFalse(is_quorum(config, {3, 4}))
        self.assertFalse(is_quorum(Membership(), {1}))


def _not_forked(member: Member) -> Member:
    member.sent, member.commits, member.seen = [], [], []
    return member


class _UncopiedWorld(World):
    """A world that never copies a core or reuses an outcome."""

    def _outcome(self, number: int, name: str, *args: object) -> object:  # type: ignore[override]
        self._outcomes.clear()
        return super()._outcome(number, name, *args)


if __name__ == "__main__":
    unittest.main()
