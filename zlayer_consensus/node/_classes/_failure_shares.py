"""The arithmetic of probation: how often a method used to fail, and how often is too often.

A false alarm is worse than a missed bug, because people then switch probation off. So doubts favor the release.

The former calls are two counts: those that have failed, and those that have worked. Both are lower bounds, because
members lose their counts when they restart, and because the next call might have gone either way.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from ...status import ReleaseStatus
from .._execution._evaluating_machine import Sample

LEAST_SHARE: Final = 0.01
_FIRST_CALLS, _FREQUENT_SHARE = 5, 0.3
"""A release fails if this many first calls of a method all fail, unless the method has often failed before: at least
this many times, and in at least this share of its calls."""
_TOLERATED_FAILURES, _TOLERATED_FACTOR = 9, 3
"""A method may fail so many times, and beyond that so many times as often as before, if it works half as often."""
RECENT_CALLS: Final = 1000
"""At so many calls of a method, a member halves its counts."""
_ENOUGH_CALLS: Final = 100
"""With fewer calls, the counts are uncertain."""


def fails_too_often(calls: int, failures: int, former: Sample) -> bool:
    """Return whether the calls of one method, from its first one on, let a release fail."""
    failed, worked = _counts(former)
    # A member that leads only while another one restarts may count a single call, and that may fail.
    has_often_failed = former.share >= _FREQUENT_SHARE and failed >= _FIRST_CALLS
    if failures == calls >= _FIRST_CALLS and not has_often_failed:
        return True
    # The next call counts for both: a single failure must not excuse any number of them, nor a lucky sample hardly any.
    more = former.calls < _ENOUGH_CALLS
    failing = max((failed + more) / (former.calls + more) if former.calls else 0, LEAST_SHARE)
    working = (worked + more) / (former.calls + more)
    return failures > _TOLERATED_FAILURES + min(_TOLERATED_FACTOR * failing, 1 - working / 2) * calls


def updated_shares(
    recorded: Mapping[str, Sample], reports: Iterable[ReleaseStatus], is_complete: bool
) -> dict[str, Sample]:
    """Return the shares that the state should have. Small differences change nothing, since each costs an entry.

    :param reports: of the members whose releases have passed.
    :param is_complete: whether every voter is among them.
    """
    samples = defaultdict[str, list[tuple[int, int]]](list)
    for each in reports:
        for method, calls in sorted(each.recent_calls.items()):
            samples[method].append(_counts(Sample(each.failure_shares.get(method, 0.0), calls)))
    found = dict(recorded)
    for method, of_members in samples.items():
        old = recorded.get(method, Sample())
        failed, worked = map(sum, zip(*of_members, strict=True))
        if not is_complete or failed + worked < RECENT_CALLS // 2:  # otherwise the former calls are no longer recent
            failed, worked = map(max, (failed, worked), _counts(old))
        new = Sample(round(failed / max(1, failed + worked), 3), failed + worked)
        noise = LEAST_SHARE + min(old.share, 1 - old.share) / 10
        if abs(new.share - old.share) > noise or new.calls >= 2 * old.calls:
            found[method] = new
    return found


def _counts(sample: Sample) -> tuple[int, int]:
    """Return how many calls have failed, and how many have worked."""
    failed = round(sample.share * sample.calls)
    return failed, sample.calls - failed
