"""Tests for the commands on hostile directory contents: control characters in names, and special files."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.kits.cli import CliTestCase, make_log, save_snapshot, segments

EVIL = "\x1b[2Jgone\nverdict  clean\x9b"


class FileNameTests(CliTestCase):
    @pytest.mark.slow
    def test_control_characters_in_file_names_are_escaped(self) -> None:
        """Write access to the directory must not give control of the operator's terminal (A-34)."""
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

    def test_control_characters_in_error_messages_are_escaped(self) -> None:
        found = self.run_log("dump", self.root / EVIL, exit_code=4)
        self.assertNotIn("\x1b", found.output)


class SpecialFileTests(CliTestCase):
    def assert_pipe_is_refused(self, path: Path, *commands: tuple[object, ...], exit_code: int = 6) -> None:
        """Replaces a file with a named pipe, which each command must refuse. An alarm ends a command that hangs."""

        def hangs(*_: object) -> None:
            raise TimeoutError(f"{path.name} was opened")

        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, hangs))
        path.rename(self.root / "kept")
        os.mkfifo(path)
        for command in commands:
            signal.alarm(60)
            output = self.run_program(*command, exit_code=exit_code).output
            signal.alarm(0)
            self.assertIn(path.name, output)
            self.assertIn("not a regular file", output)
        path.unlink()
        (self.root / "kept").rename(path)

    @pytest.mark.slow
    def test_named_pipe_in_the_data_directory_is_refused(self) -> None:
        """A command that opened a named pipe in place of a regular file would block forever."""
        make_log(self.data, 60)
        save_snapshot(self.data, 40)
        self.assert_pipe_is_refused(
            self.data / "identity",
            ("log", "stat", self.data),
            ("log", "verify", self.data),
            ("log", "dump", self.data),
            ("backup", "--directory", self.data, self.root / "state.backup"),
        )
        self.assert_pipe_is_refused(segments(self.data)[1], ("log", "stat", self.data), ("log", "dump", self.data))
        self.assert_pipe_is_refused(
            self.data / "snap" / "40-1" / "manifest", ("log", "stat", self.data), ("log", "verify", self.data)
        )
        self.run_log("verify", self.data)

    def test_named_pipe_as_a_backup_file_is_refused(self) -> None:
        make_log(self.data, 10)
        backup = self.root / "state.backup"
        backup.write_bytes(b"")
        members = ("--member", "1=127.0.0.1:7001,127.0.0.1:7000")
        commands = ("backup", "--verify", backup), ("restore", backup, "--out", self.root / "new", *members)
        self.assert_pipe_is_refused(backup, *commands, exit_code=2)
