"""Tests for ``run``, mostly with example programs in real processes."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.real_nodes.own_user import own_header
from tests.kits.system import child_environment, free_ports

from .. import ROOT

EXAMPLES = ROOT / "examples"
TIMEOUT = 60.0


class Program:
    """The example ``embedding.py``, in its own directory and with free ports."""

    def __init__(self, directory: str) -> None:
        text = (EXAMPLES / "toolkit" / "embedding.py").read_text(encoding="utf-8")
        ports = free_ports(6)
        self.peers, self.clients = ports[:3], ports[3:]
        for shown, taken in (("{7000 + n}", self.peers), ("{8000 + n}", self.clients)):
            assert text.count(shown) == 1
            text = text.replace(shown, f"{{{taken}[n - 1]}}")
        self.directory = Path(directory)
        (self.directory / "program.py").write_text(text, encoding="utf-8")
        shutil.copy(EXAMPLES / "toolkit" / "stock.py", directory)
        self.started: list[subprocess.Popen[str]] = []

    def start(self, number: int, log_number: int | None = None) -> subprocess.Popen[str]:
        """Start the program as documented, with its output in a file, by default that of its number."""
        with open(self.directory / f"log{log_number or number}", "a", encoding="utf-8") as log:
            process = subprocess.Popen(
                [sys.executable, "program.py", str(number)],
                cwd=self.directory,
                env=child_environment(),
                stdout=log,
                stderr=log,
                text=True,
            )
        self.started.append(process)
        return process

    def log(self, number: int) -> str:
        return (self.directory / f"log{number}").read_text(encoding="utf-8")

    def request(self, number: int, method: str = "GET") -> tuple[int, str]:
        """Request the page of an item. The status is 0 if the connection fails."""
        address = f"127.0.0.1:{self.clients[number - 1]}"
        try:
            request = urllib.request.Request(f"http://{address}/app/apple", headers=own_header(address), method=method)
            with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def request_until_ok(self, number: int, method: str = "GET") -> str:
        """Repeat a request until it succeeds, which needs a leader."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            status, body = self.request(number, method)
            if status == 200:
                return body
            if time.monotonic() > deadline:
                raise AssertionError((status, body, self.log(number)))
            time.sleep(0.1)

    def close(self) -> None:
        for process in self.started:
            if process.poll() is None:
                process.kill()
            process.wait()


class EmbeddingExampleTests(SynchronousTestCase):
    def program(self) -> Program:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        program = Program(temporary.name)
        self.addCleanup(program.close)
        return program

    @pytest.mark.slow
    def test_example_replicates_a_command_reports_errors_and_stops_cleanly(self) -> None:
        program = self.program()
        first, second, third = (program.start(number) for number in (1, 2, 3))
        self.assertEqual([program.request_until_ok(number) for number in (1, 2, 3)], ["0", "0", "0"])
        self.assertEqual(program.request_until_ok(1, "POST"), "1")
        self.assertEqual([program.request_until_ok(number) for number in (1, 2, 3)], ["1", "1", "1"])

        self.assertEqual(program.start(1, log_number=4).wait(TIMEOUT), 3, program.log(4))
        self.assertIn("Address already in use", program.log(4).splitlines()[-1])

        # The terminal is closed.
        for number, process in ((2, second), (3, third)):
            process.send_signal(signal.SIGHUP)
            self.assertEqual(process.wait(TIMEOUT), 0, program.log(number))
            self.assertIn("has stopped", program.log(number).splitlines()[-1])

        # A node that has lost its data must not take part, and must log why.
        shutil.rmtree(program.directory / "stock2")
        wiped, end = program.start(2), time.monotonic() + TIMEOUT
        while "its data directory is empty" not in program.log(2):
            self.assertLess(time.monotonic(), end, program.log(2))
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.fail(f"it ended with {wiped.wait(0.1)}: {program.log(2)}")
        wiped.kill()
        wiped.wait()

        # Node 1 has stepped down by now, and its proposal waits for a leader until it times out.
        status, body = program.request(1, "POST")
        self.assertIn(status, (421, 503, 504), body)
        self.assertRegex(body, '"code":"(not_leader|no_leader|outcome_unknown)"')
        self.assertIsNone(first.poll())
        logs = "".join(program.log(number) for number in (1, 2, 3, 4))
        self.assertNotIn("Traceback", logs)
        self.assertNotIn("HTTP/1", logs)  # no access log

    @pytest.mark.slow
    def test_id_that_is_no_member_is_refused_in_one_line_and_creates_nothing(self) -> None:
        program = self.program()
        self.assertEqual(program.start(4).wait(TIMEOUT), 2)
        self.assertEqual(program.log(4).count("\n"), 1, program.log(4))
        self.assertIn("lacks this node itself (id 4)", program.log(4))
        self.assertEqual(set(os.listdir(program.directory)) - {"__pycache__"}, {"stock.py", "log4", "program.py"})


class MainTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_node_exits_with_the_error_when_main_fails(self) -> None:
        """If the node kept running without ``main``, a supervisor would not notice the failure."""
        ended = self.run_program(
            "import gc, sys\n"
            "async def main(node):\n"
            "    print('tuned', sys.getswitchinterval() < 0.001, gc.get_freeze_count() > 0)\n"
            "    print('proposed', await node.propose(2), flush=True)\n"
            "    raise LookupError('no such machine')\n"
            "machine = zc.FunctionStateMachine({}, lambda state, command: 2 * command)\n"
            "application = zc.Application(machine.fresh, main=main)\n"
        )
        self.assertEqual(ended.returncode, 9, ended.stdout)
        self.assertIn("tuned True True", ended.stdout)
        self.assertIn("proposed 4", ended.stdout)
        self.assertIn("Traceback", ended.stdout)
        self.assertIn("the application's main has failed: LookupError: no such machine", ended.stderr)

    @pytest.mark.slow
    def test_run_calls_the_while_leader_and_on_timer_functions_of_the_application(self) -> None:
        ended = self.run_program(
            "import signal\n"
            "async def lead(node, leadership):\n"
            "    await leadership.propose(50)\n"
            "    await node.wait_until(lambda timers: not timers)\n"
            "    print('fired in term', leadership.term, flush=True)\n"
            "    signal.raise_signal(signal.SIGTERM)\n"
            "machine = zc.FunctionStateMachine(\n"
            "    [], lambda timers, ms, context: timers.append(context.elapsed_ms + ms),\n"
            "    next_timer=lambda timers: min(timers, default=None), on_timer=lambda timers, context: timers.pop())\n"
            "application = zc.Application(machine.fresh, while_leader=lead)\n"
        )
        self.assertEqual(ended.returncode, 0, ended.stdout)
        self.assertIn("fired in term 1", ended.stdout)

    def run_program(self, definitions: str) -> subprocess.CompletedProcess[str]:
        """Run a one-node cluster with the ``application`` that ``definitions`` defines, until it exits."""
        temporary, [peer, client] = tempfile.TemporaryDirectory(), free_ports(2)
        self.addCleanup(temporary.cleanup)
        program = (
            f"import zlayer_consensus as zc\n{definitions}"
            f"members = [zc.InitialMember(1, '127.0.0.1:{peer}', '127.0.0.1:{client}')]\n"
            "zc.run(1, members, 'data', application)\n"
        )
        return subprocess.run(
            [sys.executable, "-c", program],
            cwd=temporary.name,
            env=child_environment(),
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )


class WrongSettingsTests(SynchronousTestCase):
    """``run`` refuses invalid settings with a one-line error, before it creates any file."""

    def refusal(self, node_id: Any, members: Any) -> str:
        stderr = StringIO()
        self.patch(sys, "__stderr__", stderr)
        directory = self.mktemp()
        application: zc.Application = function_application({}, lambda state, command: None)
        stop = self.assertRaises(SystemExit, zc.run, node_id, members, directory, application)
        self.assertEqual(stop.code, 2)
        self.assertFalse(os.path.exists(directory))
        [line] = stderr.getvalue().splitlines()
        return line

    def test_error_names_the_invalid_setting(self) -> None:
        first = zc.InitialMember(1, "127.0.0.1:7001", "127.0.0.1:8001")
        self.assertIn("members = [1]: lacks this node itself (id 2)", self.refusal(2, [first]))
        self.assertIn("members: needs client addresses", self.refusal(1, {1: "127.0.0.1:7001"}))
        self.assertIn('node_id = "1": must be a number', self.refusal("1", [first]))
        self.assertIn('members[2] = "127.0.0.1:7002": must be a', self.refusal(1, [first, "127.0.0.1:7002"]))
        self.assertIn('client_address of member 1 = ""', self.refusal(1, [zc.InitialMember(1, "127.0.0.1:7001")]))
        self.assertIn("members[2].client", self.refusal(1, [first, zc.InitialMember(2, "127.0.0.1:7002")]))
