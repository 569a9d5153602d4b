"""The store through real HAProxy and nginx."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet.task import deferLater

from tests.kits.real_nodes.proxied import ProxiedTestCase
from zlayer_consensus.contrib.kv import KeyValueClient

reactor: Any = _reactor


@pytest.mark.slow
class ProxyTests(ProxiedTestCase):
    async def test_writes_scans_and_backups_succeed_through_proxies_and_writes_survive_leader_failure(self) -> None:
        self.start_nodes("kv")
        clients = self.clients(partial(KeyValueClient, reactor))
        large = os.urandom(1_000_000)
        for name, client in clients.items():
            keys = [name + each for each in (b"//a", b"/./b", b"/c%2F?", b"/\xff")]
            for key in keys:
                await client.put(key, large)
            self.assertEqual(
                [(each.key, each.value == large) async for each in client.scan(name)],
                [(each, True) for each in sorted(keys)],
            )
            chunks: list[bytes] = []
            await client.backup(chunks.append)
            self.assertGreater(sum(map(len, chunks)), 4 * len(large))
        while (leader := (await clients[b"nginx"].status()).leader_id) is None:
            await deferLater(reactor, 0.1)
        for version in range(1, 11):
            if version == 5:
                self.cluster.kill(leader)
            for name, client in clients.items():
                self.assertEqual((await client.put(name, b"")).version, version)
