"""``zconsensus log stat``: what it says of a log, of each segment, and of those that are missing."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.kits.cli import (
    MEMBERSHIP,
    START_MS,
    CliTestCase,
    add_torn_record,
    config,
    flip,
    log_in,
    make_log,
    noop,
    open_log,
    overwrite,
    purge,
    put,
    records,
    save_snapshot,
    segments,
    write,
)
from tests.kits.log_store import result
from zlayer_consensus.raft import LogWrite
from zlayer_consensus.storage.log.record import SECTOR


class SegmentTests(CliTestCase):
    def checks(self, *arguments: object, exit_code: int = 0, kind: str = "segment") -> list[Any]:
        """Returns what is said of the segments' checksums."""
        return [line["crc"] for line in self.of_kind(kind, "stat", self.data, *arguments, exit_code=exit_code)]

    def test_full_says_of_each_segment_whether_it_checks(self) -> None:
        make_log(self.data, 60)
        count = len(segments(self.data))
        self.assertEqual([None] * count, self.checks())
        self.assertEqual(["ok"] * count, self.checks("--full"))
        self.assertEqual(count, self.run_log("stat", self.data, "--full").output.count("CRC OK"))
        self.assertNotIn("CRC", self.run_log("stat", self.data).output)
        path = segments(self.data)[1]
        flip(path, records(path)[2].position + 80)
        self.verdict("stat")
        self.assertEqual(["ok", "bad", *["ok"] * (count - 2)], self.checks("--full", exit_code=5))
        verdict = self.verdict("stat", "--full", exit_code=5)
        self.assertEqual((f"wal/{path.name}", "opens"), (verdict["file"], verdict["opening"]))

    def test_rot_in_the_oldest_entry_hides_nothing_else(self) -> None:
        make_log(self.data, 60)
        path = segments(self.data)[0]
        flip(path, records(path)[0].position + 80)
        for arguments, crc in ((), None), (("--full",), "bad"):
            self.assertEqual(crc, self.checks(*arguments, exit_code=5)[0])
            self.assertEqual(60, self.of_kind("log", "stat", self.data, *arguments, exit_code=5)[0]["entries"])
            self.assertEqual(f"wal/{path.name}", self.verdict("stat", *arguments, exit_code=5)["file"])

    def test_rot_in_what_was_truncated_counts(self) -> None:
        """No entry of the log is in it, so reading the entries does not find it."""
        with log_in(self.data) as log:
            write(log, config(1), noop(2), commit=1)
            write(log, *(put(index) for index in range(3, 6)), commit=1)
            for index in range(3, 60):
                write(log, put(index, 2), after=2 if index == 3 else None, commit=1)
        path = segments(self.data)[0]
        flip(path, records(path)[1].position + 80)
        self.assertEqual("bad", self.checks("--full", exit_code=5)[0])
        self.assertEqual(records(path)[1].position, self.verdict("stat", "--full", exit_code=5)["offset"])
        self.assertEqual(1, len(self.of_kind("totals", "stat", self.data, "--full", exit_code=5)))

    def test_a_torn_tail_is_no_bad_segment(self) -> None:
        make_log(self.data, 60)
        add_torn_record(self.data)
        found = self.checks("--full", exit_code=1)
        self.assertEqual(["ok"] * (len(found) - 1) + ["torn"], found)

    def test_bytes_behind_a_seal_are_bad(self) -> None:
        make_log(self.data, 60)
        path = segments(self.data)[0]
        seal = records(path)[-1]
        overwrite(path, seal.position + seal.size + SECTOR, b"x")
        self.assertEqual("bad", self.checks("--full", exit_code=5)[0])

    def test_a_log_that_cannot_be_opened_is_read_all_the_same(self) -> None:
        make_log(self.data, 120)
        files = segments(self.data)
        overwrite(files[0], 60, b"\xff")
        flip(files[2], records(files[2])[2].position + 80)
        rest = ["ok"] * (len(files) - 3)
        self.assertEqual(["bad", "ok", "bad", *rest], self.checks("--full", exit_code=5, kind="segment_file"))
        found = self.of_kind("segment_file", "stat", self.data, exit_code=5)
        self.assertEqual(
            [(f"wal/{each.name}", None) for each in files], [(each["file"], each["crc"]) for each in found]
        )
        self.assertEqual(1, self.of_kind("identity", "stat", self.data, exit_code=5)[0]["node_id"])

    def test_missing_numbers_are_shown(self) -> None:
        """S-07: a start is refused, and says where; this says which."""
        make_log(self.data, 120)
        self.assertIn("no gap", self.run_log("stat", self.data).output)
        files = segments(self.data)
        self.assertGreater(len(files), 6)
        for number in (1, 3, 4):
            files[number].unlink()
        gaps = self.of_kind("gap", "stat", self.data, exit_code=5)
        self.assertEqual([(2, 2), (4, 5)], [(each["first_seq"], each["last_seq"]) for each in gaps])
        shown = self.run_log("stat", self.data, exit_code=5).output
        self.assertIn("segment 2 is missing", shown)
        self.assertIn("segments 4 to 5 are missing", shown)
        self.assertLess(shown.index(files[2].name), shown.index("segments 4 to 5"))
        self.assertLess(shown.index("segments 4 to 5"), shown.index(files[5].name))

    def test_a_log_that_does_not_continue_the_snapshot(self) -> None:
        """Each is whole by itself, and a start is refused."""
        make_log(self.data, 120)
        save_snapshot(self.data, 100)
        purge(self.data, 90)
        self.assertEqual("clean", self.verdict("stat")["verdict"])
        (self.data / "snap" / "100-1").rename(self.root / "aside")
        for arguments in ((), ("--full",)):
            found = self.verdict("stat", *arguments, exit_code=5)
            self.assertEqual(("rot", "refuses"), (found["verdict"], found["opening"]))


