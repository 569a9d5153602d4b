"""A QUIC connection on a simulated network: packet loss, silent peers and limits."""

from __future__ import annotations

import gc
import select
import socket
import weakref
from random import Random
from typing import Any
from unittest import mock

import pytest
from twisted.internet import reactor
from twisted.internet.task import Clock
from twisted.trial.unittest import TestCase

from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network.quic import _connection, _server
from zlayer_consensus.network.quic._aioquic import Quic
from zlayer_consensus.network.quic._port import Address, Port
from zlayer_consensus.raft import NO_LOG, AppendRequest, Entry, EntryKind, ReadIndexRequest
from zlayer_consensus.testing._contracts._network import REQUESTS

from . import kit
from .kit import ROUND_TRIP, SERVER, SimulatedCase


def append(size: int) -> AppendRequest:
    return AppendRequest(5, 1, 0, NO_LOG, (Entry.make(1, 5, EntryKind.COMMAND, Random(size).randbytes(size)),), 0)


class LossTests(SimulatedCase):
    def test_call_completes_in_one_round_trip_when_one_packet_is_lost(self) -> None:
        """Whichever packet of an exchange is lost, the request is handled once and the reply is not delayed."""
        caller = self.connect()
        for lost in range(8):
            number = len(self.network.sent) + lost + 1
            self.network.drop = lambda _, number=number: len(self.network.sent) == number  # type: ignore[misc]
            self.assertLess(self.timed(caller.call(REQUESTS["append"])), 1.1)
            self.network.run(0.5)
        self.assertEqual(len(self.service.arrived), 8)

    @pytest.mark.slow
    def test_most_calls_take_one_round_trip_under_load_and_loss(self) -> None:
        """At 200 calls per second and 3% loss, nine calls in ten must not wait for a retransmission."""
        caller, network = self.connect(), self.network
        network.lose(0.03)
        self.timed(caller.call(append(50_000)))  # small messages must be duplicated again after a large one
        times: list[float] = []
        for _ in range(400):
            call = caller.call(REQUESTS["append"])
            _ = call.addCallback(lambda _, started: times.append(network.seconds() - started), network.seconds())
            network.run(0.005)
        network.run(1)
        self.assertEqual(len(times), 400)
        self.assertLess(sorted(times)[360], 1.1 * ROUND_TRIP)

    def test_requests_arrive_once_and_in_order_under_heavy_loss(self) -> None:
        """A loss of 15%, which starts before the handshake, neither reorders nor duplicates small or large requests."""
        self.network.lose(0.15)
        caller = self.connect()
        requests = [append(20_000) if number % 10 == 0 else ReadIndexRequest(5, number) for number in range(100)]
        calls = []
        for request in requests:
            calls.append(caller.call(request))
            self.network.run(0.01)
        for call in calls:
            self.timed(call)
        self.assertTrue([request for _, request in self.service.arrived] == requests)

    def test_large_message_is_transferred_quickly_under_loss(self) -> None:
        """At 3% loss, 1 MiB takes fewer than 15 round trips, where CUBIC would take about 120."""
        caller = self.connect()
        self.network.lose(0.03)
        self.assertLess(self.timed(caller.call(append(1 << 20))), 15)

    def test_connection_stays_open_on_satellite_link(self) -> None:
        """The silence timeouts must allow for a round trip of 700 ms."""
        self.patch(kit, "ROUND_TRIP", 0.7)
        self.network.lose(0.03)
        caller = self.connect()
        self.network.run(30)
        self.timed(caller.call(REQUESTS["vote"]))
        self.assertEqual(caller.reason, "")

    def test_encryption_keys_are_rotated_without_failing_calls(self) -> None:
        self.patch(_connection, "_KEY_DATAGRAMS", 100)
        caller = self.connect()
        self.network.lose(0.03)
        update = mock.Mock(wraps=caller.quic.request_key_update)
        self.patch(caller.quic, "request_key_update", update)
        for _ in range(60):
            self.timed(caller.call(REQUESTS["vote"]))
        self.assertGreater(update.call_count, 2)

    def test_connection_survives_change_of_caller_address(self) -> None:
        """A caller's address changes when a NAT forgets its mapping."""
        caller = self.connect()
        moved = self.network.sockets.pop(caller.port._socket.address)
        moved.address = "10.0.0.9", 9
        self.network.sockets[moved.address] = moved
        self.assertLess(self.timed(caller.call(REQUESTS["vote"])), 3)


