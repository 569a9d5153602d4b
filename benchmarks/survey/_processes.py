"""Runs programs and real nodes, and reads their processor time. This needs Linux."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Container
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Self

from tests.kits.system import TWISTD, ClusterFailed, free_ports, last_log_line, wait_for

_TIMEOUT = 120.0
_IDLE_SECONDS = 2.0
"""A connection that was unused for longer is not used again, because the node may be closing it."""


def own(function: Callable[[], object], repeats: int = 1) -> float:
    """Return the least processor time of a function in this process."""
    times = []
    for _ in range(repeats):
        before = time.process_time()
        result = function()
        times.append(time.process_time() - before)
        del result  # freeing it does not count
    return min(times)


def seconds_of(pid: int) -> float:
    """Return the processor time of a running process since its start."""
    # This is the clock that clock_getcpuclockid(3) returns. It counts all threads of the process.
    return time.clock_gettime(~pid << 3 | 2)


def python(*arguments: object, repeats: int = 1, exit_codes: Container[int] = (0,)) -> float:
    """Return the least processor time of a Python process. Its output is discarded.

    :raises RuntimeError: if it fails.
    """
    command = [sys.executable, *map(str, arguments)]
    times = []
    for _ in range(repeats):
        with tempfile.TemporaryFile() as errors:
            child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors)
            _, status, usage = os.wait4(child.pid, 0)
            child.returncode = os.waitstatus_to_exitcode(status)
            if child.returncode not in exit_codes:
                errors.seek(0)
                raise RuntimeError(f"{command} has exited with {child.returncode}: {errors.read().decode()}")
        times.append(usage.ru_utime + usage.ru_stime)
    return min(times)


def zconsensus(*arguments: object, repeats: int = 1, exit_codes: Container[int] = (0,)) -> float:
    """Return the least processor time of a command."""
    return python("-m", "zlayer_consensus.cli", *arguments, repeats=repeats, exit_codes=exit_codes)


class Nodes:
    """Nodes with TLS, as ``zconsensus init`` sets them up. They are numbered from 1, and killed after a ``with`` block.

    :param directory: where their files are going to be.
    :param application: its name in ``_applications``, or ``MODULE:NAME``.
    :param raft: settings that differ from the defaults.
    """

    def __init__(self, directory: Path, application: str, count: int, **raft: object) -> None:
        self.application = application if ":" in application else f"{__package__}._applications:{application}"
        self._directory = directory
        self._count = count
        self._settings = {f"ZCONSENSUS_RAFT__{name.upper()}": str(value) for name, value in raft.items()}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._connections: dict[int, tuple[HTTPSConnection, float]] = {}

        ports = free_ports(2 * (count + 1))  # one more node may join
        self._peer_port = ports[0]
        self._client_port = ports[count + 1]
        names = [f"node-{node}" for node in range(1, count + 1)]
        options = [
            "--application",
            self.application,
            "--peer-port",
            self._peer_port,
            "--client-port",
            self._client_port,
        ]
        zconsensus("init", directory, *names, *options)

        self.authority = directory / "node-1/authority.pem"
        token = directory / "tokens/operator"
        self.token = token.read_text().strip() if token.exists() else ""  # 0.10.0 makes none for one machine
        self._context = ssl.create_default_context(cafile=self.authority)

    def __enter__(self) -> Self:
        try:
            self.start(*range(1, self._count + 1))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill(*self._processes)

    def config(self, node: int = 1) -> Path:
        """Return a node's configuration file."""
        return self._directory / f"node-{node}/node.toml"

    def data(self, node: int = 1) -> Path:
        """Return a node's data directory."""
        return self._directory / f"node-{node}/data"

    def address(self, node: int) -> str:
        """Return a node's address for clients."""
        return f"127.0.0.1:{self._client_port + node - 1}"

    def start(self, *nodes: int, ready: str = "/ready") -> None:
        """Start nodes, and wait until they respond at the path ``ready``."""
        for node in nodes:
            command = [*TWISTD, "-n", "--pidfile=", "zconsensus", "--config", str(self.config(node))]
            with self._log(node).open("ab") as log:
                self._processes[node] = subprocess.Popen(
                    command, env=os.environ | self._settings, stdout=log, stderr=log
                )
        for node in nodes:
            self._wait_for(lambda node=node: self.request(node, ready) is not None)

    def start_joiner(self) -> None:
        """Start node 2 of a cluster of one, with no data."""
        zconsensus("init", self._directory, "--join", f"127.0.0.1:{self._peer_port}", "node-2")
        self.start(2, ready="/health")
        self._wait_for(lambda: self.status(2)["recovered"])

    def add_joiner(self) -> None:
        """Make node 2 a learner, and wait until it has caught up."""
        member = {"id": 2, "peer_address": f"127.0.0.1:{self._peer_port + 1}", "role": "learner"}
        self._wait_for(lambda: self.request(1, f"/v1/members?timeout={_TIMEOUT}", member))
        commit_index = self.status(1)["commit_index"]
        self._wait_for(lambda: self.status(2)["last_applied"] >= commit_index)

    def kill(self, *nodes: int) -> None:
        """End nodes at once, so that they take no snapshot."""
        for node in nodes:
            process = self._processes.pop(node)
            process.kill()
            process.wait()
            if node in self._connections:
                self._connections.pop(node)[0].close()

    def request(self, node: int, path: str, body: object = None) -> bytes:
        """Send a GET, or a POST if there is a body, and return the body of the response.

        :raises OSError: unless its status is 200.
        """
        connection, used = self._connections.pop(node, (None, 0.0))
        if connection is None:
            connection = HTTPSConnection(self.address(node), context=self._context, timeout=_TIMEOUT)
        elif time.monotonic() > used + _IDLE_SECONDS:
            connection.close()  # the request opens it again

        headers = {"Content-Type": "application/json"}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        if body is None:
            connection.request("GET", path, headers=headers)
        else:
            connection.request("POST", path, json.dumps(body).encode(), headers)
        response = connection.getresponse()
        data = response.read()

        self._connections[node] = connection, time.monotonic()
        if response.status != 200:
            raise OSError(f"{path}: {response.status} {data[:300]!r}")
        return data

    def run(self, node: int, job: str, *arguments: object) -> Any:
        """Run a job of the application inside a node, and return its result."""
        return json.loads(self.request(node, f"/app/{job}", arguments))

    def status(self, node: int) -> Any:
        """Return a node's status."""
        return json.loads(self.request(node, "/v1/status"))

    def leader(self) -> int:
        """Wait until a node leads, and return it."""

        def leading() -> list[int]:
            return [node for node in self._processes if self.status(node)["role"] == "leader"]

        return wait_for("a leader", leading)[0]

    def seconds(self) -> float:
        """Return the processor time of the running nodes since their start."""
        return sum(seconds_of(process.pid) for process in self._processes.values())

    def spent(self, function: Callable[[], object]) -> float:
        """Return the processor time of all nodes, and of this process, while a function runs."""
        before = self.seconds() + time.process_time()
        function()
        return self.seconds() + time.process_time() - before

    def _log(self, node: int) -> Path:
        return self._directory / f"node-{node}.log"

    def _wait_for(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + _TIMEOUT
        problem = "the condition is false"
        while time.monotonic() < deadline:
            for node, process in self._processes.items():
                if process.poll() is not None:
                    raise ClusterFailed(f"node {node} has ended: {last_log_line(self._log(node))}")
            try:
                if condition():
                    return
            except (OSError, HTTPException) as error:
                problem = str(error)
            time.sleep(0.1)
        raise ClusterFailed(f"waited for {_TIMEOUT:g} s: {problem}")
