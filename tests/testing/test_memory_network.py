"""
The in-memory network: what it may do to messages, and that a seed decides it all. It is under the contract of all
transports, too.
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
from zlayer_consensus.raft import HeartbeatReply, HeartbeatRequest, RunId
from zlayer_consensus.testing import MemoryNetwork

LIFE = RunId(1, b"l" * 8)
ONE_TO_TWO = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, LIFE)


@implementer(IRaftService)
class Recorder:
    """Answers heartbeats, and keeps the rounds that it saw."""

    def __init__(self, node_id: int, answer: Callable[[HeartbeatRequest], Deferred[RpcReply]] | None = None) -> None:
        self.node_id = node_id
        self.rounds: list[int] = []
        self.envelopes: list[Envelope] = []
        self._answer = answer

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        """Admit everybody."""

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        assert isinstance(request, HeartbeatRequest)
        self.envelopes.append(envelope)
        self.rounds.append(request.round)
        if self._answer is not None:
            return self._answer(request)
        return succeed(HeartbeatReply(request.term, request.round, 9, 9))


class Case(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.network = self.make(1)
        self.service = Recorder(2)
        self.network.attach("two", self.service)
        self.one = self.network.endpoint("one")

    def make(self, seed: int) -> MemoryNetwork:
        return MemoryNetwork(self.clock, Random(seed))

    def beat(self, round: int = 1, timeout: float = 1.0) -> Deferred[RpcReply]:
        return self.one.call("two", ONE_TO_TWO, HeartbeatRequest(3, 0, round), timeout)

    def assert_lost(self, call: Deferred[RpcReply], sent: bool = True) -> PeerUnreachable:
        error = self.failureResultOf(call, PeerUnreachable).value
        self.assertIs(error.sent, sent)
        self.assertEqual(error.address, "two")
        return error  # type: ignore[no-any-return]


class DeliveryTests(Case):
    def test_delay_is_drawn_per_message_and_direction(self) -> None:
        self.network.link("one", "two").delay = (0.25, 0.25)
        self.network.link("two", "one").delay = (0.5, 0.5)
        call = self.beat()
        self.clock.advance(0.25)
        self.assertEqual(self.service.rounds, [1])
        self.clock.advance(0.25)
        self.assertNoResult(call)
        self.clock.advance(0.25)
        self.successResultOf(call)

    def test_it_says_until_when_what_was_sent_is_on_its_way(self) -> None:
        self.network.link("one", "two").delay = (0.25, 0.25)
        self.network.link("two", "one").delay = (0.5, 0.5)
        self.assertEqual(self.network.latest, 0.0)
        first = self.beat()
        self.clock.advance(0.1)
        self.assertEqual(self.network.latest, 0.25)
        self.clock.advance(0.2)
        self.assertAlmostEqual(self.network.latest, 0.8)
        self.network.clog("one", "two")
        second = self.beat(timeout=5.0)
        self.clock.advance(1.0)
        self.network.unclog("one", "two")
        self.assertAlmostEqual(self.network.latest, 1.55)
        self.clock.pump([0.25, 0.5])
        self.successResultOf(first)
        self.successResultOf(second)

    def test_messages_overtake_each_other(self) -> None:
        self.network.default.delay = (0.0, 0.5)
        calls = [self.beat(n) for n in range(20)]
        self.clock.pump([0.01] * 200)
        self.assertEqual(sorted(self.service.rounds), list(range(20)))
        self.assertNotEqual(self.service.rounds, list(range(20)))
        self.assertEqual(
            [self.successResultOf(call) for call in calls], [HeartbeatReply(3, n, 9, 9) for n in range(20)]
        )

    def test_messages_of_a_stream_keep_their_order(self) -> None:
        """Each waits for those before it."""
        self.network.default.delay = (0.0, 0.5)
        self.network.default.streams = True
        calls = [self.beat(n) for n in range(20)]
        self.clock.pump([0.01] * 200)
        self.assertEqual(self.service.rounds, list(range(20)))
        for call in calls:
            self.successResultOf(call)

    def test_stream_that_breaks(self) -> None:
        """All its calls fail at once; what was on its way is lost, and the next call has a new connection."""
        self.network.default.streams = True
        self.network.link("one", "two").delay = (0.5, 0.5)
        calls = [self.beat(n) for n in range(3)]
        self.network.sever("one", "two")
        for call in calls:
            self.assert_lost(call)
        self.network.link("one", "two").delay = (0.0, 0.0)
        call = self.beat(7)
        self.clock.pump([0.6] * 2)
        self.successResultOf(call)
        self.assertEqual(self.service.rounds, [7])

    def test_stream_after_a_lost_message(self) -> None:
        """Nothing arrives any more, until a call has waited in vain."""
        self.network.default.streams = True
        self.network.cut("one", "two")
        first = self.beat(1, timeout=1.0)
        self.clock.advance(0.1)
        self.network.heal()
        second = self.beat(2, timeout=5.0)
        self.clock.advance(0.8)
        self.assertEqual(self.service.rounds, [])
        self.clock.advance(0.1)
        self.assert_lost(first)
        self.assert_lost(second)
        self.successResultOf(self.beat_now(3))

    def beat_now(self, round: int) -> Deferred[RpcReply]:
        call = self.beat(round)
        self.clock.pump([0.0] * 3)
        return call

    def test_seed_decides_everything(self) -> None:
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


class FaultTests(Case):
    def test_lost_request(self) -> None:
        self.network.link("one", "two").loss = 1.0
        call = self.beat(timeout=1.0)
        self.clock.advance(0.9)
        self.assertNoResult(call)
        self.clock.advance(0.1)
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [])

    def test_executed_but_reply_lost(self) -> None:
        self.network.link("one", "two").reply_loss = 1.0
        call = self.beat()
        self.clock.pump([0.5, 0.5])
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [1])

    def test_one_way_cut_loses_the_replies_of_the_other_direction(self) -> None:
        self.network.cut("two", "one")
        call = self.beat()
        self.clock.pump([0.5, 0.5])
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [1])

    def test_partition_and_heal(self) -> None:
        self.network.partition(["one", "three"], ["two"])
        calls = [self.beat(1)]
        self.clock.advance(1)
        self.network.heal("three")
        calls.append(self.beat(2))
        self.clock.advance(1)
        self.network.heal()
        calls.append(self.beat(3))
        self.clock.pump([0, 0])
        self.assert_lost(calls[0])
        self.assert_lost(calls[1])
        self.successResultOf(calls[2])
        self.assertEqual(self.service.rounds, [3])

    def test_what_is_on_its_way_when_the_link_is_cut_is_lost(self) -> None:
        self.network.default.delay = (0.5, 0.5)
        call = self.beat()
        self.clock.advance(0.25)
        self.network.cut("one", "two")
        self.clock.pump([0.25, 0.5])
        self.assert_lost(call)
        self.assertEqual(self.service.rounds, [])

    def test_request_that_timed_out_is_still_executed(self) -> None:
        self.network.default.delay = (2.0, 2.0)
        call = self.beat(timeout=1.0)
        self.clock.advance(1)
        self.assert_lost(call)
        self.clock.advance(1)
        self.assertEqual(self.service.rounds, [1])
        self.clock.advance(2)

    def test_duplicate_is_executed_twice_and_answered_once(self) -> None:
        self.network.link("one", "two").duplicate = 1.0
        call = self.beat()
        self.clock.pump([0, 0])
        self.successResultOf(call)
        self.assertEqual(self.service.rounds, [1, 1])

    def test_reply_of_a_former_node_is_dropped(self) -> None:
        """A new node at the same address does not answer for the old one (J-12)."""
        waiting: Deferred[RpcReply] = Deferred()
        self.network.attach("two", Recorder(2, lambda _: waiting))
        call = self.beat()
        self.clock.advance(0)
        self.network.attach("two", self.service)
        waiting.callback(HeartbeatReply(3, 1, 7, 7))
        self.clock.pump([0, 0])
        self.assert_lost(call)
