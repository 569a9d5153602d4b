"""Clusters on small disks, for the tests of disk space."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import DiskCluster, parts
from zlayer_consensus.errors import DomainError, OutOfSpace, TransferInProgress
from zlayer_consensus.kv import KeyValueMachine, Put, encode
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import FileStateMachine, InlineExecutor

FREE_BYTES = 1_000_000


def apply(state: dict[str, Any], command: Any) -> Any:
    """``["set", key, value]`` and ``["delete", key]``."""
    match command:
        case ["set", key, value]:
            state[key] = value
            return len(state)
        case ["delete", key]:
            return state.pop(key, None) is not None
    raise DomainError("unknown", f"{command!r}")


class SmallDiskCluster(DiskCluster):
    """Nodes on small disks.

    :param reserve: whether they reserve space for snapshots.
    """

    def __init__(self, test: SynchronousTestCase, *, reserve: bool = True, **settings: Any) -> None:
        super().__init__(test, application=lambda: ({}, apply), store_settings={"reserve": reserve}, **settings)
        self.log_settings["reactor"] = None

    def put(self, number: int) -> Any:
        return ["set", f"k{number}", "v" * 1000]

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


class SmallDiskStoreCluster(SmallDiskCluster):
    """Nodes that run the key-value store."""

    def state_machine(self, node_id: int) -> FileStateMachine:
        machine = KeyValueMachine(history_changes=0, history_bytes=0)  # so that a deletion frees its value at once
        return FileStateMachine("/data", machine, executor=InlineExecutor(), file_system=self.disks[node_id])

    def put(self, number: int) -> Any:
        return encode(Put(b"k%d" % number, b"v" * 1000))
