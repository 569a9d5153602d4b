"""Measures how long a checkpoint blocks a node, by the number of its sessions."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from twisted.internet.defer import gatherResults
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications import kept_journals
from tests.kits.applications.journals import Write
from tests.kits.simulated_nodes.node_cluster import parts
from tests.kits.simulated_nodes.real_files import RealFilesCluster

from ._measure import Row

__all__ = ["measure_checkpoints"]

_REPLIES: Final = 10
_AT_ONCE: Final = 1000


def measure_checkpoints(directory: str, rounds: int, counts: Sequence[int]) -> Iterator[Row]:
    """Yield a row for each number of sessions. The node runs in this process, on a manual clock."""
    for count in counts:
        root = Path(directory, str(count))
        root.mkdir()
        settings = {"snapshot_policy": "never", "_session_window": _REPLIES, "max_sessions": count + 1}
        cluster = RealFilesCluster(SynchronousTestCase(), root, kept_journals.application, **settings)
        node = _Node(cluster, count)
        for _ in range(_REPLIES):
            node.checkpoint_after_commands(count)

        one = median(node.checkpoint_after_commands(1) for _ in range(rounds))
        every = median(node.checkpoint_after_commands(count) for _ in range(rounds))
        yield {"sessions": count, "record_kb": node.record_bytes / 1e3, "one_ms": 1e3 * one, "all_ms": 1e3 * every}
        cluster.close()


class _Node:
    """A node with sessions, which takes checkpoints only when it is asked to."""

    def __init__(self, cluster: RealFilesCluster, sessions: int) -> None:
        self._cluster = cluster
        self._node = cluster.bootstrap(1)
        checkpoints = parts(self._node).replica._checkpoints
        assert checkpoints is not None
        self._checkpoints = checkpoints
        checkpoints._timer.cancel()

        self._sequences: dict[int, int] = {}
        """The last sequence of each session."""
        for first in range(0, sessions, _AT_ONCE):
            calls = [self._node.register_session() for _ in range(min(_AT_ONCE, sessions - first))]
            self._sequences |= dict.fromkeys(cluster.result(gatherResults(calls)), 0)

    @property
    def record_bytes(self) -> int:
        return len(self._node.machine.last_checkpoint())

    def checkpoint_after_commands(self, count: int) -> float:
        """Apply a command in each of so many sessions; return the seconds of the checkpoint after that."""
        sessions = list(self._sequences)[:count]
        for first in range(0, count, _AT_ONCE):
            calls = []
            for session in sessions[first : first + _AT_ONCE]:
                self._sequences[session] += 1
                calls.append(self._node.propose(Write("row"), session=session, sequence=self._sequences[session]))
            self._cluster.result(gatherResults(calls))

        started = time.perf_counter()
        self._checkpoints.take()
        return time.perf_counter() - started
