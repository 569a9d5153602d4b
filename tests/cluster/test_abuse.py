"""What strangers send to the sockets of a running node, which then still leads and serves, with its log unchanged.

Both listeners use TLS. Most attacks come from a member that the node does not know, and from a client with all rights:
these get furthest.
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
from tests.kits.forked_cluster import ForkedCluster
from zlayer_consensus.network import (
    Envelope,
    ForwardedProposal,
    ProposeRequest,
    RpcRequest,
    SnapshotChunk,
)
from zlayer_consensus.network._codec import decode_reply, encode_request
from zlayer_consensus.network.http._headers import identity_headers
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
from zlayer_consensus.storage.snapshots.format import PART_BYTES
from zlayer_consensus.testing.contracts._network import REQUESTS
from zlayer_consensus.tls import CertificateAuthority

PATIENCE = 60.0
"""Seconds for what takes a few on an idle machine."""
JSON = {"Content-Type": "application/json"}
PENDING = 16
"""Proposals that may wait at the node."""
TOKENS = {"demo": "correct-horse-battery-staple", "reader": "wrong-horse-battery-staple"}
MOST_MEMORY = 400 << 10
"""KiB that the node's process may take, several times what it needs at rest."""


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def code(self) -> Any:
        """The code of an error of the client interface."""
        return json.loads(self.body)["code"]


