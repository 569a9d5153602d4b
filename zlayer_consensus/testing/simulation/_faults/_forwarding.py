"""Faults that delay forwarded proposals until the leader has changed or restarted."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from ....network import Envelope, ProposeRequest, RpcRequest
from ..._memory_network import MemoryNetwork
from .._base._context import Context
from .._clients._workload import Workload
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host
from ._members import MemberFaults


class ForwardingFaults:
    """Faults between a follower that forwards the proposals of all clients, and the leader."""

    def __init__(
        self,
        context: Context,
        cluster: SimulatedCluster,
        network: MemoryNetwork,
        members: MemberFaults,
        workload: Workload,
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network
        self._members = members
        self._workload = workload

    def late_refusal(self, random: Random) -> None:
        """Hold proposals back on their way to the leader, until later ones have gone to its successor (H-88)."""
        leader, followers = self._choose(random)
        if leader is None or len(followers) < 2:
            return
        context = self._context
        think_time = self._context.knobs.think_time
        follower, successor = followers[:2]
        pair = follower.address, leader.address
        context.harm("late refusal")
        context.trace("clog", ">".join(pair))
        self._network.clog(*pair)
        context.later(3 * think_time, self._members.transfer_to, random, successor.node_id)
        self._when(
            lambda: self._cluster.leaders()[:1] not in ([], [leader]),
            lambda: context.later(3 * think_time, self._network.reset_link, *pair),
        )

    def late_copy(self, random: Random) -> None:
        """Deliver a second copy of a request after the leader has executed the first, and has lost its power (J-42).

        The follower gets only the reply to the second copy, which must not say that nothing was executed.
        """
        leader, followers = self._choose(random)
        if leader is None or not followers:
            return
        context = self._context
        network = self._network
        knobs = self._context.knobs
        follower = followers[0]
        pair = follower.address, leader.address
        network.link(*pair).duplicate = 1.0

        def tap(target: str, envelope: Envelope, request: RpcRequest) -> None:
            if isinstance(request, ProposeRequest) and (envelope.sender_id, target) == (follower.node_id, pair[1]):
                network.tap = None
                if not context.is_converging:
                    context.harm("late copy")
                    network.clog(*pair)
                    network.cut(pair[1], pair[0])
                    context.later(2 * (knobs.delay[1] + knobs.disk_latency), restart)

        def restart() -> None:
            context.trace("power loss", f"node {leader.node_id}")
            leader.lose_power(random)
            leader.restart(0.0)
            network.reconnect([(pair[1], pair[0])])
            self._when(
                lambda: leader.process is not None and leader.process.internals.running,
                lambda: network.reset_link(*pair),
            )

        network.tap = tap

    def _choose(self, random: Random) -> tuple[Host | None, list[Host]]:
        """Return the leader, and the other voters that run, in random order. All clients turn to the first of those."""
        leader = next(iter(self._cluster.leaders()), None)
        core = None if leader is None or leader.process is None else leader.process.internals.core
        voters = core.membership.voters if core is not None else frozenset()
        hosts = [host for host in self._cluster.hosts.values() if host.awake and host.node_id in voters]
        followers = [host for host in hosts if host is not leader]
        random.shuffle(followers)
        if followers:
            self._workload.focus(followers[0], 2 * self._context.config.election_timeout_max)
        return leader, followers

    def _when(self, ready: Callable[[], bool], then: Callable[[], object], polls: int = 60) -> None:
        """Call ``then`` once ``ready`` returns true, or after three minimum election timeouts."""
        if ready() or not polls:
            then()
        else:
            self._context.later(self._context.config.election_timeout_min / 20, self._when, ready, then, polls - 1)
