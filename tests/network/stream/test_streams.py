"""The client and server ends of a stream, on an in-memory connection."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.turns import turn
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus.errors import ClusterMismatch, InvalidMessage, NodeRemoved, NodeStopped, PeerUnreachable
from zlayer_consensus.network import (
    Envelope,
    ForwardedOutcome,
    ProposeReply,
    RpcReply,
    RpcRequest,
    encode_request,
    request_limits,
)
from zlayer_consensus.network._errors import encode_error
from zlayer_consensus.network._stream import _client, _server
from zlayer_consensus.network._stream._client import ClientStream
from zlayer_consensus.network._stream._frames import NUMBERS, REQUEST, Traffic, frame_header, request_frame_limits
from zlayer_consensus.network._stream._server import SILENCE_TIMEOUT, ServerStream
from zlayer_consensus.raft import NO_LOG, AppendRequest, Entry, EntryKind, ReadIndexReply, ReadIndexRequest, RunId
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES, REQUESTS, RecordingService

LARGE = AppendRequest(5, 1, 0, NO_LOG, (Entry.make(1, 5, EntryKind.COMMAND, bytes(1 << 20)),), 0)


class Wire:
    """One end of a connection. Data is delivered by :meth:`StreamTestCase.pump`, while the other end reads."""

    BUFFER = 1 << 16

    def __init__(self) -> None:
        self.other: Wire
        self.protocol: Any
        self.producer: Any = None
        self.sent = b""
        self.reads = True
        self.open = True
        self.paused = False

    def write(self, data: bytes) -> None:
        if self.open:
            self.sent += data
            if self.producer is not None and len(self.sent) > self.BUFFER and not self.paused:
                self.paused = True
                self.producer.pauseProducing()

    def writeSequence(self, chunks: tuple[bytes, ...]) -> None:
        self.write(b"".join(chunks))

    def registerProducer(self, producer: Any, _streaming: bool) -> None:
        self.producer = producer

    def unregisterProducer(self) -> None:
        self.producer = None

    def pauseProducing(self) -> None:
        self.reads = False

    def resumeProducing(self) -> None:
        self.reads = True

    def loseConnection(self) -> None:
        self.open = False

    abortConnection = loseConnection

    def flush(self) -> bool:
        """Deliver what was sent; return whether there was anything."""
        if not (self.sent and self.other.reads):
            return False
        data, self.sent = self.sent, b""
        self.other.protocol.dataReceived(data)
        if self.paused:
            self.paused = False
            self.producer.resumeProducing()
        return True


class StreamTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.node = RecordingService()
        self.ended: list[ClientStream] = []
        self.died: list[float] = []
        self.arrived: list[int] = []
        self.refusals: list[str] = []
        self.due = [0.0]
        self.client = ClientStream(
            "peer:1",
            ENVELOPE,
            1,
            seconds=self.clock.seconds,
            ping_timeout=5.0,
            idle_timeout=50.0,
            due=self.due.append,
            ended=self.ended.append,
            died=self.died.append,
            traffic=(called := Traffic()),
        )
        self.traffic = called, Traffic()
        limits = request_frame_limits(request_limits())
        self.budget = TimeBudget(self.clock)
        self.server = ServerStream(
            self.node, ENVELOPE, 1, limits, self.refuse, self.clock, self.budget, traffic=self.traffic[1]
        )
        self.here, self.there = Wire(), Wire()
        self.here.other, self.there.other = self.there, self.here
        for wire, protocol in ((self.here, self.client), (self.there, self.server)):
            wire.protocol = protocol
            protocol.makeConnection(wire)

    def refuse(self, failure: Failure, name: str, _body: bytes | None) -> tuple[int, bytes]:
        assert failure.value is not None
        self.refusals.append(name)
        return encode_error(failure.value)

    def pump(self) -> None:
        while self.here.flush() or self.there.flush():
            pass

    def pass_time(self, seconds: float) -> None:
        """Advance the clock, and check the client's timeouts whenever they are due."""
        end = self.clock.seconds() + seconds
        while min(self.due) <= end:
            self.clock.advance(max(0.0, min(self.due) - self.clock.seconds()))
            self.due[:] = [self.client.check_timeouts(self.clock.seconds())]
            self.pump()
        self.clock.advance(end - self.clock.seconds())
        self.pump()

    def call(self, request: RpcRequest, timeout: float = 1.0, envelope: Envelope = ENVELOPE) -> Deferred[RpcReply]:
        return self.client.call(envelope, request, timeout, self.arrived.append)

    def unreachable(self, call: Deferred[RpcReply], *, sent: bool) -> str:
        error: Any = self.failureResultOf(call, PeerUnreachable).value
        self.assertIs(error.sent, sent, error)
        return str(error)


