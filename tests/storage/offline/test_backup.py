"""Backups: the file format, the HTTP response that streams one, and restoring data directories from one."""

from __future__ import annotations

import io
import itertools
import random
from hashlib import sha256
from typing import Any
from unittest import mock

import pytest
from treq.testing import StubTreq
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import ResponseFailed
from twisted.web.server import Site
from zope.interface.verify import verifyObject

from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from tests.kits.storage.backups import POINT, Parts, real_snapshot
from tests.kits.storage.crashes import power_failures
from tests.kits.storage.log_store import result
from tests.kits.web.api import ApiTestCase
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus._encoding import cbor
from zlayer_consensus._http import Outflow
from zlayer_consensus.errors import NodeStopped, NotLeader, StorageCorrupt, StorageFailed, StorageFull
from zlayer_consensus.node import BackupReader, ConsensusNode, InitialMember, encode_members
from zlayer_consensus.node._state._recovery import recover
from zlayer_consensus.node._state._sessions import SessionTable, without_sessions
from zlayer_consensus.raft import HardState, LogId
from zlayer_consensus.storage import FileLogStore, FileStateMachine, InlineExecutor, MemStateMachine
from zlayer_consensus.storage._offline.backup import _HEAD, BackupDamage, BackupFile
from zlayer_consensus.storage._offline.restore import NewMember, RestorePlan, restore_backup
from zlayer_consensus.storage._snapshots.format import encode_manifest, frame
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

