"""Tests for resolving peer names. A lookup that hangs must not delay other lookups or process exit."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any, cast

import pytest
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.error import DNSLookupError
from twisted.internet.interfaces import IHostnameResolver
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from tests.kits.system import child_environment
from zlayer_consensus._http._resolver import NamedEndpoint, Names, loopback_addresses


def entry(address: str, family: int = socket.AF_INET) -> tuple[Any, ...]:
    return family, socket.SOCK_STREAM, 6, "", (address, 0)


class LoopbackAddressTests(SynchronousTestCase):
    def test_name_is_called_only_at_its_ipv4_addresses_if_it_has_any(self) -> None:
        """Another user could listen at the other address, and relay the members' proofs."""
        six, four = entry("::1", socket.AF_INET6), entry("127.0.0.1")
        for found, called in ([six, four], [four]), ([six], [six]):
            self.patch(socket, "getaddrinfo", lambda _host, _port, found=found: found)
            self.assertEqual(loopback_addresses("localhost", None), called)


class ResolverTestCase(SynchronousTestCase):
    """Base class: a resolver whose lookups finish only when the test says so."""

    def setUp(self) -> None:
        self.reactor: Any = self.make_reactor()
        self.reactor.callFromThread = lambda call, *args: call(*args)
        self.records: dict[str, Any] = {}
        self.threads: list[Callable[[], None]] = []
        self.names = Names(self.reactor, self.getaddrinfo, self.threads.append)

    def make_reactor(self) -> Any:
        return Clock()

    def getaddrinfo(self, host: str, port: None, type: int) -> Sequence[tuple[Any, ...]]:
        found = self.records.get(host, socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"))
        if isinstance(found, Exception):
            raise found
        return [entry(each) if "." in each else entry(each, socket.AF_INET6) for each in found]

    def finish_lookups(self) -> None:
        """Finish all pending lookups."""
        threads, self.threads[:] = self.threads[:], []
        for work in threads:
            work()


class Receiver:
    """A resolution receiver. ``found`` is None until the resolution is complete."""

    def __init__(self) -> None:
        self._found: list[Any] = []
        self.found: list[Any] | None = None

    def resolutionBegan(self, resolution: Any) -> None:
        self.name = resolution.name

    def addressResolved(self, address: Any) -> None:
        self._found.append(address)

    def resolutionComplete(self) -> None:
        assert self.found is None
        self.found = self._found


class NameResolverTests(ResolverTestCase):
    def look_up(self, host: str, **options: Any) -> Receiver:
        receiver = Receiver()
        self.names.resolveHostName(cast(Any, receiver), host, 7001, **options)
        self.assertEqual(receiver.name, host)
        return receiver

    def test_resolver_provides_ihostnameresolver(self) -> None:
        verifyObject(IHostnameResolver, self.names)

    def test_concurrent_requests_share_one_lookup(self) -> None:
        self.records["a"] = ["192.0.2.1", "::1"]
        receivers = [self.look_up("a") for _ in range(20)]
        self.assertEqual([each.found for each in receivers], [None] * 20)
        self.assertEqual(len(self.threads), 1)
        self.finish_lookups()
        both = [IPv4Address("TCP", "192.0.2.1", 7001), IPv6Address("TCP", "::1", 7001)]
        self.assertEqual([each.found for each in receivers], [both] * 20)
        self.assertEqual(self.look_up("a").found, both)
        self.assertEqual(self.look_up("a", addressTypes=[IPv6Address]).found, both[1:])
        self.assertEqual(self.threads, [])

    def test_hanging_lookup_blocks_one_thread_and_no_other_name(self) -> None:
        """Later requests for the same name fail immediately instead of waiting."""
        self.records["good"] = ["192.0.2.1"]
        with capturedLogs() as events:
            early = late = self.look_up("hangs")
            [stuck] = self.threads
            for _ in range(1000):
                self.reactor.advance(0.2)
                late = self.look_up("hangs")
                self.threads[:] = [each for each in self.threads if each is not stuck]
                good = self.look_up("good")
                self.finish_lookups()
                self.assertEqual(good.found, [IPv4Address("TCP", "192.0.2.1", 7001)])
        self.assertEqual((early.found, late.found), (None, []))
        self.assertIn("has not responded for 200 s", self.names.reason("hangs"))
        self.assertEqual(len(events), 1, events)
        stuck()
        self.assertEqual(early.found, [])
        self.assertIn("Temporary failure", self.names.reason("hangs"))

    def test_cached_address_is_used_while_the_refresh_hangs_or_fails(self) -> None:
        self.records["a"] = ["192.0.2.1"]
        self.look_up("a")
        self.finish_lookups()
        del self.records["a"]
        for _ in range(3):
            self.reactor.advance(100)
            for _ in range(5):
                self.assertEqual(self.look_up("a").found, [IPv4Address("TCP", "192.0.2.1", 7001)])
            self.assertEqual(len(self.threads), 1)
            self.finish_lookups()
        self.records["a"] = ["192.0.2.2"]
        self.reactor.advance(1)
        self.look_up("a")
        self.finish_lookups()
        self.assertEqual(self.look_up("a").found, [IPv4Address("TCP", "192.0.2.2", 7001)])

    def test_failed_lookup_is_not_retried_immediately(self) -> None:
        first = self.look_up("a")
        self.finish_lookups()
        self.assertEqual((first.found, self.look_up("a").found), ([], []))
        self.assertEqual(self.threads, [])
        self.reactor.advance(1)
        self.records["a"] = ["192.0.2.1"]
        again = self.look_up("a")
        self.finish_lookups()
        self.assertEqual(len(again.found or ()), 1)

    def test_number_of_lookup_threads_is_limited(self) -> None:
        for number in range(100):
            self.look_up(f"name{number}")
        self.assertEqual(len(self.threads), 64)
        self.assertEqual(self.look_up("one more").found, [])

    def test_lookup_fails_if_no_thread_can_be_started(self) -> None:
        def refuse(work: Callable[[], None]) -> None:
            raise RuntimeError("can't start new thread")

        self.names = Names(self.reactor, self.getaddrinfo, refuse)
        self.assertEqual(self.look_up("a").found, [])
        self.assertEqual(self.names.reason("a"), "can't start new thread")


class NamedEndpointTests(ResolverTestCase):
    def make_reactor(self) -> Any:
        return MemoryReactorClock()

    def setUp(self) -> None:
        super().setUp()
        self.endpoint = NamedEndpoint(self.reactor, self.names, "peer", 7001, 5)

    def test_endpoint_connects_to_the_resolved_address(self) -> None:
        self.records["peer"] = ["192.0.2.1"]
        connecting = self.endpoint.connect(Factory.forProtocol(Protocol))
        self.assertNoResult(connecting)
        self.finish_lookups()
        self.assertEqual([client[:2] for client in self.reactor.tcpClients], [("192.0.2.1", 7001)])

    def test_endpoint_connects_to_a_name_that_idna_does_not_allow(self) -> None:
        for host in ("db_1", "_db.shop_net", "db--1", "db-"):
            self.records[host] = ["192.0.2.1"]
            endpoint = NamedEndpoint(self.reactor, self.names, host, 7001, 5)
            connecting = endpoint.connect(Factory.forProtocol(Protocol))
            self.finish_lookups()
            self.assertNoResult(connecting)
            self.assertEqual(self.reactor.tcpClients.pop()[:2], ("192.0.2.1", 7001))

    def test_lookup_error_names_the_host_and_the_reason(self) -> None:
        connecting = self.endpoint.connect(Factory.forProtocol(Protocol))
        self.finish_lookups()
        error = self.failureResultOf(connecting, DNSLookupError).value
        self.assertIn("peer: Temporary failure in name resolution", str(error))

    def test_cancelled_connect_does_not_connect_after_the_lookup(self) -> None:
        self.records["peer"] = ["192.0.2.1"]
        connecting = self.endpoint.connect(Factory.forProtocol(Protocol))
        connecting.cancel()
        self.failureResultOf(connecting)
        self.finish_lookups()
        self.assertEqual(self.reactor.tcpClients, [])

    def test_refused_connection_is_reported_promptly(self) -> None:
        """Fast failover relies on ``ConnectionRefusedError``, so the endpoint must not wait for a timeout."""
        self.records["peer"] = ["::1", "192.0.2.1"]
        connecting = self.endpoint.connect(Factory.forProtocol(Protocol))
        self.finish_lookups()
        for _ in range(5):
            while self.reactor.tcpClients:
                self.reactor.tcpClients.pop()[2].clientConnectionFailed(None, ConnectionRefusedError())
            self.reactor.advance(0.01)
        self.failureResultOf(connecting, ConnectionRefusedError)

    def test_failed_connection_triggers_a_new_lookup(self) -> None:
        """The peer may have moved, so the cached address must not be kept until it expires."""
        self.records["peer"] = ["192.0.2.1"]
        connecting = self.endpoint.connect(Factory.forProtocol(Protocol))
        self.finish_lookups()
        self.reactor.tcpClients[0][2].clientConnectionFailed(None, ConnectionRefusedError())
        self.reactor.advance(0.01)  # there might be a second address
        self.failureResultOf(connecting)
        self.records["peer"] = ["192.0.2.2"]
        self.reactor.advance(1)
        _ = self.endpoint.connect(Factory.forProtocol(Protocol)).addErrback(lambda _: None)
        self.finish_lookups()
        _ = self.endpoint.connect(Factory.forProtocol(Protocol)).addErrback(lambda _: None)
        self.assertEqual(self.reactor.tcpClients[-1][0], "192.0.2.2")

    def test_attempt_that_hangs_also_tries_a_new_address_and_leaves_nothing_behind(self) -> None:
        self.records["peer"] = ["192.0.2.1"]
        connecting = self.endpoint.connect(Factory.forProtocol(Protocol))
        self.finish_lookups()
        self.records["peer"] = ["192.0.2.2"]
        for _ in range(30):
            self.reactor.advance(0.1)
            self.finish_lookups()
        self.assertEqual([each[0] for each in self.reactor.tcpClients], ["192.0.2.1", "192.0.2.2"])
        self.reactor.tcpClients[1][2].buildProtocol(None).makeConnection(StringTransport())
        self.assertIsInstance(self.successResultOf(connecting), Protocol)
        self.assertTrue(self.reactor.connectors[0].stoppedConnecting)
        self.assertEqual(self.reactor.getDelayedCalls(), [])


class ProcessTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_process_exits_while_a_lookup_hangs(self) -> None:
        """The thread of the lookup cannot be interrupted, so the process must not wait for it."""
        program = (
            "import socket, threading\n"
            "asked = threading.Event()\n"
            "socket.getaddrinfo = lambda *_, **__: asked.set() or threading.Event().wait(600)\n"
            "from twisted.internet import reactor\n"
            "from zlayer_consensus.network import Envelope, HttpNetwork\n"
            "from zlayer_consensus.raft import HeartbeatRequest, RunId\n"
            "network = HttpNetwork(reactor)\n"
            "envelope = Envelope(b'c' * 16, 1, b'1' * 16, 2, b'2' * 16, RunId(1, b'3' * 16))\n"
            "call = network.call('hangs.example:7001', envelope, HeartbeatRequest(5, 7, 9), 0.1)\n"
            "call.addErrback(lambda failure: print(asked.wait(30), failure.value.reason))\n"
            "call.addCallback(lambda _: network.stop()).addCallback(lambda _: reactor.stop())\n"
            "reactor.run()\n"
        )
        done = subprocess.run(
            [sys.executable, "-c", program],
            env=child_environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.assertEqual(done.stdout.partition(";")[0], "True no connection within 0.1 s")
