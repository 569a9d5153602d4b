"""The same state machine in this toolkit and in its peers: writes per second, and the pause when the leader fails."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from ._hashicorp import missing_hashicorp
from ._measure import OURS, Row, measure_in_rounds
from ._programs import Programs
from ._propose import measure_outstanding, missing_pysyncobj

__all__ = ["IN_PLAIN_SITE", "LIBRARY_CALLERS", "OVER_STREAMS", "SETUPS", "measure_libraries"]

LIBRARY_CALLERS: Final = (1, 4, 16, 64, 1000)
IN_PLAIN_SITE: Final = f"{OURS}, HttpNetwork in a plain Site"
OVER_STREAMS: Final = f"{OURS}, StreamNetwork and raft_site"
_PEERS: Final = ("_pysyncobj", "_hashicorp")
_SETTLE_SECONDS: Final = 4
"""PySyncObj drops a connection that was silent for 3.5 s, so only an election soon after another one finds it open."""


class Setup(NamedTuple):
    """The program that embeds a library, the name of its settings, and whether it syncs a write to the disk.

    :param forwards: whether a follower passes a write on to the leader.
    """

    module: str
    settings: str
    syncs: bool
    forwards: bool = True


SETUPS: Final = {
    IN_PLAIN_SITE: Setup("_from_parts", "http", syncs=True),
    OVER_STREAMS: Setup("_from_parts", "stream", syncs=True),
    f"{OURS}, the daemon with TLS": Setup("_daemon", "single", syncs=True),
    "PySyncObj, with its defaults": Setup("_pysyncobj", "defaults", syncs=False),
    "PySyncObj, appendEntriesUseBatch=False": Setup("_pysyncobj", "unbatched", syncs=False),
    "PySyncObj, with its periods at 2 ms": Setup("_pysyncobj", "short-periods", syncs=False),
    "PySyncObj, at 2 ms, with a sync added": Setup("_pysyncobj", "synced", syncs=True),
    "PySyncObj, unbatched, with a sync added": Setup("_pysyncobj", "unbatched-synced", syncs=True),
    f"{OURS}, streams, packed by a Batcher": Setup("_from_parts", "packed", syncs=True),
    f"{OURS}, the daemon with TLS, packed": Setup("_daemon", "packed", syncs=True),
    "PySyncObj, at 2 ms, packed in the same way": Setup("_pysyncobj", "packed", syncs=False),
    "PySyncObj, at 2 ms, packed, with a sync added": Setup("_pysyncobj", "packed-synced", syncs=True),
    "PySyncObj, unbatched, packed, with a sync": Setup("_pysyncobj", "unbatched-packed-synced", syncs=True),
    f"{OURS}, packed, values that compress": Setup("_from_parts", "packed:compressible", syncs=True),
    "PySyncObj, packed, values that compress": Setup("_pysyncobj", "packed:compressible", syncs=False),
    "PySyncObj, packed, values that compress, a sync": Setup("_pysyncobj", "packed-synced:compressible", syncs=True),
    "PySyncObj, the same, packed, unbatched": Setup("_pysyncobj", "unbatched-packed-synced:compressible", syncs=True),
    "hashicorp/raft (Go), with its defaults": Setup("_hashicorp", "defaults", syncs=True, forwards=False),
    "hashicorp/raft (Go), MaxAppendEntries=1024": Setup("_hashicorp", "large-batches", syncs=True, forwards=False),
}


def measure_libraries(directory: str, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row with the medians for each setup."""
    missing = {"_pysyncobj": missing_pysyncobj(), "_hashicorp": missing_hashicorp()}
    setups = {name: setup for name, setup in SETUPS.items() if not missing.get(setup.module)}

    measure = partial(_measure_or_repeat, os.path.join(directory, "cluster"), seconds)
    for row in measure_in_rounds(setups, rounds, measure):
        yield row | {"syncs": "yes" if setups[row["cluster"]].syncs else "no"}


def _measure_or_repeat(directory: str, seconds: float, setup: Setup) -> dict[str, float]:
    """Give a peer's cluster that hangs a second attempt, and say so. If one of ours hangs, the benchmark ends."""
    try:
        return _measure_round(directory, seconds, setup)
    except TimeoutError as error:
        error.add_note(f"in a round of {setup}")
        if setup.module not in _PEERS:
            raise

    print(f"The cluster of {setup} has hung, so its round is repeated.", file=sys.stderr)
    shutil.rmtree(directory)
    return _measure_round(directory, seconds, setup)


def _measure_round(directory: str, seconds: float, setup: Setup) -> dict[str, float]:
    """Start a cluster, measure it, suspend its leader, and kill the next one.

    Only one cluster runs at a time, because an idle one that polls every 2 ms would slow the others down.
    """
    figures: dict[str, float] = {"failed": 0}
    with Programs(directory, setup.module, setup.settings) as cluster:
        for count in LIBRARY_CALLERS:
            found = measure_outstanding(cluster, count, seconds, may_fail=True)
            figures[f"per_second_{count}"] = found["per_second"]
            figures["failed"] += found.get("failed", 0)

        silent, figures["silent_s"] = _fail_leader(cluster, setup, cluster.suspend)
        cluster.resume(silent)
        time.sleep(_SETTLE_SECONDS)
        _, figures["failover_s"] = _fail_leader(cluster, setup, cluster.kill)

    shutil.rmtree(directory)
    return figures


def _fail_leader(cluster: Programs, setup: Setup, fail: Callable[[int], None]) -> tuple[int, float]:
    """Let the leader fail; return it, and the seconds until a write at another node is acknowledged."""
    leader = cluster.leader()
    # A write at each node makes sure that none is still working off the earlier load.
    for node in range(cluster.nodes) if setup.forwards else [leader]:
        cluster.propose(node, 1, 0)

    leader = cluster.leader()
    failed = time.monotonic()
    fail(leader)
    survivor = (leader + 1) % cluster.nodes if setup.forwards else cluster.leader()
    cluster.propose(survivor, 1, 0)
    return leader, time.monotonic() - failed
