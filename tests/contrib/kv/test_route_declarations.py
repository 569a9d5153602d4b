"""Tests for what the store's routes declare: the kind of request, a label, and a limit for the body."""

from __future__ import annotations

import pytest

from tests.kits.turns import turn
from tests.kits.web.access import ALL
from tests.kits.web.routes import RouteTestCase
from zlayer_consensus._access.admission import RequestKind
from zlayer_consensus.contrib.kv import APPLICATION


class RouteDeclarationTests(RouteTestCase):
    application = APPLICATION

    def test_routes_are_classified_by_request_kind(self) -> None:
        for start, kind in (
            (b"POST /v3/kv/compaction", RequestKind.ADMINISTRATION),
            (b"POST /v3/watch", RequestKind.WATCH),
            (b"POST /v3/cluster/member/list", RequestKind.PROBE),
            (b"POST /v3/auth/authenticate", RequestKind.PUBLIC),
            (b"GET /v1/kv/health", RequestKind.DATA),
        ):
            self.assertIs(self.route(start).kind, kind, start)

    def test_metric_labels_come_from_a_fixed_set(self) -> None:
        for start, label in (
            (b"GET /v1/kv/v1/txn", "get"),
            (b"PATCH /v1/kv/key", "other"),
            (b"POST /v3/kv/txn?timeout=1", "txn"),
            (b"GET /v1/kv?prefix=a", "range"),
        ):
            self.assertEqual(self.route(start).label, label, start)

    def test_each_route_declares_a_limit_for_the_request_body(self) -> None:
        for start, limit in (
            (b"PUT /v1/kv/key", 1544 << 10),
            (b"PUT /%761/kv/key", 1544 << 10),
            (b"POST /v3/kv/txn?timeout=1", (256 << 10) + (1544 << 10) * 4 // 3),
            (b"POST /v3/kv/range", 16 << 10),
            (b"POST /v3/auth/authenticate", 1 << 10),
            (b"GET /v1/kv/key", 0),
            (b"DELETE /v1/kv/key", 0),
        ):
            self.assertEqual(self.route(start).body_limit, limit, start)

    def test_responses_have_cross_origin_protection_headers(self) -> None:
        self.add("reader", read=ALL)
        self.assert_protected(self.request_bytes(b"GET /v1/kv/key", name="reader"), 404)
        self.assert_protected(self.request_bytes(b"GET /version"), 200)

    @pytest.mark.slow
    def test_requests_to_authenticate_do_not_use_up_data_request_slots(self) -> None:
        self.add("operator", read=ALL)
        for _ in range(self.site.limits.connections):
            self.send(self.request_bytes(b"POST /v3/auth/authenticate") * 10)
        wire = self.send(self.request_bytes(b"GET /v1/kv/key", name="operator"))
        for _ in range(3):
            turn(self.clock)
        self.assertEqual((wire.value()[9:12], self.site.admission.refused), (b"404", 0))
