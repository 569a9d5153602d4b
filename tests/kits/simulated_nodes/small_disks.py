"""Clusters on small disks, for the tests of disk space."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import DiskCluster, parts
from zlayer_consensus.errors import DomainError, OutOfSpace, TransferInProgress
from zlayer_consensus.node import ConsensusNode

FREE_BYTES = 1_000_000


def apply(state: dict[str, Any], command: Any) -> Any:
    """``["set", key, value]``, ``["delete", key]``, and ``["pop", key]``, which returns the value."""
    match command:
        case ["set", key, value]:
            state[key] = value
            return len(state)
        case ["delete", key]:
            return state.pop(key, None) is not None
        case ["pop", key]:
            return state.pop(key)
    raise DomainError("unknown", f"{command!r}")


class SmallDiskCluster(DiskCluster):
    """Nodes on small disks.

    :param reserve: whether they reserve space for snapshots.
    """

    def __init__(self, test: SynchronousTestCase, *, reserve: bool = True, **settings: Any) -> None:
        super().__init__(test, application=lambda: ({}, apply), store_settings={"reserve": reserve}, **settings)
        self.log_settings["reactor"] = None

    def put(self, number: int, size: int = 1000) -> Any:
        return ["set", f"k{number}", "v" * size]

    def delete(self, number: int) -> Any:
        return ["delete", f"k{number}"]

    def put_all(self, node: ConsensusNode, *numbers: int) -> None:
        """Set the keys numbered by ``range(*numbers)``."""
        for number in range(*numbers):
            self.result(node.propose(self.put(number)))

    def limit(self, *node_ids: int, free: int = FREE_BYTES) -> None:
        """Limit the disks so that each has ``free`` bytes left, without the log that is kept only for a replay."""
        for node_id in node_ids:
            if (node := self.nodes.get(node_id)) and (newest := node._runtime.store.newest()):
                parts(node).driver.purge(
                    newest.point.last.index - node._runtime.node.config.max_in_snapshot_log_to_keep
                )
            self.disks[node_id].capacity = self.disks[node_id].used() + free

    def fill(self) -> int:
        """Set keys until writes are persistently refused, and return how many were set."""
        number = refused = 0
        while refused < 5:
            found = self.outcome(self.leader().propose(self.put(number)))
            error = getattr(found, "value", None)
            if error is None:
                number, refused = number + 1, 0
                continue
            assert isinstance(error, OutOfSpace | TransferInProgress), error
            self.run(5.0, 0.05)
            refused += 1
        return number


KEYS = 200
SETTINGS: dict[str, Any] = {
    "snapshot_logs_since_last": 10_000,
    "max_in_snapshot_log_to_keep": 5,
    "low_space_bytes": 100_000,
}


class NoFreeSpaceTestCase(SynchronousTestCase):
    """Clusters in which no disk has a free byte."""

    def filled(
        self, kind: type[SmallDiskCluster], size: int, *, snapshot: bool = True, **settings: Any
    ) -> SmallDiskCluster:
        """Return a cluster with some keys, on disks without any free space.

        :param snapshot: whether each node takes a snapshot first.
        """
        cluster = kind(self, **SETTINGS | settings)
        cluster.bootstrap(1, 2, 3)
        cluster.run(1.0)
        for number in range(KEYS):
            cluster.result(cluster.leader().propose(cluster.put(number, size)))
        cluster.settle()
        for node in cluster.nodes.values() if snapshot else ():
            cluster.result(node.snapshot())
        cluster.run(3.0)
        cluster.limit(1, 2, 3, free=0)
        return cluster

    def delete_all(self, cluster: SmallDiskCluster, then: Callable[[], object] = lambda: None) -> None:
        """Delete every key as fast as possible, and check that no deletion is refused for lack of space.

        :param then: called after each deletion.
        """
        for number in range(KEYS):
            delete = cluster.delete(number * 7 % KEYS)
            while True:
                found = cluster.outcome(cluster.leader().propose(delete, frees_space=True, timeout=60.0), 60.0)
                error = getattr(found, "value", None)
                if error is None:
                    break
                assert isinstance(error, TransferInProgress), error
                cluster.run(0.5)
            then()
        self.assertEqual([False] * 3, [node.metrics().stopped for node in cluster.nodes.values()])

    def take_free_space(self, cluster: SmallDiskCluster) -> None:
        """Let another program use up all space that has become free."""
        for disk in cluster.disks.values():
            disk.capacity = min(disk.capacity or 0, disk.used())