class CallTests(StreamTestCase):
    def test_replies_that_arrive_out_of_order_are_matched_to_their_calls(self) -> None:
        self.node.hold()
        calls = [self.call(ReadIndexRequest(5, number)) for number in range(3)]
        self.pump()
        for request, held in reversed(self.node.held):
            assert isinstance(request, ReadIndexRequest)
            held.callback(ReadIndexReply(5, request.context, 7))
            self.pump()
        self.assertEqual([self.successResultOf(call).context for call in calls], [0, 1, 2])  # type: ignore[union-attr]

    def test_both_ends_record_the_same_byte_counts_for_each_other(self) -> None:
        for name in ("vote", "append"):
            _ = self.call(REQUESTS[name])
            self.pump()
        here, there = self.traffic
        caller, called = ENVELOPE.sender_id, ENVELOPE.target_id
        self.assertGreater(here.sent[called], 50)
        self.assertEqual((here.sent[called], here.received[called]), (there.received[caller], there.sent[caller]))

    def test_stream_accepts_a_changed_run_id_but_refuses_a_changed_cluster_id(self) -> None:
        """Everything in the envelope except the run ids is checked once, when the connection is opened."""
        older = replace(ENVELOPE, sender_run_id=RunId(2, b"2" * 8))
        for envelope in (ENVELOPE, older, ENVELOPE):
            self.assertTrue(self.client.serves(envelope))
            call = self.call(REQUESTS["vote"], envelope=envelope)
            self.pump()
            self.assertEqual(self.successResultOf(call), REPLIES["vote"])
        self.assertEqual([envelope for envelope, _ in self.node.arrived], [ENVELOPE, older, ENVELOPE])
        other = replace(ENVELOPE, cluster_id=b"x" * 16)
        self.assertFalse(self.client.serves(other))
        call = self.call(REQUESTS["vote"], envelope=other)
        self.pump()
        self.failureResultOf(call, InvalidMessage)
        self.assertEqual(len(self.node.arrived), 3)

    @pytest.mark.slow
    def test_request_that_is_too_large_is_not_sent(self) -> None:
        entry = Entry.make(1, 5, EntryKind.COMMAND, bytes(18 << 20))
        self.failureResultOf(self.call(AppendRequest(5, 1, 0, NO_LOG, (entry,), 0)), InvalidMessage)
        self.assertEqual(self.here.sent, b"")

    def test_lost_connection_fails_all_calls_in_flight(self) -> None:
        self.node.hold()
        calls = [self.call(REQUESTS["append"]) for _ in range(3)]
        self.pump()
        self.client.connectionLost(Failure(ConnectionDone()))
        for call in calls:
            self.unreachable(call, sent=True)
        self.assertEqual(self.ended, [self.client])

    def test_errback_may_cancel_another_call_when_connection_is_lost(self) -> None:
        calls = [self.call(REQUESTS["append"]) for _ in range(2)]
        _ = calls[0].addErrback(lambda _: calls[1].cancel())
        self.client.connectionLost(Failure(ConnectionDone()))
        self.failureResultOf(calls[1], CancelledError)


