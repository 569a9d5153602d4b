"""A local cluster of real ``twistd`` processes, which a test controls from its reactor.

All nodes listen on 127.0.0.1. Signals are sent only to processes that were started here.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import attrs
from treq.client import HTTPClient
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.web.client import Agent, HTTPConnectionPool
from twisted.web.http_headers import Headers

from tests.kits.applications import keys
from tests.kits.applications.counter import COUNTER
from tests.kits.system import TWISTD, ClusterFailed, child_environment, free_ports, last_log_line
from zlayer_consensus import Application
from zlayer_consensus.client import ApplicationClient, ClusterClient
from zlayer_consensus.tls import CertificateAuthority

_Client = TypeVar("_Client", bound=ClusterClient)
_HOST = "127.0.0.1"
# Seconds for each request and each wait: an election on a busy machine may take several attempts.
_TIMEOUT = 60.0


@attrs.define
class LocalNode:
    """One node: its directory, its addresses, and its process, if it has one."""

    node_id: int
    directory: str
    peer_address: str
    client_address: str
    process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """The URL of its client interface."""
        return f"http://{self.client_address}"

    @property
    def running(self) -> bool:
        """Whether its process exists. It may be suspended by a signal."""
        return self.process is not None and self.process.poll() is None

    @property
    def log_path(self) -> str:
        """The file with its output."""
        return os.path.join(self.directory, "log.txt")

    def last_log_line(self) -> str:
        """Return the last critical line of its output, or else the last line."""
        return last_log_line(self.log_path) if os.path.exists(self.log_path) else ""


class LocalCluster:
    """Starts, stops and monitors nodes.

    :param directory: an existing directory, in which each node gets its own.
    :param reactor: the reactor for HTTP requests. Other methods do not need it.
    :param raft: settings for every node's ``[raft]`` table.
    :param storage: settings for every node's ``[storage]`` table.
    :param application: the application, as in the configuration file.
    :param token: a token that the nodes ask their clients for; empty if they ask for none. :meth:`request` sends it.
    :param encrypted: whether the nodes use TLS between them.
    :param environment: the environment of the nodes' processes; by default :func:`child_environment`.
    :param anonymous: whether nodes without a token serve anybody, as :meth:`request` and clients of 0.11 need.
    """

    def __init__(
        self,
        directory: str,
        reactor: Any,
        *,
        raft: Mapping[str, Any] | None = None,
        storage: Mapping[str, Any] | None = None,
        application: str = keys.NAME,
        token: str = "",
        encrypted: bool = True,
        environment: Mapping[str, str] | None = None,
        anonymous: bool = True,
    ) -> None:
        self.nodes: dict[int, LocalNode] = {}
        self.directory = directory
        self.certificates = os.path.join(directory, "certificates")
        """The directory with the CA and the certificates of all nodes."""
        self._reactor = reactor
        self._tables = {"raft": dict(raft or {}), "storage": dict(storage or {})}
        self.application = application
        self._token = token
        self._is_open = anonymous and not token
        self._encrypted = encrypted
        self._environment = environment
        self._clients: list[ClusterClient] = []
        self._pool = HTTPConnectionPool(reactor)
        # Shorter than the nodes' idle timeout, so that no request uses a connection that a node is closing.
        self._pool.cachedConnectionTimeout = 20
        self._pool.retryAutomatically = False
        self._pool.maxPersistentPerHost = 64
        self.http = HTTPClient(Agent(reactor, pool=self._pool, connectTimeout=5))

    def start(self, count: int) -> None:
        """Start ``count`` nodes, the initial members of the cluster."""
        self.prepare(count)
        for node_id in self.nodes:
            self.restart(node_id)

    def prepare(self, count: int) -> None:
        """Create directories and configuration files for ``count`` initial members, without starting them."""
        ports = free_ports(2 * count)
        for at in range(count):
            self._make(at + 1, ports[2 * at], ports[2 * at + 1])
        rows = [
            f'    {{ id = {node.node_id}, peer = "{node.peer_address}", client = "{node.client_address}" }},'
            for node in self.nodes.values()
        ]
        for node in self.nodes.values():
            self._write_config(node, "\n".join(["members = [", *rows, "]"]))

    def add_node(self) -> LocalNode:
        """Start another node, which joins the cluster once the caller has made it a member."""
        peer, client = free_ports(2)
        join = [node.peer_address for node in self.nodes.values() if node.running]
        node = self._make(max(self.nodes) + 1, peer, client)
        self._write_config(node, f"join = {json.dumps(join)}")
        self.restart(node.node_id)
        return node

    def restart(self, node_id: int) -> None:
        """Start a node's process with its existing data."""
        node = self.nodes[node_id]
        if node.running:
            raise ClusterFailed(f"node {node_id} is already running")
        node.process = self._spawn(node, ["-n", "--pidfile=", "zconsensus", "--config", "node.toml"])

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        """Start ``twistd`` with these arguments in the node's directory; its output goes to the node's log."""
        with open(node.log_path, "ab") as output:
            return subprocess.Popen(
                [*TWISTD, *arguments],
                cwd=node.directory,
                env=self._environment or child_environment(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                # Ctrl-C must reach only this program, which then stops the nodes cleanly.
                start_new_session=True,
            )

    def kill(self, node_id: int, sig: int = signal.SIGKILL) -> None:
        """Send a signal to a node's process; after SIGKILL, wait for its end."""
        process = self.nodes[node_id].process
        if process is None or process.poll() is not None:
            raise ClusterFailed(f"node {node_id} is not running")
        process.send_signal(sig)
        if sig == signal.SIGKILL:
            process.wait()

    def stop(self, timeout: float = 20.0) -> dict[int, int]:
        """Stop every node with SIGTERM, and after the timeout with SIGKILL; return the exit codes.

        This blocks, so that it also works while the interpreter exits.
        """
        processes = {node.node_id: node.process for node in self.nodes.values() if node.process is not None}
        for process in processes.values():
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
                # Resumes a process that was suspended by a signal.
                process.send_signal(signal.SIGCONT)
        deadline = time.monotonic() + timeout
        codes = {}
        for node_id, process in processes.items():
            try:
                codes[node_id] = process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                codes[node_id] = process.wait()
        return codes

    def client(self, application: Application[Any, Any, Any] = COUNTER) -> ApplicationClient:
        """Return a client of an application, by default of ``tests.kits.applications.counter``."""
        return self.connect(
            lambda reactor, addresses, **options: ApplicationClient(reactor, application, addresses, **options)
        )

    def connect(self, kind: Callable[..., _Client]) -> _Client:
        """Return a client of this kind that knows the running nodes. :meth:`close` closes it."""
        running = [node.client_address for node in self.nodes.values() if node.running]
        client = kind(self._reactor, running, token=self._token, timeout=_TIMEOUT)
        self._clients.append(client)
        return client

    def close(self) -> Deferred[Any]:
        """Close the connections of all clients."""
        return gatherResults([self._pool.closeCachedConnections(), *(client.close() for client in self._clients)])

    async def request(
        self,
        node_id: int,
        method: str,
        path: str,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = _TIMEOUT,
    ) -> tuple[int, dict[str, str], bytes]:
        """Send one request to a node's client interface; return status, headers and body.

        :raises Exception: the error of treq if there is no response.
        """
        # Not treq's own timeout, whose error is the same as for a cancellation by the caller.
        requesting = self.http.request(
            method,
            self.nodes[node_id].url + path,
            data=body,
            headers=Headers({name: [value] for name, value in {**self.credentials(), **(headers or {})}.items()}),
            reactor=self._reactor,
            allow_redirects=False,
            unbuffered=True,
        )
        response = await requesting.addTimeout(timeout, self._reactor)
        names = {name.decode().lower(): values[0].decode() for name, values in response.headers.getAllRawHeaders()}
        return response.code, names, await response.content().addTimeout(timeout, self._reactor)

    def credentials(self) -> dict[str, str]:
        """Return the headers with which the nodes admit a request."""
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    async def status(self, node_id: int, timeout: float = _TIMEOUT) -> dict[str, Any]:
        """Return a node's status.

        :raises ClusterFailed: if it responds with an error.
        """
        code, _, body = await self.request(node_id, "GET", "/v1/status", timeout=timeout)
        if code != 200:
            raise ClusterFailed(f"node {node_id} responded with {code}: {body.decode(errors='replace')}")
        status: dict[str, Any] = json.loads(body)
        return status

    async def wait_ready(self, node_ids: Iterable[int] | None = None, timeout: float = _TIMEOUT) -> None:
        """Wait until nodes are ready, that is, have caught up with the leader.

        :raises ClusterFailed: if a node takes too long, or its process ends.
        """
        await self._wait_for("/ready", node_ids, timeout)

    async def wait_live(self, node_ids: Iterable[int], timeout: float = _TIMEOUT) -> None:
        """Wait until nodes have recovered their data; they need not belong to a cluster yet.

        :raises ClusterFailed: if a node takes too long, or its process ends.
        """
        await self._wait_for("/v1/status", node_ids, timeout)

    async def _wait_for(self, path: str, node_ids: Iterable[int] | None, timeout: float) -> None:
        deadline = self._reactor.seconds() + timeout
        for node_id in list(self.nodes if node_ids is None else node_ids):
            response = "nothing"
            while True:
                self._expect_running(node_id)
                try:
                    code, _, body = await self.request(node_id, "GET", path, timeout=5)
                except CancelledError:
                    raise
                except Exception as error:
                    # The process is still starting, so any connection error is possible.
                    response = type(error).__name__
                else:
                    if code == 200:
                        break
                    response = f"{code} {body.decode(errors='replace')}"
                if self._reactor.seconds() > deadline:
                    raise ClusterFailed(f"node {node_id}: no 200 at {path} within {timeout:g} s; last: {response}")
                await self.sleep(0.1)

    async def leader(self, timeout: float = _TIMEOUT, besides: int | None = None) -> int:
        """Wait until a running node leads, and return its id.

        :param besides: a node to ignore, such as a former leader that may not know yet that it was replaced.
        :raises ClusterFailed: if there is none in time.
        """
        deadline = self._reactor.seconds() + timeout
        while True:
            leading: list[tuple[int, int]] = []
            for node in self.nodes.values():
                if not node.running or node.node_id == besides:
                    continue
                try:
                    status = await self.status(node.node_id, timeout=2)
                except CancelledError:
                    raise
                except Exception:
                    # Starting, stopping or stalled: then it does not count as the leader.
                    continue
                if status["role"] == "leader":
                    leading.append((status["term"], node.node_id))
            if leading:
                return max(leading)[1]
            if self._reactor.seconds() > deadline:
                raise ClusterFailed(f"no node leads after {timeout:g} s")
            await self.sleep(0.1)

    async def wait_logged(self, text: str, *node_ids: int) -> str:
        """Wait until one of these nodes, by default of all, has logged a text; return the output of them all.

        A thread writes a node's log, so a line can appear after the response of the request that has caused it.

        :raises ClusterFailed: if that takes too long.
        """
        paths = [Path(self.nodes[node_id].log_path) for node_id in node_ids or self.nodes]
        deadline = self._reactor.seconds() + _TIMEOUT
        while True:
            output = "".join(path.read_text("utf-8", "replace") for path in paths)
            if text in output:
                return output
            if self._reactor.seconds() > deadline:
                raise ClusterFailed(f"{text!r} was not logged within {_TIMEOUT:g} s: {output}")
            await self.sleep(0.05)

    def sleep(self, seconds: float) -> Deferred[None]:
        """Return a Deferred that fires after some time."""
        return deferLater(self._reactor, seconds)

    def _expect_running(self, node_id: int) -> None:
        node = self.nodes[node_id]
        if not node.running:
            code = node.process.poll() if node.process else None
            raise ClusterFailed(f"node {node_id} ended with exit code {code}; its last line: {node.last_log_line()}")

    def _make(self, node_id: int, peer: int, client: int) -> LocalNode:
        directory = os.path.join(self.directory, f"node{node_id}")
        os.makedirs(directory, exist_ok=True)  # it may be a file system of its own
        CertificateAuthority(self.certificates).issue({f"node-{node_id}": []})
        node = self.nodes[node_id] = LocalNode(node_id, directory, f"{_HOST}:{peer}", f"{_HOST}:{client}")
        return node

    def _certificate_files(self, node_id: int) -> dict[str, str]:
        folder = os.path.join(os.path.abspath(self.certificates), f"node-{node_id}")
        return {kind: os.path.join(folder, f"{kind}.pem") for kind in ("certificate", "key", "authority", "crl")}

    def _write_config(self, node: LocalNode, cluster: str) -> None:
        peer, client = (
            "tcp:{1}:interface={0}".format(*address.split(":")) for address in (node.peer_address, node.client_address)
        )
        tls = [f"{kind} = {json.dumps(path)}" for kind, path in self._certificate_files(node.node_id).items()]
        lines = [
            "[node]",
            f"id = {node.node_id}",
            'data_dir = "data"',
            f"application = {json.dumps(self.application)}",
            "[listen]",
            f'peer = "{peer}"',
            f'client = "{client}"',
            f"allow_anonymous = {json.dumps(self._is_open)}",
            "[tls.peer]",
            *(tls if self._encrypted else ["insecure = true"]),
            "[advertise]",
            f'peer = "{node.peer_address}"',
            f'client = "{node.client_address}"',
            "[cluster]",
            cluster,
        ]
        for name, table in self._tables.items():
            lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in table.items())]
        if self._token:
            lines += ["[clients.demo]", 'token = "token"', 'read = [""]', 'write = [""]', "administer = true"]
            path = os.path.join(node.directory, "token")
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="ascii") as file:
                file.write(self._token)
        with open(os.path.join(node.directory, "node.toml"), "w", encoding="utf-8") as file:
            file.write("\n".join([*lines, ""]))
