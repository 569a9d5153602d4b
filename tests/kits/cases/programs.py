"""Programs with an embedded blocking node that exit without stopping it, or fork."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.kits.system import child_environment, free_ports

TIMEOUT = 60.0
PREAMBLE = """
import logging, os, re, signal, sys, time
import zlayer_consensus as zc
from zlayer_consensus import blocking

BUSY_MACHINE = re.compile("A write to .* took|has stalled for|was blocked for|blocks its event loop")
logging.lastResort.addFilter(lambda record: not BUSY_MACHINE.search(record.getMessage()))
members = [zc.InitialMember(1, *sys.argv[1:])]
"""


class Program:
    """Runs programs that have the same node."""

    def __init__(self, directory: Path, start: str) -> None:
        self._start = PREAMBLE + start
        self._directory = directory
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]

    def start(self, text: str) -> subprocess.Popen[str]:
        command, pipe = [sys.executable, "-u", "-c", self._start + text, *self._addresses], subprocess.PIPE
        options: dict[str, Any] = {"stdin": pipe, "stdout": pipe, "stderr": pipe, "env": child_environment()}
        return subprocess.Popen(command, cwd=self._directory, text=True, **options)

    def run(self, text: str) -> tuple[int, str, str]:
        process = self.start(text)
        try:
            output, errors = process.communicate(timeout=TIMEOUT)
        finally:
            process.kill()
        return process.returncode, output, errors


class ProgramCases:
    start: str
    """Code that defines ``node``, and ``add``: a command that returns how often it was applied."""

    @pytest.mark.parametrize(
        ("end", "code"), [("", 0), ("os.kill(os.getpid(), signal.SIGINT); node.when_stopped()", -2)]
    )
    def test_program_that_exits_without_shutdown_stops_its_node_gracefully(
        self, tmp_path: Path, end: str, code: int
    ) -> None:
        text = f"""
signal.signal(signal.SIGINT, signal.default_int_handler)
node.start().while_leader(lambda node, leadership: leadership.ended.wait() and print("work has ended"))
print(node.propose(add))
{end}
"""
        found, output, errors = Program(tmp_path, self.start).run(text)
        assert (found, output) == (code, "1\nwork has ended\n")
        assert errors.endswith("KeyboardInterrupt\n") if code else errors == ""

    def test_forked_child_cannot_use_the_node_and_keeps_neither_its_ports_nor_its_lock(self, tmp_path: Path) -> None:
        text = """
with node:
    node.propose(add)
    if not os.fork():
        for call in (lambda: node.propose(add), node.changes, node.shutdown, lambda: node.is_leader):
            try:
                call()
            except RuntimeError as error:
                print("after a fork" in str(error), end=" ")
        sys.exit()
    os.wait()
    print(node.propose(add))
    if not os.fork():
        os.kill(os.getppid(), signal.SIGKILL)
        sys.stdin.read()
        os._exit(0)
    time.sleep(60)
"""
        program = Program(tmp_path, self.start)
        with program.start(text) as parent:  # the second child lives until the end of this block closes its input
            assert parent.stdout is not None
            assert parent.stdout.readline() == "True True True True 2\n"
            assert parent.wait(TIMEOUT) == -signal.SIGKILL
            assert program.run("print(node.start().propose(add))") == (0, "3\n", "")
