"""Administrative operations: membership changes, leadership transfers, snapshots and purges."""

from __future__ import annotations

import functools
from collections.abc import Callable
from random import Random
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ....errors import MembershipRefused, NotLeader, TransferInProgress
from ....node import ConsensusNode
from ..._node_internals import NodeInternals
from .._base._context import Context
from .._checks._quorums import Change, Quorums
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host

_MOST_HOSTS = 9


class MemberFaults:
    """Administrative operations."""

    def __init__(self, context: Context, cluster: SimulatedCluster, quorums: Quorums) -> None:
        self._context = context
        self._cluster = cluster
        self._quorums = quorums

    def _ask(
        self,
        random: Random,
        what: str,
        call: Callable[[ConsensusNode], Deferred[Any]],
        then: Callable[[BaseException | None], object] = lambda _: None,
    ) -> None:
        """Call a running node, usually the leader.

        :param what: the name under which the report counts the operation.
        :param then: called with the error, or None.
        """
        hosts = [
            host
            for host in self._cluster.hosts.values()
            if host.awake and host.process is not None and host.process.ready and not host.process.stopped
        ]
        if not hosts:
            return
        leaders = [host for host in self._cluster.leaders() if host in hosts]
        host = leaders[0] if leaders and random.random() < 0.85 else random.choice(hosts)
        process = host.process
        assert process is not None

        def ended(result: Any) -> Any:
            then(result.value if isinstance(result, Failure) else None)
            return result

        self._context.trace("ask", f"node {host.node_id}: {what}")
        process.clock.enter(lambda: self._cluster.ask(process, what, call(process.node).addBoth(ended)))

    def _timeout(self, random: Random) -> float:
        return self._context.config.election_timeout_max * random.choice((1.0, 3.0, 6.0))

    def _operate(
        self,
        random: Random,
        what: str,
        change: Change,
        call: Callable[[ConsensusNode, float], Deferred[Any]],
        tries: int = 4,
    ) -> None:
        """Start a membership change, if a quorum of intact disks is certain to remain.

        That must hold whether or not this change and the other pending ones take effect.

        :param change: the effect on the set of voters.
        :param call: ``call(node, timeout)`` starts the change.
        :param tries: how often to try.
        """
        quorums = self._quorums
        if not quorums.committed().voters or quorums.busy() or not quorums.tolerates(set(quorums.lost), change):
            return
        seconds = self._timeout(random)
        # A copy, so that `changed` can distinguish this attempt from the others.
        mine = functools.partial(change)
        # Allow for a request that starts late, because it was delayed in forwarding or by a slow clock.
        quorums.changing(mine, 2 * seconds + 2 * self._context.knobs.straggle_delay)

        def ended(error: BaseException | None) -> None:
            if error is None or isinstance(error, NotLeader | MembershipRefused | TransferInProgress):
                quorums.changed(mine)
            if error is not None and tries > 1:
                self._context.later(self._context.span(random), self._operate, random, what, change, call, tries - 1)

        self._ask(random, what, lambda node: call(node, seconds), ended)

    def _newcomer(self, random: Random) -> Host | None:
        """Return a machine that is not a member: one that is waiting to join, or a new one."""
        committed = self._quorums.committed()
        waiting = [
            host
            for host in self._cluster.hosts.values()
            if not host.founder
            and not host.gone
            and host.own_disk is None
            and host.node_id not in committed.members
            and host.node_id not in committed.tombstones
        ]
        if waiting and random.random() < 0.7:
            return random.choice(waiting)
        if len(self._cluster.hosts) >= _MOST_HOSTS:
            return None
        host = self._cluster.add_host(founder=False)
        host.start()
        return host

    def add_voter(self, random: Random) -> None:
        """Make a new machine or a learner a voter."""
        learners = sorted(self._quorums.committed().learners - set(self._quorums.lost))
        if learners and random.random() < 0.5:
            node_id = random.choice(learners)
            address = None
        else:
            host = self._newcomer(random)
            if host is None:
                return
            node_id = host.node_id
            address = host.address
        self._operate(
            random,
            "voter added",
            _adding(node_id),
            lambda node, seconds: (
                node.promote_member(node_id, timeout=seconds)
                if address is None
                else node.add_member(node_id, address, timeout=seconds)
            ),
        )

    def add_learner(self, random: Random) -> None:
        """Add a new machine as a learner, which may become a voter by itself."""
        host = self._newcomer(random)
        if host is None:
            return
        promote = random.random() < 0.5
        blocking = random.random() < 0.5
        self._operate(
            random,
            "learner added",
            _adding(host.node_id) if promote else (lambda voters: voters),
            lambda node, seconds: node.add_learner(
                host.node_id, host.address, blocking=blocking, auto_promote=promote, timeout=seconds
            ),
        )

    def remove_voter(self, random: Random) -> None:
        """Remove a voter; one whose disk is lost, if there is one."""
        voters = sorted(self._quorums.committed().voters)
        lost = [node_id for node_id in voters if node_id in self._quorums.lost]
        if not voters or (len(voters) < 3 and random.random() < 0.7):
            return
        node_id = random.choice(lost or voters)
        retain = not lost and random.random() < 0.3
        self._operate(
            random,
            "voter removed",
            _removing(node_id),
            lambda node, seconds: node.remove_member(node_id, retain=retain, timeout=seconds),
        )

    def remove_learner(self, random: Random) -> None:
        """Remove a learner."""
        learners = sorted(self._quorums.committed().learners)
        if learners:
            node_id = random.choice(learners)
            self._operate(
                random,
                "learner removed",
                _removing(node_id),
                lambda node, seconds: NodeInternals(node).remove_learner(node_id, seconds),
            )

    def change_voters(self, random: Random) -> None:
        """Replace the whole set of voters at once."""
        committed = self._quorums.committed()
        known = sorted(committed.members)
        if len(known) < 2:
            return
        chosen = frozenset(
            random.sample(known, random.randint(1 if random.random() < 0.2 else (len(known) + 1) // 2, len(known)))
        )
        self.change_to(random, chosen, retain=random.random() < 0.6, force=random.random() < 0.3)

    def change_to(self, random: Random, chosen: frozenset[int], *, retain: bool = True, force: bool = False) -> None:
        """Make these members the voters."""
        self._operate(
            random,
            "voters changed",
            lambda _voters: chosen,
            lambda node, seconds: node.change_membership(chosen, retain, force, timeout=seconds),
        )

    def replace(self, random: Random) -> None:
        """Add a voter, and remove another one later; one whose disk is lost, if there is one."""
        self.add_voter(random)
        self._context.later(self._context.long_span(random), self.remove_voter, random)

    def move(self, random: Random) -> None:
        """Give the machine of a member a new address, and announce it to the cluster."""
        quorums = self._quorums
        members = self._quorums.committed().members
        moved = self._cluster.hosts.get(quorums.moving)
        known = members.get(quorums.moving)
        if moved is not None and not moved.gone and known is not None and known.peer_address != moved.address:
            self._announce(random, moved)
            return
        hosts = [
            host
            for host in self._cluster.hosts.values()
            if host.process is not None and host.process.ready and host.own_disk is None and host.node_id in members
            if host.when_down is None and len(host.addresses) < 5
        ]
        if not hosts:
            return
        host = random.choice(hosts)
        quorums.moving = host.node_id

        def moves(_orderly: bool) -> None:
            host.move(f"node{host.node_id}:{len(host.addresses) + 1}")
            self._context.count("address changed")
            self._context.trace("moves", f"node {host.node_id} to {host.address}")
            host.restart(self._context.span(random))
            for _ in range(3):
                self._context.later(self._context.long_span(random), self._announce, random, host)

        if random.random() < 0.5:
            host.when_down = moves
            self._cluster.shut_down(host)
        else:
            host.lose_power(random)
            moves(False)

    def move_all(self, random: Random) -> None:
        """Give all machines new addresses at once, without an announcement: the nodes have to find each other."""
        hosts = [host for host in self._cluster.hosts.values() if not host.gone]
        members = self._quorums.committed().members
        if any(
            host.node_id not in members or host.own_disk is not None or host.when_down is not None for host in hosts
        ):
            return
        self._context.harm("new addresses")
        self._context.trace("new addresses", "all")
        for host in hosts:
            host.lose_power(random)
        for host in hosts:
            host.move(f"{host.address}'")
            del host.addresses[:-1]  # the old ones are not served again, not even in the convergence phase
            host.restart(self._context.span(random))

    def _announce(self, random: Random, host: Host) -> None:
        member = self._quorums.committed().members.get(host.node_id)
        if member is not None and member.peer_address != host.address:
            seconds = self._timeout(random)
            address = host.address
            self._ask(random, "address", lambda node: node.move_member(host.node_id, address, timeout=seconds))

    def transfer(self, random: Random) -> None:
        """Transfer leadership to a random voter, or to one that the leader chooses."""
        voters = sorted(self._quorums.committed().voters)
        self.transfer_to(random, random.choice(voters) if voters and random.random() < 0.5 else None)

    def transfer_to(self, random: Random, target: int | None) -> None:
        """Transfer leadership to ``target``, or to a node that the leader chooses."""
        seconds = self._timeout(random)
        self._ask(random, "transfer", lambda node: node.transfer_leadership(target, timeout=seconds))

    def hurry(self, random: Random) -> None:
        """Start several operations at once, among them transfers to nodes that are down or are not voters."""
        for _ in range(3):
            self.transfer_to(random, random.choice(sorted(self._cluster.hosts)))
        self.change_voters(random)

    def trigger_election(self, random: Random) -> None:
        """Let a node campaign."""
        self._ask(random, "manual election", lambda node: node.trigger("elect"))

    def snapshot(self, random: Random) -> None:
        """Let a node take a snapshot."""
        self._ask(random, "manual snapshot", lambda node: node.snapshot())

    def purge(self, random: Random) -> None:
        """Let a node purge its log."""
        self._ask(random, "manual purge", lambda node: node.trigger("purge"))


def _adding(node_id: int) -> Change:
    return lambda voters: voters | {node_id}


def _removing(node_id: int) -> Change:
    return lambda voters: voters - {node_id}
