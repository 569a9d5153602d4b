"""Tests for what the status, the metrics and the stream of the web page show of a class."""

from __future__ import annotations

import json
import tempfile
from unittest.mock import Mock

from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

import zlayer_consensus as zc
from tests.contrib.kits.applications.depot import Depot, Parcel
from tests.contrib.kits.applications.mailer import Mailer
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, Ledger
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.examples import example
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.contrib.replicated._records import SCHEDULE, StoredCall
from zlayer_consensus.daemon import Principal, Right, TimeBudget
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.daemon._backups import BACKUP_FAILED
from zlayer_consensus.errors import ApplyFailed, MainFailed, MemberUnfit, NodeStopped, SnapshotFailed
from zlayer_consensus.node import DetectedProblem

READ, WRITE, ADMINISTER = ({each: (b"",)} for each in (Right.READ, Right.WRITE, Right.ADMINISTER))
RIGHTS = {
    "nobody": {},
    "reader": READ,
    "writer": READ | WRITE,
    "admin": ADMINISTER,
    "auditor": ADMINISTER | READ,
    "operator": ADMINISTER | READ | WRITE,
}


class ServedTestCase(ClassTestCase):
    def serve(self, kind: type | zc.Application) -> None:
        """Start a node, and its interface for the clients in ``RIGHTS``."""
        self.node = self.start(kind, 1)
        self.clients = Clients()
        for name, rights in RIGHTS.items():
            file = self.enterContext(tempfile.NamedTemporaryFile(buffering=0))
            file.write(name.encode() * 8)
            self.clients.add(Principal(name, rights), file.name)
        clock = self.cluster.clock
        self.site = client_site(parse(BOOTSTRAP), clock, 100, TimeBudget(clock))
        client_resource(self.node, PLAIN, clock, clients=self.clients).serve_at(self.site)

    def get(self, path: str, client: str, body: str = "") -> bytes:
        """Return the response, as far as it has arrived after a second. With a body, the request is a POST."""
        wire, channel = StringTransport(), self.site.buildProtocol(None)
        channel.makeConnection(wire)
        head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nHost: 127.0.0.1:8001\r\n"
        head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n" if body else ""
        channel.dataReceived(f"{head}Authorization: Bearer {client * 8}\r\n\r\n{body}".encode())
        self.cluster.run(1.1)
        channel.connectionLost(Failure(ConnectionDone()))
        return bytes(wire.value())


class FieldTests(ServedTestCase):
    def test_fields_need_the_right_to_administer_and_that_to_read(self) -> None:
        self.serve(Ledger)
        for path in ("/v1/fields", "/v1/fields?name=numbers"):
            allowed = [name for name in RIGHTS if b" 200 OK" in self.get(path, name)]
            self.assertEqual(allowed, ["auditor", "operator"])

    def test_page_is_limited_in_bytes_and_is_decoded_later_without_the_state(self) -> None:
        self.serve(Depot)
        self.propose(Depot.take(Parcel(address="x" * 100_000), 5))
        queue, parcels = (self.node.machine.pages().page(name, 1, 1000) for name in ("queue", "parcels"))
        self.propose(Depot.take(Parcel(address="y")))
        self.assertEqual([each["value"] for each in json.loads(queue.as_json())["items"]], [-1, -2, -3, -4])
        self.assertEqual([each["key"] for each in json.loads(parcels.as_json())["items"]], ["1", "2", "3"])


class TaskTests(ServedTestCase):
    def setUp(self) -> None:
        self.serve(Mailer)
        self.propose(Mailer.mail("anna"))
        self.cluster.run(0.1)

    def test_error_of_a_task_has_its_text_only_for_a_client_that_may_read(self) -> None:
        for path in ("/v1/status", "/v1/cluster", "/v1/events"):
            bodies = [self.get(path, name) for name in ("reader", "nobody")]
            shown = [(b'"exception":"OSError"' in each, b"anna" in each) for each in bodies]
            self.assertEqual(shown, [(True, True), (True, False)], path)

    def test_metrics_count_tasks_by_method(self) -> None:
        lines = self.get("/metrics", "nobody").decode().splitlines()
        for line in (
            'waiting{method="_send"}',
            'failing{method="_send"}',
            'last_error{exception="OSError",method="_send"}',
        ):
            self.assertIn(f"zconsensus_tasks_{line} 1.0", lines)

    def test_sql_and_timers_need_the_right_to_administer_and_that_for_the_data(self) -> None:
        for path, body, allowed in (
            ("/v1/timers", "", ["auditor", "operator"]),
            ("/v1/sql", '{"sql": "SELECT 1"}', ["auditor", "operator"]),
            ("/v1/sql", '{"sql": "SELECT 1", "write": true}', ["operator"]),
            ("/v1/timers", '{"action": "reset", "id": "_daily"}', ["operator"]),
            ("/v1/calls/_zconsensus_write_sql", '{"client": "x", "sql": "SELECT 1"}', []),
        ):
            self.assertEqual([name for name in RIGHTS if b" 200 OK" in self.get(path, name, body)], allowed, body)

    def test_reset_moves_the_next_run_of_a_schedule(self) -> None:
        def due() -> int:
            return StoredCall.decode(self.node.machine.records.items[SCHEDULE + b"_daily"]).due_ms

        before = due()
        self.cluster.run(10)
        self.get("/v1/timers", "operator", '{"action": "reset", "id": "_daily"}')
        self.assertApproximates(due() - before, 10_000, 1000)


