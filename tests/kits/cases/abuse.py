"""A running node for hostile input, and the attacks that go through the routes of an application with keys."""

from __future__ import annotations

import dataclasses
import json
import re
import signal
import socket
import ssl
import struct
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.real_nodes.forked_cluster import ForkedCluster
from tests.kits.real_nodes.processes import STEADY_LEADER
from tests.kits.web.sessions import session_headers
from zlayer_consensus.network import (
    Envelope,
    RpcRequest,
)
from zlayer_consensus.network._codec import encode_request
from zlayer_consensus.network._http._headers import identity_headers
from zlayer_consensus.raft import (
    RunId,
)
from zlayer_consensus.testing._contracts._network import REQUESTS
from zlayer_consensus.tls import CertificateAuthority

TIMEOUT = 60.0
"""Seconds to wait for something that takes a few seconds on an idle machine."""
JSON = {"Content-Type": "application/json"}
PENDING = 16
"""The limit on pending proposals."""
TOKENS = {"demo": "correct-horse-battery-staple", "reader": "wrong-horse-battery-staple"}
MAX_MEMORY_KIB = 400 << 10
"""The limit on the node's peak memory: several times what it needs when idle."""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def code(self) -> Any:
        """The code of an error of the client interface."""
        return json.loads(self.body)["code"]


def read_responses(connection: socket.socket) -> list[Response]:
    """Read all responses until one of them ends the connection."""
    found: list[Response] = []
    with connection, connection.makefile("rb") as stream:
        while not found or found[-1].headers.get("connection") != "close":
            status = int(stream.readline().split()[1])
            lines = iter(stream.readline, b"\r\n")
            split = (line.decode("latin-1").partition(":") for line in lines)
            headers = {name.lower(): value.strip() for name, _, value in split}
            found.append(Response(status, headers, stream.read(int(headers["content-length"]))))
    return found


def request(method: str, path: str, headers: dict[str, str], body: bytes | None = None) -> bytes:
    lengths = {} if body is None else {"Content-Length": str(len(body))}
    usual = {"Host": "127.0.0.1", "Authorization": f"Bearer {TOKENS['demo']}"}
    lines = [f"{name}: {value}" for name, value in (usual | lengths | headers).items()]
    return "\r\n".join([f"{method} {path} HTTP/1.1", *lines, "", ""]).encode("latin-1") + (body or b"")


END = request("GET", "/end", {"Connection": "close"})
"""Ends a connection. With TLS, a client cannot close its side alone."""