class BusyLoopTests(SimulatedCase):
    BURST = 17
    """The most packets that aioquic's pacer releases at once: 16, and one for a rounding error."""

    def sent_in_each_turn(self, other_work: float) -> list[int]:
        """Return how many packets of a large message leave in each turn, on a LAN, if sending one takes 0.2 ms."""
        self.patch(kit, "ROUND_TRIP", 0.001)
        caller, network = self.connect(), self.network
        send, counts = caller.port.send, [0]

        def send_slowly(datagram: bytes, address: Address) -> None:
            counts[-1] += 1
            network.rightNow += 0.0002
            send(datagram, address)

        self.patch(caller.port, "send", send_slowly)
        call = caller.call(append(2 << 20))
        while not call.called:
            counts.append(0)
            network.rightNow += other_work
            network.run(1e-6)
        self.successResultOf(call)
        return counts

    @pytest.mark.slow
    def test_backlog_is_sent_in_several_bursts_in_each_turn(self) -> None:
        """With one burst for each peer, a member that lags would get entries no faster than the others."""
        self.assertGreater(max(self.sent_in_each_turn(0.01)), 4 * self.BURST)

    @pytest.mark.slow
    def test_backlog_does_not_hold_the_event_loop_for_more_than_eight_bursts(self) -> None:
        self.assertLessEqual(max(self.sent_in_each_turn(0.002)), 8 * self.BURST)


class SilenceTests(SimulatedCase):
    def test_idle_connection_stays_open(self) -> None:
        caller = self.connect()
        self.network.lose(0.05)
        self.network.run(60)
        self.assertEqual(caller.reason, "")
        self.assertLess(len(self.network.sent), 400)

    def test_peer_restart_is_noticed_within_three_seconds(self) -> None:
        """Both sides notice silence, whenever the last packet arrived."""
        for idle in (0.0, 0.3, 0.6):
            caller = self.connect()
            self.network.run(idle)
            before, self.listener = self.listener, self.listen()
            self.network.run(3)
            self.assertEqual((caller.reason, before._port.connections), ("no UDP packets arrive from it", {}))
        self.assertEqual(self.network.getDelayedCalls(), [])

    def test_data_in_flight_to_silent_peer_is_limited(self) -> None:
        """Requests beyond the limit wait in the stream, which has its own limit, and fail as not sent."""
        caller = self.connect()
        self.network.drop = lambda _sender: True
        calls = []
        for _ in range(8):
            calls.append(caller.call(append(1 << 20)))
            self.network.run(0.01)
        self.network.run(3)
        sent = [self.failureResultOf(call, PeerUnreachable).value.sent for call in calls]
        self.assertEqual(sent, [True] * 4 + [False] * 4)

    def test_open_streams_to_silent_peer_are_limited(self) -> None:
        caller = self.connect()
        self.network.drop = lambda _sender: True
        for _ in range(400):
            _ = caller.call(REQUESTS["vote"]).addErrback(lambda _: None)
            self.network.run(0.001)
        self.assertLessEqual(caller.quic.open_streams, 257)

    def test_sender_pauses_at_the_limit_of_unacknowledged_data_and_later_resumes(self) -> None:
        self.patch(_connection, "_MAX_UNACKNOWLEDGED", 10_000)
        caller = self.connect()
        first = caller.call(append(100_000))
        self.network.run(0.01)
        self.assertTrue(caller.stream._paused)
        self.timed(caller.call(REQUESTS["append"]))
        self.successResultOf(first)

    def test_call_fails_if_too_much_data_is_buffered_behind_a_missing_segment(self) -> None:
        self.patch(_connection, "_MAX_HELD", 50_000)
        caller = self.connect()
        caller.connection._next_to_send += 1
        call = caller.call(append(100_000))
        self.network.run(2)
        self.assertIn("too much data", str(self.failureResultOf(call, PeerUnreachable).value))

    def test_finished_streams_leak_no_memory(self) -> None:
        """Each message has its own streams, and earlier versions of aioquic kept a record of all of them."""
        caller = self.connect()

        def size() -> int:
            for _ in range(70):
                self.timed(caller.call(REQUESTS["vote"]))
            self.network.run(0.3)
            ends = [caller.quic, *(each._quic for each in self.listener._port.connections.values())]  # type: ignore[attr-defined]
            return sum(len(gc.get_referents(value)) for end in set(ends) for value in vars(end).values())

        self.assertApproximates(size(), size(), 20)


