"""Whole nodes on simulated disks that lose power, are damaged, full or replaced by old copies."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import (
    ChunkedMachine,
    DiskCluster,
    NodeCluster,
    apply,
    envelope_from,
    propose_all,
)
from tests.kits.storage.kills import chain
from zlayer_consensus.errors import (
    ConfigError,
    ConsensusError,
    NodeStopped,
    OutcomeUnknown,
    StorageCorrupt,
    StorageFailed,
    StorageFull,
    WrongIdentity,
)
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import LogId, SnapshotPoint, VoteRequest
from zlayer_consensus.status import LogPosition
from zlayer_consensus.storage import (
    FileLogStore,
    FileStateMachine,
    IExecutor,
    InlineExecutor,
    Manifest,
    MemLogStore,
    MemStateMachine,
)
from zlayer_consensus.testing import SimulatedFileSystem

IDS = (1, 2, 3)


def chained(commands: list[str]) -> dict[str, Any]:
    state: dict[str, Any] = {}
    for command in commands:
        chain(state, command)
    return state


def numbered(first: int, last: int) -> list[str]:
    return [f"command {n}" for n in range(first, last + 1)]


class MixedStoresTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = DiskCluster(self)

    def test_store_in_memory_beside_one_in_files_is_refused_before_anything_is_written(self) -> None:
        with self.assertRaisesRegex(ConfigError, "FileStateMachine on the same directory keeps the data, if the log"):
            self.cluster.make(1, machine=MemStateMachine({}, chain))
        with self.assertRaisesRegex(ConfigError, "MemLogStore.*second start"):
            self.cluster.make(1, log=MemLogStore(1))
        self.assertFalse(self.cluster.disks[1].exists("/data"))

    def test_snapshots_in_files_take_over_a_log_that_is_not_purged_yet(self) -> None:
        """This is what the refusal advises."""
        with mock.patch("zlayer_consensus.node._runtime.check_pair"):
            self.cluster.disks[1] = SimulatedFileSystem()
            node = self.cluster.make(1, machine=MemStateMachine({}, apply))
        self.cluster.result(node.bootstrap())
        self.cluster.result(node.propose(["add", "n", 3]))
        self.cluster.stop(1)
        self.assertEqual(self.cluster.result(self.cluster.make(1).read_state(dict)), {"n": 3})


class ForeignSnapshotTests(SynchronousTestCase):
    """The snapshot does not list the node, so its incarnation says nothing."""

    def setUp(self) -> None:
        self.cluster = DiskCluster(self, snapshot_policy="never")

    def run_alone(self, node_id: int, commands: int) -> ConsensusNode:
        node = self.cluster.make(node_id)
        self.cluster.result(node.bootstrap())
        for _ in range(commands):
            self.cluster.result(node.propose(["set", "owner", node_id]))
        return node

    def stop_with_snapshot(self, node_id: int) -> None:
        self.cluster.result(self.cluster.nodes[node_id].snapshot())
        self.cluster.stop(node_id)

    def test_snapshot_that_contradicts_an_earlier_configuration_in_the_log_is_refused(self) -> None:
        self.run_alone(2, commands=3)
        self.stop_with_snapshot(2)
        self.run_alone(1, commands=5)
        self.cluster.stop(1)
        with self.assertRaisesRegex(WrongIdentity, r"snap/\d+-1 belongs to another cluster.* entry 1 "):
            self.cluster.make(1, machine=self.cluster.state_machine(2))

    def test_snapshot_that_contradicts_a_later_configuration_in_the_log_is_refused(self) -> None:
        self.run_alone(2, commands=3)
        self.stop_with_snapshot(2)
        node = self.run_alone(1, commands=3)
        self.cluster.result(node.snapshot())
        self.cluster.result(node.trigger("purge"))
        self.cluster.make(3)
        self.cluster.result(node.add_learner(3, self.cluster.address(3)))
        self.cluster.stop(1)
        with self.assertRaisesRegex(WrongIdentity, "belongs to another cluster"):
            self.cluster.make(1, machine=self.cluster.state_machine(2))

    def test_new_member_starts_from_a_snapshot_of_members_that_have_all_left_since(self) -> None:
        leader = self.run_alone(1, commands=3)
        position = self.cluster.result(leader.snapshot())
        self.cluster.make(2)
        self.cluster.result(leader.add_voter(2, self.cluster.address(2)))
        self.cluster.result(leader.transfer_leadership(2))
        self.cluster.result(self.cluster.nodes[2].remove_member(1))
        self.cluster.stop(2)
        node = self.cluster.make(2)
        self.assertEqual(node.metrics().snapshot, position)
        self.assertEqual(self.cluster.result(node.read_state(dict)), {"owner": 1})


class ChainCluster(DiskCluster):
    """Nodes that run a hash chain and read their logs from disk."""

    def __init__(self, test: SynchronousTestCase, *ids: int, **settings: Any) -> None:
        super().__init__(test, application=lambda: ({}, chain), **settings)
        self.log_settings["tail_bytes"] = 0
        self.bootstrap(*ids)

    def propose(self, commands: list[str]) -> None:
        for command in commands:
            self.result(self.leader().propose(command))


class PowerFailureTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_node_recovers_from_power_failure_at_every_disk_operation(self) -> None:
        """The log and the snapshots must agree, whichever write, rename or removal came last (J-82, J-91)."""
        cluster = ChainCluster(self, 1, snapshot_logs_since_last=6, max_in_snapshot_log_to_keep=2)
        disk, node = cluster.disks[1], cluster.nodes[1]
        commands = numbered(1, 30)
        rng = Random(82)
        acknowledged = 0
        left: list[tuple[SimulatedFileSystem, int, str]] = []

        def before(operation: str, path: str) -> None:
            if operation not in ("read", "list", "open"):
                keep: Any = rng.choice(("none", "all", "prefix", rng))
                left.append((disk.crash(keep), acknowledged, f"{len(left)}: {operation} {path}, keep {keep}"))

        disk.before = before
        for command in commands:
            cluster.result(node.propose(command))
            acknowledged += 1
        disk.before = None
        self.assertGreater(node.metrics().purged, 20, "most of the 30 commands should be only in snapshots")
        cluster.stop(1)
        self.assertGreater(sum("/snap" in what for _, _, what in left), 40, "many failures should hit a snapshot")
        for after, known, what in left:
            cluster.disks[1] = after
            again = cluster.make(1)
            cluster.leader()
            cluster.settle()
            count = again.machine.state.get("count", 0)
            self.assertGreaterEqual(count, known, what)
            self.assertEqual(again.machine.state, chained(commands[:count]), what)
            cluster.stop(1)

    @pytest.mark.slow
    def test_repeated_failovers_lose_no_commands(self) -> None:
        """Each leader in turn loses power and restarts, and the next leader must have every command (J-80)."""
        cluster = ChainCluster(self, *IDS, snapshot_logs_since_last=8, max_in_snapshot_log_to_keep=0)
        commands: list[str] = []
        led = set()
        for turn in range(9):
            more = numbered(turn * 10, turn * 10 + 9)
            cluster.propose(more)
            commands += more
            old = cluster.leader().node_id
            led.add(old)
            cluster.power_failure(old)
            new = cluster.leader()
            self.assertEqual(
                cluster.result(new.read_state(lambda state: dict(state))), chained(commands), f"turn {turn}"
            )
            cluster.make(old)
        cluster.settle()
        self.assertEqual(cluster.states(), [chained(commands)] * 3)
        self.assertGreater(len(led), 1)
        self.assertGreater(cluster.leader().metrics().purged, 60, "most of the 90 commands should be only in snapshots")

    @pytest.mark.slow
    def test_cluster_keeps_terms_and_data_when_all_nodes_lose_power(self) -> None:
        """No node may forget its term or an acknowledged command (J-01, J-80)."""
        cluster = DiskCluster(self, snapshot_logs_since_last=50, max_in_snapshot_log_to_keep=5)
        cluster.bootstrap(*IDS)
        for _ in range(3):
            cluster.result(propose_all(cluster.leader(), [["add", "n", 1]] * 70))
            terms = {node_id: node.metrics().term for node_id, node in cluster.nodes.items()}
            cluster.power_failure(*IDS)
            for node_id in IDS:
                self.assertGreaterEqual(cluster.make(node_id).metrics().term, terms[node_id])
        self.assertEqual(cluster.result(cluster.leader().propose(["add", "n", 0])), 3 * 70)


class DamageTests(SynchronousTestCase):
    def test_leader_stops_if_it_cannot_read_an_old_entry(self) -> None:
        """The leader sends nothing based on the failed read, and the others continue with all data (J-27, S-13)."""
        cluster = ChainCluster(self, *IDS, _log_cache_bytes=0, snapshot_policy="never")
        leader = cluster.leader()
        behind = cluster.followers()[0]
        cluster.isolate(behind)
        cluster.propose(numbered(1, 40))
        known = behind.metrics().last
        stopped = leader.when_stopped()
        cluster.disks[leader.node_id].fail("read")
        cluster.network.heal()
        self.assertIsInstance(cluster.result(stopped), StorageFailed)
        self.assertEqual(behind.metrics().last, known)
        del cluster.nodes[leader.node_id]
        cluster.propose(["one more"])
        cluster.settle()
        self.assertEqual(cluster.states(), [chained([*numbered(1, 40), "one more"])] * 2)

    def test_node_with_corrupt_log_refuses_to_start_and_to_vote(self) -> None:
        """After one flipped bit, the node leaves its files unchanged and does not disturb the cluster (J-98)."""
        cluster = ChainCluster(self, *IDS)
        cluster.propose(numbered(1, 40))
        victim = cluster.followers()[0].node_id
        cluster.stop(victim)
        disk = cluster.disks[victim]
        wal = [path for path, _ in disk.files() if path.endswith(".seg")]
        data = disk.read(wal[-1], 0, disk.size(wal[-1]))
        used = len(data.rstrip(b"\0"))
        header_bytes = 4096
        at = next(n for n in range((header_bytes + used) // 2, used) if data[n])
        disk.corrupt(wal[-1], at, bytes([data[at] ^ 4]))
        before = [disk.read(each, 0, disk.size(each)) for each in wal]
        with self.assertRaises(StorageCorrupt):
            cluster.make(victim)
        self.assertEqual([disk.read(each, 0, disk.size(each)) for each in wal], before)
        damaged = cluster.nodes.pop(victim)
        cluster.dead.append(damaged)
        leader = cluster.leader()
        term = leader.metrics().term
        last = leader.metrics().last
        vote = VoteRequest(term + 1, LogId(last.term, last.index), campaign=1, pre_vote=False, transfer=True)
        self.failureResultOf(damaged.raft_service.handle(envelope_from(leader, damaged), vote), NodeStopped)
        cluster.run(10.0)
        cluster.propose(numbered(41, 50))
        self.assertEqual((cluster.leader(), leader.metrics().term), (leader, term))
        cluster.settle()
        self.assertEqual(cluster.states(), [chained(numbered(1, 50))] * 2)

    def without_newest_snapshot(self, kept: int) -> ChainCluster:
        """Return a stopped cluster of one whose newest snapshot was corrupted, refused and removed (J-89)."""
        cluster = ChainCluster(self, 1, snapshot_policy="never", max_in_snapshot_log_to_keep=kept)
        for first in (1, 21):
            cluster.propose(numbered(first, first + 19))
            cluster.result(cluster.nodes[1].snapshot())
        cluster.propose(numbered(41, 45))
        cluster.stop(1)
        disk = cluster.disks[1]
        newest = max(
            (name for name in disk.list("/data/snap") if "-" in name), key=lambda name: int(name.split("-")[0])
        )
        path = f"/data/snap/{newest}/0"
        disk.corrupt(path, disk.size(path) // 2, b"\xff\xfe")
        with self.assertRaises(StorageCorrupt):
            cluster.make(1)
        self.flushLoggedErrors()
        cluster.dead.append(cluster.nodes.pop(1))
        disk = cluster.disks[1] = disk.crash("all")
        for name in disk.list(f"/data/snap/{newest}"):
            disk.remove(f"/data/snap/{newest}/{name}")
        disk.remove(f"/data/snap/{newest}")
        disk.sync_dir("/data/snap")
        return cluster

    def test_node_starts_from_older_snapshot_if_log_reaches_back_to_it(self) -> None:
        """The corrupt snapshot was moved away, and the log has all entries after the previous one (S-16)."""
        cluster = self.without_newest_snapshot(kept=1000)
        node = cluster.make(1)
        cluster.leader()
        cluster.settle()
        self.assertEqual(node.machine.state, chained(numbered(1, 45)))

    def test_node_refuses_to_start_if_log_begins_after_older_snapshot(self) -> None:
        """With the newest snapshot gone, the entries between the older snapshot and the log are lost (S-16, J-81)."""
        cluster = self.without_newest_snapshot(kept=0)
        with self.assertRaises(StorageCorrupt):
            cluster.make(1)


class RestoredBackupTests(SynchronousTestCase):
    def test_node_restored_from_old_disk_copy_does_not_count_towards_quorum(self) -> None:
        """The leader notices that the node lacks entries that it had acknowledged, and reports that (S-23)."""
        cluster = ChainCluster(self, *IDS)
        cluster.propose(numbered(1, 10))
        leader = cluster.leader()
        restored, other = (node.node_id for node in cluster.followers())
        cluster.settle()
        backup = cluster.disks[restored].crash("all")
        cluster.propose(numbered(11, 30))
        cluster.settle()
        cluster.run(1.0)
        cluster.power_failure(restored)
        cluster.disks[restored] = backup
        again = cluster.make(restored)
        cluster.until(lambda: leader.metrics().replication[restored].alarmed)
        cluster.until(lambda: again.metrics().last == leader.metrics().last)
        self.assertFalse(leader.metrics().replication[other].alarmed)
        cluster.power_failure(other)
        commit = leader.metrics().commit_index
        cluster.error(leader.propose("counted?", timeout=1.0, retry=False), OutcomeUnknown)
        self.assertEqual(leader.metrics().commit_index, commit)
        cluster.make(other)
        cluster.leader()
        cluster.settle()
        self.assertEqual([state["count"] for state in cluster.states()], [30 + 1] * 3)  # with the last proposal


@implementer(IExecutor)
class SlowExecutor:
    """Runs every call after a delay of 0.2 seconds."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster

    def run(self, call: Callable[..., Any], *args: Any) -> Deferred[Any]:
        return deferLater(self.cluster.clock, 0.2, call, *args)

    def stop(self) -> Deferred[None]:
        return self.run(lambda: None)


