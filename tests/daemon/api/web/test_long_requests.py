"""Tests of a client that hangs up during a long request."""

from __future__ import annotations

import gc
import weakref
from functools import partial
from itertools import product
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.server import Site

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.hosts import PLAIN, client_resource
from tests.kits.web.wire import Wire
from zlayer_consensus import Host
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus.daemon import HttpRequest, Policy, Right
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.errors import NodeStopped


class FrozenRequestTests(SynchronousTestCase):
    """A node freezes the survivors of a long collection, and seldom collects their cycles."""

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.leader = self.cluster.bootstrap(1, 2, 3)
        self.cluster.settle()
        clock = self.cluster.clock
        self.site = client_site(parse(BOOTSTRAP), clock, 100, TimeBudget(clock))
        client_resource(self.leader, PLAIN, clock, Components(site=self.site)).serve_at(self.site)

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


class LateErrorTests(SynchronousTestCase):
    """Only the log can tell of an error that comes after the client has left. This is a route of the daemon."""

    path = "/v1/members"

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.leader = self.cluster.bootstrap(1)
        self.cluster.settle()
        self.waiting: list[Deferred[Any]] = []
        self.patch(self.leader, "members", lambda: Deferred.fromCoroutine(self.wait()))
        self.error: Exception = CancelledError()
        self.cleanup_seconds = 0.0

        clock = self.cluster.clock
        self.our_site = client_site(parse(BOOTSTRAP), clock, 100, TimeBudget(clock))
        resource = client_resource(self.leader, PLAIN.replace(setup=self.add_routes), clock)
        resource.serve_at(self.our_site)
        self.stock_site = Site(resource, reactor=clock)

    def add_routes(self, host: Host) -> None:
        def stream(request: HttpRequest, first: bytes) -> Any:
            async def send() -> bytes:
                if first:
                    await parts.write(first)
                return await self.wait()

            parts = host.listener.streams.create(request)
            return parts.respond(Deferred.fromCoroutine(send()))

        policy = Policy(Right.READ)
        host.add_route("GET", "/v1/added", policy, lambda _request: self.wait())
        host.add_route("GET", "/v1/stream", policy, partial(stream, first=b"a part"))
        host.add_route("GET", "/v1/silent", policy, partial(stream, first=b""))

    async def wait(self) -> Any:
        """Wait for the cancellation, clean up, and raise the test's error."""
        self.waiting.append(Deferred())
        await self.waiting[-1].addErrback(lambda failure: failure.trap(CancelledError))
        if self.cleanup_seconds:
            await deferLater(self.cluster.clock, self.cleanup_seconds)
        raise self.error

    def assert_logged_after_hang_up(self, expected: list[Exception]) -> None:
        for site, seconds in product((self.our_site, self.stock_site), (0, 0.5)):
            self.cleanup_seconds = seconds
            wire = Wire(site, f"GET {self.path} HTTP/1.1\r\nHost: 127.0.0.1:8001\r\n\r\n".encode())
            self.cluster.run(0.1)
            self.assertFalse(wire.is_complete, wire.value())
            wire.hang_up()
            self.cluster.run(1)

            self.assertTrue(self.waiting.pop().called)
            logged = [failure.value for failure in self.flushLoggedErrors()]
            self.assertEqual(logged, expected, (site, seconds))

    def test_bug_is_logged(self) -> None:
        self.error = KeyError("a bug in the route's cleanup")
        self.assert_logged_after_hang_up([self.error])

    def test_cancellation_is_not_logged(self) -> None:
        self.assert_logged_after_hang_up([])

    def test_ordinary_error_is_not_logged(self) -> None:
        self.error = NodeStopped()
        self.assert_logged_after_hang_up([])


class LateErrorOfAddedRouteTests(LateErrorTests):
    path = "/v1/added"


class LateErrorOfStreamTests(LateErrorTests):
    path = "/v1/stream"


class LateErrorOfStreamWithoutPartsTests(LateErrorTests):
    path = "/v1/silent"
