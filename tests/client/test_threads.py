"""Tests that the Twisted client can be used only in its reactor's thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.running_reactor import RunningReactor
from tests.kits.web.keys_clients import KeysClient


class WrongThreadTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.reactor = RunningReactor()
        self.client = KeysClient(self.reactor, ["127.0.0.1:1"])

    def assert_nothing_was_done(self) -> None:
        self.assertEqual((self.reactor.tcpClients, self.reactor.getDelayedCalls()), ([], []))

    def test_calls_from_another_thread_fail_and_do_nothing(self) -> None:
        client = self.client
        calls: list[Callable[[], Any]] = [
            lambda: client.put("a", "b"),
            lambda: client.get("a"),
            client.status,
            client.close,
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