class StatTests(CliTestCase):
    def test_it_says_what_there_is(self) -> None:
        make_log(self.data, 60)
        save_snapshot(self.data, 20)
        lines = {line["kind"]: line for line in self.lines("stat", self.data)}
        self.assertEqual((1, "63" * 16), (lines["identity"]["node_id"], lines["identity"]["cluster_id"]))
        state = lines["hard_state"]
        self.assertEqual((1, 1, 59, "record"), (state["term"], state["vote"], state["commit"], state["from"]))
        last = [each for each in records(segments(self.data)[-1]) if each.entries][-1]
        self.assertEqual(last.position, state["offset"])
        self.assertEqual((1, 60, [[1, 1]]), (lines["log"]["first"], lines["log"]["entries"], lines["log"]["terms"]))
        self.assertEqual(START_MS + 1, lines["log"]["first_time_ms"])
        self.assertEqual(START_MS + 60, lines["log"]["last_time_ms"])
        table = self.of_kind("segment", "stat", self.data)
        self.assertEqual(60, sum(each["entries"] for each in table))
        self.assertEqual([True] * (len(table) - 1) + [False], [each["sealed"] for each in table])
        for each, path in zip(table, segments(self.data), strict=True):
            self.assertEqual(path.stat().st_size, each["allocated"])
            self.assertEqual(max(r.position + r.size for r in records(path)), each["used"])
        self.assertEqual(4 << 20, lines["reserve"]["bytes"])

    def test_a_hard_state_of_a_header_is_found_there(self) -> None:
        """J-02: the newest segment may have no record with one."""
        make_log(self.data, 60)
        count = len(segments(self.data))
        with log_in(self.data) as log:
            while len(segments(self.data)) == count:
                last = records(segments(self.data)[-1])[-1].last
                result(log.write(LogWrite(entries=(put(last + 1),))))
        state = self.of_kind("hard_state", "stat", self.data)[0]
        self.assertEqual(("header", 120), (state["from"], state["offset"]))
        self.assertEqual(f"wal/{segments(self.data)[-1].name}", state["file"])

    def test_totals_count_what_is_in_the_log(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), put(2), put(3), commit=1)
            write(log, put(3, 2), after=2, commit=2)
        [totals] = self.of_kind("totals", "stat", self.data, "--full")
        self.assertEqual((1, 2, 0, 0), tuple(totals[kind] for kind in ("config", "command", "noop", "session")))
        self.assertEqual(sum(len(each.payload) for each in (config(1), put(2), put(3, 2))), totals["payload_bytes"])
        self.assertEqual(2, totals["in_sessions"])
        self.assertEqual((1, 0), (totals["truncations"], totals["resets"]))

    def test_digests_of_the_same_entries_are_equal(self) -> None:
        """However they were written, and whatever follows."""
        make_log(self.data, 60)
        other = self.root / "node-2"
        with log_in(other, 2) as log:
            write(log, *(config(1), noop(2)), *(put(index) for index in range(3, 40)))

        def digest(directory: Path, *arguments: object) -> str:
            [totals] = self.of_kind("totals", "stat", directory, "--full", *arguments)
            self.assertEqual(1, totals["first"])
            return str(totals["sha256"])

        self.assertEqual(digest(self.data, "--to", 39), digest(other))
        self.assertNotEqual(digest(self.data, "--to", 38), digest(other))
        self.run_log("stat", other, "--full", "--to", 41, exit_code=2)
        self.run_log("stat", other, "--to", 4, exit_code=2)

    def test_snapshots_say_whether_they_were_verified(self) -> None:
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        [found] = self.of_kind("snapshot", "stat", self.data)
        self.assertEqual((40, 1, "unverified"), (found["index"], found["term"], found["digest"]))
        self.assertEqual(sorted(MEMBERSHIP.voters), found["membership"]["voters"])
        flip(self.data / "snap" / "40-1" / "0", 100)
        self.assertEqual("unverified", self.of_kind("snapshot", "stat", self.data)[0]["digest"])
        self.assertEqual("bad", self.of_kind("snapshot", "stat", self.data, "--full", exit_code=5)[0]["digest"])

    def test_a_log_that_was_just_begun(self) -> None:
        result(open_log(self.data).close())
        self.verdict("stat", "--full")
        self.verdict("verify")
        [found] = self.of_kind("log", "stat", self.data)
        self.assertEqual((None, 0), (found["first"], found["entries"]))

    def test_text_is_for_people(self) -> None:
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        output = self.run_log("stat", self.data, "--full").output
        for expected in (
            "node 1",
            "term 1, vote 1, commit 59",
            "60 entries, 1 to 60",
            "1=host-1:7001",
            "verdict  clean",
        ):
            self.assertIn(expected, output)
        self.assertIn("verdict  clean", self.run_log("verify", self.data).output)
