"""How a leader reacts to each kind of reply to the chunks of its snapshot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

from twisted.internet.defer import Deferred, fail
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines
from zlayer_consensus.errors import PeerUnreachable, StorageCorrupt
from zlayer_consensus.network import Envelope, RpcRequest, SnapshotChunk, SnapshotChunkReply
from zlayer_consensus.raft import AppendRequest

CHUNK = 100


class Call(NamedTuple):
    chunk: SnapshotChunk
    reply: Deferred[Any]
    progress: Callable[[int], None]


class SendingCase(SynchronousTestCase):
    """A member needs the leader's snapshot. It gets no chunks: the test replies to them in its place."""

    voters: tuple[int, ...] = (1,)
    timeouts: ClassVar[dict[str, int]] = {}

    def setUp(self) -> None:
        cluster = NodeCluster(
            self, max_in_snapshot_log_to_keep=0, digest_interval=0, _snapshot_chunk_bytes=CHUNK, **self.timeouts
        )
        cluster.step = 0.02
        self.cluster = cluster
        self.leader = cluster.bootstrap(*self.voters)
        self.calls: list[Call] = []
        self.loses_appends_to = ""
        network = cluster.network.endpoint(self.leader.peer_address)
        self.real_call = network.call
        self.patch(network, "call", self.call)

        self.let_a_member_fall_behind()
        cluster.until(lambda: bool(self.in_flight()))
        cluster.step = 0.1

    def let_a_member_fall_behind(self) -> None:
        self.write_and_purge()
        learner = self.cluster.make(2)
        self.cluster.result(self.leader.add_learner(2, learner.peer_address, blocking=False))

    def write_and_purge(self) -> None:
        self.cluster.result(self.leader.propose(["set", "large", "x" * 100 * CHUNK]))
        self.cluster.result(self.leader.snapshot())
        self.cluster.result(self.leader.trigger("purge"))

    def call(self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Any = None) -> Any:
        if isinstance(request, SnapshotChunk):
            self.calls.append(Call(request, Deferred(), progress))
            return self.calls[-1].reply
        if isinstance(request, AppendRequest) and address == self.loses_appends_to:
            return fail(PeerUnreachable(address, "the message was lost", sent=True))
        return self.real_call(address, envelope, request, timeout, progress)

    def in_flight(self) -> list[Call]:
        return [call for call in self.calls if not call.reply.called]

    def oldest(self) -> Call:
        """Wait until a chunk is in flight, and return the oldest one."""
        self.cluster.until(lambda: bool(self.in_flight()))
        return self.in_flight()[0]

    def reply(self, status: str, offset: int = 0) -> None:
        call = self.oldest()
        call.reply.callback(SnapshotChunkReply(call.chunk.term, status, 0, offset))

    def accept(self, count: int = 1) -> None:
        for _ in range(count):
            chunk = self.oldest().chunk
            self.reply("continue", chunk.offset + len(chunk.data))

    def lose(self) -> None:
        self.oldest().reply.errback(PeerUnreachable("the member", "the reply was lost", sent=True))


class PaceTests(SendingCase):
    def test_accepted_chunks_are_followed_by_more_without_a_pause(self) -> None:
        lines = log_lines(self)
        for _ in range(5):
            self.accept()
            self.assertNotEqual(self.in_flight(), [])
        self.assertEqual(len([line for line in lines if "sending node 2 the snapshot" in line]), 1)

    def test_reply_without_progress_is_followed_by_a_pause(self) -> None:
        self.reply("restart")
        self.assertEqual(self.in_flight(), [])
        self.accept(2)
        for status in ("continue", "busy", "full"):
            self.reply(status, CHUNK)
            self.assertEqual(self.in_flight(), [], status)

    def test_slow_replies_reduce_the_chunks_in_flight_to_one(self) -> None:
        self.accept(4)
        self.assertGreater(len(self.in_flight()), 1)
        for _ in range(6):
            self.cluster.run(1.0, step=0.5)
            self.accept()
        self.assertEqual(len(self.in_flight()), 1)

    def test_fewer_chunks_are_in_flight_after_the_member_has_declined_one(self) -> None:
        self.accept(12)
        most = len(self.in_flight())
        self.reply("continue", self.oldest().chunk.offset)
        self.accept(12)
        self.assertIn(len(self.in_flight()), range(2, most))

    def test_as_many_chunks_as_before_are_in_flight_some_time_after_a_lost_reply(self) -> None:
        self.accept(12)
        most = len(self.in_flight())
        self.lose()
        self.accept()
        self.oldest()
        self.assertEqual(len(self.in_flight()), 1)
        self.accept(12)
        self.assertEqual(len(self.in_flight()), most)


class PositionTests(SendingCase):
    def test_leader_asks_for_the_position_after_several_replies_were_lost(self) -> None:
        self.accept(4)
        self.lose()
        self.assertEqual(self.oldest().chunk.data, b"")
        self.reply("continue", 6 * CHUNK)
        chunk = self.oldest().chunk
        self.assertEqual((chunk.offset, len(chunk.data)), (6 * CHUNK, CHUNK))

    def test_snapshot_is_announced_again_to_a_member_that_has_discarded_it(self) -> None:
        announcement = self.oldest().chunk
        self.assertTrue(announcement.needed)
        for status in ("restart", "full"):
            self.accept(3)
            self.reply(status)
            self.assertEqual(self.oldest().chunk, announcement, status)


