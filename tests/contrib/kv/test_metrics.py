"""Tests for the store's Prometheus metrics, and for their list in the documentation.

``python -m tests.contrib.kv.test_metrics`` writes the list into ``docs/contrib/store-reference.rst``.
"""

from __future__ import annotations

import pytest
from prometheus_client import Metric
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.contrib.kits.kv.hosts import store_host
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.metrics import MetricsTestCase, table, write_table
from zlayer_consensus import Host
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import APPLICATION, Compact, Grant, Put, Watch
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.errors import DomainError

PAGE = DOCS / "contrib" / "store-reference.rst"


class ClusterTests(MetricsTestCase):
    application = APPLICATION

    def make_host(self, components: Components) -> Host:
        host, self.store = store_host(self.leader, self.cluster.clock, components)
        return host

    def test_metrics_count_requests_and_keys(self) -> None:
        for _ in range(3):
            self.request(b"PUT /v1/kv/key", b"value")
        for key in (b"key", b"none", b""):
            self.request(b"GET /v1/kv/" + key)
        self.request(b"GET /v1/kv?prefix=k")
        after = self.scrape()

        for kind, number in (("put", 3), ("range", 3), ("delete", 0), ("txn", 0)):
            self.assertEqual(after.value(f"etcd_mvcc_{kind}_total"), number, kind)
        self.assertEqual(after.value("etcd_debugging_mvcc_keys_total"), 1)
        count = "zconsensus_request_duration_seconds_count"
        self.assertEqual(after.value(count, operation="put", outcome="ok"), 3)
        self.assertEqual(after.value(count, operation="get", outcome="ok"), 2)
        self.assertEqual(after.value(count, operation="get", outcome="refused"), 1)
        self.assertEqual(after.value(count, operation="range", outcome="ok"), 1)

    def test_watches_and_leases_appear_in_metrics_and_status(self) -> None:
        store, result = self.store, self.cluster.result
        watcher = result(store.watch(ANYBODY, Watch(b"key")))
        result(store.execute(ANYBODY, Grant(2, lease=7)))
        result(store.execute(ANYBODY, Grant(600)))
        result(store.execute(ANYBODY, Put(b"key", lease=7)))
        self.assertEqual(self.scrape().value("zconsensus_leases"), 2)
        self.cluster.run(3.0)
        self.assertEqual(len(result(watcher.read()).events), 2)
        result(store.execute(ANYBODY, Compact(3)))
        late = result(store.watch(ANYBODY, Watch(b"key", start_revision=2))).read()
        scraped = self.scrape()
        self.failureResultOf(late, DomainError)
        expected = {
            "zconsensus_leases": 1,
            "etcd_debugging_server_lease_expired_total": 1,
            "etcd_debugging_mvcc_watcher_total": 1,
            "etcd_debugging_mvcc_events_total": 2,
            "zconsensus_watches_compacted_total": 1,
        }
        self.assertEqual({name: scraped.value(name) for name in expected}, expected)
        for path in (b"/v1/status", b"/v1/cluster"):
            self.assertIn(b'"keys":0,"leases":1,"watches":1,', self.request(b"GET " + path))
        watcher.close()
        self.assertEqual(self.scrape().value("etcd_debugging_mvcc_watcher_total"), 0)


def families() -> list[Metric]:
    """Return all metrics that the store adds."""
    clock, node = Clock(), FakeNode(APPLICATION)
    site = client_site(parse(BOOTSTRAP), clock, 400, TimeBudget(clock))
    host, _ = store_host(node, clock, Components(site=site))
    return list(host.listener.reports.metrics(node.metrics(), set()))


@pytest.mark.slow
class DocumentationTests(SynchronousTestCase):
    def test_documented_metrics_are_up_to_date(self) -> None:
        text = PAGE.read_text(encoding="utf-8")
        self.assertTrue(
            text.endswith(table(families())),
            "docs/contrib/store-reference.rst is out of date: run python -m tests.contrib.kv.test_metrics",
        )


if __name__ == "__main__":
    write_table(PAGE, families())
