"""Snapshots of whole nodes: taken, sent, received, loaded; and what is made of a disk at a start."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from typing import Any, ClassVar

from twisted.internet.defer import Deferred, succeed

from tests.kits.executor import HeldExecutor
from zlayer_consensus.errors import (
    ConsensusError,
    InvalidMessage,
    NodeStopped,
    SnapshotFailed,
    StorageFull,
)
from zlayer_consensus.network import SnapshotChunk
from zlayer_consensus.raft import LogId, SnapshotPoint
from zlayer_consensus.status import LogPosition
from zlayer_consensus.storage import (
    ISnapshotReader,
    Manifest,
    MemStateMachine,
    encode_manifest,
)
from zlayer_consensus.storage.snapshots.format import frame

from ...kits.node_cluster import NodeCluster, NodeTestCase, Pieces, envelope_from, parts


class SnapshotTests(NodeTestCase):
    settings: ClassVar[dict[str, Any]] = {
        "snapshot_logs_since_last": 100,
        "max_in_snapshot_log_to_keep": 10,
        "_snapshot_chunk_bytes": 2000,
    }

    def fill(self, count: int = 300, start: int = 0) -> None:
        lead = self.cluster.leader()
        for first in range(start, start + count, 50):
            requests = [["set", str(n), "x" * 50] for n in range(first, min(first + 50, start + count))]
            self.cluster.result(lead.propose_many(requests))

    def test_snapshots_are_taken_by_policy_and_the_log_is_purged(self) -> None:
        self.fill()
        self.cluster.settle()
        for node in self.cluster.nodes.values():
            metrics = node.metrics()
            assert metrics.snapshot is not None
            self.assertGreaterEqual(metrics.snapshot.index, 200)
            self.assertEqual(metrics.purged, metrics.snapshot.index - 10)

    def test_snapshot_by_bytes(self) -> None:
        cluster = NodeCluster(self, snapshot_bytes_since_last=5000)
        lead = cluster.begin(1)
        cluster.result(lead.propose_many([["set", str(n), "x" * 500] for n in range(11)]))
        cluster.result(lead.wait.metrics(lambda m: m.snapshot is not None and m.snapshot.index >= 10, timeout=1.0))

    def test_never(self) -> None:
        cluster = NodeCluster(self, snapshot_policy="never", snapshot_logs_since_last=1)
        lead = cluster.begin(1)
        cluster.result(lead.propose_many([["time"]] * 20))
        self.assertIsNone(lead.metrics().snapshot)
        cluster.result(lead.trigger("snapshot"))
        self.assertEqual(lead.metrics().snapshot, LogPosition(1, lead.metrics().last_applied))
        cluster.result(lead.trigger("snapshot"))
        self.assertLess(lead.metrics().purged, 5)
        cluster.result(lead.trigger("purge", upto=7))
        self.assertEqual(lead.metrics().purged, 7)
        cluster.result(lead.trigger("purge"))
        self.assertEqual(lead.metrics().purged, lead.metrics().last_applied)

    def test_a_follower_that_was_away_at_the_election_gets_entries(self) -> None:
        """The new leader's first append to it is lost, and tells nothing: what it lacks is in the log."""
        self.fill()
        self.cluster.settle()
        away, heir = self.cluster.followers()
        self.cluster.isolate(away)
        self.cluster.result(self.cluster.leader().transfer_leadership(heir.node_id))
        self.cluster.until(lambda: heir.metrics().leads)
        self.cluster.result(heir.propose(["set", "late", "x"]))
        self.assertTrue(0 < heir.metrics().purged < away.metrics().last.index)
        self.cluster.run(5.0)
        chunks: list[SnapshotChunk] = []

        def see(kind: str, source: str, target: str, message: Any) -> None:
            if isinstance(message, SnapshotChunk):
                chunks.append(message)

        self.cluster.network.watch = see
        self.cluster.network.heal()
        self.cluster.settle()
        self.assertEqual(away.machine.state, heir.machine.state)
        self.assertEqual([], chunks)

    def test_lagging_follower_gets_a_snapshot(self) -> None:
        """H-60, H-65, J-32: state, sessions and configuration arrive, and the log goes on behind it."""
        node = self.follower
        session = self.cluster.result(self.lead.register_session())
        self.cluster.isolate(node)
        self.assertEqual(self.cluster.result(self.lead.propose(["add", "n", 1], session=session, sequence=1)), 1)
        self.fill()
        self.assertGreater(self.lead.metrics().purged, node.metrics().last.index)
        self.cluster.network.heal()
        self.fill(30, start=1000)
        self.cluster.settle()
        self.assertEqual(node.machine.state, self.lead.machine.state)
        tables = {tuple(parts(each).applied.sessions.snapshot()) for each in self.cluster.nodes.values()}
        self.assertEqual(len(tables), 1)
        self.cluster.result(self.cluster.leader().transfer_leadership(node.node_id))
        self.cluster.until(lambda: node.metrics().leads)
        self.assertEqual(self.cluster.result(node.propose(["add", "n", 1], session=session, sequence=1)), 1)

    def test_stop_while_a_snapshot_is_loaded(self) -> None:
        """H-66: giving up says nothing against the snapshot."""
        node = self.follower
        self.cluster.isolate(node)
        self.fill()
        chunks: list[Deferred[bytes | None]] = []
        store = node._store
        plain = store.reader

        def slow() -> ISnapshotReader:
            reader = plain()

            def held() -> Deferred[bytes | None]:
                chunks.append(Deferred())
                return chunks[-1]

            self.patch(reader, "next_chunk", held)
            return reader

        self.patch(store, "reader", slow)
        self.cluster.network.heal()
        self.cluster.until(lambda: bool(chunks))
        stopped = node.when_stopped()
        self.cluster.result(node.shutdown())
        self.assertIsNone(self.successResultOf(stopped))
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_a_new_member_gets_a_snapshot(self) -> None:
        """H-67: with the tombstones of those who left before."""
        self.fill()
        gone = self.follower
        self.cluster.result(self.lead.remove_voter(gone.node_id))
        self.cluster.run(1.0)
        del self.cluster.nodes[gone.node_id]
        self.fill(start=1000)
        node = self.cluster.make(4)
        added = self.lead.add_voter(4, node.address)
        self.cluster.until(lambda: "it has received 0 % of a snapshot" in node.metrics().not_ready)
        self.cluster.result(added)
        self.cluster.settle()
        self.assertEqual(node.machine.state, self.lead.machine.state)
        self.assertEqual(node.membership.tombstones, {gone.node_id})

    def test_a_receiver_that_is_busy_for_ever(self) -> None:
        """Given up after ``snapshot_timeout`` like one that does not answer, and tried again."""
        node, ended = self.follower, []
        self.cluster.isolate(node)
        self.fill()
        self.patch(
            parts(node).snapshot_receiver, "chunk", lambda *_: succeed(parts(node).snapshot_receiver._reply("busy"))
        )
        core = parts(self.lead).core
        snapshot_sent = core.snapshot_sent

        def sent(request: Any, last: Any, now: float) -> Any:
            ended.append(last)
            return snapshot_sent(request, last, now)

        self.patch(core, "snapshot_sent", sent)
        self.cluster.network.heal()
        limit = self.lead._node.config.snapshot_timeout
        self.cluster.run(limit - 10.0, step=0.1)
        self.assertEqual(ended, [])
        self.cluster.run(20.0, step=0.1)
        self.assertEqual(ended, [None])

    def test_proposals_that_a_snapshot_supersedes_are_unknown(self) -> None:
        """J-45: an old leader's waiting proposal ends when it gets a snapshot in place of the log."""
        old = self.lead
        others = [i for i in self.ids if i != old.node_id]
        self.cluster.network.partition([old.address], [self.cluster.address(i) for i in others])
        waiting = old.propose(["set", "lost", 1], timeout=600.0)
        self.cluster.clock.advance(0)
        new = self.cluster.leader(others)
        requests = [["set", str(n), "x" * 50] for n in range(300)]
        self.cluster.result(new.propose_many(requests))
        self.cluster.network.heal()
        error = self.cluster.error(waiting, ConsensusError)
        self.assertEqual(error.code, "outcome_unknown")
        self.cluster.settle()
        self.assertEqual(old.machine.state, new.machine.state)

    def test_pieces_that_a_thread_makes(self) -> None:
        """The node waits for a Deferred among the pieces, and applies commands meanwhile."""
        waits: list[Deferred[None]] = []

        class Machine(Pieces):
            def snapshot(self, version: int = 1) -> Iterator[Any]:
                return self.later(list(super().snapshot()))

            def later(self, pieces: list[bytes]) -> Iterator[Any]:
                for piece in pieces:
                    waits.append(Deferred())
                    yield waits[-1]
                    yield piece

        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(Machine())
        lead = cluster.begin(1)
        cluster.result(lead.propose_many([["set", "a", 1], ["set", "b", 1]]))
        taken = lead.trigger("snapshot")
        for number in (1, 2):
            cluster.until(lambda number=number: len(waits) == number)  # type: ignore[misc]
            cluster.result(lead.propose(["set", "b", 2]))
            self.assertNoResult(taken)
            waits[-1].callback(None)
        cluster.result(taken)

        failing = lead.trigger("snapshot")
        cluster.until(lambda: len(waits) == 3)
        waits[-1].errback(OSError("the thread has failed"))
        self.assertIn("the thread has failed", str(cluster.error(failing, SnapshotFailed)))
        self.assertEqual(len(self.flushLoggedErrors()), 1)

        given_up = lead.trigger("snapshot")
        cluster.until(lambda: len(waits) == 4)
        cluster.stop(1)
        cluster.error(given_up, NodeStopped)

        cluster.make(1)
        cluster.leader()
        self.assertEqual(cluster.nodes[1].machine.state, {"a": 1, "b": 2})

    def test_snapshot_that_is_given_up_before_its_first_piece_is_closed(self) -> None:
        """What the machine keeps for it, it keeps no longer."""
        closed: list[object] = []

        class Iterating(Iterator[bytes]):
            def __next__(self) -> bytes:
                raise AssertionError("it was given up")

            def close(self) -> None:
                closed.append(self)

        class Machine(Pieces):
            def snapshot(self, version: int = 1) -> Iterator[bytes]:
                return Iterating()

        cluster = NodeCluster(self, snapshot_policy="never")
        cluster.make_machine = lambda: MemStateMachine(Machine())
        lead = cluster.begin(1)
        cluster.result(lead.propose(["time"]))

        def full(point: SnapshotPoint) -> Any:
            raise StorageFull("create", "/snap", "No space left on device")

        self.patch(lead._store, "writer", full)
        cluster.error(lead.trigger("snapshot"), StorageFull)
        self.assertEqual(len(closed), 1)
        self.assertFalse(lead.metrics().stopped)

    def test_one_that_waits_until_the_former_is_removed_can_be_given_up(self) -> None:
        """A removal goes on; the next one waits for it, too, and a node that stops meanwhile has no failure to tell."""
        cluster = NodeCluster(self)
        lead = cluster.begin(1)
        cluster.result(lead.propose(["time"]))
        store = lead._store
        make, removed = store.writer, Deferred[None]()
        begun: list[SnapshotPoint] = []

        class Full:
            def write(self, piece: bytes) -> Deferred[None]:
                raise StorageFull("write", "/snap", "No space left on device")

            def abort(self) -> Deferred[None]:
                return removed

        def writer(point: SnapshotPoint) -> Any:
            begun.append(point)
            return Full() if len(begun) == 1 else make(point)

        self.patch(store, "writer", writer)
        cluster.error(lead.trigger("snapshot"), StorageFull)
        waiting = lead.trigger("snapshot")
        for _ in range(2):
            cluster.settle()
            parts(lead).snapshots.abandon()
            cluster.settle()
            self.assertEqual(len(begun), 1)
        removed.callback(None)
        cluster.result(waiting)
        self.assertEqual((len(begun), lead.metrics().snapshot), (2, lead.metrics().last))

    def test_a_snapshot_that_is_being_published_is_not_cancelled(self) -> None:
        """The store finishes it in any case, so the node must learn of it, and purge its log."""
        cluster = NodeCluster(self, max_in_snapshot_log_to_keep=0)
        lead = cluster.begin(1)
        cluster.result(lead.propose(["time"]))
        make, disk = lead._store.writer, HeldExecutor()

        def slow(point: SnapshotPoint) -> Any:
            writer = make(point)
            publish = writer.publish

            def held() -> Deferred[Manifest]:
                self.patch(writer, "_executor", disk)
                return publish()

            self.patch(writer, "publish", held)
            return writer

        slow_disk = self.patch(lead._store, "writer", slow)
        waiting = lead.trigger("snapshot")
        cluster.until(lambda: bool(disk.jobs))
        slow_disk.restore()

        parts(lead).snapshots.abandon()  # as when a leader's snapshot has arrived
        disk.release_all()
        cluster.result(waiting)
        cluster.settle()
        metrics = lead.metrics()
        self.assertEqual((metrics.snapshot, metrics.purged), (metrics.last, metrics.last.index))


