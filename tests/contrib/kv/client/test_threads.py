"""Tests that the store's Twisted clients can be used only in their reactor's thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.running_reactor import RunningReactor
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import KeyValueClient, LocalClient
from zlayer_consensus.testing import Cluster


class WrongThreadTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.reactor = RunningReactor()
        self.client = KeyValueClient(self.reactor, ["127.0.0.1:1"])

    def assert_nothing_was_done(self) -> None:
        self.assertEqual((self.reactor.tcpClients, self.reactor.getDelayedCalls()), ([], []))

    def test_calls_from_another_thread_fail_and_do_nothing(self) -> None:
        client = self.client
        calls: list[Callable[[], Any]] = [
            lambda: client.put("a", "b"),
            lambda: client.get("a"),
            client.status,
            client.close,
            client.lock("a", timeout=1).acquire,
            client.lock("a").release,
            client.lease().grant,
            client.watch("a", start_revision=1).read,
            client.watch("a").close,
        ]
        with ThreadPoolExecutor(1) as pool:
            for call in calls:
                failure = self.failureResultOf(pool.submit(maybeDeferred, call).result(), RuntimeError)
                self.assertIn("zlayer_consensus.blocking", str(failure.value))
        self.assert_nothing_was_done()

    def test_awaiting_in_an_asyncio_task_fails_before_anything_is_sent(self) -> None:
        async def put() -> None:
            await self.client.put("a", "b")

        self.assertIn("zlayer_consensus.aio", str(self.assertRaises(RuntimeError, asyncio.run, put())))
        self.assert_nothing_was_done()

    def test_local_client_refuses_calls_from_another_thread_and_changes_nothing(self) -> None:
        with Cluster(kv.APPLICATION, 1) as cluster, ThreadPoolExecutor(1) as pool:
            client = LocalClient(cluster.node())
            lock = cluster.wait(client.lock("a").acquire())
            for call in (lock.release, client.close):
                self.failureResultOf(pool.submit(maybeDeferred, call).result(), RuntimeError)
            self.assertTrue(lock.held)
            cluster.wait(client.close())
