"""Probation: the leader decides whether a new release has passed or failed, and has the log record that."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from ..._encoding.method_calls import OWN_PREFIX
from ..._encoding.raft_types import is_too_large
from ...errors import DomainError, StorageFull, UnknownCall
from ...raft import RaftCore
from ...status import ReleaseStatus
from .._base._context import NodeContext, Part
from .._execution._evaluating_machine import ChangesTooLarge, IEvaluatingMachine, Sample, Trial, Verdicts
from .._execution._replies import call_failed, describe
from .._execution._runner import still_running_error
from ._failure_shares import AT_ONE_MEMBER, LEAST_SHARE, RECENT_CALLS, fails_too_often, updated_shares

_MAX_HANDOVERS: Final = 3
_KEPT_TRIALS: Final = 50
_SHARES_SECONDS: Final = 2.0
"""The least time between two entries that record shares. Commands wait for each."""


class Probation(Part):
    """Counts the failures of this member's release, and at the leader judges releases.

    :param changed: called when there is a new :attr:`verdict`.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        machine: IEvaluatingMachine,
        changed: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._machine = machine
        self._changed = changed
        self._decided = 0, Verdicts({}, {})
        """The term of the latest decision, and what the state should have."""
        self._announced = 0, ""
        """The term and the release of the handover that was counted last, until it starts."""
        self._ends: tuple[int, float] | None = None
        """The term in which this member leads on probation, and when that is over."""
        self._shares: Mapping[str, Sample] = {}
        """Those of the releases that have passed, as of the last :meth:`review`."""
        self._shares_recorded_at = -inf
        self._calls, self._failures = Counter[str](), Counter[str]()
        """Those that have run at this member, by method."""
        self.is_counting = False
        """Whether this member's release leads. Otherwise its queries may fail because of what another one writes."""

    @property
    def verdict(self) -> Verdicts | None:
        """What this leader has to record before any further command."""
        term, decided = self._decided
        return decided if term == self._core.term and self._core.leads and decided != self._machine.verdicts() else None

    def _latest(self) -> Verdicts:
        return self.verdict or self._machine.verdicts()

    def _record(self, verdicts: Verdicts) -> None:
        if verdicts != self._latest():
            self._decided = self._core.term, verdicts
            self._changed()

    def _decide(self, release_id: str, trial: Trial | None) -> None:
        """Replace the trial of a release, or with None let it pass; unless another such decision is not applied yet."""
        latest = self._latest()
        if latest.trials == self._machine.verdicts().trials:
            rows = [row for row in latest.trials.items() if row[0] != release_id]
            rows += [] if trial is None else [(release_id, trial)]
            self._record(latest._replace(trials=dict(rows[-_KEPT_TRIALS:])))

    def _own(self) -> ReleaseStatus:
        return self._machine.release(self._me.identity.cluster_id)

    # Handovers

    def may_hand_over(self, target: ReleaseStatus) -> bool:
        """Return whether the lead may go to a release now. If that is still to be judged, the log has to count this."""
        own, trial = self._own(), self._machine.verdicts().trials.get(target.id)
        gives_way = self.seconds_left() is not None and 0 < own.number < target.number
        if gives_way and self._machine.verdicts().trials[own.id].handovers:
            self._decide(own.id, Trial(0))  # it has kept the lead for as long as a later release was away
            return False
        is_judged = bool(target.number if trial is None else trial.failure)
        if is_judged or target.skips_probation or target.id == own.id or not own.leading:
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

    def review(self, voters: Mapping[int, ReleaseStatus | None], learners: list[ReleaseStatus | None]) -> None:
        """Start or end the probation of this member's release. Call this regularly while it is the best leader.

        :param voters: the release of each other voter; None if that has not responded.
        :param learners: the releases of those that have responded. Their queries may be forwarded to a new release.
        """
        own, now, term = self._own(), self._clock.seconds(), self._core.term
        others = [each for each in voters.values() if each is None or each.id != own.id]
        self._mark_stale(own.id, own.is_stale and bool(others))
        if self._config.probation:
            self._update_shares([self.with_shares(own), *voters.values()], learners)
        if not self._config.probation or not (others or own.failure):
            self._decide(own.id, None)
        elif not own.is_on_probation:
            has_fallback = any(each is None or not each.unfit for each in others)
            if has_fallback and own.leading and not own.number and not own.failure:
                self._decide(own.id, Trial(1))  # it has won an election, so nobody has recorded a handover
        elif self.seconds_left() is None or own.number != own.leading:  # its migrations do not count
            self._ends = term, now + self._config.probation
        elif not self.seconds_left():
            self._decide(own.id, None)

    def _mark_stale(self, release_id: str, is_stale: bool) -> None:
        """Without the mark, a stale release would be the newest once it has taken over."""
        latest = self._latest()
        if is_stale != (release_id in latest.stale):
            stale = [each for each in latest.stale if each != release_id] + [release_id] * is_stale
            self._record(latest._replace(stale=tuple(stale[-_KEPT_TRIALS:])))

    def seconds_left(self) -> float | None:
        """Return for how long this member still leads on probation; None if it does not."""
        core = self._core
        if self._ends is None or not core.leads or core.term != self._ends[0] or not self._own().is_on_probation:
            return None
        now: float = self._clock.seconds()
        return max(0.0, self._ends[1] - now)

    # Failures

    def count(self, method: str, error: BaseException | None) -> None:
        """Count a call that has run at this member. A release on probation fails if that does so too often."""
        if not self.is_counting:
            return
        if error is None or isinstance(error, DomainError):
            self._calls[method] += 1
        elif self._is_at_fault(method, error):
            self._machine.note_failure(error)
            self._calls[method] += 1
            self._failures[method] += 1
            calls, failures, former = self._calls[method], self._failures[method], self._shares.get(method, Sample())
            highest = self._shares.get(method + AT_ONE_MEMBER, Sample())
            if self.seconds_left() is not None and fails_too_often(calls, failures, former, highest.share):
                last = call_failed(error)
                failure = f"{method} has failed in {failures} of {calls} calls, last with {last.exception}"
                self._decide(self._own().id, Trial(0, failure, method, last.text))
        if not self._calls[method] % RECENT_CALLS and not self._own().is_on_probation:
            self._calls[method] //= 2
            self._failures[method] //= 2

    def count_timer(self, method: str, call: bytes, error: BaseException | None) -> None:
        """Count the first attempt of a stored call, unless the former release could not have decoded it either."""
        if not isinstance(error, UnknownCall) or self._machine.was_accepted(method, call, is_query=False):
            self.count(method, error)

    def _is_at_fault(self, method: str, error: BaseException) -> bool:
        """Return whether the release's own code is the cause."""
        if method.startswith(OWN_PREFIX):
            return False
        if type(error) is TimeoutError and describe(error) == describe(still_running_error()):
            return self._failures[method] == self._calls[method]  # it has not run, but no call has worked yet
        return not (isinstance(error, ChangesTooLarge | StorageFull) or is_too_large(error))

    def unknown(self, method: str, call: bytes | str, is_query: bool) -> None:
        """Count a call that this release cannot decode; see :meth:`IEvaluatingMachine.was_accepted`."""
        if self.seconds_left() is not None and self._machine.was_accepted(method, call, is_query):
            self.count(method, UnknownCall(method, "the former release has accepted it"))

    def with_shares(self, own: ReleaseStatus) -> ReleaseStatus:
        """Add this member's counts to its status, for the methods where they matter."""
        shares = {name: round(count / self._calls[name], 3) for name, count in self._failures.items() if count}
        shares = {name: share for name, share in shares.items() if share > LEAST_SHARE}
        calls = {name: self._calls[name] for name in (*shares, *self._machine.verdicts().shares) if self._calls[name]}
        return replace(own, failure_shares=shares, recent_calls=calls)

    def _update_shares(self, voters: list[ReleaseStatus | None], learners: list[ReleaseStatus | None]) -> None:
        """Have the state record what the members have counted, since a deploy restarts them."""
        latest, now = self._latest(), self._clock.seconds()
        # A learner may report the number of a release that it only resembles.
        have_led = [each for each in voters + learners if each and each.number not in (0, each.resembles)]
        passed = [each for each in have_led if each.id not in latest.trials]
        self._shares = updated_shares(latest.shares, passed, all(each in passed for each in voters))
        if self._shares != latest.shares and now >= self._shares_recorded_at + _SHARES_SECONDS:
            self._shares_recorded_at = now
            self._record(latest._replace(shares=self._shares))
