"""Tests for ``zconsensus log stat``, which summarizes a log and its segments."""

from __future__ import annotations

import pytest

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
from tests.kits.storage.log_store import result
from zlayer_consensus.raft import LogWrite


class SegmentTests(CliTestCase):
    @pytest.mark.slow
    def test_log_is_summarized_despite_a_corrupt_first_entry(self) -> None:
        make_log(self.data, 60)
        path = segments(self.data)[0]
        flip(path, records(path)[0].position + 80)
        self.assertEqual(60, self.of_kind("log", "stat", self.data, exit_code=5)[0]["entries"])
        self.assertEqual(f"wal/{path.name}", self.verdict("stat", exit_code=5)["file"])

    @pytest.mark.slow
    def test_segments_are_listed_even_if_the_log_cannot_be_opened(self) -> None:
        make_log(self.data, 120)
        files = segments(self.data)
        overwrite(files[0], 60, b"\xff")
        found = self.of_kind("segment_file", "stat", self.data, exit_code=5)
        self.assertEqual([f"wal/{each.name}" for each in files], [each["file"] for each in found])
        self.assertEqual(["bad"] + ["ok"] * (len(files) - 1), [each["header"] for each in found])
        self.assertEqual(1, self.of_kind("identity", "stat", self.data, exit_code=5)[0]["node_id"])

    @pytest.mark.slow
    def test_each_gap_in_the_segment_numbers_is_shown(self) -> None:
        """A node refuses to start with a gap, and ``stat`` shows all the missing segments (S-07)."""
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

    @pytest.mark.slow
    def test_purged_log_without_its_snapshot_is_reported_as_damaged(self) -> None:
        """The log itself is intact, but a node would refuse to start."""
        make_log(self.data, 120)
        save_snapshot(self.data, 100)
        purge(self.data, 90)
        self.assertEqual("clean", self.verdict("stat")["verdict"])
        (self.data / "snap" / "100-1").rename(self.root / "aside")
        found = self.verdict("stat", exit_code=5)
        self.assertEqual(("rot", "refuses"), (found["verdict"], found["opening"]))


class StatTests(CliTestCase):
    @pytest.mark.slow
    def test_stat_shows_identity_hard_state_entries_and_segments(self) -> None:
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

    def test_hard_state_is_read_from_the_segment_header_if_no_record_has_it(self) -> None:
        """A new segment may not yet contain a record with a hard state (J-02)."""
        make_log(self.data, 60)
        count = len(segments(self.data))
        with log_in(self.data) as log:
            while len(segments(self.data)) == count:
                last = records(segments(self.data)[-1])[-1].last
                result(log.write(LogWrite(entries=(put(last + 1),))))
        state = self.of_kind("hard_state", "stat", self.data)[0]
        self.assertEqual(("header", 120), (state["from"], state["offset"]))
        self.assertEqual(f"wal/{segments(self.data)[-1].name}", state["file"])

    @pytest.mark.slow
    def test_stat_shows_snapshot_details_from_the_manifest(self) -> None:
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        [found] = self.of_kind("snapshot", "stat", self.data)
        self.assertEqual((40, 1), (found["index"], found["term"]))
        self.assertEqual(sorted(MEMBERSHIP.voters), found["membership"]["voters"])
        flip(self.data / "snap" / "40-1" / "manifest", 40)
        self.assertIn("manifest", self.of_kind("snapshot", "stat", self.data, exit_code=5)[0]["problem"])

    def test_new_empty_log_is_clean_and_has_no_entries(self) -> None:
        result(open_log(self.data).close())
        self.verdict("stat")
        self.verdict("verify")
        [found] = self.of_kind("log", "stat", self.data)
        self.assertEqual((None, 0), (found["first"], found["entries"]))

    def test_text_output_summarizes_the_log_and_gives_a_verdict(self) -> None:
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
