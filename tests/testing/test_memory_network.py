"""
Tests for the in-memory network: the faults that it injects, and that they depend only on the seed. The contract tests
for all transports cover it too.
"""

from collections.abc import Callable
from random import Random

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from zlayer_consensus.errors import (
    PeerUnreachable,
)
from zlayer_consensus.network import Envelope, IRaftService, RpcReply, RpcRequest
from zlayer_consensus.raft import (
    NO_LOG,
    AppendReply,
    AppendRequest,
    Entry,
    EntryKind,
    HeartbeatReply,
    HeartbeatRequest,
    RunId,
)
from zlayer_consensus.testing import MemoryNetwork

RUN_ID = RunId(1, b"l" * 8)
ONE_TO_TWO = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, RUN_ID)


@implementer(IRaftService)
class Recorder:
    """A service that replies to heartbeats and records their round numbers."""

    def __init__(self, node_id: int, respond: Callable[[HeartbeatRequest], Deferred[RpcReply]] | None = None) -> None:
        self.node_id = node_id
        self.rounds: list[int] = []
        self.envelopes: list[Envelope] = []
        self.disconnections = 0
        self._respond = respond

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        """Admit every peer."""

    def disconnected(self, envelope: Envelope) -> None:
        self.disconnections += 1

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        if isinstance(request, AppendRequest):
            return succeed(AppendReply(request.term, request.stream, request.seq, True, 1, NO_LOG, 1))
        assert isinstance(request, HeartbeatRequest)
        self.envelopes.append(envelope)
        self.rounds.append(request.round)
        if self._respond is not None:
            return self._respond(request)
        return succeed(HeartbeatReply(request.term, request.round, 9, 9))


class NetworkTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.network = self.make(1)
        self.service = Recorder(2)
        self.network.attach("two", self.service)
        self.one = self.network.endpoint("one")

    def make(self, seed: int) -> MemoryNetwork:
        return MemoryNetwork(self.clock, Random(seed))

    def heartbeat(self, round: int = 1, timeout: float = 1.0) -> Deferred[RpcReply]:
        return self.one.call("two", ONE_TO_TWO, HeartbeatRequest(3, 0, round), timeout)

    def assert_lost(self, call: Deferred[RpcReply], sent: bool = True) -> PeerUnreachable:
        error = self.failureResultOf(call, PeerUnreachable).value
        self.assertIs(error.sent, sent)
        self.assertEqual(error.address, "two")
        return error  # type: ignore[no-any-return]


class DeliveryTests(NetworkTestCase):
    def test_request_and_reply_are_each_delayed_by_the_link_in_their_own_direction(self) -> None:
        self.network.link("one", "two").delay = (0.25, 0.25)
        self.network.link("two", "one").delay = (0.5, 0.5)
        call = self.heartbeat()
        self.clock.advance(0.25)
        self.assertEqual(self.service.rounds, [1])
        self.clock.advance(0.25)
        self.assertNoResult(call)
        self.clock.advance(0.25)
        self.successResultOf(call)

    def test_network_reports_arrival_time_of_the_last_message_in_transit(self) -> None:
        self.network.link("one", "two").delay = (0.25, 0.25)
        self.network.link("two", "one").delay = (0.5, 0.5)
        self.assertEqual(self.network.latest, 0.0)
        first = self.heartbeat()
        self.clock.advance(0.1)
        self.assertEqual(self.network.latest, 0.25)
        self.clock.advance(0.2)
        self.assertAlmostEqual(self.network.latest, 0.8)
        self.network.clog("one", "two")
        second = self.heartbeat(timeout=5.0)
        self.clock.advance(1.0)
        self.network.unclog("one", "two")
        self.assertAlmostEqual(self.network.latest, 1.55)
        self.clock.pump([0.25, 0.5])
        self.successResultOf(first)
        self.successResultOf(second)

    def test_random_delays_reorder_messages(self) -> None:
        self.network.default.delay = (0.0, 0.5)
        calls = [self.heartbeat(n) for n in range(20)]
        self.clock.pump([0.01] * 200)
        self.assertEqual(sorted(self.service.rounds), list(range(20)))
        self.assertNotEqual(self.service.rounds, list(range(20)))
        self.assertEqual(
            [self.successResultOf(call) for call in calls], [HeartbeatReply(3, n, 9, 9) for n in range(20)]
        )

    def test_same_seed_gives_the_same_deliveries_and_losses(self) -> None:
        def run(seed: int) -> list[object]:
            network, service = self.make(seed), Recorder(2)
            network.attach("two", service)
            network.default.delay = (0.0, 0.5)
            network.default.loss = network.default.duplicate = 0.3
            outcomes: list[object] = []
            one = network.endpoint("one")
            for n in range(30):
                call = one.call("two", ONE_TO_TWO, HeartbeatRequest(3, 0, n), 1.0)
                _ = call.addBoth(lambda result: outcomes.append(getattr(result, "round", type(result))))
            self.clock.pump([0.01] * 200)
            self.assertEqual(len(outcomes), 30)
            return [service.rounds, outcomes]

        self.assertEqual(run(5), run(5))
        self.assertNotEqual(run(5), run(6))


