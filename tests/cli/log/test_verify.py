"""Tests for ``zconsensus log verify`` and ``stat`` on damaged directories and on those of running nodes."""

from __future__ import annotations

import contextlib
import functools
import io
import json
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from zope.interface import implementer

from tests.kits.cli import (
    MEMBERSHIP,
    START_MS,
    CliTestCase,
    add_torn_record,
    fingerprint,
    flip,
    log_in,
    make_log,
    open_log,
    overwrite,
    purge,
    put,
    records,
    save_snapshot,
    segments,
    write,
)
from tests.kits.storage.log_store import result
from zlayer_consensus.cli._log._diff import diff
from zlayer_consensus.cli._log._directory import DataDirectory, lock_holder
from zlayer_consensus.cli._log._dump import Selection, dump
from zlayer_consensus.cli._log._payload import Payloads
from zlayer_consensus.cli._log._stat import stat
from zlayer_consensus.cli._log._verdict import judge, refusal
from zlayer_consensus.cli._log._verify import verify
from zlayer_consensus.cli._output import Output
from zlayer_consensus.errors import ExitCode, StorageCorrupt, StorageError, StorageFailed, WrongIdentity
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogId, LogWrite, Membership
from zlayer_consensus.storage import FileLogStore, IFileSystem, InlineExecutor, RealFileSystem
from zlayer_consensus.storage._log.record import SEAL, SECTOR, check_record, encode_record
from zlayer_consensus.storage._log.segment import SEGMENT_HEADER, decode_header
from zlayer_consensus.storage._offline.inspect_log import ReadOnlyFileSystem, scan_records


