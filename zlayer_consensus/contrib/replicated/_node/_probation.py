"""Probation: the leader tries out a new release of the application, and records in the log whether it passes or fails.

This module uses the following terms. "Releases" in ``docs/contrib/evaluation.rst`` has the complete rules.

- A *release* is one version of the code of the Python class that the cluster replicates. During a deploy, members have
  different releases.
- Commands run only at the leader. The replicated state records which release runs them; that is the *leading* release.
  A leader with a different release first *takes over*: it runs its release's *migrations*, which are methods that
  convert the stored data, and records its release as leading.
- A *handover* is a transfer of leadership to a member whose release is preferred, usually because it is newer.
- A new release is *on probation* at first. The release *passes* when it has led for ``probation`` seconds, or when all
  voters run it. The release *fails* if its methods raise unexpected exceptions too often, or if it repeatedly loses the
  leadership. After a failure, members with other releases are preferred as the leader.
- A *trial* is what the replicated state stores about a release that is on probation or has failed: the number of
  handovers to the release, and the reason for a failure. A release that has passed has no trial.
- The *share* of a method is the fraction of its calls that have failed. A new release's shares are compared with those
  of releases that have passed, so that old bugs do not count against the new release.
- A release is *stale* if it has never led, and lacks a migration that the leading release has. Such a release is
  presumably older code.
- The *verdicts* are the part of the replicated state that holds the trials, the shares, and the list of stale releases.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from ...._seam import NodeContext, Part, call_failed, describe
from ....errors import DomainError, StorageFull, UnknownCall, is_too_large
from ....raft import RaftCore
from ....status import ReleaseStatus
from .._encoded_calls import OWN_PREFIX
from .._evaluating_machine import ChangesTooLarge, IEvaluatingMachine, Sample, Trial, Verdicts
from ._failure_shares import AT_ONE_MEMBER, LEAST_SHARE, RECENT_CALLS, fails_too_often, updated_shares
from ._problems import still_running_error

_MAX_HANDOVERS: Final = 3
"""The maximum number of handovers to a release that is on probation. If the release loses the leadership after each of
these handovers, before it has passed, it fails probation."""
_KEPT_TRIALS: Final = 50
"""The maximum number of trials, and of stale releases, that the verdicts keep. The oldest are dropped."""
_SHARES_SECONDS: Final = 2.0
"""The minimum seconds between two updates of the shares in the log. Updates are rate-limited because each update delays
commands."""


class Probation(Part):
    """Counts how often the methods of this member's release fail. At the leader, it also decides on the verdicts.

    This class does not write to the log. It exposes the updated verdicts as :attr:`verdict`, and the module
    ``_takeover`` appends them.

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
        """This member's latest decision as the leader, as ``(term, verdicts)``."""
        self._announced = 0, ""
        """``(term, target release id)`` of a handover that this leader has counted in the target's trial, but has not
        started yet. :meth:`may_hand_over` is called repeatedly for one handover, and must count it only once."""
        self._ends: tuple[int, float] | None = None
        """``(term, end time)`` of the probation period that this member last started as the leader."""
        self._shares: Mapping[str, Sample] = {}
        """The share of each method under the releases that have passed. :meth:`review` updates it at the leader."""
        self._shares_recorded_at = -inf
        self._calls = Counter[str]()
        """How many calls of each method have run at this member."""
        self._failures = Counter[str]()
        """How many of those calls have failed."""
        self.is_counting = False
        """Whether calls are counted. They are counted only while this member's release is the leading release. At other
        times, a query (a read-only method) may fail merely because another release wrote the data."""

    @property
    def verdict(self) -> Verdicts | None:
        """The verdicts that this leader has decided on, but that are not applied yet; None if there are none.

        The leader has to append them to the log before it runs any further command.
        """
        term, decided = self._decided
        return decided if term == self._core.term and self._core.leads and decided != self._machine.verdicts() else None

    def _latest(self) -> Verdicts:
        return self.verdict or self._machine.verdicts()

    def _record(self, verdicts: Verdicts) -> None:
        if verdicts != self._latest():
            self._decided = self._core.term, verdicts
            self._changed()

    def _decide(self, release_id: str, trial: Trial | None) -> None:
        """Set the trial of a release. A ``trial`` of None removes the trial, which marks the release as passed.

        This does nothing while an earlier change of the trials has not been applied yet.
        """
        latest = self._latest()
        if latest.trials == self._machine.verdicts().trials:
            rows = [row for row in latest.trials.items() if row[0] != release_id]
            rows += [] if trial is None else [(release_id, trial)]
            self._record(latest._replace(trials=dict(rows[-_KEPT_TRIALS:])))

    def _own(self) -> ReleaseStatus:
        return self._machine.release(self._me.identity.cluster_id)

    # Handovers

    def may_hand_over(self, target: ReleaseStatus) -> bool:
        """Return whether leadership may be transferred now to a member that has the release ``target``.

        If the target release has neither passed nor failed, the handover is first counted in that release's trial. That
        way, a release that crashes whenever it leads fails probation after ``_MAX_HANDOVERS`` handovers. This method
        returns False until the updated verdicts are applied, so the caller has to ask again later.
        """
        own = self._own()
        trial = self._machine.verdicts().trials.get(target.id)
        gives_way = self.seconds_left() is not None and 0 < own.number < target.number
        if gives_way and self._machine.verdicts().trials[own.id].handovers:
            # This member's release is on probation, and gives way to a later release that has returned. It has not lost
            # the leadership through a fault, so reset its count of handovers first.
            self._decide(own.id, Trial(0))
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
        """Start or end the probation of this member's release, and update the shares and the list of stale releases.

        Call this regularly while this member leads, but not while a handover to a voter with a preferred release is
        possible.

        :param voters: the release of each other voter, by node id; None for a voter that has not responded.
        :param learners: the releases of the learners that have responded. Failures at learners count towards the
            shares, too, because a learner may later forward its queries to a leader with a new release. A query that
            already failed with the old release should not count against the new one.
        """
        own = self._own()
        now = self._clock.seconds()
        term = self._core.term
        others = [each for each in voters.values() if each is None or each.id != own.id]
        self._mark_stale(own.id, own.is_stale and bool(others))
        if self._config.probation:
            self._update_shares([self.with_shares(own), *voters.values()], learners)
        if not self._config.probation or not (others or own.failure):
            self._decide(own.id, None)
        elif not own.is_on_probation:
            has_fallback = any(each is None or not each.unfit for each in others)
            if has_fallback and own.leading and not own.number and not own.failure:
                # This member became the leader by an election, so no earlier leader has started the release's trial.
                self._decide(own.id, Trial(1))
        elif self.seconds_left() is None or own.number != own.leading:  # restart the period until it has taken over
            self._ends = term, now + self._config.probation
        elif not self.seconds_left():
            self._decide(own.id, None)

    def _mark_stale(self, release_id: str, is_stale: bool) -> None:
        """Add a release to the list of stale releases in the verdicts, or remove it from that list.

        A stale release may have to take over, for example while all members with newer code are down. Releases are
        numbered in the order in which they first lead, and the one with the highest number is normally preferred as
        the leader. The stale release would therefore keep the leadership when those members return. A release in this
        list is not preferred in that way.
        """
        latest = self._latest()
        if is_stale != (release_id in latest.stale):
            stale = [each for each in latest.stale if each != release_id] + [release_id] * is_stale
            self._record(latest._replace(stale=tuple(stale[-_KEPT_TRIALS:])))

    def seconds_left(self) -> float | None:
        """Return the seconds until the probation of this leader's release ends, or 0 if the time is up.

        The result is None unless this member leads, and its release is on probation.
        """
        core = self._core
        if self._ends is None or not core.leads or core.term != self._ends[0] or not self._own().is_on_probation:
            return None
        now: float = self._clock.seconds()
        return max(0.0, self._ends[1] - now)

    # Failures

    def count(self, method: str, error: BaseException | None) -> None:
        """Count a call of ``method`` at this member. ``error`` is the exception that the call raised, or None.

        A ``DomainError`` is a deliberate refusal by the application, and counts as a success. A call whose error is not
        the release's fault is not counted at all. If the method fails too often while this member leads and its release
        is on probation, the release fails probation.
        """
        if not self.is_counting:
            return
        if error is None or isinstance(error, DomainError):
            self._calls[method] += 1
        elif self._is_at_fault(method, error):
            self._machine.note_failure(error)
            self._calls[method] += 1
            self._failures[method] += 1
            calls = self._calls[method]
            failures = self._failures[method]
            former = self._shares.get(method, Sample())
            highest = self._shares.get(method + AT_ONE_MEMBER, Sample())
            if self.seconds_left() is not None and fails_too_often(calls, failures, former, highest.share):
                last = call_failed(error)
                failure = f"{method} has failed in {failures} of {calls} calls, last with {last.exception}"
                self._decide(self._own().id, Trial(0, failure, method, last.text))
        if not self._calls[method] % RECENT_CALLS and not self._own().is_on_probation:
            self._calls[method] //= 2
            self._failures[method] //= 2

    def count_timer(self, method: str, call: bytes, error: BaseException | None) -> None:
        """Count the first attempt to run a call that was scheduled for a later time, such as a timer.

        If this release cannot decode the call, it counts as a failure only if the previous release would have accepted
        the call. Otherwise such a call is not counted.
        """
        if not isinstance(error, UnknownCall) or self._machine.was_accepted(method, call, is_query=False):
            self.count(method, error)

    def _is_at_fault(self, method: str, error: BaseException) -> bool:
        """Return whether an error counts against the release.

        Errors in the toolkit's own methods do not count. Neither does a full disk or an exceeded size limit.
        """
        if method.startswith(OWN_PREFIX):
            return False
        if type(error) is TimeoutError and describe(error) == describe(still_running_error()):
            # This call was not started, because an earlier call of the method still hangs. That counts only if no call
            # of the method has succeeded yet.
            return self._failures[method] == self._calls[method]
        return not (isinstance(error, ChangesTooLarge | StorageFull) or is_too_large(error))

    def unknown(self, method: str, call: bytes | str, is_query: bool) -> None:
        """Count an undecodable call as a failure, if the previous release would have accepted the call.

        Such a call shows that the release breaks existing clients. The call counts only while this member leads and its
        release is on probation.
        """
        if self.seconds_left() is not None and self._machine.was_accepted(method, call, is_query):
            self.count(method, UnknownCall(method, "the former release has accepted it"))

    def with_shares(self, own: ReleaseStatus) -> ReleaseStatus:
        """Return a copy of the status ``own``, with this member's failure shares and call counts filled in.

        A share is included only if it exceeds ``LEAST_SHARE``. Call counts are included for those methods, and for
        every method that already has a failure share in the replicated verdicts.
        """
        shares = {name: round(count / self._calls[name], 3) for name, count in self._failures.items() if count}
        shares = {name: share for name, share in shares.items() if share > LEAST_SHARE}
        calls = {name: self._calls[name] for name in (*shares, *self._machine.verdicts().shares) if self._calls[name]}
        return replace(own, failure_shares=shares, recent_calls=calls)

    def _update_shares(self, voters: list[ReleaseStatus | None], learners: list[ReleaseStatus | None]) -> None:
        """Compute the shares from the call counts of members whose releases have passed; put them in the verdicts.

        The shares have to be in the replicated state, because members keep their counts only in memory, and lose them
        when a deploy restarts them.
        """
        latest = self._latest()
        now = self._clock.seconds()
        # A release gets its number when it first leads. But a learner whose release has never led may report the number
        # of a similar release (see ``ReleaseStatus.resembles``), which does not count.
        have_led = [each for each in voters + learners if each and each.number not in (0, each.resembles)]
        passed = [each for each in have_led if each.id not in latest.trials]
        self._shares = updated_shares(latest.shares, passed, all(each in passed for each in voters))
        if self._shares != latest.shares and now >= self._shares_recorded_at + _SHARES_SECONDS:
            self._shares_recorded_at = now
            self._record(latest._replace(shares=self._shares))
