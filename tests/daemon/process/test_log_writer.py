"""Tests for the background log writer when its output is slow, blocked or failing."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from threading import Event

import pytest
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.daemon._process._log_writer import BackgroundWriter

from ... import ROOT


class BlockingFile:
    """A file whose writes block until ``unblocked`` is set, and fail while ``broken`` is true."""

    def __init__(self) -> None:
        self.unblocked = Event()
        self.write_started = Event()
        self.broken = False
        self.text = ""

    def write(self, text: str) -> None:
        self.write_started.set()
        self.unblocked.wait()
        if self.broken:
            raise OSError("No space left on device")
        self.text += text

    def flush(self) -> None:
        pass


class BackgroundWriterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.file = BlockingFile()
        self.addCleanup(self.file.unblocked.set)
        self.writer = BackgroundWriter(self.file)

    @pytest.mark.slow
    def test_blocked_output_drops_the_oldest_lines_without_blocking(self) -> None:
        """The newest lines are kept, because they may give the reason for an exit."""
        self.writer.write("first\n")
        self.file.write_started.wait()
        for number in range(100_000):
            self.writer.write(f"{number:05} {'x' * 93}\n")
        self.writer.write("node 1 stops\n")
        self.writer.drain(0)
        self.assertEqual(self.file.text, "")
        self.file.unblocked.set()
        self.writer.drain(60)
        first, notice, *rest = self.file.text.splitlines()
        self.assertEqual((first, rest[-1]), ("first", "node 1 stops"))
        self.assertIn("[zlayer_consensus.daemon#warn]", notice)
        self.assertIn(f" {100_001 - len(rest)} lines of the log are missing here", notice)
        self.assertEqual([int(line[:5]) for line in rest[:-1]], list(range(100_001 - len(rest), 100_000)))
        self.assertLess(len(self.file.text), 1_100_000)

    def test_lines_lost_to_write_errors_are_counted_in_a_notice(self) -> None:
        self.file.broken = True
        self.file.unblocked.set()
        for _ in range(3):
            self.writer.write("lost\n")
        self.writer.drain(60)
        self.file.broken = False
        self.writer.write("found\n")
        self.writer.drain(60)
        notice, found = self.file.text.splitlines()
        self.assertIn(" 3 lines of the log are missing here", notice)
        self.assertEqual(found, "found")

    def test_lines_reach_a_real_file_in_order(self) -> None:
        with tempfile.TemporaryFile("w+") as file:
            writer = BackgroundWriter(file)
            for number in range(100):
                writer.write(f"{number} é\n")
            writer.drain(60)
            file.seek(0)
            self.assertEqual(file.read(), "".join(f"{number} é\n" for number in range(100)))

    @pytest.mark.slow
    def test_forked_child_writes_only_its_own_lines(self) -> None:
        """twistd forks after it has logged its first lines, and the child must not repeat them.

        No writer thread may exist at the fork, because it could hold a lock.
        """
        program = (
            "import os, sys\n"
            "from zlayer_consensus.daemon._process._log_writer import BackgroundWriter\n"
            "writer = BackgroundWriter(sys.stdout)\n"
            "writer.write('parent\\n')\n"
            "child = os.fork()\n"
            "writer.write('child\\n' if child == 0 else '')\n"
            "if child:\n"
            "    sys.exit(os.waitpid(child, 0)[1])\n"
        )
        command = [sys.executable, "-W", "error:This process:DeprecationWarning", "-c", program]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        self.assertEqual((done.returncode, done.stdout, done.stderr), (0, "parent\nchild\n", ""))
