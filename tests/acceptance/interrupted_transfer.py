"""
A snapshot transfer is interrupted three times. If the receiver is suspended for a while, the transfer continues. If the
receiver or the sender is killed, it starts over.

``python -m tests.acceptance.interrupted_transfer --keys 200000``
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections.abc import Coroutine
from typing import Any

from tests.kits.system import ClusterFailed

from ._harness import WAIT_TIMEOUT, Harness, run_scenario
from ._monitor import Violation
from ._snapshots import fill, settings, take_snapshot

__all__ = ["RAFT", "InterruptedTransfer", "main"]

RAFT = {**settings(), "_snapshot_chunk_bytes": 16 << 10}
_EARLIEST, _LATEST = 0.3, 0.7
"""The range of the fraction of a snapshot that has arrived when its transfer is interrupted."""
_INSTALLED = "installed the leader's snapshot"
_SENT = re.compile(r"sending node (\d+) the snapshot at \S+: ([\d,]+) bytes, of which it has ([\d,]+)")


class InterruptedTransfer:
    """Interrupts snapshot transfers by suspending the receiver, killing it, and killing the sender.

    :param keys: the initial number of keys, which doubles during the scenario. More keys make each transfer take
        longer.
    :param stopped: seconds for which the receiver is suspended; longer than the timeouts of RPCs.
    """

    def __init__(self, harness: Harness, keys: int, stopped: float = 8.0) -> None:
        self._harness = harness
        self._keys = keys
        self._stopped = stopped
        self._put = 0

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start()
        await self._fill(self._keys)
        leader = await harness.leader()
        await self._receiver_stopped(leader)
        await self._receiver_killed(leader)
        await self._sender_killed(leader)
        await harness.wait_for_agreement()
        harness.check_logs()

    async def _receiver_stopped(self, leader: int) -> None:
        harness = self._harness
        down = await self._start_transfer(leader)
        harness.pause(down)
        received, transfers_before = self._received(down), len(self._transfers(leader, down))
        await harness.sleep(self._stopped)
        harness.unpause(down)
        await harness.wait_for_agreement()
        harness.report(f"node {down} was stopped when it had {received} bytes, and got the rest")
        if len(self._transfers(leader, down)) > transfers_before:
            raise Violation(f"the transfer started over: {self._transfers(leader, down)}")

    async def _receiver_killed(self, leader: int) -> None:
        harness = self._harness
        down = await self._start_transfer(leader)
        harness.kill([down])
        received, transfers_before = self._received(down), len(self._transfers(leader, down))
        harness.restart([down])
        await self._installed(down)
        sent = self._transfers(leader, down)[transfers_before:]
        harness.report(f"node {down} was killed when it had {received} bytes; it was sent {sent} after that")
        if not sent or sent[0][1]:
            raise Violation(f"the transfer to node {down} did not start over: {sent}")
        if self._received(down):
            raise Violation(f"node {down} has kept parts of the interrupted transfer")

    async def _sender_killed(self, leader: int) -> None:
        harness = self._harness
        down = await self._start_transfer(leader)
        harness.kill([leader])
        other = await harness.leader(besides=leader)
        await self._installed(down)
        sent = self._transfers(other, down)
        harness.report(f"node {leader} was killed while it sent to node {down}; node {other} sent {sent}")
        if not sent or sent[0][1]:
            raise Violation(f"node {other} did not start the transfer over: {sent}")
        harness.restart([leader])

    async def _fill(self, count: int) -> None:
        await fill(self._harness, range(self._put, self._put + count))
        self._put += count

    async def _start_transfer(self, leader: int) -> int:
        """Make a follower fall behind, and return its id once it has received part of the snapshot that it needs."""
        harness = self._harness
        await harness.wait_for_agreement()
        end = time.monotonic() + WAIT_TIMEOUT
        # The log is not purged while a follower that has just received a snapshot may still need it.
        while {each["state"] for each in (await harness.monitor.status(leader))["replication"].values()} != {
            "replicate"
        }:
            if time.monotonic() > end:
                raise ClusterFailed(f"node {leader} does not replicate to all")
            await harness.sleep(0.1)
        down = next(node_id for node_id in harness.running if node_id != leader)
        await harness.stop([down])
        await self._fill(self._keys // 3)
        for node_id in harness.running:  # so that any leader has to send a snapshot, and each has a different one
            await self._fill(1)
            await (
                harness.wait_for_agreement()
            )  # a lagging node would take an identical snapshot, and could resume the transfer
            await take_snapshot(harness, node_id)
        known, installed = len(self._transfers(leader, down)), self._log(down).count(_INSTALLED)
        harness.restart([down])
        end = time.monotonic() + WAIT_TIMEOUT
        while True:
            sent = self._transfers(leader, down)[known:]
            if sent and _EARLIEST <= self._received(down) / sent[0][0] <= _LATEST:
                return down
            if self._log(down).count(_INSTALLED) > installed:  # this process was stalled, and has missed the transfer
                return await self._start_transfer(leader)
            harness.check_running()
            if time.monotonic() > end:
                raise ClusterFailed(f"node {down} is not sent a snapshot: {sent}")
            await harness.sleep(0.002)

    async def _installed(self, node_id: int) -> None:
        await self._harness.cluster.wait_live([node_id], timeout=WAIT_TIMEOUT)
        await self._harness.wait_for_agreement()

    def _log(self, node_id: int) -> str:
        with open(self._harness.cluster.nodes[node_id].log_path, encoding="utf-8") as file:
            return file.read()

    def _transfers(self, sender: int, peer: int) -> list[tuple[int, int]]:
        """Return the size and starting offset of each transfer that a node has logged."""
        found = _SENT.findall(self._log(sender))
        return [(int(size.replace(",", "")), int(had.replace(",", ""))) for to, size, had in found if int(to) == peer]

    def _received(self, node_id: int) -> int:
        """Return how many bytes of the incoming snapshot are on a node's disk."""
        directory = os.path.join(self._harness.cluster.nodes[node_id].directory, "data", "snap")
        received = 0
        for path, _, names in os.walk(directory):
            if path.endswith(".tmp"):
                received += sum(_size(os.path.join(path, name)) for name in names)
        return received


def _size(path: str) -> int:
    """Return the size of a file that may be renamed or deleted at any time."""
    try:
        return os.path.getsize(path)
    except FileNotFoundError:
        return 0


def main() -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        return InterruptedTransfer(harness, options.keys).run()

    return run_scenario("interrupted-transfer", scenario, raft=RAFT, seed=options.seed, deadline=600)


if __name__ == "__main__":
    sys.exit(main())
