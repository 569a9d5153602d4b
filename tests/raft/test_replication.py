"""Sending appends and committing (§5.3, §5.4.2): H-20 to H-35, J-20 to J-34, with figure 7 of the paper."""

from __future__ import annotations

from collections.abc import Callable
from unittest import TestCase

from tests.kits.core_cluster import CoreCluster
from tests.kits.core_scripts import numbers
from zlayer_consensus.errors import InvariantBroken, NotLeader
from zlayer_consensus.raft import (
    AppendReply,
    AppendRequest,
    Entry,
    EntryKind,
    NewEntry,
    Role,
)


class CommitTests(TestCase):
    def test_h21_a_new_leader_appends_a_no_op(self) -> None:
        """H-21: what an earlier leader left uncommitted is committed without a new proposal."""
        c = CoreCluster(3, logs={1: [1, 1], 2: [1, 1], 3: [1]}, leader=1)
        c.advance(0.1)
        self.assertEqual([node.commands for node in c.nodes.values()], [[b"1-2", b"1-3"]] * 3)
        self.assertEqual(c[1].machine[-1].kind, EntryKind.NOOP)

    def test_h34_nothing_is_committed_before_a_majority_has_it_durable(self) -> None:
        """H-34, J-21, J-22: neither sending nor receiving commits, only completed writes, the leader's own included."""
        c = CoreCluster(3, leader=1)
        for node in c.nodes.values():
            node.hold_disk = True
        commit = c[1].core.commit_index
        c[1].write(b"a")
        self.assertEqual(c[1].core.commit_index, commit)
        c[1].sync()
        c.settle()
        self.assertEqual(c[1].core.commit_index, commit)
        c[2].sync()
        c.settle()
        self.assertEqual(c[1].core.commit_index, commit + 1)

    def test_j21_a_single_node_commits_after_its_own_fsync(self) -> None:
        """J-21: alone, the own disk is the majority."""
        c = CoreCluster(1)
        c.advance(0.0)
        c[1].hold_disk = True
        c[1].write(b"a")
        self.assertEqual(c[1].commands, [])
        c[1].restart()
        c[1].hold_disk = False
        c.advance(0.0)
        self.assertEqual((c[1].role, c[1].commands), (Role.LEADER, []))

    def test_the_leaders_disk_runs_beside_replication(self) -> None:
        """design, "The core": a majority of others commits an entry that the leader's own disk still has to write."""
        c = CoreCluster(3, leader=1)
        c[1].hold_disk = True
        c[1].write(b"a")
        self.assertEqual(c[1].commands, [b"a"])
        self.assertLess(c[1].core.durable, c[1].core.commit_index)
        c[1].propose(b"b")
        for write in c[1].disk.pending:
            state = write.write.hard_state
            self.assertTrue(state is None or state.commit <= c[1].core.durable)

    def test_j22_all_nodes_lose_power_after_an_acknowledgement(self) -> None:
        """J-22: whatever was committed is there when all restart from what was durable."""
        c = CoreCluster(3, leader=1)
        done = 0
        for number in range(30):
            c[1 + number % 3].hold_disk = True
            c[1].write(b"%d" % number, seconds=0.01)
            c[1 + number % 3].hold_disk = False
            done = len(c[1].commands)
        c.restart()
        c.advance(10.0)
        self.assertEqual(c.leader().commands[:done], numbers(done))
        self.assertEqual(done, 30)

    def test_a_follower_that_restarts_within_a_term_learns_the_commit_index(self) -> None:
        """It has to verify its log again; the leader sees from its heartbeat replies that it needs an append."""
        c = CoreCluster(3, leader=1)
        c[1].write(b"a")
        c[2].restart()
        c.advance(1.0)
        self.assertEqual((c[2].commands, c[2].core.term), ([b"a"], 1))


