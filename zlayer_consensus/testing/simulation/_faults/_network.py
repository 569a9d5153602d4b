"""Faults of the network: cuts, partitions, broken connections, and links that are slow, lossy or clogged."""

from __future__ import annotations

import functools
from random import Random

from ..._connections import PACKET_BYTES
from ..._memory_network import MemoryNetwork
from .._base._context import Context
from .._machines._cluster import SimulatedCluster

Pair = tuple[str, str]


class NetworkFaults:
    """Faults of the links between the machines."""

    def __init__(self, context: Context, cluster: SimulatedCluster, network: MemoryNetwork) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network

    def _addresses(self, random: Random) -> list[str]:
        addresses = [host.address for host in self._cluster.hosts.values() if not host.gone]
        random.shuffle(addresses)
        return addresses

    def _cut(self, random: Random, what: str, pairs: list[Pair]) -> None:
        """Cut these links, at once or one after the other, and restore them later."""
        if not pairs:
            return
        self._context.harm(what)
        self._context.trace(what, ", ".join(f"{a}>{b}" for a, b in pairs) if len(pairs) < 7 else f"{len(pairs)} links")
        span = self._context.long_span(random)
        slow = random.random() < 0.2
        for pair in pairs:
            self._context.later(random.random() * span / 3 if slow else 0.0, self._network.cut, *pair)
        if slow:  # one by one, in another order
            for pair in pairs:
                self._context.later(span * (0.4 + 0.6 * random.random()), self._network.reconnect, [pair])
        else:
            self._context.later(span, self._network.reconnect, pairs)

    def partition(self, random: Random) -> None:
        """Split the hosts into two groups of any size."""
        addresses = self._addresses(random)
        size = random.randint(1, max(1, len(addresses) - 1))
        left = addresses[:size]
        right = addresses[size:]
        self._cut(random, "partition", [pair for a in left for b in right for pair in ((a, b), (b, a))])

    def isolate(self, random: Random) -> None:
        """Cut one host off, usually the leader."""
        addresses = self._addresses(random)
        leaders = [host.address for host in self._cluster.leaders()]
        if leaders and random.random() < 0.6:
            addresses.remove(leaders[0])
            addresses.insert(0, leaders[0])
        one = addresses[0]
        self._cut(random, "isolation", [pair for b in addresses[1:] for pair in ((one, b), (b, one))])

    def depose(self, random: Random) -> None:
        """Cut the leader off for long enough that the others elect a new one. It may be paused meanwhile.

        Clients still reach the old leader, and it must not serve them stale reads (H-71). A minority of followers may
        be cut off together with it; they store entries that will never be committed.
        """
        leaders = self._cluster.leaders()
        if not leaders:
            return
        one = leaders[0].address
        others = [address for address in self._addresses(random) if address != one]
        company = max(0, len(others) // 2 - 1) if random.random() < 0.8 else 0
        here = [one, *others[:company]]
        there = others[company:]
        self._context.harm("deposed leader")
        self._context.trace("deposed leader", f"node {leaders[0].node_id}, with {company} others")
        pairs = self._network.partition(here, there)
        timeout = self._context.config.election_timeout_max
        span = timeout * (1.5 + 1.5 * random.random())
        if random.random() < 0.5:
            begin = random.choice((0.0, 0.7)) * timeout * random.random()
            pause = functools.partial(leaders[0].pause, 0.9 * span - begin, timers_late=random.random() < 0.7)
            self._context.later(begin, pause)
        self._context.later(span, self._network.reconnect, pairs)

    def one_way(self, random: Random) -> None:
        """Cut one or more hosts off in one direction: they can send but not receive, or the reverse."""
        addresses = self._addresses(random)
        size = random.randint(1, max(1, len(addresses) - 1)) if random.random() < 0.3 else 1
        pairs = [(a, b) for a in addresses[:size] for b in addresses[size:]]
        if random.random() < 0.5:
            pairs = [(b, a) for a, b in pairs]
        self._cut(random, "one-way cut", pairs)

    def bridge(self, random: Random) -> None:
        """Split the hosts into two groups that are connected through a single host."""
        addresses = self._addresses(random)
        middle = len(addresses) // 2
        left = addresses[:middle]
        right = addresses[middle + 1 :]
        self._cut(random, "bridge", [pair for a in left for b in right for pair in ((a, b), (b, a))])

    def ring(self, random: Random) -> None:
        """Connect every host with its two neighbours only."""
        addresses = self._addresses(random)
        count = len(addresses)
        pairs = [
            (a, b)
            for i, a in enumerate(addresses)
            for j, b in enumerate(addresses)
            if i != j and (i - j) % count not in (1, count - 1)
        ]
        self._cut(random, "ring", pairs)

    def clog(self, random: Random) -> None:
        """Clog some links one by one, and unclog them in another order: messages arrive late, and all at once."""
        addresses = self._addresses(random)
        pairs = [(a, b) for a in addresses for b in addresses if a != b and random.random() < 0.5]
        random.shuffle(pairs)
        if not pairs:
            return
        self._context.harm("clog")
        self._context.trace("clog", f"{len(pairs)} links")
        span = self._context.long_span(random)
        for number, pair in enumerate(pairs):
            self._context.later(span / 2 * number / len(pairs), self._network.clog, *pair)
        random.shuffle(pairs)
        for number, pair in enumerate(pairs):
            self._context.later(span / 2 * (1 + (number + 1) / len(pairs)), self._network.reset_link, *pair)

    def hanging_name(self, random: Random) -> None:
        """Let the name of one host not resolve for a while: calls hang until their timeout, and nothing is sent."""
        addresses = self._addresses(random)
        self._context.harm("hanging name")
        self._context.trace("hanging name", addresses[0])
        span = self._context.long_span(random)
        for source in addresses[1:]:
            self._network.link(source, addresses[0]).hangs = True
            self._context.later(span, self._network.reset_link, source, addresses[0])

    def _some_links(self, random: Random, what: str) -> list[Pair]:
        """Choose both directions of some links, or of all links, of one host. That is often the leader."""
        host = self._cluster.victim(random)
        if host is None:
            return []
        others = [address for address in self._addresses(random) if address != host.address]
        others = others[: random.choice((1, 2, len(others), len(others)))]
        if others:
            self._context.harm(what)
            self._context.trace(what, f"between {host.address} and {', '.join(others)}")
        return [pair for other in others for pair in ((host.address, other), (other, host.address))]

    def reset_connections(self, random: Random) -> None:
        """Reset the connections of a running host several times. Followers then suspect a leader that is alive."""
        pairs = self._some_links(random, "reset connections")
        span = self._context.long_span(random)
        for _ in range(random.randint(1, 6)):
            at = span * random.random()
            for pair in pairs:  # not quite at once, so that the next reset may hit a follower's probe
                self._context.later(at + self._context.knobs.delay[1] * random.random(), self._network.sever, *pair)

    def dead_connections(self, random: Random) -> None:
        """Let streams lose all further data, without notifying either end."""
        if self._context.knobs.streams:
            for pair in self._some_links(random, "dead connections"):
                self._network.sever(*pair, silent=True)

    def rejecting_firewall(self, random: Random) -> None:
        """Reset connections, and refuse new ones for a while, in one direction or both. It looks like a crash."""
        span = self._context.long_span(random)
        for pair in self._some_links(random, "rejecting firewall"):
            self._network.link(*pair).rejects = random.random() < 0.7
            self._network.sever(*pair)
            self._context.later(span, self._network.reset_link, *pair)

    def narrow_links(self, random: Random) -> None:
        """Limit the bandwidth of some links for a while, so that frames arrive in parts and writers have to wait."""
        if self._context.knobs.streams:
            span = 2 * self._context.long_span(random)
            bandwidth = random.choice((5, 20, 100)) * PACKET_BYTES / self._context.config.election_timeout_min
            for pair in self._some_links(random, "narrow links"):
                self._network.link(*pair).bandwidth = bandwidth
                self._context.later(span, self._network.reset_link, *pair)

    def wrong_mtu(self, random: Random) -> None:
        """Let some links lose large messages for a while. Heartbeats and votes still pass."""
        span = 2 * self._context.long_span(random)
        max_bytes = random.choice((250, 500, 1400))
        for pair in self._some_links(random, "wrong MTU"):
            self._network.link(*pair).max_bytes = max_bytes
            self._context.later(span, self._network.reset_link, *pair)

    def taken_address(self, random: Random) -> None:
        """Let another node respond at the address of one that is down. It must refuse requests meant for that one."""
        hosts = [host for host in self._cluster.hosts.values() if host.process is not None and host.own_disk is None]
        # A founder rightly refuses to bootstrap if another node responds at a listed address.
        if len(hosts) < 2 or not self._cluster.founded:
            return
        host, other = random.sample(hosts, 2)
        host.kill()
        assert other.process is not None
        self._context.harm("taken address")
        self._context.trace("taken address", f"node {other.node_id} responds at {host.address}")
        self._network.attach(host.address, other.process.node, other.process.clock.enter)
        host.restart(self._context.long_span(random))

    def degrade(self, random: Random) -> None:
        """Make some links slow or lossy for a while."""
        addresses = self._addresses(random)
        pairs = [(a, b) for a in addresses for b in addresses if a != b and random.random() < 0.4]
        if not pairs:
            return
        self._context.harm("bad link")
        self._context.trace("bad links", f"{len(pairs)}")
        timeout = self._context.config.election_timeout_min
        for pair in pairs:
            link = self._network.link(*pair)
            what = random.randrange(4)
            if what == 0:
                link.loss = random.choice((0.2, 0.5, 0.9))
            elif what == 1:
                link.delay = (0.0, timeout * random.choice((0.3, 1.0, 2.0)))
            elif what == 2:
                link.straggle = 0.5
                link.straggle_delay = 3 * timeout
            else:
                link.duplicate = link.reply_loss = 0.5
        span = self._context.long_span(random)
        for pair in pairs:
            self._context.later(span, self._network.reset_link, *pair)
