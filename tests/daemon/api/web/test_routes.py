"""Tests for what each route declares (request kind, label, body limit), and for how the listener applies it."""

from __future__ import annotations

import gc
import tracemalloc
from typing import Any

import pytest
from treq.testing import StubTreq
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from tests.kits.applications.keys import KEYS
from tests.kits.turns import turn
from tests.kits.web.access import ALL
from tests.kits.web.routes import RouteTestCase
from zlayer_consensus import Host
from zlayer_consensus._access.admission import ABORTS_PER_TURN, RequestKind
from zlayer_consensus._http import Policy, Route
from zlayer_consensus.daemon import HttpResponse, Right
from zlayer_consensus.daemon._api._mount import MountedResource
from zlayer_consensus.daemon._api._web._errors import ErrorResponses


def _set_up(host: Host) -> None:
    """Add routes of the kinds that ``KEYS`` lacks."""
    assert KEYS.setup is not None
    KEYS.setup(host)
    login = Policy(None, RequestKind.PUBLIC, "other", 1 << 10, public=True)
    host.add_route("POST", "/v1/login", login, lambda _request: HttpResponse.of_json({}))
    host.add_route(
        "POST", "/v1/changes", Policy(Right.READ, RequestKind.WATCH), lambda _request: HttpResponse.of_json({})
    )


class KeysTestCase(RouteTestCase):
    application = KEYS.replace(setup=_set_up)


class BrowserHeaderTests(KeysTestCase):
    def test_every_response_has_cross_origin_protection_headers(self) -> None:
        self.add("reader", read=ALL)
        for start, name, status in (
            (b"GET /v1/keys/key", "reader", 404),
            (b"GET /v1/keys/key", "", 401),
            (b"GET /v1/status", "reader", 200),
            (b"GET /app/page", "reader", 200),
            (b"GET /health", "", 200),
            (b"GET /ui/", "", 200),
            (b"GET", "", 400),
        ):
            self.assert_protected(self.request_bytes(start, name=name), status)

    def test_mounted_resource_also_sends_the_protection_headers(self) -> None:
        root = Resource()
        root.putChild(b"node", MountedResource(self.resource, ErrorResponses(self.node)))
        http: Any = StubTreq(root)
        for path, status in (("/node", 307), ("/node/health", 200), ("/node/v1/keys/key", 404)):
            response = self.successResultOf(http.get(f"http://localhost{path}", allow_redirects=False))
            self.assertEqual(response.code, status)
            self.assertEqual(response.headers.getRawHeaders("x-content-type-options"), ["nosniff"])
            self.assertEqual(response.headers.getRawHeaders("cross-origin-resource-policy"), ["same-origin"])


class MountTests(KeysTestCase):
    def test_closing_a_mounted_resource_aborts_its_requests_in_batches(self) -> None:
        unfinished = Resource()
        unfinished.isLeaf = True
        self.patch(unfinished, "render", lambda _request: NOT_DONE_YET)
        root, mounted = Resource(), MountedResource(unfinished, ErrorResponses(self.node))
        root.putChild(b"node", mounted)
        self.site.serve(root, lambda _head: Route())
        wires = [self.send(self.request_bytes(b"GET /node/stream")) for _ in range(ABORTS_PER_TURN + 1)]
        closing = mounted.close(self.clock)
        self.assertEqual(sum(wire.disconnecting for wire in wires), ABORTS_PER_TURN)
        turn(self.clock)
        self.assertEqual(sum(wire.disconnecting for wire in wires), len(wires))
        self.successResultOf(closing)


