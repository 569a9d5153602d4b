"""How a member stores and installs a snapshot if its disk is slow, full or broken, or if it catches up meanwhile."""

from __future__ import annotations

from collections.abc import AsyncIterator
from hashlib import sha256
from typing import Any, ClassVar

from msgspec.structs import replace
from twisted.internet.defer import Deferred, fail, succeed
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, DiskCluster, envelope_from, log_lines, propose_all
from tests.node._helpers import Gate
from zlayer_consensus.errors import StorageFailed, StorageFull
from zlayer_consensus.network import SnapshotChunk
from zlayer_consensus.storage import encode_manifest

ADD = ["add", "n", 1]
VALUE_BYTES = 40_000


class PausingMachine(ChunkedMachine):
    """A machine whose ``restore`` begins with a call that a test can hold back."""

    def pause(self) -> Deferred[None]:
        return succeed(None)

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        await self.pause()
        await super().restore(chunks)


class ReceivingCase(SynchronousTestCase):
    """A learner is isolated, and the test hands it the leader's snapshots. The leader keeps all its entries."""

    settings: ClassVar[dict[str, Any]] = {}

    def setUp(self) -> None:
        cluster = DiskCluster(self, application=lambda: (PausingMachine(),), digest_interval=0, **self.settings)
        cluster.step = 0.02
        self.cluster = cluster
        self.leader = cluster.bootstrap(1)
        self.node = cluster.make(2)
        self.store: Any = self.node._runtime.store
        self.disk = cluster.disks[2]
        cluster.result(self.leader.add_learner(2, self.node.peer_address))
        cluster.result(self.leader.propose(ADD))
        cluster.settle()

        cluster.isolate(self.node)
        cluster.result(self.leader.propose(["set", "large", "x" * VALUE_BYTES]))
        self.announcement, self.chunks = self.next_snapshot()

    def next_snapshot(self) -> tuple[SnapshotChunk, list[SnapshotChunk]]:
        """Let the leader apply a command and take a snapshot; return its announcement, and its data in four chunks."""
        self.cluster.result(self.leader.propose(ADD))
        self.cluster.result(self.leader.snapshot())
        reader = self.leader._runtime.store.reader()
        [(size, _)] = reader.manifest.parts
        data = self.cluster.result(reader.read(0, 0, size))
        reader.close()

        manifest = encode_manifest(reader.manifest)
        last = reader.manifest.point.last
        empty = SnapshotChunk(last.term, last, sha256(manifest).digest(), b"", 0, 0, b"", False)
        step = size // 4 + 1
        chunks = [replace(empty, offset=offset, data=data[offset : offset + step]) for offset in range(0, size, step)]
        return replace(empty, manifest=manifest, needed=True), chunks

    def send(self, chunk: SnapshotChunk) -> Deferred[Any]:
        return self.node.raft_service.handle(envelope_from(self.leader, self.node), chunk)

    def deliver(self, *chunks: SnapshotChunk) -> str:
        """Send each chunk after the reply to the one before; return the status of the last reply."""
        statuses: list[str] = [self.cluster.result(self.send(chunk)).status for chunk in chunks]
        return statuses[-1]

    def hold(self, method: str) -> Gate:
        """Announce the snapshot, and hold back the calls of a method of the store's receiver for it."""
        self.deliver(self.announcement)
        return Gate(self, self.store.receiver(self.leader._runtime.store.newest()), method)

    def unfinished(self) -> list[str]:
        return [name for name in self.disk.list("/data/snap") if name.endswith(".tmp")]

    def catch_up_from_the_log(self) -> None:
        self.cluster.network.heal()
        self.cluster.settle()

    def until_installed(self, announcement: SnapshotChunk) -> None:
        self.cluster.until(lambda: self.deliver(announcement) == "installed", 1.0)
        self.assertEqual(self.node.machine.state, self.leader.machine.state)
        self.assertEqual(self.unfinished(), [])

    def assert_new_transfer_succeeds(self) -> None:
        self.deliver(self.announcement, *self.chunks)
        self.until_installed(self.announcement)