class AbuseTests(SimulatedCase):
    def first_datagram(self) -> bytes:
        quic = Quic(self.client_tls)
        quic.connect(SERVER, 0)
        return quic.datagrams_to_send(0)[0][0]

    def datagram_with_token(self) -> tuple[bytes, Address]:
        """Return a caller's response to the listener's Retry packet, which has not arrived yet."""
        self.dial()
        self.network.run(1.25 * ROUND_TRIP)
        return self.network.sent[-1][:2]

    def test_spoofed_initial_packets_create_no_state(self) -> None:
        """Spoofed packets get a limited number of small responses, and do not delay a member's call."""
        caller, datagram = self.connect(), self.first_datagram()
        before = dict(self.listener._port.connections)
        self.network.run(1)
        for number in range(3000):
            self.network.send(datagram, (f"10.1.{number >> 8}.{number & 255}", 9), SERVER)
        self.assertLess(self.timed(caller.call(REQUESTS["heartbeat"])), 1.1)
        responses = [len(data) for data, _, target in self.network.sent if target[1] == 9]
        self.assertEqual((len(responses), self.listener._port.connections), (1000, before))
        self.assertLess(max(responses), 150)
        self.assertEqual(self.log.count("too many first datagrams"), 1)

    def test_retry_token_from_another_address_is_refused(self) -> None:
        datagram, sender = self.datagram_with_token()
        self.listener._port.datagramReceived(datagram, ("10.0.0.9", sender[1]))
        self.assertEqual(self.listener._port.connections, {})
        self.listener._port.datagramReceived(datagram, sender)
        self.assertNotEqual(self.listener._port.connections, {})

    def test_handshakes_are_limited_per_host(self) -> None:
        """A flood from one host must not lock a member out."""
        flood = [self.dial(host="10.0.0.9") for _ in range(24)]
        member = self.dial()
        self.network.run(0.5)
        self.assertEqual((sum(each.accepted for each in flood), member.accepted), (16, True))

    def test_handshakes_from_many_hosts_are_limited(self) -> None:
        """The listener limits both the rate of new handshakes and the number of unfinished ones."""
        self.patch(_server, "_MAX_HANDSHAKES", 4)
        hosts: set[str] = set()
        for second in range(2):
            for number in range(6):
                self.dial(host=f"10.1.{second}.{number}")
            self.network.drop = lambda _sender: False
            self.network.run(1.25 * ROUND_TRIP)
            self.network.drop = lambda _sender: True
            self.network.run(1.1)
            hosts.update(self.listener._unfinished.values())
            self.assertEqual((len(self.listener._unfinished), len(hosts)), (4, 4 * (second + 1)))

    def test_handshake_that_never_finishes_is_dropped(self) -> None:
        datagram, sender = self.datagram_with_token()
        for _ in range(101):
            self.assertNotIn("does not finish", self.log)
            self.listener._port.datagramReceived(datagram, sender)
        self.assertEqual(self.listener._unfinished, {})

    def test_closed_connection_is_freed_without_garbage_collection(self) -> None:
        """A node freezes objects that survive a long collection, so cycles from a flood of handshakes would stay."""
        gc.disable()
        self.addCleanup(gc.enable)
        for seconds in (1.75 * ROUND_TRIP, 1):  # in the handshake, and after it
            self.network.drop = lambda _sender: False
            self.dial()
            self.network.run(seconds)
            quic = next(iter(self.listener._port.connections.values()))._quic  # type: ignore[attr-defined]
            parts = [weakref.ref(each) for each in (quic.tls, *quic._crypto_streams.values(), *quic._spaces.values())]
            del quic
            self.network.drop = lambda _sender: True
            self.network.run(11)
            self.assertEqual([part() for part in parts], [None] * len(parts))

    def test_corrupt_datagrams_do_not_break_connection(self) -> None:
        caller, random = self.connect(), Random(1)
        for datagram, sender, target in list(self.network.sent) * 50:
            damaged = bytearray(datagram[: random.choice([0, 1, 9, 20, 30, 2000, 2000])])
            if damaged:
                damaged[random.randrange(min(len(damaged), 40))] ^= 1 << random.randrange(8)
            self.network.send(bytes(damaged), sender, target)
        self.timed(caller.call(REQUESTS["vote"]))

    def test_exception_in_aioquic_closes_only_that_connection(self) -> None:
        """Peers have been able to cause such exceptions in earlier versions of aioquic."""
        for method in ("receive_datagram", "datagrams_to_send"):
            caller, other = self.connect(), self.connect()
            self.patch(caller.quic, method, lambda *_: 1 / 0)
            call = caller.call(REQUESTS["vote"])
            self.timed(other.call(REQUESTS["vote"]))
            self.network.run(0.1)
            self.failureResultOf(call, PeerUnreachable)
            self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_reset_stream_closes_connection(self) -> None:
        """A reset stream may have lost a segment, and the connection would wait for that segment forever."""
        caller = self.connect()
        caller.quic.reset_stream(caller.quic.get_next_available_stream_id(is_unidirectional=True), 0)
        self.network.run(1)
        self.assertIn("does not follow the protocol", caller.reason)


