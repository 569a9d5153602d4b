"""Hostile input on the sockets of a running node, which must go on leading and serving with its log unchanged.

Both listeners use TLS. Most attacks come from a non-member with a valid certificate or from a client with all
permissions, because these pass the most checks.
"""

from __future__ import annotations

import dataclasses
import json
import re
import select
import signal
import socket
import ssl
import struct
import tempfile
import time
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import cbor2
import pytest
from msgspec import structs
from twisted.trial.unittest import SynchronousTestCase

from tests.fuzz.targets import TARGETS
from tests.kits.real_nodes.forked_cluster import ForkedCluster
from zlayer_consensus.network import (
    Envelope,
    ForwardedProposal,
    ProposeRequest,
    RpcRequest,
    SnapshotChunk,
)
from zlayer_consensus.network._codec import decode_reply, encode_request
from zlayer_consensus.network._http._headers import identity_headers
from zlayer_consensus.raft import (
    MAX_TERM,
    NO_LOG,
    AppendRequest,
    Entry,
    EntryKind,
    HeartbeatRequest,
    LogId,
    Member,
    Membership,
    RunId,
    SnapshotPoint,
    TimeoutNowRequest,
    VoteRequest,
)
from zlayer_consensus.storage import Manifest, encode_manifest
from zlayer_consensus.storage._snapshots.format import PART_BYTES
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


