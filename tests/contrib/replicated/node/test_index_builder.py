"""Members that build their indexes after they have loaded a snapshot."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from prometheus_client.core import GaugeMetricFamily

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from zlayer_consensus.contrib import replicated
from zlayer_consensus.daemon._api._monitoring._reports import Reports
from zlayer_consensus.errors import TransferFailed
from zlayer_consensus.node import ChunkSizes

_BUILDING = "it builds its indexes"
CARDS = 400
"""How many cards ``fill`` puts into room 0, with the keys from 0 on."""


@dataclass
class Card:
    room: int


@dataclass
class Plain(replicated.Replicated, name="board"):
    cards: dict[int, Card] = field(default_factory=dict)

    @replicated.command
    def put(self, keys: list[int], room: int) -> None:
        self.cards.update(dict.fromkeys(keys, Card(room)))

    @replicated.query
    def keys(self, room: int) -> list[int]:
        return sorted(key for key, card in self.cards.items() if card.room == room)


@dataclass
class Indexed(Plain, name="board"):
    by_room = replicated.Index[int, Card]("cards", "room")

    @replicated.query
    def keys(self, room: int) -> list[int]:
        return list(self.by_room(room))

    @replicated.query
    def slow(self) -> None:
        spend(4)


class IndexBuilderTests(ClassTestCase):
    chunk_sizes = ChunkSizes(encode_step_seconds=3.0)  # so that 400 items take 12 s

    def fill(self, kind: type, *ids: int, **settings: Any) -> zc.ConsensusNode:
        if (first := self.start(kind, *ids, **settings)).node_id != 1:
            self.cluster.run(1)
            self.cluster.result(first.transfer_leadership(1))
        self.propose(Plain.put(list(range(CARDS)), 0))
        self.cluster.run(1)
        return self.cluster.nodes[1]

    def ready(self, node: zc.ConsensusNode) -> None:
        self.cluster.run(12)
        self.cluster.result(node.wait.ready())

    @pytest.mark.slow
    def test_member_counts_for_a_majority_while_it_builds_but_is_neither_ready_nor_handed_the_lead(self) -> None:
        leader = self.fill(Indexed, 1, 2, 3)
        builder = self.restart(2)
        self.kill(3)
        self.cluster.run(4)
        self.propose(Plain.put([0, CARDS - 1, CARDS], 1))  # one that it has indexed, one that it has not, and a new one
        self.assertRaises(TransferFailed, self.cluster.result, leader.transfer_leadership(2))
        self.failureResultOf(builder.serving.read_index(), zc.NotLeader)  # clients go elsewhere
        self.assertRaises(zc.NotLeader, builder.serving.check_live_queries, needs_leading=False)
        local = builder.query(Plain.keys(1), stale=True, timeout=30)
        self.cluster.run(1)
        self.assertNoResult(local)
        self.assertEqual(builder.metrics().not_ready, _BUILDING)
        self.ready(builder)
        self.assertEqual(self.successResultOf(local), [0, CARDS - 1, CARDS])
        self.assertEqual(self.query(Plain.keys(0), builder), list(range(1, CARDS - 1)))
        self.assertIn("node 2 has yet to index 300 items", str(self.lines))
        self.assertIn("node 2 has built its indexes in 12 s", str(self.lines))

    @pytest.mark.slow
    def test_member_that_wins_an_election_while_it_builds_hands_over(self) -> None:
        self.fill(Indexed, 1, 2, 3)
        builder = self.restart(2)
        self.cluster.run(1)
        self.cluster.isolate(self.cluster.nodes[3])
        self.propose(Plain.put([0], 1))  # now only the builder can follow the leader
        self.kill(1)
        self.cluster.network.heal()
        self.cluster.run(8)
        self.propose(Plain.put([1], 1))
        self.assertEqual((self.cluster.leader().node_id, builder.metrics().not_ready), (3, _BUILDING))

    @pytest.mark.slow
    def test_only_voter_holds_calls_and_the_cluster_time_while_it_builds(self) -> None:
        self.fill(Indexed, 1)
        node = self.restart(1)
        self.cluster.run(4)
        before, call = node.serving.elapsed_ms, node.propose(Plain.put([0], 1), timeout=30)
        self.cluster.run(6)
        self.assertNoResult(call)
        self.assertEqual(node.serving.elapsed_ms, before)
        self.ready(node)
        self.assertEqual(self.query(Plain.keys(1)), [0])

    @pytest.mark.slow
    def test_release_with_a_new_index_is_on_probation_only_after_it_is_built_and_can_be_rolled_back(self) -> None:
        self.fill(Plain, 1, 2, 3)
        builder = self.restart(2, Indexed, probation=30)
        self.cluster.run(10)
        self.propose(Plain.put([0], 1))
        self.assertEqual(self.cluster.leader().node_id, 1)
        self.cluster.run(5)
        release = builder.metrics().release
        assert release is not None
        # The probation of 30 s has started 3 s ago, when the index was built.
        self.assertGreater(release.probation_seconds or 0, 26)
        self.assertEqual(self.query(Plain.keys(1), builder), [0])
        old = self.restart(2, Plain)
        self.cluster.result(old.wait.ready())
        self.propose(Plain.put([1], 1))
        self.assertEqual(self.query(Plain.keys(1), old), [0, 1])

    @pytest.mark.slow
    def test_new_member_indexes_the_snapshot_of_the_leader(self) -> None:
        leader = self.fill(Indexed, 1)
        self.cluster.result(leader.snapshot())
        learner = self.cluster.make(2)
        self.cluster.result(leader.add_learner(2, self.cluster.address(2)))
        self.cluster.run(4)
        self.assertEqual(learner.metrics().not_ready, _BUILDING)
        self.ready(learner)
        self.assertEqual(len(self.query(Plain.keys(0), learner)), CARDS)

    def test_metrics_of_the_application_are_left_out_while_a_lookup_would_block_the_event_loop(self) -> None:
        self.fill(Indexed, 1)
        reports = Reports(node := self.restart(1))
        reports.collectors.append(lambda board: [GaugeMetricFamily("cards", "", len(board.by_room(0)))])
        self.cluster.run(4)
        self.assertEqual(list(reports.metrics(node.metrics(), set())), [])
        self.ready(node)
        self.assertEqual([each.samples[0].value for each in reports.metrics(node.metrics(), set())], [CARDS])

    @pytest.mark.slow
    def test_query_that_is_queued_when_a_snapshot_arrives_waits_for_the_indexes(self) -> None:
        leader = self.fill(Indexed, 1, 2, 3, max_in_snapshot_log_to_keep=0)
        self.cluster.isolate(builder := self.cluster.nodes[2])
        self.cluster.run(10)  # until the leader has given up what it had sent
        self.propose(Plain.put([0], 1))
        self.cluster.result(leader.snapshot())
        self.cluster.network.heal()
        slow = builder.query(Indexed.slow(), stale=True)
        queued = builder.query(Plain.keys(1), stale=True, timeout=30)
        self.cluster.result(slow)
        self.assertEqual(builder.metrics().not_ready, _BUILDING)
        self.cluster.run(1)
        self.assertNoResult(queued)
        self.assertEqual(self.cluster.result(queued), [0])
