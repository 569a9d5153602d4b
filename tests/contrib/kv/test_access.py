"""Tests for the rights that the store's routes need."""

import json
from typing import Any
from urllib.parse import quote

import pytest

from tests.kits.web.access import ALL, JSON, AccessTestCase
from tests.kits.web.heads import head_for
from tests.kits.web.hosts import client_resource
from zlayer_consensus.contrib.kv import APPLICATION


class RightsTests(AccessTestCase):
    application = APPLICATION
    ROUTES = (
        ("GET", "/v1/kv"),
        ("GET", "/v1/kv/key"),
        ("HEAD", "/v1/kv/key"),
        ("PUT", "/v1/kv/key"),
        ("DELETE", "/v1/kv/key"),
    )

    def test_routes_need_a_token_and_rights_for_data(self) -> None:
        self.add("monitor")
        self.add("operator", administer=ALL)
        for method, path in self.ROUTES:
            found = [self.code(method, path, name) for name in ("", "monitor", "operator")]
            self.assertEqual(found, [401, 403, 403], (method, path))
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))

    def test_status_hides_the_digest_from_a_client_without_rights(self) -> None:
        self.add("monitor")
        status = json.loads(self.request("GET", "/v1/status", "monitor").body)
        self.assertIsNone(status["application_status"]["store"]["digest"])

    def test_write_without_the_needed_right_is_refused_before_its_body_is_read(self) -> None:
        self.add("reader", read=ALL)
        self.add("writer", write=(b"app/",))
        self.add("operator", administer=ALL)
        resource = client_resource(self.node, APPLICATION, self.clock, clients=self.clients)

        def status(start: bytes, name: str) -> int:
            headers = {"Authorization": f"Bearer {self.token(name)}"} if name else {}
            refuse = resource.route(head_for(start, content_type=JSON, **headers)).refuse
            return 0 if refuse is None else refuse().status

        for start, anonymous in (
            (b"PUT /v1/kv/key", 401),
            (b"PUT /%761/%6bv/key", 401),
            (b"POST /v3/kv/put?timeout=1", 400),
        ):
            found = [status(start, name) for name in ("", "reader", "writer", "operator")]
            self.assertEqual(found, [anonymous, 403, 0, 403], start)


class PrefixTests(AccessTestCase):
    application = APPLICATION

    def setUp(self) -> None:
        super().setUp()
        self.add("app", read=(b"app/", b"\xff"), write=(b"app/own/",))

    def test_key_access_is_limited_to_the_permitted_prefixes(self) -> None:
        for method, key, status in (
            ("GET", b"app/x", 404),
            ("GET", b"app", 403),
            ("GET", b"apq", 403),
            ("GET", b"\xff\xff", 404),
            ("GET", b"", 403),
            ("PUT", b"app/own/x", 200),
            ("PUT", b"app/x", 403),
            ("DELETE", b"app/own/x", 200),
            ("DELETE", b"app/x", 403),
        ):
            self.assertEqual(self.code(method, "/v1/kv/" + quote(key, safe=""), "app"), status, (method, key))

    @pytest.mark.slow
    def test_range_must_lie_within_a_permitted_prefix(self) -> None:
        for query, status in (
            ("prefix=app/", 200),
            ("prefix=app/own", 200),
            ("start=app/a&end=app/z", 200),
            ("start=app/a&end=app0", 200),
            ("prefix=%ff", 200),
            ("start=%ff", 200),
            ("", 403),
            ("prefix=app", 403),
            ("start=app/a", 403),
            ("start=app/a&end=app00", 403),
            ("end=app/z", 403),
            ("prefix=app/&stale=yes&revision=1", 200),
            ("stale=yes", 403),
        ):
            self.assertEqual(self.code("GET", "/v1/kv?" + query, "app"), status, query)

    def test_transaction_needs_rights_for_comparisons_and_both_branches(self) -> None:
        """Comparisons can reveal a value bit by bit, and either branch may be executed."""
        own, readable, foreign = "YXBwL293bi94", "YXBwL3g=", "b3RoZXI="  # app/own/x, app/x, other
        put = {"request_put": {"key": own}}

        def compare(key: str) -> dict[str, Any]:
            return {"key": key, "target": "VALUE", "result": "LESS", "value": ""}

        for txn, status in (
            (
                {"compare": [compare(readable)], "success": [put], "failure": [{"request_range": {"key": readable}}]},
                200,
            ),
            ({"compare": [compare(foreign)], "success": [put]}, 403),
            ({"success": [put, {"request_range": {"key": foreign}}]}, 403),
            ({"success": [put], "failure": [{"request_delete_range": {"key": readable}}]}, 403),
            ({"failure": [{"request_put": {"key": foreign}}]}, 403),
        ):
            self.assertEqual(self.code("POST", "/v3/kv/txn", "app", json.dumps(txn).encode()), status, txn)
        self.assertEqual(self.node.applied, 1)