class ConvergenceTests(TestCase):
    def test_figure_7_every_log_becomes_the_leaders(self) -> None:
        """§5.3, figure 7: followers that lack entries, have too many, or others."""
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
            c = CoreCluster(7, logs=logs, terms={1: 7}, max_payload_entries=entries, leader=1)
            c.advance(2.0)
            for node in c.nodes.values():
                self.assertTrue(node.disk.written.entries == c[1].disk.written.entries)
                self.assertEqual(node.core.commit_index, c[1].core.last.index)

    def test_conflicts_are_found_in_a_few_steps(self) -> None:
        """§5.3: a hundred entries of three foreign terms take a probe a term, not one an entry."""
        c = CoreCluster(2, logs={1: [1, *[5] * 100], 2: [1, *[2] * 40, *[3] * 40, *[4] * 40]}, terms={2: 5}, leader=1)
        self.assertTrue(c[2].disk.written.entries == c[1].disk.written.entries)
        self.assertLess(c.delivered[AppendRequest], 8)

    def test_old_entries_are_read_from_the_store(self) -> None:
        """What is not in memory any more is read in bounded pieces, one at a time."""
        c = CoreCluster(3, _log_cache_bytes=0, max_payload_entries=7, leader=1)
        c.cut({1, 2}, {3})
        for number in numbers(50):
            c[1].write(number)
        c.heal()
        c.advance(8.0)
        self.assertEqual(c[3].commands, numbers(50))

    def test_j27_entries_from_the_store_that_are_not_the_logs_stop_the_leader(self) -> None:
        """J-27: a store that returns something else is broken; nothing is sent."""
        for wrong in (
            lambda entries: entries[1:],
            lambda entries: [entry._replace(term=9) for entry in entries],
            lambda entries: [entries[0], entries[2]],
        ):
            self.serve_wrong_entries(wrong)

    def serve_wrong_entries(self, wrong: Callable[[list[Entry]], list[Entry]]) -> None:
        c = CoreCluster(3, logs={1: [1] * 20, 2: [1] * 20, 3: [1]}, terms={3: 1})
        c[1].input("campaign")
        while not c[1].log_reads:
            for node in c.nodes.values():
                node.sync()
            c.deliver(c.wire[0])
        request = c[1].log_reads[0]
        entries = c[1].disk.written.serve(request)
        assert entries is not None
        with self.assertRaisesRegex(InvariantBroken, "are not those in the log"):
            c[1].input("log_read", request, wrong(entries))
        self.assertEqual([e for e in c.wire if e.source == 1 and e.target == 3], [])

    def test_any_loss_in_a_window_is_made_up_for(self) -> None:
        """§5.3: each single request, and each single reply, of eight appends."""
        for place in range(8):
            for kind in (AppendRequest, AppendReply):
                c = CoreCluster(3, max_payload_entries=1, leader=1)
                c.advance(0.1)
                c[1].input("propose", [NewEntry(number) for number in numbers(8)], 0)
                seen = 0
                while c.wire:
                    c.sync()
                    envelope = c.wire[0]
                    if isinstance(envelope.message, kind) and 3 in (envelope.source, envelope.target):
                        seen += 1
                        if seen == place + 1:
                            c.drop(envelope)
                            continue
                    c.deliver(envelope)
                    c.sync()
                self.assertGreater(seen, place)
                c.advance(6.0)
                self.assertEqual(c[3].commands, numbers(8), (place, kind))


class ProposalTests(TestCase):
    def test_h33_a_follower_refuses_and_names_the_leader(self) -> None:
        """H-33: definite, with the leader's addresses; nothing is appended."""
        c = CoreCluster(3, leader=1)
        self.assertIsNone(c[2].propose(b"a"))
        error = c[2].refused["propose"]
        assert isinstance(error, NotLeader)
        self.assertEqual(
            (error.leader_id, error.leader_address, error.leader_client_address), (1, "n1:7000", "n1:8000")
        )
        self.assertEqual(c[2].log, [])

    def test_h88_a_batch_keeps_its_order(self) -> None:
        """H-88: indexes are consecutive, in the order of the proposals and of the calls."""
        c = CoreCluster(3, leader=1)
        first, second = c[1].propose(*numbers(3)), c[1].propose(b"x")
        assert first is not None and second is not None
        self.assertEqual((second.first - first.first, first.term), (3, 1))
        c.advance(0.1)
        self.assertEqual(c[2].commands, [*numbers(3), b"x"])

    def test_an_empty_batch_is_nothing(self) -> None:
        c = CoreCluster(3, leader=1)
        last = c[1].core.last
        self.assertIsNone(c[1].propose())
        self.assertEqual((c[1].core.last, c[1].refused), (last, {}))

    def test_h34_an_entry_of_a_crashed_leader_is_committed_or_gone(self) -> None:
        """H-34: whether anybody had received it decides; nobody was told it succeeded."""
        for received in (False, True):
            c = CoreCluster(3, leader=1)
            c.advance(0.1)
            c[1].propose(b"a")
            c[1].sync()
            if received:
                c.deliver(*c.sent(AppendRequest, target=2))
                c[2].sync()
            self.assertEqual(c[1].commands, [])
            c[1].crash()
            c.wire.clear()
            c.advance(10.0)
            c[1].start()
            c.advance(1.0)
            for node in c.nodes.values():
                self.assertEqual(node.commands, [b"a"] if received else [])
