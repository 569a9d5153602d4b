"""A class with a ``setup``, and its methods as calls in JSON."""

from __future__ import annotations

import json

import pytest

import zlayer_consensus as zc
from tests.kits.examples import example
from tests.kits.web.access import ALL, HostTestCase

NOTES = example("notes").notes


class ExampleTests(HostTestCase):
    @pytest.mark.slow
    def test_application_has_a_route_a_status_field_a_metric_and_a_quota(self) -> None:
        self.start(NOTES, quota_bytes=5)
        self.assertEqual(self.json("PUT", "/v1/notes", body=b"hello"), {"number": 1})
        self.assertEqual(self.send("GET", "/v1/notes"), (200, b"hello"))
        for path in ("/v1/status", "/v1/cluster"):
            self.assertEqual(self.json("GET", path)["application_status"], {"notes": 1})
        self.assertIn(b"\nnotes_bytes 5.0\n", self.send("GET", "/metrics")[1])
        status, body = self.send("PUT", "/v1/notes", body=b"more")
        self.assertEqual((status, json.loads(body)["attributes"]), (507, {"size": 5, "limit": 5}))

    @pytest.mark.slow
    def test_policy_of_a_route_is_enforced(self) -> None:
        self.start(NOTES)
        self.assertEqual(self.send("GET", "/v1/notes", "unknown")[0], 401)
        self.assertEqual(self.send("GET", "/v1/notes", "monitor")[0], 403)
        self.assertEqual(self.send("PUT", "/v1/notes", body=bytes(1001))[0], 413)
        self.assertEqual(self.send("DELETE", "/v1/notes")[0], 405)


class JsonCallTests(HostTestCase):
    """``POST /v1/calls/NAME``."""

    def setUp(self) -> None:
        super().setUp()
        self.add("reader", read=ALL, write=(b"some/",))
        self.add("sender", read=(b"some/",), write=ALL)
        self.start(zc.Application(example("seats").Seats))

    @pytest.mark.slow
    def test_command_needs_the_right_to_write_everything(self) -> None:
        body = b'{"seat": "A1", "customer": "anna"}'
        statuses = [self.send("POST", "/v1/calls/hold", name, body)[0] for name in ("unknown", "monitor", "reader")]
        self.assertEqual(statuses, [401, 403, 403])
        self.assertEqual(self.send("POST", "/v1/calls/hold", "sender", body)[0], 200)
        self.assertEqual(self.json("POST", "/v1/calls/hold", "sender", body)["code"], "SeatTaken")

    @pytest.mark.slow
    def test_query_needs_the_right_to_read_everything(self) -> None:
        for path in ("/v1/calls/customer", "/v1/calls/customer?stale=yes"):
            statuses = [
                self.send("POST", path, name, b'{"seat": "A1"}')[0] for name in ("unknown", "monitor", "sender")
            ]
            self.assertEqual(statuses, [401, 403, 403])
            self.assertEqual(self.json("POST", path, "reader", b'{"seat": "A1"}'), {"result": None})

    @pytest.mark.slow
    def test_follower_forwards_a_call_unless_the_request_forbids_it(self) -> None:
        for name, body in (("hold", b'{"seat": "A1", "customer": "anna"}'), ("customer", b'{"seat": "A1"}')):
            statuses = [self.send("POST", f"/v1/calls/{name}?forward={each}", body=body)[0] for each in ("no", "yes")]
            self.assertEqual(statuses, [421, 200])

    @pytest.mark.slow
    def test_client_without_rights_does_not_get_the_list_of_methods(self) -> None:
        self.assertIn("hold(seat", self.json("POST", "/v1/calls/other", "writer")["message"])
        status, body = self.send("POST", "/v1/calls/other", "monitor")
        self.assertEqual((status, b"hold" in body), (403, False))