class SnapshotPositionTests(SynchronousTestCase):
    def test_snapshot_excludes_commands_applied_while_it_is_written(self) -> None:
        """A later command that got into the snapshot would be applied again after a restart (J-83, H-67)."""
        cluster = DiskCluster(self, snapshot_policy="never", max_in_snapshot_log_to_keep=0)
        files = cluster.disks[1] = SimulatedFileSystem()
        application = ChunkedMachine()

        def machine(application: ChunkedMachine) -> FileStateMachine:
            executor = SlowExecutor(cluster)
            return FileStateMachine("/data", application, executor=executor, file_system=files, part_bytes=1)

        node = cluster.make(1, machine=machine(application))
        cluster.result(node.bootstrap())
        cluster.leader()
        keys = [str(n) for n in range(40)]
        session = cluster.result(node.register_session())
        for n in range(1, 9):  # The cached results precede the counters in the snapshot.
            cluster.result(node.propose(["set", "big", "x" * 60_000], session=session, sequence=n))
        cluster.result(propose_all(node, [["add", key, 1] for key in keys]))
        snapshot_index = node.metrics().last_applied
        taking = node.snapshot()
        for _ in range(5):
            cluster.result(propose_all(node, [["add", key, 1] for key in keys]))
        self.assertNoResult(taking)
        cluster.result(taking)
        self.assertEqual(application.closed, 1)
        snapshot = node.metrics().snapshot
        assert snapshot is not None
        self.assertEqual(
            (snapshot.index, node.metrics().last_applied), (snapshot_index, snapshot_index + 5 * len(keys))
        )
        cluster.result(node.trigger("purge"))
        self.assertEqual(node.metrics().purged, snapshot_index)
        cluster.stop(1)
        again = cluster.make(1, machine=machine(ChunkedMachine()))
        cluster.leader()
        cluster.settle()
        self.assertEqual([again.machine.state[key] for key in keys], [1 + 5] * len(keys))