class RouteDeclarationTests(KeysTestCase):
    def test_routes_are_classified_by_request_kind(self) -> None:
        for start, kind in (
            (b"GET /health", RequestKind.PROBE),
            (b"GET /%68ealth", RequestKind.PROBE),
            (b"GET http://localhost/health", RequestKind.PROBE),
            (b"GET /ready?x=y", RequestKind.PROBE),
            (b"GET /v1/status", RequestKind.PROBE),
            (b"GET /metrics", RequestKind.PROBE),
            (b"POST /v1/members/4/promote", RequestKind.ADMINISTRATION),
            (b"POST /v1/changes", RequestKind.WATCH),
            (b"POST /v1/login", RequestKind.PUBLIC),
            (b"GET /ui/", RequestKind.PUBLIC),
            (b"GET /v1/keys/health", RequestKind.DATA),
            (b"GET /healthy", RequestKind.PUBLIC),
            (b"GET /v1/membership", RequestKind.PUBLIC),
            (b"GET /app/health", RequestKind.DATA),
            (b"GET /%ff", RequestKind.PUBLIC),
        ):
            self.assertIs(self.route(start).kind, kind, start)

    def test_public_route_cannot_be_declared_as_a_data_route(self) -> None:
        self.assertRaises(ValueError, Policy, None, RequestKind.DATA, "other", public=True)

    def test_policy_with_an_empty_tuple_of_rights_is_refused(self) -> None:
        self.assertRaises(TypeError, Policy, ())

    def test_metric_labels_come_from_a_fixed_set(self) -> None:
        """Clients must not be able to create new time series."""
        for start, label in (
            (b"GET /v1/keys/v1/status", "get"),
            (b"PATCH /v1/keys/key", "other"),
            (b"GET /v1/keys?start=a", "scan"),
            (b"GET /metrics", "probe"),
            (b"DELETE /v1/members/4", "administration"),
            (b"GET /app/v1/keys/", "app"),
            (b"GET /wp-login.php", "other"),
        ):
            self.assertEqual(self.route(start).label, label, start)

    def test_each_route_declares_a_limit_for_the_request_body(self) -> None:
        """A route that needs no body has a limit of zero."""
        for start, limit in (
            (b"PUT /v1/keys/key", 1544 << 10),
            (b"PUT /%761/keys/key", 1544 << 10),
            (b"POST /v1/calls", (256 << 10) + (1544 << 10) * 4 // 3),
            (b"POST /v1/login", 1 << 10),
            (b"POST /v1/sessions", 16 << 10),
            (b"POST /v1/members/9/promote", 16 << 10),
            (b"POST /apple", 16 << 10),
            (b"GET /v1/keys/key", 0),
            (b"DELETE /v1/keys/key", 0),
            (b"DELETE /v1/members/9", 0),
            (b"GET /health", 0),
            (b"GET /app/search", 2 << 20),
        ):
            self.assertEqual(self.route(start).body_limit, limit, start)

    def test_encoded_slash_does_not_separate_path_segments(self) -> None:
        """If the router decoded ``%2F`` after the content type check, a client could bypass that check."""
        for path, status in (
            ("/v1%2Ftransfer", 404),
            ("/%2Fv1/transfer", 404),
            ("//v1/transfer", 404),
            ("/v1%2fmembers/2/promote", 404),
            ("/%761/transfer", 415),
            ("/v1/members%2F2/promote", 415),
        ):
            self.assertEqual(self.code("POST", path, "", b"", **{"Content-Type": "text/plain"}), status, path)
            wire = self.send(self.request_bytes(b"POST " + path.encode(), b"Content-Type: text/plain"))
            self.assertEqual(wire.value()[9:12], b"%d" % status, path)
        self.assertEqual(self.code("POST", "/v1/members%2F2/promote"), 404)
        self.assertEqual(self.node.calls, [])


class AdmissionTests(KeysTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.add("operator", read=ALL, write=ALL, administer=ALL)

    def test_unauthenticated_clients_take_no_reserved_slots(self) -> None:
        wires = [self.send(self.request_bytes(b"GET /v1/members") * 100) for _ in range(140)]
        self.assert_operator_is_served()
        self.assertEqual(self.site.admission.refused, 0)
        self.assertEqual({wire.value()[9:12] for wire in wires}, {b"401"})

    @pytest.mark.slow
    def test_operator_is_served_while_unauthenticated_clients_flood_the_listener(self) -> None:
        """The flood comes from the operator's own address, and goes to a protected and to a public route."""
        for start in (b"GET /v1/members", b"GET /health"):
            for _ in range(1000):
                self.send(self.request_bytes(start) * 10)
            self.assert_operator_is_served()

    @pytest.mark.slow
    def test_requests_to_public_paths_do_not_use_up_data_request_slots(self) -> None:
        for start in (b"POST /v1/login", b"GET /ui/missing"):
            for _ in range(self.site.limits.connections):
                self.send(self.request_bytes(start) * 10)
            wire = self.send(self.request_bytes(b"GET /v1/keys/key", name="operator"))
            for _ in range(3):
                turn(self.clock)
            self.assertEqual((wire.value()[9:12], self.site.admission.refused), (b"404", 0), start)

    @pytest.mark.slow
    def test_memory_limit_bounds_the_headers_of_waiting_requests(self) -> None:
        """The accounted memory must match the real use, while the request waits for its body or its response."""
        self.node.hold = True
        self.site.admission.memory = 4 << 20
        many = [b"X-%03d: %b" % (number, b"y" * 23) for number in range(480)]
        heads: list[tuple[bytes, list[bytes]]] = [
            (b"PUT /v1/keys/key", [*many, b"Content-Length: 5"]),
            (b"GET /v1/keys/key", many),
            (b"GET /v1/keys?start=a", many),
            (b"GET /v1/keys/key", [b"X: " + b"y" * 15_000]),
            (b"PUT /v1/keys" + b"/ab" * 5000, [b"Content-Length: 5"]),
        ]
        for start, headers in heads:
            data = self.request_bytes(start, *headers, name="operator")
            tracemalloc.start()
            self.addCleanup(tracemalloc.stop)
            wires: list[Any] = [self.send(data) for _ in range(100)]
            self.node._held = [each for each in self.node._held if not each[0].called]  # as a real node does
            gc.collect()
            taken = tracemalloc.get_traced_memory()[0]
            tracemalloc.stop()
            self.assertGreater(self.site.admission.kept, 2 << 20, start[:20])
            self.assertLess(taken, 5 << 20, start[:20])
            for wire in wires:
                wire.loseConnection()
            self.assertEqual(self.site.admission.kept, 0)

    def test_token_revoked_while_the_body_arrives_gets_401(self) -> None:
        json = b"Content-Type: application/json"
        starts = b"PUT /v1/keys/key", b"POST /v1/sessions"
        wires = [self.send(self.request_bytes(start, json, b"Content-Length: 2", name="operator")) for start in starts]
        self.write("operator", self.token("successor"))
        self.clients.refresh()
        for wire in wires:
            wire.protocol.dataReceived(b"{}")
            self.assertEqual(wire.value()[9:12], b"401")
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))
