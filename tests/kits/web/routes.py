"""A base class for tests that send bytes to the listener for clients."""

from __future__ import annotations

from twisted.internet.address import IPv4Address

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.turns import turn
from tests.kits.web.access import AccessTestCase, Page
from tests.kits.web.heads import head_for
from tests.kits.web.hosts import client_resource
from tests.kits.web.site import ClosingTransport
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._http import Route
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site


class RouteTestCase(AccessTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.site = client_site(parse(BOOTSTRAP), self.clock, 1000, TimeBudget(self.clock))
        components = Components(site=self.site)
        self.resource = client_resource(
            self.node, self.node.application, self.clock, components, clients=self.clients, pages=Page()
        )
        self.resource.serve_at(self.site)

    def route(self, start: bytes) -> Route:
        return self.resource.route(head_for(start))

    def request_bytes(self, start: bytes, *headers: bytes, name: str = "") -> bytes:
        token = [b"Authorization: Bearer " + self.token(name).encode()] if name else []
        return b"\r\n".join([start + b" HTTP/1.1", b"Host: localhost", *token, *headers, b"", b""])

    def send(self, data: bytes) -> ClosingTransport:
        """Send bytes on a new connection."""
        wire = ClosingTransport()
        wire.protocol = self.site.buildProtocol(IPv4Address("TCP", "192.0.2.1", 1))
        wire.protocol.makeConnection(wire)
        wire.protocol.dataReceived(data)
        return wire

    def assert_protected(self, data: bytes, status: int) -> None:
        wire = self.send(data)
        first, *lines = wire.value().partition(b"\r\n\r\n")[0].lower().split(b"\r\n")
        self.assertEqual(int(first.split()[1]), status, data)
        for line in (b"x-content-type-options: nosniff", b"cross-origin-resource-policy: same-origin"):
            self.assertEqual(lines.count(line), 1, (data, line))

    def assert_operator_is_served(self) -> None:
        wire = self.send(self.request_bytes(b"GET /v1/members", name="operator"))
        for _ in range(3):
            turn(self.clock)
        self.assertEqual(wire.value()[9:12], b"200")
