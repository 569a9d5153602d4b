"""Probation: the leader decides whether a new release has passed or failed, and has the log record that."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from ..._encoding.method_calls import OWN_PREFIX
from ...raft import ORDERED_LEVEL, RaftCore
from ...status import ReleaseStatus
from .._base._context import NodeContext, Part
from .._execution._method_counts import MethodCounts
from ._interfaces import IEvaluatingMachine, Trial

_MAX_HANDOVERS: Final = 3
_TOLERATED_FAILURES, _TOLERATED_FACTOR, _LEAST_SHARE = 2, 3, 0.01
"""A method may fail so many times, and beyond that so many times as often as before. That is at least this share."""
_RECENT_CALLS: Final = 1000
"""Beyond so many calls of a method, older ones count less."""


class Probation(Part):
    """Counts the failures of this member's release, and at the leader judges releases.

    :param changed: called when there is a new :attr:`verdict`.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        machine: IEvaluatingMachine,
        counts: MethodCounts,
        changed: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._machine = machine
        self._counts = counts
        self._changed = changed
        self._verdict: tuple[int, str, Trial | None] = 0, "", None
        """The latest decision: its term, the id of the release, and what the state should have for that."""
        self._announced = 0, ""
        """The term and the release of the handover that was counted last, until it starts."""
        self._ends: tuple[int, float] | None = None
        """The term in which this member leads on probation, and when that is over."""
        self._former_shares: dict[str, float] = {}
        self._calls, self._failures = Counter[str](), Counter[str]()
        """Those of this member's release, by method."""
        self._seen: dict[str, tuple[int, int]] = {}
        """The calls and failures of all releases, as of the last :meth:`_tally`."""
        self._seen_since = 0
        counts.on_failure = self._check

    @property
    def is_enabled(self) -> bool:
        """Whether all members know probation and the ranking that goes with it."""
        return self._core.committed_membership.levels.toolkit >= ORDERED_LEVEL

    @property
    def verdict(self) -> tuple[str, Trial | None] | None:
        """What this leader has to record before any further command; see :meth:`IEvaluatingMachine.judge`."""
        term, release_id, trial = self._verdict
        is_due = self._core.leads and term == self._core.term and self._machine.trials().get(release_id) != trial
        return (release_id, trial) if is_due else None

    def _decide(self, release_id: str, trial: Trial | None) -> None:
        if self.verdict is None:
            self._verdict = self._core.term, release_id, trial
            self._changed()

    def _own(self) -> ReleaseStatus:
        return self._machine.release(self._me.identity.cluster_id)

    # Handovers

    def may_hand_over(self, target: ReleaseStatus) -> bool:
        """Return whether the lead may go to a release now. If that is still to be judged, the log has to count this."""
        own, trial = self._own(), self._machine.trials().get(target.id)
        is_judged = bool(target.number if trial is None else trial.failure)
        if is_judged or target.skips_probation or target.id == own.id or not (own.leading and self.is_enabled):
            return True
        if self.verdict is not None:
            return False
        if self._announced == (self._core.term, target.id):
            self._announced = 0, ""
            return True
        if (handovers := trial.handovers if trial else 0) < _MAX_HANDOVERS:
            self._announced = self._core.term, target.id
            self._decide(target.id, Trial(handovers + 1))
        else:
            self._decide(target.id, Trial(handovers, f"it was handed the lead {handovers} times, and has not kept it"))
        return False

    # This member's release

    def review(self, voters: Mapping[int, ReleaseStatus | None]) -> None:
        """Start or end the probation of this member's release. Call this regularly while it is the best leader.

        :param voters: the release of each other voter; None if that has not responded.
        """
        own, now, term = self._own(), self._clock.seconds(), self._core.term
        former = [each for each in voters.values() if each and each.id != own.id and not each.unfit]
        passed = [each for each in former if not (each.failure or each.is_on_probation)]
        for method, share in (item for each in passed for item in each.failure_shares.items()):
            self._former_shares[method] = max(share, self._former_shares.get(method, 0.0))
        if not self._config.probation or all(each and each.id == own.id for each in voters.values()):
            self._decide(own.id, None)
        elif not own.is_on_probation:
            if former and own.leading and not own.number and not own.failure and self.is_enabled:
                self._decide(own.id, Trial(1))  # it has won an election, so nobody has recorded a handover
        elif self.seconds_left() is None:
            self._tally()
            self._calls.clear()
            self._failures.clear()
            self._ends = term, now + self._config.probation
        elif own.number != own.leading:  # its migrations do not count
            self._ends = term, now + self._config.probation
        elif not self.seconds_left():
            self._decide(own.id, None)

    def seconds_left(self) -> float | None:
        """Return for how long this member still leads on probation; None if it does not."""
        core = self._core
        if self._ends is None or not core.leads or core.term != self._ends[0] or not self._own().is_on_probation:
            return None
        now: float = self._clock.seconds()
        return max(0.0, self._ends[1] - now)

    def unknown(self, method: str) -> None:
        """Count a call that this release cannot decode as a failure, if it has removed or changed its method."""
        if self.seconds_left() is not None and self._machine.has_changed(method):
            self._calls[method] += 1
            self._failures[method] += 1
            self._check(method, "UnknownCall", "")

    def _check(self, method: str, exception: str, text: str) -> None:
        """Let the release fail if it is on probation, and a method that has just failed does so too often."""
        if self.seconds_left() is None or method.startswith(OWN_PREFIX):
            return
        self._tally()
        failures, share = self._failures[method], self._former_shares.get(method, _LEAST_SHARE)
        calls = max(self._calls[method], failures)  # a query is counted as a call only after its time limit
        if failures > _TOLERATED_FAILURES + _TOLERATED_FACTOR * share * calls:
            failure = f"{method} has failed in {failures} of {calls} calls, last with {exception}"
            self._decide(self._own().id, Trial(0, failure, method, text))

    def failure_shares(self) -> dict[str, float]:
        """Return the share of recent calls that have failed with this release, for methods where that matters."""
        shares = {name: count / max(count, self._calls[name]) for name, count in self._failures.items() if count}
        return {name: round(share, 3) for name, share in shares.items() if share > _LEAST_SHARE}

    def count(self) -> None:
        """Bring :meth:`failure_shares` up to date. Call this regularly."""
        self._tally()
        if self.seconds_left() is None:
            for method, calls in self._calls.items():
                if calls > _RECENT_CALLS:
                    self._calls[method] //= 2
                    self._failures[method] //= 2

    def _tally(self) -> None:
        """Add the calls since the last time, if this member's release has led all along."""
        own, before = self._own(), self._seen
        self._seen = {name: (each.calls, each.failed) for name, each in self._counts.metrics().items()}
        if own.number == own.leading and own.leading_since == self._seen_since:
            for method, (calls, failures) in self._seen.items():
                old_calls, old_failures = before.get(method, (0, 0))
                self._calls[method] += calls - old_calls
                self._failures[method] += failures - old_failures
        self._seen_since = own.leading_since
