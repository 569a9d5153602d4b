"""The promises to a state machine, as checks of a history. Those about its version are checked while it runs."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator

from . import _checks as shared
from ._activities import CAPACITY
from ._checks import ANSWERS, Balances, is_excused, is_refused, meets, subject
from ._history import History, Violation, caller_name


def check(history: History) -> Iterator[Violation]:
    """Yield every violation."""
    balances, load = Balances(history), _Load(history)
    yield from shared.check_effects(history)
    yield from shared.check_reads(history, balances)
    yield from shared.check_timeouts(history)
    yield from _outcomes(history, load)
    yield from shared.check_replacements(history)
    yield from _floods(history)
    yield from shared.check_timers(history)
    yield from shared.check_live_queries(history, balances, load.is_high)
    yield from shared.check_status(history)
    yield from shared.check_slow_leaders(history)
    yield from _leases(history, load)


class _Load:
    """Counts the calls that have been open in a period, in all programs together."""

    def __init__(self, history: History) -> None:
        self._starts = sorted(each.started for each in history.calls)
        self._ends = sorted(min(each.ended, each.started + each.timeout) for each in history.calls)

    def is_high(self, start: float, end: float) -> bool:
        """Return whether they are half as many as may wait at one member."""
        return bisect_right(self._starts, end) - bisect_left(self._ends, start) >= CAPACITY / 2


def _outcomes(history: History, load: _Load) -> Iterator[Violation]:
    """4 and 5: Only near the capacity are calls refused. An outcome is unknown only around an outage."""
    for call in history.calls:
        span = call.started, call.ended
        if call.outcome in (*ANSWERS, "lost") or is_excused(history, call.at, *span):
            continue
        if not load.is_high(*span):
            yield Violation(4, f"{subject(call)} ends with {call.outcome} at a low load", call.ended, str(call))
        elif not is_refused(call) and not meets(history.outages, *span):
            yield Violation(5, f"{subject(call)} ends with {call.outcome} at a high load", call.ended, str(call))


def _floods(history: History) -> Iterator[Violation]:
    """5: Above the capacity, calls go on at half of it or more. Those of other callers count, too."""
    for calls in history.floods:
        first, end = calls[0], max(each.ended for each in calls)
        if any(each.outcome == "lost" for each in calls) or is_excused(history, first.at, first.started, end):
            continue
        meanwhile = (each for each in history.calls if first.started <= each.ended <= end)
        answered = sum(each.outcome in ANSWERS for each in meanwhile)
        if answered < CAPACITY / 2:
            yield Violation(5, f"a flood collapses for {subject(first)}", end, f"{answered} answers, from {first}")


def _leases(history: History, load: _Load) -> Iterator[Violation]:
    """10: No lease ends while its holder relies on it. One is lost only around an outage, or near the capacity.

    With an overrun, the holder keeps the lease until the cluster has ended it, and so for all of its ``ttl``.
    """
    for loss in history.lost_leases:
        span = loss.time - loss.ttl, loss.time
        text = f"at {caller_name(loss.at)}, which relied on it until {loss.relied_until:.2f}"
        if loss.time < loss.relied_until - 0.001:
            yield Violation(10, "a lease ends early", loss.time, text)
        elif loss.overrun and loss.time < loss.relied_until + loss.ttl / 10 - 0.001:
            yield Violation(10, "a lease is given up in spite of its overrun", loss.time, text)
        elif not is_excused(history, loss.at, *span) and not load.is_high(*span):
            yield Violation(10, "a lease is lost without a cause", loss.time, text)
