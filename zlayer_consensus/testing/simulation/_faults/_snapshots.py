"""Faults while a snapshot is taken or installed, and while a log is truncated."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

from twisted.internet.defer import Deferred, succeed

from ..._memory_network import MemoryNetwork
from .._base._context import Context
from .._checks._quorums import Quorums
from .._clients._workload import Workload
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host, Process
from ._disk import DiskFaults
from ._members import MemberFaults
from ._process import ProcessFaults

_INSTALL_OPERATIONS = 20
"""About how many file operations it takes to publish a small snapshot, to reset the log and to load the state."""


class SnapshotFaults:
    """Sets up snapshots and truncations, and lets faults hit them."""

    def __init__(
        self,
        context: Context,
        cluster: SimulatedCluster,
        network: MemoryNetwork,
        quorums: Quorums,
        processes: ProcessFaults,
        disks: DiskFaults,
        members: MemberFaults,
        workload: Workload,
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network
        self._quorums = quorums
        self._processes = processes
        self._disks = disks
        self._members = members
        self._workload = workload

    def slow_snapshot(self, random: Random) -> None:
        """Let a node apply many commands while it writes a snapshot, and then restart from this snapshot (J-83)."""
        host = self._cluster.victim(random)
        if host is None or host.process is None:
            return
        process = host.process

        def restart() -> None:
            host.snapshot_delay = 0.0
            if host.process is process:
                self._context.harm("slow snapshot restored")
                self._processes.die(host, random)

        self._slow_down(random, host)
        _ = self._snapshot(process, purge=False).addCallback(lambda _: self._context.later(0.0, restart))

    def slow_install(self, random: Random) -> None:
        """Let a follower install a snapshot slowly, while all clients read its state."""

        def installing(host: Host) -> None:
            self._context.harm("slow install")
            self._workload.focus(host, self._slow_down(random, host), stale=random.random() < 0.8)

        self._leave_behind(random, lambda host: host.watch(lambda: _installing(host), 1, lambda *_: installing(host)))

    def interrupt_install(self, random: Random) -> None:
        """Kill a follower at a file operation of installing a snapshot, and perhaps again after it restarts (J-82)."""

        def arm(host: Host, times: int) -> None:
            def fire(operation: str, path: str) -> None:
                self._context.harm("crash while installing")
                self._context.trace("crash at", f"{operation} {path}, installing")
                self._processes.die(host, random)
                if times > 1:
                    arm(host, times - 1)

            host.watch(lambda: _installing(host), random.randint(1, _INSTALL_OPERATIONS), fire)

        self._leave_behind(random, lambda host: arm(host, random.randint(1, 4)))

    def interrupt_snapshot(self, random: Random) -> None:
        """Disturb the transfer of a snapshot: the follower dies, stops or runs out of space, or the leader changes."""
        way = random.choice(("crash", "crash", "shutdown", "disk full", "transfer", "transfer"))

        def fire(host: Host) -> None:
            self._context.harm(f"{way} while receiving")
            self._context.trace("interrupted", f"snapshot for node {host.node_id}: {way}")
            if way == "crash":  # so briefly that the leader continues with the next chunk
                host.kill()
                host.restart(0.0)
            elif way == "shutdown":
                self._context.later(0.0, self._cluster.shut_down, host)
            elif way == "disk full":
                self._disks.fill_for_a_while(host, random)
            else:  # the follower is slow, so that the next leader's entries or snapshot overtake this one
                self._slow_down(random, host)
                self._context.later(0.0, self._members.transfer_to, random, None)

        def arm(host: Host) -> None:
            def busy() -> bool:
                return _installing(host) or (host.process is not None and host.process.internals.receiving)

            host.watch(busy, random.randint(1, _INSTALL_OPERATIONS), lambda *_: fire(host))

        self._leave_behind(random, arm)

    def overtake(self, random: Random) -> None:
        """Cut the leader off until a new leader has a snapshot whose end conflicts with the old leader's log (H-63).

        When the old leader returns, the entries that it needs are purged, and it has to install the snapshot.
        """

        def overtaken(_old: Process, new: Process) -> Deferred[None]:
            self._context.harm("overtaken leader")
            return self._snapshot(new, purge=True)

        self._depose(random, random.choice((0, 30, 100)), overtaken)

    def deep_truncation(self, random: Random) -> None:
        """Let a leader append many entries while it is cut off, and kill it while or after it truncates them."""

        def overtaken(old: Process, _new: Process) -> Deferred[None]:
            core = old.internals.core
            if core is None or not old.alive:
                return succeed(None)
            last = core.last

            def fire(*_: object) -> None:
                self._context.harm("crash after truncation")
                self._processes.die(old.host, random)

            old.host.watch(lambda: old.alive and core.term_at(last.index) != last.term, random.randint(1, 6), fire)
            return succeed(None)

        # 400 entries fill more than one of the small segments.
        self._depose(random, random.choice((30, 400, 400)), overtaken)

    def _slow_down(self, random: Random, host: Host) -> float:
        """Let each snapshot operation take about as long as a client's pause; return for how many seconds."""
        seconds = self._context.config.election_timeout_max * random.uniform(1.0, 3.0)
        host.snapshot_delay = self._context.knobs.think_time * random.choice((0.5, 2.0))
        self._context.trace("slow snapshots", f"node {host.node_id} for {seconds:.3f} s")
        self._context.later(seconds, setattr, host, "snapshot_delay", 0.0)
        return seconds

    def _leave_behind(self, random: Random, then: Callable[[Host], object]) -> None:
        """Call ``then`` with a follower, and cut it off until the leader has purged entries that it lacks."""
        leaders = self._cluster.leaders()
        members = self._quorums.committed().members
        hosts = [host for host in self._cluster.hosts.values() if host.node_id in members and host.own_disk is None]
        followers = [host for host in hosts if host.process is not None and host not in leaders]
        if not leaders or not followers or len(members) < 3:
            return
        host = random.choice(followers)
        assert host.process is not None
        core = host.process.internals.core

        then(host)
        self._cut_off_until_behind([host], core.last.index + 1 if core else 0, partial(self._snapshot, purge=True))
        if leaders[0].process is not None:  # its snapshot may have triggered another fault
            self._workload.register_sessions(leaders[0].process, 2)

    def _depose(self, random: Random, count: int, then: Callable[[Process, Process], Deferred[None]]) -> None:
        """Cut the leader off, with as many voters as the others can spare, and make it append ``count`` entries.

        :param then: called with the old and the new leader, once the new one is ahead. The cut ends with its result.
        """
        leaders = self._cluster.leaders()
        voters = self._quorums.committed().voters
        if not leaders or len(voters) < 3:
            return
        old = leaders[0].process
        assert old is not None
        others = [host for host in self._cluster.hosts.values() if host.node_id in voters and host is not old.host]
        group = [old.host, *random.sample(others, (len(voters) - 1) // 2 - 1)]
        self._cut_off_until_behind(group, old.internals.applied, lambda new: then(old, new))
        self._workload.register_sessions(old, count)  # clients wait for responses, so they rarely add enough

    def _cut_off_until_behind(self, group: list[Host], index: int, then: Callable[[Process], Deferred[None]]) -> None:
        """Cut a group off until a leader outside it has applied more than ``index``, and ``then(leader)`` is done."""
        context = self._context
        timeout = self._context.config.election_timeout_max
        rest = [host.address for host in self._cluster.hosts.values() if host not in group]
        pairs = self._network.partition([host.address for host in group], rest)
        context.trace("cut off", f"nodes {sorted(host.node_id for host in group)}")
        end = context.timeline.now + 5 * timeout
        context.later(5 * timeout, self._network.reconnect, pairs)

        def poll() -> None:
            leader = next((host.process for host in self._cluster.leaders() if host not in group), None)
            if leader is not None and leader.internals.applied > index:
                _ = then(leader).addCallback(lambda _: context.later(0.0, self._network.reconnect, pairs))
            elif context.timeline.now < end:
                context.later(timeout / 20, poll)

        poll()

    def _snapshot(self, process: Process, *, purge: bool) -> Deferred[None]:
        """Let a node take a snapshot, and perhaps purge its log. The result fires only if that succeeds."""
        done: Deferred[None] = Deferred()

        async def ask() -> None:
            await process.node.snapshot()
            if purge:
                await process.node.trigger("purge")
            done.callback(None)

        process.clock.enter(lambda: self._cluster.ask(process, "manual snapshot", Deferred.fromCoroutine(ask())))
        return done


def _installing(host: Host) -> bool:
    return host.process is not None and host.process.internals.installing