class AbuseCases(SynchronousTestCase):
    """After each attack, ``tearDown`` checks that the node has kept its state and still accepts a write."""

    application: ClassVar[str]
    keys_path: ClassVar[str]
    """Where the application serves keys."""
    cluster: ClassVar[ForkedCluster]
    ports: ClassVar[dict[str, int]]
    certificates: ClassVar[str]
    contexts: ClassVar[dict[str, ssl.SSLContext]] = {}
    """TLS contexts, by the name in the caller's certificate."""

    @classmethod
    def setUpClass(cls) -> None:
        from twisted.internet import reactor

        directory = tempfile.TemporaryDirectory()
        cls.addClassCleanup(directory.cleanup)
        raft = {**STEADY_LEADER, "heartbeat_interval_ms": 50}
        raft["max_pending_proposals"] = PENDING
        raft["digest_interval"] = 0  # so that only writes change the log
        # A chunk behind a gap waits for half of rpc_timeout. That must end before the next election.
        cls.cluster = ForkedCluster(
            directory.name,
            reactor,
            raft={**raft, "rpc_timeout": 0.4},
            token=TOKENS["demo"],
            application=cls.application,
        )
        cls.addClassCleanup(cls.cluster.stop)
        cls.cluster.prepare(1)
        cls.contexts.clear()
        cls.certificates = cls.cluster.certificates
        CertificateAuthority(cls.certificates).issue({"node-77": []}, ["alice"])
        own = Path(cls.certificates, "node-1")
        with Path(cls.cluster.nodes[1].directory, "node.toml").open("a") as config:
            config.write(f'[tls.client]\ncertificate = "{own}/certificate.pem"\nkey = "{own}/key.pem"\n')
            config.write('[clients.reader]\ntoken = "reader"\nread = [""]\n[log]\nlevel = "debug"\n')
        Path(cls.cluster.nodes[1].directory, "reader").touch(0o600)
        Path(cls.cluster.nodes[1].directory, "reader").write_text(TOKENS["reader"])
        cls.cluster.restart(1)
        node = cls.cluster.nodes[1]
        cls.ports = {
            "peer": int(node.peer_address.rpartition(":")[2]),
            "client": int(node.client_address.rpartition(":")[2]),
        }
        cls.wait_ready()
        # After a restart the term is 2, so a test can send a message from an older term.
        cls.cluster.kill(1)
        cls.cluster.restart(1)
        cls.wait_ready()

    @classmethod
    def wait_ready(cls) -> None:
        cls.wait_until("the node is ready", cls.is_ready)

    @classmethod
    def wait_until(cls, what: str, condition: Callable[[], Any]) -> Any:
        """Wait until a condition holds, and return its value. Fail if the node ends, or if that takes too long."""
        deadline = time.monotonic() + TIMEOUT
        while not (found := condition()):
            node = cls.cluster.nodes[1]
            if not node.running or time.monotonic() > deadline:
                raise AssertionError(f"gave up waiting until {what}: {node.last_log_line()}")
            time.sleep(0.05)
        return found

    @classmethod
    def is_ready(cls) -> bool:
        try:
            return cls.get("/ready").status == 200
        except OSError:
            return False

    @classmethod
    def connect(cls, listener: str, name: str = "node-77") -> socket.socket:
        """Connect with TLS.

        :param name: whose certificate to present to the peer listener; empty for no certificate.
        """
        name = "" if listener == "client" else name
        if name not in cls.contexts:
            context = cls.contexts[name] = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(Path(cls.certificates, "node-1", "authority.pem"))
            if name:
                own = Path(cls.certificates, name)
                context.load_cert_chain(own / "certificate.pem", own / "key.pem")
        return cls.contexts[name].wrap_socket(socket.create_connection(("127.0.0.1", cls.ports[listener]), TIMEOUT))

    @classmethod
    def send(cls, listener: str, data: bytes, name: str = "node-77") -> list[Response]:
        """Send bytes on a connection of their own, and return all responses."""
        connection = cls.connect(listener, name)
        connection.sendall(data + END)
        found = read_responses(connection)
        return found[:-1] if found[-1].status == 404 and len(found) > 1 else found

    @classmethod
    def get(cls, path: str) -> Response:
        return cls.send("client", request("GET", path, {}))[0]

    def setUp(self) -> None:
        if not hasattr(self, "cluster"):
            self.skipTest("needs pytest: these tests share one node, and trial does not call setUpClass")
        self.writes = 0
        self.before = self.state()
        status = json.loads(self.get("/v1/status").body)
        self.term = status["term"]
        run_id = RunId(1, b"outsider")
        self.envelope = Envelope(
            bytes.fromhex(status["cluster_id"]), 77, b"s" * 16, 1, bytes.fromhex(status["incarnation"]), run_id
        )

    def state(self) -> dict[str, Any]:
        status = json.loads(self.get("/v1/status").body)
        return {name: status[name] for name in ("role", "term", "last", "members", "stopped")}

    def tearDown(self) -> None:
        """Check that only successful writes changed the node's state, and that it still accepts a write."""
        after = self.state()
        self.before["last"]["index"] += self.writes
        self.assertEqual(after, self.before)
        self.assertEqual(self.put("after", b"value").status, 200)
        self.assertEqual(self.get(f"{self.keys_path}/after").body, b"value")
        with open(self.cluster.nodes[1].log_path, encoding="utf-8") as log:
            text = log.read()
        self.assertNotIn("Traceback", text)
        self.assertNotIn("Unhandled", text)
        for token in TOKENS.values():  # no secret is logged
            self.assertNotIn(token, text)
        process = self.cluster.nodes[1].process
        assert process is not None
        [peak] = re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())
        self.assertLess(int(peak), MAX_MEMORY_KIB)

    def put(self, key: str, value: bytes, **headers: str) -> Response:
        [response] = self.send("client", request("PUT", f"{self.keys_path}/{key}", headers, value))
        return response

    def post(self, path: str, value: Any, method: str = "POST") -> Response:
        [response] = self.send("client", request(method, path, JSON, json.dumps(value).encode()))
        return response

    # Peer messages

    def message(self, message: RpcRequest, body: bytes | None = None, **changes: Any) -> bytes:
        """Encode a message as an HTTP request. ``changes`` override fields of the envelope or headers."""
        headers = {"Content-Type": "application/cbor", "X-ZLayer-Raft-Protocol": "1"}
        of_envelope = {field.name for field in dataclasses.fields(Envelope)} & changes.keys()
        envelope = dataclasses.replace(self.envelope, **{name: changes.pop(name) for name in of_envelope})
        headers |= {name.decode(): value.decode() for name, value in identity_headers(envelope)}
        name, encoded = encode_request(envelope, message, 1)
        headers |= {name.replace("_", "-"): value for name, value in changes.items()}
        headers = {name: value for name, value in headers.items() if value}
        return request("POST", f"/raft/{name}", headers, encoded if body is None else body)

    def assert_refused(self, status: int, *messages: bytes, listener: str = "peer", name: str = "node-77") -> None:
        """Assert that each message is refused with this status."""
        for message in messages:
            found = [response.status for response in self.send(listener, message, name)]
            self.assertEqual(found, [status], message[:300])

    def send_together(self, *requests: bytes) -> list[Response]:
        """Send requests while the node is suspended, so that all have arrived before it reads the first."""
        waiting = [self.connect("client") for _ in requests]
        process = self.cluster.nodes[1].process
        assert process is not None
        process.send_signal(signal.SIGSTOP)
        for connection, data in zip(waiting, requests, strict=True):
            connection.sendall(data)
        process.send_signal(signal.SIGCONT)
        found = []
        for connection in waiting:
            found += read_responses(connection)
        return found

    def send_corrupted(self, listener: str, seed: bytes) -> None:
        """Send variants of a request, in each of which one byte is wrong."""
        data = seed.replace(b"\r\n", b"\r\nAuthorization: Bearer %s\r\n" % TOKENS["demo"].encode(), 1)
        for at in range(0, min(len(data), 400), 80):
            with self.connect(listener) as connection:
                connection.sendall(data[:at] + bytes([data[at] ^ 0x11]) + data[at + 1 :])

    # Attacks that go through the application's routes

    def test_client_without_permission_gets_403(self) -> None:
        """A read-only client can neither write nor administer the cluster (A-04)."""
        reader = {"Authorization": f"Bearer {TOKENS['reader']}"}
        for method, path in (("POST", "/v1/snapshot"), ("DELETE", "/v1/members/1"), ("PUT", f"{self.keys_path}/key")):
            self.assert_refused(403, request(method, path, JSON | reader, b""), listener="client")
        self.assert_refused(
            403, request("PUT", f"{self.keys_path}/key", reader | {"Content-Length": "1000000"}), listener="client"
        )
        self.assertEqual(self.send("client", request("GET", self.keys_path, reader))[0].status, 200)

    def test_node_stays_responsive_when_clients_never_read_responses(self) -> None:
        """Clients that pipeline a hundred requests for 4 MB each and read nothing must not block other clients."""
        for key in range(4):
            self.assertEqual(self.put(f"large{key}", bytes(1_000_000)).status, 200)
        self.writes = 4
        connections = [self.connect("client") for _ in range(3)]
        for connection in connections:
            connection.sendall(request("GET", f"{self.keys_path}?stale=yes", {}) * 100)
        for _ in range(10):
            self.assertEqual(self.get("/health").status, 200)
        for connection in connections:
            connection.close()

    def test_excessive_content_length_gets_413(self) -> None:
        """The node responds before the body arrives, and does not send 100 Continue (A-10)."""
        for listener, path in (("peer", "/raft/vote"), ("client", f"{self.keys_path}/key")):
            for headers in ({}, {"Expect": "100-continue"}):
                head = request("POST" if listener == "peer" else "PUT", path, {"Content-Length": "999999999"} | headers)
                [response] = self.send(listener, head)
                self.assertEqual((response.status, response.headers["connection"]), (413, "close"))

    def test_oversized_chunked_body_is_refused(self) -> None:
        """
        A chunked body cannot bypass the size limit, whether its chunks are large or tiny. Announcing a huge chunk that
        never arrives does no harm either (A-11).
        """
        head = self.message(REQUESTS["vote"], b"").replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
        self.assert_refused(413, head + b"8000\r\n%s\r\n" % bytes(0x8000) * 4)
        self.assert_refused(400, head + b"1\r\nx\r\n" * 20_000)
        head = request("PUT", f"{self.keys_path}/key", {"Transfer-Encoding": "chunked"})
        self.assert_refused(413, head + b"200000\r\n" + bytes(0x200000) + b"\r\n0\r\n\r\n", listener="client")
        with self.connect("client") as connection:
            connection.sendall(head + b"F" * 16 + b"\r\nx")

    def test_pipelined_requests_are_executed_in_order(self) -> None:
        """Each read returns the value of the write just before it (A-16)."""
        wanted = [f"value {number}".encode() for number in range(50)]
        both = (
            request("PUT", f"{self.keys_path}/key", {}, value) + request("GET", f"{self.keys_path}/key", {})
            for value in wanted
        )
        found = self.send("client", b"".join(both))
        self.writes = 50
        self.assertEqual([response.status for response in found], [200] * 100)
        self.assertEqual([response.body for response in found[1::2]], wanted)

    def test_request_of_disconnected_client_is_executed_only_if_complete(self) -> None:
        """A complete request is executed once, although nobody reads the response (A-17)."""
        part = self.connect("client")
        # Close with a reset.
        part.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        for key, connection, missing in (("part", part, 1), ("whole", self.connect("client"), 0)):
            sent = request("PUT", f"{self.keys_path}/{key}", {}, b"value")
            connection.sendall(sent[: len(sent) - missing])
            connection.close()
        while (response := self.get(f"{self.keys_path}/whole")).status == 404:
            pass
        self.writes = 1
        self.assertEqual((response.body, response.headers["x-zlayer-version"]), (b"value", "1"))
        self.assertEqual(self.get(f"{self.keys_path}/part").status, 404)

    def test_oversized_value_gets_413_and_excess_proposals_get_429(self) -> None:
        """Both the size and the number of pending proposals are limited (A-28)."""
        self.assert_refused(
            413, request("PUT", f"{self.keys_path}/key", {}, bytes((1544 << 10) + 1)), listener="client"
        )
        refused: list[Response] = []
        while not refused:  # a slow machine may execute the first requests before it reads the last
            found = self.send_together(
                *[request("PUT", f"{self.keys_path}/key", {"Connection": "close"}, b"value")] * (4 * PENDING)
            )
            refused = [response for response in found if response.status != 200]
            self.writes += len(found) - len(refused)
        self.assertGreaterEqual(self.writes, PENDING)
        self.assertEqual({(response.status, response.headers["retry-after"]) for response in refused}, {(429, "1")})

    def test_unknown_session_and_reused_sequence_number_are_refused(self) -> None:
        """A sequence number may be repeated only with the same command, as in a retry (A-31)."""

        def write(session: dict[str, Any], value: bytes) -> Response:
            return self.put("key", value, **session_headers(session))

        session = json.loads(self.post("/v1/sessions", {}).body)
        self.assertEqual(write(session | {"session": 999_999}, b"value").code, "session_expired")
        self.assertEqual([write(session, b"value").status for _ in range(2)], [200, 200])
        self.assertEqual(write(session, b"another").code, "session_sequence_reused")
        self.writes = 4  # the unknown session is refused before the log