class VerifyTests(CliTestCase):
    """On a log of 60 entries in several segments, with two snapshots."""

    def setUp(self) -> None:
        super().setUp()
        make_log(self.data, 60)
        save_snapshot(self.data, 20)
        save_snapshot(self.data, 40, chunks=(b"a" * 300, b"b" * 300))
        self.segments = segments(self.data)
        self.newest = self.segments[-1]

    def opens(self) -> bool:
        """Opens a copy as a node would, and says whether that succeeds."""
        copy = self.root / "copy"
        if copy.exists():
            shutil.rmtree(copy)
        shutil.copytree(self.data, copy)
        log = FileLogStore(copy, 1, executor=InlineExecutor(), segment_bytes=16 << 10)
        try:
            result(log.open())
        except StorageError:
            return False
        finally:
            result(log.close())
            shutil.rmtree(copy)
        return True

    def assert_damaged(self, path: Path, exit_code: int = 5, **expected: Any) -> dict[str, Any]:
        """Checks that ``verify`` reports damage in that file, and correctly predicts whether the log opens."""
        found = self.verdict("verify", exit_code=exit_code)
        self.assertEqual(self.opens(), found["opening"] != "refuses")
        self.assertEqual(str(path.relative_to(self.data)), found["file"])
        self.assertEqual({**expected}, {key: found[key] for key in expected})
        self.assertNotEqual("", found["advice"])
        return found

    @pytest.mark.slow
    def test_intact_directory_is_reported_as_clean(self) -> None:
        found = self.verdict("verify")
        self.assertEqual(("clean", "opens", 0), (found["verdict"], found["opening"], found["findings"]))
        checked = {line["file"] for line in self.of_kind("check", "verify", self.data)}
        self.assertLessEqual({f"wal/{path.name}" for path in self.segments}, checked)
        self.assertLessEqual({"snap/20-1", "snap/40-1"}, checked)

    @pytest.mark.slow
    def test_torn_tail_is_reported_where_opening_the_log_truncates_it(self) -> None:
        """The report also names the first entry that is dropped (S-01)."""
        offset = add_torn_record(self.data)
        found = self.verdict("verify", exit_code=1)
        self.assertEqual(("torn", "cuts the torn tail"), (found["verdict"], found["opening"]))
        self.assertEqual((f"wal/{segments(self.data)[-1].name}", offset), (found["file"], found["offset"]))
        self.assertEqual((61, None), (found["first_index"], found["last_index"]))
        self.assertEqual("torn", self.verdict("stat", exit_code=1)["verdict"])
        log = open_log(self.data)
        result(log.close())
        self.assertEqual("clean", self.verdict("verify")["verdict"])
        [aside] = self.of_kind("quarantine", "stat", self.data)
        self.assertIn(f"-at-{offset}-", aside["file"])

    @pytest.mark.slow
    def test_damage_in_the_newest_segment_is_reported_as_corruption(self) -> None:
        """The cases are a flipped bit, a wrong length, a lost record, and a misdirected write (S-02 to S-05)."""
        data = self.newest.read_bytes()
        before, record = records(self.newest)[2:4]
        for offset, damage, first, rule in (
            (80, bytes([data[record.position + 80] ^ 1]), record.first, "checksum"),
            (9, bytes([data[record.position + 9] ^ 1]), before.first, "header"),
            (0, bytes(record.size), before.first, "durable record"),
            (0, data[before.position : record.position], before.first, "offset"),
        ):
            overwrite(self.newest, record.position + offset, damage)
            found = self.assert_damaged(self.newest, offset=record.position, first_index=first, opening="refuses")
            self.assertIn(rule, found["rule"])
            self.newest.write_bytes(data)

    @pytest.mark.slow
    def test_segment_of_the_wrong_size_is_reported_as_corrupt(self) -> None:
        """This includes a file that ends exactly between two records, where no checksum fails."""
        for path in (self.segments[0], self.newest):
            data = path.read_bytes()
            ends = [data[: record.position] for record in records(path)[1:3]]
            for content in (data[:-SECTOR], *ends, data + b"x", data + bytes(SECTOR), data + b"x" * SECTOR):
                path.write_bytes(content)
                self.assert_damaged(path, opening="refuses")
                self.verdict("stat", exit_code=5)
                self.run_log("dump", self.data, exit_code=5)
            path.write_bytes(data)

    @pytest.mark.slow
    def test_seal_with_a_wrong_count_is_reported_as_corrupt(self) -> None:
        """The seal's checksums are valid (J-100)."""
        path = self.segments[1]
        data, (before, seal) = path.read_bytes(), records(path)[-2:]
        salt = decode_header(data[:SEGMENT_HEADER]).salt
        payload = bytearray(check_record(seal, data[seal.position : seal.position + seal.size], salt, before.chain))
        payload[8] += 1
        record, _ = encode_record(SEAL, bytes(payload), 0, seal.first, seal.last, seal.position, salt, before.chain)
        overwrite(path, seal.position, record)
        found = self.assert_damaged(path, offset=seal.position, opening="refuses")
        self.assertIn("counts", found["rule"])

    @pytest.mark.slow
    def test_corruption_in_sealed_segments_is_found_although_the_log_opens(self) -> None:
        """Each damaged segment is named (S-02)."""
        for path in self.segments[:2]:
            flip(path, records(path)[2].position + 80)
        self.assert_damaged(self.segments[0], offset=records(self.segments[0])[2].position, opening="opens")
        found = self.of_kind("finding", "verify", self.data, exit_code=5)
        self.assertEqual([f"wal/{path.name}" for path in self.segments[:2]], [each["file"] for each in found])

    @pytest.mark.slow
    def test_damage_in_a_record_of_truncated_entries_is_found(self) -> None:
        """No entry of the log is in that record, so reading the entries would not find it."""
        shutil.rmtree(self.data)
        with log_in(self.data) as log:
            write(log, put(1), put(2), commit=1)
            write(log, *(put(index) for index in range(3, 6)), commit=1)
            for index in range(3, 60):
                write(log, put(index, 2), after=2 if index == 3 else None, commit=1)
        path = segments(self.data)[0]
        flip(path, records(path)[1].position + 80)
        self.assert_damaged(path, offset=records(path)[1].position, opening="opens")

    @pytest.mark.slow
    def test_data_after_a_seal_is_reported_as_damage(self) -> None:
        path = self.segments[0]
        seal = records(path)[-1]
        overwrite(path, seal.position + seal.size + SECTOR, b"x")
        self.assert_damaged(path, rule="there is data after the seal", opening="opens")

    @pytest.mark.slow
    def test_missing_log_directory_is_reported_as_damage(self) -> None:
        shutil.rmtree(self.data / "wal")
        self.assertEqual("refuses", self.verdict("verify", exit_code=5)["opening"])
        self.assertEqual("refuses", self.verdict("stat", exit_code=5)["opening"])

    @pytest.mark.slow
    def test_damaged_or_missing_identity_file_is_reported(self) -> None:
        path = self.data / "identity"
        data = path.read_bytes()
        flip(path, 30)
        self.assert_damaged(path, opening="refuses")
        path.unlink()
        self.assert_damaged(path, opening="refuses")
        self.assertEqual("bad", self.of_kind("identity", "stat", self.data, exit_code=5)[0]["identity"])
        path.write_bytes(data)
        self.verdict("verify")

    @pytest.mark.slow
    def test_damaged_snapshots_are_reported(self) -> None:
        """Only damage in the newest snapshot prevents a start, because a node does not read the older one (S-16)."""
        for name, part, opening in (("40-1", "manifest", "refuses"), ("40-1", "1", "refuses"), ("20-1", "0", "opens")):
            path = self.data / "snap" / name / part
            flip(path, 40)
            found = self.verdict("verify", exit_code=5)
            self.assertEqual((f"snap/{name}/{part}", opening), (found["file"], found["opening"]))
            self.assertEqual(StorageCorrupt.advice, found["advice"])
            flip(path, 40)
        (self.data / "snap" / "40-1" / "1").unlink()
        self.assertEqual("snap/40-1/1", self.verdict("verify", exit_code=5)["file"])

    @pytest.mark.slow
    def test_snapshot_directory_with_an_invalid_name_is_reported(self) -> None:
        (self.data / "snap" / "4O-1").mkdir()
        self.assertEqual("snap/4O-1", self.verdict("verify", exit_code=5)["file"])

    @pytest.mark.slow
    def test_gap_between_log_and_snapshot_is_reported_as_damage(self) -> None:
        """The log ends before the node's own snapshot, or was purged past the snapshot (S-17, J-81)."""
        save_snapshot(self.data, 70)
        self.assertIn("before the node's own snapshot", self.verdict("verify", exit_code=5)["rule"])
        shutil.rmtree(self.data / "snap")
        (self.data / "snap").mkdir()
        purge(self.data, 30)
        found = self.verdict("verify", exit_code=5)
        self.assertIn("no snapshot", found["rule"])
        self.assertEqual(("wal", 1, 30), (found["file"], found["first_index"], found["last_index"]))
        save_snapshot(self.data, 29)
        found = self.verdict("verify", exit_code=5)
        self.assertIn("begins after", found["rule"])
        self.assertEqual(("wal", 30, 30), (found["file"], found["first_index"], found["last_index"]))
        save_snapshot(self.data, 35)
        self.verdict("verify")

    def test_snapshot_of_another_cluster_is_reported(self) -> None:
        """The snapshot's index fits the log, but its membership has another incarnation for this node's id (S-09)."""
        others = Membership.initial([replace(each, incarnation=b"o" * 16) for each in MEMBERSHIP.members.values()])
        save_snapshot(self.data, 50, membership=others)
        found = self.verdict("verify", exit_code=4)
        self.assertEqual(("snap/50-1", "refuses"), (found["file"], found["opening"]))
        self.assertIn((b"o" * 16).hex(), found["rule"])

    @pytest.mark.slow
    def test_snapshot_without_this_node_is_reported_if_it_contradicts_the_log(self) -> None:
        others = Membership.initial([replace(each, node_id=each.node_id + 10) for each in MEMBERSHIP.members.values()])
        save_snapshot(self.data, 50, membership=others)
        found = self.verdict("verify", exit_code=4)
        self.assertEqual(("snap/50-1", "refuses"), (found["file"], found["opening"]))

    @pytest.mark.slow
    def test_unreadable_file_is_reported_as_a_disk_error_and_not_as_damage(self) -> None:
        with mock.patch("os.access", return_value=False):
            self.run_log("verify", self.data)
        (self.data / "identity").unlink()
        (self.data / "identity").mkdir()
        self.assertEqual("unreadable", self.of_kind("identity", "stat", self.data, exit_code=6)[0]["identity"])
        for command in ("stat", "verify"):
            output = self.run_log(command, self.data, exit_code=6).output
            self.assertIn("Is a directory", output)
            self.assertNotIn("None", output)

    @pytest.mark.slow
    def test_undecodable_configuration_entry_is_reported_as_damage(self) -> None:
        with log_in(self.data) as log:
            write(log, Entry.make(61, 1, EntryKind.CONFIG, b"nonsense", START_MS + 61), commit=60)
        self.assertIn("configuration in entry 61", self.verdict("verify", exit_code=5)["rule"])

    @pytest.mark.slow
    def test_unusual_but_valid_logs_are_reported_as_clean(self) -> None:
        """The logs have truncations across segments, resets, purges, and a crash just before a segment is sealed."""
        with log_in(self.data) as log:
            for index in range(61, 110):
                write(log, put(index), commit=60)
            write(log, put(62, 2), after=61, commit=60)
            for index in range(63, 110):
                write(log, put(index, 2), commit=60)
        self.verdict("verify")
        before, newest = segments(self.data)[-2:]
        seal = records(before)[-1]
        overwrite(before, seal.position, bytes(seal.size))
        overwrite(newest, SEGMENT_HEADER, bytes(len(newest.read_bytes()) - SEGMENT_HEADER))
        self.verdict("verify")
        self.assertTrue(self.opens())
        purge(self.data, 30)
        self.verdict("verify")
        with log_in(self.data) as log:
            result(log.write(LogWrite(reset=LogId(3, 500), hard_state=HardState(3, 0, 500))))
            for index in range(501, 560):
                write(log, put(index, 3), commit=index - 1)
        save_snapshot(self.data, 500, term=3)
        self.verdict("verify")

    @pytest.mark.slow
    def test_verify_predicts_whether_a_damaged_log_can_be_opened(self) -> None:
        """The test zeroes each sector of the newest segment in turn, and flips bytes throughout it."""
        data = self.newest.read_bytes()
        end = max(each.position + each.size for each in records(self.newest))
        spots = [(at, bytes(SECTOR)) for at in range(0, end, SECTOR)]
        spots += [(at, bytes([data[at] ^ 0x40])) for at in range(0, end, 977)]
        for offset, damage in spots:
            overwrite(self.newest, offset, damage)
            directory = DataDirectory(str(self.data), sleep=lambda _seconds: None)
            _, _, found = judge(directory)
            self.assertEqual(self.opens(), found.opening != "refuses", (offset, found))
            self.newest.write_bytes(data)

    def test_read_error_is_reported_as_a_disk_failure(self) -> None:
        @implementer(IFileSystem)
        class Failing(ReadOnlyFileSystem):
            def read(self, path: str, offset: int, size: int) -> bytes:
                raise StorageFailed("read", path, "Input/output error")

        directory = DataDirectory(str(self.data), files=Failing(RealFileSystem()), sleep=lambda _seconds: None)
        self.assertEqual(ExitCode.DISK_FAILED, judge(directory)[2].exit_code)