class EndTests(SendingCase):
    def test_undisturbed_transfer_sends_the_manifest_and_the_data_once(self) -> None:
        lines = log_lines(self)
        manifest = self.leader._runtime.store.newest()
        assert manifest is not None
        while self.oldest().chunk.offset + CHUNK < manifest.size:
            self.accept()
        self.reply("installed")

        chunks = [call.chunk for call in self.calls]
        self.assertEqual(len([chunk for chunk in chunks if chunk.manifest]), 1)
        self.assertEqual(sum(len(chunk.data) for chunk in chunks), manifest.size)
        self.assertEqual([chunk for chunk in chunks if chunk.done and (chunk.manifest or chunk.data)], [])
        self.assertEqual(self.in_flight(), [])
        self.assertEqual([line for line in lines if line.startswith("warn")], [])

    def test_newer_snapshot_replaces_the_transfer_only_if_the_member_has_no_room(self) -> None:
        first = self.oldest().chunk.last
        self.write_and_purge()
        self.accept(2)
        self.reply("busy")
        self.assertEqual(self.oldest().chunk.last, first)
        self.reply("full")
        self.assertGreater(self.oldest().chunk.last, first)

    def test_transfer_ends_if_the_member_knows_a_later_term(self) -> None:
        self.accept(2)
        self.reply("stale")
        self.assertNotEqual(self.oldest().chunk.manifest, b"")  # the next transfer

    def test_transfer_ends_when_the_member_is_removed(self) -> None:
        self.accept(4)
        self.cluster.result(self.leader.remove_member(2))
        self.cluster.until(lambda: not self.leader.metrics().replication, 120.0)
        self.accept()
        self.assertEqual(self.in_flight(), [])

    def test_transfer_ends_only_if_it_gets_no_further_for_the_snapshot_timeout(self) -> None:
        """A part that is damaged every time makes the member go back again and again."""
        interval = self.leader._node.config.snapshot_timeout / 4
        self.accept()
        for _ in range(5):
            self.cluster.clock.advance(interval)
            self.accept()
        furthest = self.oldest().chunk.offset
        self.assertEqual(furthest, 5 * CHUNK)

        for offset in (0, furthest, 0, furthest):
            self.cluster.clock.advance(interval)
            self.reply("continue", offset)
        self.assertNotEqual(self.oldest().chunk.manifest, b"")  # the next transfer

    def test_leader_stops_if_its_snapshot_is_damaged(self) -> None:
        damage = StorageCorrupt("/data/snap", 0, "the digest is wrong")
        reader = self.leader._runtime.store.reader()
        reader.close()
        self.patch(type(reader), "read", lambda *_: fail(damage))
        self.accept()
        self.assertIs(self.cluster.result(self.leader.when_stopped(), 1.0), damage)


class VotersCase(SendingCase):
    """The member is one of three voters."""

    voters = (1, 2, 3)

    def let_a_member_fall_behind(self) -> None:
        behind, self.other = self.cluster.followers()
        self.cluster.isolate(behind)
        self.write_and_purge()
        self.cluster.network.heal()
        self.cluster.network.cut(self.other.peer_address, behind.peer_address)


class ShortTimeoutTests(VotersCase):
    timeouts: ClassVar = {"election_timeout_min_ms": 200, "election_timeout_max_ms": 400, "heartbeat_interval_ms": 50}

    def test_leader_waits_for_a_member_that_is_busy_for_long(self) -> None:
        self.cluster.step = 0.02
        term = self.leader.metrics().term
        self.accept()
        self.loses_appends_to = self.other.peer_address
        _ = self.leader.propose(["set", "a", 1]).addErrback(lambda _: None)
        for _ in range(8):
            self.reply("busy")
            self.assertEqual((self.leader.is_leader, self.leader.metrics().term), (True, term))


class LeadershipTests(VotersCase):
    def leads_without_commits(self, each_second: Callable[[int], None]) -> bool:
        """Let commits depend on the transfer for a while; return whether the leader still leads."""
        term = self.leader.metrics().term
        self.accept()
        self.loses_appends_to = self.other.peer_address
        _ = self.leader.propose(["set", "a", 1]).addErrback(lambda _: None)
        for second in range(1, 13):
            each_second(second)
            self.cluster.run(1.0, step=0.5)
            if not self.leader.is_leader:
                return False
        return self.leader.metrics().term == term

    def test_leader_waits_for_a_member_that_accepts_chunks(self) -> None:
        self.assertTrue(self.leads_without_commits(lambda _: self.accept()))

    def test_leader_waits_for_a_chunk_that_arrives_slowly(self) -> None:
        self.assertTrue(self.leads_without_commits(lambda second: self.oldest().progress(second)))

    def test_leader_waits_for_a_member_that_is_busy(self) -> None:
        self.assertTrue(self.leads_without_commits(lambda _: self.reply("busy")))

    def test_leader_does_not_wait_for_a_transfer_that_gets_no_further(self) -> None:
        def stay_at_the_start(_second: int) -> None:
            if self.in_flight():
                self.reply("continue")

        self.assertFalse(self.leads_without_commits(stay_at_the_start))

    def test_transfer_of_a_later_term_replaces_the_earlier_one(self) -> None:
        self.accept(3)
        self.cluster.step = 0.02
        self.cluster.result(self.leader.transfer_leadership(self.other.node_id))
        self.cluster.result(self.cluster.leader().transfer_leadership(self.leader.node_id))
        term = self.cluster.leader().metrics().term
        self.cluster.until(lambda: self.calls[-1].chunk.term == term)
        self.assertEqual(self.in_flight(), [self.calls[-1]])
