"""The rows of the dashboard and the alerts for contrib, checked by a real Prometheus."""

from __future__ import annotations

import contextlib
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from tests.kits.real_nodes.prometheus import PrometheusTestCase, panels_by_row

ROWS = panels_by_row("contrib/grafana-contrib.json")


@pytest.mark.slow
class PrometheusTests(PrometheusTestCase):
    def send_requests(self) -> None:
        """Send a write, a read and an invalid request to the cluster."""
        url = f"https://{self.cluster.nodes[1].client_address}/v1/kv/"
        headers = {"Authorization": "Bearer " + "t" * 32}
        for method, key in (("PUT", "key"), ("GET", "key"), ("GET", "")):
            body = b"value" if method == "PUT" else None
            with (
                contextlib.suppress(HTTPError),
                urlopen(Request(url + key, body, headers, method=method), context=self.context),
            ):
                pass

    def test_dashboard_shows_the_methods_of_a_class_and_a_bug_fires_an_alert(self) -> None:
        def send() -> None:
            url = f"https://{self.cluster.nodes[1].client_address}/v1/calls/add"
            headers = {"Authorization": "Bearer " + "t" * 32, "Content-Type": "application/json"}
            with contextlib.suppress(HTTPError):
                urlopen(Request(url, b'{"number": 7}', headers), context=self.context).close()

        self.start("tests.contrib.kits.simulated_nodes.classes:Ledger")
        self.check_dashboard([*panels_by_row()["Commands and queries"], *ROWS["An application that is a class"]], send)
        self.wait_until("the bug is reported", lambda: "ZconsensusCallsFail" in self.firing())

    def test_dashboard_shows_the_watches_and_leases_of_the_store(self) -> None:
        self.start("kv")
        self.check_dashboard(ROWS["Watches and leases"], self.send_requests)
