"""Trials: one or two faults in a cluster that has converged, so that their exact consequences can be checked.

While faults overlap, almost any election is justified, and no write has to succeed. A trial shows what must *not*
happen after a false alarm, how *fast* a failover is, and that a cluster works although its links *stay* bad. A volume
is reverted only in a trial, because any further fault could keep its member from learning what it has lost.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations
from random import Random
from typing import Any

from twisted.python.failure import Failure

from ...errors import ConsensusError
from .._memory_network import MemoryNetwork
from ._base._context import Context
from ._checks._checker import Checker
from ._checks._quorums import Quorums
from ._machines._cluster import SimulatedCluster
from ._machines._host import Host

_HEALTHY_DELAY = 0.002
"""The longest delay of a healthy link, and the mean latency of a healthy disk, in minimum election timeouts."""
_FAST_FAILOVER = 0.4
"""The time limit of a fast failover, in minimum election timeouts. No election timer can expire that early."""
_SETTLED = 4
"""Leadership has settled if it lasts so many maximum election timeouts. A leader without progress lasts three."""
_ATTEMPTS = 5
"""On lossy links, so many writes fit into the time limit. A forwarded write that is lost takes its whole timeout."""
_GREETING_SECONDS = 1.0 + 2.0 + 4.0
"""The time for three repetitions of a greeting. No setting shortens it."""
_HEARTBEAT_BYTES = 170
_WRITE_BYTES = 16 << 10
"""The size of the entry of ``check_writes``."""


def _applied(host: Host) -> int:
    return 0 if host.process is None else host.process.internals.applied


def _known_committed(host: Host) -> int:
    core = None if host.process is None else host.process.internals.core
    return 0 if core is None else core.known_committed.index


class Trials:
    """Runs the trial of a plan. A trial that the cluster or its settings are not fit for does nothing."""

    def __init__(
        self, context: Context, cluster: SimulatedCluster, network: MemoryNetwork, quorums: Quorums, checker: Checker
    ) -> None:
        self.kinds: dict[str, Callable[[], None]] = {
            "failover": self._failover,
            "narrow links": self._narrow_links,
            "lossy links": self._lossy_links,
            "partial partition": self._partial_partition,
            "wrong MTU": self._wrong_mtu,
            "wrong MTU and a bad disk": self._wrong_mtu_and_bad_disk,
            "reverted volume": self._reverted_volume,
        }
        self._context = context
        self._config = context.config
        self._timeline = context.timeline
        self._cluster = cluster
        self._network = network
        self._quorums = quorums
        self._checker = checker
        self._random = Random(f"{context.plan.seed} trial")
        self._limit = 0.0
        self._members: list[Host] = []
        """The members that are running."""

    def run(self, limit: float) -> None:
        """Run the trial. All running members must have converged, and be connected.

        :param limit: the seconds in which the cluster has to converge.
        :raises Violation: ``liveness``.
        """
        members = self._quorums.committed().members
        self._members = [host for i, host in self._cluster.hosts.items() if i in members and host.process is not None]
        self._limit = limit
        if len(self._members) > 1:
            self.kinds[self._context.knobs.trial]()

    # Failover

    def _failover(self) -> None:
        """On a healthy network, raise false alarms, and then kill the leader."""
        leader = self._make_healthy()
        self._false_alarms(leader)
        if self._is_quorum([host for host in self._members if host is not leader]):
            self._true_alarm(leader)

    def _false_alarms(self, leader: Host) -> None:
        """Check that a leader stays although its connections are reset, and a minority finds its port closed."""
        random = self._random
        config = self._config
        before = self._leader()
        # A reset may cost a heartbeat. With fewer than three in an election timeout, that may justify an election.
        tolerates_reset = 3 * config.heartbeat_interval <= config.election_timeout_min
        if not tolerates_reset and not config.enable_prevote:
            return
        misled = self._minority(spare=leader)
        self._begin("false alarms", f"node {leader.node_id} seems dead to {[host.node_id for host in misled]}")
        for host in misled:
            self._set_links(host, leader, rejects=True)
            # Without pre-votes, a follower that does not hear the leader deposes it in any case.
            self._set_links(leader, host, rejects=config.enable_prevote and random.random() < 0.5)
        for _ in range(2):
            for host in self._members:
                if host is not leader and (tolerates_reset or host in misled):
                    self._sever(leader, host)
            self._wait(config.election_timeout_min * (1 + random.random()))
        if self._leader() != before:
            raise self._violated(f"node {leader.node_id} was deposed by false alarms, although a majority heard it")
        self._network.restore()
        self._wait(config.election_timeout_min)

    def _true_alarm(self, leader: Host) -> None:
        """Check that a leader is replaced: at once if its process is killed, and in time if its machine goes silent."""
        random = self._random
        timeline = self._timeline
        unit = self._config.election_timeout_min
        if random.random() < 0.7:  # the last entry reaches only some of the followers
            for host in self._members:
                if host is not leader and random.random() < 0.5:
                    self._set_links(leader, host, max_bytes=1400)
            self._write(leader)
            self._wait(4 * _HEALTHY_DELAY * unit * random.random())
        silent = random.random() < 0.2
        self._begin("silent leader" if silent else "killed leader", f"node {leader.node_id}")
        self._members.remove(leader)
        leader.abandoned = True
        if silent:
            self._network.partition(leader.addresses, [each for host in self._members for each in host.addresses])
            leader.lose_power(random)
        else:
            leader.kill()
            self._network.restore()
        if not silent and self._config.enable_prevote:
            began = timeline.now
            limit = _FAST_FAILOVER * unit
            if not timeline.run(began + limit, lambda: self._leader() is not None, limit / 100):
                raise self._violated(f"no leader was elected within {limit:.3f} s after node {leader.node_id} died")
            self._context.count("trial: fast failover")
        self._settle("after the leader has died", timeouts=0)

    # Bad links that last

    def _narrow_links(self) -> None:
        """Limit all links so that heartbeats pass, but a large entry takes longer than ``rpc_timeout``.

        No request may time out, because a transfer times out on silence, not on size.
        """
        config = self._config
        unit = self._config.election_timeout_min
        # Progress is reported ten times a second at most, and has to wait for its turn on the link.
        if not self._context.knobs.streams or config.bulk_timeout < 0.15 + 0.3 * unit:
            return
        leader = self._make_healthy()
        link = self._network.default
        before = self._leader(), self._unanswered(leader)
        link.bandwidth = max(_WRITE_BYTES / (4 * unit), 4 * _HEARTBEAT_BYTES / config.heartbeat_interval)
        self._limit += 10 * _WRITE_BYTES / link.bandwidth
        self._begin("narrow links", f"{link.bandwidth:.0f} bytes per second")
        self._settle("on narrow links", forward=True)
        if (self._leader(), self._unanswered(leader)) != before:
            raise self._violated(
                f"node {leader.node_id} has lost requests or its leadership on links that are only slow"
            )

    def _lossy_links(self) -> None:
        """Let all links lose some messages, and the streams of some followers die silently. These must catch up."""
        # A new leader would open new streams, so the leader keeps its majority if possible.
        cut_off = self._minority(spare=self._cluster.leaders()[0]) or self._members
        self._begin("lossy links", f"and dead connections of nodes {[host.node_id for host in cut_off]}")
        self._network.default.loss = 0.02
        for one, other in permutations(self._members, 2):
            if one in cut_off or other in cut_off:
                self._sever(one, other, silent=True)
        self._catch_up("on lossy links", forward=True)

    def _partial_partition(self) -> None:
        """Break random links of a minority, which may include the leader. The others reach each other."""
        minority = self._minority()
        if not minority or not self._config.enable_prevote:
            return
        self._begin("partial partition", f"of nodes {[host.node_id for host in minority]}")
        for one, other in permutations(self._members, 2):
            if (one in minority or other in minority) and self._random.random() < 0.4:
                rejects = self._random.random() < 0.3
                self._set_links(one, other, rejects=rejects, cut=not rejects)
                if rejects:
                    self._sever(one, other)
        self._settle("in a partial partition")

    def _wrong_mtu(self) -> None:
        """Let all links of the leader lose large messages, if the others are a majority."""
        leader = self._cluster.leaders()[0]
        others = [host for host in self._members if host is not leader]
        if self._is_quorum(others):
            self._begin("wrong MTU", f"at node {leader.node_id}")
            self._lose_large_messages(leader)
            self._settle(f"although only node {leader.node_id} has a wrong MTU")

    def _wrong_mtu_and_bad_disk(self) -> None:
        """Give the leader a wrong MTU, and fill or stall a disk: a follower's if one can be spared, or its own."""
        leader = self._make_healthy()
        others = [host for host in self._members if host is not leader]
        if not self._is_quorum(others):
            return
        spare = [host for host in others if self._is_quorum([each for each in others if each is not host])]
        sick = self._random.choice(spare or [leader])
        fills = self._context.knobs.inline_disk or self._random.random() < 0.5
        disk = f"the disk of node {sick.node_id} is {'full' if fills else 'stalled'}"
        self._begin("wrong MTU and a bad disk", f"at node {leader.node_id}; {disk}")
        # A full follower may be elected, and hand over to the former leader, which then has to step down again.
        self._limit *= 3
        if fills:
            sick.expects.add("storage_full")
            sick.files.capacity = sick.files.used()
        else:
            sick.stalled_until = self._timeline.now + 3 * self._limit
        if sick is not leader:
            self._commit(leader, self._leader() or (leader, 0))  # the follower starts a write
            if fills:
                self._wait(1.5)  # and checks its disk
        self._lose_large_messages(leader)
        self._settle(f"although only node {leader.node_id} has a wrong MTU, and {disk}")

    def _lose_large_messages(self, host: Host) -> None:
        for other in self._members:
            if other is not host:
                self._set_links(host, other, max_bytes=1400)
                self._set_links(other, host, max_bytes=1400)

    # A volume that goes back

    def _reverted_volume(self) -> None:
        """Let a bare quorum commit entries, kill all members, and revert the volume of one of its voters (S-27).

        That voter and the stale members may then be a majority. They must elect nobody.
        """
        leader = self._make_healthy()
        before = self._leader()
        stale = self._minority(spare=leader)
        voters = self._quorums.committed().voters
        holders = [host for host in self._members if host not in stale and host.node_id in voters]
        if before is None or len(holders) < 2:
            return

        victim, witness = self._random.sample(holders, 2)
        mirrors = self._checker.mirrors
        volume = victim.files.crash("none")
        mirror = mirrors[victim.node_id].copy()
        for host in stale:
            host.kill()
        last_shared = mirrors[leader.node_id].latest.last

        for _ in range(2):  # a commit index reaches the disk with the next entry
            self._commit(leader, before)
        known = mirrors[witness.node_id].durable.state.commit
        if known <= last_shared or self._leader() != before:
            return  # nothing guards entries of whose commit nobody knows, or a forgotten vote

        self._begin("reverted volume", f"of node {victim.node_id}; nodes {[host.node_id for host in stale]} are stale")
        for host in self._members:
            host.kill()
        victim.files = volume
        self._checker.reverted(victim.node_id, mirror)

        self._meet(victim, witness, known)
        witness.kill()
        for host in stale:
            host.start()
        self._wait(_SETTLED * self._config.election_timeout_max)  # the checker sees a leader that lacks an entry

        for host in self._members:
            host.start()
        self._catch_up(f"after the volume of node {victim.node_id} was reverted")

    def _meet(self, victim: Host, witness: Host, index: int) -> None:
        """Start a member that knows an entry as committed, and wait until one with a reverted volume knows that, too.

        :raises Violation: ``liveness``.
        """
        checker = self._checker

        def is_informed() -> bool:
            if self._leader() is not None:  # with only some of the entries, it could rightly be elected
                return checker.mirrors[victim.node_id].durable.last >= len(checker.committed)
            return _known_committed(victim) >= index

        limit = self._limit + _GREETING_SECONDS
        end = self._timeline.now + limit
        every = self._config.election_timeout_min / 10
        witness.start()
        self._timeline.run(end, lambda: _known_committed(witness) >= index, every)
        victim.start()
        if not self._timeline.run(end, is_informed, every):
            text = f"node {victim.node_id} has not learned in {limit:.3f} s that entry {index} is committed"
            raise self._violated(text)

    # Checking

    def _catch_up(self, situation: str, *, forward: bool = False) -> None:
        """Wait until leadership has settled, and all members have applied what the leader has.

        :raises Violation: ``liveness``.
        """
        index = _applied(self._settle(situation, forward=forward))

        def behind() -> list[int]:
            return [host.node_id for host in self._members if _applied(host) < index]

        every = self._config.election_timeout_max / 4
        if not self._timeline.run(self._timeline.now + self._limit, lambda: not behind(), every):
            raise self._violated(f"nodes {behind()} have not caught up in {self._limit:.3f} s {situation}")

    def _settle(self, situation: str, *, timeouts: int = _SETTLED, forward: bool = False) -> Host:
        """Wait for a leader that commits a large entry, stays for some time, and commits another one; return it.

        :param timeouts: for how many maximum election timeouts it has to stay.
        :param forward: whether the entries may be proposed at any member.
        :raises Violation: ``liveness``, if there is none within the time limit.
        """
        timeline = self._timeline
        timeout = self._config.election_timeout_max
        end = timeline.now + self._limit
        problem = "there is no leader"
        while timeline.now < end:
            if (leader := self._leader()) is not None:
                host = leader[0]
                writer = self._random.choice(self._members) if forward and self._config.forward_proposals else host
                problem = self._commit(writer, leader)
                if not problem and timeouts:
                    self._wait(timeouts * timeout)
                    problem = self._commit(host, leader)
                if not problem:
                    return host
            self._wait(timeout / 4)
        raise self._violated(f"leadership has not settled in {self._limit:.3f} s {situation}: {problem}")

    def _commit(self, writer: Host, leader: tuple[Host, int]) -> str:
        """Commit a large entry under this leader; return why that has failed, or an empty string."""
        timeline = self._timeline
        outcome = self._write(writer)
        every = self._config.election_timeout_min / 10
        timeline.run(timeline.now + self._limit, lambda: bool(outcome) or self._leader() != leader, every)
        error = outcome[0].value if outcome and isinstance(outcome[0], Failure) else None
        if error is not None and not isinstance(error, ConsensusError):
            raise error
        if self._leader() != leader:
            return f"node {leader[0].node_id} has lost the leadership of term {leader[1]}"
        if error is not None or not outcome:
            return f"a write at node {writer.node_id} has not committed: {error or 'it is still waiting'}"
        return ""

    def _write(self, host: Host) -> list[Any]:
        """Propose a large entry; return a list that will receive the outcome."""
        outcome: list[Any] = []
        timeout = self._limit / _ATTEMPTS if self._network.default.loss else self._limit
        if (process := host.process) is not None:
            process.clock.enter(lambda: process.node.check_writes(timeout=timeout).addBoth(outcome.append))
        return outcome

    def _leader(self) -> tuple[Host, int] | None:
        """Return the leader with the highest term, and that term."""
        for host in self._cluster.leaders():
            if host.process is None:
                continue
            core = host.process.internals.core
            if core is not None:
                return host, core.term
        return None

    def _unanswered(self, host: Host) -> int:
        """Return how many requests of a node to the running members got no reply."""
        calls = host.node.metrics().calls if host.node is not None else {}
        return sum(calls[each.node_id].unanswered for each in self._members if each.node_id in calls)

    def _violated(self, text: str) -> Exception:
        return self._checker.violated("liveness", text)

    # Helpers

    def _make_healthy(self) -> Host:
        """Make links and disks fast, and replace all connections, since some may be dead; return the leader."""
        fast = _HEALTHY_DELAY * self._config.election_timeout_min
        disk_latency = self._context.knobs.disk_latency
        self._network.default.delay = (0.0, fast)
        for host in self._members:
            host.slowdown = min(1.0, fast / disk_latency) if disk_latency else 1.0
        for one, other in permutations(self._members, 2):
            self._sever(one, other)
        return self._settle("on a healthy network", timeouts=1)

    def _begin(self, what: str, details: str) -> None:
        self._context.count(f"trial: {what}")
        self._context.trace("trial", f"{what}: {details}")

    def _wait(self, seconds: float) -> None:
        self._timeline.run(self._timeline.now + seconds)

    def _is_quorum(self, hosts: list[Host]) -> bool:
        voters = self._quorums.committed().voters
        return 2 * sum(host.node_id in voters for host in hosts) > len(voters)

    def _minority(self, spare: Host | None = None) -> list[Host]:
        """Choose as many random members as a quorum can do without, other than ``spare``."""
        chosen: list[Host] = []
        for host in self._random.sample(self._members, len(self._members)):
            if host is not spare and self._is_quorum([each for each in self._members if each not in (host, *chosen)]):
                chosen.append(host)
        return chosen

    def _set_links(self, source: Host, target: Host, **settings: Any) -> None:
        """Change one direction of a link. A host that has moved may be called at any of its addresses."""
        for here in source.addresses:
            for there in target.addresses:
                vars(self._network.link(here, there)).update(settings)

    def _sever(self, source: Host, target: Host, *, silent: bool = False) -> None:
        for here in source.addresses:
            for there in target.addresses:
                self._network.sever(here, there, silent=silent)
