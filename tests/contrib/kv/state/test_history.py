"""Tests for the size limits of the history, which are replicated, and for dropping many events in steps."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.kv.kv_model import Model, Replica, Requests
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import Compact, Delete, Grant, HistoryResult, Put, Range, ResizeHistory, Txn
from zlayer_consensus.contrib.kv._state import _history
from zlayer_consensus.errors import DomainError


class HistorySizeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.replica = Replica()
        self.apply = self.replica.apply

    def length(self) -> int:
        return len(self.replica.machine.store.history)

    def fill(self, revisions: int) -> None:
        """Make revisions of 100 changes each."""
        store = self.replica.machine.store
        for _ in range(revisions):
            for number in range(100):
                store.put(b"%d" % number, b"")
            store.commit()

    def test_raising_the_history_limit_keeps_old_revisions_readable(self) -> None:
        self.assertEqual(self.apply(ResizeHistory(size=32 << 20)), HistoryResult(1, 32_768, 32 << 20, 1))
        self.replica.reload()
        revision = self.apply(Put(b"read")).revision
        for _ in range(20):
            self.apply(Put(b"other", bytes(1 << 20)))
        self.assertEqual(self.apply(Range(b"read", revision=revision)).count, 1)
        self.apply(ResizeHistory(size=16 << 20))
        self.assertEqual(self.apply(Range(b"read", revision=revision)), "compacted")

    def test_history_limits_are_part_of_the_state_digest(self) -> None:
        digests = set()
        for command in (ResizeHistory(), ResizeHistory(changes=2000), ResizeHistory(size=1 << 20)):
            replica = Replica()
            replica.apply(command)
            digests.add(replica.machine.state_digest())
        self.assertEqual(len(digests), 3)

    def test_history_limits_out_of_range_are_refused(self) -> None:
        kv.validate(ResizeHistory(kv.MAX_HISTORY_CHANGES, kv.MAX_HISTORY_BYTES))
        for changes, size in ((kv.MAX_HISTORY_CHANGES + 1, 0), (0, kv.MAX_HISTORY_BYTES + 1), (-1, 0), (0, 256)):
            error = self.assertRaises(DomainError, kv.validate, ResizeHistory(changes, size))
            self.assertEqual(error.reason, "invalid_limit")

    def test_history_is_trimmed_gradually_after_its_limit_is_lowered(self) -> None:
        self.fill(120)
        lengths = []
        for command in (ResizeHistory(changes=1024), ResizeHistory(), Put(b"k"), Put(b"k")):
            self.apply(command)
            lengths.append(self.length())
        self.assertEqual(lengths, [7900, 3800, 1001, 1002])

    def test_timer_that_expires_several_leases_trims_the_history_by_only_one_step(self) -> None:
        """One trimming step per expired lease would multiply the work of a single log entry."""
        for lease in (1, 2, 3):
            self.apply(Grant(2, lease))
            self.apply(Put(b"leased %d" % lease, lease=lease))
        self.fill(150)
        self.apply(ResizeHistory(changes=1024))
        before, self.replica.now_ms = self.length(), 3000
        self.assertEqual(self.replica.timer(), [1, 2, 3])
        self.assertEqual(before + 3 - self.length(), 4100)

    def test_large_compaction_takes_effect_at_once_but_frees_memory_gradually(self) -> None:
        self.patch(_history, "_COMPACTED_EVENTS", 500)
        self.fill(30)
        self.assertEqual((self.apply(Compact(22)).compacted, self.length()), (22, 2500))
        self.assertEqual(self.apply(Range(b"1", revision=21)), "compacted")
        self.apply(Delete(b"1"))
        self.assertEqual((self.replica.machine.compacted_revision, self.length()), (22, 1001))

    @pytest.mark.slow
    def test_replica_restored_from_snapshot_during_trimming_stays_identical(self) -> None:
        self.patch(_history, "_COMPACTED_EVENTS", 1)
        self.patch(_history, "_TRIMMED_EVENTS", 1)
        model, replicas = Model(), (Replica(history_changes=30), Replica(history_changes=30))
        draw, between_steps = Requests(3, model), 0
        for _ in range(400):
            command = draw.sometimes(Txn((), (Put(b"a"), Put(b"c"))), 0.2, draw.command(leases=False))
            expected, seen = model.apply(command), []
            for replica in replicas:
                self.assertEqual(replica.apply(command), expected, command)
                machine = replica.machine
                visited = list(machine.store.walk(b"", None, machine.compacted_revision))
                seen.append((machine.state_digest(), list(machine.snapshot()), visited))
            self.assertEqual(seen[0], seen[1])
            history = replicas[0].machine.store.history
            between_steps += any(event[0] <= history.dropped for event in history.all())
            model.compacted, model.compacted_automatically = history.compacted, history.compacted == history.dropped
            replicas[1].reload()
        self.assertGreater(between_steps, 20)
