"""Tests for a process that has reached its limit of open file descriptors."""

from __future__ import annotations

import os
import resource
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any, cast

import pytest
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.selectreactor import SelectReactor
from twisted.internet.task import Clock, deferLater
from twisted.logger import ILogObserver, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase, TestCase
from zope.interface import implementer

from tests.kits.applications import keys
from tests.kits.real_nodes import local_cluster
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.storage.log_store import entry
from tests.kits.system import TWISTD
from tests.kits.web.site import SiteTestCase
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.daemon._process._descriptors import connection_limits, raise_descriptor_limit
from zlayer_consensus.errors import PeerUnreachable, StorageFailed
from zlayer_consensus.network import Envelope, HttpNetwork
from zlayer_consensus.raft import HeartbeatRequest, LogWrite, RunId
from zlayer_consensus.storage import FileLogStore, RealFileSystem

FILES = resource.RLIMIT_NOFILE


class DescriptorTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.pause_private_reactor()
        self.file_limits = resource.getrlimit(FILES)
        self.addCleanup(self.allow)

    def pause_private_reactor(self) -> None:
        """Its thread outlives the tests that use it, and ``poll`` fails with more descriptors than the limit allows."""
        paused, ended = threading.Event(), threading.Event()
        self.addCleanup(ended.set)

        def pause() -> None:
            paused.set()
            ended.wait()

        private = private_reactor()
        private.call(lambda: private.post(pause))
        paused.wait()

    def forbid(self) -> None:
        """Prevent this process from opening any more descriptors."""
        resource.setrlimit(FILES, (0, self.file_limits[1]))

    def allow(self) -> None:
        resource.setrlimit(FILES, self.file_limits)


class FileTests(DescriptorTestCase):
    """EMFILE and ENFILE do not mean that the disk has failed."""

    def setUp(self) -> None:
        super().setUp()
        self.path = self.mktemp()
        os.mkdir(self.path)
        RealFileSystem().create(f"{self.path}/a").close()

    def calls(self, files: RealFileSystem) -> list[Callable[[], object]]:
        """Return a call for each operation that opens a descriptor."""
        return [
            lambda: files.create(f"{self.path}/b").close(),
            lambda: files.open(f"{self.path}/a").close(),
            lambda: files.read(f"{self.path}/a", 0, 1),
            lambda: files.list(self.path),
            lambda: files.sync_dir(self.path),
            lambda: files.lock(f"{self.path}/LOCK").release(),
        ]

    @pytest.mark.slow
    def test_file_operations_retry_until_a_descriptor_is_free(self) -> None:
        attempts: list[None] = []

        def waits() -> bool:
            attempts.append(None)
            if len(attempts) % 2 == 0:
                self.allow()
            return True

        calls = self.calls(RealFileSystem(waits))
        for call in calls:
            self.forbid()
            call()
        self.assertEqual(len(attempts), 2 * len(calls))

    def test_file_operations_fail_by_default_when_no_descriptor_is_free(self) -> None:
        for call in self.calls(RealFileSystem()):
            self.forbid()
            try:
                error = self.assertRaises(StorageFailed, call)
            finally:
                self.allow()
            self.assertIn("Too many open files", str(error))


class LogTests(DescriptorTestCase, TestCase):
    """A log whose next segment cannot be opened."""

    async def write(self, when_it_waits: Callable[[FileLogStore], object]) -> FileLogStore:
        """Write more than one segment. ``when_it_waits`` is called in the thread that waits for a descriptor."""
        store = FileLogStore(self.mktemp(), 1, reactor=reactor, segment_bytes=16 << 10, reserve_bytes=16 << 10)
        self.addCleanup(store.close)
        await store.open()

        @implementer(ILogObserver)
        def observe(event: Any) -> None:
            if "until it succeeds" in str(event.get("log_format")):
                when_it_waits(store)

        globalLogPublisher.addObserver(observe)
        self.forbid()
        try:
            for index in range(1, 10):
                await store.write(LogWrite(entries=(entry(index, payload=bytes(4000)),)))
        finally:
            self.allow()
            globalLogPublisher.removeObserver(observe)
        return store

    async def test_opening_the_log_fails_when_no_descriptor_is_free(self) -> None:
        """A shortage at startup means that the limit is too low, so the store reports it instead of waiting."""
        store = FileLogStore(self.mktemp(), 1, reactor=reactor)
        await deferLater(cast(Any, reactor), 0)  # starts the reactor, which needs descriptors
        self.forbid()
        try:
            with self.assertRaises(StorageFailed):
                await store.open()
        finally:
            self.allow()
        await store.close()

    async def test_log_write_waits_for_a_free_file_descriptor(self) -> None:
        store = await self.write(lambda _: self.allow())
        self.assertEqual(len(await store.read(1, 9, 1 << 20)), 9)

    async def test_close_fails_a_write_that_waits_for_a_descriptor(self) -> None:
        closed: Deferred[None] = Deferred()

        def close(store: FileLogStore) -> None:
            cast(Any, reactor).callFromThread(lambda: store.close().chainDeferred(closed))

        with self.assertRaises(StorageFailed):
            await self.write(close)
        await closed


