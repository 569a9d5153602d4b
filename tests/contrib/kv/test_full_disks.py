"""The store on disks that are full (S-10, S-11)."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.small_disks import NoFreeSpaceTestCase, SmallDiskCluster
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import (
    Compare,
    Comparison,
    Delete,
    KeyValueMachine,
    KeyValueService,
    Put,
    Target,
    Txn,
    encode,
)
from zlayer_consensus.contrib.kv._commands import PUT
from zlayer_consensus.contrib.kv._model import MAX_KEY_BYTES
from zlayer_consensus.errors import OutOfSpace, TransferInProgress
from zlayer_consensus.storage import FileStateMachine, InlineExecutor


class SmallDiskStoreCluster(SmallDiskCluster):
    """Nodes that run the key-value store."""

    def state_machine(self, node_id: int) -> FileStateMachine:
        machine = KeyValueMachine(history_changes=0, history_bytes=0)  # so that a deletion frees its value at once
        return FileStateMachine("/data", machine, executor=InlineExecutor(), file_system=self.disks[node_id])

    def put(self, number: int, size: int = 1000) -> Any:
        return encode(Put(b"k%d" % number, b"v" * size))

    def delete(self, number: int) -> Any:
        return encode(Delete(b"k%d" % number))


@pytest.mark.slow
class FullDiskTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = cluster = SmallDiskStoreCluster(
            self, snapshot_logs_since_last=50, max_in_snapshot_log_to_keep=5, low_space_bytes=100_000
        )
        cluster.bootstrap(1, 2, 3)
        cluster.run(1.0)

    def test_deleting_keys_makes_full_cluster_writable_again(self) -> None:
        cluster = self.cluster
        cluster.limit(1, 2, 3)
        count = cluster.fill()
        self.assertGreater(count, 300)
        left = count
        for number in [each for each in range(count) if each % 5]:
            self.assertEqual(1, self.delete(b"k%d" % number))
            left -= 1
        cluster.until(lambda: not any(node.metrics().full for node in cluster.nodes.values()), 600.0)
        cluster.run(1.0)  # until the leader has heard from its followers
        self.assertEqual(PUT, cluster.result(cluster.leader().propose(cluster.put(count)))[0])
        cluster.settle()
        self.assertEqual(
            {(left + 1, count + count - left + 2)},
            {(len(n.machine), n.machine.revision) for n in cluster.nodes.values()},
        )
        self.assertEqual(1, len({node.machine.digest() for node in cluster.nodes.values()}))

    def delete(self, key: bytes) -> int:
        cluster = self.cluster
        while True:
            found: Any = cluster.outcome(cluster.leader().propose(encode(Delete(key)), frees_space=True))
            error = getattr(found, "value", None)
            if error is None:
                _, _, deleted, *_ = found
                return int(deleted)
            assert isinstance(error, TransferInProgress), error
            cluster.run(1.0)


class NoFreeSpaceTests(NoFreeSpaceTestCase):
    @pytest.mark.slow
    def test_deletions_succeed_although_other_programs_take_all_freed_space(self) -> None:
        for snapshot in (True, False):
            cluster = self.filled(SmallDiskStoreCluster, 1000, snapshot=snapshot)
            self.delete_all(cluster, partial(self.take_free_space, cluster))

    @pytest.mark.slow
    def test_full_cluster_refuses_oversized_delete_transaction_but_accepts_largest_delete(self) -> None:
        """A transaction that only deletes can still be too large for the space reserved for the log."""
        cluster = self.filled(SmallDiskStoreCluster, 100)
        cluster.until(lambda: all(node.metrics().full for node in cluster.nodes.values()))
        cluster.run(2.0)
        service = KeyValueService(cluster.leader())
        large = Txn((Compare(b"k1", Target.VALUE, Comparison.LESS, bytes(1 << 20)),), (Delete(b"k1"),))
        cluster.error(service.execute(ANYBODY, large), OutOfSpace)
        cluster.result(service.execute(ANYBODY, Delete(b"a" * MAX_KEY_BYTES, b"b" * MAX_KEY_BYTES)))
