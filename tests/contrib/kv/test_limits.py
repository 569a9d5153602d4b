"""One table of limits for every protocol of the client listener. A new protocol gets a subclass of ``Limits``."""

from __future__ import annotations

import gc
import json
import sys
import tempfile
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import cbor2
import pytest
from h2.settings import SettingCodes
from twisted.internet.defer import Deferred
from twisted.internet.testing import StringTransport

from tests.contrib.kits.kv.etcd_messages import RPCS
from tests.contrib.kits.kv.etcd_wire import EtcdCase, b64
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.turns import turn
from tests.kits.web.grpc import GrpcClient, framed
from tests.kits.web.wire import Wire
from zlayer_consensus import Status
from zlayer_consensus._access.admission import Admission, RequestKind
from zlayer_consensus._calls.protocol import MAX_CALLS, CallKind
from zlayer_consensus.contrib import kv
from zlayer_consensus.daemon import ANYBODY, Principal, Right
from zlayer_consensus.daemon._api._monitoring._status import find_problems
from zlayer_consensus.daemon._api._web import _access

KEY = b"key"
MANY = 192
LARGE = 300_000
MEMORY = 3 << 20
RIGHTS = {"nobody": (), "reader": (Right.READ,), "victim": (Right.READ,), "operator": tuple(Right)}


def token_of(name: str) -> str:
    return name * 4


class Exchange(NamedTuple):
    """The client's side of a request."""

    received: Callable[[], bytes]
    has_ended: Callable[[], bool]
    """Whether the response is complete, or the node has aborted the request."""
    hang_up: Callable[[], None]


if TYPE_CHECKING:
    Mixin = EtcdCase
else:
    Mixin = object  # so that the test runners do not collect the table by itself


