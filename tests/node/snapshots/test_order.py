"""A snapshot, the log and the state stay in step, although each of them takes time to change."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import DiskCluster, NodeTestCase, parts
from tests.node._helpers import Gate
from zlayer_consensus.errors import WrongApplication
from zlayer_consensus.node._state._recovery import recover
from zlayer_consensus.storage._offline.inspect_log import examine_log


class OwnSnapshotTests(NodeTestCase):
    def test_snapshot_is_published_only_when_the_log_is_durable_as_far_as_it_reaches(self) -> None:
        """The followers commit the entry. After a crash, the leader's log would end before its own snapshot."""
        self.cluster.settle()
        disk = Gate(self, self.cluster.logs[self.leader.node_id], "write")
        applied = self.cluster.result(self.leader.propose_with_index(["set", "key", 1], retry=False))
        self.assertLess(self.leader.metrics().durable, applied.index)

        taking = self.leader.snapshot()
        self.cluster.run(0.1)
        self.assertIsNone(self.leader._runtime.store.newest())
        disk.open()
        self.assertEqual(self.cluster.result(taking).index, applied.index)

    def test_snapshot_waits_while_the_state_is_ahead_of_the_applied_index(self) -> None:
        """Otherwise it would contain the effect of an entry that is applied again after a restart."""
        self.cluster.settle()
        processor = parts(self.leader).processor
        apply = processor.apply
        finished: Deferred[None] = Deferred()

        def apply_and_finish_later(*arguments: Any) -> Deferred[Any]:
            slow.restore()
            outcomes = apply(*arguments)
            return finished.addCallback(lambda _: outcomes)

        slow = self.patch(processor, "apply", apply_and_finish_later)
        adding = self.leader.propose_with_index(["add", "key", 1], retry=False)
        self.cluster.until(lambda: "key" in self.cluster.states()[self.leader.node_id - 1])
        taking = self.leader.snapshot()
        self.cluster.run(0.1)
        finished.callback(None)
        self.assertEqual(self.cluster.result(taking).index, self.cluster.result(adding).index)


class ReceivedSnapshotTests(SynchronousTestCase):
    """A follower is cut off, and needs the leader's snapshot once the network is healed."""

    def setUp(self) -> None:
        self.cluster = DiskCluster(self, max_in_snapshot_log_to_keep=0)
        leader = self.cluster.bootstrap(1, 2, 3)
        self.cluster.result(leader.propose(["set", "key", "old"]))
        self.cluster.settle()
        self.follower = self.cluster.followers()[0]
        self.cluster.isolate(self.follower)
        self.cluster.result(leader.propose(["set", "key", "new"]))
        self.cluster.run(2)  # the leader keeps no entries for a member that is silent
        self.point = self.cluster.result(leader.snapshot())

    def crash_before_the_reset(self) -> int:
        node_id = self.follower.node_id
        log_write = Gate(self, self.cluster.logs[node_id], "write")
        self.cluster.network.heal()
        self.cluster.until(lambda: self.follower._runtime.store.newest() is not None)
        self.cluster.power_failure(node_id)
        log_write.open()
        return node_id

    def test_node_resets_its_log_only_once_it_has_accepted_its_data(self) -> None:
        node_id = self.crash_before_the_reset()
        disk = self.cluster.disks[node_id]
        name = self.cluster.application_name
        self.cluster.application_name = "another"
        self.assertRaises(WrongApplication, self.cluster.make, node_id)
        self.flushLoggedErrors(WrongApplication)
        self.assertEqual(examine_log(disk, "/data")[1].index.purged.index, 0)

        self.cluster.application_name = name
        self.cluster.make(node_id)
        self.assertEqual(examine_log(disk, "/data")[1].index.purged.index, self.point.index)

    def test_start_resets_the_log_if_the_node_has_crashed_just_before_it_did(self) -> None:
        node_id = self.crash_before_the_reset()
        log, store = self.cluster.log_store(node_id), self.cluster.state_machine(node_id)
        start = self.cluster.result(Deferred.fromCoroutine(recover(node_id, log, store)))
        self.assertEqual((start.purged.index, start.last.index), (self.point.index, self.point.index))
