"""Faults that interrupt membership changes and leadership transfers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations
from random import Random

from ....raft import Membership
from ..._memory_network import MemoryNetwork
from .._base._context import Context
from .._checks._quorums import Quorums
from .._clients._workload import Workload
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host
from ._members import MemberFaults


class ChangeFaults:
    """Faults in the middle of an operation.

    :param members: starts the operations.
    """

    def __init__(
        self,
        context: Context,
        cluster: SimulatedCluster,
        network: MemoryNetwork,
        quorums: Quorums,
        members: MemberFaults,
        workload: Workload,
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network
        self._quorums = quorums
        self._members = members
        self._workload = workload
        self._interruption: Callable[[Host, Membership], bool] | None = None
        """Called with the leader and each configuration that it appends, until it returns true."""

    def interrupt(self, random: Random) -> None:
        """Start a change, and let a fault hit the leader when it appends the first configuration, or a later one."""
        left = random.choice((1, 1, 1, 2, 3))

        def appended(host: Host, _membership: Membership) -> bool:
            nonlocal left
            left -= 1
            if not left:
                self._inject(random, host)
            return not left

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
        host = self._cluster.hosts.get(node_id)
        interruption = self._interruption
        if interruption is None or host is None or host.process is None or self._context.is_converging:
            return
        core = host.process.internals.core
        if core is not None and interruption(host, core.membership):
            self._interruption = None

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

    def split_halves(self, random: Random) -> None:
        """Start a change, and cut off a group that is a majority of only one half of its joint configuration (J-64).

        Either the leader is in the group, where it must neither commit nor serve reads. Or all members get the
        configuration, the leader dies, and the group must not elect another. The change is undone later.
        """
        committed = self._quorums.committed()
        context = self._context
        known = sorted(committed.members)
        if len(known) < 2:
            return

        def appended(host: Host, membership: Membership) -> bool:
            groups = _one_half_only(membership)
            if not groups:
                return False
            context.harm("split halves")
            with_leader = [group for group in groups if host.node_id in group]
            if with_leader and random.random() < 0.5:
                group = random.choice(with_leader)
                self._cut_off(random, group)
                reader = self._cluster.hosts.get(random.choice(sorted(group)), host)
                self._workload.focus(reader, context.config.election_timeout_max)
            else:
                replies = [(each.address, host.address) for each in self._cluster.hosts.values() if each is not host]
                for pair in replies:
                    self._network.cut(*pair)
                context.later(self._round_trip(), elect, host, replies, random.choice(groups))
            return True

        def elect(host: Host, replies: list[tuple[str, str]], group: frozenset[int]) -> None:
            self._network.reconnect(replies)
            self._cut_off(random, group)
            host.kill()
            host.restart(0.1 * context.span(random))

        self._interruption = appended
        others = [group for group in _subsets(known) if group and group != committed.voters]
        self._members.change_to(random, random.choice(others))
        context.later(4 * context.config.election_timeout_max, self._members.change_to, random, committed.voters)

    def leaving_voter(self, random: Random) -> None:
        """Remove the leader of two voters, and cut it off when it appends the configuration that no longer has it.

        The other voter is still in the joint configuration, and has the shorter log. So only the leaving one can be
        elected (dissertation §4.2.2). The change is undone later.
        """
        leaders = self._cluster.leaders()
        voters = self._quorums.committed().voters
        context = self._context
        if not leaders or leaders[0].node_id not in voters or len(voters) < 2:
            return
        staying = frozenset({random.choice(sorted(voters - {leaders[0].node_id}))})
        pair = staying | {leaders[0].node_id}

        def appended(host: Host, membership: Membership) -> bool:
            if membership.all_voters == pair and not membership.joint:
                context.later(self._round_trip(), self._members.change_to, random, staying)
            if membership.all_voters != staying or host.node_id in staying:
                return False
            context.harm("leaving voter")
            self._cut_off(random, frozenset({host.node_id}))
            context.later(5 * context.config.election_timeout_max, self._members.change_to, random, voters)
            return True

        self._interruption = appended
        self._members.change_to(random, staying if voters == pair else pair)

    def _round_trip(self) -> float:
        """Return the seconds in which an entry usually reaches the disks of the followers, and is acknowledged."""
        return 2 * (self._context.knobs.delay[1] + self._context.knobs.disk_latency)

    def _cut_off(self, random: Random, group: frozenset[int]) -> None:
        """Cut a group off for long enough that it tries to elect a leader."""
        hosts = self._cluster.hosts.values()
        here = [host.address for host in hosts if host.node_id in group]
        pairs = self._network.partition(here, [host.address for host in hosts if host.node_id not in group])
        self._context.trace("cut off", f"nodes {sorted(group)}")
        span = self._context.config.election_timeout_max * (1.5 + random.random())
        self._context.later(span, self._network.reconnect, pairs)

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


def _subsets(ids: list[int]) -> list[frozenset[int]]:
    return [frozenset(group) for size in range(len(ids) + 1) for group in combinations(ids, size)]


def _one_half_only(membership: Membership) -> list[frozenset[int]]:
    """Return the groups that are a majority of exactly one half; none unless the configuration is joint."""
    halves = membership.voters, membership.outgoing
    groups = _subsets(sorted(membership.all_voters)) if membership.joint else []
    return [group for group in groups if sum(2 * len(half & group) > len(half) for half in halves) == 1]
