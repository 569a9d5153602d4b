"""The convergence phase of a class.

The quorum first has to converge with the releases that it has, apart from broken ones. Then the deploy is completed.
"""

from __future__ import annotations

from typing import Final

from ...._seam import Convergence, Host, Process
from ....status import Status
from ._faults import PAUSE_LIMITS
from ._process import of_class

_ROOM_BYTES: Final = 1 << 20
"""A simulated disk has less free space only during a fault."""


class ClassConvergence(Convergence):
    """Also waits for the best release to lead, and for the tasks."""

    _is_deployed = False
    """Whether the nodes of the quorum have their final release, which has to work."""

    # Healing

    def _begin(self) -> None:
        self._give_up_skipped_releases()
        super()._begin()

    def _give_up_skipped_releases(self) -> None:
        """Count a release as broken if a later one was deployed before it has led. It may not fit the data now."""
        context = self._context
        have_led = set()
        for host in self._cluster.hosts.values():
            if host.node is None:
                continue
            own = host.node.metrics().release
            if own and own.number:
                have_led.add(host.release)

        context.broken |= set(range(1, context.newest)) - have_led
        if context.release in context.broken:
            context.release = context.newest

    def _first_release(self, host: Host) -> int:
        return self._context.release if host.release in self._context.broken else host.release

    def _needs_restart(self, host: Host) -> bool:
        # A migration that has failed for lack of space is tried again only after a restart.
        status = host.node.metrics() if host.node is not None else None
        if status is None or status.release is None:
            return super()._needs_restart(host)

        # One that has yet to end fails, too, if the node has not measured its disk anew by then.
        was_cramped = status.free_bytes is not None and status.free_bytes < _ROOM_BYTES
        will_fail = was_cramped and bool(status.release.pending)
        return super()._needs_restart(host) or bool(status.release.unfit) or will_fail

    def _finish_deploy(self) -> bool:
        """Wait until the best release leads, and give all nodes the same one; False if that cannot be."""
        context = self._context
        hosts = [self._cluster.hosts[each] for each in sorted(self._core)]
        if any(host.release != context.release for host in hosts):
            if self._await_rest() is None:
                return False
            context.count("convergence: mixed releases")
            self._deploy(hosts)
        if context.newest:
            if self._await_rest() is None:
                return False
            members = self._metrics()
            if any(_needs_operator(each, members) for each in members):
                context.count("convergence: back to the leading release")
                context.release = self._leading_release(members[0].node_id)
                self._deploy(hosts)
        self._is_deployed = True
        return True

    def _deploy(self, hosts: list[Host]) -> None:
        self._rest_since = None
        for host in hosts:
            self._heal(host, self._context.release)

    def _leading_release(self, node_id: int) -> int:
        """Return which of the scenario's versions has led last, according to the state of a node."""
        [process] = [each for each in self._processes() if each.host.node_id == node_id]
        return of_class(process).replica.leading_version()

    # Checks

    def _check(self) -> None:
        if self._finish_deploy():
            super()._check()

    def _fixed_waits(self) -> float:
        seconds = super()._fixed_waits()
        seconds += 1.0  # the leader compares the releases of the members, and checks whether the disks have space
        releases = [each.release for each in self._metrics() if each.release]
        if any(each.is_stale or each.failure for each in releases):
            seconds += 10.0  # such a leader waits for a voter that is down
        return seconds

    def _why_not_working(self, leader: Status, members: list[Status]) -> str:
        may_wait = not self._is_deployed and _needs_operator(leader, members)
        return "" if may_wait else _without_methods(leader, members)

    def _write(self, writer: Process, timeout: float) -> None:
        super()._write(writer, timeout)
        self._do(writer, "a command", lambda: self._workload.last_command(writer, timeout))

    def _await_own_work(self) -> None:
        self._await_tasks()
        super()._await_own_work()

    def _await_tasks(self) -> None:
        """Check that each task with a substitute is tried, and then the call that it returns.

        :raises Violation: ``liveness``.
        """
        timeline = self._timeline
        leader_id = self._leader()[0]
        leader = next(p for p in self._processes() if p.host.node_id == leader_id)
        replica = of_class(leader).replica
        waiting = replica.untried_tasks()
        if not waiting:
            return

        self._context.timers_held = False
        leader.clock.enter(leader.internals.check_timers)
        limit = self._limit() + self._slow * (1.0 + PAUSE_LIMITS * self._config.method_timeout)

        def has_progressed() -> bool:
            return not waiting <= replica.untried_tasks()

        while waiting:  # a backlog may take any time
            if not timeline.run(timeline.now + limit, has_progressed, self._config.election_timeout_max / 4):
                text = f"none of {len(waiting)} tasks, such as {min(waiting)}, has ended in {limit:.3f} s"
                raise self._checker.violated("liveness", text)
            waiting &= replica.untried_tasks()
        self._context.timers_held = True
        self._context.count("convergence: tasks")


def _needs_operator(member: Status, members: list[Status]) -> bool:
    """Return whether a member rightly runs no methods, because some voters have a migration and others do not."""
    if member.release is not None and "_after_rollback" in member.release.unfit:
        return True
    fit = {each.node_id for each in members if each.release is not None and not each.release.unfit}
    return any(each.kind == "migration_awaited" for each in member.problems) and not member.voter_ids <= fit


def _without_methods(leader: Status, members: list[Status]) -> str:
    """Return why the leader's release does not work yet, or is not the best of the voters."""
    for member in members:
        own = member.release
        leading = leader.release
        if own is None or leading is None or (member.role == "learner" and own.id != leading.id):
            continue
        if own.id != leading.id and (own.failure or own.is_stale or own.lacks or _needs_operator(member, members)):
            continue
        is_better = own.number > leading.number or (leading.failure and not own.failure)
        is_better = is_better or (leading.is_stale and own.id != leading.id)
        if not own.may_read or is_better or leading.number != leading.leading:
            return f"node {member.node_id} is not ready, with node {leader.node_id} as its leader: {own.unfit or own}"
    return ""