class Limits(Mixin):
    """The table. Its subclasses send the requests."""

    connections = 400

    def read(self, client: str, *, complete: bool = True, reads: bool = True) -> Exchange:
        """Ask for the value of :data:`KEY`, and wait long for a leader.

        :param complete: if False, the last byte of the request is not sent.
        :param reads: whether the client reads the response.
        """
        raise NotImplementedError

    def request_everything(self, client: str) -> list[Exchange]:
        """Send a request of each kind that reads or changes the store."""
        raise NotImplementedError

    def wait_for_many(self, client: str) -> list[Exchange]:
        """Open :data:`MANY` watches, or else as many reads, in the fewest requests that the protocol allows."""
        raise NotImplementedError

    def connect_silently(self) -> StringTransport:
        """Open a connection that makes only a request that needs no token; return the node's end."""
        raise NotImplementedError

    def setUp(self) -> None:
        super().setUp()
        self.cluster.until(lambda: self.node.metrics().ready)
        self.put(KEY.decode(), "secret")
        self.site = self.sites[self.node.node_id]
        self.admission: Admission = self.site.admission
        self.slots = self.admission.free_slots(RequestKind.DATA)
        self.tokens = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, rights in RIGHTS.items():
            (self.tokens / name).touch(0o600)
            (self.tokens / name).write_text(token_of(name))
            self.clients.add(Principal(name, dict.fromkeys(rights, (b"",))), str(self.tokens / name))

    def revoke(self, client: str) -> None:
        (self.tokens / client).write_text("")
        self.clients.refresh()

    def take_all_slots(self) -> None:
        for kind in (RequestKind.DATA, RequestKind.ADMINISTRATION):
            while self.admission.free_slots(kind):
                self.admission.enter(kind, "another")

    def assert_nothing_is_held(self) -> None:
        self.cluster.run(0.1)
        self.assertEqual((self.admission.free_slots(RequestKind.DATA), self.admission.kept), (self.slots, 0))
        self.assertEqual(self.stores[self.node.node_id].watches, 0)

    def open_many(self) -> list[Exchange]:
        self.cluster.result(self.stores[self.node.node_id].catch_up())
        self.cluster.isolate(self.node)
        exchanges = self.wait_for_many("reader")
        self.cluster.run(0.2)
        self.assertFalse(any(each.has_ended() for each in exchanges))
        self.assertEqual(self.admission.free_slots(RequestKind.DATA), self.slots - MANY)
        return exchanges

    def assert_ends_in_turns(self, *steps: Callable[[], object]) -> None:
        """Assert that few things are cancelled in each turn, if that takes a millisecond for each."""
        clock, cancel, cancelled = self.cluster.clock, Deferred.cancel, [0]

        def slow_cancel(deferred: Deferred[Any]) -> None:
            clock.rightNow += 0.001
            cancelled[-1] += 1
            cancel(deferred)

        self.patch(Deferred, "cancel", slow_cancel)
        for number in range(300):
            if number < len(steps):
                steps[number]()
            cancelled.append(0)
            turn(clock)
            cancelled.append(0)
        self.assertGreaterEqual(sum(cancelled), MANY)
        self.assertLess(max(cancelled), 40)
        self.assert_nothing_is_held()

    def test_requests_whose_client_disconnects_are_ended_over_many_turns(self) -> None:
        """Here one connection closes in each turn. The listener's port sees to it that it is never many."""
        self.assert_ends_in_turns(*(each.hang_up for each in self.open_many()))

    def test_requests_whose_token_is_revoked_are_ended_over_many_turns(self) -> None:
        exchanges = self.open_many()

        def close_aborted() -> None:
            for each in exchanges:
                if each.has_ended():
                    each.hang_up()

        self.assert_ends_in_turns(lambda: self.revoke("reader"), *[close_aborted] * 20)

    def assert_memory_is_bounded(self, start: Callable[[], object], seconds: float = 1.0) -> None:
        """Assert that clients who do not read hold little more than the limit, at any time and without a collection."""
        self.admission.memory = MEMORY
        gc.disable()
        self.addCleanup(gc.enable)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        start()
        for _ in range(round(seconds / 0.01)):
            self.cluster.clock.rightNow += 0.01
            turn(self.cluster.clock)
            self.assertLess(tracemalloc.get_traced_memory()[0], 2 * MEMORY)

    @pytest.mark.slow
    def test_unread_responses_stay_within_the_limit_for_memory(self) -> None:
        self.cluster.result(self.stores[self.node.node_id].execute(ANYBODY, kv.Put(KEY, bytes(LARGE))))
        self.assert_memory_is_bounded(lambda: [self.read("reader", reads=False) for _ in range(60)])
        self.assertGreater(self.admission.refused, 0)

    @pytest.mark.slow
    def test_silent_connection_without_a_token_is_closed(self) -> None:
        transport = self.connect_silently()
        self.cluster.run(80, step=0.5)
        self.assertTrue(transport.disconnecting)

    def test_token_with_a_line_break_is_not_logged(self) -> None:
        lines, token = log_lines(self), token_of("reader")
        self.patch(sys.modules[__name__], "token_of", lambda _name: f"{token}\n")
        self.cluster.until(self.read("reader").has_ended)
        [line] = lines
        self.assertRegex(line, r"(is not valid HTTP|line break in a token)$")
        self.assertNotIn(token, line)

    def test_client_without_rights_is_refused_before_it_takes_a_slot(self) -> None:
        self.take_all_slots()
        exchanges = self.request_everything("nobody")
        self.cluster.until(lambda: all(each.has_ended() for each in exchanges))
        self.assertEqual(self.admission.refused, 0)
        self.assertEqual(self.hosts[self.node.node_id].listener.errors.counts, {"forbidden": len(exchanges)})

    def test_incomplete_request_takes_no_slot(self) -> None:
        exchanges = [self.read("reader", complete=False) for _ in range(40)]
        self.cluster.run(0.1)
        self.assertFalse(any(each.has_ended() for each in exchanges))
        self.assertEqual(self.admission.free_slots(RequestKind.DATA), self.slots)

    @pytest.mark.slow
    def test_status_names_the_client_that_holds_the_slots_and_not_the_one_that_is_refused(self) -> None:
        self.cluster.isolate(self.node)
        exchanges = [self.read("reader") for _ in range(self.slots)]
        refused = self.read("victim")
        self.cluster.until(refused.has_ended, seconds=0.1)
        for each in exchanges:
            each.hang_up()
        self.assert_nothing_is_held()
        [found] = find_problems(self.hosts[self.node.node_id].listener.components, Status(node_id=1))
        self.assertIn(f"the client reader has the most, {self.slots}", found.text)

    def test_revoked_token_ends_a_request_that_waits(self) -> None:
        self.cluster.isolate(self.node)
        revoked, other = self.read("reader"), self.read("victim")
        self.cluster.run(0.1)
        self.revoke("reader")
        self.cluster.until(revoked.has_ended, seconds=0.1)
        self.assertFalse(other.has_ended())
        revoked.hang_up()
        other.hang_up()
        self.assert_nothing_is_held()

    def test_request_of_a_revoked_token_gets_no_data_while_it_waits_to_be_aborted(self) -> None:
        self.patch(_access, "abort_all", lambda *_arguments: None)  # thousands of others are aborted first
        revoked, other = self.read("reader"), self.read("victim")
        self.revoke("reader")
        self.cluster.until(lambda: revoked.has_ended() and other.has_ended())
        shown = [b"secret" in each.received() or b"c2VjcmV0" in each.received() for each in (revoked, other)]
        self.assertEqual(shown, [False, True])