class FloodTests(TestCase):
    def read_in_each_turn(self, *other_work: float) -> list[int]:
        """Return how many datagrams of 2 ms a flooded port reads in turns that follow so many seconds of other work."""
        clock, read = Clock(), []

        class SlowPort(Port):
            def datagramReceived(self, datagram: bytes, addr: Any) -> None:
                read.append(datagram)
                super().datagramReceived(datagram, addr)
                clock.rightNow += 0.002

        port = SlowPort(reactor, clock, ("127.0.0.1", 0))
        self.addCleanup(port.close, "done")
        with socket.socket(type=socket.SOCK_DGRAM) as flood:
            for _ in range(50):
                flood.sendto(b"", port._socket.getHandle().getsockname())
        select.select([port._socket], [], [], 60)
        counts = []
        for seconds in other_work:
            clock.advance(seconds)
            port._socket.doRead()
            counts.append(len(read))
            read.clear()
        return counts

    def test_datagram_flood_does_not_block_timers(self) -> None:
        """Reading stops for the rest of a turn when its time is used up, even if the datagrams are empty."""
        self.assertEqual(self.read_in_each_turn(0, 0), [4, 4])

    def test_port_reads_longer_while_the_turns_are_slow(self) -> None:
        """It reads for 45 ms instead of 5, and then the one datagram at which it notices that the time is up."""
        self.assertEqual(self.read_in_each_turn(0, 0.6, 0), [4, 24, 4])
