"""How a leader sends appends and commits entries (§5.3, §5.4.2, H-20 to H-35, J-20 to J-34)."""

from __future__ import annotations

from collections.abc import Callable
from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster, Node
from tests.kits.raft.core_scripts import CONFIG, numbers
from zlayer_consensus.errors import InvariantBroken, NotLeader
from zlayer_consensus.raft import (
    AppendReply,
    AppendRequest,
    Effects,
    Entry,
    EntryKind,
    NewEntry,
    Role,
)


class CommitTests(TestCase):
    def test_new_leader_appends_a_no_op(self) -> None:
        """Committing the no-op also commits the entries of earlier leaders, without a new proposal (H-21)."""
        cluster = CoreCluster(3, logs={1: [1, 1], 2: [1, 1], 3: [1]}, leader=1)
        cluster.advance(0.1)
        self.assertEqual([node.commands for node in cluster.nodes.values()], [[b"1-2", b"1-3"]] * 3)
        self.assertEqual(cluster[1].machine[-1].kind, EntryKind.NOOP)

    def test_no_op_has_the_wall_clock_time_of_the_entry_before_it(self) -> None:
        """The core reads no clock, and a time in 1970 would mislead whoever reads the log."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].propose(b"a", time_ms=1_000_000)
        cluster.settle()
        no_op = cluster.elect(2).machine[-1]
        self.assertEqual((no_op.kind, no_op.time_ms), (EntryKind.NOOP, 1_000_000))

    def test_entry_of_an_earlier_term_is_not_committed_by_counting_its_copies(self) -> None:
        """As in figure 8 of the Raft paper, node 3 could still be elected, and replace it (§5.4.2, H-20)."""
        cluster = CoreCluster(3, logs={1: [1], 2: [], 3: [2]}, terms={1: 2}, max_payload_entries=1)
        old = cluster[1].core.last
        cluster.isolate(3)
        leader = cluster.elect(1, settle=False)
        while leader.core.progress()[2].match_index < old.index:
            cluster.sync()
            cluster.deliver(cluster.wire[0])
        self.assertEqual(leader.core.progress()[2].match_index, old.index)
        self.assertEqual((leader.commands, leader.core.leads), ([], False))

        cluster.settle()
        self.assertEqual((leader.commands, leader.core.leads), ([b"1-2"], True))

    def test_entry_is_not_committed_until_it_is_durable_on_a_majority(self) -> None:
        """Only completed writes count, and that includes the leader's own write (H-34, J-21, J-22)."""
        cluster = CoreCluster(3, leader=1)
        for node in cluster.nodes.values():
            node.hold_disk = True
        commit = cluster[1].core.commit_index
        cluster[1].write(b"a")
        self.assertEqual(cluster[1].core.commit_index, commit)
        cluster[1].sync()
        cluster.settle()
        self.assertEqual(cluster[1].core.commit_index, commit)
        cluster[2].sync()
        cluster.settle()
        self.assertEqual(cluster[1].core.commit_index, commit + 1)

    def test_single_node_commits_only_after_its_own_fsync(self) -> None:
        """A single node is its own majority, so a crash before the fsync must lose only an uncommitted entry (J-21)."""
        cluster = CoreCluster(1)
        cluster.advance(0.0)
        cluster[1].hold_disk = True
        cluster[1].write(b"a")
        self.assertEqual(cluster[1].commands, [])
        cluster[1].restart()
        cluster[1].hold_disk = False
        cluster.advance(0.0)
        self.assertEqual((cluster[1].role, cluster[1].commands), (Role.LEADER, []))

    def test_entry_can_commit_before_the_leader_has_written_it(self) -> None:
        """The leader writes in parallel with replication, and a majority of followers is enough."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].hold_disk = True
        cluster[1].write(b"a")
        self.assertEqual(cluster[1].commands, [b"a"])
        self.assertLess(cluster[1].core.durable, cluster[1].core.commit_index)
        cluster[1].propose(b"b")
        for write in cluster[1].disk.pending:
            state = write.write.hard_state
            self.assertTrue(state is None or state.commit <= cluster[1].core.durable)

    def test_committed_entries_survive_a_power_failure_of_all_nodes(self) -> None:
        """All nodes restart with only what was durable (J-22)."""
        cluster = CoreCluster(3, leader=1)
        done = 0
        for number in range(30):
            cluster[1 + number % 3].hold_disk = True
            cluster[1].write(b"%d" % number, seconds=0.01)
            cluster[1 + number % 3].hold_disk = False
            done = len(cluster[1].commands)
        cluster.restart()
        cluster.advance(10.0)
        self.assertEqual(cluster.leader().commands[:done], numbers(done))
        self.assertEqual(done, 30)

    def test_follower_that_restarts_within_a_term_learns_the_commit_index(self) -> None:
        """The follower has to verify its log again. Its heartbeat replies show the leader that it needs an append."""
        cluster = CoreCluster(3, leader=1)
        cluster[1].write(b"a")
        cluster[2].restart()
        cluster.advance(1.0)
        self.assertEqual((cluster[2].commands, cluster[2].core.term), ([b"a"], 1))


class ConvergenceTests(TestCase):
    def test_divergent_follower_logs_converge_to_the_log_of_the_leader(self) -> None:
        """As in figure 7 of the Raft paper, followers have missing, extra or conflicting entries (§5.3)."""
        logs = {
            1: [1, 1, 1, 4, 4, 5, 5, 6, 6, 6],
            2: [1, 1, 1, 4, 4, 5, 5, 6, 6],
            3: [1, 1, 1, 4],
            4: [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
            5: [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
            6: [1, 1, 1, 4, 4, 4, 4],
            7: [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
        }
        for entries in (300, 1):
            cluster = CoreCluster(7, logs=logs, terms={1: 7}, max_payload_entries=entries, leader=1)
            cluster.advance(2.0)
            for node in cluster.nodes.values():
                self.assertTrue(node.disk.written.entries == cluster[1].disk.written.entries)
                self.assertEqual(node.core.commit_index, cluster[1].core.last.index)

    def test_leader_finds_the_start_of_a_long_log_conflict_with_few_appends(self) -> None:
        """The leader needs one probe for each conflicting term, not one for each entry (§5.3)."""
        cluster = CoreCluster(
            2, logs={1: [1, *[5] * 100], 2: [1, *[2] * 40, *[3] * 40, *[4] * 40]}, terms={2: 5}, leader=1
        )
        self.assertTrue(cluster[2].disk.written.entries == cluster[1].disk.written.entries)
        # Three terms conflict, with 120 entries. A few more appends carry the leader's entries.
        self.assertLess(cluster.delivered[AppendRequest], 8)

    def test_follower_is_not_sent_the_entries_that_it_shares_with_a_new_leader(self) -> None:
        for what, log in (("shorter", [1] * 5 + [3] * 5), ("conflicting", [1] * 10 + [2] * 10)):
            with self.subTest(what):
                cluster = CoreCluster(2, logs={1: [*log[:10], 3, 3], 2: log})
                cluster.elect(1, settle=False)
                cluster.deliver(*cluster.sent(AppendRequest))
                cluster.sync()
                cluster.deliver(*cluster.sent(AppendReply))
                cluster.sync()
                (second_probe,) = cluster.sent(AppendRequest)
                self.assertEqual(second_probe.message.prev.index, CONFIG.index + 10)

    def test_lagging_follower_catches_up_from_entries_that_are_no_longer_cached(self) -> None:
        """The log cache has no space, so the leader must read the missing entries from its log store."""
        cluster = CoreCluster(3, _log_cache_bytes=0, max_payload_entries=7, leader=1)
        cluster.cut({1, 2}, {3})
        for number in numbers(50):
            cluster[1].write(number)
        cluster.heal()
        cluster.advance(8.0)
        self.assertEqual(cluster[3].commands, numbers(50))

    def test_leader_stops_if_its_log_store_returns_the_wrong_entries(self) -> None:
        """A store that returns entries with the wrong index or term is broken, so the leader sends none (J-27)."""
        for wrong in (
            lambda entries: entries[1:],
            lambda entries: [entry._replace(term=9) for entry in entries],
            lambda entries: [entries[0], entries[2]],
        ):
            self.serve_wrong_entries(wrong)

    def serve_wrong_entries(self, wrong: Callable[[list[Entry]], list[Entry]]) -> None:
        cluster = CoreCluster(3, logs={1: [1] * 20, 2: [1] * 20, 3: [1]}, terms={3: 1})
        cluster[1].input("campaign")
        while not cluster[1].log_reads:
            for node in cluster.nodes.values():
                node.sync()
            cluster.deliver(cluster.wire[0])
        request = cluster[1].log_reads[0]
        entries = cluster[1].disk.written.serve(request)
        assert entries is not None
        with self.assertRaisesRegex(InvariantBroken, "are not those in the log"):
            cluster[1].input("log_read", request, wrong(entries))
        self.assertEqual([e for e in cluster.wire if e.source == 1 and e.target == 3], [])

    def test_follower_catches_up_after_any_one_append_or_reply_is_lost(self) -> None:
        """Each request and each reply of eight appends is lost in turn (§5.3)."""
        for position in range(8):
            for kind in (AppendRequest, AppendReply):
                cluster = CoreCluster(3, max_payload_entries=1, leader=1)
                cluster.advance(0.1)
                cluster[1].input("propose", [NewEntry(number) for number in numbers(8)], 0)
                seen = 0
                while cluster.wire:
                    cluster.sync()
                    envelope = cluster.wire[0]
                    if isinstance(envelope.message, kind) and 3 in (envelope.source, envelope.target):
                        seen += 1
                        if seen == position + 1:
                            cluster.drop(envelope)
                            continue
                    cluster.deliver(envelope)
                    cluster.sync()
                self.assertGreater(seen, position)
                cluster.advance(6.0)
                self.assertEqual(cluster[3].commands, numbers(8), (position, kind))

    def test_entries_that_are_read_from_the_store_are_sent_in_appends_of_limited_length(self) -> None:
        cluster = CoreCluster(3, logs={1: [1] * 30, 2: [1] * 30, 3: [1]}, max_payload_entries=5)
        lengths: list[int] = []

        def record(node: Node, name: str, arguments: object, effects: Effects) -> None:
            lengths.extend(len(send.message.entries) for send in effects.send if type(send.message) is AppendRequest)

        cluster.on_step = record
        cluster.elect(1)
        self.assertEqual(cluster[3].log, cluster[1].log)
        self.assertEqual(max(lengths), 5)


class ProposalTests(TestCase):
    def test_follower_refuses_a_proposal_and_names_the_leader(self) -> None:
        """The error has the leader's addresses, and nothing is appended (H-33)."""
        cluster = CoreCluster(3, leader=1)
        self.assertIsNone(cluster[2].propose(b"a"))
        error = cluster[2].refused["propose"]
        assert isinstance(error, NotLeader)
        self.assertEqual(
            (error.leader_id, error.leader_address, error.leader_client_address), (1, "n1:7000", "n1:8000")
        )
        self.assertEqual(cluster[2].log, [])

    def test_proposals_get_consecutive_indexes_in_order(self) -> None:
        """The order is kept both within a batch and between batches (H-88)."""
        cluster = CoreCluster(3, leader=1)
        first, second = cluster[1].propose(*numbers(3)), cluster[1].propose(b"x")
        assert first is not None and second is not None
        self.assertEqual((second.first - first.first, first.term), (3, 1))
        cluster.advance(0.1)
        self.assertEqual(cluster[2].commands, [*numbers(3), b"x"])

    def test_empty_batch_appends_nothing(self) -> None:
        cluster = CoreCluster(3, leader=1)
        last = cluster[1].core.last
        self.assertIsNone(cluster[1].propose())
        self.assertEqual((cluster[1].core.last, cluster[1].refused), (last, {}))

    def test_entry_of_a_crashed_leader_survives_only_if_it_was_replicated(self) -> None:
        """Either outcome is correct, because the entry was never reported as committed (H-34)."""
        for received in (False, True):
            cluster = CoreCluster(3, leader=1)
            cluster.advance(0.1)
            cluster[1].propose(b"a")
            cluster[1].sync()
            if received:
                cluster.deliver(*cluster.sent(AppendRequest, target=2))
                cluster[2].sync()
            self.assertEqual(cluster[1].commands, [])
            cluster[1].crash()
            cluster.wire.clear()
            cluster.advance(10.0)
            cluster[1].start()
            cluster.advance(1.0)
            for node in cluster.nodes.values():
                self.assertEqual(node.commands, [b"a"] if received else [])
