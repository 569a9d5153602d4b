"""The arithmetic of probation: how often a method used to fail, and how often is too often.

A false alarm is worse than a missed bug, because people then switch probation off. So doubts favor the release.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from ...status import ReleaseStatus
from ._interfaces import Sample

LEAST_SHARE: Final = 0.01
_FIRST_CALLS, _FREQUENT_SHARE = 5, 0.3
"""A release fails if this many first calls of a method all fail, unless the method has often failed before: at least
this many times, and in at least this share of its calls."""
_TOLERATED_FAILURES, _TOLERATED_FACTOR = 9, 3
"""A method may fail so many times, and beyond that so many times as often as before."""
_ENOUGH_CALLS: Final = 100
"""With fewer calls, a share is uncertain."""


def fails_too_often(calls: int, failures: int, former: Sample) -> bool:
    """Return whether the calls of one method, from its first one on, let a release fail."""
    share = max(former.share, LEAST_SHARE)
    # A member that leads only while another one restarts may count a single call, and that may fail.
    has_often_failed = share >= _FREQUENT_SHARE and round(share * former.calls) >= _FIRST_CALLS
    if failures == calls >= _FIRST_CALLS and not has_often_failed:
        return True
    if former.calls < _ENOUGH_CALLS:
        # The next call might have worked. Without it, a single former failure would excuse any number of them.
        share = max(former.share * former.calls / (former.calls + 1), LEAST_SHARE)
    return failures > _TOLERATED_FAILURES + min(_TOLERATED_FACTOR * share, (share + 1) / 2) * calls


def updated_shares(
    recorded: Mapping[str, Sample], reports: Iterable[ReleaseStatus], is_complete: bool
) -> dict[str, Sample]:
    """Return the shares that the state should have. Small differences change nothing, since each costs an entry.

    :param reports: of the members whose releases have passed.
    :param is_complete: whether every voter is among them. Otherwise the one that has seen the failures may be missing.
    """
    samples = defaultdict[str, list[Sample]](list)
    for each in reports:
        for method, calls in sorted(each.recent_calls.items()):
            samples[method].append(Sample(each.failure_shares.get(method, 0.0), calls))
    found = dict(recorded)
    for method, of_members in samples.items():
        if _replaces(new := _combined(of_members), recorded.get(method, Sample()), is_complete):
            found[method] = new
    return found


def _combined(samples: list[Sample]) -> Sample:
    """Return the sum, or the higher share of one member: a release is judged by the queries of a single member."""
    calls = sum(each.calls for each in samples)
    total = Sample(round(sum(each.share * each.calls for each in samples) / max(1, calls), 3), calls)
    return max([total, *(each for each in samples if each.calls >= _ENOUGH_CALLS)])


def _replaces(new: Sample, old: Sample, is_complete: bool) -> bool:
    differs = abs(new.share - old.share) > LEAST_SHARE + old.share / 10
    if old.calls < min(new.calls, _ENOUGH_CALLS):
        return differs or new.calls >= 2 * old.calls
    if new.share > old.share:
        return differs and new.share * new.calls >= _FIRST_CALLS
    return differs and is_complete and new.calls >= _ENOUGH_CALLS