class SlowWriteTests(ReceivingCase):
    def test_chunks_that_arrive_during_a_write_are_written_once_and_in_order(self) -> None:
        disk = self.hold("write")
        first, second, third, last = self.chunks
        replies = [self.send(chunk) for chunk in (first, first, third, second)]
        self.assertEqual(len(disk.held), 1)

        disk.open()
        self.assertEqual({self.cluster.result(reply, 0.1).status for reply in replies}, {"continue"})
        self.deliver(last)
        self.until_installed(self.announcement)

    def test_other_snapshot_has_to_wait_for_the_end_of_a_write(self) -> None:
        disk = self.hold("write")
        writing = self.send(self.chunks[0])
        announcement, chunks = self.next_snapshot()
        self.assertEqual(self.deliver(announcement), "busy")
        self.assertEqual(self.successResultOf(self.send(chunks[1])).status, "busy")

        disk.open()
        self.assertEqual(self.cluster.result(writing).status, "continue")
        self.deliver(announcement, *chunks)
        self.until_installed(announcement)

    def test_question_for_the_position_does_not_wait_for_missing_chunks(self) -> None:
        self.deliver(self.announcement, self.chunks[0])
        reply = self.successResultOf(self.send(replace(self.chunks[3], data=b"")))
        self.assertEqual((reply.status, reply.offset), ("continue", self.chunks[1].offset))


class EarlyChunkTests(ReceivingCase):
    settings = {"max_inflight_bytes": VALUE_BYTES}

    def test_chunk_after_a_lost_one_gets_a_reply_before_the_sender_times_out(self) -> None:
        self.deliver(self.announcement)
        self.cluster.step = 0.5
        for _ in range(2):
            reply = self.cluster.result(self.send(self.chunks[1]), self.node._node.config.bulk_timeout)
            self.assertEqual((reply.status, reply.offset), ("continue", 0))

    def test_chunk_waits_for_as_long_as_the_chunks_before_it_keep_arriving(self) -> None:
        self.deliver(self.announcement)
        *earlier, last = self.chunks
        _ = self.send(last)
        for chunk in earlier:
            self.cluster.run(1.5, step=0.5)
            self.deliver(chunk)
        self.until_installed(self.announcement)

    def test_size_of_the_chunks_that_wait_for_their_turn_is_limited(self) -> None:
        self.deliver(self.announcement)
        early = self.chunks[1]
        replies: list[Any] = []
        for _ in range(12):
            _ = self.send(early).addCallback(replies.append)
        waiting_bytes = (12 - len(replies)) * len(early.data)
        self.assertIn(waiting_bytes, range(VALUE_BYTES, 2 * VALUE_BYTES + 1))
        self.cluster.step = 0.5
        self.cluster.until(lambda: len(replies) == 12)


