"""Repairs of random logs with random damage, compared with what was written."""

from __future__ import annotations

import random

import pytest

from tests.kits.log_store import copied, entry, opened, records, result, segments
from tests.kits.repair import CLUSTER, MEMBERS, RepairTestCase, damage_of, mend, save_snapshot, start_node
from zlayer_consensus.errors import StorageError
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogWrite
from zlayer_consensus.storage import Identity
from zlayer_consensus.testing import SimulatedFileSystem

KIB = 1 << 10


class RandomLog:
    """A log that was written to at random, with snapshots, and what must be in it."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.disk = SimulatedFileSystem()
        self.log, _ = opened(self.disk, segment_bytes=self.random.choice((16, 64, 256)) * KIB)
        result(self.log.adopt(Identity(1, b"", CLUSTER)))
        first = Entry.make(1, 1, EntryKind.CONFIG, MEMBERS.encode(), 1001)
        self.entries = {1: first}
        self.state = HardState(1, 0, 0)
        self.snapshot = self.purged = 0
        result(self.log.write(LogWrite(entries=(first,), hard_state=self.state)))
        for _ in range(self.random.randint(10, 80)):
            self.write()
            if self.random.random() < 0.1:
                self.take_snapshot()
        result(self.log.close())

    @property
    def last(self) -> int:
        return max(self.entries)

    def write(self) -> None:
        """Appends, truncates what is not committed, votes, commits: some of it, as a member does."""
        rng, (term, vote, commit), after = self.random, self.state, None
        if rng.random() < 0.12 and self.last > commit:
            after, term, vote = rng.randint(max(1, commit), self.last), term + 1, 0
            self.entries = {index: each for index, each in self.entries.items() if index <= after}
        elif rng.random() < 0.2:
            term, vote = term + 1, rng.randint(0, 3)
        added = [entry(self.last + 1 + n, term) for n in range(rng.choice((0, 1, 1, 2, 20)))]
        self.entries |= {each.index: each for each in added}
        if rng.random() < 0.5:
            commit = rng.randint(max(1, commit), self.last)
        state = HardState(term, vote, commit)
        write = LogWrite(truncate_after=after, entries=tuple(added), hard_state=state if state != self.state else None)
        result(self.log.write(write))
        self.state = state

    def take_snapshot(self) -> None:
        """Takes one of a committed entry, and purges some of what it covers."""
        if self.state.commit > self.snapshot:
            self.snapshot = self.random.randint(self.snapshot + 1, self.state.commit)
            save_snapshot(self.disk, self.entries[self.snapshot].id)
            if self.random.random() < 0.5:
                self.purged = self.random.randint(self.purged, self.snapshot)
                result(self.log.purge(self.entries[max(1, self.purged)].id))

    def damage(self) -> None:
        """Overwrites a byte in one to three records."""
        whole = copied(self.disk)
        for _ in range(self.random.choice((1, 1, 1, 2, 3))):
            path = self.random.choice(segments(whole))
            record = self.random.choice(records(whole, path) or [None])
            if record is not None:
                at = record.position + self.random.choice((3, 20, 70))
                self.disk.corrupt(path, at, bytes([self.random.randrange(1, 256)]))


@pytest.mark.slow
class RandomRepairTests(RepairTestCase):
    def test_without_a_mark_nothing_is_lost(self) -> None:
        """S-02 to S-04: term and vote are the last ones then, and behind the snapshot every entry is there."""
        marked = resumed = unmarked = 0
        for seed in range(75):
            log = RandomLog(seed)
            log.damage()
            try:
                start_node(copied(log.disk))
                continue
            except StorageError:
                plan, _ = mend(log.disk, seed)
            self.assertEqual([], damage_of(log.disk), seed)
            start, found, _ = start_node(log.disk)
            if plan.marks:
                marked += 1
                self.assertGreaterEqual(start.hard_state.term, start.last.term)
                continue
            unmarked += 1
            resumed += plan.run is not None and plan.run.resumed
            self.assertEqual((log.entries[log.last].id, log.state), (start.last, start.hard_state), seed)
            behind = {index: each for index, each in log.entries.items() if index > log.snapshot}
            self.assertEqual(behind, {index: each for index, each in found.items() if index > log.snapshot}, seed)
        self.assertGreater(min(marked, resumed, unmarked), 10)
