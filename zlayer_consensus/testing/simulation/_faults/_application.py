"""Faults around the application: upgrades, an ``apply`` that raises, and its callers."""

from __future__ import annotations

from random import Random

from .._base._context import Context
from .._checks._replica import Replica
from .._clients._workload import Workload
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host
from .._machines._working_time import WorkingTime
from .._plans._scenario import Scenario

_LONG_BURST = 300
"""So many calls make a node acknowledge replies of its ordered session."""


class ApplicationFaults:
    """Faults of the application and its clients, and restarts with a newer or an older release.

    :param scenario: provides the versions of the application.
    :param workload: provides the clients.
    :param working: is notified of time that is skipped instead of simulated.
    """

    def __init__(
        self, context: Context, cluster: SimulatedCluster, scenario: Scenario, workload: Workload, working: WorkingTime
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._scenario = scenario
        self._workload = workload
        self._working = working
        self._releases: list[int] = []
        """The version that is being deployed, and those that follow."""
        self._former = 0
        """The version to which nodes go back."""

    def failing_apply(self, random: Random) -> None:
        """Let ``apply`` raise once at one node. The node must stop, and apply the same entry after a restart (H-81)."""
        host = self._cluster.victim(random)
        if host is not None and host.process is not None and isinstance(host.process.replica, Replica):
            self._context.harm("failing apply")
            self._context.trace("failing apply", f"node {host.node_id}")
            host.expects.add("apply_failed")
            host.process.replica.will_raise = True

    def overload(self, random: Random) -> None:
        """Let all clients send many more requests for a while."""
        self._context.harm("overload")
        self._context.trace("overload")
        self._workload.set_pace(random.choice((5, 20)))
        self._context.later(0.5 * self._context.span(random), self._workload.set_pace, 1)

    def burst_at_leader(self, random: Random) -> None:
        """Let a program propose many commands at once at the leader."""
        self._burst(random, self._cluster.leaders()[:1])

    def burst_at_follower(self, random: Random) -> None:
        """Let a program propose many commands at once at a node that does not lead."""
        leaders = self._cluster.leaders()
        running = [host for host in self._cluster.hosts.values() if host.process is not None and not host.gone]
        self._burst(random, [host for host in running if host not in leaders])

    def _burst(self, random: Random, hosts: list[Host]) -> None:
        if not hosts:
            return
        host = random.choice(hosts)
        assert host.process is not None

        sizes = [10, 30]
        if self._context.knobs.takes_long_bursts:
            sizes.append(_LONG_BURST)
        size = random.choice(sizes)

        self._context.count("burst")
        self._context.trace("burst", f"{size} calls at node {host.node_id}")
        self._workload.burst(host.process, size, cancels=random.choice((0.0, 0.0, 0.3)))

    def cancellations(self, random: Random) -> None:
        """Let all clients cancel some of their calls for a while."""
        share = random.choice((0.1, 0.5))
        self._context.trace("cancellations", f"of {share:.0%} of the calls")
        self._workload.set_cancels(share)
        self._context.later(self._context.long_span(random), self._workload.set_cancels, 0.0)

    def idle(self, random: Random) -> None:
        """Pause the clients. Sometimes the leader's cluster time skips hours or years, to simulate a long one."""
        context = self._context
        seconds = context.config.election_timeout_min * random.uniform(1, 4)
        skipped = random.choice((0, 0, 1e4, 1e8))
        context.count("idle period")
        context.trace("idle", f"for {seconds:.3f} s, and {skipped:g} s more")
        self._workload.idle_until = context.timeline.now + seconds
        self.skip(skipped)

    def skip(self, seconds: float) -> None:
        """Advance the leader's cluster time."""
        for host in self._cluster.leaders()[:1]:
            assert host.process is not None
            self._working.skip(seconds)
            host.process.internals.age(seconds)

    def upgrade(self, random: Random) -> None:
        """Upgrade the nodes one at a time. Some may hold their feature levels, or return to the old release."""
        if not self._workload.written:
            # Wait: members with different versions refuse to bootstrap, and the first leader records the initial state.
            self._context.later(self._context.config.election_timeout_min / 2, self.upgrade, random)
        elif self._scenario.upgrades(self._context.plan):
            self._deploy(random, self._scenario.deploys(random))

    def _deploy(self, random: Random, releases: list[int]) -> None:
        """Deploy the first of some versions, and then the others."""
        self._releases = releases
        self._former = self._context.release
        if self._scenario.versions[releases[0]].is_broken:
            self._context.broken.add(releases[0])
        else:
            self._context.release = releases[0]
            self._context.newest = max(self._context.newest, releases[0])
        undone = random.choice((0.0, 0.0, 0.3))
        self._step(random, random.randint(1, 8) if len(releases) == 1 else 1, undone)

    def _step(self, random: Random, further: int, undone: float) -> None:
        """Restart a node.

        :param further: how many more restarts follow once all nodes are upgraded.
        :param undone: the probability that a node holds its feature levels, or returns to the old release.
        """
        hosts = [
            host
            for host in self._cluster.hosts.values()
            if host.process is not None and host.own_disk is None and host.when_down is None and not host.gone
        ]
        release = self._releases[0]
        old = [host for host in hosts if host.release != release]
        if hosts:
            back = random.random() < undone
            host = random.choice(hosts if back or not old else old)
            self._install(random, host, self._former if back else release, random.random() < undone)
        # Most deploys of a broken release are halted before they have reached all members.
        is_halted = release in self._context.broken and random.random() < 0.5
        delay = 0.0
        if old or further:
            delay = self._scenario.rules.deploy_pause * self._context.span(random)
        if (old or further) and not is_halted:
            self._context.later(delay, self._step, random, further - (not old), undone)
        elif self._releases[1:]:
            self._context.later(self._context.long_span(random), self._deploy, random, self._releases[1:])

    def _install(self, random: Random, host: Host, release: int, holds_back: bool) -> None:
        """Restart a node with another release, after an orderly shutdown or not."""
        what = "downgrade" if release < host.release or not release else "upgrade"
        what = "broken release" if release in self._context.broken else what
        what += " that holds back" * holds_back
        self._context.count(what)
        self._context.trace("release", f"node {host.node_id}: {what}, to release {release + 1}")

        def install(_orderly: bool) -> None:
            host.release = release
            host.holds_back = holds_back
            host.restart(self._context.span(random))

        if random.random() < 0.7:
            host.when_down = install
            self._cluster.shut_down(host)
        else:
            host.kill()
            install(False)