class MonitoringTests(ServedTestCase):
    def setUp(self) -> None:
        self.serve(Ledger)
        self.propose(Ledger.add(1))
        self.cluster.error(self.node.propose(Ledger.add(7007)), zc.CallFailed)

    def test_text_of_an_exception_is_shown_only_to_a_client_that_may_read(self) -> None:
        for path in ("/v1/status", "/v1/cluster", "/v1/events"):
            bodies = [self.get(path, name) for name in ("reader", "nobody")]
            shown = [(b'"exception":"KeyError"' in each, b'"text":"7007"' in each) for each in bodies]
            self.assertEqual(shown, [(True, True), (True, False)], path)

    def test_texts_of_other_exceptions_are_shown_only_to_a_client_that_may_read(self) -> None:
        def fail(*_: object) -> None:
            raise KeyError("secret")

        self.node.on_state_change(fail)
        self.propose(Ledger.add(1))
        self.patch(self.node.machine, "snapshot", fail)
        self.cluster.error(self.node.snapshot(), SnapshotFailed)
        self.node.serving.add_check(lambda _status: [DetectedProblem(BACKUP_FAILED, "has no new backup: secret")])
        self.assertEqual(self.get("/v1/status", "reader").count(b"secret"), 3)
        for path in ("/v1/status", "/v1/cluster", "/v1/events"):
            self.assertRegex(body := self.get(path, "nobody"), b"background_failed")
            self.assertNotIn(b"secret", body)

    def test_errors_have_the_text_of_an_exception_only_for_a_client_that_may_read(self) -> None:
        for error in (SnapshotFailed(1, "secret"), MemberUnfit(1, "secret")):
            self.patch(self.node, "snapshot", Mock(side_effect=error))
            bodies = [self.get("/v1/snapshot", name, "{}") for name in ("auditor", "admin")]
            shown = [(error.code.encode() in each, b"secret" in each) for each in bodies]
            self.assertEqual(shown, [(True, True), (True, False)])

    def test_stopped_node_tells_no_client_the_text_of_the_exception_that_has_stopped_it(self) -> None:
        for cause in (ApplyFailed(1, 1, "a command", "secret"), MainFailed("secret"), KeyError("secret")):
            self.patch(self.node, "snapshot", Mock(side_effect=NodeStopped(cause)))
            self.assertIn(type(cause).__name__.encode(), body := self.get("/v1/snapshot", "admin", "{}"))
            self.assertNotIn(b"secret", body)

    def test_events_about_an_exception_do_not_have_its_text(self) -> None:
        def fail(*_: object) -> None:
            raise KeyError("secret")

        self.cluster.stop(1)
        self.serve(zc.Application(Ledger, check_command=fail))
        self.cluster.error(self.node.propose(Ledger.add(1)), zc.DomainError)
        self.node.serving.add_check(lambda _status: [DetectedProblem(BACKUP_FAILED, "has no new backup: secret")])
        self.cluster.run(2)
        events = self.node._runtime.node.events
        self.patch(self.node.machine, "snapshot", fail)
        self.cluster.stop(1)
        self.node._lifecycle._log_cause(KeyError("secret"))
        texts = " ".join(each.text for each in events.since(0))
        self.assertRegex(texts, "refuses a command.*has no new backup.*stops without.*1 stops: ")
        self.assertNotIn("secret", texts)
        self.assertRegex(
            " ".join(self.lines), "(?s)a command.*secret.*backup: secret.*without.*secret.*stops: .*secret"
        )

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
