"""Long waits on an asyncio loop get a timer only if they last."""

from __future__ import annotations

import asyncio
import gc
import weakref
from unittest.mock import patch

import pytest

from zlayer_consensus.client import AsyncioDriver
from zlayer_consensus.client._drivers import _asyncio


def test_long_waits_that_end_soon_share_one_timer() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        with patch.object(loop, "call_at", wraps=loop.call_at) as call_at:
            waiters = [AsyncioDriver(None).waiter() for _ in range(20)]
            waits = asyncio.gather(*(each.wait(60) for each in waiters))
            await asyncio.sleep(0)
            assert call_at.call_count == 1
        for each in waiters:
            each.wake()
        await waits

    asyncio.run(main())


def test_each_long_wait_ends_at_its_own_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        driver = AsyncioDriver(None)
        endless = asyncio.create_task(driver.waiter().wait(600))
        for _ in range(2):  # the second starts after the shared timer has fired
            await asyncio.wait_for(driver.waiter().wait(0.02), 30)
        assert not endless.done()

    monkeypatch.setattr(_asyncio, "_LONG_SECONDS", 0.01)
    asyncio.run(main())


def test_wait_that_is_abandoned_with_its_loop_is_collected() -> None:
    """Only then does its call give back its slots."""

    async def start() -> weakref.ref[asyncio.Task[None]]:
        return weakref.ref(asyncio.create_task(AsyncioDriver(None).waiter().wait(60)))

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)
    task = loop.run_until_complete(start())
    loop.close()
    gc.collect()
    assert task() is None
