"""Tests of a client that hangs up during a long request."""

from __future__ import annotations

import gc
import weakref

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.hosts import PLAIN, client_resource
from tests.kits.web.wire import Wire
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.errors import NodeStopped


class LeaderSite(SynchronousTestCase):
    """The site of a cluster's leader."""

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.leader = self.cluster.bootstrap(1, 2, 3)
        self.cluster.settle()
        clock = self.cluster.clock
        self.site = client_site(parse(BOOTSTRAP), clock, 100, TimeBudget(clock))
        client_resource(self.leader, PLAIN, clock, Components(site=self.site)).serve_at(self.site)


class FrozenRequestTests(LeaderSite):
    """A node freezes the survivors of a long collection, and seldom collects their cycles."""

    def assert_freed(self, start: str, *headers: str) -> None:
        """Freeze all objects during a request, and assert that its connection is freed when the client hangs up."""
        request = "\r\n".join([f"{start} HTTP/1.1", "Host: 127.0.0.1:8001", *headers, "", ""])
        wire = Wire(self.site, request.encode())
        self.cluster.run(1.5)
        self.assertFalse(wire.is_complete, wire.value())
        gc.collect()
        gc.freeze()

        wire.hang_up()
        self.cluster.run(1)
        wire.channel = wire.producer = None  # as a real transport does
        transport = weakref.ref(wire)
        del wire
        gc.collect()
        self.assertIsNone(transport())

    def test_event_stream_is_freed(self) -> None:
        self.assert_freed("GET /v1/events")

    def test_backup_is_freed(self) -> None:
        self.patch(self.leader.serving, "open_backup", lambda **_: Deferred())
        self.assert_freed("GET /v1/backup")

    def test_backup_that_reports_its_progress_is_freed(self) -> None:
        self.patch(self.leader.serving, "open_backup", lambda **_: Deferred())
        self.assert_freed("GET /v1/backup", "X-ZLayer-Progress: yes")

    def test_request_that_waits_for_the_node_is_freed(self) -> None:
        self.patch(self.leader, "members", Deferred)
        self.assert_freed("GET /v1/members")


class LateErrorTests(LeaderSite):
    """Only the log can tell of an error that comes after the client has left."""

    def logged_after_hang_up(self, error: Exception) -> list[BaseException]:
        """Let a route fail when it is cancelled, and return the errors in the log."""
        self.patch(self.leader, "members", lambda: Deferred(lambda waiting: waiting.errback(error)))
        wire = Wire(self.site, b"GET /v1/members HTTP/1.1\r\nHost: 127.0.0.1:8001\r\n\r\n")
        self.cluster.run(1)
        wire.hang_up()
        self.cluster.run(1)
        return [failure.value for failure in self.flushLoggedErrors()]

    def test_bug_is_logged(self) -> None:
        bug = KeyError("a bug in the route's cleanup")
        self.assertEqual(self.logged_after_hang_up(bug), [bug])

    def test_cancellation_is_not_logged(self) -> None:
        self.assertEqual(self.logged_after_hang_up(CancelledError()), [])

    def test_ordinary_error_is_not_logged(self) -> None:
        self.assertEqual(self.logged_after_hang_up(NodeStopped()), [])