class EtcdLimits(Limits):
    """More of the table, for what only etcd's protocols have."""

    def list_leases(self, client: str) -> Exchange:
        """Ask for the ids of all leases, and do not read them."""
        raise NotImplementedError

    def watch_key(self, client: str) -> Exchange:
        """Open a watch for :data:`KEY`, and do not read its events."""
        raise NotImplementedError

    @pytest.mark.slow
    def test_unread_lists_of_leases_stay_within_the_limit_for_memory(self) -> None:
        ids = range(1 << 60, (1 << 60) + 20_000)
        self.patch(self.node.machine.store.leases, "ids", list(ids).copy)
        self.assert_memory_is_bounded(lambda: [self.list_leases("reader") for _ in range(30)], seconds=3)
        self.assertGreater(self.admission.refused, 0)

    @pytest.mark.slow
    def test_unread_events_stay_within_the_limit_for_memory(self) -> None:
        for _ in range(60):
            self.watch_key("reader")
        self.cluster.run(0.1)
        self.assert_memory_is_bounded(
            lambda: self.stores[self.lead.node_id].execute(ANYBODY, kv.Put(KEY, bytes(LARGE)))
        )
        self.assertGreater(self.admission.refused, 0)

    @pytest.mark.slow
    def test_watches_of_a_revoked_token_keep_no_events_while_they_wait_to_be_aborted(self) -> None:
        self.patch(_access, "abort_all", lambda *_arguments: None)  # thousands of others are aborted first
        for _ in range(60):
            self.watch_key("reader")
        self.cluster.run(0.1)
        self.revoke("reader")
        self.assert_memory_is_bounded(
            lambda: self.stores[self.lead.node_id].execute(ANYBODY, kv.Put(KEY, bytes(LARGE)))
        )


class Socket(Wire):
    """Like a real transport, it is full only after a large write, and is lost in the turn after an abort."""

    def write(self, data: bytes) -> None:
        StringTransport.write(self, data)
        if not self.reads and len(data) > 1 << 16:
            self.producer.pauseProducing()

    def abortConnection(self) -> None:
        super().abortConnection()
        self.clear()
        self.channel.site.reactor.callLater(0, self.hang_up)


