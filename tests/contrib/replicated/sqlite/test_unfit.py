"""A member whose migration fails keeps running, and says why to those who may know."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

import zlayer_consensus as zc
from tests.kits.real_nodes.served_node import served
from tests.kits.system import free_ports, wait_for
from tests.kits.web.access import HostTestCase
from zlayer_consensus import blocking
from zlayer_consensus.contrib.kv import blocking as kv_blocking
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import MemberUnfit


class Empty(ReplicatedDatabase, name="Broken"):
    migrations = {"table": "CREATE TABLE notes (text)"}


class Broken(Empty, name="Broken"):
    migrations = {"first": "INSERT INTO missing VALUES ('secret')"}


def test_service_keeps_running_and_does_not_start_main() -> None:
    started: list[object] = []
    application = zc.Application(Broken, main=started.append)
    with served(application) as address, kv_blocking.KeyValueClient([address], discover=False, timeout=60) as client:

        def problems() -> list[str]:
            with contextlib.suppress(zc.ConsensusError):  # while it starts
                return [each.kind for each in client.status().problems]
            return []

        wait_for("the problem", lambda: "unfit" in problems())
        status = client.status()
        assert (status.role, bool(status.stopped), started) == ("leader", False, [])


@pytest.mark.slow
def test_start_of_an_embedded_node_raises_and_releases_its_directory(tmp_path: Path) -> None:
    members = {1: f"127.0.0.1:{free_ports(1)[0]}"}
    for _ in range(2):
        with pytest.raises(MemberUnfit, match="no such table: missing"):
            blocking.Node(1, members, tmp_path, Broken).start()


class ReportTests(HostTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(zc.Application(Empty))
        self.assertRaises(MemberUnfit, self.cluster.restart, 1, Broken)
        self.serve(1, zc.Application(Broken), zc.ConsensusConfig())
        self.cluster.advance(5)

    @pytest.mark.slow
    def test_statement_and_error_are_shown_only_to_a_client_that_may_read(self) -> None:
        for path in ("/v1/status", "/v1/cluster"):
            self.assertRegex(self.send("GET", path)[1], b"secret.*no such table")
            self.assertNotRegex(self.send("GET", path, "monitor")[1], b"secret|no such table")
        self.assertIn("unfit", [each["kind"] for each in self.json("GET", "/v1/status", "monitor")["problems"]])

    @pytest.mark.slow
    def test_events_do_not_have_the_statement(self) -> None:
        _, events = self.successResultOf(self.host.node.serving.ask_status(self.host.node.node_id, 0))
        texts = " ".join(each.text for each in events)
        self.assertRegex(texts, "migration at node . has failed.* runs no methods")
        self.assertNotIn("secret", texts)

    @pytest.mark.slow
    def test_metrics_name_the_migration_that_has_failed(self) -> None:
        metrics = self.send("GET", "/metrics", "monitor")[1]
        self.assertIn(b'\nzconsensus_migration{name="first",state="failed"} 1.0\n', metrics)
        self.assertRegex(metrics, rb'\nzconsensus_release{id="\w{6}-\w{6}"} 0.0\n')
