"""The process that carries IP packets between the hosts of a ``Wan``, and delays or drops them.

Its argument maps each address to an inherited TUN device, as JSON. Each line on standard input is a :class:`Link` as
JSON, and is answered by a line with the counters. It ends with its standard input.
"""

from __future__ import annotations

import json
import os
import select
import socket
import sys
from collections import Counter, defaultdict
from heapq import heappop, heappush
from random import Random
from time import monotonic
from typing import NamedTuple

__all__ = ["Link", "Router"]


class Link(NamedTuple):
    """The path between any two hosts. Each direction of each pair has its own queue.

    :ivar round_trip: seconds.
    :ivar loss: the probability, from 0 to 1, that a packet is lost. It applies in each direction.
    :ivar rate: bits per second.
    :ivar queue: a packet that would wait for more than this many seconds because of the rate is dropped.
    :ivar block_udp: whether all UDP packets are dropped, as by a firewall.
    """

    round_trip: float = 0.080
    loss: float = 0.0
    rate: float = 100e6
    queue: float = 0.080
    block_udp: bool = False


class Router:
    """Decides when each IPv4 packet arrives, if at all. It does no I/O."""

    def __init__(self, seed: int = 0) -> None:
        self.link = Link()
        self.counters: Counter[str] = Counter()
        self._random = Random(seed)
        self._busy_until: defaultdict[bytes, float] = defaultdict(float)
        self._in_flight: list[tuple[float, int, bytes]] = []

    def send(self, packet: bytes, now: float) -> None:
        """Take a packet from its sender."""
        link, addresses, udp = self.link, packet[12:20], packet[9] == socket.IPPROTO_UDP
        self.counters["packets"] += 1
        self.counters["udp_bytes" if udp else "tcp_bytes"] += len(packet)
        start = max(now, self._busy_until[addresses])
        if udp and link.block_udp:
            self.counters["blocked"] += 1
        elif start - now > link.queue:
            self.counters["overflowed"] += 1
        else:
            # A lost packet has still used the link's bandwidth.
            sent = self._busy_until[addresses] = start + 8 * len(packet) / link.rate
            if self._random.random() < link.loss:
                self.counters["lost"] += 1
            else:
                heappush(self._in_flight, (sent + link.round_trip / 2, self.counters["packets"], packet))

    def delay(self, now: float) -> float | None:
        """Return the seconds until the next packet arrives, or None if none is in flight."""
        return max(0.0, self._in_flight[0][0] - now) if self._in_flight else None

    def arrived(self, now: float) -> list[bytes]:
        """Remove and return the packets that have arrived."""
        packets = []
        while self._in_flight and self._in_flight[0][0] <= now:
            due, _, packet = heappop(self._in_flight)
            self.counters["late"] += now - due > 0.005
            packets.append(packet)
        return packets


def _main() -> None:
    devices = {socket.inet_aton(address): device for address, device in json.loads(sys.argv[1]).items()}
    router = Router()
    while True:
        # Not poll or epoll, whose timeouts are whole milliseconds.
        readable, _, _ = select.select([0, *devices.values()], [], [], router.delay(monotonic()))
        for descriptor in readable:
            if descriptor:
                _read(descriptor, router, devices)
            elif line := sys.stdin.readline():
                router.link = Link(*json.loads(line))
                print(json.dumps(router.counters), flush=True)
            else:
                return
        for packet in router.arrived(monotonic()):
            os.write(devices[packet[16:20]], packet)


def _read(device: int, router: Router, devices: dict[bytes, int]) -> None:
    for _ in range(50):  # limited, so that packets that are due are not delayed
        try:
            packet = os.read(device, 1 << 16)
        except BlockingIOError:
            return
        if packet[0] >> 4 == 4 and packet[16:20] in devices:
            router.send(packet, monotonic())


if __name__ == "__main__":
    _main()
