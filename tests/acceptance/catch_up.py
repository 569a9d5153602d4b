"""
A follower that was down and a new node both catch up by snapshot, because the entries they need are purged.

``python -m tests.acceptance.catch_up --entries 50000``
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Coroutine
from typing import Any

from tests.kits.system import ClusterFailed

from ._clients import Client, Register
from ._harness import STEADY_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._monitor import Violation

__all__ = ["CatchUp", "main", "settings"]


def settings(entries: int) -> dict[str, Any]:
    """Return settings under which a log of this length is purged several times, and snapshots use small chunks."""
    return {
        **STEADY_TIMEOUTS,
        "snapshot_logs_since_last": max(100, entries // 10),
        "max_in_snapshot_log_to_keep": 50,
        "_snapshot_chunk_bytes": 65536,
    }


class CatchUp:
    """Writes while a follower is down, then restarts it and adds a new node.

    :param entries: the minimum number of commands to write.
    :param writers: the number of concurrent writers.
    :param keys: the number of keys for each writer.
    """

    def __init__(self, harness: Harness, entries: int, writers: int = 48, keys: int = 100) -> None:
        self._harness = harness
        self._entries = entries
        self._clients = [Client(harness, timeout=30) for _ in range(writers)]
        self._keys = [[Register(f"{name}/{key}") for key in range(keys)] for name in range(writers)]
        self._left = 0

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start()
        await run_concurrently([client.open() for client in self._clients])
        await self._write(self._entries // 10)
        leader = await harness.leader()
        down = next(node_id for node_id in harness.running if node_id != leader)
        await harness.wait_for_agreement()
        missed = (await harness.monitor.status(down))["last"]["index"]
        harness.kill([down])
        started = time.monotonic()
        await self._write(self._entries - self._entries // 10)
        rate = (self._entries - self._entries // 10) / (time.monotonic() - started)
        purged = await self._purged(missed)
        harness.report(
            f"{self._entries} entries, {rate:.0f}/s while node {down} was down since index {missed}; "
            f"the leader's log begins after {purged}"
        )
        harness.restart([down])
        await self._caught_up(down, purged, "was down")
        new = harness.cluster.add_node().node_id
        await harness.cluster.wait_live([new], timeout=60)
        await self._join(new)
        await self._caught_up(new, purged, "is new")
        await self._read_everything()
        harness.check_logs()

    async def _write(self, number: int) -> None:
        self._left = number

        async def write(client: Client, registers: list[Register]) -> None:
            while self._left > 0:
                self._left -= 1
                await client.put(self._harness.random.choice(registers))

        await run_concurrently(map(write, self._clients, self._keys))

    async def _purged(self, missed: int) -> int:
        """Wait until the leader has purged the entry after ``missed``, and return the last purged index."""
        harness = self._harness
        end = time.monotonic() + 60
        while True:
            status = await harness.monitor.status(await harness.leader())
            if status["purged"] > missed:
                return int(status["purged"])
            if time.monotonic() > end:
                raise ClusterFailed(f"the leader's log still has index {missed + 1}: {status['purged']}")
            await harness.sleep(0.1)

    async def _join(self, node_id: int) -> None:
        node = self._harness.cluster.nodes[node_id]
        value = {"id": node_id, "peer_address": node.peer_address, "client_address": node.client_address}
        leader = await self._harness.leader()
        response = await self._harness.http.post(leader, "/v1/members", value, timeout=WAIT_TIMEOUT)
        if response.code != 200:
            raise ClusterFailed(f"node {node_id} was not added: {response.body!r}")

    async def _caught_up(self, node_id: int, purged: int, why: str) -> None:
        """Wait until a node has caught up while writes continue, and check that it did so by snapshot."""
        harness = self._harness
        started = time.monotonic()
        goal = 0
        states = set()
        status: dict[str, Any] = {}
        while True:
            leading = await harness.monitor.status(await harness.leader())
            goal = goal or leading["commit_index"]
            states |= {peer["state"] for key, peer in leading["replication"].items() if int(key) == node_id}
            await self._write(10)
            harness.check_running()
            try:
                status = await harness.monitor.status(node_id)
            except Exception as error:
                problem = str(error)
            else:
                problem = f"{status['last_applied']} applied"
                if status["last_applied"] >= goal:
                    break
            if time.monotonic() - started > 300:
                raise ClusterFailed(f"node {node_id} has not caught up with index {goal} within 300 s: {problem}")
        took = time.monotonic() - started
        if status["snapshot"] is None or status["snapshot"]["index"] < purged or status["purged"] < purged:
            raise Violation(f"node {node_id} has a log after {status['purged']}, although those entries were purged")
        index, digest = await harness.wait_for_agreement()
        harness.report(
            f"node {node_id}, which {why}, had everything after {took:.1f} s ({', '.join(sorted(states))}): "
            f"snapshot at {status['snapshot']['index']}; {digest} at index {index} on all"
        )

    async def _read_everything(self) -> None:
        registers = [register for keys in self._keys for register in keys]

        async def read(client: Client, at: int) -> None:
            for register in registers[at :: len(self._clients)]:
                for node_id in self._harness.running:
                    await client.read(register, node_id)

        await run_concurrently(read(client, at) for at, client in enumerate(self._clients))


def main() -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=50_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        return CatchUp(harness, options.entries).run()

    deadline = 600 + options.entries / 25
    return run_scenario("catch-up", scenario, raft=settings(options.entries), seed=options.seed, deadline=deadline)


if __name__ == "__main__":
    sys.exit(main())
