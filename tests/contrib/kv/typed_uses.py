"""Right and wrong uses of the store's clients. An ``ignore`` marks an error that mypy has to find."""

import asyncio
from typing import assert_type

from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import aio, blocking


def use_blocking(client: blocking.KeyValueClient) -> None:
    assert_type(client.get("key"), kv.KeyValue | None)
    assert_type(client.txn(success=[kv.Put(b"key", "value")]), kv.TxnResult)
    assert_type(client.execute(kv.Delete("key")), kv.DeleteResult)
    for each in client.scan("k"):
        assert_type(each.key, bytes)
    client.put("key", 5)  # type: ignore[arg-type]

    with client.lock("lock") as lock:
        assert_type(lock.held, bool)
    assert_type(client.election("leader").campaign("me"), blocking.Lock)


async def use_aio(client: aio.KeyValueClient) -> None:
    assert_type(await client.get("key"), kv.KeyValue | None)
    assert_type(await client.execute(kv.Range("key")), kv.RangeResult)

    lock = await client.lock("lock").acquire()
    assert_type(await lock.run(lambda lock: asyncio.sleep(0, lock.held)), bool)
