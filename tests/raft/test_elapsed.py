"""The time that passes in a cluster: what moves it, and above all what does not."""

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


class PassingTests(TestCase):
    def passed(self, c: CoreCluster, node: Node, seconds: float) -> float:
        """Let time pass between two entries; return how much of it the leader has counted."""
        before = record(node)
        c.advance(seconds)
        return record(node) - before

    def assert_passes(self, c: CoreCluster, node: Node) -> None:
        self.assertAlmostEqual(LONG, self.passed(c, node, LONG), delta=0.0011)

    def test_it_passes_while_a_majority_confirms_the_leader(self) -> None:
        for size in (1, 2, 3):
            self.assert_passes(*led(size))

    def test_it_passes_with_a_minority_down(self) -> None:
        c, lead = led()
        c[3].crash()
        self.assert_passes(c, lead)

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

    def test_it_stands_still_without_a_majority(self) -> None:
        c, lead = led()
        before = record(lead)
        c.settle()
        c.cut()
        c.advance(LONG)
        c.heal()
        c.advance(10.0)
        self.assertLessEqual(record(c.leader()), before + 10.0)

    def test_a_machine_that_was_suspended_or_a_clock_that_leaps_adds_one_election_timeout_at_most(self) -> None:
        for size in (1, 3):
            c, lead = led(size)
            before = record(lead)
            c.settle()
            lead.input("heartbeat")
            c.sleep(7200.0)
            c.settle()
            self.assertLessEqual(record(lead) - before, c.config.election_timeout_max)

    def test_it_stands_still_while_nothing_gets_committed(self) -> None:
        """Heartbeats need no disk. A session that cannot write because the disks hang must not expire."""
        for size in (1, 3):
            c, lead = led(size)
            for node in c.nodes.values():
                node.hold_disk = True
            self.assertLessEqual(self.passed(c, lead, LONG), c.config.election_timeout_max + 0.001)
            for node in c.nodes.values():
                node.hold_disk = False
            c.advance(5.0)
            self.assert_passes(c, c.leader())

    def test_it_stands_still_while_full_disks_keep_clients_from_writing(self) -> None:
        c, _ = led()
        for node in c.nodes.values():
            node.input("space", True)
        c.advance(1.0)
        self.assertEqual(0.0, self.passed(c, c.leader(), LONG))
        for node in c.nodes.values():
            node.input("space", False)
        c.advance(1.0)
        self.assert_passes(c, c.leader())


class LogTests(TestCase):
    def elapsed(self, node: Node) -> list[int]:
        """Return the elapsed time in each command that was applied."""
        return [entry.elapsed_ms for entry in node.machine if entry.kind == EntryKind.COMMAND]

    def test_no_wall_clock_moves_it(self) -> None:
        c, lead = led()
        for time_ms in (1_000_000, CENTURIES_MS, 5):
            lead.propose(b"x", time_ms=time_ms)
            c.advance(1.0)
        first, second, third = self.elapsed(lead)
        self.assertTrue(800 <= second - first <= 1200 and 800 <= third - second <= 1200, self.elapsed(lead))
        commands = [entry for entry in c[2].machine if entry.kind == EntryKind.COMMAND]
        self.assertEqual([1_000_000, CENTURIES_MS, 5], [entry.time_ms for entry in commands])

    def test_a_new_leader_does_not_add_an_idle_period_that_the_log_does_not_have(self) -> None:
        """Otherwise a lease that the restarted leader has granted ends as soon as another member leads."""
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

    def test_after_a_restart_of_all_it_goes_on_from_what_is_stored(self) -> None:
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

    def test_a_snapshot_carries_it(self) -> None:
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

    def test_a_time_that_would_overflow_is_refused_without_effect(self) -> None:
        c, lead = led()
        before = c[2].core.elapsed_ms, c[2].core.last
        with self.assertRaises(InvalidMessage):
            c[2].input("request", 0, 1, self.append(lead, lead.core.term, 1 << 62))
        self.assertEqual(before, (c[2].core.elapsed_ms, c[2].core.last))

    def test_an_old_cluster_fills_a_member_that_lacks_its_entries(self) -> None:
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

    def test_the_time_of_truncated_entries_is_forgotten(self) -> None:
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
