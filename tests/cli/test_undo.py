"""``backup --directory --from`` and ``restore --before``: whatever entry a replay reaches can be undone."""

from __future__ import annotations

import os
import re

import pytest

import zlayer_consensus as zc
from tests.kits.applications import library
from tests.kits.cli import fingerprint, flip
from tests.kits.simulated_nodes.real_files import LibraryTestCase, release

APPLICATION = ("--application", release("good"))


class UndoTests(LibraryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(max_in_snapshot_log_to_keep=10, snapshot_policy="never", snapshot_logs_since_last=120)
        self.file = self.root / "log.backup"

    def back_up(self, first: int, exit_code: int = 0) -> str:
        self.file.unlink(missing_ok=True)
        arguments = ("--directory", self.data, "--from", first, self.file)
        return self.run_program("backup", *arguments, exit_code=exit_code).output

    def check_restore_before(self, index: int) -> None:
        """Check that a restored node has the state that a replay shows before the entry."""
        self.back_up(index)
        out = self.root / f"before-{index}"
        self.run_program("restore", self.file, "--before", index, "--out", out, "--member=1=a:1", "--yes", *APPLICATION)
        self.assertEqual(zc.replay(library.good, out / "node-1"), zc.replay(library.good, self.data, before=index))

    def test_write_in_the_newest_snapshot_of_a_stopped_node_can_be_undone(self) -> None:
        self.lend()
        wrong = self.lend()
        self.snapshot()
        self.cluster.stop(1)

        self.check_restore_before(wrong)
        self.assertEqual(list(zc.replay(library.good, self.root / f"before-{wrong}" / "node-1").loans), ["book-1"])

    @pytest.mark.slow
    def test_backup_of_a_running_node_reaches_exactly_as_far_as_a_replay(self) -> None:
        snapshots = []
        for _ in range(3):
            self.lend(120)
            snapshots.append(self.snapshot())
        last = self.lend(2)
        notes = self.run_log("replay", self.data, *APPLICATION).stderr
        [earliest] = map(int, re.findall(r"can go back to entry (\d+)", notes))
        self.assertEqual(earliest, snapshots[1] + 1)

        before = fingerprint(self.data)
        for index in earliest, snapshots[2], snapshots[2] + 1, last:
            self.check_restore_before(index)
        self.assertEqual(fingerprint(self.data), before)

        self.assertIn(f"a replay can reach is {earliest}", self.back_up(earliest - 1, exit_code=2))
        self.assertIn(f"it ends with entry {last}", self.back_up(last + 2, exit_code=2))
        self.assertEqual([name for name in os.listdir(self.root) if "backup" in name], [])

    def test_damaged_snapshot_fails_the_backup(self) -> None:
        self.lend()
        index = self.snapshot()
        self.lend()
        [part] = (self.data / "snap").glob("*/0")
        flip(part, 20)
        self.back_up(index + 1, exit_code=5)
        self.assertFalse(self.file.exists())

    def test_option_needs_a_directory(self) -> None:
        self.assertIn("--from needs --directory", self.run_program("backup", "--from=1", self.file, exit_code=2).stderr)
