"""A state machine learns from the log that its cluster was restored."""

from __future__ import annotations

from asyncio import sleep
from typing import Any

from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.disasters import back_up, restore, restore_survivors
from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, DiskCluster, log_lines
from zlayer_consensus import ApplyContext, ConsensusNode, FunctionStateMachine, MemStateMachine, SnapshotRestored
from zlayer_consensus.errors import ApplyFailed
from zlayer_consensus.storage import INewCluster


@implementer(INewCluster)
class Notified(ChunkedMachine):
    """Keeps the time of each new cluster in its state."""

    def on_new_cluster(self, context: ApplyContext) -> None:
        self.state["starts"] = [*self.state.get("starts", []), context.time_ms]


class NewClusterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.machine: type[ChunkedMachine] = Notified
        self.cluster = DiskCluster(self, application=lambda: (self.machine(),))

    def start_cluster(self, *ids: int) -> ConsensusNode:
        leader = self.cluster.bootstrap(*ids)
        self.cluster.result(leader.propose(["set", "a", 1]))
        self.cluster.settle()
        return leader

    def state(self, node: ConsensusNode, stale: bool = False) -> Any:
        return self.cluster.result(node.read_state(lambda machine: dict(machine.state), stale=stale))

    def test_on_new_cluster_is_called_once_on_each_node_after_restore(self) -> None:
        """The notification precedes the first stale read, needs no leader, and is not repeated after a restart."""
        restore(self.cluster, back_up(self.cluster, self.start_cluster(1, 2, 3)), 1, 2, 3, time_ms=77)
        expected = {"a": 1, "starts": [77]}
        for node_id in (1, 2, 3):
            self.assertEqual(self.state(self.cluster.make(node_id), stale=True), expected)
        self.cluster.result(self.cluster.nodes[1].snapshot())
        self.cluster.power_failure(1, 2, 3)
        for node in [self.cluster.make(node_id) for node_id in (1, 2, 3)]:
            self.assertEqual(self.state(node), expected)

    def test_on_new_cluster_is_called_after_each_restore_from_survivors(self) -> None:
        self.start_cluster(1, 2, 3, 4, 5)
        restore_survivors(self.cluster, 1, 2, time_ms=77)
        for node in [self.cluster.make(node_id) for node_id in (1, 2)]:
            self.assertEqual(self.state(node), {"a": 1, "starts": [77]})
        restore_survivors(self.cluster, 2, time_ms=55)
        self.assertEqual(self.state(self.cluster.make(2)), {"a": 1, "starts": [77, 55]})

    def test_member_of_the_old_cluster_logs_that_a_restored_node_belongs_to_another_cluster(self) -> None:
        self.start_cluster(1, 2, 3)
        restore_survivors(self.cluster, 2, time_ms=77)
        restored = self.cluster.make(2)

        lines = log_lines(self)
        self.cluster.make(1)
        self.cluster.run(5)
        [line] = [each for each in lines if each.startswith("error Node 2")]
        self.assertIn(f"is not ours ({restored.cluster_id.hex()})", line)

    def test_subscribers_get_snapshot_restored_after_cluster_is_restored(self) -> None:
        """``on_new_cluster`` may change the state without a command, so subscribers have to read it again."""
        index = self.start_cluster(1, 2, 3).metrics().last.index
        restore_survivors(self.cluster, 1, time_ms=77)
        changes: list[Any] = []
        start = ConsensusNode.start

        def subscribe_and_start(node: ConsensusNode) -> Any:
            node.on_state_change(changes.append)
            return start(node)

        self.patch(ConsensusNode, "start", subscribe_and_start)
        self.cluster.make(1)
        self.cluster.settle()
        self.assertEqual(changes[-1], SnapshotRestored(index + 1))

    def test_ordinary_no_op_entry_does_not_call_on_new_cluster(self) -> None:
        leader = self.start_cluster(1, 2, 3)
        self.cluster.result(leader.check_writes())
        self.assertEqual(self.state(leader), {"a": 1})

    def test_exception_in_on_new_cluster_stops_node(self) -> None:
        @implementer(INewCluster)
        class Broken(ChunkedMachine):
            def on_new_cluster(self, context: ApplyContext) -> None:
                raise KeyError("a bug")

        restore(self.cluster, back_up(self.cluster, self.start_cluster(1)), 1, time_ms=77)
        self.machine = Broken
        error = self.cluster.result(self.cluster.make(1).when_stopped())
        self.assertIsInstance(error, ApplyFailed)
        self.assertIn("the start of a new cluster", str(error))
        self.flushLoggedErrors(KeyError, ApplyFailed)

    def test_on_new_cluster_that_returns_a_coroutine_stops_node(self) -> None:
        @implementer(INewCluster)
        class Broken(ChunkedMachine):
            def on_new_cluster(self, context: ApplyContext) -> Any:
                return sleep(0)

        restore(self.cluster, back_up(self.cluster, self.start_cluster(1)), 1, time_ms=77)
        self.machine = Broken
        error = self.cluster.result(self.cluster.make(1).when_stopped())
        self.assertIn("on_new_cluster has returned a coroutine", str(error))
        self.flushLoggedErrors(TypeError, ApplyFailed)

    def test_on_new_cluster_with_wrong_signature_is_refused_when_state_machine_is_created(self) -> None:
        @implementer(INewCluster)
        class Wrong(ChunkedMachine):
            def on_new_cluster(self) -> None:  # type: ignore[override]  # the mistake
                pass

        self.assertIn("on_new_cluster(context)", str(self.assertRaises(TypeError, MemStateMachine, Wrong())))


class FunctionMachineTests(SynchronousTestCase):
    def test_restored_cluster_does_not_issue_a_number_again(self) -> None:
        def issue(state: dict[str, int], _command: None) -> int:
            state["number"] += 1
            return state["number"]

        def skip(state: dict[str, int], context: ApplyContext) -> None:
            state["number"] = max(state["number"], context.time_ms)

        machine = FunctionStateMachine({"number": 0}, issue, on_new_cluster=skip)
        cluster = DiskCluster(self, application=lambda: (machine.fresh(),))
        leader = cluster.bootstrap(1, 2, 3)
        self.assertEqual(cluster.result(leader.propose(None)), 1)
        backup = back_up(cluster, leader)
        self.assertEqual(cluster.result(leader.propose(None)), 2)

        restore(cluster, backup, 1, 2, 3, time_ms=77)
        nodes = [cluster.make(node_id) for node_id in (1, 2, 3)]
        self.assertEqual([cluster.result(node.propose(None)) for node in nodes], [78, 79, 80])

    def test_function_with_wrong_parameters_is_refused(self) -> None:
        arguments: Any = {"on_new_cluster": lambda state: None}
        error = self.assertRaises(TypeError, FunctionStateMachine, {}, lambda state, command: None, **arguments)
        self.assertIn("on_new_cluster must be a function of (state, context)", str(error))
