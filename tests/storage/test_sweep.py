"""Each byte of a data directory is damaged in turn (S-02, S-16, J-89, J-98).

The node either starts with the same state, or refuses to start and reports the damage. It never starts with less data.
"""

from __future__ import annotations

from itertools import islice

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.sweep import Directory, Sweep, Verifier, flips, kind_of
from zlayer_consensus.errors import ExitCode, StorageCorrupt
from zlayer_consensus.testing import SimulatedFileSystem

SECTOR = 512


class SampleDirectoryTests(SynchronousTestCase):
    """The data directory that the other tests in this module damage."""

    def test_sample_directory_contains_every_kind_of_data(self) -> None:
        """The directory has sealed and open segments, two snapshots, purged entries, and several kinds of entries."""
        directory = Directory()
        files = directory.stopped()
        paths = [path for path, _ in files.files()]
        self.assertGreater(sum(path.endswith(".seg") for path in paths), 2)
        self.assertEqual(2, sum(path.endswith("manifest") for path in paths))
        start = directory.subject.recover(files)
        self.assertGreater(start.log.purged.index, 10)
        self.assertGreater(len(start.log.entries), 10)
        self.assertGreater(len({entry.kind for entry in start.log.entries.values()}), 2)
        self.assertGreater(start.log.hard_state.term, 4)
        self.assertNotEqual(b"", start.log.cluster_id)


@pytest.mark.slow
class SweepTests(SynchronousTestCase):
    """A node is started on each damaged copy of the directory (S-02, S-16, J-89, J-98)."""

    def check(self, sweep: Sweep) -> None:
        """Assert that the sweep damaged every kind of file, and that enough of the damage was refused."""
        self.assertEqual({"identity", "segment", "manifest", "older manifest", "part"}, set(sweep.tried))
        self.assertGreater(sweep.refused["segment"], sweep.tried["segment"] // 5)
        self.assertEqual(sweep.refused["older manifest"], 0)
        for kind in ("identity", "manifest", "part"):
            self.assertEqual(sweep.tried[kind], sweep.refused[kind], kind)
        self.assertGreater(sweep.unread, 16 << 10)

    def test_damaged_byte_after_a_clean_stop_is_detected_or_harmless(self) -> None:
        """Every byte of the small files is damaged, and every 29th of the segments, so that each field is hit.

        ``python -m tests.acceptance.sweep`` damages every byte.
        """
        directory = Directory()
        sweep = Sweep(directory, directory.stopped())
        for number, (path, offset, value) in enumerate(sweep.positions()):
            if not path.endswith(".seg") or number % 29 == 0:
                sweep.flip(path, offset, flips(offset, value, 1 if number % 2 else None))
        self.check(sweep)

    def test_damaged_byte_in_the_last_record_is_not_taken_for_a_torn_write(self) -> None:
        """After a power failure, no empty record follows the last one. Recovery must still not discard it as torn."""
        directory = Directory()
        files = directory.busy()
        sweep = Sweep(directory, files)
        newest = max(path for path, _ in files.files() if path.endswith(".seg"))
        used = len(files.read(newest, 0, 1 << 20).rstrip(b"\0"))
        there = range(used - 10 * SECTOR, used + SECTOR)
        places = [place for place in sweep.positions() if place[0] == newest and place[1] in there]
        for path, offset, value in places:
            sweep.flip(path, offset, flips(offset, value, 1 if offset % 2 else None))
        self.assertGreater(sweep.refused["segment"], 9 * SECTOR)

    def test_zeroed_sector_goes_unnoticed_only_in_the_last_record_after_a_crash(self) -> None:
        """A zeroed sector in the last record looks like a write that never finished. This is a documented limit."""
        directory = Directory()
        files = directory.busy()
        pristine = directory.subject.recover(files.crash("all"))
        lost = []
        for path, size in files.files():
            data = files.read(path, 0, size)
            for at in range(0, size if path.endswith(".seg") else 0, SECTOR):
                if any(data[at : at + SECTOR]):
                    damaged = files.crash("all")
                    damaged.corrupt(path, at, bytes(SECTOR))
                    if self.starts_with_fewer_entries(directory, damaged, pristine.log.last.index):
                        lost.append((path, at))
        newest = max(path for path, _ in files.files() if path.endswith(".seg"))
        data = files.read(newest, 0, 1 << 20)
        end = -(-len(data.rstrip(b"\0")) // SECTOR) * SECTOR
        self.assertEqual([(newest, at) for at in range(lost[0][1], end, SECTOR)], lost)
        self.assertGreater(len(lost), 5)
        # After a clean stop, the loss of the same sectors does not go unnoticed.
        files = directory.stopped()
        for path, at in lost:
            files.corrupt(path, at, bytes(SECTOR))
            self.assertFalse(self.starts_with_fewer_entries(directory, files.crash("all"), pristine.log.last.index))

    def starts_with_fewer_entries(self, directory: Directory, files: SimulatedFileSystem, last: int) -> bool:
        """Return whether the node starts, but with a shorter log."""
        try:
            return directory.subject.recover(files).log.last.index < last
        except StorageCorrupt:
            return False


@pytest.mark.slow
class VerifierTests(SynchronousTestCase):
    """``log verify`` also reads what a start does not: older snapshots and sealed segments (S-02, S-16)."""

    def test_verify_reports_damage_in_every_kind_of_file(self) -> None:
        files = Directory().stopped()
        verifier = Verifier(files)
        self.assertEqual(ExitCode.OK, verifier.verdict_on(files))
        kinds = set()
        for path, offset, value in islice(verifier.positions(), 5, None, 83):
            kinds.add(kind_of(path))
            code = verifier.verdict(path, offset, flips(offset, value, 2))
            self.assertIn(code, (ExitCode.HARMLESS, ExitCode.DATA_DAMAGED), f"{path}, byte {offset}")
        self.assertEqual({"identity", "segment", "manifest", "part"}, kinds)

    def test_verify_reports_nonzero_bytes_after_the_end_of_a_sealed_segment(self) -> None:
        """Space that was never written must contain zeros."""
        files = Directory().stopped()
        path = sorted(path for path, _ in files.files() if path.endswith(".seg"))[0]
        used = len(files.read(path, 0, 1 << 20).rstrip(b"\0"))
        verifier = Verifier(files)
        for offset in (used + SECTOR, files.size(path) - 1):
            self.assertEqual(ExitCode.DATA_DAMAGED, verifier.verdict(path, offset, 1))
