"""The tools, for a node whose log and snapshots are in different directories, or in stores of the user's own."""

from __future__ import annotations

import pytest

from tests.kits.cli import CliTestCase, flip, make_log, purge, save_snapshot, segments
from zlayer_consensus.storage import mark_own_stores


class SeparateDirectoriesTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.snapshots, self.file = self.root / "raft-sm", self.root / "node.backup"
        make_log(self.data)
        save_snapshot(self.snapshots, 35)
        purge(self.data, 30)
        (self.data / "snap").rmdir()

    @pytest.mark.slow
    def test_log_alone_gets_no_verdict_on_the_node_and_no_advice_to_replace_it(self) -> None:
        for command in ("verify", "stat"):
            found = self.verdict(command, exit_code=1)
            self.assertEqual((found["verdict"], found["opening"], found["advice"]), ("incomplete", "unknown", ""))
            self.assertIn("--snapshots", found["rule"])

    @pytest.mark.slow
    def test_both_directories_together_are_clean(self) -> None:
        for command in ("verify", "stat"):
            self.assertEqual(self.verdict(command, "--snapshots", self.snapshots)["verdict"], "clean")

    def test_damage_in_the_log_is_found_without_the_snapshots(self) -> None:
        flip(segments(self.data)[-2], 4096 + 100)
        self.assertEqual(self.verdict("verify", exit_code=5)["verdict"], "rot")

    @pytest.mark.slow
    def test_snapshots_alone_are_refused_with_the_remedy(self) -> None:
        refusal = self.run_log("verify", self.snapshots, exit_code=4).output
        self.assertIn(f"name that one, and add --snapshots {self.snapshots}", refusal)

    def test_directory_without_snapshots_is_refused_as_the_other_one(self) -> None:
        refusal = self.run_log("verify", self.data, "--snapshots", self.root, exit_code=4).output
        self.assertIn("holds no snapshots", refusal)

    @pytest.mark.slow
    def test_backup_needs_both_directories(self) -> None:
        self.assertIn(
            "--snapshots", self.run_program("backup", "--directory", self.data, self.file, exit_code=4).output
        )
        self.assertFalse(self.file.exists())
        saved = self.run_program("backup", "--directory", self.data, "--snapshots", self.snapshots, self.file).stdout
        self.assertRegex(saved, "(?s)whole.*as of entry 60.*a snapshot at entry 35")

    def test_own_snapshot_store_is_named(self) -> None:
        mark_own_stores(str(self.data), {"snapshot": "cloud:Bucket"}, True)
        self.assertIn("cloud:Bucket", self.verdict("verify", exit_code=1)["rule"])
        refusal = self.run_program("backup", "--directory", self.data, self.file, exit_code=4).output
        self.assertIn("cloud:Bucket", refusal)

    def test_own_log_store_is_named_and_its_snapshot_is_not_taken_for_a_backup(self) -> None:
        mark_own_stores(str(self.snapshots), {"log": "cloud:Journal"}, True)
        refusal = self.run_program("backup", "--directory", self.snapshots, self.file, exit_code=4).output
        self.assertIn("cloud:Journal", refusal)
        self.assertIn("cloud:Journal", self.run_log("stat", self.snapshots, exit_code=4).output)

    def test_equal_logs_are_not_taken_for_equal_states(self) -> None:
        self.assertRegex(self.run_log("diff", self.data, self.data).stdout, "Only the logs .* zconsensus status")
