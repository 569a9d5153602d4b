"""A single node that runs as a real ``twistd`` process."""

from __future__ import annotations

import hashlib
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen

from tests.kits.applications import keys
from tests.kits.real_nodes.forked_cluster import ForkedNode
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.system import TWISTD, child_environment, free_ports

RAFT = "[raft]\nelection_timeout_min_ms = 5000\nelection_timeout_max_ms = 6000\n_barrier_interval_ms = 100\n"
"""A sole voter waits for no election timeout. With a short one, each stall would make it unready, and log an error."""


class Node:
    """The directory of a single-node cluster, with methods that run ``twistd`` in it."""

    def __init__(self, directory: str, node_id: int = 1) -> None:
        self.directory = Path(directory)
        self.directory.mkdir(parents=True)
        self.data = self.directory / "data"
        self.output, self.errors = Path(f"{directory}.out"), Path(f"{directory}.err")
        self.peer, self.client = free_ports(2)
        self.write(node_id)

    def write(
        self, node_id: int, extra: str = "", application: str = keys.NAME, data_dir: str = "data", others: str = ""
    ) -> None:
        """Writes the configuration file."""
        (self.directory / "node.toml").write_text(
            f"""
[node]
id = {node_id}
data_dir = "{data_dir}"
application = "{application}"
[listen]
peer = "tcp:{self.peer}:interface=127.0.0.1"
client = "tcp:{self.client}:interface=127.0.0.1"
allow_anonymous = true
[cluster]
members = [{{ id = {node_id}, peer = "127.0.0.1:{self.peer}", client = "127.0.0.1:{self.client}" }}{others}]
{RAFT}{extra}""",
            encoding="utf-8",
        )

    def twistd(self, *arguments: str, largest_file: int | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a new process to its end; with ``largest_file``, the kernel refuses to let a file grow beyond it."""

        command = [*TWISTD]
        if largest_file is not None:
            limits = f"import resource; resource.setrlimit(resource.RLIMIT_FSIZE, ({largest_file}, {largest_file})); "
            command[-1] = limits + command[-1]
        return subprocess.run(
            [*command, *arguments],
            cwd=self.directory,
            env=child_environment(),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )

    def start(self, *options: str) -> ForkedNode:
        """Starts the node in the foreground."""
        for path in (self.output, self.errors):
            path.write_bytes(b"")
        arguments = ["-n", "zconsensus", "--config", "node.toml", *options]
        return ForkedNode(str(self.directory), arguments, str(self.output), str(self.errors))

    def run(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Runs the node in the foreground; it is expected to end by itself."""
        process = self.start(*options)
        try:
            code = process.wait(WAIT_TIMEOUT)
        finally:
            process.kill()
            process.wait()
        return subprocess.CompletedProcess([], code, self.output.read_text(), self.errors.read_text())

    @contextmanager
    def running(self, path: str = "/ready", process: Popen[bytes] | None = None) -> Iterator[Popen[bytes]]:
        """Starts the node, unless its process is given, and waits for a 200 at a path; stops it at the end."""
        process = process or self.start()
        try:
            deadline = time.monotonic() + WAIT_TIMEOUT
            while self.get(path)[0] != 200:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise AssertionError(f"the node is not ready: {self.output.read_text()}{self.errors.read_text()}")
                time.sleep(0.05)
            yield process
            process.terminate()
            process.wait(WAIT_TIMEOUT)
        finally:
            process.kill()
            process.wait()

    def get(self, path: str, method: str = "GET", body: bytes | None = None) -> tuple[int, bytes]:
        """Sends a request to the client listener. The status is 0 if there is no response."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.client}{path}", body, method=method)
        request.add_header("Content-Type", "application/json")
        try:
            with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()
        except OSError:
            return 0, b""

    def exchange(self, port: int, request: bytes) -> bytes:
        """Sends bytes, half-closes the connection as ``nc -N`` does, and returns everything received."""
        with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT) as connection:
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
            return b"".join(iter(lambda: connection.recv(65536), b""))

    def fingerprint(self) -> dict[str, str]:
        """Returns a hash of each file in the data directory, except for the lock file."""
        return {
            str(path.relative_to(self.data)): hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "/"
            for path in sorted(self.data.rglob("*"))
            if path.name != "LOCK"
        }
