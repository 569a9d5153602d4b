"""Runs the programs of ``examples/`` as real processes."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.kits.examples import PROGRAMS
from tests.kits.real_nodes.own_user import own_header
from tests.kits.system import child_environment, free_ports

TIMEOUT = 120.0
CALLS = 20
"""How many calls of each thread have to succeed before the leader is killed, and how many afterwards."""


def request(port: int, method: str = "GET", path: str = "/", sent: object = None) -> tuple[int, Any]:
    is_guarded = path.startswith(("/v1/", "/app/"))
    headers = own_header(f"127.0.0.1:{port}") if is_guarded else {}
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
        if sent is None:
            connection.request(method, path, headers=headers)
        else:
            connection.request(method, path, json.dumps(sent), {**headers, "Content-Type": "application/json"})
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
        self.peer_ports, self.client_ports, self.web_ports = ports[:3], ports[3:6], ports[6:]
        self.nodes: list[subprocess.Popen[str]] = []
        for name, path in PROGRAMS.items():
            self.add_program(name, path.read_text(encoding="utf-8"))

    def add_program(self, name: str, text: str) -> None:
        """Write a program into the directory, with the deployment's ports in place of those of the examples."""
        text = text.replace("7000 + n", f"{self.peer_ports}[n - 1]")
        text = text.replace("8000 + n", f"{self.client_ports}[n - 1]")
        (self._directory / name).write_text(text, encoding="utf-8")

    def run(
        self, *arguments: object, stdout: int | None = None, process_group: int | None = None, **variables: str
    ) -> subprocess.Popen[str]:
        variables.setdefault("ZCONSENSUS_ENDPOINTS", ",".join(f"127.0.0.1:{port}" for port in self.client_ports))
        command, environment = [sys.executable, *map(str, arguments)], {**child_environment(), **variables}
        process = subprocess.Popen(
            command,
            cwd=self._directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=stdout,
            text=True,
            process_group=process_group,
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)  # the workers of gunicorn notice that, and end
        return process

    def settings(self, number: int) -> dict[str, str]:
        """Return the variables that configure a member."""
        members = (
            f'{{id = {n}, peer = "127.0.0.1:{peer}", client = "127.0.0.1:{client}"}}'
            for n, (peer, client) in enumerate(zip(self.peer_ports, self.client_ports, strict=True), 1)
        )
        return {
            "ZCONSENSUS_NODE__ID": str(number),
            "ZCONSENSUS_NODE__DATA_DIR": f"data{number}",
            "ZCONSENSUS_LISTEN__PEER": f"tcp:{self.peer_ports[number - 1]}:interface=127.0.0.1",
            "ZCONSENSUS_LISTEN__CLIENT": f"tcp:{self.client_ports[number - 1]}:interface=127.0.0.1",
            "ZCONSENSUS_CLUSTER__MEMBERS": f"[{', '.join(members)}]",
        }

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
