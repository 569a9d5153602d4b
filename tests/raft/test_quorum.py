"""Quorum arithmetic against its definition, for every configuration of up to five nodes, joint ones included."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, combinations, permutations, product
from unittest import TestCase

import pytest

from tests.kits.raft.core_checks import is_quorum
from zlayer_consensus.raft import Member, Membership
from zlayer_consensus.raft._quorum import agreed_index, has_quorum, is_lost

IDS = (1, 2, 3, 4, 5)
MEMBERS = {node_id: Member(node_id, bytes(16), f"n{node_id}:1") for node_id in IDS}


def subsets(of: tuple[int, ...]) -> Iterator[frozenset[int]]:
    return map(frozenset, chain.from_iterable(combinations(of, size) for size in range(len(of) + 1)))


SETS = list(subsets(IDS))
CONFIGURATIONS = [
    Membership(voters=voters, outgoing=outgoing, members=MEMBERS) for voters in SETS if voters for outgoing in SETS
]


class QuorumTests(TestCase):
    def test_has_quorum_matches_the_definition_in_every_configuration(self) -> None:
        """A set of nodes is a quorum exactly if it contains a majority of each half (J-64, J-66)."""
        for membership in CONFIGURATIONS:
            for ids in SETS:
                self.assertIs(has_quorum(membership, ids), is_quorum(membership, ids), (membership, ids))

    def test_election_is_lost_exactly_when_the_remaining_voters_are_no_quorum(self) -> None:
        """A candidate gives up when the voters that have not refused can no longer elect it (J-64)."""
        for membership in CONFIGURATIONS:
            for refused in SETS:
                rest = frozenset(IDS) - refused
                self.assertIs(is_lost(membership, refused), not is_quorum(membership, rest), (membership, refused))

    @pytest.mark.slow
    def test_agreed_index_is_the_highest_index_reached_by_a_quorum(self) -> None:
        """``agreed_index`` is compared with a brute-force search over the quorums of every configuration (J-64)."""
        cases = []
        for indexes in (*permutations((1, 2, 3, 4, 5)), *product((0, 3, 9), repeat=5)):
            match = dict(zip(IDS, indexes, strict=True))
            cases.append((match, {ids: min(match[node_id] for node_id in ids) for ids in SETS if ids}))
        for membership in CONFIGURATIONS:
            quorums = [ids for ids in SETS if is_quorum(membership, ids)]
            minimal = [ids for ids in quorums if not any(other < ids for other in quorums)]
            for match, reached_by in cases:
                expected = max(reached_by[ids] for ids in minimal)
                if agreed_index(membership, match) != expected:
                    self.fail(f"{membership}: {match}")

    def test_configuration_without_voters_has_no_quorum(self) -> None:
        """A node that has no configuration yet must never believe that it has a majority."""
        self.assertFalse(has_quorum(Membership(), set(IDS)))
        self.assertTrue(is_lost(Membership(), set()))
        self.assertEqual(agreed_index(Membership(), dict.fromkeys(IDS, 7)), 0)

    def test_voter_that_is_left_out_has_reached_no_index(self) -> None:
        """The leader leaves out the voters that it distrusts."""
        self.assertEqual(agreed_index(Membership(voters=frozenset({1, 2}), members=MEMBERS), {1: 7}), 0)
