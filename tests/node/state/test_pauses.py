"""While a state-and-function application is serialized, applying pauses and everything else continues."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, apply, log_lines, parts, propose_all
from tests.kits.simulated_nodes.slow_states import SlowMachine, run_by_turns
from zlayer_consensus.errors import SnapshotFailed
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.node._snapshots import _builder
from zlayer_consensus.status import LogPosition
from zlayer_consensus.storage import FunctionStateMachine, MemStateMachine


class PauseTests(SynchronousTestCase):
    def start_cluster(self, *ids: int, **settings: Any) -> ConsensusNode:
        self.lines = log_lines(self)
        self.cluster = NodeCluster(self, digest_interval=0, **settings)
        self.cluster.make_machine = lambda: MemStateMachine(SlowMachine(self.cluster.clock))
        self.leader = self.cluster.bootstrap(*ids)
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.cluster.settle()
        return self.leader

    def write(self, count: int, value: Any = 0) -> None:
        self.cluster.result(propose_all(self.leader, [["set", "b", value]] * count))

    def test_heartbeats_and_replication_continue_during_slow_snapshot(self) -> None:
        """The snapshot takes longer than an election timeout, and has the state from when it started."""
        leader = self.start_cluster(1, 2, 3)
        before = leader.metrics()
        leader.machine.seconds = 4.0
        snapshot = leader.snapshot()
        write = leader.propose(["set", "a", 2], retry=False)
        run_by_turns(self.cluster.clock, lambda: all(each.machine.state["a"] == 2 for each in self.cluster.followers()))
        self.assertEqual((leader.machine.busy, leader.machine.state["a"]), (1, 1))
        self.assertNoResult(write)
        run_by_turns(self.cluster.clock, lambda: not leader.machine.busy)
        self.cluster.result(snapshot)
        self.cluster.result(write)
        self.assertEqual((leader.is_leader, leader.metrics().term), (True, before.term))
        self.assertEqual(leader.metrics().snapshot, LogPosition(before.term, before.last_applied))
        saved = MemStateMachine({}, apply).machine
        reader = parts(leader).store.reader()
        chunks = list(iter(lambda: self.successResultOf(reader.next_chunk()), None))
        reader.close()
        assert isinstance(saved, FunctionStateMachine)
        saved.start_from(b"zstate" + b"".join(chunks).partition(b"zstate")[2])
        self.assertEqual(saved.state, {"a": 1})

    def test_later_entries_are_not_applied_while_snapshot_triggered_from_a_callback_runs(self) -> None:
        leader = self.start_cluster(1)
        leader.machine.seconds = 0.1
        snapshot = leader.propose(["set", "a", 2], retry=False).addCallback(lambda _: leader.snapshot())
        later = leader.propose(["set", "a", 3], retry=False)
        run_by_turns(self.cluster.clock, lambda: leader.machine.busy)
        self.assertEqual(leader.machine.state["a"], 2)
        self.cluster.result(later)
        self.cluster.result(snapshot)

    def test_commands_are_applied_while_snapshot_is_written_to_disk(self) -> None:
        leader = self.start_cluster(1)
        leader.machine.seconds = 0.1
        store = parts(leader).store
        make_writer = store.writer

        def writer(point: Any) -> Any:
            made = make_writer(point)
            self.patch(made, "write", lambda data: Deferred())
            return made

        self.patch(store, "writer", writer)
        snapshot = leader.snapshot()
        self.cluster.result(leader.propose(["set", "a", 2]))
        self.assertNoResult(snapshot)
        _ = snapshot.addErrback(lambda _: None)

    def test_applying_resumes_after_failed_snapshot(self) -> None:
        leader = self.start_cluster(1)
        leader.machine.seconds = 0.1
        leader.machine.cluster_shape = FunctionStateMachine({}, apply, state_type=dict[str, str]).state_shape
        snapshot = leader.snapshot()
        self.cluster.result(leader.propose(["set", "a", 2]))
        error = self.cluster.error(snapshot, SnapshotFailed)
        self.assertIn("state['a'] (int) is too new for the cluster's version; apply has to guard it", str(error))

    def test_shutdown_cancels_slow_snapshot(self) -> None:
        leader = self.start_cluster(1)
        leader.machine.seconds = 1000.0
        _ = leader.snapshot().addErrback(lambda _: None)
        started = self.cluster.clock.seconds()
        stopped = leader.shutdown()
        run_by_turns(self.cluster.clock, lambda: stopped.called)
        self.assertLess(self.cluster.clock.seconds() - started, 10)
        self.assertEqual(len(parts(leader).pauses._pauses), 1)  # that of the shutdown

    def test_snapshot_from_leader_cancels_slow_local_snapshot(self) -> None:
        leader = self.start_cluster(1, 2, 3, max_in_snapshot_log_to_keep=0)
        node = self.cluster.followers()[0]
        self.cluster.isolate(node)
        self.write(10, "new")
        self.cluster.run(5.0)
        self.cluster.result(leader.snapshot())
        self.cluster.result(leader.trigger("purge"))
        node.machine.seconds = 1000.0
        snapshot = node.snapshot()
        self.cluster.network.heal()
        run_by_turns(self.cluster.clock, lambda: node.machine.state.get("b") == "new")
        _ = leader.propose(["set", "b", "newer"], retry=False)
        run_by_turns(self.cluster.clock, lambda: node.machine.state["b"] == "newer")
        self.assertLess(self.cluster.clock.seconds(), 100)
        self.cluster.result(snapshot)

    def test_expensive_snapshots_are_taken_less_often(self) -> None:
        self.patch(_builder, "_DEFAULT_ENTRIES", 10)
        leader = self.start_cluster(1)
        leader.machine.seconds = 0.5
        end = self.cluster.clock.seconds() + 35
        while self.cluster.clock.seconds() < end:
            self.write(10)
            self.cluster.run(0.5, step=0.1)
        self.assertEqual(len(leader.machine.snapshots), 4)

    def test_expensive_snapshots_are_still_taken_at_the_log_byte_limit(self) -> None:
        leader = self.start_cluster(1, snapshot_bytes_since_last=1 << 20)
        leader.machine.seconds = 0.5
        for _ in range(3):
            self.write(5, bytes(250_000))
            self.cluster.run(0.1)
        self.assertEqual(len(leader.machine.snapshots), 3)

    def test_snapshot_pause_is_logged_again_when_its_duration_has_doubled(self) -> None:
        leader = self.start_cluster(1)
        for leader.machine.seconds in (0.8, 1.2, 1.6, 2.6):
            self.write(1)
            self.cluster.result(leader.snapshot())
        first, second = (line for line in self.lines if "use a Replicated class" in line)
        self.assertIn("node 1 applied no commands for 1.2 s, while it encoded the state for a snapshot", first)
        self.assertIn("2.6 s", second)
