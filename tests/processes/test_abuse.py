"""Hostile input on the sockets of a running node, which must go on leading and serving with its log unchanged.

Both listeners use TLS. Most attacks come from a non-member with a valid certificate or from a client with all
permissions, because these pass the most checks.
"""

from __future__ import annotations

import json
import re
import select
import socket
from hashlib import sha256
from pathlib import Path
from typing import Any

import cbor2
import pytest
from msgspec import structs

from tests.fuzz.targets import TARGETS
from tests.kits.applications import keys
from tests.kits.cases import abuse
from tests.kits.cases.abuse import JSON, TIMEOUT, TOKENS, Response, read_responses, request
from zlayer_consensus.network import (
    ForwardedProposal,
    ProposeRequest,
    RpcRequest,
    SnapshotChunk,
)
from zlayer_consensus.network._codec import decode_reply, encode_request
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
    SnapshotPoint,
    TimeoutNowRequest,
    VoteRequest,
)
from zlayer_consensus.storage import Manifest, encode_manifest
from zlayer_consensus.storage._snapshots.format import PART_BYTES
from zlayer_consensus.testing._contracts._network import REQUESTS
from zlayer_consensus.tls import CertificateAuthority


@pytest.mark.slow
class AbuseTests(abuse.AbuseCases):
    application = keys.NAME
    keys_path = "/v1/keys"

    # Authentication and authorization

    def test_request_without_valid_token_gets_401(self) -> None:
        """The node refuses an unauthenticated request without waiting for its body (A-01)."""
        right = TOKENS["demo"]
        for value in ("", f"Bearer {right}x", f"Bearer {right[:-1]}", f"Basic {right}", "Bearer \xe9"):
            self.assert_refused(401, request("GET", "/v1/status", {"Authorization": value}), listener="client")
        for headers in ({}, {"Expect": "100-continue"}):
            put = request("PUT", "/v1/keys/key", {"Authorization": "", "Content-Length": "1000000"} | headers)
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

    # Attacks that need only one client or one message

    def test_bodies_with_too_many_values_are_refused(self) -> None:
        """Decoding several JSON or CBOR bodies with about a million values each would exhaust the node's memory."""
        call = b'{"key":[' + b"{}," * 600_000 + b"{}]}"
        append = self.message(REQUESTS["append"], b"\x9a\x00\xff\xff\xff" + b"\x80" * 0xFFFFFF)[: 8 << 20]
        connections = []
        for listener, data in (
            ("client", request("POST", "/v1/calls/Put", JSON | {"Connection": "close"}, call)),
            ("peer", append),
        ):
            for _ in range(3):
                connections.append(self.connect(listener))
                connections[-1].sendall(data)
        for connection in connections[:3]:
            [response] = read_responses(connection)
            self.assertEqual(response.status, 400)
            self.assertRegex(response.body, rb"it has more than \d+ values")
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
        command = ForwardedProposal(b"no command", int(EntryKind.COMMAND), 0, 0, 5000, False, None)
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

    def test_message_from_another_cluster_is_refused_before_its_body_arrives(self) -> None:
        """The headers are enough to refuse the message, so its body takes no memory (A-08, A-10)."""
        append = self.message(REQUESTS["append"], b"", cluster_id=bytes(16))
        for length in (b"Content-Length: 9999999", b"Content-Length: 9\r\nExpect: 100-continue"):
            self.assert_refused(412, append.replace(b"Content-Length: 0", length))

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
        self.assertEqual(self.get("/v1/keys/kept").body, b"value")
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

    def test_leader_hint_and_member_identity_cannot_be_forged(self) -> None:
        """A follower takes the leader's address from its own membership, and only a member's certificate can send that
        member's messages (A-02, A-08, A-29, A-30).
        """
        other = self.cluster.add_node()
        address = ("127.0.0.1", int(other.client_address.rpartition(":")[2]))

        def write() -> tuple[int, Any]:
            """Write at the other node, which does not forward it."""
            with socket.create_connection(address, TIMEOUT) as connection:
                connection.sendall(request("PUT", "/v1/keys/key?forward=no", {"Connection": "close"}, b"value"))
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
        assert other.process is not None
        other.process.kill()  # unless it has ended by itself, as a removed node does
        other.process.wait()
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
        write = request("PUT", "/v1/keys/key?forward=no", {"Connection": "close"}, b"value")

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
                self.send_corrupted(listener, seed)

    def test_slow_request_gets_408_at_its_deadline(self) -> None:
        """Sending more bytes of the headers or the body does not extend the deadline (A-14)."""
        slow = [self.connect(listener) for listener in ("peer", "client", "client")]
        head = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nSlow: "
        body = request("PUT", "/v1/keys/slow", {"Content-Length": "9999"})
        for connection, start in zip(slow, (head, head, body), strict=True):
            self.addCleanup(connection.close)
            connection.sendall(start)
        for connection in slow:
            while not select.select([connection], [], [], 0.2)[0]:
                connection.sendall(b"x")
            self.assertEqual(connection.recv(65536)[:13], b"HTTP/1.1 408 ")