class InstallationTests(ReceivingCase):
    def test_other_snapshot_has_to_wait_for_the_end_of_an_installation(self) -> None:
        loading = Gate(self, self.node.machine, "pause")
        self.deliver(self.announcement, *self.chunks)
        self.cluster.until(lambda: bool(loading.held))
        announcement, chunks = self.next_snapshot()
        self.assertEqual(self.deliver(announcement), "busy")

        loading.open()
        self.cluster.until(lambda: self.deliver(announcement) == "continue")
        self.deliver(*chunks)
        self.until_installed(announcement)

    def test_snapshot_is_not_reported_as_installed_before_the_log_is_reset_on_the_disk(self) -> None:
        log_write = Gate(self, self.cluster.logs[2], "write")
        self.deliver(self.announcement, *self.chunks)
        self.cluster.until(lambda: self.node.machine.state == self.leader.machine.state)
        self.assertEqual(self.deliver(self.chunks[-1]), "busy")
        log_write.open()
        self.until_installed(self.announcement)

    def test_entries_that_arrive_while_the_snapshot_is_loaded_are_applied_afterwards(self) -> None:
        loading = Gate(self, self.node.machine, "pause")
        self.deliver(self.announcement, *self.chunks)
        self.cluster.until(lambda: bool(loading.held))
        index, total = self.cluster.result(self.leader.propose_with_index(ADD))
        self.cluster.network.heal()
        self.cluster.until(lambda: self.node.metrics().commit_index >= index)
        self.assertEqual(self.node.machine.state, {"n": 1})

        loading.open()
        self.cluster.settle()
        self.assertEqual(self.node.machine.state["n"], total)

    def test_state_is_replaced_only_after_the_log(self) -> None:
        """Otherwise the node would have applied more than it knows to be committed."""
        seen: list[int] = []

        def record_commit_index() -> Deferred[None]:
            seen.append(self.node.metrics().commit_index)
            return succeed(None)

        self.patch(self.node.machine, "pause", record_commit_index)
        self.assert_new_transfer_succeeds()
        self.assertEqual(seen, [self.announcement.last.index])

    def test_node_that_shuts_down_while_the_snapshot_is_synced_does_not_load_it(self) -> None:
        self.deliver(self.announcement, *self.chunks)
        disk = Gate(self, self.store._executor, "run")
        self.cluster.until(lambda: bool(disk.held))
        machine = self.node.machine
        stopped = self.node.shutdown()
        self.cluster.run(0.2, step=0.1)
        disk.open()
        self.cluster.result(stopped)
        self.assertIsNone(self.successResultOf(self.node.when_stopped()))
        self.assertEqual(machine.state, {"n": 1})

    def test_own_snapshot_that_starts_while_the_received_one_is_synced_is_abandoned(self) -> None:
        """It would go on reading a state that is being replaced."""
        syncing = self.hold("publish")
        self.deliver(*self.chunks)
        self.cluster.until(lambda: bool(syncing.held))
        events: list[str] = []

        def endless_snapshot(version: int = 1) -> Any:
            events.append("started")
            try:
                yield Deferred()
            finally:
                events.append("closed")

        self.patch(self.node.machine, "snapshot", endless_snapshot)
        _ = self.node.snapshot()
        self.cluster.until(lambda: events == ["started"])
        syncing.open()
        self.until_installed(self.announcement)
        self.assertEqual(events, ["started", "closed"])


class NextSnapshotTests(ReceivingCase):
    settings = {"snapshot_logs_since_last": 10}

    def test_entries_until_the_next_snapshot_are_counted_from_the_installed_one(self) -> None:
        self.cluster.result(propose_all(self.leader, [ADD] * 40))
        self.announcement, self.chunks = self.next_snapshot()
        self.assert_new_transfer_succeeds()
        self.cluster.result(self.leader.propose(ADD))
        self.catch_up_from_the_log()
        self.cluster.run(0.2, step=0.05)
        self.assertEqual(self.store.newest().point.last, self.announcement.last)

        self.cluster.result(propose_all(self.leader, [ADD] * 10))
        self.cluster.until(lambda: self.store.newest().point.last > self.announcement.last, 2.0)


