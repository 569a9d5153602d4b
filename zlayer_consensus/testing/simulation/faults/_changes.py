"""Faults that interrupt membership changes and leadership transfers, or leave a leader behind a snapshot."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from ..._memory_network import MemoryNetwork
from .._cluster import Cluster
from .._context import Context
from .._host import Host, Process
from .._quorums import Quorums
from ._members import MemberFaults

__all__ = ["ChangeFaults"]


class ChangeFaults:
    """Faults in the middle of an operation.

    :param members: starts the operations.
    """

    def __init__(
        self, context: Context, cluster: Cluster, network: MemoryNetwork, quorums: Quorums, members: MemberFaults
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network
        self._quorums = quorums
        self._members = members
        self._interruption: Callable[[int], None] | None = None

    def interrupt(self, random: Random) -> None:
        """Start a change, and let a fault hit the leader when it appends the first configuration, or a later one."""
        left = random.choice((1, 1, 1, 2, 3))

        def appended(node_id: int) -> None:
            nonlocal left
            left -= 1
            if not left:
                self._interruption = None
                host = self._cluster.hosts.get(node_id)
                if host is not None and host.process is not None and not self._context.calm:
                    self._inject(random, host)

        self._interruption = appended
        members = self._members
        change = random.choice(
            (
                members.add_voter,
                members.add_voter,
                members.add_learner,
                members.remove_voter,
                members.remove_voter,
                members.change_voters,
                members.replace,
            )
        )
        change(random)

    def configured(self, node_id: int) -> None:
        """Called when a node has appended a new configuration; interrupts the change if a fault is due."""
        if self._interruption is not None:
            self._interruption(node_id)

    def interrupt_transfer(self, random: Random) -> None:
        """Transfer leadership to a node, and let a fault hit this node."""
        leaders = self._cluster.leaders()
        voters = self._quorums.committed().voters
        targets = [
            host
            for host in self._cluster.hosts.values()
            if host.awake and host.node_id in voters and host not in leaders
        ]
        if not leaders or not targets:
            return
        target = random.choice(targets)
        self._members.transfer_to(random, target.node_id)
        delay = random.choice((0.0, 1.0, 2.0)) * self._context.knobs.delay[1]
        self._context.later(delay, lambda: self._inject(random, target) if target.process is not None else None)

    def overtake(self, random: Random) -> None:
        """Cut the leader off until a new leader has a snapshot whose end conflicts with the old leader's log (H-63).

        Clients keep using the old leader, whose side of the partition has as many voters as the new leader can spare.
        When these nodes return, the entries that they need are purged, and they have to install the snapshot.
        """
        leaders = self._cluster.leaders()
        if not leaders or len(self._quorums.committed().voters) < 3:
            return
        old = leaders[0]
        assert old.process is not None
        voters = [host for host in self._cluster.hosts.values() if host.node_id in self._quorums.committed().voters]
        company = random.sample([host for host in voters if host is not old], (len(voters) - 1) // 2 - 1)
        here = [host.address for host in (old, *company)]
        there = [host.address for host in self._cluster.hosts.values() if host.address not in here and not host.gone]
        self._context.harm("overtaken leader")
        self._context.trace("overtaken leader", f"node {old.node_id}")
        pairs = self._network.partition(here, there)
        self._lengthen_log(old.process, random.choice((0, 30, 100)))
        timeout = self._context.config.election_timeout_max
        known = old.process.inside.applied
        end = self._context.timeline.now + 5 * timeout

        def poll() -> None:
            new = next((host.process for host in self._cluster.leaders() if host is not old), None)
            if new is not None and new.inside.applied > known:
                self._snapshot_and_purge(new)
                self._context.later(timeout * random.random(), self._network.reconnect, pairs)
            elif self._context.timeline.now < end:
                self._context.later(timeout / 20, poll)
            else:
                self._network.reconnect(pairs)

        poll()

    def _lengthen_log(self, process: Process, count: int) -> None:
        """Make a leader append entries. Clients wait for responses, so they rarely add enough for a conflict."""

        def ask() -> None:
            for _ in range(count):
                self._cluster.ask(process, "unused session", process.node.register_session(forward=False))

        process.clock.enter(ask)

    def _snapshot_and_purge(self, process: Process) -> None:
        node = process.node

        def ask() -> None:
            taken = node.trigger("snapshot").addCallback(lambda _: node.trigger("purge"))
            self._cluster.ask(process, "snapshot by hand", taken)

        process.clock.enter(ask)

    def _inject(self, random: Random, host: Host) -> None:
        span = self._context.long_span(random)
        way = random.choice(("cut off", "cut off", "cut off with another", "crash", "power loss", "pause"))
        self._context.count("interrupted")
        self._context.trace("interrupted", f"node {host.node_id}: {way}")
        if way == "crash":
            self._context.harm("crash")
            host.kill()
            host.restart(span)
        elif way == "power loss":
            host.lose_power(random)
            host.restart(span)
        elif way == "pause":
            host.pause(span, timers_late=random.random() < 0.5)
        else:
            others = [each.address for each in self._cluster.hosts.values() if each is not host and not each.gone]
            random.shuffle(others)
            here = [host.address, *(others[:1] if way.endswith("another") else ())]
            pairs = self._network.partition(here, [address for address in others if address not in here])
            self._context.later(span, self._network.reconnect, pairs)
