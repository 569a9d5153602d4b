"""The client for asyncio, with a real node."""

import asyncio
import gc
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

import pytest

from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import LockLost, aio, blocking


def in_event_loop(
    test: Callable[[aio.KeyValueClient], Awaitable[None]],
) -> Callable[[str, blocking.KeyValueClient], None]:
    """Run a test with a client of an empty store."""

    def run(address: str, client: blocking.KeyValueClient) -> None:
        async def main() -> None:
            async with asyncio.timeout(60), aio.KeyValueClient([address]) as client:
                await test(client)

        asyncio.run(main())

    return run


def block_until(function: Callable[[], object]) -> None:
    """Keep the event loop from running until a condition holds, so that a result is on its way to a task."""
    while not private_reactor().call(function):
        pass


@in_event_loop
async def test_aio_client_writes_leased_keys_revokes_the_lease_and_wins_an_election(client: aio.KeyValueClient) -> None:
    async with client.lease() as lease:
        await asyncio.gather(*(client.put(f"k{number}", "", lease=lease.id) for number in range(3)))
        assert [each.key async for each in client.scan()] == [b"k0", b"k1", b"k2"]
    assert await client.get("k0") is None
    assert not (await client.execute(kv.Range("k1"))).kvs
    election = client.election("leader")
    lock = await election.campaign("me")
    leader = await anext(election.observe())
    assert leader is not None and (leader.value, leader.create_revision) == (b"me", lock.token)


@in_event_loop
async def test_cancelled_read_of_a_watch_loses_no_event(client: aio.KeyValueClient) -> None:
    async with client.watch("key") as watch:
        revision = (await client.put("key", "value")).revision
        reading = asyncio.create_task(watch.read())
        await asyncio.sleep(0)
        block_until(lambda: watch._target.revision == revision)
        reading.cancel()
        await asyncio.wait([reading])
        assert reading.cancelled() and watch.revision == revision - 1
        assert (await anext(watch)).kv.value == b"value"


@in_event_loop
async def test_cancelled_task_releases_a_lock_that_it_is_acquiring_holding_or_waiting_for(
    client: aio.KeyValueClient,
) -> None:
    async def hold(lock: aio.Lock) -> None:
        async with lock:
            await asyncio.Event().wait()

    async with client.watch("lock/", prefix=True) as watch:
        just_acquired = client.lock("lock", ttl=600)
        task = asyncio.create_task(hold(just_acquired))
        await asyncio.sleep(0)
        block_until(lambda: just_acquired.held)
        task.cancel()
        await anext(watch), await anext(watch)
        holder = asyncio.create_task(hold(client.lock("lock", ttl=600)))
        await anext(watch)
        waiter = asyncio.create_task(hold(client.lock("lock", ttl=600)))
        await anext(watch)
        for each in (waiter, holder):
            each.cancel()
            await anext(watch)
    assert not (await client.range()).kvs


@in_event_loop
async def test_lock_run_cancels_its_coroutine_when_the_lock_is_lost(client: aio.KeyValueClient) -> None:
    async def work(lock: aio.Lock) -> None:
        await client.delete(lock.key)
        await asyncio.Event().wait()

    with pytest.raises(LockLost, match="deleted"):
        await client.lock("lock").run(work)
    lock = await client.lock("lock").acquire()
    assert await lock.run(lambda lock: asyncio.sleep(0, lock.held))
    with pytest.raises(LockLost, match="no longer held"):
        await lock.run(work)


@in_event_loop
async def test_cancelled_lock_run_holds_the_lock_until_its_coroutine_has_ended(client: aio.KeyValueClient) -> None:
    started, seen = asyncio.Event(), []

    async def work(lock: aio.Lock) -> None:
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            seen.append((await client.txn([lock.guard])).succeeded)

    running = asyncio.create_task(client.lock("lock").run(work))
    await started.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled() and seen == [True]
    assert not (await client.range()).kvs


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("way", ["destroyed", "kept", "run", "waiting"])
def test_lock_is_released_if_its_loop_is_closed_with_the_task_still_pending(
    address: str, client: blocking.KeyValueClient, way: str
) -> None:
    async def work(_lock: object) -> None:
        entered.set()
        await asyncio.Event().wait()

    async def hold() -> None:
        if way == "waiting":
            entered.set()
            await lock.acquire()
        elif way == "run":
            await lock.run(work)
        else:
            async with lock:
                await work(lock)

    loop, entered, lock = asyncio.new_event_loop(), asyncio.Event(), aio.KeyValueClient([address]).lock("lock", ttl=600)
    tasks = [loop.create_task(hold())]
    with client.lock("lock") if way == "waiting" else nullcontext():
        loop.run_until_complete(entered.wait())
        loop.close()
        block_until(lambda: lock.key)
    if way == "destroyed":
        tasks.clear()
        gc.collect()
    assert asyncio.run(asyncio.wait_for(lock.when_ended(), 60)) is None
    client.lock("lock", timeout=60).acquire().release()
    tasks.clear()
    gc.collect()