NOW_MS = 1_800_000_000_000
FIRST = LogId(NOW_MS // 1000, 71)
"""The entry with which the restored cluster starts."""


class BackupFileTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.parts = Parts(frame(b"a" * 100), frame(b"b" * 10), frame(b"c" * 70))
        self.data = self.parts.file()

    def read(self, data: bytes) -> BackupFile:
        backup = BackupFile(io.BytesIO(data))
        backup.verify()
        return backup

    def test_backup_file_round_trips(self) -> None:
        backup = self.read(self.data)
        self.assertEqual((b"c" * 16, "a name"), (backup.header.cluster_id, backup.header.cluster_name))
        self.assertEqual((self.parts.manifest, len(self.data)), (backup.header.manifest, backup.size))
        found = [b"", b"", b""]
        for part, offset, data in backup.chunks():
            self.assertEqual(offset, len(found[part]))
            found[part] += data
        self.assertEqual(list(self.parts.parts), found)

    def test_backup_without_a_session_table_is_refused_as_damaged(self) -> None:
        """A snapshot may have no application state, but no node can start from one without a session table."""
        self.read(Parts(b"".join(map(frame, SessionTable().snapshot()))).file())
        self.assertRaises(BackupDamage, self.read, Parts().file())

    def test_backup_header_with_too_many_items_is_refused(self) -> None:
        """A small header could exhaust memory, because an empty list takes 1 byte in the file but 56 in memory."""
        error = self.assertRaises(BackupDamage, self.read, self.sealed(cbor.dumps([[]] * 100_000)))
        self.assertRegex(str(error), r"more than \d+ items")

    def test_any_damaged_byte_or_wrong_length_is_detected(self) -> None:
        for at in range(len(self.data)):
            damaged = bytearray(self.data)
            damaged[at] ^= 0x20
            self.assertRaises(BackupDamage, self.read, bytes(damaged))
        for end in range(0, len(self.data), 7):
            self.assertRaises(BackupDamage, self.read, self.data[:end])
        self.assertRaises(BackupDamage, self.read, self.data + b"x")

    def test_part_that_does_not_match_the_manifest_is_detected(self) -> None:
        """The checksum of the file is correct, because the snapshot was damaged before the backup."""
        self.parts.parts = (frame(b"a" * 100), frame(b"x" * 10), frame(b"c" * 70))
        self.assertIn("part 1", str(self.assertRaises(BackupDamage, self.read, self.parts.file())))

    def sealed(self, body: bytes, version: int = 1) -> bytes:
        seal = sha256(b"ZLBACKUP" + version.to_bytes(4, "little") + len(body).to_bytes(4, "little") + body).digest()
        return _HEAD.pack(b"ZLBACKUP", version, len(body), seal) + body

    def test_invalid_header_with_a_correct_checksum_is_refused(self) -> None:
        self.assertIn("format 2", str(self.assertRaises(BackupDamage, self.read, self.sealed(b"", 2))))
        good: dict[str, Any] = {"cluster_id": b"c" * 16, "cluster_name": "n", "manifest": b""}
        good |= {"stale_of": None, "directory": None}
        odd = good | {"manifest": encode_manifest(self.parts.manifest), "stale_of": "1"}
        for body in (b"\xff", cbor.dumps([]), cbor.dumps({}), cbor.dumps(good), cbor.dumps(odd)):
            self.assertRaises(BackupDamage, self.read, self.sealed(body))


class RestoreTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()
        self.disk.mkdir("/new")
        self.disk.sync_dir("/")
        self.parts = real_snapshot()
        # The ids of the old cluster may be reused, because this is a new cluster.
        self.members = [InitialMember(n, f"new-{n}:7001", f"new-{n}:8001") for n in (2, 3, 9)]
        self.origin = encode_members("a name", self.members)
        self.opened: list[FileLogStore | FileStateMachine] = []
        self.addCleanup(self.close)

    def restore(self, disk: SimulatedFileSystem, seed: int = 0, out: str = "/new") -> bytes:
        members = [
            NewMember(each.node_id, each.peer_address, each.client_address, each.name, f"{out}/node-{each.node_id}")
            for each in self.members
        ]
        backup = BackupFile(io.BytesIO(self.parts.file()))
        backup.verify()
        return restore_backup(disk, RestorePlan([backup]), members, self.origin, NOW_MS, random.Random(seed).randbytes)

    def start(self, disk: SimulatedFileSystem, node_id: int) -> tuple[Any, FileLogStore, FileStateMachine]:
        directory = f"/new/node-{node_id}"
        executor = InlineExecutor()
        log = FileLogStore(
            directory, node_id, executor=executor, file_system=disk, segment_bytes=16 << 10, reserve_bytes=16 << 10
        )
        machine = FileStateMachine(directory, {}, lambda _state, _command: None, executor=executor, file_system=disk)
        start = result(Deferred.fromCoroutine(recover(node_id, log, machine)))
        self.opened += [log, machine]
        return start, log, machine

    def close(self) -> None:
        while self.opened:
            result(self.opened.pop().close())

    def test_restored_directories_contain_the_state_and_the_new_members(self) -> None:
        cluster = self.restore(self.disk)
        memberships = []
        for each in self.members:
            start, log, machine = self.start(self.disk.crash("none"), each.node_id)
            self.assertEqual((FIRST, POINT.last, 70), (start.last, start.purged, start.last_applied))
            self.assertEqual(
                (HardState(FIRST.term, 0, 71), 9000), (start.hard_state, start.snapshot and start.snapshot.elapsed_ms)
            )
            self.assertEqual([(NOW_MS, 9000)], [(entry.time_ms, entry.elapsed_ms) for entry in start.tail])
            identity = log.identity
            self.assertEqual((cluster, self.origin), (identity.cluster_id, identity.origin))
            membership = start.snapshot.membership
            self.assertEqual(identity.incarnation, membership.members[each.node_id].incarnation)
            self.assertEqual(each.client_address, membership.members[each.node_id].client_address)
            memberships.append(membership)
            reader = machine.reader()
            chunks = []
            while (chunk := result(reader.next_chunk())) is not None:
                chunks.append(chunk)
            reader.close()
            self.assertEqual([bytes([n]) * 300 for n in range(5)], chunks)
        self.assertEqual([memberships[0]] * 3, memberships)
        self.assertEqual((frozenset({2, 3, 9}), frozenset()), (memberships[0].voters, memberships[0].tombstones))

    def test_each_restore_creates_a_new_cluster_id(self) -> None:
        other = SimulatedFileSystem()
        other.mkdir("/new")
        self.assertNotEqual(self.restore(self.disk), self.restore(other, seed=1))

    def test_restore_refuses_to_overwrite_an_existing_directory(self) -> None:
        for name in ("node-3", "node-9.tmp"):
            disk = SimulatedFileSystem()
            disk.mkdir("/new")
            disk.mkdir(f"/new/{name}")
            self.assertIn(name, str(self.assertRaises(StorageFailed, self.restore, disk)))
            self.assertEqual([name], disk.list("/new"))

    def test_power_failure_during_restore_leaves_no_incomplete_data_directory(self) -> None:
        """A data directory keeps the suffix ``.tmp`` until it is complete."""
        del self.members[2:]
        for what, left in power_failures(self.disk, lambda: self.restore(self.disk)):
            for each in self.members:
                if left.exists(f"/new/node-{each.node_id}"):
                    self.assertEqual(FIRST, self.start(left, each.node_id)[0].last, what)
            self.close()

    @pytest.mark.slow
    def test_interrupted_restore_removes_all_directories_that_it_created(self) -> None:
        """A node could start from a leftover directory, and wait for members that were never created."""
        del self.members[2:]
        for failure in (KeyboardInterrupt(), StorageFailed("write", "/new", "the disk is broken")):
            for nth in itertools.count(1):
                disk = SimulatedFileSystem()
                disk.mkdir("/new")
                fail_once(disk, nth, failure)
                try:
                    self.restore(disk)
                except (KeyboardInterrupt, StorageFailed):
                    self.assertEqual([], disk.list("/new"), nth)
                else:
                    break
            self.assertGreater(nth, 50)


def fail_once(files: SimulatedFileSystem, nth: int, failure: BaseException) -> None:
    """Let the ``nth`` operation from now on fail."""
    count = itertools.count(1)

    def before(_operation: str, _path: str) -> None:
        if next(count) == nth:
            raise failure

    files.before = before


class BackupResponseTests(ApiTestCase):
    """The response to ``GET /v1/backup``, from a fake node."""

    def setUp(self) -> None:
        super().setUp()
        self.parts = Parts(frame(b"a" * 600_000), frame(b"b" * 50))
        self.node.readers = [self.parts]

    def test_response_is_a_valid_backup_file(self) -> None:
        response = self.request("GET", "/v1/backup")
        self.assertEqual((200, "application/octet-stream", "70"), (
            response.status, response.header("content-type"), response.header("x-zlayer-index")
        ))  # fmt: skip
        backup = BackupFile(io.BytesIO(response.body))
        backup.verify()
        self.assertEqual("fake", backup.header.cluster_name)
        self.assertEqual((len(response.body), self.parts.manifest), (backup.size, backup.header.manifest))
        self.assertEqual(1, self.parts.closed)
        self.assertLessEqual(max(size for _, _, size in self.parts.reads), 256 << 10)

    def test_query_options_are_validated_and_passed_to_the_node(self) -> None:
        self.request("GET", "/v1/backup?timeout=7&forward=no")
        self.assertEqual(("backup", 7.0, False, False), self.node.calls[-1])
        self.assert_error(self.request("GET", "/v1/backup?stale=maybe"), 400, "invalid_option")
        self.assert_error(self.request("GET", "/v1/backup?force=yes"), 400, "unknown_option")

    def test_option_for_a_stale_backup_is_passed_to_the_node(self) -> None:
        for option, stale in (("stale=yes", True), ("stale=no", False)):
            self.node.readers = [self.parts]
            self.request("GET", f"/v1/backup?{option}")
            self.assertEqual(("backup", None, None, stale), self.node.calls[-1])

    def test_failure_before_streaming_gives_an_ordinary_error_response(self) -> None:
        for failure, status, code in (
            (StorageFull("write", "/snap", "No space left on device"), 503, "storage_full"),
            (NodeStopped(), 503, "node_stopped"),
        ):
            self.node.failure = failure
            self.assert_error(self.request("GET", "/v1/backup"), status, code)
        self.node.failure = None
        self.node.leader_id = 2
        self.assert_error(self.request("GET", "/v1/backup?forward=no"), 421, NotLeader.code)

    def test_second_concurrent_backup_is_refused(self) -> None:
        self.node.hold = True
        first = self.http.get("http://127.0.0.1/v1/backup")
        self.http.flush()
        self.assert_error(self.request("GET", "/v1/backup"), 429, "overloaded")
        self.node.release()
        self.http.flush()
        self.successResultOf(first)
        self.node.hold = False
        self.node.readers = [self.parts]
        self.assertEqual(200, self.request("GET", "/v1/backup").status)

    def test_damaged_part_aborts_the_response(self) -> None:
        """The status has already been sent, so closing the connection is the only way to signal the error."""
        self.parts.failure = StorageCorrupt("snap/70-4/1", 0, "a chunk's checksum does not match")
        asked = self.http.get("http://127.0.0.1/v1/backup")
        self.http.flush()
        waiting = self.successResultOf(asked).content()
        self.http.flush()
        self.failureResultOf(waiting, ResponseFailed)
        self.assertEqual(1, self.parts.closed)
        self.parts.failure = None
        self.node.readers = [self.parts]
        self.assertEqual(200, self.request("GET", "/v1/backup").status)

    def test_client_disconnect_releases_the_snapshot(self) -> None:
        self.parts.held = []
        channel: Any = Site(self.resource).buildProtocol(None)
        channel.makeConnection(StringTransport())
        channel.dataReceived(b"GET /v1/backup HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self.assertEqual((1, 0), (len(self.parts.held), self.parts.closed))
        channel.connectionLost(Failure(ConnectionError()))
        self.assertEqual(1, self.parts.closed)
        self.node.readers = [Parts(b"x")]
        self.assertEqual(200, self.request("GET", "/v1/backup").status)


class Buffer:
    """A fake request whose connection is full after each write, until the test resumes the producer."""

    def __init__(self) -> None:
        self.channel: Any = self
        self.transport = self
        self.written: list[bytes] = []
        self.producer: Any = None
        self.aborted = False

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        verifyObject(IPushProducer, producer)
        assert streaming
        self.producer = producer

    def unregisterProducer(self) -> None:
        self.producer = None

    def write(self, data: bytes) -> None:
        self.written.append(data)
        self.producer.pauseProducing()


class OutflowTests(SynchronousTestCase):
    """``Outflow`` writes a backup to an HTTP response no faster than the client reads it."""

    def setUp(self) -> None:
        self.buffer, self.clock = Buffer(), Clock()
        self.outflow = Outflow(self.buffer, self.clock)

    def write(self, data: bytes) -> Deferred[None]:
        return Deferred.fromCoroutine(self.outflow.write(data))

    def test_backup_stream_pauses_while_the_send_buffer_is_full(self) -> None:
        self.successResultOf(self.write(b"1"))
        waiting = self.write(b"2")
        self.clock.advance(59)
        self.assertNoResult(waiting)
        self.assertEqual([b"1"], self.buffer.written)
        self.buffer.producer.resumeProducing()
        self.successResultOf(waiting)
        self.assertEqual([b"1", b"2"], self.buffer.written)
        self.buffer.producer.resumeProducing()
        self.successResultOf(self.write(b"3"))
        self.assertEqual([], self.clock.getDelayedCalls())

    def test_write_times_out_if_the_client_reads_nothing(self) -> None:
        self.successResultOf(self.write(b"1"))
        waiting = self.write(b"2")
        self.clock.advance(61)
        self.failureResultOf(waiting, TimeoutError)
        self.buffer.producer.resumeProducing()
        self.outflow.close()
        self.assertIsNone(self.buffer.producer)

    def test_closing_after_the_connection_is_lost_does_not_raise(self) -> None:
        self.buffer.channel = None
        self.outflow.close()
        self.outflow.stopProducing()


class NodeBackupTests(NodeTestCase):
    def backup_of(self, node: ConsensusNode, stale: bool = False) -> BackupFile:
        file = io.BytesIO()
        index = self.cluster.result(node.backup(file.write, stale=stale))
        file.seek(0)
        backup = BackupFile(file)
        backup.verify()
        self.assertEqual((backup.end.last.index, backup.header.stale_of), (index, node.node_id if stale else None))
        return backup

    def test_coroutine_function_is_refused_because_it_would_write_nothing(self) -> None:
        async def write(_chunk: bytes) -> None:
            """Do nothing unless it is awaited."""

        self.assertIn("not a coroutine function", str(self.cluster.error(self.leader.backup(write), TypeError)))

    def test_exception_of_the_callback_fails_the_backup_and_releases_its_snapshot(self) -> None:
        with mock.patch.object(BackupReader, "close", autospec=True, side_effect=BackupReader.close) as close:
            self.cluster.error(self.leader.backup(lambda _chunk: 1 / 0), ZeroDivisionError)
        close.assert_called_once()
        self.backup_of(self.leader)

    def test_open_backup_fails_once_the_node_has_stopped(self) -> None:
        backup = self.cluster.result(self.leader.serving.open_backup())
        self.addCleanup(backup.close)
        self.cluster.stop(self.leader.node_id)
        self.failureResultOf(Deferred.fromCoroutine(backup.read()), NodeStopped)

    def test_backup_contains_exactly_the_writes_acknowledged_before_it(self) -> None:
        """A backup from the leader or a follower has the write before the request, but not one after it."""
        for node in (self.leader, self.follower):
            self.cluster.result(self.leader.propose(["set", "key", node.node_id]))
            before = self.leader.metrics().commit_index
            backup = self.backup_of(node)
            self.assertGreaterEqual(backup.end.last.index, before)
            self.assertEqual(frozenset({1, 2, 3}), backup.end.membership.voters)
            self.cluster.result(self.leader.propose(["set", "key", 0]))
            restored: Any = MemStateMachine({}, lambda _state, _command: None)
            chunks = list(without_sessions(backup.snapshot_chunks()))
            self.successResultOf(restore_snapshot(restored.machine, chunks))
            self.assertEqual(node.node_id, restored.machine.state["key"])

    def test_only_a_stale_backup_succeeds_without_a_leader(self) -> None:
        """A stale backup needs no quorum, and contains everything that the member knows to be committed."""
        cluster = self.cluster
        cluster.result(self.leader.propose(["set", "key", 1]))
        for node in list(cluster.nodes.values()):
            if node is not self.leader:
                cluster.crash(node.node_id)
        cluster.run(10.0)
        for forward in (True, False):
            self.assertEqual(
                "not_leader", cluster.error(self.leader.backup(self.fail, timeout=1.0, forward=forward)).code
            )
        uncommitted = self.leader.propose(["set", "key", 2], retry=False)
        self.assertEqual(self.leader.metrics().commit_index, self.backup_of(self.leader, stale=True).end.last.index)
        cluster.error(uncommitted)

    def test_node_without_a_cluster_refuses_a_backup(self) -> None:
        """The node is still waiting for the cluster to be bootstrapped, or to be added to it."""
        node = self.cluster.make(9)
        self.cluster.run(1.0)
        self.assertEqual("not_leader", self.cluster.error(node.backup(self.fail, stale=True)).code)

    def test_real_node_serves_a_valid_backup_over_http(self) -> None:
        http: Any = StubTreq(client_resource(self.leader, PLAIN, self.cluster.clock))
        asked = http.get("http://127.0.0.1/v1/backup")
        body: Any = asked.addCallback(lambda response: response.content())
        self.cluster.until(lambda: http.flush() or bool(body.called and not body.paused))
        backup = BackupFile(io.BytesIO(self.successResultOf(body)))
        backup.verify()
        self.assertEqual(self.leader.cluster_id, backup.header.cluster_id)
        self.assertEqual(self.leader.cluster_name, backup.header.cluster_name)
