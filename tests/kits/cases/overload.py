"""Tests that expensive reads do not disturb the cluster. The clock advances while the node works."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.hosts import client_resource
from zlayer_consensus import Application
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.storage import MemStateMachine


class OverloadCases(SynchronousTestCase):
    keys: bytes
    """The path at which all keys are read. A single key is written below it."""

    def slow_application(self, clock: Clock) -> Application:
        """Return an application in which each read of all keys takes 11 ms."""
        raise NotImplementedError

    def setUp(self) -> None:
        cluster = self.cluster = NodeCluster(self, digest_interval=0)  # so that only writes change the log
        clock = cluster.clock
        application = cluster.application = self.slow_application(clock)

        cluster.make_machine = lambda: MemStateMachine(application.make_machine())
        leader = self.leader = cluster.bootstrap(1, 2, 3)
        budget = leader._node.budget
        self.site = client_site(parse(BOOTSTRAP), clock, 400, budget)
        resource = client_resource(leader, application, clock, components=Components(site=self.site))
        resource.serve_at(self.site)
        self.wires: list[StringTransport] = []
        self.assertEqual(self.request(b"PUT %s/key" % self.keys, b"value").count(b" 200 OK"), 1)
        cluster.run(1.0)
        self.before = self.state()

    def state(self) -> list[Any]:
        """Return each node's term, vote, leader and last log entry, which reads must not change."""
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

    def request(self, line: bytes, body: bytes = b"") -> bytes:
        """Send a request and return the response."""
        length = b"Content-Length: %d\r\n" % len(body) if body else b""
        wire = self.send(b"%s HTTP/1.1\r\nHost: localhost\r\n%s\r\n%s" % (line, length, body))
        self.cluster.until(lambda: bool(wire.value()))
        response: bytes = wire.value()
        return response

    def assert_unharmed(self, responses: int) -> None:
        """Assert that every request succeeds, and that terms, votes and logs are unchanged."""
        self.cluster.until(lambda: sum(wire.value().count(b" 200 OK") for wire in self.wires) == responses + 1, 60.0)
        self.cluster.run(5.0)
        self.assertEqual(self.state(), self.before)
        self.assertIn(b" 200 OK", self.request(b"PUT %s/key" % self.keys, b"another"))

    @pytest.mark.slow
    def test_pipelined_range_reads_cause_no_election(self) -> None:
        self.send(b"GET %s?stale=yes HTTP/1.1\r\nHost: localhost\r\n\r\n" % self.keys * 1000)
        self.assert_unharmed(1000)

    @pytest.mark.slow
    def test_range_reads_from_many_clients_cause_no_election(self) -> None:
        for stale in (b"yes", b"no"):
            self.wires = self.wires[:1]
            for _ in range(290):
                self.send(b"GET %s?stale=%s HTTP/1.1\r\nHost: localhost\r\n\r\n" % (self.keys, stale))
            self.assert_unharmed(290)
            self.before = self.state()