class SlowDiskTests(SynchronousTestCase):
    def test_bootstrap_returns_only_when_first_configuration_is_durable(self) -> None:
        cluster = DiskCluster(self)
        files = SimulatedFileSystem()
        log = FileLogStore("/log", 1, executor=SlowExecutor(cluster), file_system=files, reactor=cluster.clock)
        node = cluster.make(1, log)
        self.assertGreater(cluster.result(node.bootstrap().addCallback(lambda _: node.metrics().durable)), 0)


class RestartTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = DiskCluster(
            self, snapshot_logs_since_last=50, max_in_snapshot_log_to_keep=5, _snapshot_chunk_bytes=2000
        )

    def run_and_stop_node(self) -> None:
        """Run node 1 until its policy has triggered a snapshot, and stop it."""
        node = self.cluster.bootstrap(1)
        self.cluster.result(propose_all(node, [["set", str(n), n] for n in range(60)]))
        self.cluster.stop(1)

    def test_restart_restores_state_sessions_and_identity(self) -> None:
        """A restarted node rebuilds itself from the newest snapshot and the log entries after it (H-68, J-91)."""
        node = self.cluster.bootstrap(1)
        session = self.cluster.result(node.register_session())
        self.cluster.result(node.propose(["add", "n", 1], session=session, sequence=1))
        self.cluster.result(propose_all(node, [["set", str(n), n] for n in range(130)]))
        state, before = dict(node.machine.state), node.metrics()
        self.cluster.stop(1)
        node = self.cluster.make(1)
        self.assertEqual(node.metrics().incarnation, before.incarnation)
        self.assertEqual(node.metrics().cluster_id, before.cluster_id)
        self.cluster.result(node.bootstrap())
        self.cluster.leader()
        self.assertTrue(node.metrics().recovered)
        self.assertEqual(node.machine.state, state)
        self.assertEqual(self.cluster.result(node.propose(["add", "n", 1], session=session, sequence=1)), 1)

    @pytest.mark.slow
    def test_follower_recovers_installed_snapshot_after_power_failure(self) -> None:
        """The snapshot and the log must agree after the restart (H-66)."""
        leader = self.cluster.bootstrap(*IDS)
        node = self.cluster.followers()[0]
        self.cluster.isolate(node)
        self.cluster.result(propose_all(leader, [["set", str(n), "x" * 50] for n in range(200)]))
        self.cluster.network.heal()
        self.cluster.until(lambda: node.metrics().last_applied == self.cluster.leader().metrics().last_applied)
        self.cluster.power_failure(node.node_id)
        again = self.cluster.make(node.node_id)
        self.cluster.settle()
        self.assertEqual(again.machine.state, self.cluster.leader().machine.state)

    def test_data_directory_of_another_node_is_refused(self) -> None:
        self.cluster.names = {1: "a", 2: "b"}
        self.run_and_stop_node()
        with self.assertRaises(WrongIdentity) as caught:
            self.cluster.make(2, self.cluster.log_store(1), self.cluster.state_machine(1))
        self.assertIn("b, found a (id 1)", str(caught.exception))
        node = self.cluster.nodes[2]
        self.assertTrue(node.metrics().stopped)
        self.assertIsInstance(self.successResultOf(node.when_stopped()), WrongIdentity)
        self.failureResultOf(node.start(), WrongIdentity)
        self.failureResultOf(node.propose(["time"]), NodeStopped)

    def test_node_refuses_to_start_without_its_snapshot(self) -> None:
        """The purged entries exist only in the snapshot, so the log cannot rebuild the state (J-81, J-90, S-19)."""
        self.cluster.settings["max_in_snapshot_log_to_keep"] = 0  # otherwise the first snapshot purges nothing
        self.run_and_stop_node()
        empty = FileStateMachine("/data", {}, chain, executor=InlineExecutor(), file_system=SimulatedFileSystem())
        with self.assertRaises(StorageCorrupt):
            self.cluster.make(1, machine=empty)

    def test_node_refuses_to_start_without_its_log(self) -> None:
        """An empty log next to a snapshot that the node took itself shows that the log was lost (S-17, J-81)."""
        self.run_and_stop_node()
        empty = FileLogStore("/data", 1, executor=InlineExecutor(), file_system=SimulatedFileSystem())
        with self.assertRaises(StorageCorrupt) as caught:
            self.cluster.make(1, log=empty)
        self.assertIn("before the node's own snapshot", str(caught.exception))

    def test_snapshot_of_another_cluster_is_refused(self) -> None:
        """The copied snapshot is refused even though its position fits the log (S-09)."""
        self.run_and_stop_node()
        self.cluster.disks[2] = self.cluster.disks.pop(1)
        self.run_and_stop_node()
        with self.assertRaises(WrongIdentity) as caught:
            self.cluster.make(1, machine=self.cluster.state_machine(2))
        self.assertRegex(caught.exception.path, r"\Asnap/\d+-\d+\Z")
        self.assertEqual(caught.exception.field, "incarnation")

    def test_start_resets_log_that_is_behind_an_installed_snapshot(self) -> None:
        """A node can crash after storing a received snapshot but before resetting its log. At the next start, it resets
        the log and adopts the snapshot's term, without a vote (S-17, H-66).
        """
        node = self.cluster.bootstrap(1)
        self.cluster.result(propose_all(node, [["set", str(n), n] for n in range(20)]))
        membership = node.serving.membership
        self.cluster.result(node.snapshot())
        self.cluster.stop(1)
        machine = self.cluster.state_machine(1)
        self.successResultOf(machine.open())
        reader = machine.reader()
        sent = reader.manifest
        later = Manifest(SnapshotPoint(LogId(7, 5000), membership, sent.point.time_ms), sent.parts)
        receiver = machine.receiver(later)
        for part, (size, _) in enumerate(sent.parts):
            self.successResultOf(receiver.write(part, 0, self.successResultOf(reader.read(part, 0, size))))
        self.successResultOf(receiver.publish())
        reader.close()
        self.successResultOf(machine.close())
        node = self.cluster.make(1)
        metrics = node.metrics()
        self.assertEqual((metrics.last, metrics.purged, metrics.term), (LogPosition(7, 5000), 5000, 7))
        self.assertIsNone(metrics.voted_for)
        self.assertEqual(node.machine.state, {str(n): n for n in range(20)})
        self.cluster.leader()
        self.cluster.result(node.propose(["set", "a", 1]))
        self.cluster.stop(1)
        node = self.cluster.make(1)
        self.cluster.leader()
        self.assertEqual(node.machine.state["a"], 1)

    def test_disk_failure_during_snapshot_stops_node(self) -> None:
        """``when_stopped`` reports the storage error as the cause (S-12)."""
        node = self.cluster.bootstrap(1)
        stopped = node.when_stopped()
        self.cluster.result(node.propose(["time"]))
        self.cluster.disks[1].fail("rename")
        self.cluster.error(node.snapshot(), ConsensusError)
        self.assertIsInstance(self.cluster.result(stopped), StorageFailed)
        self.flushLoggedErrors()

    def test_full_disk_fails_snapshot_but_does_not_stop_node(self) -> None:
        """The snapshot is abandoned with an error, and succeeds once there is space again (S-11)."""
        node = self.cluster.bootstrap(1)
        self.cluster.result(node.propose(["set", "a", 1]))
        for full in ("create", "write", "sync", "rename"):
            with self.subTest(full):

                def no_space(operation: str, path: str, full: str = full) -> None:
                    if operation == full and path.startswith("/data/snap"):
                        raise StorageFull(operation, path, "No space left on device")

                self.cluster.disks[1].before = no_space
                before = node.metrics().snapshot
                self.cluster.error(node.snapshot(), StorageFull)
                self.cluster.disks[1].before = None
                self.assertEqual(node.metrics().snapshot, before)
                self.assertEqual(self.cluster.result(node.propose(["set", "a", 1])), 1)
                self.cluster.result(node.snapshot())
                self.assertEqual(node.metrics().snapshot, node.metrics().last)
                self.cluster.result(node.propose(["set", "a", 1]))
        self.assertFalse(node.metrics().stopped)
