"""Tests for the daemon's listeners and for twistd's pid file, with real sockets and files."""

from __future__ import annotations

import os
import socket
import struct
import tempfile
from itertools import pairwise
from typing import Any, cast
from unittest import mock

from twisted.internet.error import CannotListenError, ConnectionDone
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock, deferLater
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase, TestCase
from zope.interface import implementer

from zlayer_consensus.daemon._process import _listen
from zlayer_consensus.daemon._process._listen import listen, remove_stale_pid_file
from zlayer_consensus.errors import AddressInUse
from zlayer_consensus.storage import IFileLock, RealFileSystem


class DirectoryTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name


class Echo(Protocol):
    """Echoes what it receives, and closes the connection."""

    def dataReceived(self, data: bytes) -> None:
        assert self.transport is not None
        self.transport.write(data)
        self.transport.loseConnection()


class SystemdTests(SynchronousTestCase):
    def test_socket_that_systemd_has_not_passed_is_named(self) -> None:
        for endpoint in ("systemd:domain=INET:name=client", "systemd:domain=INET:index=9"):
            listener = _listen.SiteListener(Clock(), "listen.client", endpoint, mock.Mock(), None)
            message = str(self.assertRaises(AddressInUse, listener.listen))
            self.assertIn(endpoint, message)
            self.assertIn("systemd has passed no such socket", message)


class AcceptingTests(TestCase):
    async def test_time_spent_accepting_connections_is_limited_per_reactor_turn(self) -> None:
        """Connections are accepted for 5 ms in each turn of the event loop, however long each one takes."""
        from twisted.internet import reactor

        accepted: list[object] = []
        cost = 0.0
        clock = mock.Mock(seconds=lambda: len(accepted) * cost)
        self.patch(_listen, "monotonic", lambda _reactor: clock)
        factory: Any = Factory()
        factory.noisy, factory.buildProtocol = False, accepted.append
        port: Any = await listen(reactor, "tcp:0:interface=127.0.0.1", factory)
        self.addCleanup(port.stopListening)
        for _ in range(200):
            self.addCleanup(socket.create_connection(port.socket.getsockname()).close)
        for cost, count in ((0.0007, 8), (0.0007, 16), (0.00007, 88), (0.0, 200)):  # noqa: B007 - the clock reads it
            port.doRead()
            self.assertEqual(len(accepted), count)


class ClosingTests(TestCase):
    async def test_queued_connections_are_accepted_before_the_port_closes(self) -> None:
        """Clients in the backlog have already sent requests. After a reset, they would not know the outcome."""
        from twisted.internet import reactor

        directory = self.mktemp()
        os.mkdir(directory)
        path = os.path.relpath(os.path.join(directory, "socket"))
        for description in ("tcp:0:interface=127.0.0.1", f"unix:{path}"):
            with self.subTest(description):
                factory = Factory.forProtocol(Echo)
                factory.noisy = False
                port: Any = await listen(reactor, description, factory)
                waiting = [socket.socket(port.socket.family) for _ in range(9)]
                for client in waiting:
                    self.addCleanup(client.close)
                    client.connect(port.socket.getsockname())
                    client.sendall(b"request")
                await port.stopListening()
                for client in waiting:
                    self.assertEqual(await deferToThread(client.recv, 100), b"request")


@implementer(IHalfCloseableProtocol)
class ReplyOnHalfClose(Protocol):
    """Replies when the client has closed its side."""

    factory: Any
    transport: Any

    def connectionMade(self) -> None:
        self.factory.transports.append(self.transport)

    def readConnectionLost(self) -> None:
        self.factory.ended()
        self.transport.write(b"bye")
        self.transport.loseConnection()

    def writeConnectionLost(self) -> None:
        pass

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if not reason.check(ConnectionDone):
            self.factory.ended()
        self.factory.transports.remove(self.transport)


class MassCloseTests(TestCase):
    timeout = 60

    async def test_closing_many_connections_is_spread_over_several_reactor_turns(self) -> None:
        """Timers must still run during a mass disconnect, so the listener closes only a few connections per turn.

        Each close takes 1 ms by the listener's clock. Half of the clients reset, and the others wait for a reply.
        """
        from twisted.internet import reactor

        clock, progress = Clock(), [0]
        ended: list[None] = []
        source: Any = reactor
        slow = mock.Mock(seconds=clock.seconds, callLater=source.callLater)
        self.patch(_listen, "monotonic", lambda _: slow)

        def end() -> None:
            ended.append(None)
            clock.advance(0.001)

        factory: Any = Factory.forProtocol(ReplyOnHalfClose)
        factory.noisy, factory.transports, factory.ended = False, [], end
        port: Any = await listen(reactor, "tcp:0:interface=127.0.0.1", factory)
        self.addCleanup(port.stopListening)
        clients = [socket.create_connection(port.socket.getsockname()) for _ in range(200)]
        while len(factory.transports) < len(clients):
            await deferLater(source, 0)
        for client in clients[::2]:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
        for client in clients[1::2]:
            self.addCleanup(client.close)
            client.shutdown(socket.SHUT_WR)
        while factory.transports:
            await deferLater(source, 0)
            progress.append(len(ended))
        self.assertEqual(len(ended), len(clients))
        self.assertLess(max(after - before for before, after in pairwise(progress)), 20)
        self.assertEqual({client.recv(9) for client in clients[1::2]}, {b"bye"})
        await deferLater(source, 0)  # the listener's last turn


