"""Locks and watches through a failover of real processes."""

from __future__ import annotations

import pytest
from twisted.internet import reactor
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from zlayer_consensus.contrib.kv import KeyValueClient, Put


class FailoverTests(ProcessesTestCase):
    application = "kv"

    @pytest.mark.slow
    async def test_lock_and_watch_survive_a_killed_leader(self) -> None:
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client, rival = cluster.connect(KeyValueClient), cluster.connect(KeyValueClient)
        async with client.watch(b"key") as watch:
            async with client.lock(b"lock", ttl=6) as lock:
                waiting = rival.lock(b"lock", ttl=6).acquire()
                await client.put(b"key", b"before")
                await deferLater(IReactorTime(reactor), 1)
                cluster.kill(await cluster.leader(WAIT_TIMEOUT))
                await deferLater(IReactorTime(reactor), lock.lease.ttl)
                self.assertTrue((await client.txn([lock.guard], [Put(b"key", b"after")])).succeeded)
                self.assertNoResult(waiting)
            self.assertGreater((await waiting).token, lock.token)
            events = await watch.read()
            events += await watch.read()
        self.assertEqual([each.kv.value for each in events], [b"before", b"after"])
