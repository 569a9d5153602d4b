"""Runs a real Prometheus with the configuration and the rules of ``docs/deploy``, beside real nodes."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.error import URLError
from urllib.parse import quote
from urllib.request import urlopen

from tests import DOCS
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import free_ports
from zlayer_consensus.tls import CertificateAuthority

DEPLOY: Final = DOCS / "deploy"
MISSING: Final = "" if shutil.which("prometheus") else "Prometheus is not installed; on Debian: apt install prometheus"


def panels_by_row(name: str = "grafana.json") -> dict[str, list[Any]]:
    """Return the panels of a dashboard under the title of their row, which is empty for those above the first."""
    dashboard = json.loads((DEPLOY / name).read_text(encoding="utf-8"))
    rows: dict[str, list[Any]] = {"": []}
    title = ""
    for panel in dashboard["panels"]:
        if panel["type"] == "row":
            title = panel["title"]
            rows[title] = []
        else:
            rows[title].append(panel)
    return rows


class PrometheusTestCase(ProcessesTestCase):
    """Runs a cluster as the documentation describes: with TLS, and with Prometheus as a client without permissions."""

    if MISSING:
        skip = MISSING

    def start(self, application: str) -> None:
        self.cluster = self.new_cluster(token="t" * 32, application=application)
        directory = Path(self.cluster.directory)
        self.cluster.prepare(3)
        certificates = Path(self.cluster.certificates)
        CertificateAuthority(str(certificates)).issue({"clients": ["127.0.0.1"]})
        own = certificates / "clients"
        token = directory / "token"
        token.touch(0o600)
        token.write_text("p" * 32, encoding="ascii")
        for node in self.cluster.nodes.values():
            with Path(node.directory, "node.toml").open("a", encoding="utf-8") as config:
                config.write(f'[tls.client]\ncertificate = "{own}/certificate.pem"\nkey = "{own}/key.pem"\n')
                config.write(f'[clients.prometheus]\ntoken = "{token}"\n')
            self.cluster.restart(node.node_id)
        self.context = ssl.create_default_context(cafile=str(own / "authority.pem"))
        self.start_prometheus(directory, own / "authority.pem", token)

    def start_prometheus(self, directory: Path, authority: Path, token: Path) -> None:
        """Run Prometheus with the configuration and the rules of the documentation, but faster."""
        config = (DEPLOY / "prometheus.yml").read_text(encoding="utf-8")
        targets = json.dumps([node.client_address for node in self.cluster.nodes.values()])
        for pattern, value in (
            (r"(?m)targets: .*$", f"targets: {targets}"),
            (r"(?m)ca_file: .*$", f"ca_file: {authority}"),
            (r"(?m)credentials_file: .*$", f"credentials_file: {token}"),
            (r"scrape_interval: 15s", "scrape_interval: 500ms"),
            (r"evaluation_interval: 15s", "evaluation_interval: 500ms"),
        ):
            config, found = re.subn(pattern, value, config)
            self.assertEqual(found, 1, pattern)
        (directory / "prometheus.yml").write_text(config, encoding="utf-8")
        rules = (DEPLOY / "alerts.yml").read_text(encoding="utf-8")
        (directory / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 0s", rules), encoding="utf-8")
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}/api/v1"
        with Path(directory, "log").open("wb") as log:
            prometheus = subprocess.Popen(
                ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=series",
                 f"--web.listen-address=127.0.0.1:{port}"],
                cwd=directory, stdout=log, stderr=log,
            )  # fmt: skip
        self.addCleanup(prometheus.wait)
        self.addCleanup(prometheus.kill)

    def get(self, path: str) -> Any:
        """Send a request to Prometheus's API, and return the data in the response."""
        with urlopen(self.url + path, timeout=WAIT_TIMEOUT) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[Any]:
        found: list[Any] = self.get("/query?query=" + quote(expression))["result"]
        return found

    def firing(self) -> set[str]:
        return {each["labels"]["alertname"] for each in self.get("/alerts")["alerts"] if each["state"] == "firing"}

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while True:
            with contextlib.suppress(URLError):  # Prometheus has just been started
                if condition():
                    return
            self.assertLess(time.monotonic(), deadline, what)
            time.sleep(0.1)

    def check_dashboard(self, panels: list[Any], send: Callable[[], object]) -> None:
        """Check that the queries of these panels of the dashboard have results."""
        self.wait_until("all members are ready", lambda: self.query("sum(zconsensus_ready) == 3"))
        empty = {
            target["expr"].replace("$job", "zconsensus").replace("$__rate_interval", "1m")
            for panel in panels
            for target in panel.get("targets", ())
        }
        self.assertTrue(empty)

        def all_have_results() -> bool:
            send()
            empty.difference_update([each for each in empty if self.query(each)])
            return not empty

        self.wait_until(f"these queries have a result: {empty}", all_have_results)
