"""Tests for what the status, the metrics and the stream of the web page show of a class."""

from __future__ import annotations

import tempfile

from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

import zlayer_consensus as zc
from tests.kits.classes import ClassTestCase, Ledger
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.examples import example
from tests.kits.hosts import client_resource
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.daemon._assembly import client_site


class MonitoringTests(ClassTestCase):
    def setUp(self) -> None:
        self.node = self.start(Ledger, 1)
        self.propose(Ledger.add(1))
        self.cluster.error(self.node.propose(Ledger.add(7007)), zc.CallFailed)
        self.clients = Clients()
        for name, rights in (("reader", {zc.Right.READ: (b"",)}), ("nobody", {})):
            file = self.enterContext(tempfile.NamedTemporaryFile(buffering=0))
            file.write(name.encode() * 8)
            self.clients.add(zc.Principal(name, rights), file.name)
        clock = self.cluster.clock
        self.site = client_site(parse(BOOTSTRAP), clock, 100, zc.TimeBudget(clock))
        client_resource(self.node, self.node.machine, clock, clients=self.clients).serve_at(self.site)

    def get(self, path: str, client: str) -> bytes:
        """Return the response, as far as it has arrived after a second."""
        wire, channel = StringTransport(), self.site.buildProtocol(None)
        channel.makeConnection(wire)
        head = f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:8001\r\nAuthorization: Bearer {client * 8}\r\n\r\n"
        channel.dataReceived(head.encode())
        self.cluster.run(1.1)
        channel.connectionLost(Failure(ConnectionDone()))
        return bytes(wire.value())

    def test_text_of_an_exception_is_shown_only_to_a_client_that_may_read(self) -> None:
        for path in ("/v1/status", "/v1/cluster", "/v1/events"):
            bodies = [self.get(path, name) for name in ("reader", "nobody")]
            shown = [(b'"exception":"KeyError"' in each, b'"text":"7007"' in each) for each in bodies]
            self.assertEqual(shown, [(True, True), (True, False)], path)

    def test_metrics_count_calls_and_failures_by_method(self) -> None:
        self.query(Ledger.last())
        lines = self.get("/metrics", "nobody").decode().splitlines()
        for line in (
            'calls_total{method="add"} 2.0',
            'calls_total{method="last"} 1.0',
            'failures_total{method="add"} 1.0',
        ):
            self.assertIn(f"zconsensus_method_{line}", lines)

    def test_status_has_the_timers_and_the_size_of_the_fields(self) -> None:
        before = self.node.metrics()
        self.propose(Ledger.add(3 * 10**40 + 3))
        self.assertEqual((before.pending_timers, self.node.metrics().pending_timers), (0, 1))
        self.cluster.run(30)
        self.assertGreater(self.node.metrics().state_bytes or 0, (before.state_bytes or 0) + 16)

    def test_status_has_the_timers_and_the_size_of_a_database(self) -> None:
        jobs = example("jobs").Jobs
        node = self.start(jobs, 1)
        for call in (jobs.add("x" * 100_000), jobs.claim()):
            self.propose(call)
        self.assertEqual(node.metrics().pending_timers, 1)
        self.assertIn(node.metrics().state_bytes, range(100_000, 300_000))
