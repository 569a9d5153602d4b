"""``zconsensus log stat``: what it says of a log, of each segment, and of those that are missing."""

from __future__ import annotations

from tests.kits.cli import (
    MEMBERSHIP,
    START_MS,
    CliTestCase,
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
)
from tests.kits.log_store import result
from zlayer_consensus.raft import LogWrite


class SegmentTests(CliTestCase):
    def test_rot_in_the_oldest_entry_hides_nothing_else(self) -> None:
        make_log(self.data, 60)
        path = segments(self.data)[0]
        flip(path, records(path)[0].position + 80)
        self.assertEqual(60, self.of_kind("log", "stat", self.data, exit_code=5)[0]["entries"])
        self.assertEqual(f"wal/{path.name}", self.verdict("stat", exit_code=5)["file"])

    def test_a_log_that_cannot_be_opened_is_read_all_the_same(self) -> None:
        make_log(self.data, 120)
        files = segments(self.data)
        overwrite(files[0], 60, b"\xff")
        found = self.of_kind("segment_file", "stat", self.data, exit_code=5)
        self.assertEqual([f"wal/{each.name}" for each in files], [each["file"] for each in found])
        self.assertEqual(["bad"] + ["ok"] * (len(files) - 1), [each["header"] for each in found])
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
        found = self.verdict("stat", exit_code=5)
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

    def test_snapshot_is_shown_from_its_manifest(self) -> None:
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        [found] = self.of_kind("snapshot", "stat", self.data)
        self.assertEqual((40, 1), (found["index"], found["term"]))
        self.assertEqual(sorted(MEMBERSHIP.voters), found["membership"]["voters"])
        flip(self.data / "snap" / "40-1" / "manifest", 40)
        self.assertIn("manifest", self.of_kind("snapshot", "stat", self.data, exit_code=5)[0]["problem"])

    def test_a_log_that_was_just_begun(self) -> None:
        result(open_log(self.data).close())
        self.verdict("stat")
        self.verdict("verify")
        [found] = self.of_kind("log", "stat", self.data)
        self.assertEqual((None, 0), (found["first"], found["entries"]))

    def test_text_is_for_people(self) -> None:
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        output = self.run_log("stat", self.data).output
        for expected in (
            "node 1",
            "term 1, vote 1, commit 59",
            "60 entries, 1 to 60",
            "1=host-1:7001",
            "verdict  clean",
        ):
            self.assertIn(expected, output)
        self.assertIn("verdict  clean", self.run_log("verify", self.data).output)
