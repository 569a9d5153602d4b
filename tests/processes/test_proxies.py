"""The configurations of docs/operate/networks.rst, in real HAProxy and nginx, in front of real nodes with TLS."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from typing import Any

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet.task import deferLater
from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.applications.keys import KEYS, NAME, Get, Put
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.real_nodes.proxied import ProxiedTestCase
from zlayer_consensus.client import ApplicationClient, ClusterClient
from zlayer_consensus.storage import BackupFile

reactor: Any = _reactor


@dataclass
class Counter:
    value: int = 0


@dataclass(frozen=True)
class Add(zc.Command[None]):
    pass


@dataclass(frozen=True)
class Plus(zc.Query[int]):
    number: int


def apply(counter: Counter, _command: Add) -> None:
    counter.value += 1


def query(counter: Counter, plus: Plus) -> int:
    return counter.value + plus.number


TYPES = zc.declare_raft_types(Add, client_commands=Add, client_queries=Plus)
COUNTER: zc.Application = function_application(Counter(), apply, TYPES, query=query)


@implementer(zc.IStateMachine)
class SlowSnapshots:
    """Its snapshot takes longer than the proxies of one test wait for a silent node."""

    def apply(self, command: Any, context: zc.ApplyContext) -> None:
        pass

    def snapshot(self, version: int) -> Iterator[Any]:
        for _ in range(12):
            yield deferLater(reactor, 0.5)
            yield bytes(100_000)

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        _ = [each async for each in chunks]


slow_snapshots = zc.Application(SlowSnapshots)


@pytest.mark.slow
class ProxyTests(ProxiedTestCase):
    async def test_live_queries_get_their_results_through_proxies(self) -> None:
        self.start_nodes(f"{__name__}:COUNTER")
        for client in self.clients(partial(ApplicationClient, reactor, COUNTER)).values():
            first = await client.query(Plus(0))
            watches = [client.watch(Plus(number), timeout=WAIT_TIMEOUT) for number in range(3)]
            for value in range(first, first + 3):
                self.assertEqual([await anext(each) for each in watches], [value, value + 1, value + 2])
                await client.propose(Add())

    async def test_backup_whose_snapshot_outlasts_the_timeout_of_a_proxy_arrives_whole(self) -> None:
        self.start_nodes(f"{__name__}:slow_snapshots")
        self.read_timeout = "4s"
        clients = list(self.clients(partial(ClusterClient, reactor)).values())
        await clients[0].wait_for_leader()
        for client in clients:
            await client.check_writes()  # so that the backup needs a new snapshot
            chunks: list[bytes] = []
            await client.backup(chunks.append)
            BackupFile(BytesIO(b"".join(chunks))).verify()

    async def test_large_calls_and_backups_succeed_through_proxies_and_writes_survive_leader_failure(self) -> None:
        self.start_nodes(NAME)
        clients = self.clients(partial(ApplicationClient, reactor, KEYS))
        large = os.urandom(1_000_000)
        for name, client in clients.items():
            for key in (b"%b/%d" % (name, number) for number in range(4)):
                await client.propose(Put(key, large))
                self.assertTrue((await client.query(Get(key))).value == large)
            chunks: list[bytes] = []
            await client.backup(chunks.append)
            self.assertGreater(sum(map(len, chunks)), 4 * len(large))
        while (leader := (await clients[b"nginx"].status()).leader_id) is None:
            await deferLater(reactor, 0.1)
        for version in range(1, 11):
            if version == 5:
                self.cluster.kill(leader)
            for name, client in clients.items():
                self.assertEqual(await client.propose(Put(name, b"")), version)
