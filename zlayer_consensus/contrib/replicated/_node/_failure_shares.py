"""The arithmetic of probation: how often a method used to fail, and how often is too often.

A false alarm is worse than a missed bug, because people then switch probation off. So doubts favor the release.

The former calls are two counts: those that have failed, and those that have worked. Both are lower bounds, because
members lose their counts when they restart, and because the next call might have gone either way. A release is judged
by the queries of one member, whose callers may be those that meet an old bug. So the highest share of a member is kept,
too. It can excuse more failures, but not a lack of calls that work.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from ....status import ReleaseStatus
from .._evaluating_machine import Sample

LEAST_SHARE: Final = 0.01
_FIRST_CALLS = 5
"""A release fails if this many first calls of a method all fail, unless the method has often failed before."""
_FREQUENT_SHARE = 0.3
"""A method has often failed if it did so at least ``_FIRST_CALLS`` times, and in at least this share of its calls."""
_TOLERATED_FAILURES = 9
"""A method may fail this many times, whatever its former share of failures."""
_TOLERATED_FACTOR = 3
"""Beyond that, it may fail this many times as often as before, provided that it still works half as often."""
RECENT_CALLS: Final = 1000
"""At so many calls of a method, a member halves its counts."""
_ENOUGH_CALLS: Final = 100
"""With fewer calls, the counts are uncertain."""
AT_ONE_MEMBER: Final = " at one member"
"""Follows the name of a method in the key for the sample of the member at which it has failed most often."""


def fails_too_often(calls: int, failures: int, former: Sample, highest_share: float = 0.0) -> bool:
    """Return whether the calls of one method, from its first one on, let a release fail.

    :param highest_share: of the former calls at a single member.
    """
    failed, worked = _counts(former)
    # A member that leads only while another one restarts may count a single call, and that may fail.
    has_often_failed = former.share >= _FREQUENT_SHARE and failed >= _FIRST_CALLS
    if failures == calls >= _FIRST_CALLS and not has_often_failed:
        return True
    # The next call counts for both: a single failure must not excuse any number of them, nor a lucky sample hardly any.
    more = former.calls < _ENOUGH_CALLS
    failing = max((failed + more) / (former.calls + more) if former.calls else 0, highest_share, LEAST_SHARE)
    working = (worked + more) / (former.calls + more)
    return failures > _TOLERATED_FAILURES + min(_TOLERATED_FACTOR * failing, 1 - working / 2) * calls


def updated_shares(
    recorded: Mapping[str, Sample], reports: Iterable[ReleaseStatus], is_complete: bool
) -> dict[str, Sample]:
    """Return the shares that the state should have. Small differences change nothing, since each costs an entry.

    :param reports: of the members whose releases have passed.
    :param is_complete: whether every voter is among them.
    """
    samples = defaultdict[str, list[Sample]](list)
    for each in reports:
        for method, calls in sorted(each.recent_calls.items()):
            samples[method].append(Sample(each.failure_shares.get(method, 0.0), calls))
    found = dict(recorded)
    for method, of_members in samples.items():
        old = recorded.get(method, Sample())
        failed, worked = map(sum, zip(*map(_counts, of_members), strict=True))
        has_healed = not failed and worked >= _ENOUGH_CALLS  # or an old outage would excuse every later bug
        if keeps_former := not is_complete or (failed + worked < RECENT_CALLS // 2 and not has_healed):
            failed, worked = map(max, (failed, worked), _counts(old))
        new = Sample(round(failed / max(1, failed + worked), 3), failed + worked)
        if _differs(new, old) or new.calls >= 2 * old.calls:
            found[method] = new
        former = recorded.get(key := method + AT_ONE_MEMBER, Sample())
        certain = [each for each in of_members if each.calls >= _ENOUGH_CALLS]
        highest = max([former if keeps_former else Sample(), *certain])
        if _differs(highest, former) and (key in recorded or _differs(highest, new)):
            found[key] = highest
    return found


def _differs(new: Sample, old: Sample) -> bool:
    return abs(new.share - old.share) > LEAST_SHARE + min(old.share, 1 - old.share) / 10


def _counts(sample: Sample) -> tuple[int, int]:
    """Return how many calls have failed, and how many have worked."""
    failed = round(sample.share * sample.calls)
    return failed, sample.calls - failed
