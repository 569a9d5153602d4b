"""Log lines whose reader is slow, stalled or gone."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from threading import Event

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.daemon.process._log_writer import BackgroundWriter

from ... import ROOT


class Stalled:
    """A file that takes nothing before ``reads`` is set, and fails while ``broken``."""

    def __init__(self) -> None:
        self.reads = Event()
        self.begun = Event()
        self.broken = False
        self.text = ""

    def write(self, text: str) -> None:
        self.begun.set()
        self.reads.wait()
        if self.broken:
            raise OSError("No space left on device")
        self.text += text

    def flush(self) -> None:
        pass


class BackgroundWriterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.file = Stalled()
        self.addCleanup(self.file.reads.set)
        self.writer = BackgroundWriter(self.file)

    def test_stalled_reader(self) -> None:
        """Nothing waits for it, memory is bounded, and the newest lines survive, above all the reason for an exit."""
        self.writer.write("first\n")
        self.file.begun.wait()
        for number in range(100_000):
            self.writer.write(f"{number:05} {'x' * 93}\n")
        self.writer.write("node 1 stops\n")
        self.writer.drain(0)
        self.assertEqual(self.file.text, "")
        self.file.reads.set()
        self.writer.drain(60)
        first, notice, *rest = self.file.text.splitlines()
        self.assertEqual((first, rest[-1]), ("first", "node 1 stops"))
        self.assertIn("[zlayer_consensus.daemon#warn]", notice)
        self.assertIn(f" {100_001 - len(rest)} lines of the log are missing here", notice)
        self.assertEqual([int(line[:5]) for line in rest[:-1]], list(range(100_001 - len(rest), 100_000)))
        self.assertLess(len(self.file.text), 1_100_000)

    def test_file_that_cannot_be_written_for_a_while(self) -> None:
        self.file.broken = True
        self.file.reads.set()
        for _ in range(3):
            self.writer.write("lost\n")
        self.writer.drain(60)
        self.file.broken = False
        self.writer.write("found\n")
        self.writer.drain(60)
        notice, found = self.file.text.splitlines()
        self.assertIn(" 3 lines of the log are missing here", notice)
        self.assertEqual(found, "found")

    def test_real_file(self) -> None:
        with tempfile.TemporaryFile("w+") as file:
            writer = BackgroundWriter(file)
            for number in range(100):
                writer.write(f"{number} é\n")
            writer.drain(60)
            file.seek(0)
            self.assertEqual(file.read(), "".join(f"{number} é\n" for number in range(100)))

    def test_forked_process(self) -> None:
        """twistd forks after the first lines. The child writes its own, none of the parent's again, and finds no lock
        that a thread held; Python 3.12 warns of threads.
        """
        program = (
            "import os, sys\n"
            "from zlayer_consensus.daemon.process._log_writer import BackgroundWriter\n"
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