class FaultTests(NetworkTestCase):
    def test_call_times_out_if_the_request_is_lost(self) -> None:
        self.network.link("one", "two").loss = 1.0
        call = self.heartbeat(timeout=1.0)
        self.clock.advance(0.9)
        self.assertNoResult(call)
        self.clock.advance(0.1)
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [])

    def test_request_is_executed_but_call_fails_if_the_reply_is_lost(self) -> None:
        self.network.link("one", "two").reply_loss = 1.0
        call = self.heartbeat()
        self.clock.pump([0.5, 0.5])
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [1])

    def test_call_is_executed_but_fails_if_only_the_return_path_is_cut(self) -> None:
        self.network.cut("two", "one")
        call = self.heartbeat()
        self.clock.pump([0.5, 0.5])
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [1])

    def test_partition_drops_messages_until_it_is_healed(self) -> None:
        self.network.partition(["one", "three"], ["two"])
        calls = [self.heartbeat(1)]
        self.clock.advance(1)
        self.network.heal("three")
        calls.append(self.heartbeat(2))
        self.clock.advance(1)
        self.network.heal()
        calls.append(self.heartbeat(3))
        self.clock.pump([0, 0])
        self.assert_lost(calls[0])
        self.assert_lost(calls[1])
        self.successResultOf(calls[2])
        self.assertEqual(self.service.rounds, [3])

    def test_message_in_transit_is_lost_when_the_link_is_cut(self) -> None:
        self.network.default.delay = (0.5, 0.5)
        call = self.heartbeat()
        self.clock.advance(0.25)
        self.network.cut("one", "two")
        self.clock.pump([0.25, 0.5])
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [])

    def test_request_that_timed_out_is_still_executed(self) -> None:
        self.network.default.delay = (2.0, 2.0)
        call = self.heartbeat(timeout=1.0)
        self.clock.advance(1)
        self.assert_lost(call)
        self.clock.advance(1)
        self.assertEqual(self.service.rounds, [1])
        self.clock.advance(2)

    def test_duplicated_request_is_executed_twice_but_completes_the_call_once(self) -> None:
        self.network.link("one", "two").duplicate = 1.0
        call = self.heartbeat()
        self.clock.pump([0, 0])
        self.successResultOf(call)
        self.assertEqual(self.service.rounds, [1, 1])

    def test_reply_from_a_replaced_node_is_dropped(self) -> None:
        """Once another node has taken over the address, a late reply from the old node is not delivered (J-12)."""
        waiting: Deferred[RpcReply] = Deferred()
        self.network.attach("two", Recorder(2, lambda _: waiting))
        call = self.heartbeat()
        self.clock.advance(0)
        self.network.attach("two", self.service)
        waiting.callback(HeartbeatReply(3, 1, 7, 7))
        self.clock.pump([0, 0])
        self.assert_lost(call)

    def test_call_fails_at_once_as_refused_if_the_link_rejects_connections(self) -> None:
        self.network.link("one", "two").rejects = True
        call = self.heartbeat()
        self.clock.advance(0)
        self.assertTrue(self.assert_lost(call, sent=False).refused)
        self.assertEqual(self.service.rounds, [])


