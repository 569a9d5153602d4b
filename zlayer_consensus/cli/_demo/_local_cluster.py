"""Starts, monitors and stops nodes on 127.0.0.1. Signals are sent only to processes that were started here."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, TypeVar

from ...errors import ConsensusError, ExitCode
from ...tls import CertificateAuthority

_T = TypeVar("_T")
_HOST = "127.0.0.1"
TIMEOUT = 60.0
"""Seconds for each step: an election on a busy machine may take several attempts."""
_ROOT = str(Path(__file__).absolute().parents[3])
# Runs twistd without depending on an installed script.
TWISTD = [sys.executable, "-c", "from twisted.scripts.twistd import run; run()"]

_CONFIG = """\
[node]
id = {id}
data_dir = "data"
[listen]
peer = "tcp:{peer}:interface=127.0.0.1"
client = "tcp:{client}:interface=127.0.0.1"
[advertise]
peer = "127.0.0.1:{peer}"
client = "127.0.0.1:{client}"
[tls.peer]
certificate = "certificate.pem"
key = "key.pem"
authority = "authority.pem"
[cluster]
{cluster}
"""


class ClusterFailed(Exception):
    """A node did not behave as expected. The text names the node and the problem."""


class Node:
    """A node with its files and its process.

    :param directory: the cluster's directory, in which the node gets a folder with a new certificate.
    """

    process: subprocess.Popen[bytes]

    def __init__(self, directory: str, node_id: int, peer_port: int, client_port: int) -> None:
        self.id = node_id
        self.peer_address = f"{_HOST}:{peer_port}"
        self.client_address = f"{_HOST}:{client_port}"
        self._ports = {"peer": peer_port, "client": client_port}
        [self._folder] = CertificateAuthority(directory).issue({f"node-{node_id}": []})
        self.log = Path(self._folder, "log.txt")
        self.data = Path(self._folder, "data")
        self.arguments = ["-n", "--pidfile=", "zconsensus", "--config", f"{self._folder}/node.toml"]
        """Those of ``twistd``."""
        self.application = "kv"
        """What the node runs from its next start on."""

    def configure(self, cluster: str) -> None:
        """Write the configuration file.

        :param cluster: the line of its table ``[cluster]``.
        """
        Path(self._folder, "node.toml").write_text(_CONFIG.format(id=self.id, cluster=cluster, **self._ports), "utf-8")

    def start(self) -> None:
        """Start the process, with the data that the node has."""
        with self.log.open("ab") as output:
            self.process = subprocess.Popen(
                [*TWISTD, *self.arguments],
                cwd=self._folder,
                env={**child_environment(), "ZCONSENSUS_NODE__APPLICATION": self.application},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                # Ctrl-C must reach only this program, which then stops the nodes cleanly.
                start_new_session=True,
            )

    def status(self) -> dict[str, Any]:
        """Return the node's status, which is empty if it does not respond, as while it starts.

        :raises ClusterFailed: if its process has ended.
        """
        if (code := self.process.poll()) is not None:
            raise ClusterFailed(f"node {self.id} ended with exit code {code}: {last_log_line(self.log)}")
        connection = HTTPConnection(self.client_address, timeout=5)
        try:
            connection.request("GET", "/v1/status")
            response = connection.getresponse()
            return dict(json.load(response)) if response.status == 200 else {}
        except (OSError, HTTPException):
            return {}
        finally:
            connection.close()


def wait_for(what: str, check: Callable[[], _T | None]) -> _T:
    """Call ``check`` until its result is true, and return that.

    :raises ClusterFailed: if it takes too long.
    """
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        if time.monotonic() > deadline:
            raise ClusterFailed(f"waited {TIMEOUT:g} s for {what}")
        time.sleep(0.1)
    return result


def leader_of(nodes: list[Node]) -> Node:
    """Wait until the nodes are ready and one of them leads; return that one."""
    wait_for("the nodes to be ready", lambda: all(node.status().get("ready") for node in nodes))
    return wait_for("a leader", lambda: next((node for node in nodes if node.status().get("leads")), None))


def run_with_cluster(main: Callable[[str, list[Node]], None], application: str = "kv") -> int:
    """Start three nodes, call a function, stop the nodes, and return the exit code.

    The nodes' directory is removed. If the function fails, it is kept, and its path is printed.

    :param main: called with that directory and the nodes. It adds other nodes that it starts to the list.
    """
    # These variables may describe the user's own cluster, and would override the files of the nodes.
    for name in [name for name in os.environ if name.startswith("ZCONSENSUS_")]:
        del os.environ[name]
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    directory, ports = tempfile.mkdtemp(prefix="zconsensus-demo-"), free_ports(6)
    members = [Node(directory, node_id, ports.pop(), ports.pop()) for node_id in (1, 2, 3)]
    rows = [f'{{ id = {each.id}, peer = "{each.peer_address}", client = "{each.client_address}" }}' for each in members]
    nodes: list[Node] = []
    code = ExitCode.OK
    try:
        print("Starting three nodes ...", flush=True)
        for node in members:
            node.configure(f"members = [{', '.join(rows)}]")
            node.application = application
            node.start()
            nodes.append(node)
            print("  $ twistd", *node.arguments)
            print(f"    node {node.id}: clients at http://{node.client_address}, log in {node.log}")
        print(f"  node {leader_of(nodes).id} leads")
        main(directory, nodes)
    except KeyboardInterrupt:
        code = ExitCode.CANCELLED
    except (ClusterFailed, ConsensusError, subprocess.SubprocessError) as error:
        print(f"FAILED: {error}\nThe nodes' directories are in {directory}", file=sys.stderr)
        return ExitCode.UNAVAILABLE
    finally:
        stop_processes([node.process for node in nodes])
    shutil.rmtree(directory)
    return code


def stop_processes(processes: list[subprocess.Popen[bytes]]) -> None:
    """Stop processes with SIGTERM, or else with SIGKILL, and wait for them."""
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(20)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def last_log_line(path: str | Path) -> str:
    """Return the last critical line of a node's output, or else the last line."""
    written = Path(path).read_text("utf-8", "replace").strip().split("\n")
    reasons = [line for line in written if "#critical]" in line]
    return (reasons or written)[-1]


def child_environment() -> dict[str, str]:
    """Return an environment in which a child process imports this copy of the package, and so finds the plugin."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, [_ROOT, os.environ.get("PYTHONPATH")]))}


def free_ports(count: int) -> list[int]:
    """Return ports that nothing listens on.

    They are below the kernel's ephemeral port range. Otherwise a node that is killed and restarted would sometimes find
    its port taken by an outgoing connection.
    """
    try:
        with open("/proc/sys/net/ipv4/ip_local_port_range", encoding="ascii") as file:
            below = int(file.read().split()[0])
    except OSError:
        below = 32768
    candidates = range(max(1024, below - 12_000), below) if below > 2048 else range(1)
    found: list[int] = []
    sockets = []
    try:
        for _ in range(1000):
            if len(found) == count:
                return found
            port = random.choice(candidates)
            sockets.append(probe := socket.socket())
            try:
                probe.bind((_HOST, port))
            except OSError:
                continue
            found.append(probe.getsockname()[1])
    finally:
        for probe in sockets:
            probe.close()
    raise ClusterFailed(f"no {count} free ports on {_HOST}")
