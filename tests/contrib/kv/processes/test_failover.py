"""Locks and watches through a failover of real processes."""

from __future__ import annotations

import pytest

from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from zlayer_consensus.contrib.kv import KeyValueClient, Lease, Put


async def until_renewed(cluster: LocalCluster, lease: Lease) -> None:
    """Wait for the next renewal of a lease, which must not be lost meanwhile."""
    before = lease.remaining
    while (remaining := lease.remaining) <= before:
        assert lease.alive
        before = remaining
        await cluster.sleep(0.05)


class FailoverTests(ProcessesTestCase):
    application = "kv"

    @pytest.mark.slow
    async def test_lock_and_watch_survive_a_killed_leader(self) -> None:
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        client, rival = cluster.connect(KeyValueClient), cluster.connect(KeyValueClient)
        async with client.watch(b"key") as watch:
            async with client.lock(b"lock", ttl=20) as lock:
                waiting = rival.lock(b"lock", ttl=20).acquire()
                await client.put(b"key", b"before")
                while (await client.range(b"lock/")).count < 2:
                    await cluster.sleep(0.05)
                cluster.kill(await cluster.leader(WAIT_TIMEOUT))
                await cluster.leader(WAIT_TIMEOUT)  # by now, no reply of the former leader is on its way
                await until_renewed(cluster, lock.lease)
                self.assertTrue((await client.txn([lock.guard], [Put(b"key", b"after")])).succeeded)
                self.assertNoResult(waiting)
            self.assertGreater((await waiting).token, lock.token)
            events = await watch.read()
            events += await watch.read()
        self.assertEqual([each.kv.value for each in events], [b"before", b"after"])
