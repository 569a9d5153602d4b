"""The clusters that are measured: real processes on this machine, with the interface that the load needs."""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import time
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Callable, Mapping
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, Self, TypeVar

from tests import ROOT
from tests.kits.applications import keys
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.system import child_environment, free_ports
from zlayer_consensus.tls import CertificateAuthority

__all__ = ["Checkout", "Etcd", "HttpCluster", "MeasuredCluster", "ZLayer", "post", "request_json", "wait_for"]

HOST = "127.0.0.1"
T = TypeVar("T")


class MeasuredCluster(ABC):
    """A cluster of processes. The constructor starts them, and leaving a ``with`` block stops them.

    :ivar nodes: the number of nodes, which are numbered from 0.
    """

    nodes: int

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.stop()

    @abstractmethod
    def pid(self, node: int) -> int:
        """Return a node's process id."""

    @abstractmethod
    def leader(self) -> int:
        """Wait until a node leads, and return it."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the processes."""


class HttpCluster(MeasuredCluster):
    """A cluster that serves keys and values by HTTP."""

    tls: bool | ssl.SSLContext = False
    """Whether clients have to use TLS; or a context for that, if they need a certificate."""
    token = ""
    """The token that clients have to send, if any."""

    @abstractmethod
    def wait_ready(self) -> None:
        """Wait until all nodes serve clients."""

    @abstractmethod
    def address(self, node: int) -> tuple[str, int]:
        """Return where a node serves clients."""

    @abstractmethod
    def restart(self, node: int) -> None:
        """Start a node again after its process was killed."""

    @abstractmethod
    def put(self, key: bytes, value: bytes) -> bytes:
        """Return a request that sets a key."""

    @abstractmethod
    def get(self, key: bytes) -> bytes:
        """Return a request for a linearizable read of a key."""


class ZLayer(HttpCluster):
    """Nodes of this project: ``twistd zconsensus``, with files.

    :param directory: where they keep their data.
    :param source: the checkout whose code they run; by default this one.
    :param encrypted: whether they use TLS between them.
    :param client_tls: whether they use TLS towards clients.
    :param transport: how they call each other; empty for the nodes' default.
    :param token: a token that they require. Its client is named ``demo``.
    :param variables: further settings, as environment variables.
    """

    application = keys.NAME
    """What the nodes run, unless the constructor is given another application."""
    keys_path = b"/v1/keys"
    """Where that application serves keys."""

    def __init__(
        self,
        directory: str,
        nodes: int = 3,
        *,
        source: str | None = None,
        raft: Mapping[str, Any] | None = None,
        storage: Mapping[str, Any] | None = None,
        application: str = "",
        encrypted: bool = False,
        client_tls: bool = False,
        transport: str = "",
        token: str = "",
        variables: Mapping[str, str] | None = None,
    ) -> None:
        os.makedirs(directory)
        self.nodes = nodes
        environment = child_environment() | {"ZCONSENSUS_NODE__TRANSPORT": transport, **(variables or {})}
        self.tls, self.token = client_tls, token
        if client_tls:
            files = _certificate(os.path.join(directory, "server"))
            environment |= {f"ZCONSENSUS_TLS__CLIENT__{kind.upper()}": files[kind] for kind in ("certificate", "key")}
        if source is not None:
            environment["PYTHONPATH"] = os.path.abspath(source)
        # Without a reactor: nothing here sends requests through it.
        self.processes = LocalCluster(
            directory,
            None,
            raft=raft,
            storage=storage,
            application=application or self.application,
            token=token,
            encrypted=encrypted,
            environment=environment,
        )
        self.processes.start(nodes)

    def wait_ready(self) -> None:
        def ready() -> bool:
            for node in self.processes.nodes.values():
                if not node.running:
                    raise RuntimeError(f"a node has ended: {node.last_log_line()}")
            return all(request_json(self.address(node), "/ready", tls=self.tls) for node in range(self.nodes))

        wait_for(ready, seconds=600)  # its data may be large

    def address(self, node: int) -> tuple[str, int]:
        host, _, port = self.processes.nodes[node + 1].client_address.rpartition(":")
        return host, int(port)

    def pid(self, node: int) -> int:
        process = self.processes.nodes[node + 1].process
        assert process is not None
        return process.pid

    def restart(self, node: int) -> None:
        wait_for(lambda: not self.processes.nodes[node + 1].running)
        self.processes.restart(node + 1)

    def status(self, node: int) -> dict[str, Any]:
        """Return a node's status, or an empty dictionary if it does not respond."""
        return request_json(self.address(node), "/v1/status", tls=self.tls, token=self.token) or {}

    def leader(self) -> int:
        def leading() -> list[int]:
            return [node for node in range(self.nodes) if self.status(node).get("role") == "leader"]

        return wait_for(leading)[0]

    def put(self, key: bytes, value: bytes) -> bytes:
        head = b"PUT %b/%b HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n"
        return head % (self.keys_path, key, len(value)) + value

    def get(self, key: bytes) -> bytes:
        return b"GET %b/%b HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % (self.keys_path, key)

    def stop(self) -> None:
        self.processes.stop()


class Checkout(ZLayer):
    """Three nodes that run the product of any checkout with an application from the tests of this one.

    :ivar modules: a directory from which a process can import the same code.
    """

    def __init__(self, directory: str, source: str, application: str) -> None:
        self.modules = f"{directory}-modules"
        super().__init__(directory, application=application, variables={"PYTHONPATH": modules_of(source, self.modules)})


