"""The programs of a Kubernetes control plane, and a client of its API. Without a kubelet, no pod ever runs."""

from __future__ import annotations

import json
import re
import secrets
import select
import shutil
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests import ROOT
from tests.kits.real_nodes.clusters import HOST
from tests.kits.system import free_ports
from zlayer_consensus.tls import CertificateAuthority

from ._environment import Failed, until

VERSION = "1.34.3"
PROGRAMS = ROOT / ".venv-kubernetes" / "bin"
EVENT_SECONDS = 4
"""How long the API server keeps an event."""

Object = dict[str, Any]


def _is_installed() -> bool:
    return any(PROGRAMS.parent.glob(f"conda-meta/kubernetes-server-{VERSION}-*.json"))


def missing() -> str:
    """Return what this machine lacks, or an empty string."""
    if _is_installed() or shutil.which("micromamba"):
        return ""
    return "micromamba, which installs Kubernetes from conda-forge, is not installed; see https://mamba.readthedocs.io/"


def install() -> None:
    """Install Kubernetes, unless it is there."""
    if not _is_installed():
        print(f"Installing into {PROGRAMS.parent.name} ...", flush=True)
        options = ["--yes", "--quiet", f"--prefix={PROGRAMS.parent}", "--channel=conda-forge"]
        subprocess.run(["micromamba", "create", *options, f"kubernetes-server={VERSION}"], check=True)


class Refused(Failed):
    """The API server has responded with an error."""

    def __init__(self, request: str, status: int, text: str) -> None:
        super().__init__(f"{request}: {status} {text[:500]}")
        self.status = status


class ControlPlane:
    """Starts the programs, each with its log in a directory. The end of a ``with`` statement kills them.

    :param store_options: the API server's options that name the store.
    """

    def __init__(self, directory: Path, store_options: Sequence[str]) -> None:
        self._directory = directory
        self._store_options = store_options
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._idle: list[HTTPSConnection] = []
        self._token = secrets.token_hex(16)
        [self._port] = free_ports(1)
        [folder] = CertificateAuthority(str(directory / "certificates")).issue({"api": [HOST]})
        self._files = Path(folder)
        authority = str(self._files / "authority.pem")
        self._context = ssl.create_default_context(cafile=authority)
        signing_key = ec.generate_private_key(ec.SECP256R1())
        (directory / "signing.pem").write_bytes(
            signing_key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        )
        (directory / "tokens").write_text(f"{self._token},tester,1,system:masters\n", encoding="utf-8")
        sections = {
            "cluster": {"server": f"https://{HOST}:{self._port}", "certificate-authority": authority},
            "user": {"token": self._token},
            "context": {"cluster": "it", "user": "it"},
        }
        config = {f"{kind}s": [{"name": "it", kind: fields}] for kind, fields in sections.items()}
        (directory / "kubeconfig").write_text(json.dumps({**config, "current-context": "it"}), encoding="utf-8")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def _run(self, program: str, *options: str) -> None:
        with (self._directory / f"{program}.log").open("ab") as log:
            command = [str(PROGRAMS / program), *options]
            self._processes[program] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start_api_server(self, *options: str) -> None:
        """Start the API server, and wait until it is ready. It has no cache for secrets."""
        key = self._directory / "signing.pem"
        self._run(
            "kube-apiserver",
            *self._store_options,
            *(f"--bind-address={HOST}", f"--secure-port={self._port}"),
            *(f"--tls-cert-file={self._files}/certificate.pem", f"--tls-private-key-file={self._files}/key.pem"),
            *(f"--token-auth-file={self._directory / 'tokens'}", "--authorization-mode=RBAC"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/24"),
            "--advertise-address=203.0.113.1",  # it refuses a loopback address here, and never uses this one
            *("--watch-cache-sizes=secrets#0", f"--event-ttl={EVENT_SECONDS}s"),
            *options,
        )

        def is_ready() -> bool:
            self.check_processes()
            with suppress(Refused, OSError, HTTPException):
                return self.text("GET", "/readyz") == "ok"
            return False

        until("the API server is ready", is_ready)

    def start_controllers(self) -> None:
        """Start the controller manager and the scheduler."""
        # Each exits if it cannot renew its leadership in time, and the default of 10 s needs an idle machine.
        leadership = ("--leader-elect-renew-deadline=50s", "--leader-elect-lease-duration=60s")
        for program in ("kube-controller-manager", "kube-scheduler"):
            self._run(program, "--secure-port=0", f"--kubeconfig={self._directory / 'kubeconfig'}", *leadership)

    def check_processes(self) -> None:
        """:raises Failed: if a program has exited."""
        if ended := [program for program, process in self._processes.items() if process.poll() is not None]:
            raise Failed(f"{ended[0]} has exited; see {self._directory / ended[0]}.log")

    def kill(self) -> None:
        """Kill all programs."""
        for process in self._processes.values():
            process.kill()
            process.wait()
        self._processes.clear()
        while self._idle:
            self._idle.pop().close()

    @contextmanager
    def _send(self, method: str, path: str, body: Object | None, query: Object) -> Iterator[HTTPResponse]:
        """Yield a response. Its connection is used again if the block has read it all: a handshake is expensive."""
        try:
            connection = self._idle.pop()
            if connection.sock and select.select([connection.sock], [], [], 0)[0]:
                connection.close()  # the server has closed it; the request opens it again
        except IndexError:
            connection = HTTPSConnection(HOST, self._port, timeout=120, context=self._context)
        media_type = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{media_type}"}
        content = None if body is None else json.dumps(body).encode()
        try:
            connection.request(method, f"{path}?{urlencode(query)}", content, headers)
            response = connection.getresponse()
            if response.status >= 300:
                raise Refused(f"{method} {path}", response.status, response.read().decode())
            yield response
        except BaseException:
            connection.close()
            raise
        self._idle.append(connection)

    def text(self, method: str, path: str, body: Object | None = None, **query: object) -> str:
        """Send a request, and return the body of the response.

        :raises Refused: if it is an error.
        """
        with self._send(method, path, body, query) as response:
            return response.read().decode()

    def call(self, method: str, path: str, body: Object | None = None, **query: object) -> Object:
        """Like :meth:`text`, for a response of JSON."""
        found: Object = json.loads(self.text(method, path, body, **query))
        return found

    def status(self, method: str, path: str, body: Object | None = None, **query: object) -> int:
        """Send a request, and return the status of its error, or 200 for any success."""
        try:
            self.text(method, path, body, **query)
        except Refused as error:
            return error.status
        return 200

    def create(self, path: str, name: str, labels: Object | None = None, **fields: object) -> Object:
        """Create an object, and return it."""
        return self.call("POST", path, {"metadata": {"name": name, "labels": labels}, **fields})

    def watch(self, path: str, after: int, seconds: int = 60) -> Iterator[tuple[str, Object]]:
        """Yield the type and the object of each event after a revision, for some seconds at most."""
        query = {"watch": "true", "resourceVersion": after, "timeoutSeconds": seconds}
        with self._send("GET", path, None, query) as response:
            for event in map(json.loads, response):
                yield event["type"], event["object"]

    def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the API server's samples of a metric that have these labels."""
        total = 0.0
        for line in self.text("GET", "/metrics").splitlines():
            if line.startswith(name + "{") and labels.items() <= set(re.findall(r'(\w+)="([^"]*)"', line)):
                total += float(line.rpartition(" ")[2])
        return total