class SlowPeerTests(StreamTestCase):
    """The peer stops reading for a while."""

    def setUp(self) -> None:
        super().setUp()
        self.there.reads = False
        self.first = self.call(LARGE)  # fills the transport's buffer

    def test_requests_are_queued_until_peer_reads_again(self) -> None:
        before = len(self.here.sent)
        call = self.call(REQUESTS["append"])
        self.assertEqual(len(self.here.sent), before)
        self.there.reads = True
        self.pump()
        self.assertEqual(self.successResultOf(call), REPLIES["append"])

    def test_request_that_times_out_in_queue_is_reported_as_not_sent(self) -> None:
        late = self.call(REQUESTS["append"], 0.1)
        self.pass_time(0.2)
        self.unreachable(late, sent=False)
        self.unreachable(self.first, sent=True)

    def test_request_that_is_cancelled_is_never_sent(self) -> None:
        cancelled = self.call(REQUESTS["append"])
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        self.there.reads = True
        self.pump()
        self.assertEqual([request for _, request in self.node.arrived], [LARGE])
        self.successResultOf(self.first)

    def test_requests_beyond_the_queue_size_limit_fail_as_not_sent(self) -> None:
        self.patch(_client, "_MAX_WAITING", 3 << 20)
        waiting = [self.call(LARGE) for _ in range(4)]
        self.assertIn("does not read", self.unreachable(waiting.pop(), sent=False))
        self.unreachable(waiting.pop(), sent=False)
        self.there.reads = True
        self.pump()
        for call in waiting:
            self.successResultOf(call)


class SlowLinkTests(StreamTestCase):
    """The link carries 50 kB per second, so a large request takes twenty times its timeout."""

    def trickle(self, wire: Wire, seconds: int) -> None:
        for _ in range(5 * seconds):
            data, wire.sent = wire.sent[:10_000], wire.sent[10_000:]
            if data:
                wire.other.protocol.dataReceived(data)
            if wire.paused and not wire.sent:
                wire.paused = False
                wire.producer.resumeProducing()
            wire.other.flush()
            self.clock.advance(0.2)
            self.client.check_timeouts(self.clock.seconds())

    def test_slow_request_does_not_time_out_while_it_makes_progress(self) -> None:
        calls = [self.call(LARGE), self.call(REQUESTS["append"])]
        self.trickle(self.here, 23)
        self.assertEqual([self.successResultOf(call) for call in calls], [REPLIES["append"]] * 2)
        self.assertEqual(self.arrived, sorted(set(self.arrived)))
        self.assertGreater(self.arrived[-1], 1_000_000)

    def test_request_times_out_when_its_progress_stops(self) -> None:
        call = self.call(LARGE)
        self.trickle(self.here, 10)
        self.assertNoResult(call)
        self.there.reads = False
        self.pass_time(1.1)
        self.unreachable(call, sent=True)

    def test_slow_reply_does_not_time_out_while_it_makes_progress(self) -> None:
        reply = ProposeReply((ForwardedOutcome("", bytes(1 << 20), 1),))
        self.node.handler = lambda *_: succeed(reply)
        call = self.call(REQUESTS["propose"])
        self.trickle(self.there, 23)
        self.assertEqual(self.successResultOf(call), reply)

    def test_progress_of_later_call_does_not_extend_earlier_timeout(self) -> None:
        self.node.hold()
        call = self.call(REQUESTS["append"])
        _ = self.call(LARGE).addErrback(lambda _: None)
        self.trickle(self.here, 2)
        self.assertIn("no reply within 1 s", self.unreachable(call, sent=True))