def modules_of(source: str, directory: str) -> str:
    """Return a ``PYTHONPATH`` with the product of a checkout, and the tests of this one, linked in a new directory."""
    os.makedirs(directory)
    os.symlink(os.path.abspath(f"{source}/zlayer_consensus"), f"{directory}/zlayer_consensus")
    for name in ("tests", "benchmarks"):
        os.symlink(ROOT / name, f"{directory}/{name}")
    return os.pathsep.join([directory, str(ROOT)])  # twistd finds its plugin in the second


class Etcd(HttpCluster):
    """Members of etcd, with its JSON gateway.

    :param peer_tls: whether members use TLS between them, and verify each other's certificates.
    :param client_tls: whether they use TLS towards clients.
    """

    def __init__(self, directory: str, nodes: int = 3, *, peer_tls: bool = False, client_tls: bool = False) -> None:
        self.nodes, self.tls = nodes, client_tls
        scheme = "https" if peer_tls else "http"
        files = _certificate(os.path.join(directory, "server"))
        own = {"cert-file": files["certificate"], "key-file": files["key"]}
        certificates = dict(own) if client_tls else {}
        if peer_tls:
            certificates |= {f"peer-{name}": path for name, path in own.items()}
            certificates |= {"peer-trusted-ca-file": files["authority"], "peer-client-cert-auth": "true"}
        ports = free_ports(2 * nodes)
        self._clients, peers = ports[:nodes], ports[nodes:]
        members = ",".join(f"n{number}={scheme}://{HOST}:{port}" for number, port in enumerate(peers))
        self._commands: list[tuple[list[str], str]] = []
        for number in range(nodes):
            home = os.path.join(directory, f"n{number}")
            os.makedirs(home)
            peer = f"{scheme}://{HOST}:{peers[number]}"
            client = f"{'https' if client_tls else 'http'}://{HOST}:{self._clients[number]}"
            arguments = {
                "name": f"n{number}",
                "data-dir": home,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "initial-cluster": members,
                # The default, 2 GiB, is full after some minutes of large values.
                "quota-backend-bytes": str(8 << 30),
                "log-level": "error",
                **certificates,
            }
            command = ["etcd", *(f"--{name}={value}" for name, value in arguments.items())]
            self._commands.append((command, os.path.join(home, "log.txt")))
        self._processes = [self._start(number) for number in range(nodes)]

    def _start(self, node: int) -> subprocess.Popen[bytes]:
        command, path = self._commands[node]
        with open(path, "ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def restart(self, node: int) -> None:
        self._processes[node].wait()
        self._processes[node] = self._start(node)

    def wait_ready(self) -> None:
        wait_for(lambda: all(request_json(self.address(node), "/health", tls=self.tls) for node in range(self.nodes)))

    @staticmethod
    def missing() -> str:
        """Return installation advice if etcd is not installed, and otherwise an empty string."""
        return "" if shutil.which("etcd") else "etcd is not installed; on Debian and Ubuntu: apt install etcd-server"

    @staticmethod
    def version() -> str:
        """Return the version that is installed."""
        output = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
        return output.splitlines()[0].rpartition(" ")[2]

    @classmethod
    def name(cls, protocol: str = "JSON") -> str:
        """Return its name in the results: every comparison names the version and the protocol."""
        return f"etcd {cls.version()}, {protocol}"

    def address(self, node: int) -> tuple[str, int]:
        return HOST, self._clients[node]

    def pid(self, node: int) -> int:
        return self._processes[node].pid

    def leader(self) -> int:
        def leading() -> list[int]:
            found = [
                request_json(self.address(node), "/v3/maintenance/status", {}, tls=self.tls) or {}
                for node in range(self.nodes)
            ]
            return [
                node for node, each in enumerate(found) if each and each["header"]["member_id"] == each.get("leader")
            ]

        return wait_for(leading)[0]

    @staticmethod
    def put(key: bytes, value: bytes) -> bytes:
        return post("/v3/kv/put", {"key": b64encode(key).decode(), "value": b64encode(value).decode()})

    @staticmethod
    def get(key: bytes) -> bytes:
        return post("/v3/kv/range", {"key": b64encode(key).decode()})

    def stop(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait(20)


def _certificate(directory: str) -> dict[str, str]:
    """Issue a certificate for the loopback address, and return the paths of its files."""
    CertificateAuthority(directory).issue({"server": [HOST]})
    return {kind: os.path.join(directory, "server", f"{kind}.pem") for kind in ("certificate", "key", "authority")}


def post(path: str, body: Any) -> bytes:
    """Return a request with a body of JSON."""
    head = "POST {} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{}"
    text = json.dumps(body)
    return head.format(path, len(text), text).encode()


def request_json(
    address: tuple[str, int],
    path: str,
    body: Any = None,
    timeout: float = 5.0,
    *,
    tls: bool | ssl.SSLContext = False,
    token: str = "",
) -> Any:
    """Send a GET, or a POST if there is a body. Return the response's JSON if its status is 200, and otherwise None."""
    connection = HTTPConnection(*address, timeout=timeout)
    if isinstance(tls, ssl.SSLContext):
        connection = HTTPSConnection(*address, timeout=timeout, context=tls)
    elif tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(*address, timeout=timeout, context=context)
    try:
        text = None if body is None else json.dumps(body)
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
        connection.request("GET" if body is None else "POST", path, text, headers)
        response = connection.getresponse()
        content = response.read()
        return json.loads(content) if response.status == 200 else None
    except (OSError, HTTPException):
        return None
    finally:
        connection.close()


def wait_for(condition: Callable[[], T], seconds: float = 60.0, pause: float = 0.05) -> T:
    """Poll a condition until its result is true, and return that result.

    :raises TimeoutError: if it takes too long.
    """
    end = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() > end:
            raise TimeoutError(f"not within {seconds:g} s")
        time.sleep(pause)
    return found
