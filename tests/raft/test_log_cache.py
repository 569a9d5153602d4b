"""The entries, terms and configurations that the core keeps in memory are those of its log."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import Node
from tests.kits.raft.core_scripts import elected_cluster, numbers
from zlayer_consensus.raft import ChangeAddress

UNLIMITED = 1 << 30
COMMAND = bytes(1000)
CACHED = 20
"""About how many times ``COMMAND`` fits into the cache."""
CACHE_BYTES = CACHED * len(COMMAND)


def in_memory(node: Node) -> list[int]:
    """Return the indexes of the entries that a core has in memory."""
    indexes = range(1, node.core.last.index + 1)
    return [index for index in indexes if node.core.entries(index, index, UNLIMITED) is not None]


class CacheCase(TestCase):
    def assert_memory_equals_log(self, node: Node) -> None:
        log = node.disk.written
        self.assertEqual(node.core.last, log.last)
        for index in range(log.last.index + 2):
            self.assertEqual(node.core.term_at(index), log.term_at(index))

        for first in in_memory(node):
            for last in range(first, log.last.index + 1):
                self.assertEqual(node.core.entries(first, last, UNLIMITED), log.read(first, last))


class ContentsTests(CacheCase):
    def test_entries_that_replace_others_are_served_from_memory(self) -> None:
        """After its restart, the former leader has only the last two of the replaced entries in memory."""
        for replaced in (1, 2, 3, 5):
            with self.subTest(replaced=replaced):
                cluster, former = elected_cluster(3)
                first = former.core.last.index + 1
                cluster.isolate(1)
                former.write(*numbers(replaced))
                former.restart()
                cluster.elect(2).write(b"a", b"b")
                cluster.heal()
                cluster.advance(6.0)
                self.assert_memory_equals_log(former)
                self.assertEqual(in_memory(former)[-3:], [first, first + 1, first + 2])

    def test_only_entries_after_an_installed_snapshot_are_served_from_memory(self) -> None:
        cluster, leader = elected_cluster(3, max_in_snapshot_log_to_keep=0)
        cluster[3].crash()
        leader.write(*numbers(5))
        index = leader.snapshot().last.index
        cluster[3].start()
        cluster.advance(0.5)
        leader.write(b"a", b"b")
        self.assert_memory_equals_log(cluster[3])
        self.assertEqual(in_memory(cluster[3]), [index + 1, index + 2])

    def test_purge_keeps_the_configuration_at_the_snapshot_and_all_later_ones(self) -> None:
        cluster, leader = elected_cluster(1, max_in_snapshot_log_to_keep=0)
        addresses = {}
        for number in range(5):
            leader.change(number, ChangeAddress(1, f"host:{number}", ""))
            cluster.settle()
            addresses[leader.core.last.index] = f"host:{number}"

        kept = sorted(addresses)[2:]
        leader.snapshot(kept[0])
        self.assert_memory_equals_log(leader)
        for index in kept:
            self.assertEqual(leader.core.membership_at(index).members[1].peer_address, addresses[index])


class SizeTests(CacheCase):
    def assert_cache_fills_up_to_its_size(self, leader: Node, node: Node) -> None:
        """Write many entries, and check roughly how many of them stay in memory."""
        for count in range(4 * CACHED):
            leader.write(COMMAND, seconds=0.03)
            self.assertLess(len(in_memory(node)), 1.5 * CACHED)
            self.assertGreater(len(in_memory(node)), min(count, CACHED / 2))
        self.assert_memory_equals_log(node)

    def test_newest_entries_stay_in_memory_up_to_the_size_of_the_cache(self) -> None:
        _, leader = elected_cluster(1, _log_cache_bytes=CACHE_BYTES)
        self.assert_cache_fills_up_to_its_size(leader, leader)

    def test_small_entries_in_batches_do_not_make_the_cache_grow(self) -> None:
        """Such entries take much more memory than their encoded size."""
        _, leader = elected_cluster(1, _log_cache_bytes=CACHE_BYTES)
        counts = []
        for _ in range(30):
            leader.write(*[b""] * 20)
            counts.append(len(in_memory(leader)))
        self.assertLess(max(counts[10:]), 1.5 * max(counts[:10]))

    def test_purged_entries_take_no_room_in_the_cache(self) -> None:
        _, leader = elected_cluster(1, _log_cache_bytes=CACHE_BYTES, max_in_snapshot_log_to_keep=0)
        for _ in range(3):
            leader.write(*[COMMAND] * (CACHED // 2))
            leader.snapshot()
        self.assert_cache_fills_up_to_its_size(leader, leader)

    def test_replaced_entries_take_no_room_in_the_cache(self) -> None:
        cluster, former = elected_cluster(3, _log_cache_bytes=CACHE_BYTES)
        cluster.isolate(1)
        former.write(*[COMMAND] * CACHED)
        cluster.heal()
        self.assert_cache_fills_up_to_its_size(cluster.elect(2), former)

    def test_entries_that_are_not_durable_stay_in_memory_however_small_the_cache_is(self) -> None:
        """The store cannot return them yet."""
        _, leader = elected_cluster(1, _log_cache_bytes=0)
        leader.write(b"a", b"b")
        durable = leader.core.durable
        for count in range(1, 4):
            leader.propose(COMMAND)
            self.assertEqual(in_memory(leader), list(range(durable + 1, durable + 1 + count)))
        self.assert_memory_equals_log(leader)

    def test_entries_from_before_an_installed_snapshot_take_no_room_in_the_cache(self) -> None:
        cluster, leader = elected_cluster(3, _log_cache_bytes=CACHE_BYTES, max_in_snapshot_log_to_keep=0)
        leader.write(*[COMMAND] * (CACHED - 5))
        cluster.isolate(3)
        leader.write(b"missed", seconds=0.5)
        leader.snapshot()
        cluster.heal()
        cluster.advance(6.0)
        self.assert_cache_fills_up_to_its_size(leader, cluster[3])
