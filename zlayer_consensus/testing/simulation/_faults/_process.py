"""Faults of processes, of their clocks, and of the power supply."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from .._base._context import Context
from .._machines._cluster import SimulatedCluster
from .._machines._host import OPERATIONS, Host
from .._machines._traffic import Traffic
from .._machines._working_time import WorkingTime

_SHORT_LISTS = (("write",), ("sync",), ("sync",), ("sync",), ("rename",), ("remove",), ("sync_dir",), ("create",))


class ProcessFaults:
    """Faults of processes, of their clocks, and of the power supply.

    :param traffic: triggers faults at messages.
    :param working: is notified of clock jumps.
    """

    def __init__(self, context: Context, cluster: SimulatedCluster, traffic: Traffic, working: WorkingTime) -> None:
        self._context = context
        self._cluster = cluster
        self._traffic = traffic
        self._working = working

    def die(self, host: Host, random: Random) -> None:
        """Kill a process. Its machine may lose power at the same time, or shortly afterwards."""
        way = random.random()
        self._context.trace("dies", f"node {host.node_id}")
        if way < 0.25:
            self._context.harm("crash")
            host.kill()
        elif way < 0.75:
            host.lose_power(random)
        else:
            self._context.harm("crash")
            host.kill()
            self._machine_follows(host, random)
        host.restart(self._context.span(random))

    def _machine_follows(self, host: Host, random: Random) -> None:
        """Let the machine lose its power later: at any time, or at one of the first writes after the restart."""
        if random.random() < 0.5:
            self._context.later(self._context.span(random), self._lose_power_too, host, random)
        else:
            operations = random.choice((("write",), ("sync",)))
            nth = random.choice((1, 1, 2, 3))
            host.at_start.append(lambda: host.arm(operations, nth, lambda *_: self._lose_power_too(host, random)))

    def _lose_power_too(self, host: Host, random: Random) -> None:
        """Let the machine lose its power after its process has died.

        The process may have started again meanwhile, and relied on data that was never synced.
        """
        if not host.gone:
            self._context.trace("power loss", f"node {host.node_id}, after its process")
            host.lose_power(random)
            host.restart(self._context.span(random))

    def crash(self, random: Random) -> None:
        """Kill a process. Its machine may lose its power later."""
        host = self._cluster.victim(random)
        if host is not None:
            self._context.trace("crash", f"node {host.node_id}")
            self._context.harm("crash")
            host.kill()
            if random.random() < 0.3:
                self._machine_follows(host, random)
            host.restart(self._context.span(random))

    def power_loss(self, random: Random) -> None:
        """Let a machine lose its power, usually while its disk is writing."""
        host = self._cluster.victim(random)
        if host is not None:

            def fire(*_: object) -> None:
                self._context.trace("power loss", f"node {host.node_id}")
                host.lose_power(random)
                host.restart(self._context.span(random))

            _while_it_works(host, random, fire)

    def torn_write(self, random: Random) -> None:
        """Let a machine lose its power when its disk has written only some of the changed sectors of a file."""
        host = self._cluster.victim(random)
        if host is None:
            return

        def fire(_operation: str, path: str) -> None:
            sectors = [each for each in host.files.unsynced() if each.kind == "sector" and each.path == path]
            if len(sectors) < 2:
                host.arm(("sync",), 1, fire)
                return
            written = random.randint(1, len(sectors) - 1)
            kept = sectors[:written] if random.random() < 0.5 else random.sample(sectors, written)
            self._context.trace(
                "power loss", f"node {host.node_id}, with {written} of {len(sectors)} sectors of {path} written"
            )
            host.kill(frozenset(kept))
            host.restart(self._context.span(random))

        host.arm(("sync",), random.choice((1, 2, 5)), fire)

    def power_all(self, random: Random) -> None:
        """Let all machines lose their power, usually while a disk is writing."""
        host = self._cluster.victim(random)
        if host is not None:
            _while_it_works(host, random, lambda *_: self._lose_all_power(random))

    def _lose_all_power(self, random: Random) -> None:
        self._context.harm("power loss of all")
        self._context.trace("power loss", "all")
        for host in list(self._cluster.hosts.values()):
            if not host.gone:
                host.lose_power(random)
                host.restart(self._context.span(random))

    def crash_at_operation(self, random: Random) -> None:
        """Kill a process or machine before its n-th next file operation of certain kinds."""
        host = self._cluster.victim(random)
        if host is not None:
            operations = _operations(random)
            nth = random.choice((1, 2, random.randint(1, 12)))

            def fire(operation: str, path: str) -> None:
                self._context.harm(f"crash at {operation}")
                self._context.trace("crash at", f"{operation} {path}")
                self.die(host, random)

            host.arm(operations, nth, fire)

    def crash_at_message(self, random: Random) -> None:
        """Kill a process or machine before its n-th next message leaves."""
        self._crash_with_message(random, left=False)

    def crash_after_message(self, random: Random) -> None:
        """Kill a process or machine just after its n-th next message has left, before the step is finished."""
        self._crash_with_message(random, left=True)

    def _crash_with_message(self, random: Random, *, left: bool) -> None:
        host = self._cluster.victim(random)
        if host is not None:

            def fire() -> None:
                if host.process is not None:
                    self._context.harm("crash at message")
                    self.die(host, random)

            self._traffic.arm(host.node_id, random.choice((1, 2, random.randint(1, 30))), fire, left=left)

    def crash_while_starting(self, random: Random) -> None:
        """Kill a machine several times while its node recovers (S-24)."""
        host = self._cluster.victim(random)
        if host is None:
            return

        def arm() -> None:
            operations = random.choice(
                (OPERATIONS, OPERATIONS, ("write", "create", "rename", "remove", "sync", "sync_dir"))
            )
            host.arm(operations, random.choice((1, 2, 3, random.randint(1, 20))), fire)

        def fire(operation: str, _path: str) -> None:
            self._context.harm("crash while starting")
            self._context.trace("crash at", f"{operation}, starting")
            self.die(host, random)

        host.at_start += [arm] * random.randint(1, 4)
        self._context.trace("crash", f"node {host.node_id}, and while it starts")
        self.die(host, random)

    def pause(self, random: Random) -> None:
        """Pause a process, often for longer than an election timeout."""
        host = self._cluster.victim(random)
        if host is not None:
            seconds = self._context.long_span(random)
            self._context.harm("pause")
            self._context.trace("pause", f"node {host.node_id} for {seconds:.3f} s")
            host.pause(seconds, timers_late=random.random() < 0.5)

    def suspend(self, random: Random) -> None:
        """Suspend a machine. Its clock jumps by seconds, hours or years when it wakes up."""
        host = self._cluster.victim(random)
        if host is not None:
            seconds = self._context.span(random)
            asleep = random.choice((10.0, 1e4, 1e8))
            self._context.harm("suspended")
            self._context.trace(
                "suspend", f"node {host.node_id} for {seconds:.3f} s, which its clock takes for {asleep:g} s more"
            )
            self._working.skip(self._context.config.election_timeout_max)
            host.suspend(seconds, asleep, timers_late=random.random() < 0.5)

    def restart(self, random: Random) -> None:
        """Shut a node down in an orderly way, and start it again."""
        host = self._cluster.victim(random)
        if host is not None and host.node is not None and host.when_down is None:
            self._context.trace("shutdown", f"node {host.node_id}")
            self._cluster.shut_down(host)

    def clock_rate(self, random: Random) -> None:
        """Change the speed of a machine's clock."""
        host = self._cluster.any_host(random, alive=True)
        if host is not None:
            drift = self._context.knobs.drift or 0.05
            self._context.harm("clock drift")
            host.change_rate(1.0 + random.uniform(-drift, drift))
            self._context.trace("clock", f"node {host.node_id} goes at {host.rate:.3f}")

    def wall_clock(self, random: Random) -> None:
        """Let the time of day of a machine jump."""
        host = self._cluster.any_host(random, alive=True)
        if host is not None:
            self._context.harm("wall clock jump")
            host.wall_offset = random.choice((0.0, random.uniform(-10, 10), random.uniform(-1e5, 1e5), -1e10, 1e10))
            self._context.trace("wall clock", f"node {host.node_id} is off by {host.wall_offset:.1f} s")


def _while_it_works(host: Host, random: Random, fire: Callable[..., object]) -> None:
    if random.random() < 0.15:
        fire()
    else:
        host.arm(("sync",), random.choice((1, 1, 2, 5)), fire)


def _operations(random: Random) -> tuple[str, ...]:
    return random.choice(_SHORT_LISTS) if random.random() < 0.7 else OPERATIONS