class Http1Limits(Limits):
    def connect_silently(self) -> StringTransport:
        wire = Wire(self.site, b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self.addCleanup(wire.hang_up)
        return wire

    def http(
        self, client: str, start: str, body: Any = b"", *lines: str, complete: bool = True, reads: bool = True
    ) -> Exchange:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        head = [f"{start} HTTP/1.1", "Host: localhost", f"Authorization: Bearer {token_of(client)}", *lines]
        request = "\r\n".join([*head, f"Content-Length: {len(data)}", "", ""]).encode() + data
        wire = Socket(self.site, request if complete else request[:-1])
        wire.reads = reads
        self.addCleanup(wire.hang_up)
        return Exchange(wire.value, lambda: wire.aborted or wire.is_complete, wire.hang_up)


class NativeTests(Http1Limits, EtcdCase):
    def read(self, client: str, **options: bool) -> Exchange:
        return self.http(client, "GET /v1/kv/key?timeout=100", **options)

    def request_everything(self, client: str) -> list[Exchange]:
        starts = ("GET /v1/kv", "GET /v1/kv/key", "PUT /v1/kv/key", "DELETE /v1/kv/key", "GET /v1/backup")
        return [self.http(client, start) for start in starts]

    def wait_for_many(self, client: str) -> list[Exchange]:
        return [self.read(client) for _ in range(MANY)]

    @pytest.mark.slow
    def test_no_path_gives_a_slot_to_a_client_without_rights(self) -> None:
        self.take_all_slots()
        for start in ("GET /v1/members", "GET /v1/status", "GET /v1/unknown", "PATCH /v1/kv/key", "GET /app"):
            self.cluster.until(self.http("nobody", start).has_ended)
            self.assertEqual(self.admission.refused, 0, start)


class CallsTests(Http1Limits, EtcdCase):
    def batch(self, client: str, kind: CallKind, request: Any, count: int = 1, **options: bool) -> Exchange:
        """Each call has another timeout, so that they do not wait together."""
        body = cbor2.dumps([[int(kind), kv.encode(request), 100_000 + n, 0, 0] for n in range(count)])
        lines = "Content-Type: application/cbor", "X-ZLayer-Application: kv"
        return self.http(client, "POST /v1/calls", body, *lines, **options)

    def read(self, client: str, **options: bool) -> Exchange:
        return self.batch(client, CallKind.QUERY, kv.Range(KEY), **options)

    def request_everything(self, client: str) -> list[Exchange]:
        return [self.read(client), self.batch(client, CallKind.COMMAND, kv.Put(KEY))]

    def wait_for_many(self, client: str) -> list[Exchange]:
        return [self.batch(client, CallKind.QUERY, kv.Range(KEY), MAX_CALLS) for _ in range(MANY // MAX_CALLS)]


class JsonTests(Http1Limits, EtcdLimits, EtcdCase):
    def read(self, client: str, **options: bool) -> Exchange:
        return self.http(client, "POST /v3/kv/range?timeout=100", {"key": b64(KEY)}, **options)

    def request_everything(self, client: str) -> list[Exchange]:
        paths = [path for _, path in self.hosts[self.node.node_id].listener.routes]
        starts = ("/v3/kv/", "/v3/lease/", "/v3/watch")
        return [self.http(client, f"POST {path}", {"key": b64(KEY)}) for path in paths if path.startswith(starts)]

    def wait_for_many(self, client: str) -> list[Exchange]:
        body = json.dumps({"create_request": {"key": b64(KEY)}}).encode() * (MANY // 2)
        return [self.http(client, "POST /v3/watch", body) for _ in range(2)]

    def list_leases(self, client: str) -> Exchange:
        return self.http(client, "POST /v3/lease/leases", reads=False)

    def watch_key(self, client: str) -> Exchange:
        return self.http(client, "POST /v3/watch", {"create_request": {"key": b64(KEY)}}, reads=False)


class GrpcTests(EtcdLimits, EtcdCase):
    def setUp(self) -> None:
        super().setUp()
        self.client = GrpcClient(self.site)
        self.client.h2.config.normalize_outbound_headers = self.client.h2.config.validate_outbound_headers = False
        self.client.h2.increment_flow_control_window(1 << 30)
        self.addCleanup(self.client.hang_up)

    def grpc(self, client: str, method: str, data: bytes, *, end: bool = True, reads: bool = True) -> Exchange:
        if not reads and self.client.opens_windows:
            self.client.opens_windows = False
            self.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100})
        call = self.client.call(RPCS[method].path, end=False, headers={"token": token_of(client), "grpc-timeout": "9M"})
        call.closing = end
        call.send_raw(data)

        def has_ended() -> bool:
            self.client.pump()
            return call.status is not None or call.reset_code is not None or not self.client.is_connected

        return Exchange(lambda: b"".join(call.messages), has_ended, lambda: None if has_ended() else call.reset())

    def read(self, client: str, *, complete: bool = True, reads: bool = True) -> Exchange:
        data = framed(RPCS["Range"].encode({"key": KEY}))
        return self.grpc(client, "Range", data if complete else data[:-1], end=complete, reads=reads)

    def request_everything(self, client: str) -> list[Exchange]:
        methods = [name for name, rpc in RPCS.items() if rpc.service in ("KV", "Lease", "Watch")]
        return [self.grpc(client, method, b"", end=False) for method in methods]

    def wait_for_many(self, client: str) -> list[Exchange]:
        exchange = self.grpc(client, "Watch", framed(RPCS["Watch"].encode({"create_request": {"key": KEY}})) * MANY)
        self.client.takes_turns = False
        return [exchange]

    def list_leases(self, client: str) -> Exchange:
        return self.grpc(client, "LeaseLeases", framed(b""), reads=False)

    def watch_key(self, client: str) -> Exchange:
        return self.grpc(client, "Watch", framed(RPCS["Watch"].encode({"create_request": {"key": KEY}})), reads=False)

    def connect_silently(self) -> StringTransport:
        self.grpc("unknown", "Authenticate", framed(b""))
        transport: StringTransport = self.client.transport
        return transport

    @pytest.mark.slow
    def test_silent_connection_that_has_shown_a_token_stays_open(self) -> None:
        self.cluster.until(self.read("reader").has_ended)
        self.cluster.run(80, step=0.5)
        self.client.pump()
        self.assertEqual((self.client.is_connected, self.client.goaway), (True, None))

    @pytest.mark.slow
    def test_unread_keepalives_hold_little_memory(self) -> None:
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(5):
            self.grpc("operator", "LeaseKeepAlive", framed(RPCS["LeaseKeepAlive"].encode({"ID": 1})) * 150, reads=False)
        self.cluster.run(1)
        gc.collect()
        places = [tracemalloc.Filter(True, "*/twisted/*"), tracemalloc.Filter(True, "*/_etcd/*")]  # not the log
        self.assertLess(sum(each.size for each in tracemalloc.take_snapshot().filter_traces(places).traces), 5 * 40_000)

    def test_stream_takes_no_slot_before_its_first_message(self) -> None:
        exchanges = [self.grpc("operator", method, b"", end=False) for method in ("Watch", "LeaseKeepAlive") * 20]
        self.assertFalse(any(each.has_ended() for each in exchanges))
        self.assertEqual(self.admission.free_slots(RequestKind.DATA), self.slots)
