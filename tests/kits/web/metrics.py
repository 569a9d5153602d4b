"""Scrapes the metrics of a node, and lists metrics for the documentation."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import DiskCluster
from tests.kits.web.hosts import host_of
from zlayer_consensus import Application, Host
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._api._resource import client_resource
from zlayer_consensus.daemon._assembly import client_site

_TABLE = """\
.. list-table::
   :header-rows: 1
   :widths: 42 18 40

   * - Name
     - Type and labels
     - Meaning
"""


class Scraped:
    """The samples in one response, by name and labels."""

    def __init__(self, response: bytes) -> None:
        head, _, text = response.partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 "), response
        self.samples = {
            (sample.name, tuple(sorted(sample.labels.items()))): sample.value
            for family in text_string_to_metric_families(text.decode())
            for sample in family.samples
        }

    def value(self, name: str, **labels: str) -> float:
        return self.samples[name, tuple(sorted(labels.items()))]


class MetricsTestCase(SynchronousTestCase):
    """The leader of a three-member cluster, with its client API."""

    application: Application

    def setUp(self) -> None:
        self.cluster = DiskCluster(self, application=lambda: (self.application.make_machine(),))
        self.cluster.application = self.application
        self.leader = self.cluster.bootstrap(1, 2, 3)
        self.others = [node.metrics().node_id for node in self.cluster.followers()]
        self.site = client_site(parse(BOOTSTRAP), self.cluster.clock, 400, self.leader._node.budget)
        client_resource(self.make_host(Components(site=self.site))).serve_at(self.site)

    def make_host(self, components: Components) -> Host:
        return host_of(self.leader, self.application, self.cluster.clock, components)

    def request(self, line: bytes, body: bytes = b"", headers: bytes = b"") -> bytes:
        """Send a request on a new connection, and return the response."""
        wire = StringTransport()
        channel: Any = self.site.buildProtocol(None)
        channel.makeConnection(wire)
        channel.dataReceived(
            b"%b HTTP/1.1\r\nHost: localhost\r\n%bContent-Length: %d\r\n\r\n%b" % (line, headers, len(body), body)
        )
        self.cluster.until(lambda: bool(wire.value()))
        channel.connectionLost(Failure(ConnectionDone()))
        response: bytes = wire.value()
        return response

    def scrape(self) -> Scraped:
        self.cluster.run(1.0)
        return Scraped(self.request(b"GET /metrics"))


def table(families: Iterable[Metric]) -> str:
    """Return a list of metrics for the documentation."""
    rows = []
    for family in families:
        name = family.name + ("_total" if family.type == "counter" else "")
        labels = [f"``{label}``" for label in family.samples[0].labels if label != "le"]
        meaning = family.documentation.rstrip(".") + "."
        rows.append(f"   * - ``{name}``\n     - {', '.join([family.type, *labels])}\n     - {meaning}\n")
    return _TABLE + "".join(rows)


def write_table(page: Path, families: Iterable[Metric]) -> None:
    """Replace the list at the end of a page."""
    text = page.read_text(encoding="utf-8")
    start = text.rindex(_TABLE.partition("\n")[0])
    page.write_text(text[:start] + table(families), encoding="utf-8")