class SnapshotReserveTests(ReceivingCase):
    """The room for the next snapshot is that of the newest one, plus the entries that were applied after it."""

    settings = {"low_space_bytes": VALUE_BYTES}

    def write_and_delete(self) -> None:
        """Commit entries that are much larger than the snapshot."""
        commands = [["set", "other", "x" * 10 * VALUE_BYTES], ["set", "other", ""]]
        # A session would keep the old value, as the result of the second command.
        self.cluster.result(propose_all(self.leader, commands, retry=False))

    def reserves_room_for_the_entries(self) -> bool:
        self.cluster.run(1.5, step=0.5)  # until the disk was checked again
        reserved: int = self.store.reserved_bytes
        return reserved > 10 * VALUE_BYTES

    def test_entries_before_an_installed_snapshot_do_not_count(self) -> None:
        self.write_and_delete()
        self.catch_up_from_the_log()
        self.cluster.isolate(self.node)
        self.assertTrue(self.reserves_room_for_the_entries())
        self.announcement, self.chunks = self.next_snapshot()
        self.assert_new_transfer_succeeds()
        self.assertFalse(self.reserves_room_for_the_entries())

    def catch_up_while_the_snapshot_is_synced(self) -> None:
        syncing = self.hold("publish")
        self.deliver(*self.chunks)
        self.cluster.until(lambda: bool(syncing.held))
        self.catch_up_from_the_log()
        syncing.open()
        self.until_installed(self.announcement)

    def test_entries_before_a_snapshot_that_is_kept_but_not_loaded_do_not_count(self) -> None:
        self.write_and_delete()
        self.announcement, self.chunks = self.next_snapshot()
        self.catch_up_while_the_snapshot_is_synced()
        self.assertFalse(self.reserves_room_for_the_entries())

    def test_entries_after_a_snapshot_that_is_kept_but_not_loaded_count(self) -> None:
        self.write_and_delete()
        self.catch_up_while_the_snapshot_is_synced()
        self.assertTrue(self.reserves_room_for_the_entries())


class CatchUpTests(ReceivingCase):
    def test_partial_snapshot_is_removed_once_the_log_has_its_entries(self) -> None:
        self.deliver(self.announcement, self.chunks[0])
        self.assertNotEqual(self.unfinished(), [])
        self.catch_up_from_the_log()
        self.assertEqual(self.deliver(self.chunks[1]), "installed")
        self.assertEqual(self.unfinished(), [])

    def test_partial_snapshot_is_not_removed_during_a_write(self) -> None:
        disk = self.hold("write")
        writing = self.send(self.chunks[0])
        self.catch_up_from_the_log()
        self.assertEqual(self.deliver(self.announcement), "installed")
        disk.open()
        self.assertEqual(self.cluster.result(writing).status, "continue")

    def test_late_chunk_of_an_older_snapshot_does_not_end_the_transfer(self) -> None:
        self.assert_new_transfer_succeeds()
        announcement, chunks = self.next_snapshot()
        self.deliver(announcement, chunks[0])
        self.assertEqual(self.deliver(self.chunks[0]), "installed")
        self.deliver(*chunks[1:])
        self.until_installed(announcement)


class DiskErrorTests(ReceivingCase):
    def fill_disk_at(self, failing: str) -> None:
        """Let the next operation of this name in the directory of the snapshots fail for lack of space."""

        def before(operation: str, path: str) -> None:
            if operation == failing and path.startswith("/data/snap/"):
                self.disk.before = None
                raise StorageFull(operation, path, "No space left on device")

        self.disk.before = before

    def assert_snapshot_is_discarded(self) -> None:
        self.cluster.until(lambda: self.deliver(self.chunks[-1]) == "restart", 1.0)
        self.assertEqual(self.unfinished(), [])
        self.assertEqual(self.node.machine.state, {"n": 1})

    def test_full_disk_during_a_write_discards_the_snapshot(self) -> None:
        self.deliver(self.announcement, self.chunks[0])
        self.fill_disk_at("write")
        self.assertEqual(self.deliver(self.chunks[1]), "full")
        self.assert_snapshot_is_discarded()
        self.assert_new_transfer_succeeds()

    def test_full_disk_during_the_publication_discards_the_snapshot(self) -> None:
        self.fill_disk_at("rename")
        self.deliver(self.announcement, *self.chunks)
        self.assert_snapshot_is_discarded()
        self.assert_new_transfer_succeeds()

    def test_snapshot_that_the_store_refuses_to_publish_is_discarded(self) -> None:
        self.deliver(self.announcement)
        receiver = self.store.receiver(self.leader._runtime.store.newest())
        self.patch(receiver, "publish", lambda: fail(ValueError("it is not as announced")))
        self.deliver(*self.chunks)
        self.assert_snapshot_is_discarded()
        self.assert_new_transfer_succeeds()

    def test_disk_failure_during_a_write_stops_the_node(self) -> None:
        self.deliver(self.announcement)
        self.disk.fail("write")
        self.cluster.error(self.send(self.chunks[0]))
        self.assertIsInstance(self.cluster.result(self.node.when_stopped(), 1.0), StorageFailed)

    def test_disk_failure_during_the_publication_stops_the_node(self) -> None:
        self.disk.fail("rename")
        self.deliver(self.announcement, *self.chunks)
        self.assertIsInstance(self.cluster.result(self.node.when_stopped(), 1.0), StorageFailed)
        self.assertEqual(self.node.machine.state, {"n": 1})