class StreamTests(NetworkTestCase):
    """Tests for the real stream protocol over simulated connections."""

    def make(self, seed: int) -> MemoryNetwork:
        return MemoryNetwork(self.clock, Random(seed), streams=True)

    def setUp(self) -> None:
        super().setUp()
        self.network.attach("one", Recorder(1))
        calls = [self.heartbeat(0), self.append(0)]  # their replies open the streams
        self.wait(0.01)
        for call in calls:
            self.successResultOf(call)
        self.service.rounds.clear()

    def append(self, size: int, progress: Callable[[int], object] | None = None) -> Deferred[RpcReply]:
        entry = Entry.make(1, 3, EntryKind.NOOP, bytes(size), 0, 0)
        return self.one.call("two", ONE_TO_TWO, AppendRequest(3, 1, 0, NO_LOG, (entry,), 0), 1.0, progress)

    def wait(self, seconds: float) -> None:
        """Advance the clock by ``seconds``, stopping at each delayed call."""
        end = self.clock.seconds() + seconds
        while (due := min((call.getTime() for call in self.clock.getDelayedCalls()), default=end)) < end:
            self.clock.advance(due - self.clock.seconds())
        self.clock.advance(end - self.clock.seconds())

    def test_messages_keep_their_order_despite_delays_and_losses(self) -> None:
        self.network.default.delay, self.network.default.loss = (0.0, 0.5), 0.2
        calls = [self.heartbeat(n, timeout=30.0) for n in range(40)]
        self.wait(30.0)
        self.assertEqual(self.service.rounds, list(range(40)))
        for call in calls:
            self.successResultOf(call)

    def test_large_request_on_a_narrow_link_reports_progress_and_lets_heartbeats_pass(self) -> None:
        self.network.link("one", "two").bandwidth = 10_000
        arrived: list[int] = []
        append, heartbeat = self.append(30_000, arrived.append), self.heartbeat()
        self.wait(0.1)
        self.successResultOf(heartbeat)
        self.wait(2.8)
        self.assertNoResult(append)
        self.assertGreater(arrived[-1], 25_000)
        self.wait(0.2)
        self.successResultOf(append)

    def test_lost_large_frame_blocks_only_its_own_stream(self) -> None:
        """
        The link drops large frames. A small append behind the large one fails too, but heartbeats have their own stream
        and still arrive.
        """
        self.network.link("one", "two").max_bytes = 1400
        large, small, heartbeat = self.append(1500), self.append(0), self.heartbeat()
        self.wait(1.1)
        self.successResultOf(heartbeat)
        self.assert_lost(large)
        self.assert_lost(small)

    def test_request_queued_behind_a_full_send_buffer_fails_as_not_sent(self) -> None:
        self.network.cut("one", "two")
        first, second = self.append(100_000), self.append(0)
        self.wait(1.1)
        self.assert_lost(first)
        self.assert_lost(second, sent=False)

    def test_connection_reset_fails_pending_call_notifies_the_service_and_allows_reconnecting(self) -> None:
        self.network.default.delay = (0.1, 0.1)
        call = self.heartbeat()
        self.network.sever("one", "two")
        self.wait(0.01)
        self.assert_lost(call)
        self.assertGreater(self.service.disconnections, 0)
        call = self.heartbeat(7)
        self.wait(0.5)
        self.successResultOf(call)
        self.assertEqual(self.service.rounds, [7])

    def test_silently_dropped_connection_is_detected_by_a_ping(self) -> None:
        """After one call times out, an unanswered ping fails the other pending call early. The next call succeeds."""
        self.network.sever("one", "two", silent=True)
        first, second = self.heartbeat(1, timeout=1.0), self.heartbeat(2, timeout=30.0)
        self.wait(1.1)
        self.assert_lost(first)
        self.assertEqual(self.assert_lost(second).reason, "it has stopped responding")
        third = self.heartbeat(3)
        self.wait(0.01)
        self.successResultOf(third)
        self.assertEqual((self.service.rounds, self.service.disconnections), ([3], 0))

    def test_service_receives_pending_request_and_a_disconnection_when_the_caller_is_killed(self) -> None:
        self.network.default.delay = (0.1, 0.1)
        call = self.heartbeat()
        self.network.kill("one")
        self.wait(2.0)
        self.assertNoResult(call)
        self.assertEqual(self.service.rounds, [1])
        self.assertGreater(self.service.disconnections, 0)

    def test_service_sees_no_disconnection_when_the_caller_loses_power(self) -> None:
        self.network.kill("one", silent=True)
        self.wait(2.0)
        self.assertEqual(self.service.disconnections, 0)
