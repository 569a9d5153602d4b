"""What the backup of a stopped node's data directory keeps, and what it leaves out."""

from __future__ import annotations

import random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.disasters import back_up_directory, verified
from tests.kits.storage.backups import CLUSTER, Directory
from tests.kits.storage.crashes import power_failures
from tests.kits.storage.log_store import DIRECTORY, content, entries, entry, log_on, records, segments
from zlayer_consensus.errors import NoLog, StorageCorrupt, StorageFailed, WrongIdentity
from zlayer_consensus.raft import NO_LOG, Entry, HardState, LogId, LogWrite
from zlayer_consensus.storage._log.record import MARK, SEAL, SECTOR, Batch
from zlayer_consensus.storage._offline.backup import UNKNOWN_CLUSTER, BackupDamage, BackupFile, DirectorySummary
from zlayer_consensus.storage._offline.directory_backup import DirectoryBackup, _KeptLog
from zlayer_consensus.testing import SimulatedFileSystem


def summary_of(backup: BackupFile) -> DirectorySummary:
    assert backup.header.directory is not None
    return backup.header.directory


def commands_of(backup: BackupFile) -> list[Entry]:
    """Return the entries of a backup, without the first configuration."""
    return [each for each in backup.entries() if each.index > 1]


class KeptLogTests(SynchronousTestCase):
    def test_batch_has_the_same_effect_as_its_entries_one_by_one(self) -> None:
        for seed in range(500):
            draw = random.Random(seed)
            snapshot = LogId(draw.randint(1, 3), draw.randint(1, 12))
            whole = _KeptLog(snapshot)
            single = _KeptLog(snapshot)
            for _ in range(4):
                first = draw.randint(1, 14)
                terms = sorted(draw.choices((1, 2, 3, 4), k=draw.randint(1, 12)))
                runs = tuple((first + terms.index(term), term) for term in sorted(set(terms)))

                whole.apply(Batch(first, first + len(terms) - 1, runs, ()))
                for index, term in enumerate(terms, first):
                    single.apply(Batch(index, index, ((index, term),), ()))
                self.assertEqual(vars(whole), vars(single), f"seed {seed}")