class PeerTests(DescriptorTestCase, TestCase):
    async def test_peer_call_fails_as_unreachable_when_no_descriptor_is_free(self) -> None:
        network = HttpNetwork(reactor)
        self.addCleanup(network.stop)
        envelope = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, RunId(1, b"l" * 8))
        await deferLater(cast(Any, reactor), 0)  # starts the reactor, which needs descriptors
        self.forbid()
        try:
            with self.assertRaises(PeerUnreachable) as caught:
                await network.call("127.0.0.1:7001", envelope, HeartbeatRequest(5, 7, 9), 5.0)
        finally:
            self.allow()
        self.assertIn("Too many open files", caught.exception.reason)


class BodyTests(DescriptorTestCase, SiteTestCase):
    def test_large_request_body_needs_no_file_descriptor(self) -> None:
        self.channel.dataReceived(b"POST /large HTTP/1.1\r\nHost: x\r\nContent-Length: 6000000\r\n\r\n")
        self.forbid()
        self.channel.dataReceived(bytes(6_000_000))
        self.allow()
        self.assertEqual(self.echo.seen, [bytes(6_000_000)])
        self.wire.loseConnection()


class LimitTests(DescriptorTestCase):
    def test_soft_descriptor_limit_is_raised_to_the_hard_limit_up_to_65536(self) -> None:
        resource.setrlimit(FILES, (100, self.file_limits[1]))
        usable = raise_descriptor_limit(Clock())
        self.assertEqual(usable, min(self.file_limits[1], 65_536))
        self.assertEqual(resource.getrlimit(FILES), (usable, self.file_limits[1]))

    def test_descriptor_limit_is_1024_with_the_select_reactor(self) -> None:
        select: Any = object.__new__(SelectReactor)
        resource.setrlimit(FILES, (500, self.file_limits[1]))
        self.assertEqual(raise_descriptor_limit(select), 1024)
        self.assertEqual(resource.getrlimit(FILES)[0], 1024)
        self.allow()
        self.assertLessEqual(raise_descriptor_limit(select), 1024)

    def test_connection_limits_reserve_descriptors_for_files_and_peers(self) -> None:
        for limit in (128, 256, 1024, 4096, 65_536):
            clients, peers = connection_limits(limit)
            self.assertLessEqual(clients + 2 * peers + 64, limit)
            self.assertGreaterEqual(clients, limit // 4)
            self.assertGreaterEqual(peers, min(limit // 8, 1000))


def _client(reactor: Any, addresses: list[str], **options: Any) -> ApplicationClient:
    return ApplicationClient(reactor, keys.KEYS, addresses, **options)


class NodeTests(ProcessesTestCase):
    """Real nodes that may have 256 files and connections open."""

    application = keys.NAME
    cluster_type = LocalCluster

    async def node(self, taken: int) -> tuple[LocalCluster, ApplicationClient]:
        """Starts a node.

        :param taken: descriptors that other code in its process holds open.
        """
        program = (
            "import os, resource; resource.setrlimit(resource.RLIMIT_NOFILE, (200, 256))\n"
            f"taken = [os.dup(0) for _ in range({taken})]\n"
        )
        self.patch(local_cluster, "TWISTD", [sys.executable, "-c", program + TWISTD[-1]])
        cluster = self.new_cluster()
        cluster.start(1)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client = cluster.connect(_client)
        await client.propose(keys.Put(b"key", b""))  # so that it has a connection and a session
        return cluster, client

    def idle_clients(self, cluster: LocalCluster) -> list[socket.socket]:
        """Open many connections that send nothing."""
        host, _, port = cluster.nodes[1].client_address.rpartition(":")
        clients = [socket.create_connection((host, int(port))) for _ in range(300)]
        for each in clients:
            self.addCleanup(each.close)
        return clients

    @pytest.mark.slow
    async def test_idle_clients_cannot_use_the_descriptors_that_storage_needs(self) -> None:
        """The node limits client connections so that writes still succeed, and logs once that the limit is reached."""
        cluster, client = await self.node(0)
        self.idle_clients(cluster)
        await self.write(client)
        status = await cluster.status(1)
        self.assertEqual((status["clients"]["limit"], status["clients"]["refused"]), (96, 0))
        self.assertIn(status["clients"]["connections"], range(90, 97))
        report = "The limit of 96 connections of clients is reached"
        log = await cluster.wait_logged(report)
        self.assertEqual(log.count(report), 1)
        self.assertNotIn("Too many open files", log)

    @pytest.mark.slow
    async def test_node_waits_for_a_descriptor_instead_of_stopping(self) -> None:
        cluster, client = await self.node(150)
        idle_clients = self.idle_clients(cluster)
        writing = Deferred.fromCoroutine(self.write(client))
        await cluster.wait_logged("until it succeeds")
        for each in idle_clients:
            each.close()
        await writing
        self.assertTrue(cluster.nodes[1].running, cluster.nodes[1].last_log_line())

    async def write(self, client: ApplicationClient) -> None:
        """Write more than fits in the first log segment."""
        for at in range(4):
            await client.propose(keys.Put(b"key", bytes(500_000) + b"%d" % at))