class UnixSocketTests(TestCase, DirectoryTestCase):
    def setUp(self) -> None:
        DirectoryTestCase.setUp(self)
        from twisted.internet import reactor

        self.reactor = cast(Any, reactor)
        self.path = os.path.join(self.directory, "socket")
        self.factory = Factory.forProtocol(Protocol)
        self.factory.noisy = False

    async def listening(self, options: str = "") -> int:
        """Listens, and returns the mode of the socket."""
        port = await listen(self.reactor, f"unix:{self.path}{options}", self.factory)
        self.addCleanup(port.stopListening)
        self.assertEqual(os.listdir(self.directory), ["socket"])
        return os.stat(self.path).st_mode & 0o777

    def bind_socket(self) -> socket.socket:
        """Bind a socket. Closing it leaves the file behind, as a killed process would."""
        bound = socket.socket(socket.AF_UNIX)
        bound.bind(self.path)
        return bound

    async def test_socket_mode_follows_the_umask(self) -> None:
        self.addCleanup(os.umask, os.umask(0o027))
        self.assertEqual(await self.listening(), 0o640)

    async def test_explicit_mode_overrides_the_umask(self) -> None:
        self.addCleanup(os.umask, os.umask(0o027))
        self.assertEqual(await self.listening(":mode=666:backlog=100"), 0o666)

    async def test_stale_socket_file_is_replaced(self) -> None:
        self.bind_socket().close()
        await self.listening()

    async def test_socket_in_use_is_not_replaced(self) -> None:
        """A socket is still in use if its owner has stopped accepting and its backlog is full."""
        with self.bind_socket() as alive:
            alive.listen(0)
            waiting = []
            for _ in range(3):
                error = await self.assertFailure(
                    listen(self.reactor, f"unix:{self.path}", self.factory), CannotListenError
                )
                self.assertIn("in use", str(error))
                waiting.append(socket.socket(socket.AF_UNIX))
                waiting[-1].setblocking(False)
                waiting[-1].connect_ex(self.path)
            for each in waiting:
                each.close()
        self.assertTrue(os.path.exists(self.path))

    async def test_regular_file_is_not_replaced(self) -> None:
        with open(self.path, "w", encoding="ascii") as file:
            file.write("precious")
        await self.assertFailure(listen(self.reactor, f"unix:{self.path}", self.factory), CannotListenError)
        with open(self.path, encoding="ascii") as file:
            self.assertEqual(file.read(), "precious")


class PidFileTests(DirectoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.pid_file = os.path.join(self.directory, "twistd.pid")
        self.write(os.getppid())

    def lock(self) -> IFileLock:
        """Lock the data directory, as the process that the pid file names."""
        with mock.patch("os.getpid", os.getppid):
            return RealFileSystem().lock(f"{self.directory}/LOCK")

    def write(self, pid: int) -> None:
        with open(self.pid_file, "w", encoding="ascii") as file:
            file.write(str(pid))

    def is_removed(self) -> bool:
        remove_stale_pid_file({"pidfile": self.pid_file}, self.directory)
        return not os.path.exists(self.pid_file)

    def test_pid_file_of_a_crashed_node_is_removed(self) -> None:
        self.lock().release()
        self.assertTrue(self.is_removed())
        self.assertTrue(self.is_removed(), "a missing file is not an error")

    def test_pid_file_with_the_current_pid_is_removed(self) -> None:
        """A node may crash before it locks its directory. In a container, its successor gets the same pid."""
        self.write(os.getpid())
        self.assertTrue(self.is_removed())

    def test_pid_file_of_a_running_node_is_kept(self) -> None:
        self.addCleanup(self.lock().release)
        self.assertFalse(self.is_removed())

    def test_pid_file_of_another_program_is_kept(self) -> None:
        self.assertFalse(self.is_removed(), "no node ever ran")
        self.lock().release()
        self.write(1)
        self.assertFalse(self.is_removed())

    def test_nothing_is_removed_if_the_pid_file_is_disabled(self) -> None:
        remove_stale_pid_file({"pidfile": ""}, self.directory)
        self.assertTrue(os.path.exists(self.pid_file))
