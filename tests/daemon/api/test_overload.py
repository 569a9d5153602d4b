"""Clients that ask for more than a node can do: its cluster does not notice. Time passes only while the node works."""

from __future__ import annotations

from typing import Any

from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.daemon.test_config import BOOTSTRAP, parse
from tests.kits.node_cluster import NodeCluster
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.daemon.api._components import Components
from zlayer_consensus.daemon.api._resource import client_resource
from zlayer_consensus.kv import KeyValueMachine
from zlayer_consensus.storage import MemStateMachine


class OverloadTests(SynchronousTestCase):
    def setUp(self) -> None:
        cluster = self.cluster = NodeCluster(self, digest_interval=0)  # so that only writes change the log
        clock = cluster.clock

        class SlowMachine(KeyValueMachine):
            """A page takes 11 ms, as one of a past revision does."""

            def range(self, *arguments: Any, **options: Any) -> Any:
                clock.rightNow += 0.011
                return super().range(*arguments, **options)

        cluster.make_machine = lambda: MemStateMachine(SlowMachine())
        lead = self.lead = cluster.bootstrap(1, 2, 3)
        budget = lead._node.budget
        self.site = client_site(parse(BOOTSTRAP), clock, 400, budget)
        resource = client_resource(lead, lead.machine, clock, components=Components(site=self.site))
        resource.serve_at(self.site)
        self.wires: list[StringTransport] = []
        self.assertEqual(self.ask(b"PUT /v1/kv/key", b"value").count(b" 200 OK"), 1)
        cluster.run(1.0)
        self.before = self.state()

    def state(self) -> list[Any]:
        """Return what no client may change: term, vote, leader and log of each node."""
        found = [node.metrics() for node in self.cluster.nodes.values()]
        return [(each.term, each.voted_for, each.leader_id, each.last) for each in found]

    def send(self, data: bytes) -> StringTransport:
        """Send bytes on a new connection."""
        wire = StringTransport()
        channel: Any = self.site.buildProtocol(None)
        channel.makeConnection(wire)
        self.addCleanup(channel.connectionLost, Failure(ConnectionDone()))
        channel.dataReceived(data)
        self.wires.append(wire)
        return wire

    def ask(self, line: bytes, body: bytes = b"") -> bytes:
        """Send a request and return the answer."""
        length = b"Content-Length: %d\r\n" % len(body) if body else b""
        wire = self.send(b"%s HTTP/1.1\r\nHost: localhost\r\n%s\r\n%s" % (line, length, body))
        self.cluster.until(lambda: bool(wire.value()))
        answer: bytes = wire.value()
        return answer

    def assert_unharmed(self, answers: int) -> None:
        """Every client is answered, and neither term, vote nor log has changed."""
        self.cluster.until(lambda: sum(wire.value().count(b" 200 OK") for wire in self.wires) == answers + 1, 60.0)
        self.cluster.run(5.0)
        self.assertEqual(self.state(), self.before)
        self.assertIn(b" 200 OK", self.ask(b"PUT /v1/kv/key", b"another"))

    def test_pipelined_pages(self) -> None:
        self.send(b"GET /v1/kv?consistency=stale HTTP/1.1\r\nHost: localhost\r\n\r\n" * 1000)
        self.assert_unharmed(1000)

    def test_pages_for_many_clients(self) -> None:
        for consistency in (b"stale", b"linearizable"):
            self.wires = self.wires[:1]
            for _ in range(290):
                self.send(b"GET /v1/kv?consistency=%s HTTP/1.1\r\nHost: localhost\r\n\r\n" % consistency)
            self.assert_unharmed(290)
            self.before = self.state()