class IntactDirectoryTests(SynchronousTestCase):
    def test_backup_without_a_snapshot_has_the_whole_log(self) -> None:
        backup = Directory(2, (1, 60), (3, 70), commit=65).backup()
        self.assertEqual(commands_of(backup), [*entries(2, 60), *entries(61, 70, 3)])
        self.assertEqual((backup.header.manifest, backup.header.snapshot.last), (None, NO_LOG))
        self.assertEqual((backup.header.cluster_id, backup.header.stale_of), (CLUSTER, 2))
        self.assertEqual((backup.commit_index, backup.end.last, backup.end.elapsed_ms), (65, LogId(3, 70), 70))
        self.assertEqual((summary_of(backup).damage, summary_of(backup).term), ((), 3))

    def test_backup_has_the_newest_snapshot_and_the_entries_after_it(self) -> None:
        directory = Directory(1, (1, 90), commit=20)
        for index in (40, 60):
            directory.save_snapshot(LogId(1, index))
        directory.purge(LogId(1, 40))
        backup = directory.backup()
        self.assertEqual((backup.header.snapshot.last, backup.commit_index), (LogId(1, 60), 60))
        self.assertEqual((commands_of(backup), summary_of(backup).damage), (list(entries(61, 90)), ()))

    def test_backup_omits_truncated_entries(self) -> None:
        directory = Directory(1, (1, 60), commit=10)
        directory.append(21, 30, 2)
        directory.write(LogWrite(truncate_after=25))
        self.assertEqual(commands_of(directory.backup()), [*entries(2, 20), *entries(21, 25, 2)])

    def test_entries_truncated_and_appended_again_are_backed_up_once(self) -> None:
        """As in figure 8 of the Raft paper, entries are overwritten and then restored by a later leader."""
        directory = Directory(1, (1, 10), (2, 15), commit=10)
        directory.append(11, 12, 3)
        directory.write(LogWrite(truncate_after=10, entries=entries(11, 13, 2), hard_state=HardState(4, 0, 10)))
        self.assertEqual(commands_of(directory.backup()), [*entries(2, 10), *entries(11, 13, 2)])

    def test_backup_omits_log_superseded_by_a_received_snapshot(self) -> None:
        """The node crashed after it saved the leader's snapshot, but before it discarded its own log."""
        for last in (20, 30, 40):
            directory = Directory(1, (1, 10), (3, last), commit=10)
            directory.save_snapshot(LogId(2, 30), received=True)
            backup = directory.backup()
            self.assertEqual((backup.end.last, backup.commit_index), (LogId(2, 30), 30))
            self.assertEqual((summary_of(backup).damage, summary_of(backup).found_index), ((), 30))

    def test_backup_after_a_power_failure_has_the_log_that_the_node_would_recover(self) -> None:
        """An unfinished record or seal is not damage."""
        directory = Directory(1, (1, 18), commit=10)
        large = tuple(entry(index, 2, b"x" * 900) for index in range(15, 22))
        writes = (
            LogWrite(truncate_after=14, entries=large[:3], hard_state=HardState(2, 0, 16)),
            LogWrite(entries=large[3:]),
        )
        for when, disk in power_failures(directory.disk, lambda: directory.write(*writes)):
            backup = verified(back_up_directory(disk, DIRECTORY))
            with log_on(disk.crash(process_only=True)) as (log, start):
                self.assertEqual(list(backup.entries()), content(log, start), when)
            self.assertEqual((backup.commit_index, summary_of(backup).damage), (start.hard_state.commit, ()), when)

    def test_directory_without_entries_is_refused(self) -> None:
        disk = SimulatedFileSystem()
        self.assertRaises(NoLog, back_up_directory, disk, DIRECTORY)
        with log_on(disk):
            pass
        self.assertRaises(NoLog, back_up_directory, disk, DIRECTORY)

    def test_snapshot_of_another_cluster_is_refused(self) -> None:
        directory = Directory(2, (1, 10))
        directory.save_snapshot(LogId(1, 5))
        disk = directory.disk
        disk.rename(f"{DIRECTORY}/wal", f"{DIRECTORY}/old")
        disk.remove(f"{DIRECTORY}/identity")
        with log_on(disk, node_id=2, random_bytes=random.Random("another").randbytes):
            pass
        self.assertRaises(WrongIdentity, directory.backup)

    def test_damage_to_any_byte_of_the_backup_is_detected(self) -> None:
        data = back_up_directory(Directory(1, (1, 3), commit=2).disk, DIRECTORY)
        for at in range(len(data)):
            self.assertRaises(BackupDamage, verified, data[:at] + bytes([data[at] ^ 0x20]) + data[at + 1 :])
            self.assertRaises(BackupDamage, verified, data[:at])


