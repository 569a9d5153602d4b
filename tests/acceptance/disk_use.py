"""
Measures the disk that a large state needs, with its three snapshots and a limit of the log that grows with it.

The node runs in simulated time, with its default limits of bytes divided by 4096, so 64 KiB stand for 256 MiB. Clients
overwrite the state several times, and ask for a snapshot now and then, as a backup does. On a disk of five times the
state, no write may be refused. On one of eight times, the snapshots must not cost more per command as the state grows.

``python -m tests.acceptance.disk_use``
"""

from __future__ import annotations

import argparse
import sys
from typing import NamedTuple
from unittest.mock import patch

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, DiskCluster, parts, propose_all
from tests.kits.simulated_nodes.slow_states import slowly
from zlayer_consensus.node._state import _disk_space

_LIMIT = 64 << 10
_MARGIN = 4 * _LIMIT + (96 << 10)
"""The further gigabyte of the manual, and room for the sizes of files that are not scaled."""
_VALUE_BYTES = 8000
_OVERWRITES = 4
_LEAST = 5
_ENOUGH = 8
_MOST_COST = 3


class Use(NamedTuple):
    """What a run has shown. The sizes are multiples of the state's."""

    peak: float
    most_snapshots: int
    cost: float
    """The bytes of periodic snapshots for each byte of commands."""
    refused: int


def measure(size: int, disk: float) -> Use:
    """Overwrite a state of ``size`` bytes on a disk of ``disk`` times that size."""
    cluster = DiskCluster(
        SynchronousTestCase(),
        application=lambda: (ChunkedMachine(),),
        digest_interval=0,
        low_space_bytes=_LIMIT // 2,
        _large_snapshot_bytes=_LIMIT // 16,
        max_in_snapshot_log_to_keep=1,
    )
    cluster.log_settings |= {"reactor": None, "reserve_bytes": 16 << 10}
    node = cluster.bootstrap(1)
    keys = size // _VALUE_BYTES
    node.machine.state.update({str(key): bytes(_VALUE_BYTES) for key in range(keys)})
    cluster.result(node.propose(["set", "x", 1]))
    cluster.result(node.snapshot())
    files = cluster.disks[1]
    files.capacity = int(disk * size) + _MARGIN
    cluster.run(1.1)

    started: list[float] = []
    node.machine.snapshot = slowly(node.machine, cluster.clock, 0.02, started)
    peak = 0

    def note_peak(operation: str, _path: str) -> None:
        nonlocal peak
        if operation in ("rename", "remove"):  # the next snapshot is complete, and nothing is deleted yet
            peak = max(peak, files.used())

    files.before = note_peak
    most_snapshots = 0
    refused = 0
    requested = 0
    for key in range(0, _OVERWRITES * keys, 2):
        commands = [["set", str(each % keys), bytes(_VALUE_BYTES)] for each in (key, key + 1)]
        results = cluster.result(propose_all(node, commands, retry=False))
        refused += sum(isinstance(each, Exception) for each in results)
        if key // 2 % (3 * keys // 4) in (2, 4):
            before = len(started)
            cluster.outcome(node.snapshot())
            requested += len(started) - before
        most_snapshots = max(most_snapshots, len(parts(node).store.indexes))

    cluster.close()
    return Use(peak / size, most_snapshots, (len(started) - requested) / _OVERWRITES, refused)


def main() -> int:
    """Print a line for each size of the state and of the disk."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gibibytes", type=int, nargs="+", default=[1, 4, 12], help="the sizes of the state")
    parser.add_argument("--disks", type=float, nargs="+", default=[_LEAST, 7, _ENOUGH, 30], help="as multiples of that")
    options = parser.parse_args()

    has_failed = False
    with patch.object(_disk_space, "_DEFAULT_LOG_BYTES", _LIMIT):
        for gibibytes in options.gibibytes:
            for disk in options.disks:
                use = measure(4 * gibibytes * _LIMIT, disk)
                print(
                    f"state of {gibibytes} GiB, disk of {disk:g} times that: uses up to {use.peak:.1f} times, keeps up "
                    f"to {use.most_snapshots} snapshots, writes {use.cost:.1f} bytes of them per byte of commands, "
                    f"refuses {use.refused} writes",
                    flush=True,
                )
                has_failed |= disk >= _LEAST and use.refused > 0
                has_failed |= disk >= _ENOUGH and use.cost > _MOST_COST

    print("FAILED" if has_failed else "passed")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
