"""``zconsensus log`` and what may lie in a directory: names that act on a terminal, files that are none."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.kits.cli import CliTestCase, make_log, save_snapshot, segments

EVIL = "\x1b[2Jgone\nverdict  clean\x9b"


class NamesTests(CliTestCase):
    def test_a_name_cannot_move_the_cursor(self) -> None:
        """A-34: who can write to the directory must not act on the terminal of who looks."""
        make_log(self.data, 5)
        save_snapshot(self.data, 4)
        (self.data / "quarantine").mkdir()
        for name in (f"quarantine/{EVIL}", f"snap/{EVIL}.tmp"):
            (self.data / name).write_bytes(b"x")
        shown = self.run_log("stat", self.data, "--color", "never").output
        self.assertNotIn("\x1b", shown)
        self.assertEqual(2, shown.count(r"\x1b[2Jgone\nverdict  clean\x9b"), shown)
        files = [line["file"] for line in self.of_kind("quarantine", "stat", self.data)]
        self.assertEqual([f"quarantine/{EVIL}"], files)
        (self.data / "snap" / EVIL).mkdir()
        for command in (("stat",), ("verify",)):
            found = self.run_log(*command, self.data, "--color", "never", exit_code=5)
            self.assertNotIn("\x1b", found.output, command)
            self.assertIn(r"snap/\x1b[2Jgone\n", found.output, command)

    def test_neither_can_one_in_an_error(self) -> None:
        found = self.run_log("dump", self.root / EVIL, exit_code=4)
        self.assertNotIn("\x1b", found.output)


class OddFilesTests(CliTestCase):
    def refused(self, odd: Path, *commands: tuple[object, ...], exit_code: int = 6) -> None:
        """Runs commands; each must name what is no file. One that opens it would hang, and is ended by an alarm."""

        def hangs(*_: object) -> None:
            raise TimeoutError(f"{odd.name} was opened")

        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, hangs))
        odd.rename(self.root / "kept")
        os.mkfifo(odd)
        for command in commands:
            signal.alarm(60)
            output = self.run_program(*command, exit_code=exit_code).output
            signal.alarm(0)
            self.assertIn(odd.name, output)
            self.assertIn("not a regular file", output)
        odd.unlink()
        (self.root / "kept").rename(odd)

    def test_a_pipe_in_place_of_a_file_is_refused(self) -> None:
        """To open it would wait for ever."""
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        self.refused(
            self.data / "identity",
            ("log", "stat", self.data),
            ("log", "verify", self.data),
            ("log", "dump", self.data),
            ("backup", "--directory", self.data, self.root / "state.backup"),
        )
        self.refused(segments(self.data)[1], ("log", "stat", self.data), ("log", "dump", self.data))
        self.refused(self.data / "snap" / "40-1" / "manifest", ("log", "stat", self.data), ("log", "verify", self.data))
        self.run_log("verify", self.data)

    def test_neither_is_one_a_backup(self) -> None:
        make_log(self.data, 10)
        backup = self.root / "state.backup"
        backup.write_bytes(b"")
        members = ("--member", "1=127.0.0.1:7001,127.0.0.1:7000")
        commands = ("backup", "--verify", backup), ("restore", backup, "--out", self.root / "new", *members)
        self.refused(backup, *commands, exit_code=2)
