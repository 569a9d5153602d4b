"""Congestion controllers on a model of a bottleneck, packet by packet."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from aioquic.quic.congestion.cubic import CubicCongestionControl
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.network.quic._congestion import QueueAwareCubic

PACKET = 1200
OURS, CUBIC = QueueAwareCubic, CubicCongestionControl


def shares(
    flows: Sequence[tuple[Any, float]],
    seconds: float,
    *,
    rate: float = 10e6,
    queue: float = 0.08,
    loss: float = 0.0,
    round_trip: Callable[[float], float] = lambda _now: 0.08,
) -> list[float]:
    """Return the fractions of the path's rate that each flow gets, and that is dropped, after a third of the time.

    :param flows: the class of each controller, and when it starts. Senders always have data, and pace it.
    :param queue: seconds of packets that the bottleneck holds; it drops any more.
    """
    random, packet_time = Random(1), 8 * PACKET / rate
    controllers = [kind(max_datagram_size=PACKET) for kind, _ in flows]
    events: list[tuple[float, int, str, Any]] = [(start, flow, "send", None) for flow, (_, start) in enumerate(flows)]
    heapq.heapify(events)
    counts, waiting, rtt, free_at = [0] * (len(flows) + 1), [False] * len(flows), 0.08, 0.0
    while (event := heapq.heappop(events))[0] < seconds:
        now, flow, kind, packet = event
        controller = controllers[flow]
        if kind == "send":
            waiting[flow] = controller.bytes_in_flight + PACKET > controller.congestion_window
            if not waiting[flow]:
                packet = SimpleNamespace(sent_time=now, sent_bytes=PACKET)
                controller.on_packet_sent(packet=packet)
                overflows = free_at - now > queue
                if not overflows:
                    free_at = max(free_at, now) + packet_time
                lost = overflows or random.random() < loss
                arrival = max(free_at, now) + round_trip(now) + random.random() * packet_time
                heapq.heappush(events, (arrival, flow, "lost" if lost else "acked", packet))
                heapq.heappush(events, (now + 0.8 * rtt * PACKET / controller.congestion_window, flow, "send", None))
                if now > seconds / 3 and (overflows or not lost):
                    counts[-1 if overflows else flow] += 1
            continue
        if kind == "lost":
            controller.on_packets_lost(now=now, packets=[packet])
        else:
            rtt = now - packet.sent_time
            controller.on_packet_acked(now=now, packet=packet)
            controller.on_rtt_measurement(now=now, rtt=rtt)
        if waiting[flow]:
            waiting[flow] = False
            heapq.heappush(events, (now + random.random() * packet_time, flow, "send", None))
    return [count * packet_time / (seconds * 2 / 3) for count in counts]


class SingleFlowTests(SynchronousTestCase):
    def test_random_loss_is_not_treated_as_congestion(self) -> None:
        """At 3% random loss, CUBIC uses less than a fifth of the bandwidth, but our controller must use most of it."""
        self.assertLess(shares([(CUBIC, 0)], 10, loss=0.03)[0], 0.2)
        for loss in (0.0, 0.03, 0.05):
            used, dropped = shares([(OURS, 0)], 10, loss=loss)
            self.assertGreater(used, 0.85, loss)
            self.assertLess(dropped, 0.01, loss)

    def test_flow_uses_most_of_the_bandwidth_with_few_drops_on_a_path_with_a_tiny_queue(self) -> None:
        """Such a path adds almost no delay, so heavy loss is the only sign of congestion."""
        used, dropped = shares([(OURS, 0)], 10, queue=0.004)
        self.assertGreater(used, 0.7)
        self.assertLess(dropped, 0.1)

    def test_low_bandwidth_path_is_used_fully(self) -> None:
        used, dropped = shares([(OURS, 0)], 60, rate=300e3, queue=0.2)
        self.assertGreater(used, 0.9)
        self.assertLess(dropped, 0.2)

    def test_throughput_recovers_after_route_gets_longer(self) -> None:
        """The controller mistakes the added delay for a queue, but only for a minute."""
        used, _ = shares([(OURS, 0)], 120, rate=5e6, loss=0.03, round_trip=lambda now: 0.08 if now < 1 else 0.16)
        self.assertGreater(used, 0.65)


class SharingTests(SynchronousTestCase):
    def assert_fair(self, flows: Sequence[tuple[Any, float]], seconds: float, **path: Any) -> None:
        first, second, _ = shares(flows, seconds, **path)
        self.assertApproximates(first / (first + second), 0.5, 0.25)
        self.assertGreater(first + second, 0.85)

    @pytest.mark.slow
    def test_bandwidth_is_shared_fairly_with_cubic(self) -> None:
        self.assert_fair([(OURS, 0), (CUBIC, 0)], 45, rate=20e6)

    @pytest.mark.slow
    def test_bandwidth_is_shared_fairly_whichever_flow_starts_first(self) -> None:
        self.assert_fair([(OURS, 0), (CUBIC, 5)], 45)
        self.assert_fair([(OURS, 5), (CUBIC, 0)], 45)

    def test_bandwidth_is_shared_fairly_between_two_of_our_flows(self) -> None:
        self.assert_fair([(OURS, 0), (OURS, 3)], 20, loss=0.03)
