"""A congestion controller that tells random loss from congestion by the round-trip time.

A congested path has a queue, which makes round trips longer. Without a queue, this controller ignores losses and raises
its window quickly. With one, it behaves like CUBIC (RFC 9438), and so shares the path with TCP. Heavy loss always
counts as congestion, because some paths drop packets instead of queueing them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

from aioquic.quic.congestion.base import QuicCongestionControl
from aioquic.quic.packet_builder import QuicSentPacket

ACK_DELAY: Final = 0.005
"""Seconds for which a receiver collects packets for one acknowledgement. aioquic's 1 ms costs more CPU time, and
with 10 ms, the bursts that follow look like a queue."""

_BETA: Final = 0.7
_C: Final = 0.4
_RENO_GROWTH: Final = 3 * (1 - _BETA) / (1 + _BETA)
"""CUBIC's constants: the factor of a reduction, the scale of the curve, and the least packets added per round trip."""
_FAST_GROWTH: Final = 0.25
"""The fraction by which the window grows in a round trip without a queue, once it has recovered from the last
reduction. Until the first queue or reduction, it doubles."""
_INITIAL_PACKETS: Final = 10
_MIN_PACKETS: Final = 4
_MAX_BYTES: Final = 2 << 20
_QUEUE_FRACTION: Final = 1 / 8
_QUEUE_SECONDS: Final = 0.012
_QUEUE_PACKETS: Final = 4
"""There is a queue if round trips exceed the shortest by this fraction and by this time, and if this many of our own
packets wait in it. So a sender of a few small messages keeps its window beside somebody else's queue."""
_BASE_SECONDS: Final = 30.0
"""The shortest round trip is remembered for one to two such periods, because routes change."""
_HEAVY_LOSS: Final = 20
_HEAVY_LOSS_AMONG: Final = 150
"""This many losses among this many packets are congestion. Random loss of 5 % rarely reaches it."""


class QueueAwareCubic(QuicCongestionControl):
    """Controls the window of one connection, in bytes. aioquic derives its pacing from the window."""

    def __init__(self, *, max_datagram_size: int) -> None:
        self._packet_bytes = max_datagram_size
        self._set_window(_INITIAL_PACKETS * max_datagram_size)
        self._recent_rtts: deque[float] = deque([0.0], maxlen=12)
        """The latest round-trip times. Their minimum hides a short stall of either process."""
        self._shortest_rtt = math.inf
        """The shortest round trip in the current period, which ends at ``_period_ends_at``."""
        self._previous_shortest_rtt = math.inf
        """The shortest round trip in the previous period."""
        self._period_ends_at = -math.inf
        self._growth = 1.0
        """The fraction by which the window grows in a round trip without a queue."""
        self._reduced_at = -math.inf
        self._peak = 0.0
        self._peak_at = -math.inf
        """The plateau of the cubic curve: its window, and when it is reached."""
        self._losses: deque[int] = deque(maxlen=_HEAVY_LOSS)
        """For each of the latest losses, how many packets had been acknowledged or lost by then."""
        self._settled = 0
        """How many packets have been acknowledged or lost."""

    def on_rtt_measurement(self, *, now: float, rtt: float) -> None:
        """Record a round-trip time."""
        self._recent_rtts.append(rtt)
        if now >= self._period_ends_at:
            self._previous_shortest_rtt = self._shortest_rtt
            self._shortest_rtt = rtt
            self._period_ends_at = now + _BASE_SECONDS
        self._shortest_rtt = min(self._shortest_rtt, rtt)

    def on_packet_sent(self, *, packet: QuicSentPacket) -> None:
        """Count a packet as in flight."""
        self.bytes_in_flight += packet.sent_bytes

    def on_packet_acked(self, *, now: float, packet: QuicSentPacket) -> None:
        """Raise the window, if the sender uses it."""
        size = packet.sent_bytes
        window = self._window
        is_window_used = 2 * self.bytes_in_flight >= window
        self.bytes_in_flight -= size
        self._settled += 1

        sent_at = packet.sent_time or 0.0
        if not is_window_used or sent_at <= self._reduced_at:
            return

        if now < self._peak_at or self._has_queue():
            self._growth = _FAST_GROWTH
            if self._peak_at == -math.inf:
                self._peak = window
                self._peak_at = now
            target = self._peak + _C * self._packet_bytes * (now - self._peak_at) ** 3
            increase = max(target - window, _RENO_GROWTH * self._packet_bytes)
            growth = min(_FAST_GROWTH, increase / window)
        else:
            growth = self._growth
        self._set_window(window + growth * size)

    def on_packets_lost(self, *, now: float, packets: Iterable[QuicSentPacket]) -> None:
        """Reduce the window, at most once in a round trip, if the losses show congestion."""
        congested = self._has_queue()
        for packet in packets:
            self.bytes_in_flight -= packet.sent_bytes
            sent_at = packet.sent_time or 0.0
            if sent_at <= self._reduced_at:
                continue

            self._settled += 1
            self._losses.append(self._settled)
            heavy = len(self._losses) == _HEAVY_LOSS and self._settled - self._losses[0] < _HEAVY_LOSS_AMONG
            if heavy:
                self._reduce(now, _BETA)
            elif congested:  # no further than it takes to empty the queue
                self._reduce(now, max(_BETA, self._base_rtt() / min(self._recent_rtts)))

    def on_packets_expired(self, *, packets: Iterable[QuicSentPacket]) -> None:
        """Forget packets that are neither acknowledged nor lost."""
        self.bytes_in_flight -= sum(packet.sent_bytes for packet in packets)

    def on_persistent_congestion(self) -> None:
        """Start again, because nothing has arrived for several round trips."""
        self._set_window(0)
        self._growth = 1.0
        self._peak_at = -math.inf

    def _base_rtt(self) -> float:
        return min(self._shortest_rtt, self._previous_shortest_rtt)

    def _has_queue(self) -> bool:
        rtt = min(self._recent_rtts)
        base = self._base_rtt()
        wait = rtt - base
        if wait <= max(_QUEUE_FRACTION * base, _QUEUE_SECONDS):
            return False
        return self.bytes_in_flight * wait / rtt > _QUEUE_PACKETS * self._packet_bytes

    def _reduce(self, now: float, factor: float) -> None:
        # A flow that has not reached its last peak yields more, so that a new flow gets its share sooner.
        if self._window >= self._peak:
            self._peak = self._window
        else:
            self._peak = self._window * ((1 + factor) / 2)

        self._reduced_at = now
        self._growth = _FAST_GROWTH
        self._set_window(factor * self._window)
        self._peak_at = now + math.cbrt((self._peak - self._window) / self._packet_bytes / _C)
        self._losses.clear()

    def _set_window(self, window: float) -> None:
        self._window: float = min(max(window, _MIN_PACKETS * self._packet_bytes), _MAX_BYTES)
        self.congestion_window = int(self._window)