class SilentPeerTests(StreamTestCase):
    def test_connection_to_silent_peer_is_closed_when_a_call_times_out(self) -> None:
        self.node.hold()
        call, other = self.call(REQUESTS["heartbeat"], 0.75), self.call(REQUESTS["status"], 60.0)
        self.there.reads = False
        self.pass_time(0.74)
        self.assertEqual(self.ended, [])
        self.pass_time(0.02)
        for each in (call, other):
            self.unreachable(each, sent=True)
        self.assertEqual((self.ended, self.here.open), ([self.client], False))

    def test_forwarded_call_survives_a_late_pong_but_the_stream_takes_no_new_calls(self) -> None:
        self.there.reads = False
        late, forwarded = self.call(REQUESTS["status"], 0.75), self.call(REQUESTS["read-index"], 60.0)
        self.pass_time(4.9)
        self.unreachable(late, sent=True)
        self.assertEqual((self.died, self.client.serves(ENVELOPE)), ([0.0], False))
        self.there.reads = True
        self.pump()
        self.assertEqual(self.successResultOf(forwarded), REPLIES["read-index"])
        self.pass_time(5.1)
        self.assertEqual(self.ended, [self.client])

    def test_slow_call_times_out_without_closing_connection(self) -> None:
        """A peer that still responds to pings is alive, so the other calls on the connection can still succeed."""
        self.node.hold()
        call, other = self.call(REQUESTS["append"], 5.0), self.call(REQUESTS["append"], 300.0)
        self.pump()
        self.pass_time(290.0)
        self.assertIn("no reply within 5 s", self.unreachable(call, sent=True))
        self.assertEqual(self.ended, [])
        self.node.held[1][1].callback(REPLIES["append"])
        self.pump()
        self.assertEqual(self.successResultOf(other), REPLIES["append"])

    def test_queued_call_fails_early_if_peer_stops_reading_and_no_call_is_in_flight(self) -> None:
        """The client must detect the stalled socket, even though the only request that it sent was cancelled."""
        self.there.reads = False
        self.call(LARGE).addErrback(lambda _: None).cancel()
        call = self.call(REQUESTS["append"], 600.0)
        self.pass_time(10.1)
        self.assertIn("stopped responding", self.unreachable(call, sent=False))
        self.assertEqual(self.died, [0.0])

    def test_idle_stream_is_closed_when_another_connection_has_died(self) -> None:
        """An idle stream is kept only if it has received data since the other connection to the peer went silent."""
        self.successResultOf(self.completed_call())
        self.client.suspect(silent_since=0.0)
        self.assertEqual(self.ended, [])
        self.pass_time(2.0)
        self.client.suspect(silent_since=1.0)
        self.assertEqual((self.ended, self.died), ([self.client], []))

    def test_busy_stream_is_pinged_when_another_connection_dies_and_fails_without_a_pong(self) -> None:
        self.node.hold()
        call = self.call(REQUESTS["append"], 600.0)
        for reads in (True, False):
            self.pass_time(1.0)
            self.assertNoResult(call)
            self.there.reads = reads
            self.client.suspect(silent_since=self.clock.seconds() - 0.75)
            self.pump()
        self.pass_time(0.76)
        self.unreachable(call, sent=True)

    def test_unused_connection_is_closed(self) -> None:
        self.successResultOf(self.completed_call())
        self.pass_time(101.0)
        self.assertEqual((self.ended, self.here.open), ([self.client], False))

    def test_keep_open_prevents_the_idle_timeout_until_the_peer_stops_responding(self) -> None:
        for _ in range(20):
            self.client.keep_open()
            self.pump()
            self.pass_time(20.0)
        self.assertEqual((self.ended, self.there.open), ([], True))
        self.there.reads = False
        self.client.keep_open()
        self.pass_time(5.1)
        self.assertEqual(self.ended, [self.client])

    def completed_call(self) -> Deferred[RpcReply]:
        call = self.call(REQUESTS["vote"])
        self.pump()
        return call


