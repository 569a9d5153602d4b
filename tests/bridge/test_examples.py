"""The examples for programs without Twisted, as real processes. In each test, the leader is killed under load."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from zlayer_consensus.cli._demo._local_cluster import child_environment, free_ports

pytestmark = pytest.mark.slow

TIMEOUT = 120.0
CALLS = 20
"""How many calls of each thread have to succeed before the leader is killed, and how many afterwards."""
NODE = """
import sys
import zlayer_consensus as zc
from zlayer_consensus import kv
from seats import Seats
members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
zc.run(int(sys.argv[1]), members, f"node{sys.argv[1]}", {"kv": kv.APPLICATION, "seats": Seats}[sys.argv[2]])
"""


def request(port: int, method: str = "GET", path: str = "/") -> tuple[int, Any]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        body = response.read()
    return response.status, json.loads(body) if response.getheader("Content-Type") == "application/json" else body


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(ConnectionError):
            if condition():
                return
        time.sleep(0.05)
    raise TimeoutError


class Deployment:
    """A directory with the examples, changed to use free ports, and the processes that run in it."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory, self._cleanup = directory, cleanup
        ports = free_ports(9)
        self.client_ports, self.web_ports = ports[3:6], ports[6:]
        self.nodes: list[subprocess.Popen[str]] = []
        programs = {path.name: path.read_text(encoding="utf-8") for path in (ROOT / "examples").glob("*.py")}
        for name, text in {**programs, "node.py": NODE}.items():
            moved = text.replace("7000 + n", f"{ports[:3]}[n - 1]").replace("8000 + n", f"{ports[3:6]}[n - 1]")
            (directory / name).write_text(moved, encoding="utf-8")

    def run(self, *arguments: object, stdout: int | None = None, **variables: str) -> subprocess.Popen[str]:
        variables["ZCONSENSUS_ENDPOINTS"] = ",".join(f"127.0.0.1:{port}" for port in self.client_ports)
        command, environment = [sys.executable, *map(str, arguments)], {**child_environment(), **variables}
        process = subprocess.Popen(
            command, cwd=self._directory, env=environment, stdin=subprocess.PIPE, stdout=stdout, text=True
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)  # the workers of gunicorn notice that, and end
        return process

    def wait_until_ready(self) -> None:
        wait_for(lambda: all(request(port, path="/ready")[0] == 200 for port in self.client_ports))

    def kill_leader(self) -> None:
        def killed() -> bool:
            for node, port in zip(self.nodes, self.client_ports, strict=True):
                if request(port, path="/v1/status")[1]["role"] == "leader":
                    node.kill()
                    node.wait()
                    return True
            return False

        wait_for(killed)

    def kill_leader_under_load(self, call: Callable[[int], object], threads: int) -> list[Any]:
        """Repeat ``call(thread)`` in some threads, and return all results. None stands for a call that has failed."""
        results: list[Any] = []
        busy, killed = threading.Semaphore(0), threading.Event()

        def repeat(thread: int, until: Callable[[], bool]) -> None:
            deadline, count = time.monotonic() + TIMEOUT, 0
            while count < CALLS or not until():
                assert time.monotonic() < deadline
                if (result := call(thread)) is not None:
                    results.append(result)
                    count += 1
                    if count == CALLS:
                        busy.release()

        def work(thread: int) -> None:
            repeat(thread, killed.is_set)
            repeat(thread, killed.is_set)

        with ThreadPoolExecutor(threads) as pool:
            working = pool.map(work, range(threads))
            try:
                assert all(busy.acquire(timeout=TIMEOUT) for _ in range(threads))
                self.kill_leader()
            finally:
                killed.set()
                list(working)
        return results


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as cleanup:
        yield Deployment(tmp_path, cleanup)


def test_invoice_scripts_issue_unique_numbers_despite_leader_failure(deployment: Deployment) -> None:
    deployment.nodes = [deployment.run("node.py", n, "kv") for n in (1, 2, 3)]
    scripts = [deployment.run("invoices.py", stdout=subprocess.PIPE) for _ in range(2)]
    deployment.wait_until_ready()

    def invoice(thread: int) -> int:
        script = scripts[thread]
        assert script.stdin is not None and script.stdout is not None
        print("anna", file=script.stdin, flush=True)
        return int(script.stdout.readline().removesuffix(" anna\n"))

    numbers = deployment.kill_leader_under_load(invoice, len(scripts))
    assert sorted(numbers) == list(range(1, len(numbers) + 1))
    for script in scripts:
        assert (script.communicate(timeout=TIMEOUT)[0], script.returncode) == ("", 0)


def test_fastapi_with_an_embedded_node_loses_no_acknowledged_write_despite_leader_failure(
    deployment: Deployment,
) -> None:
    for n, port in enumerate(deployment.web_ports, 1):
        deployment.nodes.append(
            deployment.run("-m", "uvicorn", "fastapi_counter:app", "--port", port, "--no-access-log", NODE=str(n))
        )
    deployment.wait_until_ready()
    wait_for(lambda: all(request(port) == (200, 0) for port in deployment.web_ports))
    ports, unknown = itertools.cycle(deployment.web_ports), []

    def add(_thread: int) -> int | None:
        try:
            status, count = request(next(ports), "POST")
        except ConnectionRefusedError:
            return None
        except (ConnectionError, HTTPException):  # the server was killed during the request
            status, count = 504, None
        assert status in (200, 503, 504)
        if status == 504:
            unknown.append(status)
        return int(count) if status == 200 else None

    counts = deployment.kill_leader_under_load(add, 4)
    assert len(set(counts)) == len(counts)
    survivors = {
        port: node for port, node in zip(deployment.web_ports, deployment.nodes, strict=True) if node.poll() is None
    }
    for port in survivors:
        assert max(counts) <= request(port)[1] <= len(counts) + len(unknown)
    for node in survivors.values():
        node.send_signal(signal.SIGINT)
    assert [node.wait(TIMEOUT) for node in survivors.values()] == [0, 0]


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["plain", "preload"])
def test_flask_under_gunicorn_applies_each_request_once_despite_leader_failure(
    deployment: Deployment, options: list[str]
) -> None:
    """Each request holds a different seat, so one that was applied twice would find its seat taken and fail."""
    deployment.nodes, port = [deployment.run("node.py", n, "seats") for n in (1, 2, 3)], deployment.web_ports[0]
    server = deployment.run(
        "-m", "gunicorn", "--workers", 4, "--bind", f"127.0.0.1:{port}", *options, "flask_seats:app"
    )
    deployment.wait_until_ready()
    wait_for(lambda: request(port, path="/0") == (200, {"customer": None}))
    numbers = itertools.count()

    def hold(_thread: int) -> int:
        seat = next(numbers)
        assert request(port, "POST", f"/{seat}/hold/guest{seat}")[0] == 200
        return seat

    for seat in deployment.kill_leader_under_load(hold, 4):
        assert request(port, path=f"/{seat}") == (200, {"customer": f"guest{seat}"})
    assert request(port, "POST", "/0/hold/other")[0] == 409
    server.terminate()
    assert server.wait(TIMEOUT) == 0
