"""The store's clients for an embedded node of ``blocking`` or ``aio``."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zlayer_consensus as zc
from tests.kits.applications.counter import COUNTER
from tests.kits.system import free_ports
from zlayer_consensus import blocking, errors
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import aio
from zlayer_consensus.contrib.kv import blocking as kv_blocking


@pytest.mark.slow
def test_local_clients_use_keys_watches_and_locks_of_the_store_without_a_listener(tmp_path: Path) -> None:
    async def main(node: blocking.Node) -> None:
        async with aio.LocalClient(node) as other, other.lock("report") as lock:
            assert (await other.txn([lock.guard], [kv.Put("key", "second")])).succeeded
            assert [each.value async for each in other.scan("key")] == [b"second"]

    members = [zc.InitialMember(1, f"127.0.0.1:{free_ports(1)[0]}")]
    with blocking.Node(1, members, tmp_path, kv.APPLICATION) as node, kv_blocking.LocalClient(node) as client:
        with client.watch("key") as watch:
            with client.lock("report") as lock:
                assert client.txn([lock.guard], [kv.Put("key", "first")]).succeeded
                assert client.leases() == [lock.lease.id]
            asyncio.run(main(node))
            assert [next(watch).kv.value for _ in range(2)] == [b"first", b"second"]
        with pytest.raises(errors.DomainError, match="lease"):
            client.put("key", "value", lease=7)
        node.shutdown()
        with pytest.raises(errors.ClientClosed):
            client.get("key")


def test_local_client_refuses_a_node_of_another_application(tmp_path: Path) -> None:
    members = [zc.InitialMember(1, f"127.0.0.1:{free_ports(1)[0]}")]
    with blocking.Node(1, members, tmp_path, COUNTER) as node, pytest.raises(TypeError, match="key-value store"):
        kv_blocking.LocalClient(node)
