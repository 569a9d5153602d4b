"""What the scenarios with snapshots share."""

from __future__ import annotations

from typing import Any

from tests.kits.system import ClusterFailed

from ._clients import content
from ._harness import LONG_TIMEOUTS, Harness, run_concurrently

__all__ = ["fill", "key_of", "settings", "take_snapshot"]

_BATCH = 100
"""Keys in one command of :func:`fill`."""


def settings() -> dict[str, Any]:
    """Return settings under which a node that was away for a while needs a snapshot."""
    return {
        **LONG_TIMEOUTS,
        "snapshot_policy": "never",
        "max_in_snapshot_log_to_keep": 0,  # with any other value, the log goes back to the older snapshot
        # With this interval, a stall of more than 50 ms makes the probe late by more than 45 ms.
        "_loop_probe_interval_ms": 5,
    }


async def fill(harness: Harness, numbers: range) -> None:
    """Put keys with these numbers, many in a command."""
    leader = await harness.leader()
    starts = iter(range(numbers.start, numbers.stop, _BATCH))

    async def work() -> None:
        for first in starts:
            batch = range(first, min(first + _BATCH, numbers.stop))
            values = {key_of(number): content(str(number), 1) for number in batch}
            response = await harness.http.send(leader, harness.keys.put_all(values), timeout=30)
            if response.code != 200:
                raise ClusterFailed(f"filling: {response.code} {response.body!r}")

    await run_concurrently([work() for _ in range(4)])


async def take_snapshot(harness: Harness, node_id: int) -> int:
    """Make a node take a snapshot, and return the snapshot's index."""
    response = await harness.http.post(node_id, "/v1/snapshot", {}, timeout=300)
    if response.code != 200:
        raise ClusterFailed(f"node {node_id} took no snapshot: {response.code} {response.body!r}")
    return int(response.value["snapshot"]["index"])


def key_of(number: int) -> str:
    """Return the key that :func:`fill` makes of a number."""
    return f"key-{number:08d}"