class ReceiverTests(NodeTestCase):
    """Chunks that no correct leader sends."""

    settings = {"snapshot_policy": "never"}  # noqa: RUF012

    def setUp(self) -> None:
        super().setUp()
        self.node = self.follower
        for _ in range(3):
            self.cluster.result(self.lead.propose(["set", "a", 1]))
        self.cluster.settle()
        self.state = dict(self.node.machine.state)
        membership = self.lead.membership
        self.data = b"part"
        self.point = SnapshotPoint(LogId(self.lead.metrics().term, 1000), membership)
        self.announce(self.data * 4)
        self.addCleanup(self.went_on)
        self.envelope = envelope_from(self.lead, self.node)

    def announce(self, part: bytes) -> None:
        """Let the manifest be one for this part."""
        self.manifest = encode_manifest(Manifest(self.point, ((len(part), sha256(part).digest()),)))

    def chunk(self, **changes: Any) -> SnapshotChunk:
        term = self.lead.metrics().term
        fields: dict[str, Any] = {
            "term": term,
            "last": LogId(term, 1000),
            "digest": sha256(self.manifest).digest(),
            "manifest": b"",
            "part": 0,
            "offset": 0,
            "data": b"",
            "done": False,
        }
        return SnapshotChunk(**{**fields, **changes})

    def give(self, **changes: Any) -> tuple[str, int, int]:
        reply: Any = self.cluster.result(self.node.handle(self.envelope, self.chunk(**changes)))
        return reply.status, reply.part, reply.offset

    def went_on(self) -> None:
        self.assertEqual(self.node.machine.state, self.state)
        self.cluster.result(self.cluster.leader().propose(["set", "b", 1]))

    def test_gap_overlap_and_repetition(self) -> None:
        """A-25, A-26: the reply says where it goes on; nothing else is taken."""
        self.assertEqual(self.give(manifest=self.manifest), ("continue", 0, 0))
        self.assertEqual(self.give(data=self.data, offset=4), ("continue", 0, 0))
        self.assertEqual(self.give(data=self.data), ("continue", 0, 4))
        self.assertEqual(self.give(data=self.data), ("continue", 0, 4))
        self.assertEqual(self.give(data=self.data, offset=2), ("continue", 0, 4))
        self.assertEqual(self.give(data=self.data, part=1), ("continue", 0, 4))
        self.assertEqual(self.give(manifest=self.manifest), ("continue", 0, 4))

    def test_a_node_that_needs_no_snapshot_stays_ready(self) -> None:
        """Whoever may send chunks could otherwise take every node from a load balancer."""
        self.cluster.until(lambda: self.node.metrics().ready)
        self.give(manifest=self.manifest)
        self.assertEqual(self.node.metrics().not_ready, "")

    def test_what_is_not_as_announced(self) -> None:
        """A-26: without a manifest the sender has to begin anew; an end too early, or other bytes, are not taken."""
        self.assertEqual(self.give(data=self.data), ("restart", 0, 0))
        self.give(manifest=self.manifest)
        for changes in ({"done": True}, {"data": bytes(17)}, {"data": bytes(16)}):
            self.assertEqual(self.give(**changes), ("continue", 0, 0), changes)

    def test_stop_while_a_chunk_is_written(self) -> None:
        """H-66: what the chunk completes is not installed: the stores are about to close."""
        executor, part = HeldExecutor(), frame(self.data)
        self.patch(self.node._store, "_executor", executor)
        self.announce(part)
        self.give(manifest=self.manifest)
        reply = self.node.handle(self.envelope, self.chunk(data=part))
        log_store, closing = self.node._log_store, Deferred[None]()
        close = log_store.close
        self.patch(log_store, "close", lambda: closing.addCallback(lambda _: close()))
        stopped = self.node.shutdown()
        executor.release_all()
        self.cluster.run(0.1)
        self.failureResultOf(reply, NodeStopped)
        self.assertTrue(executor.idle)
        closing.callback(None)
        executor.release_all()
        self.successResultOf(stopped)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_stop_while_another_transfer_is_given_up(self) -> None:
        """H-64: the next one is not begun any more."""
        executor = HeldExecutor()
        self.patch(self.node._store, "_executor", executor)
        self.give(manifest=self.manifest)
        self.announce(bytes(100))
        reply = self.node.handle(self.envelope, self.chunk(manifest=self.manifest))
        stopped = self.node.shutdown()
        executor.release_all()
        self.failureResultOf(reply, NodeStopped)
        self.successResultOf(stopped)

    def test_chunk_of_another_transfer(self) -> None:
        """A-26, H-64."""
        self.give(manifest=self.manifest)
        self.assertEqual(self.give(data=self.data, digest=bytes(32))[0], "restart")

    def test_manifest_that_is_none(self) -> None:
        """A-21, A-26."""
        for manifest in (b"\xff", b"\xa0", self.manifest + b"\0"):
            with self.subTest(manifest):
                chunk = self.chunk(manifest=manifest, digest=sha256(manifest).digest())
                self.cluster.error(self.node.handle(self.envelope, chunk), InvalidMessage)
        chunk = self.chunk(manifest=self.manifest, digest=bytes(32))
        self.cluster.error(self.node.handle(self.envelope, chunk), InvalidMessage)
        chunk = self.chunk(manifest=self.manifest, last=LogId(self.lead.metrics().term, 999))
        self.cluster.error(self.node.handle(self.envelope, chunk), InvalidMessage)

    def test_old_term_and_known_position(self) -> None:
        """A-25, H-61: replayed chunks are answered and ignored."""
        self.assertEqual(self.give(term=0, manifest=self.manifest)[0], "stale")
        known = LogId(self.lead.metrics().term, self.node.metrics().last_applied)
        self.assertEqual(self.give(last=known, manifest=self.manifest)[0], "installed")
