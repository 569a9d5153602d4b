"""Responses that no node sends, in the code that all drivers share. ``test_drivers`` has what they do themselves."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import cbor2
import pytest
from twisted.internet.defer import Deferred

from tests.contrib.kits.kv.fake_cluster import StoreClientTestCase
from tests.kits.web.fake_cluster import ONE, TWO
from zlayer_consensus._encoding import calls
from zlayer_consensus._encoding.calls import RESULT, Reply, encode_frame, take_frames
from zlayer_consensus.contrib.kv import KeyValueClient
from zlayer_consensus.contrib.kv._client import _stream
from zlayer_consensus.errors import ClusterUnreachable, ConsensusError, OutcomeUnknown, RequestRefused

PAGE = b"<html>Please log in</html>"
FIELDS = ("session", "cluster_id", "id", "members", "leader_id", "snapshot", "index", "leases", "header", "result")
NONSENSE = [
    (200, PAGE),
    (204, b""),
    (200, b"{}"),
    (200, b"[]"),
    (200, b"[" * 100_000),
    (200, json.dumps(dict.fromkeys(FIELDS, (1,))).encode()),
    (500, b'{"code": [], "message": "", "attributes": {}}'),
]
READS: dict[str, Callable[[KeyValueClient], Deferred[Any]]] = {
    "get": lambda client: client.get("a"),
    "cluster": lambda client: client.cluster(),
    "members": lambda client: client.members(),
    "leases": lambda client: client.leases(),
    "snapshot": lambda client: client.snapshot(),
    "check_writes": lambda client: client.check_writes(),
    "backup": lambda client: client.backup(lambda chunk: 1 / 0),
}
WRITES: dict[str, Callable[[KeyValueClient], Deferred[Any]]] = {
    "put": lambda client: client.put("a", ""),
    "move_member": lambda client: client.move_member(2, "10.0.0.5:7000"),
    "transfer": lambda client: client.transfer_leadership(2),
}


def frame(result: object, status: int = RESULT, position: int = 0) -> bytes:
    return encode_frame([Reply(position, status, cbor2.dumps(result), 0)])


def error_body(code: str, **attributes: object) -> bytes:
    return json.dumps({"code": code, "message": "text", "attributes": attributes}).encode()


class BrokenServerTests(StoreClientTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.client = self.make(ONE, discover=False, timeout=0.05)  # time for one attempt
        self.result(self.client.put("a", ""))

    @pytest.mark.slow
    def test_read_fails_as_unreachable_and_write_has_an_unknown_outcome(self) -> None:
        for status, body in NONSENSE:
            self.cluster.replace_responses(status, body)
            for kind, group in ((ClusterUnreachable, READS), (OutcomeUnknown, WRITES)):
                for name, call in group.items():
                    error = self.error(ConsensusError, call(self.client))
                    self.assertIsInstance(error, kind, (name, status, body[:80]))

    @pytest.mark.slow
    def test_write_is_not_sent_without_a_valid_status_and_session(self) -> None:
        invalid = [b'{"session": %b, "cluster_id": "ab"}' % each for each in (b"0", b"-1", b"1e999", b"9" * 20)]
        for target in ("/v1/status", "/v1/sessions"):
            for status, body in (*NONSENSE, *((200, each) for each in invalid)):
                self.cluster.replace_responses(status, body, target=target)
                client = self.make(ONE, timeout=0.05)
                self.error(ClusterUnreachable, client.put("a", ""))
                if target == "/v1/status":
                    self.error(ClusterUnreachable, client.status())
                    self.assertEqual(client.cluster_id, "")
        self.assertEqual(self.result(self.client.get("a")).version, 1)

    def test_status_with_invalid_addresses_does_not_fail_the_call_that_has_asked_for_it(self) -> None:
        for address in (5, ["://"], "[", "nowhere"):
            status = {"members": [{"client_address": address}], "leader_client_address": address}
            self.cluster.replace_responses(200, json.dumps(status).encode(), target="/v1/status")
            self.result(self.make(ONE, cluster_id=self.client.cluster_id).get("a"))

    def test_reply_that_cannot_be_the_result_of_its_call_counts_as_lost(self) -> None:
        put, found = [1, 2, 2, 1], [3, 2, [], False]
        for body in (
            b"\0\0\0\1\1",
            frame(put, position=1),
            frame(put, 204),
            *map(frame, (None, [], [1], [1, "2", 2, 1], [*put, [b"a", b"short"]], found)),
        ):
            self.cluster.replace_responses(200, body)
            self.error(OutcomeUnknown, self.client.put("a", ""))
        for result in (put, [3, 2, [], True], [3, 2, [[1, bytes(99)]], False]):
            self.cluster.replace_responses(200, frame(result))
            self.error(ClusterUnreachable, self.client.range())

    @pytest.mark.slow
    def test_write_continues_at_another_member(self) -> None:
        for version, target in enumerate(("/v1/status", "/v1/sessions", "/v1/calls"), 2):
            self.cluster.replace_responses(200, PAGE, ONE, target=target)
            self.assertEqual(self.result(self.make(ONE, TWO).put("a", "")).version, version)

    def test_write_has_certainly_failed_only_if_a_proxy_has_refused_the_request_itself(self) -> None:
        for kind, statuses in ((ClusterUnreachable, (302, 401, 413, 429)), (OutcomeUnknown, (303, 403, 408, 499, 503))):
            for status in statuses:
                self.cluster.replace_responses(status, PAGE)
                self.error(kind, self.client.put("a", ""))

    @pytest.mark.slow
    def test_error_that_this_version_cannot_read_is_judged_by_its_status(self) -> None:
        for kind, status, body in (
            (OutcomeUnknown, 504, error_body("outcome_unknown", reason=5)),
            (OutcomeUnknown, 500, error_body("of_a_later_version")),
            (RequestRefused, 409, error_body("of_a_later_version")),
            (RequestRefused, 421, error_body("not_leader", leader_client_address=["://"])),
            (RequestRefused, 413, error_body("request_refused", reason="body_too_large", message="", details=[1])),
            (RequestRefused, 409, error_body("deadline_exceeded", operation="", seconds=10**400)),
        ):
            self.cluster.replace_responses(status, body)
            for call in WRITES.values():
                self.error(kind, call(self.client))

    def test_request_that_has_arrived_too_slowly_for_a_node_continues_at_another_member(self) -> None:
        self.cluster.replace_responses(408, error_body("request_timeout"), ONE)
        client = self.make(ONE, TWO, discover=False)
        self.assertEqual(self.result(client.put("a", "")).version, 2)
        self.assertEqual(self.result(self.make(ONE, TWO, discover=False).get("a")).version, 2)

    def test_watch_continues_at_another_member(self) -> None:
        self.cluster.silent = {TWO}
        lines = (b"[]\n", b'{"result": {"compact_revision": 1e999}}\n', b'{"error": 1}\n')
        for status, body in (*NONSENSE, *((200, each) for each in lines)):
            self.cluster.replace_responses(status, body, ONE)
            watch = self.make(ONE, TWO, discover=False).watch("a", start_revision=1)
            reading = watch.read()
            self.wait(0.1)
            self.assertNoResult(reading)
            self.assertEqual(self.addresses()[-2:], [ONE, TWO])
            watch.close()

    def test_watch_fails_at_a_message_without_an_end(self) -> None:
        self.patch(_stream, "MAX_RESPONSE_BYTES", 1000)
        watch = _stream.HttpWatch(self.clock, ONE, 10, lambda: None)
        reading = watch.read()
        watch.dataReceived(bytes(1000))
        self.assertNoResult(reading)
        watch.dataReceived(b" ")
        self.failureResultOf(reading, ConsensusError)

    def test_frame_that_is_too_large_is_refused_at_its_start_and_a_node_sends_none(self) -> None:
        self.assertRaises(ValueError, take_frames, bytearray(PAGE))
        self.patch(calls, "MAX_RESPONSE_BYTES", 1100)
        self.patch(calls, "MAX_REPLY_BYTES", 1000)
        replies = [Reply(position, RESULT, bytes(1000), 0) for position in range(3)]
        self.assertEqual(take_frames(bytearray(encode_frame(replies))), replies)