class RoomTests(ReceivingCase):
    """The disk has room for the log, but not for the snapshot."""

    settings = {"low_space_bytes": 1}

    def setUp(self) -> None:
        super().setUp()
        self.cluster.result(self.leader.propose(["set", "large", "x" * 8 * VALUE_BYTES], retry=False))
        self.announcement, self.chunks = self.next_snapshot()
        self.cluster.step = 0.5

    def limit_disk(self, free: int = 5 * VALUE_BYTES) -> None:
        self.disk.capacity = self.disk.used() + free
        self.cluster.run(1.5, step=0.5)  # until the disk was checked again

    def test_disk_counts_as_full_for_as_long_as_a_needed_snapshot_is_offered(self) -> None:
        self.cluster.run(30.0, step=5.0)  # the time counts from the announcement, and not from the start of the node
        self.limit_disk()
        lines = log_lines(self)
        self.assertEqual(self.deliver(self.announcement, self.announcement), "full")
        self.cluster.until(lambda: self.node.metrics().full, 2.0)
        self.assertEqual(len([line for line in lines if "waits for disk space" in line]), 1)
        self.cluster.until(lambda: not self.node.metrics().full, 60.0)

    def test_disk_does_not_count_as_full_if_the_snapshot_is_not_needed(self) -> None:
        self.limit_disk()
        self.assertEqual(self.deliver(replace(self.announcement, needed=False)), "full")
        self.cluster.run(2.0, step=0.5)
        self.assertFalse(self.node.metrics().full)

    def test_disk_does_not_count_as_full_once_the_log_has_the_entries(self) -> None:
        self.deliver(self.announcement)
        self.cluster.step = 0.05
        self.cluster.result(self.leader.propose(["set", "large", ""], retry=False))
        self.catch_up_from_the_log()
        self.cluster.result(self.node.snapshot())
        self.cluster.result(self.node.trigger("purge"))
        self.cluster.run(1.5, step=0.5)  # until the room for the node's next snapshot has shrunk
        self.limit_disk()
        self.cluster.run(2.0, step=0.5)
        self.assertFalse(self.node.metrics().full)

    def test_interrupted_transfer_needs_room_only_for_the_rest(self) -> None:
        self.deliver(self.announcement, *self.chunks[:3])
        self.limit_disk()
        self.assertEqual(self.deliver(self.announcement), "continue")
        self.cluster.run(2.0, step=0.5)
        self.assertFalse(self.node.metrics().full)


class ProgressTests(ReceivingCase):
    def test_reason_for_not_being_ready_names_the_progress_until_the_transfer_is_given_up(self) -> None:
        timeout = self.node._node.config.snapshot_timeout
        self.cluster.run(timeout + 10.0, step=5.0)
        self.deliver(self.announcement, *self.chunks[:2])
        self.assertRegex(self.node.metrics().not_ready, "it has received 5. % of a snapshot")
        self.assertIn(self.node.metrics().snapshot_received_percent, range(50, 60))
        self.cluster.run(timeout + 10.0, step=5.0)
        self.assertNotIn("snapshot", self.node.metrics().not_ready)
        self.assertIsNone(self.node.metrics().snapshot_received_percent)
