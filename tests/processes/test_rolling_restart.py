"""A rolling upgrade of a real cluster: every member is restarted under load, and no write fails."""

from __future__ import annotations

import shutil
import signal
import time
from collections import Counter

import pytest
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.error import ConnectError

from tests.kits.applications import keys
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase

_RETRYABLE = (421, 429, 503)
"""Statuses that guarantee that the request had no effect, so that any client may retry."""


class Writer:
    """A client without a session, which retries at the next node if its last attempt certainly had no effect."""

    def __init__(self, cluster: LocalCluster, number: int) -> None:
        self.path = f"/v1/keys/{number}"
        self.written = 0
        self.failures: Counter[str] = Counter()
        self.stopping = False
        self._cluster = cluster
        self._node_id = number % 3 + 1

    async def run(self) -> None:
        """Write until ``stopping`` is set."""
        while not self.stopping:
            try:
                code, _, body = await self._cluster.request(self._node_id, "PUT", self.path, body=b"value")
            except CancelledError:
                raise
            except ConnectError:
                pass
            except Exception as error:
                self.failures[repr(error)] += 1
            else:
                if code == 200:
                    self.written += 1
                    continue
                if code not in _RETRYABLE:
                    self.failures[f"{code} {body.decode()}"] += 1
            self._node_id = self._node_id % 3 + 1
            await self._cluster.sleep(0.02)


@pytest.mark.slow
class UpgradeTests(ProcessesTestCase):
    application = keys.NAME

    async def test_every_write_succeeds_exactly_once_during_rolling_restart(self) -> None:
        """
        No write fails while the members restart in turn. Each key's version equals its number of acknowledged writes,
        even on a member that has since lost its disk and been replaced.
        """
        cluster = self.new_cluster({"replace_lost": True})
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        writers = [Writer(cluster, number) for number in range(12)]
        running = [Deferred.fromCoroutine(writer.run()) for writer in writers]
        for node_id in cluster.nodes:
            await self.stop_node(cluster, node_id)
            cluster.restart(node_id)
            await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        for writer in writers:
            writer.stopping = True
        await gatherResults(running)
        failures = sum((writer.failures for writer in writers), Counter[str]())
        self.assertFalse(failures, failures)
        await self.replace(cluster)
        for writer in writers:
            code, headers, _ = await cluster.request(3, "GET", writer.path)
            self.assertEqual((code, headers["x-zlayer-version"]), (200, str(writer.written)))

    async def stop_node(self, cluster: LocalCluster, node_id: int) -> None:
        """Stop a node gracefully."""
        cluster.kill(node_id, signal.SIGTERM)
        while cluster.nodes[node_id].running:
            await cluster.sleep(0.02)

    async def replace(self, cluster: LocalCluster) -> None:
        """Let node 3 lose its disk. It comes back under a new id, with the same configuration."""
        await self.stop_node(cluster, 3)
        shutil.rmtree(f"{cluster.nodes[3].directory}/data")
        cluster.restart(3)
        await cluster.wait_ready([3], timeout=WAIT_TIMEOUT)
        deadline = time.monotonic() + WAIT_TIMEOUT
        while len((await cluster.status(3))["members"]) > 3:  # it is ready before its predecessor is removed
            self.assertLess(time.monotonic(), deadline)
            await cluster.sleep(0.05)
        for _ in range(2):
            status = await cluster.status(3)
            self.assertEqual((status["id"], status["name"]), (1003, "node-3"))
            self.assertEqual([each["id"] for each in status["members"]], [1, 2, 1003])
            await self.stop_node(cluster, 3)
            cluster.restart(3)
            await cluster.wait_ready(timeout=WAIT_TIMEOUT)
