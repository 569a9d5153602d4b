"""Two listeners for clients, of which only one bypasses twisted.web, and a way to compare their responses."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.turns import turn
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus import Application
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site

HOST = b"Host: localhost"

_DATE = re.compile(rb"\r\nDate: [^\r]{29}\r\n")


def request(line: bytes, *headers: bytes, body: bytes | None = None) -> bytes:
    length = [] if body is None else [b"Content-Length: %d" % len(body)]
    return b"\r\n".join([line + b" HTTP/1.1", *(headers or (HOST,)), *length, b"", body or b""])


class Listener:
    """The client listener of a fake node."""

    def __init__(self, application: Application, direct: bool, clients: Clients | None = None) -> None:
        self.clock = Clock()
        self.node = FakeNode(application)
        self.site = client_site(parse(BOOTSTRAP), self.clock, 100, TimeBudget(self.clock))
        root = client_resource(
            self.node, self.node.application, self.clock, components=Components(site=self.site), clients=clients
        )
        root.serve_at(self.site)
        if not direct:
            self.site.route = lambda head: root.route(head)._replace(serve=None)
        self.through_twisted = 0
        """How many requests twisted.web has served."""
        serve = root.getChildWithDefault

        def counted(path: bytes, request: Any) -> Any:
            self.through_twisted += 1
            return serve(path, request)

        root.getChildWithDefault = counted  # type: ignore[method-assign]

    def exchange(self, packets: Sequence[bytes], then: Callable[[FakeNode], None] | None) -> tuple[bytes, bool]:
        """Send packets on a new connection. Return the response, and whether the connection was closed."""
        wire = StringTransport(peerAddress=IPv4Address("TCP", "192.0.2.1", 1))
        channel: Any = self.site.buildProtocol(None)
        channel.makeConnection(wire)
        for packet in packets:
            if wire.disconnecting:
                break
            channel.dataReceived(packet)
        if then is not None:
            then(self.node)
        for _ in range(20):
            turn(self.clock)
        outcome = _DATE.sub(b"\r\nDate: now\r\n", wire.value()), wire.disconnecting
        channel.connectionLost(Failure(ConnectionDone()))
        return outcome


class DirectTestCase(SynchronousTestCase):
    application: Application

    def setUp(self) -> None:
        self.listen()

    def listen(self, clients: Clients | None = None) -> None:
        self.direct = Listener(self.application, True, clients)
        self.standard = Listener(self.application, False, clients)

    def exchange(self, *packets: bytes, then: Callable[[FakeNode], None] | None = None) -> bytes:
        """Send the packets to both listeners, assert that they behave identically, and return the response."""
        response, closed = self.direct.exchange(packets, then)
        self.assertEqual((response, closed), self.standard.exchange(packets, then), packets)
        for name in ("calls", "applied", "sessions"):
            self.assertEqual(getattr(self.direct.node, name), getattr(self.standard.node, name), packets)
        self.assertEqual(self.direct.site.admission.kept, self.standard.site.admission.kept)
        self.assertEqual((self.direct.site.connections, self.standard.site.connections), (0, 0))
        return response

    def fail_with(self, error: BaseException | None) -> None:
        self.direct.node.failure = self.standard.node.failure = error


class CommonRequestTestCase(DirectTestCase):
    """For common requests, which must all bypass twisted.web."""

    def tearDown(self) -> None:
        self.assertEqual(self.direct.through_twisted, 0)
        self.assertGreater(self.standard.through_twisted, 0)