class RunningTests(CliTestCase):
    """Tests on a log store that is open in the test's own process."""

    def setUp(self) -> None:
        super().setUp()
        make_log(self.data, 40)
        self.log = open_log(self.data)
        self.addCleanup(lambda: result(self.log.close()))

    def test_running_node_is_detected_by_its_lock(self) -> None:
        lock = str(self.data / "LOCK")
        if lock_holder(lock) is None:
            self.skipTest("the system does not list its locks")
        self.assertEqual(lock_holder(lock), os.getpid())
        self.assertTrue(self.of_kind("identity", "stat", self.data)[0]["running"])
        result(self.log.close())
        self.assertFalse(lock_holder(lock))
        self.assertFalse(self.of_kind("identity", "stat", self.data)[0]["running"])
        self.assertIsNone(lock_holder(lock, str(self.root / "no-list")))
        self.assertFalse(lock_holder(str(self.root / "no-lock")))

    @pytest.mark.slow
    def test_commands_see_new_entries_while_the_log_grows(self) -> None:
        for index in range(41, 60):
            write(self.log, put(index), commit=index - 1)
            entries = self.of_kind("entry", "dump", self.data, "--last", 1)
            self.assertEqual([index], [each["index"] for each in entries])
        self.verdict("verify")
        self.verdict("stat")
        result(self.log.purge(LogId(1, 30)))
        save_snapshot(self.data, 35)
        self.verdict("verify")

    @pytest.mark.slow
    def test_examining_a_directory_does_not_prevent_a_node_from_starting(self) -> None:
        """The commands never take the directory's lock (S-20)."""
        result(self.log.close())
        directory = DataDirectory(str(self.data))
        directory.examine()
        again = open_log(self.data)
        directory.examine()
        result(again.close())

    def torn(self, heals_after: int) -> tuple[DataDirectory, list[float]]:
        """Returns the directory as it is seen in the middle of a write that completes after ``heals_after`` retries."""
        write(self.log, put(41, value=b"v" * 3000), commit=40)
        path = str(segments(self.data)[-1])
        record = records(Path(path))[-1]
        slept: list[float] = []

        @implementer(IFileSystem)
        class Halfway(ReadOnlyFileSystem):
            def read(self, read: str, offset: int, size: int) -> bytes:
                found = bytearray(super().read(read, offset, size))
                if read == path and len(slept) < heals_after:
                    for at in range(record.position + SECTOR, record.position + 2 * SECTOR):
                        if 0 <= at - offset < len(found):
                            found[at - offset] = 0
                return bytes(found)

        return DataDirectory(str(self.data), files=Halfway(RealFileSystem()), sleep=slept.append), slept

    @pytest.mark.slow
    def test_write_in_progress_is_not_reported_as_damage(self) -> None:
        for heals_after in (1, 5):
            directory, slept = self.torn(heals_after)
            if directory.running is None:
                self.skipTest("the system does not list its locks")
            _, found, verdict = judge(directory)
            assert found is not None
            self.assertEqual(("clean", 41), (verdict.verdict, found.index.last.index))
            self.assertEqual(heals_after, len(slept))
            slept.clear()
            self.assertEqual([], self.problems(directory))
            write(self.log, after=40, commit=40)

    @pytest.mark.slow
    def test_record_that_stays_incomplete_is_reported_as_a_torn_write(self) -> None:
        directory, slept = self.torn(1000)
        _, _, verdict = judge(directory)
        self.assertEqual("torn", verdict.verdict)
        self.assertLess(sum(slept), 3)
        self.assertEqual(1, len(self.problems(directory)))

    def output_of(self, command: Callable[[Output], ExitCode]) -> list[dict[str, Any]]:
        """Runs a command's function, which must find nothing wrong, and returns its objects."""
        shown = io.StringIO()
        with contextlib.redirect_stdout(shown), contextlib.redirect_stderr(io.StringIO()):
            self.assertEqual(ExitCode.OK, command(Output(True, False)))
        return [json.loads(line) for line in shown.getvalue().splitlines()]

    def purging(self, after: int) -> DataDirectory:
        """Returns the directory of a node that purges a segment after ``after`` reads of it."""
        log = self.log
        oldest = str(segments(self.data)[0])
        reads: list[int] = []

        @implementer(IFileSystem)
        class Purging(RealFileSystem):
            def read(self, path: str, offset: int, size: int) -> bytes:
                if path == oldest:
                    reads.append(offset)
                    if len(reads) == after + 1:
                        result(log.purge(LogId(1, 30)))
                return super().read(path, offset, size)

        return DataDirectory(str(self.data), files=Purging(), sleep=lambda _seconds: None)

    @pytest.mark.slow
    def test_segment_purged_while_it_is_read_is_not_reported_as_damage(self) -> None:
        other = DataDirectory(str(self.data))
        commands: list[Callable[[DataDirectory, Output], ExitCode]] = [
            lambda directory, out: dump(directory, out, Payloads("none", None), Selection()),
            stat,
            verify,
            lambda directory, out: diff(directory, other, out, Payloads(None, None)),
        ]
        for command in commands:
            purged = 0
            for after in range(8):
                result(self.log.close())
                shutil.rmtree(self.data)
                make_log(self.data, 40)
                save_snapshot(self.data, 35)
                self.log = open_log(self.data)
                directory = self.purging(after)
                oldest = segments(self.data)[0]
                self.assertNotEqual([], self.output_of(functools.partial(command, directory)))
                purged += not oldest.exists()
            self.assertGreater(purged, 0)

    def test_snapshot_taken_after_the_log_was_read_is_not_reported_as_damage(self) -> None:
        """The log and the snapshot are read at different times, so the log can briefly seem to end too early (S-17)."""
        save_snapshot(self.data, 50)

        def later(_seconds: float) -> None:
            if result(self.log.read(40, 99, 1 << 20))[-1].index == 40:
                write(self.log, *(put(index) for index in range(41, 61)), commit=40)

        directory = DataDirectory(str(self.data), sleep=later)
        self.assertEqual("clean", self.output_of(lambda out: verify(directory, out))[-1]["verdict"])

    def problems(self, directory: DataDirectory) -> list[str]:
        """Scans the newest segment as ``dump`` does."""
        path = segments(self.data)[-1]
        header = decode_header(path.read_bytes()[:SEGMENT_HEADER])
        found = scan_records(directory.files, str(path), header, again=directory.should_reread)
        return [each.problem for each in found if each.problem]


