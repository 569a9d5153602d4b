"""When the cluster time advances, and when it must not."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.core_cluster import CoreCluster, Node
from tests.kits.core_scripts import led
from zlayer_consensus.errors import InvalidMessage
from zlayer_consensus.raft import AppendRequest, Entry, EntryKind, NewEntry

LONG = 60.0
YEAR_MS = 365 * 86_400_000
CENTURIES_MS = 300 * YEAR_MS


def record(node: Node) -> float:
    """Have a leader append an entry; return its cluster time in seconds."""
    node.input("propose", [NewEntry(b"x", frees=True)], 0)
    return node.core.elapsed_ms / 1000


class AdvanceTests(TestCase):
    def counted_time(self, c: CoreCluster, node: Node, seconds: float) -> float:
        """Advance the clock between two entries, and return how many seconds the leader has counted."""
        before = record(node)
        c.advance(seconds)
        return record(node) - before

    def assert_time_advances(self, c: CoreCluster, node: Node) -> None:
        self.assertAlmostEqual(LONG, self.counted_time(c, node, LONG), delta=0.0011)

    def test_time_advances_while_a_majority_confirms_the_leader(self) -> None:
        for size in (1, 2, 3):
            self.assert_time_advances(*led(size))

    def test_time_advances_with_a_minority_down(self) -> None:
        c, lead = led()
        c[3].crash()
        self.assert_time_advances(c, lead)

    def test_fractions_of_a_millisecond_add_up(self) -> None:
        c, lead = led(1)
        before = record(lead)
        for _ in range(500):
            c.now += 0.0002
            lead.write(b"x")
        self.assertAlmostEqual(0.1, record(lead) - before, delta=0.0011)

    def test_time_from_before_an_entry_is_not_added_after_it(self) -> None:
        """The acknowledgements of a heartbeat round arrive only after the first entry was appended."""
        c, lead = led()
        lead.input("heartbeat")
        c.sleep(1.0)
        first = record(lead)
        c.settle()
        self.assertEqual(first, record(lead))

    def test_time_stops_without_a_majority(self) -> None:
        c, lead = led()
        before = record(lead)
        c.settle()
        c.cut()
        c.advance(LONG)
        c.heal()
        c.advance(10.0)
        self.assertLessEqual(record(c.leader()), before + 10.0)

    def test_clock_jump_adds_at_most_one_election_timeout(self) -> None:
        """The clock jumps when a suspended machine resumes, for example."""
        for size in (1, 3):
            c, lead = led(size)
            before = record(lead)
            c.settle()
            lead.input("heartbeat")
            c.sleep(7200.0)
            c.settle()
            self.assertLessEqual(record(lead) - before, c.config.election_timeout_max)

    def test_time_stops_while_nothing_can_be_committed(self) -> None:
        """Heartbeats need no disk. A session that cannot write because the disks hang must not expire."""
        for size in (1, 3):
            c, lead = led(size)
            for node in c.nodes.values():
                node.hold_disk = True
            self.assertLessEqual(self.counted_time(c, lead, LONG), c.config.election_timeout_max + 0.001)
            for node in c.nodes.values():
                node.hold_disk = False
            c.advance(5.0)
            self.assert_time_advances(c, c.leader())

    def test_time_stops_while_full_disks_block_writes(self) -> None:
        c, _ = led()
        for node in c.nodes.values():
            node.input("space", True)
        c.advance(1.0)
        self.assertEqual(0.0, self.counted_time(c, c.leader(), LONG))
        for node in c.nodes.values():
            node.input("space", False)
        c.advance(1.0)
        self.assert_time_advances(c, c.leader())


class LogTests(TestCase):
    def elapsed(self, node: Node) -> list[int]:
        """Return the elapsed time in each command that was applied."""
        return [entry.elapsed_ms for entry in node.machine if entry.kind == EntryKind.COMMAND]

    def test_wall_clock_does_not_affect_cluster_time(self) -> None:
        c, lead = led()
        for time_ms in (1_000_000, CENTURIES_MS, 5):
            lead.propose(b"x", time_ms=time_ms)
            c.advance(1.0)
        first, second, third = self.elapsed(lead)
        self.assertTrue(800 <= second - first <= 1200 and 800 <= third - second <= 1200, self.elapsed(lead))
        commands = [entry for entry in c[2].machine if entry.kind == EntryKind.COMMAND]
        self.assertEqual([1_000_000, CENTURIES_MS, 5], [entry.time_ms for entry in commands])

    def test_new_leader_does_not_add_idle_time_missing_from_the_log(self) -> None:
        """Otherwise a lease that the restarted leader has granted would expire as soon as another member leads."""
        c, lead = led()
        c.advance(120.0)
        lead.restart()
        c.elect(1)
        granted, at = record(lead), c.now
        c.settle()
        lead.input("transfer", "transfer", 2)
        c.settle()
        self.assertLessEqual(record(c[2]) - granted, c.now - at + 0.001)
        self.assertEqual(2, c.leader().id)

    def test_time_continues_from_the_stored_value_after_all_nodes_restart(self) -> None:
        c, lead = led()
        c.advance(100.0)
        lead.propose(b"x")
        c.advance(LONG)
        [stored] = self.elapsed(lead)
        for node in c.nodes.values():
            node.crash()
        c.sleep(24 * 3600.0)
        for node in c.nodes.values():
            node.start()
        self.assertEqual({stored}, {node.core.elapsed_ms for node in c.nodes.values()})
        c.advance(10.0)
        c.leader().write(b"y")
        first, second = self.elapsed(c.leader())
        self.assertTrue(first <= second <= first + 10_000, (first, second))

    def test_snapshot_carries_the_cluster_time(self) -> None:
        c = CoreCluster(3, max_in_snapshot_log_to_keep=0)
        lead = c.elect(1)
        c[3].crash()
        c.advance(100.0)
        lead.propose(b"x")
        c.advance(1.0)
        point = lead.snapshot()
        c[3].start()
        c[3].input("install", point)
        self.assertEqual(self.elapsed(lead), [point.elapsed_ms])
        self.assertEqual(point.elapsed_ms, c[3].core.elapsed_ms)


class RangeTests(TestCase):
    def append(self, lead: Node, term: int, elapsed_ms: int) -> AppendRequest:
        """Return an append of one more entry."""
        last = lead.core.last
        entry = Entry.make(last.index + 1, term, EntryKind.COMMAND, b"", elapsed_ms=elapsed_ms)
        return AppendRequest(term, 99, 0, last, (entry,), 0)

    def test_append_with_overflowing_time_is_refused_without_effect(self) -> None:
        c, lead = led()
        before = c[2].core.elapsed_ms, c[2].core.last
        with self.assertRaises(InvalidMessage):
            c[2].input("request", 0, 1, self.append(lead, lead.core.term, 1 << 62))
        self.assertEqual(before, (c[2].core.elapsed_ms, c[2].core.last))

    def test_follower_accepts_entries_with_a_time_centuries_ahead_of_its_own(self) -> None:
        c, lead = led()
        c[3].crash()
        assert lead.core._s.leader is not None
        lead.core._s.leader.counted += CENTURIES_MS / 1000
        lead.write(b"x")
        lead.write(b"y")
        lead.input("transfer", "transfer", 2)
        c.settle()
        c[3].start()
        c.advance(1.0)
        self.assertEqual([b"x", b"y"], c[3].commands)

    def test_time_of_truncated_entries_is_forgotten(self) -> None:
        c, lead = led()
        c.ask(3, 1, self.append(lead, lead.core.term, CENTURIES_MS))
        c[3].crash()
        lead.input("transfer", "transfer", 2)
        c.settle()
        c[3].start()
        c.advance(1.0)
        c[2].input("transfer", "transfer", 3)
        c.settle()
        c[3].write(b"x")
        self.assertEqual([b"x"], c[3].commands)
        self.assertLess(c[3].core.elapsed_ms, 60_000)
