"""Responses that no node sends, in the code that all drivers share. ``test_drivers`` has what they do themselves."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.kits.web.fake_cluster import ONE, TWO, KeysClientTestCase
from tests.kits.web.keys_clients import KeysClient
from tests.kits.web.nonsense import NONSENSE, PAGE, frame
from zlayer_consensus._calls import protocol
from zlayer_consensus._calls.protocol import RESULT, Reply, encode_frame, take_frames
from zlayer_consensus.errors import ClusterUnreachable, ConsensusError, OutcomeUnknown, RequestRefused

READS: dict[str, Callable[[KeysClient], Deferred[Any]]] = {
    "get": lambda client: client.get("a"),
    "cluster": lambda client: client.cluster(),
    "members": lambda client: client.members(),
    "snapshot": lambda client: client.snapshot(),
    "check_writes": lambda client: client.check_writes(),
    "backup": lambda client: client.backup(lambda chunk: 1 / 0),
}
WRITES: dict[str, Callable[[KeysClient], Deferred[Any]]] = {
    "put": lambda client: client.put("a", ""),
    "move_member": lambda client: client.move_member(2, "10.0.0.5:7000"),
    "transfer": lambda client: client.transfer_leadership(2),
}


def error_body(code: str, **attributes: object) -> bytes:
    return json.dumps({"code": code, "message": "text", "attributes": attributes}).encode()


class BrokenServerTests(KeysClientTestCase):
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

    def test_reply_that_cannot_belong_to_its_call_counts_as_lost(self) -> None:
        for body in (b"\0\0\0\1\1", frame(2, position=1), frame(2, 204)):
            self.cluster.replace_responses(200, body)
            self.error(OutcomeUnknown, self.client.put("a", ""))
            self.error(ClusterUnreachable, self.client.get("a"))

    @pytest.mark.slow
    def test_write_continues_at_another_member(self) -> None:
        for version, target in enumerate(("/v1/status", "/v1/sessions", "/v1/calls"), 2):
            self.cluster.replace_responses(200, PAGE, ONE, target=target)
            self.assertEqual(self.result(self.make(ONE, TWO).put("a", "")), version)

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
        self.assertEqual(self.result(client.put("a", "")), 2)
        self.assertEqual(self.result(self.make(ONE, TWO, discover=False).get("a")).version, 2)

    def test_frame_that_is_too_large_is_refused_at_its_start_and_a_node_sends_none(self) -> None:
        self.assertRaises(ValueError, take_frames, bytearray(PAGE))
        self.patch(protocol, "MAX_RESPONSE_BYTES", 1100)
        self.patch(protocol, "MAX_REPLY_BYTES", 1000)
        replies = [Reply(position, RESULT, bytes(1000), 0) for position in range(3)]
        self.assertEqual(take_frames(bytearray(encode_frame(replies))), replies)