@pytest.mark.slow
class AbuseTests(SynchronousTestCase):
    """After each attack, ``tearDown`` checks that the node has kept its state and still accepts a write."""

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
        # Long enough that nobody campaigns on a busy machine, because terms are compared.
        raft = {"election_timeout_min_ms": 1000, "election_timeout_max_ms": 1500, "heartbeat_interval_ms": 50}
        raft["max_pending_proposals"] = PENDING
        raft["digest_interval"] = 0  # so that only writes change the log
        # A chunk behind a gap waits for half of rpc_timeout. That must end before the next election.
        cls.cluster = ForkedCluster(directory.name, reactor, raft={**raft, "rpc_timeout": 0.4}, token=TOKENS["demo"])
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
        self.assertEqual(self.get("/v1/kv/after").body, b"value")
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
        [response] = self.send("client", request("PUT", f"/v1/kv/{key}", headers, value))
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

    # Authentication and authorization

    def test_request_without_valid_token_gets_401(self) -> None:
        """The node refuses an unauthenticated request without waiting for its body (A-01)."""
        right = TOKENS["demo"]
        for value in ("", f"Bearer {right}x", f"Bearer {right[:-1]}", f"Basic {right}", "Bearer \xe9"):
            self.assert_refused(401, request("GET", "/v1/status", {"Authorization": value}), listener="client")
        for headers in ({}, {"Expect": "100-continue"}):
            put = request("PUT", "/v1/kv/key", {"Authorization": "", "Content-Length": "1000000"} | headers)
            self.assert_refused(401, put, listener="client")

    def test_peer_without_member_certificate_cannot_connect(self) -> None:
        """
        The peer listener refuses a caller with no certificate, a client's certificate or one from another CA. Neither
        listener serves HTTP without TLS (A-02, A-03).
        """
        other = Path(self.certificates, "other")
        if not other.exists():
            CertificateAuthority(str(other)).issue({"node-1": []})
        for name in ("", "alice", "other/node-1"):
            with self.assertRaises(OSError):
                self.send("peer", self.message(REQUESTS["vote"]), name)
        for listener, port in self.ports.items():
            with socket.create_connection(("127.0.0.1", port), TIMEOUT) as plain:
                plain.sendall(request("GET", "/health", {}))
                self.assertNotIn(b"HTTP", plain.recv(100), listener)

    def test_client_without_permission_gets_403(self) -> None:
        """A read-only client can neither write nor administer the cluster (A-04)."""
        reader = {"Authorization": f"Bearer {TOKENS['reader']}"}
        for method, path in (("POST", "/v1/snapshot"), ("DELETE", "/v1/members/1"), ("PUT", "/v1/kv/key")):
            self.assert_refused(403, request(method, path, JSON | reader, b""), listener="client")
        self.assert_refused(
            403, request("PUT", "/v1/kv/key", reader | {"Content-Length": "1000000"}), listener="client"
        )
        self.assertEqual(self.send("client", request("GET", "/v1/kv", reader))[0].status, 200)

    # Attacks that need only one client or one message

    def test_node_stays_responsive_when_clients_never_read_responses(self) -> None:
        """Clients that pipeline a hundred requests for 4 MB each and read nothing must not block other clients."""
        for key in range(4):
            self.assertEqual(self.put(f"large{key}", bytes(1_000_000)).status, 200)
        self.writes = 4
        connections = [self.connect("client") for _ in range(3)]
        for connection in connections:
            connection.sendall(request("GET", "/v1/kv?consistency=stale", {}) * 100)
        for _ in range(10):
            self.assertEqual(self.get("/health").status, 200)
        for connection in connections:
            connection.close()

    def test_bodies_with_too_many_values_are_refused(self) -> None:
        """Decoding several JSON or CBOR bodies with about a million values each would exhaust the node's memory."""
        txn = b'{"compare":[' + b"{}," * 600_000 + b"{}]}"
        append = self.message(REQUESTS["append"], b"\x9a\x00\xff\xff\xff" + b"\x80" * 0xFFFFFF)[: 8 << 20]
        connections = []
        for listener, data in (
            ("client", request("POST", "/v3/kv/txn", {"X-ZLayer-Errors": "native"}, txn)),
            ("peer", append),
        ):
            for _ in range(3):
                connections.append(self.connect(listener))
                connections[-1].sendall(data)
        found = [connection.recv(12) for connection in connections[:3]]
        self.assertEqual(found, [b"HTTP/1.1 413"] * 3)
        for connection in connections:
            connection.close()
        self.assert_refused(400, self.message(REQUESTS["append"], b"\x9a\x00\x10\x00\x00" + b"\x80" * (1 << 20)))

    def test_maximum_term_forged_transfer_and_proposal_from_non_member_are_refused(self) -> None:
        """If the node accepted one of these messages, it could disable the whole cluster."""
        last = LogId(MAX_TERM, 1 << 40)
        self.assert_refused(400, self.message(VoteRequest(MAX_TERM, last, 1, transfer=True)))
        self.assert_refused(400, self.message(HeartbeatRequest(MAX_TERM, 0, 1)))
        [response] = self.send("peer", self.message(VoteRequest(self.term + 1, NO_LOG, 1, transfer=True)))
        self.assertFalse(decode_reply("vote", response.body).message.granted)
        command = ForwardedProposal(b"no command", int(EntryKind.COMMAND), 0, 0, 5000, False)
        [response] = self.send("peer", self.message(ProposeRequest(self.term, 1, 1, (command,))))
        self.assertEqual(decode_reply("propose", response.body).message.outcomes[0].error, "not_leader")

    # Malformed and excessive requests

    def test_unknown_path_gets_404_and_wrong_method_gets_405(self) -> None:
        """Each listener serves only its own routes (A-05)."""
        self.assert_refused(404, request("GET", "/", {}), request("POST", "/raft/no", {}, b""))
        self.assert_refused(404, request("GET", "/no", {}), listener="client")
        for listener, path in (("peer", "/raft/append"), ("client", "/v1/sessions")):
            for method in ("GET", "PUT"):
                [response] = self.send(listener, request(method, path, {}, b""))
                self.assertEqual((response.status, response.headers["allow"]), (405, "POST"))

    def test_unsupported_content_type_or_encoding_gets_415(self) -> None:
        """The node does not guess formats or decompress bodies (A-06)."""
        vote = REQUESTS["vote"]
        self.assert_refused(
            415, *(self.message(vote, Content_Type=kind) for kind in ("text/plain", "multipart/form-data"))
        )
        self.assert_refused(415, self.message(vote, Content_Encoding="gzip"))
        self.assert_refused(
            415, request("POST", "/v1/sessions", {"Content-Type": "text/plain"}, b"{}"), listener="client"
        )

    def test_missing_or_unsupported_protocol_version_is_refused(self) -> None:
        """A message in an unknown protocol version could be misread (A-07)."""
        self.assert_refused(400, self.message(REQUESTS["vote"], X_ZLayer_Raft_Protocol=""))
        self.assert_refused(426, self.message(REQUESTS["vote"], X_ZLayer_Raft_Protocol="99"))

    def test_message_with_wrong_cluster_target_or_sender_is_refused(self) -> None:
        """The high term of a misdirected message must not affect the node (A-08)."""
        vote = VoteRequest(1 << 20, LogId(1 << 20, 1 << 20), 1)
        other = bytes(16)
        self.assert_refused(412, self.message(vote, cluster_id=other), self.message(vote, target_id=2))
        self.assert_refused(412, self.message(vote, target_incarnation=other))
        self.assert_refused(403, self.message(vote, sender_id=1))
        self.assert_refused(400, self.message(vote, sender_id=1), name="node-1")

    def test_sender_header_that_differs_from_body_gets_400(self) -> None:
        """The headers are what the node authorizes, so the body must agree with them (A-09)."""
        self.assert_refused(400, self.message(REQUESTS["vote"], X_ZLayer_From=f"3:{'33' * 16}"))

    def test_excessive_content_length_gets_413(self) -> None:
        """The node responds before the body arrives, and does not send 100 Continue (A-10)."""
        for listener, path in (("peer", "/raft/vote"), ("client", "/v1/kv/key")):
            for headers in ({}, {"Expect": "100-continue"}):
                head = request("POST" if listener == "peer" else "PUT", path, {"Content-Length": "999999999"} | headers)
                [response] = self.send(listener, head)
                self.assertEqual((response.status, response.headers["connection"]), (413, "close"))

    def test_message_from_another_cluster_is_refused_before_its_body_arrives(self) -> None:
        """The headers are enough to refuse the message, so its body takes no memory (A-08, A-10)."""
        append = self.message(REQUESTS["append"], b"", cluster_id=bytes(16))
        for length in (b"Content-Length: 9999999", b"Content-Length: 9\r\nExpect: 100-continue"):
            self.assert_refused(412, append.replace(b"Content-Length: 0", length))

    def test_oversized_chunked_body_is_refused(self) -> None:
        """
        A chunked body cannot bypass the size limit, whether its chunks are large or tiny. Announcing a huge chunk that
        never arrives does no harm either (A-11).
        """
        head = self.message(REQUESTS["vote"], b"").replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
        self.assert_refused(413, head + b"8000\r\n%s\r\n" % bytes(0x8000) * 4)
        self.assert_refused(400, head + b"1\r\nx\r\n" * 20_000)
        head = request("PUT", "/v1/kv/key", {"Transfer-Encoding": "chunked"})
        self.assert_refused(413, head + b"200000\r\n" + bytes(0x200000) + b"\r\n0\r\n\r\n", listener="client")
        with self.connect("client") as connection:
            connection.sendall(head + b"F" * 16 + b"\r\nx")

    def test_post_without_content_length_gets_411(self) -> None:
        """The node needs the length to enforce its size limit (A-12)."""
        self.assert_refused(411, request("POST", "/raft/vote", {}))

    def test_invalid_or_ambiguous_content_length_gets_400(self) -> None:
        """An ambiguous length would allow request smuggling (A-13)."""
        lengths = ["9" * 5000, "+5", "-1", "5,5", "5\r\nContent-Length: 6", "5\r\nTransfer-Encoding: chunked"]
        for listener, path in (("peer", "/raft/vote"), ("client", "/v1/sessions")):
            self.assert_refused(
                400,
                *(request("POST", path, {"Content-Length": each}) + b"12345" for each in lengths),
                listener=listener,
            )

    def test_idle_connections_do_not_lock_out_other_clients(self) -> None:
        """A listener still serves requests after 2,000 connections that never start the TLS handshake (A-15)."""
        for listener in self.ports:
            idle = []
            for _ in range(20):
                idle += [socket.create_connection(("127.0.0.1", self.ports[listener])) for _ in range(100)]
                self.assertEqual(self.get("/health").status, 200)
            self.assert_refused(412, self.message(REQUESTS["vote"], cluster_id=bytes(16)))
            for connection in idle:
                connection.close()

    def test_pipelined_requests_are_executed_in_order(self) -> None:
        """Each read returns the value of the write just before it (A-16)."""
        wanted = [f"value {number}".encode() for number in range(50)]
        both = (request("PUT", "/v1/kv/key", {}, value) + request("GET", "/v1/kv/key", {}) for value in wanted)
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
            sent = request("PUT", f"/v1/kv/{key}", {}, b"value")
            connection.sendall(sent[: len(sent) - missing])
            connection.close()
        while (response := self.get("/v1/kv/whole")).status == 404:
            pass
        self.writes = 1
        self.assertEqual((response.body, response.headers["x-zlayer-version"]), (b"value", "1"))
        self.assertEqual(self.get("/v1/kv/part").status, 404)

    def test_malformed_cbor_body_gets_400(self) -> None:
        """
        The node refuses a body that is truncated, padded, deeply nested or self-referencing, or that has invalid fields
        (A-18, A-19, A-20, A-21, A-27).
        """
        vote = REQUESTS["vote"]
        good = encode_request(self.envelope, vote, 1)[1]
        *head, fields = cbor2.loads(good)
        bomb = b"\xd8\x1c\x80"
        for _ in range(26):
            bomb = b"\xd8\x1c\x82" + bomb + b"\xd8\x1d\x00"
        bodies = [b"", good[:-1], good + b"\0", good + good, b"\x81" * 3000, b"\x9b" + b"\x7f" * 8, b"\xbf\xff", bomb]
        bodies += [
            b"\xa2\x61a\x00\x61a\x00",
            b"\xf9\x7e\x00",
            b"\xf7",
            b"\xc2\x41\x01",
            b"\x62\xff\xfe",
            b"\xa1\x00\x00",
        ]
        wrong = [[term, *fields[1:]] for term in (True, -1, 1 << 63)]
        wrong += [[fields[0], "text", *fields[2:]], [*fields, "../../etc/passwd"]]
        bodies += [cbor2.dumps([*head, each]) for each in wrong]
        self.assert_refused(400, *(self.message(vote, body) for body in bodies))

    def test_append_with_inconsistent_indexes_or_terms_gets_400(self) -> None:
        """No correct leader sends gaps, decreasing terms, or terms above its own (A-22)."""
        term = self.term + 5
        first, gap, earlier = (Entry.make(*each, EntryKind.COMMAND) for each in ((1, 5), (3, 5), (2, 4)))
        for entries in ((first, gap), (first, earlier), (gap,), (Entry.make(1, term + 1, EntryKind.COMMAND),)):
            self.assert_refused(400, self.message(AppendRequest(term, 1, 1, NO_LOG, entries, 0)))
        self.assert_refused(400, self.message(AppendRequest(term, 1, 1, LogId(term + 1, 5), (), 0)))

    def test_append_from_non_member_that_replaces_committed_entries_gets_400(self) -> None:
        """Committed entries must never be overwritten (A-23)."""
        term = self.term + 1
        self.assert_refused(
            400, self.message(AppendRequest(term, 1, 1, NO_LOG, (Entry.make(1, term, EntryKind.NOOP),), 1))
        )

    def test_term_above_maximum_gets_400(self) -> None:
        """A node that adopted such a term could not store or increment it (A-24)."""
        self.assert_refused(400, self.message(VoteRequest(MAX_TERM + 1, NO_LOG, 1)))

    def test_messages_from_older_term_change_nothing(self) -> None:
        """The node ignores a message from an older term, and replies with its current term (A-25)."""
        old = self.term - 1
        chunk = structs.replace(REQUESTS["snapshot"], term=old, last=LogId(old, 1 << 30))
        assert isinstance(chunk, SnapshotChunk)
        vote, heartbeat = VoteRequest(old, LogId(old, 1 << 30), 1), HeartbeatRequest(old, 0, 1)
        for name, message in (("vote", vote), ("heartbeat", heartbeat), ("snapshot", chunk)):
            [response] = self.send("peer", self.message(message))
            self.assertEqual((response.status, decode_reply(name, response.body).message.term), (200, self.term))
        self.assertEqual(self.send("peer", self.message(TimeoutNowRequest(old)))[0].status, 200)

    def test_inconsistent_snapshot_chunks_are_not_installed(self) -> None:
        """
        A non-member that poses as the next leader cannot replace the node's data with snapshot chunks that are out of
        order or do not match their manifest (A-26).
        """
        self.assertEqual(self.put("kept", b"value").status, 200)
        found: list[Any] = ["stale"]
        while "stale" in found:  # the node was elected again before everything had arrived
            found = self.send_snapshots(json.loads(self.get("/v1/status").body)["term"] + 1)
        self.assertIn(found.pop(), ("full", "continue"))  # half a terabyte may fit on the disk
        self.assertEqual(found, ["restart", 400, 400, "continue", "continue", "continue", "restart"])
        self.wait_ready()
        self.assertEqual(self.get("/v1/kv/kept").body, b"value")
        self.before = self.state()

    def send_snapshots(self, term: int) -> list[Any]:
        """Send inconsistent chunks. Return the status in each reply, or the HTTP status if the chunk was refused."""
        last = LogId(term, 1 << 40)
        point = SnapshotPoint(last, Membership.initial([Member(77, b"s" * 16, "a:1")]))
        manifest = encode_manifest(Manifest(point, ((16, bytes(32)),)))
        huge = encode_manifest(Manifest(point, ((PART_BYTES, bytes(32)),) * 8000))

        def chunk(start: bytes = b"", data: bytes = b"", at: int = 0, digest: bytes = b"", done: bool = False) -> bytes:
            digest = digest or sha256(start or manifest).digest()
            return self.message(SnapshotChunk(term, last, digest, start, 0, at, data, done))

        chunks = [
            chunk(data=b"before the manifest"),
            chunk(b"no manifest"),
            chunk(manifest, digest=bytes(32)),
            chunk(manifest),
            chunk(data=b"gap", at=8),
            chunk(data=b"of another digest", done=True),
            chunk(data=b"of another snapshot", digest=bytes(32)),
            chunk(huge),
        ]
        replies = self.send("peer", b"".join(chunks))
        return [
            decode_reply("snapshot", each.body).message.status if each.status == 200 else each.status
            for each in replies
        ]

    def test_oversized_value_gets_413_and_excess_proposals_get_429(self) -> None:
        """Both the size and the number of pending proposals are limited (A-28)."""
        self.assert_refused(413, request("PUT", "/v1/kv/key", {}, bytes((1544 << 10) + 1)), listener="client")
        refused: list[Response] = []
        while not refused:  # a slow machine may execute the first requests before it reads the last
            found = self.send_together(
                *[request("PUT", "/v1/kv/key", {"Connection": "close"}, b"value")] * (4 * PENDING)
            )
            refused = [response for response in found if response.status != 200]
            self.writes += len(found) - len(refused)
        self.assertGreaterEqual(self.writes, PENDING)
        self.assertEqual({(response.status, response.headers["retry-after"]) for response in refused}, {(429, "1")})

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

    def test_leader_hint_and_member_identity_cannot_be_forged(self) -> None:
        """A follower takes the leader's address from its own membership, and only a member's certificate can send that
        member's messages (A-02, A-08, A-29, A-30).
        """
        other = self.cluster.add_node()
        address = ("127.0.0.1", int(other.client_address.rpartition(":")[2]))

        def write() -> tuple[int, Any]:
            """Write at the other node, which does not forward it."""
            with socket.create_connection(address, TIMEOUT) as connection:
                connection.sendall(request("PUT", "/v1/kv/key?forward=no", {"Connection": "close"}, b"value"))
                [response] = read_responses(connection)
                return response.status, json.loads(response.body)["attributes"]

        def hint() -> Any:
            """Return the other node's leader hint, once it knows a leader."""
            status, attributes = self.wait_until(
                "the other node knows a leader", lambda: (found := write())[0] != 503 and found
            )
            self.assertEqual(status, 421)
            return attributes

        self.wait_until("the other node listens", lambda: self.is_listening(address))
        found = self.wait_until("the other node has started", lambda: (found := write()) != (503, {}) and found)
        self.assertEqual(found, (503, {"leader_id": None, "leader_client_address": ""}))
        member = {"id": 2, "peer_address": other.peer_address, "wait": True}
        self.wait_until("the other node is added", lambda: self.post("/v1/members", member).status == 200)
        leader = {"leader_id": 1, "leader_client_address": self.cluster.nodes[1].client_address}
        self.assertEqual(hint(), leader)
        [incarnation] = [bytes.fromhex(each["incarnation"]) for each in self.state()["members"] if each["id"] == 2]
        self.ports["follower"] = int(other.peer_address.rpartition(":")[2])
        self.addCleanup(self.ports.pop, "follower")
        target: dict[str, Any] = {"target_id": 2, "target_incarnation": incarnation}
        forged = (self.message(message, **target) for message in self.forged_leaders())
        self.assert_refused(400, *forged, listener="follower")
        self.assertEqual(hint(), leader)
        second: dict[str, Any] = {"sender_id": 2, "sender_incarnation": incarnation}
        self.assert_refused(403, self.message(REQUESTS["vote"], **second))
        after = self.state()
        self.assertEqual((after["role"], after["term"]), (self.before["role"], self.before["term"]))
        self.write_during_a_transfer()
        self.assertEqual(self.send("client", request("DELETE", "/v1/members/2", {}))[0].status, 200)
        self.assert_refused(410, self.message(REQUESTS["vote"], **second), name="node-2")
        self.cluster.kill(2)
        self.before = self.state()

    def forged_leaders(self) -> list[RpcRequest]:
        """Return messages from a non-member that claims to be the leader of a membership with other addresses."""
        last = self.state()["last"]
        members = [Member(each, b"s" * 16, "attacker:1", "attacker:2") for each in (1, 77)]
        entry = Entry.make(last["index"] + 1, self.term, EntryKind.CONFIG, Membership.initial(members).encode())
        append = AppendRequest(self.term, 1, 0, LogId(last["term"], last["index"]), (entry,), entry.index)
        return [HeartbeatRequest(self.term, 0, 1), append]

    def write_during_a_transfer(self) -> None:
        """Check that a write during a leadership transfer gets 503. Afterwards the node is the leader again."""
        self.wait_until("the other node votes", lambda: self.post("/v1/members/2/promote", {}).status == 200)
        transfer = request("POST", "/v1/transfer", JSON | {"Connection": "close"}, b'{"target": 2}')
        write = request("PUT", "/v1/kv/key?forward=no", {"Connection": "close"}, b"value")

        def refused_write() -> Response | None:
            _, response = self.send_together(transfer, write)
            self.wait_until("the node leads again", lambda: self.post("/v1/transfer", {"target": 1}).status == 200)
            return response if response.status != 200 and response.code == "transfer_in_progress" else None

        response = self.wait_until("a write arrives during a transfer", refused_write)
        self.assertEqual((response.status, response.headers["retry-after"]), (503, "1"))
        self.wait_ready()

    def is_listening(self, address: tuple[str, int]) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    def test_unknown_session_and_reused_sequence_number_are_refused(self) -> None:
        """A sequence number may be repeated only with the same command, as in a retry (A-31)."""

        def write(session: int, value: bytes) -> Response:
            return self.put("key", value, **{"X-ZLayer-Session": str(session), "X-ZLayer-Sequence": "1"})

        self.assertEqual(write(999_999, b"value").code, "session_expired")
        session = json.loads(self.post("/v1/sessions", {}).body)["session"]
        self.assertEqual([write(session, b"value").status for _ in range(2)], [200, 200])
        self.assertEqual(write(session, b"another").code, "session_sequence_reused")
        self.writes = 4  # the unknown session is refused before the log

    def test_invalid_membership_change_gets_409(self) -> None:
        """The node refuses to remove the last voter, reuse an id or an address, or promote an unknown node (A-32)."""
        own = f"127.0.0.1:{self.ports['peer']}"
        self.assert_refused(409, request("DELETE", "/v1/members/1", {}), listener="client")
        for status, body in ((409, {"id": 1, "peer_address": "a:1"}), (409, {"id": 5, "peer_address": own})):
            self.assertEqual(self.post("/v1/members", body).status, status)
        self.assertEqual(self.post("/v1/members/5/promote", {}).status, 409)

    def test_cross_site_browser_requests_are_refused(self) -> None:
        """A web page cannot reach the API by DNS rebinding, a cross-origin request or a form submission (A-33)."""
        for status, headers in (
            (421, JSON | {"Host": "attacker.example"}),
            (403, JSON | {"Origin": "http://attacker.example"}),
            (415, {"Content-Type": "text/plain"}),
        ):
            self.assert_refused(status, request("POST", "/v1/sessions", headers, b"{}"), listener="client")

    def test_control_characters_in_requests_do_not_reach_the_log(self) -> None:
        """Control characters could forge log lines or control the operator's terminal (A-34)."""
        path = "/raft/\x1b[31m%0aforged"
        self.send("peer", request("POST", path, {"X-ZLayer-From": "\x1b[31m"}, b""))
        self.send("client", request("GET", path, {}))
        with open(self.cluster.nodes[1].log_path, encoding="utf-8") as log:
            text = log.read()
        self.assertNotIn("\x1b", text)
        self.assertIsNone(re.search("^forged", text, re.MULTILINE))

    def test_node_survives_requests_with_one_corrupted_byte(self) -> None:
        """
        A corrupted request must not change the node's state or log a traceback, as ``tearDown`` checks. Client writes
        are left out, because a corrupted write may still be valid (A-37).
        """
        for listener in self.ports:
            for seed in TARGETS[f"{listener}-http"].seeds():
                if listener == "client" and not seed.startswith(b"GET"):
                    continue
                data = seed.replace(b"\r\n", b"\r\nAuthorization: Bearer %s\r\n" % TOKENS["demo"].encode(), 1)
                for at in range(0, min(len(data), 400), 80):
                    with self.connect(listener) as connection:
                        connection.sendall(data[:at] + bytes([data[at] ^ 0x11]) + data[at + 1 :])

    def test_slow_request_gets_408_at_its_deadline(self) -> None:
        """Sending more bytes of the headers or the body does not extend the deadline (A-14)."""
        slow = [self.connect(listener) for listener in ("peer", "client", "client")]
        head = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nSlow: "
        body = request("PUT", "/v1/kv/slow", {"Content-Length": "9999"})
        for connection, start in zip(slow, (head, head, body), strict=True):
            self.addCleanup(connection.close)
            connection.sendall(start)
        for connection in slow:
            while not select.select([connection], [], [], 0.2)[0]:
                connection.sendall(b"x")
            self.assertEqual(connection.recv(65536)[:13], b"HTTP/1.1 408 ")
