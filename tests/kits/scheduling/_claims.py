"""Compares what the workers do with the claims in the committed state."""

from __future__ import annotations

from collections import Counter
from typing import Any

import attrs

from tests.kits.examples import example
from zlayer_consensus import DomainError, GrantLease, Lease, LeaseId, RenewLease
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._checks._checker import Checker
from zlayer_consensus.testing.simulation._plans._for_programs import DRIFT

scheduler = example("scheduler")


@attrs.define(eq=False)
class Execution:
    """One run of a job. Like a process under a watchdog, it can outlive its worker until the lease's deadline."""

    job: str
    lease: Lease
    clock: ProcessClock
    started: float
    deadline: float = 0.0
    """The latest time on the worker's clock until which it has relied on the lease."""
    is_stopping: bool = False

    def is_running(self) -> bool:
        """Return whether it has effects. While its worker is awake, only a cancellation ends those."""
        if self.lease.alive:
            self.deadline = self.clock.seconds() + self.lease.remaining

        was_paused = self.clock.timers_from > self.started
        if self.is_stopping or was_paused or self.clock.dead:
            return self.clock.seconds() < self.deadline
        return True


class Claims:
    """Checks that a job runs only while its lease has claimed it, so that no two holders overlap."""

    def __init__(self, context: Context, checker: Checker) -> None:
        self.executions: list[Execution] = []
        """Those that their workers have not ended."""
        self.state = scheduler.Jobs()
        """The claims and the leases after the last entry."""
        self._context = context
        self._checker = checker
        self._open: set[str] = set()
        """The jobs that were submitted, and not finished."""
        self._renewed: dict[LeaseId, float] = {}
        """The real time at which the last grant or renewal of each lease was applied."""

    def applied(self, command: Any, result: Any, state: Any) -> None:
        """Follow a command, or a timer if it is None, and check the state after it."""
        now = self._context.timeline.now
        match command:
            case _ if isinstance(result, DomainError):
                self._context.count(f"{type(command).__name__} refused: {result.reason}")
            case scheduler.Submit(job):
                self._open.add(job)
            case scheduler.Finish(lease):
                self._open.remove(self.state.running[lease].job)
                self._context.count("job finished")
            case GrantLease():
                self._renewed[result] = now
            case RenewLease(lease):
                self._renewed[lease] = now
            case None:
                self._context.count("job requeued", len(self.state.running) - len(state.running))
        self.state = scheduler.Jobs(running=dict(state.running), leases=dict(state.leases))

        jobs = Counter([*state.pending, *(run.job for run in state.running.values())])
        if jobs != Counter(self._open):
            raise self._violated(f"the open jobs are {sorted(self._open)}, but the state has {sorted(jobs.elements())}")
        for lease, run in state.running.items():
            if lease not in state.leases:
                raise self._violated(f"{run} stays claimed, although {lease} has ended")
        self.check()

    def check(self) -> None:
        """Check what the workers do now, also those that are paused or dead."""
        running = [each for each in self.executions if each.is_running()]
        for job, times in Counter(each.job for each in running).items():
            if times > 1:
                raise self._violated(f"job {job} runs at {times} workers")

        for each in running:
            lease = each.lease.id
            claim = self.state.running.get(lease)
            if claim is None or claim.job != each.job:
                raise self._violated(f"job {each.job} runs, but {lease} has claimed {claim}")

            # An overlap also needs a fast leader and a failed renewal. This shows its cause without them.
            relied_until = self._context.timeline.now + each.lease.remaining / (1 - DRIFT)
            excess = relied_until - self._renewed[lease] - each.lease.ttl / (1 + DRIFT)
            if each.lease.alive and excess > 0:
                raise self._violated(f"{lease} is relied on for {excess:.3f} s after it can end")

    def _violated(self, text: str) -> Exception:
        return self._checker.violated("leases", text)
