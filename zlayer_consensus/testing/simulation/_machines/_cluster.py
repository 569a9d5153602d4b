"""The machines of a run, and the administrative operations on them."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ....errors import ConsensusError
from ....raft import Role
from .._base._context import Context
from ._host import Host, Process


class SimulatedCluster:
    """All machines.

    :param hosts: the machines by node id. It starts empty, and only this class adds to it.
    :param make: ``make(node_id, founder=...)`` makes a machine.
    """

    def __init__(self, context: Context, hosts: dict[int, Host], make: Callable[..., Host]) -> None:
        self.hosts = hosts
        self.asked: dict[int, tuple[str, Process]] = {}
        """The pending administrative operations, each with its name and the process that was called."""
        self._ended = 0
        self._context = context
        self._make = make

    def add_host(self, *, founder: bool) -> Host:
        """Add a machine. It is not started yet."""
        node_id = len(self.hosts) + 1
        host = self.hosts[node_id] = self._make(node_id, founder=founder)
        if any(other.release for other in self.hosts.values()) and host.random.random() < 0.8:
            host.release = self._context.release
        return host

    def add_successor(self, host: Host) -> Host:
        """Add a machine that replaces ``host``, with the same configuration and an empty disk."""
        node_id = host.node_id + 1000
        successor = self.hosts[node_id] = self._make(node_id, founder=False)
        successor.configured_id = host.configured_id
        successor.release = host.release
        successor.holds_back = host.holds_back
        return successor

    @property
    def founded(self) -> bool:
        """Whether all founders have completed their bootstrap."""
        return all(host.has_belonged for host in self.hosts.values() if host.founder)

    def leaders(self) -> list[Host]:
        """Return the hosts whose nodes are leaders, highest term first."""
        found = []
        for host in self.hosts.values():
            if host.process is None:
                continue
            core = host.process.internals.core
            if core is not None and core.role is Role.LEADER:
                found.append((-core.term, host.node_id, host))
        return [host for _, _, host in sorted(found)]

    def once_led(self, call: Callable[[Random], object], random: Random) -> None:
        """Call a function as soon as a leader has committed an entry of its term, and is not paused."""
        if any(host.awake and host.node is not None and host.node.metrics().leads for host in self.leaders()[:1]):
            call(random)
        else:
            self._context.later(self._context.config.election_timeout_min / 4, self.once_led, call, random)

    def any_host(self, random: Random, *, alive: bool) -> Host | None:
        """Choose a random host whose process is running or, without ``alive``, is not."""
        hosts = [host for host in self.hosts.values() if (host.process is not None) is alive and not host.gone]
        return random.choice(hosts) if hosts else None

    def victim(self, random: Random) -> Host | None:
        """Choose a running host for a fault, with a bias towards the leader."""
        leaders = self.leaders()
        if leaders and random.random() < 0.4:
            return leaders[0]
        return self.any_host(random, alive=True)

    def ask(self, process: Process, what: str, waiting: Deferred[Any]) -> None:
        """Track an administrative operation, and count its outcome. It must finish before the run ends."""
        number = len(self.asked) + self._ended
        self.asked[number] = (what, process)

        def ended(result: Any) -> None:
            del self.asked[number]
            self._ended += 1
            if isinstance(result, Failure):
                if not result.check(ConsensusError):
                    self._context.crashed(result)
                self._context.count(f"{what} refused")
            else:
                self._context.count(what)

        _ = waiting.addBoth(ended)

    def shut_down(self, host: Host) -> None:
        """Ask a node for an orderly shutdown."""
        process = host.process
        if process is not None:
            # With a stalled disk, the node gives up and reports a storage error.
            host.expects.add("storage_failed")
            process.clock.enter(lambda: self.ask(process, "shutdown", process.node.shutdown()))