class DamagedDirectoryTests(SynchronousTestCase):
    def test_backed_up_log_ends_before_the_first_damaged_record(self) -> None:
        for header in (False, True):
            directory = Directory(1, (1, 90), commit=80)
            directory.damage(41, header=header)
            backup = directory.backup()
            summary = summary_of(backup)
            self.assertEqual((commands_of(backup), backup.commit_index), (list(entries(2, 40)), 40))
            self.assertEqual((summary.found_index, summary.found_commit_index, len(summary.damage)), (90, 80, 1))

    def test_backup_loses_no_entries_if_the_snapshot_covers_the_damaged_record(self) -> None:
        """The entries after the snapshot are kept even if the damaged record is the snapshot's last entry."""
        for index in (2, 30, 49, 50):
            directory = Directory(1, (1, 50), (2, 90), commit=85)
            directory.save_snapshot(LogId(1, 50))
            directory.damage(index, header=True)
            backup = directory.backup()
            self.assertEqual((commands_of(backup), backup.commit_index), (list(entries(51, 90, 2)), 85))
            self.assertEqual(len(summary_of(backup).damage), 1)

    def test_replaced_entries_are_not_restored_when_their_replacement_is_damaged(self) -> None:
        """Entries 21 to 40 were overwritten, so they must not fill the gap that a damaged record leaves.

        The exception is a damaged header of the first new record, which hides that entry 21 was overwritten.
        """
        for index, header, last in ((21, False, 20), (21, True, 21), (23, True, 22), (35, True, 20)):
            directory = Directory(1, (1, 40), commit=10)
            directory.append(21, 25, 2)
            directory.damage(index, header=header)
            self.assertEqual(directory.backup().end.last.index, last)

    def test_backup_ignores_commit_index_recorded_after_a_damaged_record(self) -> None:
        """The damaged record has replaced entry 21, and the later commit index is about its replacement."""
        directory = Directory(1, (1, 40), commit=10)
        directory.append(21, 25, 2, commit=25)
        directory.damage(21, header=True)
        backup = directory.backup()
        self.assertEqual((backup.end.last, backup.commit_index), (LogId(1, 21), 10))

    def test_backup_loses_no_entries_if_the_damaged_record_contains_none(self) -> None:
        intact = Directory(1, (1, 10), (2, 60), commit=60)
        intact.append(61, 70, 2, commit=70)
        located = [(path, each) for path in segments(intact.disk) for each in records(intact.disk, path)]
        empty = [(path, each) for path, each in located if each.type == SEAL or (each.type == MARK and each.last > 10)]
        self.assertEqual({each.type for _, each in empty}, {SEAL, MARK})
        for path, record in empty[:-1]:  # the last one looks like an unfinished write
            disk = intact.disk.crash("all")
            disk.corrupt(path, record.position + 10, b"\xee")
            backup = verified(back_up_directory(disk, DIRECTORY))
            self.assertEqual((backup.end.last, backup.commit_index), (LogId(2, 70), 70))
            self.assertTrue(summary_of(backup).damage)

    def test_backed_up_log_ends_before_a_missing_or_unreadable_segment(self) -> None:
        intact = Directory(1, (1, 90), commit=90)
        for path in segments(intact.disk)[1:]:
            last = records(intact.disk, path)[0].first - 1
            missing, unreadable = intact.disk.crash("all"), intact.disk.crash("all")
            missing.remove(path)
            unreadable.corrupt(path, 20, b"\xee")
            for disk in (missing, unreadable):
                backup = verified(back_up_directory(disk, DIRECTORY))
                self.assertEqual(commands_of(backup), list(entries(2, last)))
                self.assertTrue(summary_of(backup).damage)

    def test_backed_up_log_ends_where_a_segment_file_is_cut_off(self) -> None:
        directory = Directory(1, (1, 60))
        path = segments(directory.disk)[1]
        record = records(directory.disk, path)[5]
        directory.disk.truncate(path, record.position + 100)
        backup = directory.backup()
        self.assertEqual((backup.end.last.index, summary_of(backup).found_index), (record.first - 1, 60))

    def test_older_snapshot_is_used_if_the_newest_is_damaged(self) -> None:
        for file, purged, last in (("0", 30, 90), ("manifest", 30, 90), ("0", 80, 30)):
            directory = Directory(1, (1, 90), commit=85)
            for index in (30, 80):
                directory.save_snapshot(LogId(1, index))
            directory.purge(LogId(1, purged))
            directory.disk.corrupt(f"{DIRECTORY}/snap/80-1/{file}", 9, b"\xee")
            backup = directory.backup()
            self.assertEqual((backup.header.snapshot.last.index, commands_of(backup)), (30, list(entries(31, last))))
            self.assertIn(f"snap/80-1/{file}", summary_of(backup).damage[0])
            self.assertEqual(summary_of(backup).found_index, 90)

    def test_snapshot_is_backed_up_even_if_the_whole_log_is_lost(self) -> None:
        directory = Directory(1, (1, 40))
        directory.save_snapshot(LogId(1, 30))
        for path in segments(directory.disk):
            directory.disk.remove(path)
        backup = directory.backup()
        self.assertEqual(backup.end.last, LogId(1, 30))
        self.assertIn("all segments of the log are missing", summary_of(backup).damage[0])

    def test_snapshot_is_backed_up_even_if_log_and_identity_file_are_lost(self) -> None:
        directory = Directory(1, (1, 40))
        directory.save_snapshot(LogId(1, 30))
        for path in segments(directory.disk):
            directory.disk.remove(path)
        damaged, missing = directory.disk.crash("all"), directory.disk.crash("all")
        damaged.corrupt(f"{DIRECTORY}/identity", 30, b"\xee")
        missing.remove(f"{DIRECTORY}/identity")
        for disk in (damaged, missing):
            backup = verified(back_up_directory(disk, DIRECTORY))
            self.assertEqual((backup.end.last, backup.header.cluster_id), (LogId(1, 30), UNKNOWN_CLUSTER))
            self.assertTrue(summary_of(backup).damage)

    def test_directory_with_nothing_intact_is_reported_as_damaged_and_not_as_empty(self) -> None:
        directory = Directory(1, (1, 20))
        for path in (f"{DIRECTORY}/identity", *segments(directory.disk)):
            directory.disk.corrupt(path, 30, b"\xee")
        self.assertRaises(StorageCorrupt, directory.backup)

    def test_segment_headers_identify_the_node_if_the_identity_file_is_damaged(self) -> None:
        """Segment headers also give the cluster id, except in the first segment, which predates the cluster."""
        for last, cluster in ((60, CLUSTER), (5, UNKNOWN_CLUSTER)):
            directory = Directory(3, (1, last))
            directory.disk.corrupt(f"{DIRECTORY}/identity", 30, b"\xee")
            backup = directory.backup()
            self.assertEqual((backup.header.cluster_id, backup.header.stale_of), (cluster, 3))
            self.assertEqual(commands_of(backup), list(entries(2, last)))
            self.assertIn("identity", summary_of(backup).damage[0])

    def test_segment_of_another_node_is_not_read(self) -> None:
        directory, other = Directory(1, (1, 30)), Directory(2, (2, 30))
        path = segments(directory.disk)[-1]
        last = records(directory.disk, path)[0].first - 1
        directory.disk.corrupt(path, 0, other.disk.read(path, 0, other.disk.size(path)))
        backup = directory.backup()
        self.assertEqual(commands_of(backup), list(entries(2, last)))
        self.assertTrue(summary_of(backup).damage)

    def test_directory_without_a_snapshot_or_an_intact_first_entry_is_refused(self) -> None:
        directory = Directory(1, (1, 20))
        directory.damage(1)
        self.assertIn("nor the start of the log", str(self.assertRaises(StorageCorrupt, directory.backup)))

    def test_damage_between_scanning_and_copying_fails_the_backup(self) -> None:
        directory = Directory(1, (1, 20))
        backup = DirectoryBackup(directory.disk, DIRECTORY)
        directory.damage(10)
        self.assertRaises(StorageFailed, list, backup.contents(""))

    @pytest.mark.slow
    def test_backup_after_any_lost_sector_has_a_valid_log_and_commit_index(self) -> None:
        """The log is a prefix of one that the node once had, and no entry is wrongly marked as committed."""
        directory = Directory(1, (1, 20), commit=8)
        directory.append(12, 25, 2, commit=14)
        directory.append(17, 30, 4, commit=28)
        directory.save_snapshot(LogId(1, 5))
        first = list(entries(6, 20))
        second = [*first[:6], *entries(12, 25, 2)]
        final = [*second[:11], *entries(17, 30, 4)]
        for path in segments(directory.disk):
            for offset in range(0, directory.disk.size(path), SECTOR):
                disk = directory.disk.crash("all")
                disk.corrupt(path, offset, bytes(SECTOR))
                backup = verified(back_up_directory(disk, DIRECTORY))
                kept, committed = commands_of(backup), backup.commit_index - 5
                self.assertIn(kept, [log[: len(kept)] for log in (first, second, final)])
                self.assertEqual(kept[:committed], final[:committed])
                self.assertTrue(kept == final or summary_of(backup).damage, (path, offset))