class ServerTests(StreamTestCase):
    def test_server_stops_reading_until_caller_reads_its_replies(self) -> None:
        self.patch(Wire, "BUFFER", 1)
        self.here.reads = False
        calls = [self.call(REQUESTS["vote"])]
        self.here.flush()
        calls.append(self.call(REQUESTS["vote"]))
        self.pump()
        self.assertEqual(len(self.node.arrived), 1)
        self.here.reads = True
        self.pump()
        for call in calls:
            self.successResultOf(call)

    def test_connection_is_closed_when_unread_replies_exceed_limit(self) -> None:
        """The stream reports the size of unread replies to the listener, and closes just above the limit."""
        kept: list[int] = []
        self.server.report_memory = kept.append
        self.patch(_server, "_MAX_UNREAD", 1000)
        self.patch(self.there, "BUFFER", 1)
        self.node.hold()
        for _ in range(20):
            _ = self.call(REQUESTS["vote"]).addErrback(lambda _: None)
        self.here.flush()
        self.here.reads = False
        for _, held in self.node.held:
            held.callback(REPLIES["vote"])
        self.assertFalse(self.there.open)
        self.assertTrue(1000 < max(kept) < 1500, kept)

    def test_connection_from_silent_caller_is_closed(self) -> None:
        self.clock.advance(SILENCE_TIMEOUT - 1)
        self.assertTrue(self.there.open)
        self.clock.advance(1)
        self.assertFalse(self.there.open)

    def test_requests_in_one_packet_are_spread_over_reactor_turns(self) -> None:
        """All streams of a listener share the time of a turn: here 10 ms, and 3 ms for a request."""
        reply = self.node.handler

        def slowly(envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
            self.clock.rightNow += 0.003
            return reply(envelope, request)

        self.node.handler = slowly
        for _ in range(10):
            _ = self.call(REQUESTS["vote"]).addErrback(lambda _: None)
        self.here.flush()
        self.assertEqual((len(self.node.arrived), self.there.reads), (4, False))
        others: list[str] = []
        self.budget.later(lambda: others.append("another stream"), caller="another host")
        turn(self.clock)
        self.assertEqual((len(self.node.arrived), self.there.reads, others), (8, False, []))
        turn(self.clock)
        self.assertEqual((len(self.node.arrived), self.there.reads, others), (10, True, ["another stream"]))

    def test_queued_requests_of_a_lost_connection_are_dropped(self) -> None:
        kept: list[int] = []
        self.server.report_memory = kept.append
        while not self.budget.over:
            self.clock.rightNow += 1.0
        call = self.call(REQUESTS["vote"])
        self.here.flush()
        self.assertEqual(len(kept), 1)
        self.client.connectionLost(Failure(ConnectionDone()))
        self.server.connectionLost(Failure(ConnectionDone()))
        self.clock.advance(0)
        self.assertEqual((self.node.arrived, len(kept)), ([], 1))
        self.unreachable(call, sent=True)

    def test_unadmitted_sender_is_refused_before_body_is_buffered(self) -> None:
        def admit(*_: object) -> None:
            raise NodeRemoved(1)

        self.patch(self.node, "admit", admit)
        kept: list[int] = []
        self.server.report_memory = kept.append
        call = self.call(LARGE)
        data, self.here.sent = self.here.sent, b""
        for at in range(0, len(data), 10_000):
            self.server.dataReceived(data[at : at + 10_000])
        self.pump()
        self.assertEqual(self.failureResultOf(call, NodeRemoved).value.attributes(), {"node_id": 1})
        self.assertEqual((self.node.arrived, kept), ([], []))

    def test_oversized_frame_is_refused_and_closes_connection(self) -> None:
        """The data after such a frame cannot be parsed."""
        limit = request_limits()["vote"]
        call = self.call(REQUESTS["vote"])
        self.here.sent = frame_header(REQUEST, NUMBERS["vote"], 0, 1, limit + 1) + bytes(limit + 1)
        self.pump()
        self.assertIn("413", str(self.failureResultOf(call, InvalidMessage).value))
        self.assertFalse(self.there.open)

    def test_frame_whose_body_has_another_call_number_is_refused(self) -> None:
        body = encode_request(ENVELOPE, REQUESTS["vote"], 5)[1]
        call = self.call(REQUESTS["vote"])
        self.here.sent = frame_header(REQUEST, NUMBERS["vote"], 0, 1, len(body)) + body
        self.pump()
        self.failureResultOf(call, InvalidMessage)
        self.assertEqual((self.node.arrived, self.refusals), ([], ["vote"]))

    def test_stream_to_stopped_node_closes_after_last_reply(self) -> None:
        """A stream to a stopped node takes no new calls, because another node may start at that address."""
        self.node.hold()
        calls = [self.call(REQUESTS["vote"], 9.0) for _ in range(2)]
        self.pump()
        for (_, held), call in zip(self.node.held, calls, strict=True):
            self.assertTrue(self.here.open)
            held.errback(NodeStopped())
            self.pump()
            self.pass_time(0.1)
            self.failureResultOf(call, NodeStopped)
            self.assertFalse(self.client.serves(ENVELOPE))
        self.pass_time(9.0)
        self.assertFalse(self.here.open)

    def test_caller_gets_the_error_class_that_the_peer_raised(self) -> None:
        def fail(_envelope: Envelope, _request: RpcRequest) -> Deferred[RpcReply]:
            raise ClusterMismatch("aa", "bb")

        self.node.handler = fail
        call = self.call(REQUESTS["vote"])
        self.pump()
        self.failureResultOf(call, ClusterMismatch)