def answers(connection: socket.socket) -> list[Answer]:
    """Read all answers until one of them ends the connection."""
    found: list[Answer] = []
    with connection, connection.makefile("rb") as stream:
        while not found or found[-1].headers.get("connection") != "close":
            status = int(stream.readline().split()[1])
            lines = iter(stream.readline, b"\r\n")
            split = (line.decode("latin-1").partition(":") for line in lines)
            headers = {name.lower(): value.strip() for name, _, value in split}
            found.append(Answer(status, headers, stream.read(int(headers["content-length"]))))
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
    cluster: ClassVar[ForkedCluster]
    ports: ClassVar[dict[str, int]]
    slow: ClassVar[list[socket.socket]]
    certificates: ClassVar[str]
    contexts: ClassVar[dict[str, ssl.SSLContext]] = {}
    """By the name in the caller's certificate."""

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
        # After another start its term is 2, so that a message can be of an old one.
        cls.cluster.kill(1)
        cls.cluster.restart(1)
        cls.wait_ready()
        # Their deadline passes while other tests run.
        cls.slow = [cls.connect(listener) for listener in ("peer", "client", "client")]
        head = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nSlow: "
        body = request("PUT", "/v1/kv/slow", {"Content-Length": "9999"})
        for connection, begun in zip(cls.slow, (head, head, body), strict=True):
            cls.addClassCleanup(connection.close)
            connection.sendall(begun)

    @classmethod
    def wait_ready(cls) -> None:
        cls.until("the node is ready", cls.is_ready)

    @classmethod
    def until(cls, what: str, condition: Callable[[], Any]) -> Any:
        """Wait until a condition holds, and return its value. Fail if the node ends, or if that takes too long."""
        deadline = time.monotonic() + PATIENCE
        while not (found := condition()):
            node = cls.cluster.nodes[1]
            if not node.running or time.monotonic() > deadline:
                raise AssertionError(f"it never happens that {what}: {node.last_log_line()}")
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

        :param name: whose certificate a listener for peers gets; empty for none.
        """
        name = "" if listener == "client" else name
        if name not in cls.contexts:
            context = cls.contexts[name] = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(Path(cls.certificates, "node-1", "authority.pem"))
            if name:
                own = Path(cls.certificates, name)
                context.load_cert_chain(own / "certificate.pem", own / "key.pem")
        return cls.contexts[name].wrap_socket(socket.create_connection(("127.0.0.1", cls.ports[listener]), PATIENCE))

    @classmethod
    def send(cls, listener: str, data: bytes, name: str = "node-77") -> list[Answer]:
        """Send bytes on a connection of their own, and return all answers."""
        connection = cls.connect(listener, name)
        connection.sendall(data + END)
        found = answers(connection)
        return found[:-1] if found[-1].status == 404 and len(found) > 1 else found

    @classmethod
    def get(cls, path: str) -> Answer:
        return cls.send("client", request("GET", path, {}))[0]

    def setUp(self) -> None:
        self.writes = 0
        self.before = self.state()
        status = json.loads(self.get("/v1/status").body)
        self.term = status["term"]
        run_id = RunId(1, b"stranger")
        self.envelope = Envelope(
            bytes.fromhex(status["cluster_id"]), 77, b"s" * 16, 1, bytes.fromhex(status["incarnation"]), run_id
        )

    def state(self) -> dict[str, Any]:
        status = json.loads(self.get("/v1/status").body)
        return {name: status[name] for name in ("role", "term", "last", "members", "stopped")}

    def tearDown(self) -> None:
        """Term and log are as before, but for the writes that succeeded, and the next write succeeds as well."""
        after = self.state()
        self.before["last"]["index"] += self.writes
        self.assertEqual(after, self.before)
        self.assertEqual(self.put("after", b"value").status, 200)
        self.assertEqual(self.get("/v1/kv/after").body, b"value")
        with open(self.cluster.nodes[1].log_path, encoding="utf-8") as log:
            text = log.read()
        self.assertNotIn("Traceback", text)
        self.assertNotIn("Unhandled", text)
        for token in TOKENS.values():
            self.assertNotIn(token, text)
        process = self.cluster.nodes[1].process
        assert process is not None
        [peak] = re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())
        self.assertLess(int(peak), MOST_MEMORY)

    def put(self, key: str, value: bytes, **headers: str) -> Answer:
        [answer] = self.send("client", request("PUT", f"/v1/kv/{key}", headers, value))
        return answer

    def post(self, path: str, value: Any, method: str = "POST") -> Answer:
        [answer] = self.send("client", request(method, path, JSON, json.dumps(value).encode()))
        return answer

    # Messages of peers

    def message(self, message: RpcRequest, body: bytes | None = None, **changes: Any) -> bytes:
        """A message in HTTP. ``changes`` are of the envelope, or of headers, or the method."""
        headers = {"Content-Type": "application/cbor", "X-ZLayer-Raft-Protocol": "1"}
        of_envelope = {field.name for field in dataclasses.fields(Envelope)} & changes.keys()
        envelope = dataclasses.replace(self.envelope, **{name: changes.pop(name) for name in of_envelope})
        headers |= {name.decode(): value.decode() for name, value in identity_headers(envelope)}
        name, encoded = encode_request(envelope, message, 1)
        headers |= {name.replace("_", "-"): value for name, value in changes.items()}
        headers = {name: value for name, value in headers.items() if value}
        return request("POST", f"/raft/{name}", headers, encoded if body is None else body)

    def refused(self, status: int, *messages: bytes, listener: str = "peer", name: str = "node-77") -> None:
        """All are refused with this status."""
        for message in messages:
            found = [answer.status for answer in self.send(listener, message, name)]
            self.assertEqual(found, [status], message[:300])

    # Who is allowed in

    def test_a01_strangers_without_a_token(self) -> None:
        """A-01: also of another length, and with other characters. A body is not read."""
        right = TOKENS["demo"]
        for value in ("", f"Bearer {right}x", f"Bearer {right[:-1]}", f"Basic {right}", "Bearer \xe9"):
            self.refused(401, request("GET", "/v1/status", {"Authorization": value}), listener="client")
        for headers in ({}, {"Expect": "100-continue"}):
            put = request("PUT", "/v1/kv/key", {"Authorization": "", "Content-Length": "1000000"} | headers)
            self.refused(401, put, listener="client")

    def test_a02_a03_strangers_without_a_certificate(self) -> None:
        """A-02, A-03: with none, with a client's, with one of another authority, and without TLS."""
        other = Path(self.certificates, "other")
        if not other.exists():
            CertificateAuthority(str(other)).issue({"node-1": []})
        for name in ("", "alice", "other/node-1"):
            with self.assertRaises(OSError):
                self.send("peer", self.message(REQUESTS["vote"]), name)
        for listener, port in self.ports.items():
            with socket.create_connection(("127.0.0.1", port), PATIENCE) as plain:
                plain.sendall(request("GET", "/health", {}))
                self.assertNotIn(b"HTTP", plain.recv(100), listener)

    def test_a04_clients_without_a_right(self) -> None:
        """A-04."""
        reader = {"Authorization": f"Bearer {TOKENS['reader']}"}
        for method, path in (("POST", "/v1/snapshot"), ("DELETE", "/v1/members/1"), ("PUT", "/v1/kv/key")):
            self.refused(403, request(method, path, JSON | reader, b""), listener="client")
        self.refused(403, request("PUT", "/v1/kv/key", reader | {"Content-Length": "1000000"}), listener="client")
        self.assertEqual(self.send("client", request("GET", "/v1/kv", reader))[0].status, 200)

    # One client, or one message, is enough

    def test_clients_that_read_nothing(self) -> None:
        """Each asks for a page of 4 MB, a hundred times in one packet."""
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

    def test_bodies_of_a_million_values(self) -> None:
        """In JSON and in CBOR, several at once."""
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
        self.refused(400, self.message(REQUESTS["append"], b"\x9a\x00\x10\x00\x00" + b"\x80" * (1 << 20)))

    def test_messages_that_ended_clusters(self) -> None:
        """The last term there is, and a leadership transfer that nobody began."""
        last = LogId(MAX_TERM, 1 << 40)
        self.refused(400, self.message(VoteRequest(MAX_TERM, last, 1, transfer=True)))
        self.refused(400, self.message(HeartbeatRequest(MAX_TERM, 0, 1)))
        [answer] = self.send("peer", self.message(VoteRequest(self.term + 1, NO_LOG, 1, transfer=True)))
        self.assertFalse(decode_reply("vote", answer.body).message.granted)
        command = ForwardedProposal(b"no command", int(EntryKind.COMMAND), 0, 0, 5000, False)
        [answer] = self.send("peer", self.message(ProposeRequest(self.term, 1, 1, (command,))))
        self.assertEqual(decode_reply("propose", answer.body).message.outcomes[0].error, "invalid_message")

    # The table of abuse

    def test_a05_unknown_paths_and_methods(self) -> None:
        """A-05."""
        self.refused(404, request("GET", "/", {}), request("POST", "/raft/no", {}, b""))
        self.refused(404, request("GET", "/no", {}), listener="client")
        for listener, path in (("peer", "/raft/append"), ("client", "/v1/sessions")):
            for method in ("GET", "PUT"):
                [answer] = self.send(listener, request(method, path, {}, b""))
                self.assertEqual((answer.status, answer.headers["allow"]), (405, "POST"))

    def test_a06_other_contents(self) -> None:
        """A-06."""
        vote = REQUESTS["vote"]
        self.refused(415, *(self.message(vote, Content_Type=kind) for kind in ("text/plain", "multipart/form-data")))
        self.refused(415, self.message(vote, Content_Encoding="gzip"))
        self.refused(415, request("POST", "/v1/sessions", {"Content-Type": "text/plain"}, b"{}"), listener="client")

    def test_a07_other_versions(self) -> None:
        """A-07."""
        self.refused(400, self.message(REQUESTS["vote"], X_ZLayer_Raft_Protocol=""))
        self.refused(426, self.message(REQUESTS["vote"], X_ZLayer_Raft_Protocol="99"))

    def test_a08_other_nodes_and_clusters(self) -> None:
        """A-08."""
        vote = VoteRequest(1 << 20, LogId(1 << 20, 1 << 20), 1)
        other = bytes(16)
        self.refused(412, self.message(vote, cluster_id=other), self.message(vote, target_id=2))
        self.refused(412, self.message(vote, target_incarnation=other))
        self.refused(403, self.message(vote, sender_id=1))
        self.refused(400, self.message(vote, sender_id=1), name="node-1")

    def test_a09_headers_that_differ_from_the_body(self) -> None:
        """A-09."""
        self.refused(400, self.message(REQUESTS["vote"], X_ZLayer_From=f"2:{'32' * 16}"))

    def test_a10_announced_size(self) -> None:
        """A-10: refused before the body comes, and without asking for it."""
        for listener, path in (("peer", "/raft/vote"), ("client", "/v1/kv/key")):
            for headers in ({}, {"Expect": "100-continue"}):
                head = request("POST" if listener == "peer" else "PUT", path, {"Content-Length": "999999999"} | headers)
                [answer] = self.send(listener, head)
                self.assertEqual((answer.status, answer.headers["connection"]), (413, "close"))

    def test_a08_bodies_of_strangers(self) -> None:
        """A-08, A-10: whoever is refused by the headers may as well send no body."""
        append = self.message(REQUESTS["append"], b"", cluster_id=bytes(16))
        for length in (b"Content-Length: 9999999", b"Content-Length: 9\r\nExpect: 100-continue"):
            self.refused(412, append.replace(b"Content-Length: 0", length))

    def test_a11_endless_chunks(self) -> None:
        """A-11: in large and small pieces; and one that is announced, and never comes."""
        head = self.message(REQUESTS["vote"], b"").replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
        self.refused(413, head + b"8000\r\n%s\r\n" % bytes(0x8000) * 4)
        self.refused(400, head + b"1\r\nx\r\n" * 20_000)
        head = request("PUT", "/v1/kv/key", {"Transfer-Encoding": "chunked"})
        self.refused(413, head + b"200000\r\n" + bytes(0x200000) + b"\r\n0\r\n\r\n", listener="client")
        with self.connect("client") as connection:
            connection.sendall(head + b"F" * 16 + b"\r\nx")

    def test_a12_no_length(self) -> None:
        """A-12."""
        self.refused(411, request("POST", "/raft/vote", {}))

    def test_a13_lengths_that_are_none(self) -> None:
        """A-13."""
        lengths = ["9" * 5000, "+5", "-1", "5,5", "5\r\nContent-Length: 6", "5\r\nTransfer-Encoding: chunked"]
        for listener, path in (("peer", "/raft/vote"), ("client", "/v1/sessions")):
            self.refused(
                400,
                *(request("POST", path, {"Content-Length": each}) + b"12345" for each in lengths),
                listener=listener,
            )

    def test_a15_idle_connections(self) -> None:
        """A-15: two thousand that never begin their handshake, at each listener, leave room for those who work."""
        for listener in self.ports:
            idle = []
            for _ in range(20):
                idle += [socket.create_connection(("127.0.0.1", self.ports[listener])) for _ in range(100)]
                self.assertEqual(self.get("/health").status, 200)
            self.refused(412, self.message(REQUESTS["vote"], cluster_id=bytes(16)))
            for connection in idle:
                connection.close()

    def test_a16_pipelined_requests(self) -> None:
        """A-16."""
        wanted = [f"value {number}".encode() for number in range(50)]
        both = (request("PUT", "/v1/kv/key", {}, value) + request("GET", "/v1/kv/key", {}) for value in wanted)
        found = self.send("client", b"".join(both))
        self.writes = 50
        self.assertEqual([answer.status for answer in found], [200] * 100)
        self.assertEqual([answer.body for answer in found[1::2]], wanted)

    def test_a17_clients_that_hang_up(self) -> None:
        """A-17: in the middle of a request it is not carried out, before the answer it is, once at most."""
        part = self.connect("client")
        # Close with a reset.
        part.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        for key, connection, missing in (("part", part, 1), ("whole", self.connect("client"), 0)):
            sent = request("PUT", f"/v1/kv/{key}", {}, b"value")
            connection.sendall(sent[: len(sent) - missing])
            connection.close()
        while (answer := self.get("/v1/kv/whole")).status == 404:
            pass
        self.writes = 1
        self.assertEqual((answer.body, answer.headers["x-zlayer-version"]), (b"value", "1"))
        self.assertEqual(self.get("/v1/kv/part").status, 404)

    def test_a18_to_a21_bodies_that_are_no_message(self) -> None:
        """A-18, A-19, A-20, A-21, A-27: one of each kind."""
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
        self.refused(400, *(self.message(vote, body) for body in bodies))

    def test_a22_appends_that_no_leader_sends(self) -> None:
        """A-22."""
        term = self.term + 5
        first, gap, earlier = (Entry.make(*each, EntryKind.COMMAND) for each in ((1, 5), (3, 5), (2, 4)))
        for entries in ((first, gap), (first, earlier), (gap,), (Entry.make(1, term + 1, EntryKind.COMMAND),)):
            self.refused(400, self.message(AppendRequest(term, 1, 1, NO_LOG, entries, 0)))
        self.refused(400, self.message(AppendRequest(term, 1, 1, LogId(term + 1, 5), (), 0)))

    def test_a23_an_append_that_replaces_committed_entries(self) -> None:
        """A-23: from a node that is no member."""
        term = self.term + 1
        self.refused(400, self.message(AppendRequest(term, 1, 1, NO_LOG, (Entry.make(1, term, EntryKind.NOOP),), 1)))

    def test_a24_impossible_terms(self) -> None:
        """A-24."""
        self.refused(400, self.message(VoteRequest(MAX_TERM + 1, NO_LOG, 1)))

    def test_a25_old_messages(self) -> None:
        """A-25: the answer has the current term, and nothing changes."""
        old = self.term - 1
        chunk = structs.replace(REQUESTS["snapshot"], term=old, last=LogId(old, 1 << 30))
        assert isinstance(chunk, SnapshotChunk)
        vote, heartbeat = VoteRequest(old, LogId(old, 1 << 30), 1), HeartbeatRequest(old, 0, 1)
        for name, message in (("vote", vote), ("heartbeat", heartbeat), ("snapshot", chunk)):
            [answer] = self.send("peer", self.message(message))
            self.assertEqual((answer.status, decode_reply(name, answer.body).message.term), (200, self.term))
        self.assertEqual(self.send("peer", self.message(TimeoutNowRequest(old)))[0].status, 200)

    def test_a26_snapshots(self) -> None:
        """A-26: of a stranger that leads the next term, until the node leads again. Nothing of them is installed."""
        self.assertEqual(self.put("kept", b"value").status, 200)
        found: list[Any] = ["stale"]
        while "stale" in found:  # the node was elected again before everything had arrived
            found = self.send_snapshots(json.loads(self.get("/v1/status").body)["term"] + 1)
        self.assertIn(found.pop(), ("full", "continue"))  # half a terabyte may have room
        self.assertEqual(found, ["restart", 400, 400, "continue", "continue", "continue", "restart"])
        self.wait_ready()
        self.assertEqual(self.get("/v1/kv/kept").body, b"value")
        self.before = self.state()

    def send_snapshots(self, term: int) -> list[Any]:
        """Send chunks that do not fit together; return the status in each reply, or that of the refusal."""
        last = LogId(term, 1 << 40)
        point = SnapshotPoint(last, Membership.initial([Member(77, b"s" * 16, "a:1")]))
        manifest = encode_manifest(Manifest(point, ((16, bytes(32)),)))
        huge = encode_manifest(Manifest(point, ((PART_BYTES, bytes(32)),) * 8000))

        def chunk(begun: bytes = b"", data: bytes = b"", at: int = 0, digest: bytes = b"", done: bool = False) -> bytes:
            digest = digest or sha256(begun or manifest).digest()
            return self.message(SnapshotChunk(term, last, digest, begun, 0, at, data, done))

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

    def test_a28_too_much(self) -> None:
        """A-28: a value that is too large; and more proposals at once than may wait."""
        self.refused(413, request("PUT", "/v1/kv/key", {}, bytes((1544 << 10) + 1)), listener="client")
        refused: list[Answer] = []
        while not refused:  # a slow machine may have carried out the first ones before it looks at the last
            found = self.at_once(*[request("PUT", "/v1/kv/key", {"Connection": "close"}, b"value")] * (4 * PENDING))
            refused = [answer for answer in found if answer.status != 200]
            self.writes += len(found) - len(refused)
        self.assertGreaterEqual(self.writes, PENDING)
        self.assertEqual({(answer.status, answer.headers["retry-after"]) for answer in refused}, {(429, "1")})

    def at_once(self, *requests: bytes) -> list[Answer]:
        """Send requests that have all arrived when the node looks at the first."""
        waiting = [self.connect("client") for _ in requests]
        process = self.cluster.nodes[1].process
        assert process is not None
        process.send_signal(signal.SIGSTOP)
        for connection, data in zip(waiting, requests, strict=True):
            connection.sendall(data)
        process.send_signal(signal.SIGCONT)
        found = []
        for connection in waiting:
            found += answers(connection)
        return found

    def test_a29_another_member(self) -> None:
        """A-02, A-08, A-29, A-30: a follower names the leader of its configuration, and nobody else speaks for it."""
        other = self.cluster.add_node()
        address = ("127.0.0.1", int(other.client_address.rpartition(":")[2]))

        def write() -> tuple[int, Any]:
            """Write at the other node, which does not forward it."""
            with socket.create_connection(address, PATIENCE) as connection:
                connection.sendall(request("PUT", "/v1/kv/key?forward=no", {"Connection": "close"}, b"value"))
                [answer] = answers(connection)
                return answer.status, json.loads(answer.body)["attributes"]

        def hint() -> Any:
            """Return what the other node says of the leader, once it knows one."""
            status, told = self.until("the other node knows a leader", lambda: (found := write())[0] != 503 and found)
            self.assertEqual(status, 421)
            return told

        self.until("the other node listens", lambda: self.listens(address))
        found = self.until("the other node has started", lambda: (found := write()) != (503, {}) and found)
        self.assertEqual(found, (503, {"leader_id": None, "leader_client_address": ""}))
        member = {"id": 2, "peer_address": other.peer_address, "wait": True}
        self.until("the other node is added", lambda: self.post("/v1/members", member).status == 200)
        leader = {"leader_id": 1, "leader_client_address": self.cluster.nodes[1].client_address}
        self.assertEqual(hint(), leader)
        [incarnation] = [bytes.fromhex(each["incarnation"]) for each in self.state()["members"] if each["id"] == 2]
        self.ports["follower"] = int(other.peer_address.rpartition(":")[2])
        self.addCleanup(self.ports.pop, "follower")
        target: dict[str, Any] = {"target_id": 2, "target_incarnation": incarnation}
        forged = (self.message(message, **target) for message in self.forged_leaders())
        self.refused(400, *forged, listener="follower")
        self.assertEqual(hint(), leader)
        second: dict[str, Any] = {"sender_id": 2, "sender_incarnation": incarnation}
        self.refused(403, self.message(REQUESTS["vote"], **second))
        after = self.state()
        self.assertEqual((after["role"], after["term"]), (self.before["role"], self.before["term"]))
        self.write_during_a_transfer()
        self.assertEqual(self.send("client", request("DELETE", "/v1/members/2", {}))[0].status, 200)
        self.refused(410, self.message(REQUESTS["vote"], **second), name="node-2")
        self.cluster.kill(2)
        self.before = self.state()

    def forged_leaders(self) -> list[RpcRequest]:
        """Messages of a stranger that claims to lead, and has a configuration with other addresses."""
        last = self.state()["last"]
        members = [Member(each, b"s" * 16, "attacker:1", "attacker:2") for each in (1, 77)]
        entry = Entry.make(last["index"] + 1, self.term, EntryKind.CONFIG, Membership.initial(members).encode())
        append = AppendRequest(self.term, 1, 0, LogId(last["term"], last["index"]), (entry,), entry.index)
        return [HeartbeatRequest(self.term, 0, 1), append]

    def write_during_a_transfer(self) -> None:
        """Afterwards, the node leads again."""
        self.until("the other node votes", lambda: self.post("/v1/members/2/promote", {}).status == 200)
        transfer = request("POST", "/v1/transfer", JSON | {"Connection": "close"}, b'{"target": 2}')
        write = request("PUT", "/v1/kv/key?forward=no", {"Connection": "close"}, b"value")

        def refused() -> Answer | None:
            _, answer = self.at_once(transfer, write)
            self.until("the node leads again", lambda: self.post("/v1/transfer", {"target": 1}).status == 200)
            return answer if answer.status != 200 and answer.code == "transfer_in_progress" else None

        answer = self.until("a write meets a transfer", refused)
        self.assertEqual((answer.status, answer.headers["retry-after"]), (503, "1"))
        self.wait_ready()

    def listens(self, address: tuple[str, int]) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    def test_a31_sessions(self) -> None:
        """A-31."""

        def write(session: int, value: bytes) -> Answer:
            return self.put("key", value, **{"X-ZLayer-Session": str(session), "X-ZLayer-Sequence": "1"})

        self.assertEqual(write(999_999, b"value").code, "session_expired")
        session = json.loads(self.post("/v1/sessions", {}).body)["session"]
        self.assertEqual([write(session, b"value").status for _ in range(2)], [200, 200])
        self.assertEqual(write(session, b"another").code, "session_sequence_reused")
        self.writes = 4  # the unknown session is refused before the log

    def test_a32_members(self) -> None:
        """A-32."""
        own = f"127.0.0.1:{self.ports['peer']}"
        self.refused(409, request("DELETE", "/v1/members/1", {}), listener="client")
        for status, body in ((409, {"id": 1, "peer_address": "a:1"}), (409, {"id": 5, "peer_address": own})):
            self.assertEqual(self.post("/v1/members", body).status, status)
        self.assertEqual(self.post("/v1/members/5/promote", {}).status, 409)

    def test_a33_web_pages(self) -> None:
        """A-33: a name that leads here, another origin, and a form."""
        for status, headers in (
            (421, JSON | {"Host": "attacker.example"}),
            (403, JSON | {"Origin": "http://attacker.example"}),
            (415, {"Content-Type": "text/plain"}),
        ):
            self.refused(status, request("POST", "/v1/sessions", headers, b"{}"), listener="client")

    def test_a34_log_lines(self) -> None:
        """A-34: control characters reach neither the log nor a terminal."""
        path = "/raft/\x1b[31m%0aforged"
        self.send("peer", request("POST", path, {"X-ZLayer-From": "\x1b[31m"}, b""))
        self.send("client", request("GET", path, {}))
        with open(self.cluster.nodes[1].log_path, encoding="utf-8") as log:
            text = log.read()
        self.assertNotIn("\x1b", text)
        self.assertIsNone(re.search("^forged", text, re.MULTILINE))

    def test_a37_damaged_requests(self) -> None:
        """A-37: each request with one byte changed, at many places. Not writes: a changed one may still be valid."""
        for listener in self.ports:
            for seed in TARGETS[f"{listener}-http"].seeds():
                if listener == "client" and not seed.startswith(b"GET"):
                    continue
                data = seed.replace(b"\r\n", b"\r\nAuthorization: Bearer %s\r\n" % TOKENS["demo"].encode(), 1)
                for at in range(0, min(len(data), 400), 80):
                    with self.connect(listener) as connection:
                        connection.sendall(data[:at] + bytes([data[at] ^ 0x11]) + data[at + 1 :])

    def test_a14_slow_requests(self) -> None:
        """A-14: the deadline is absolute, for a head and for a body. The test waits for it."""
        for connection in self.slow:
            while not select.select([connection], [], [], 0.2)[0]:
                connection.sendall(b"x")
            self.assertEqual(connection.recv(65536)[:13], b"HTTP/1.1 408 ")