class ReadOnlyTests(CliTestCase):
    def test_read_only_file_system_refuses_every_write(self) -> None:
        make_log(self.data, 5)
        before = fingerprint(self.root)
        files = ReadOnlyFileSystem(RealFileSystem())
        path = str(self.data / "identity")
        attempts: list[Callable[[], object]] = [
            lambda: files.mkdir(f"{path}.d"),
            lambda: files.create(f"{path}.new"),
            lambda: files.open(path),
            lambda: files.rename(path, f"{path}.old"),
            lambda: files.remove(path),
            lambda: files.sync_dir(str(self.data)),
            lambda: files.lock(str(self.data / "LOCK")),
        ]
        for attempt in attempts:
            self.assertRaises(StorageFailed, attempt)
        self.assertEqual(before, fingerprint(self.root))

    def test_storage_errors_map_to_verdicts_and_exit_codes(self) -> None:
        directory = DataDirectory(str(self.root))
        for error, verdict, code in (
            (StorageCorrupt("p", 5, "why", 1, 2), "rot", ExitCode.DATA_DAMAGED),
            (WrongIdentity("p", "node", "1", "2"), "rot", ExitCode.DATA_DIRECTORY),
            (WrongIdentity("p", "format version", "1", "2"), "unreadable", ExitCode.DATA_DIRECTORY),
            (StorageFailed("read", "p", "denied"), "unreadable", ExitCode.DISK_FAILED),
        ):
            found = refusal(directory, error)
            self.assertEqual((verdict, "refuses", code), (found.verdict, found.opening, found.exit_code))
