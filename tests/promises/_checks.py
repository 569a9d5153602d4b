"""The promises that every workload checks in the same way, and what its other checks share.

Promise 1, that no member stops or logs a traceback, needs no check.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

from ._history import QUERIES, Call, History, Period, Violation, caller_name, is_client, member_of

QUIET_SECONDS: Final = 62.0
"""A minute, and the time that a member takes to look at its problems again."""
ANSWERS: Final = ("ok", "AccountClosed", "ZeroDivisionError", "NewBug")
"""The outcomes that a method gives."""
_REFUSALS: Final = ("Overloaded", "DeadlineExceeded")
_AFTERMATH: Final = 1.0
"""The seconds that callers may take to find a new leader."""


def meets(periods: Iterable[Period], start: float, end: float) -> bool:
    return any(each.overlaps(start - _AFTERMATH, end) for each in periods)


def is_excused(history: History, at: int, start: float, end: float) -> bool:
    """Return whether the leader was being replaced, or a member of the caller was paused, or its only one down."""
    only = member_of(at)
    pauses = [each for each in history.outages if each.kind == "pause" and only in (0, each.at)]
    downs = [each for each in history.outages if is_client(at) and each.at == only and each.kind != "transfer"]
    return meets(history.replacements + pauses + downs, start, end)


def subject(call: Call) -> str:
    return f"a {'query' if call.method in QUERIES else 'command'} of a {'client' if is_client(call.at) else 'member'}"


class Balances:
    """The highest balance of each account that any caller had been given by a time. Balances only rise."""

    def __init__(self, history: History) -> None:
        self._known = defaultdict[int, list[tuple[float, int]]](lambda: [(0, 0)])
        for call in sorted(history.calls, key=lambda each: each.ended):
            if call.balance > self._known[call.account][-1][1]:
                self._known[call.account].append((call.ended, call.balance))

    def before(self, time: float, account: int) -> int:
        known = self._known[account]
        return known[bisect_left(known, (time, 0)) - 1][1]


def check_effects(history: History) -> Iterator[Violation]:
    """2: Each acknowledged command has taken effect once, and so has each timer and each call that a task returns."""
    payments = Counter(id for _, ids in history.statements.values() for id in ids)
    for call in (each for each in history.calls if each.method not in QUERIES):
        times = payments[call.id]
        if times > 1 or not (call.is_in_doubt or times == (call.outcome == "ok")):
            yield Violation(2, "a command has not the effect of its outcome", call.ended, f"{times} times: {call}")
        elif call.outcome == "ok" and history.statements[call.account][1][call.balance - 1 : call.balance] != [call.id]:
            yield Violation(2, "a command has a wrong result", call.ended, str(call))
        if call.method == "order" and payments[-call.id] != times:
            yield Violation(2, "a timer or a task has not one effect", call.ended, f"{payments[-call.id]} of {call}")
    for account, (balance, ids) in history.statements.items():
        if balance != len(ids):
            yield Violation(2, "a balance is wrong", history.end, f"{balance} for {len(ids)} payments to {account}")
        calls = [history.calls[id - 1] for id in ids if id > 0]
        # The items of a batcher are ordered only among themselves.
        ordered = defaultdict[tuple[int, object], list[Call]](list)
        for call in calls:
            if not is_client(call.at) and call.outcome != "lost":
                ordered[call.at, call.batcher].append(call)
        for sequence in ordered.values():
            for earlier, later in pairwise(sequence):
                if later.id < earlier.id:
                    yield Violation(2, "a member's command overtakes an earlier one", earlier.ended, str(earlier))


def check_reads(history: History, balances: Balances) -> Iterator[Violation]:
    """2: A query sees every command that was acknowledged before it, also across a migration."""
    for call in history.calls:
        if call.outcome == "ok" and call.balance < (least := balances.before(call.started, call.account)):
            yield Violation(2, f"a read is stale{_if_migrating(history, call.ended)}", call.ended, f"< {least}: {call}")


def _if_migrating(history: History, time: float) -> str:
    releases = list(dict.fromkeys(release for started, _, release in history.starts if started <= time))
    return " after a migration" if len({each.moves for each in releases[-2:]}) > 1 else ""


def is_refused(call: Call) -> bool:
    """A member gives ``OutOfOrder`` if its repetition of a call has a reply before the leader's refusal arrives."""
    return call.outcome in _REFUSALS or (call.outcome == "OutOfOrder" and not is_client(call.at))


def check_timeouts(history: History) -> Iterator[Violation]:
    """4: A call ends by its timeout, unless its own member is out."""
    for call in history.calls:
        is_overdue = call.outcome != "lost" and call.ended > call.started + call.timeout + 0.1
        own_outages = (each for each in history.outages if each.at == call.at)
        if is_overdue and not meets(own_outages, call.started, call.ended):
            yield Violation(4, f"{subject(call)} outlasts its timeout", call.ended, str(call))


def check_replacements(history: History, further_causes: Sequence[Period] = ()) -> Iterator[Violation]:
    """4: Replacing the leader excuses so much that it needs a cause, and has to end soon after that."""
    causes = [*history.outages, *further_causes]
    causes.append(Period(0, 0))  # the first election may take an election timeout, too
    for each in history.replacements:
        if not meets(causes, each.start - 10, each.end + 1):
            yield Violation(4, "the leader is lost without a cause", each.end, "")


def longest_wait(history: History, due: float, start: float) -> float:
    """Return for how long something has been due under a single leader, before its start."""
    changes = sorted(each.end for each in history.replacements if due < each.end < start)
    return max(later - earlier for earlier, later in pairwise([due, *changes, start]))


def check_timers(history: History) -> Iterator[Violation]:
    """6: A timer is never early, and starts within 15 s of its deadline or of the last change of the leader."""
    credits = {each.id: each.time for each in reversed(history.runs) if each.method == "credit"}
    for call in history.calls:
        if call.method != "order" or call.outcome != "ok" or call.extra[0] != "timer":
            continue
        takes, credited = call.extra[1], credits.get(-call.id, history.end)
        due = call.ended + takes
        if (wait := longest_wait(history, due, credited)) > 15:
            yield Violation(6, "a timer is late", credited, f"by {wait:.0f} s; it was due at {due:.2f}")
        if credited < call.started + takes - 0.05:
            yield Violation(6, "a timer is early", credited, str(call))


def check_live_queries(
    history: History, balances: Balances, is_busy: Callable[[float, float], bool]
) -> Iterator[Violation]:
    """7: A live query has the latest value within 5 s of quiet. A little other traffic counts as quiet."""
    for live in history.live_queries:
        name, period = f"of account {live.account} at {caller_name(live.at)}", live.period
        if live.error and "NewBug" not in live.error:
            yield Violation(7, "a live query ends", period.end, f"{name}: {live.error}")
        first = period.start, balances.before(period.start, live.account) - 1
        for (_, earlier), (time, later) in pairwise([first, *live.results]):
            if later <= earlier:
                yield Violation(7, f"a live query goes back{_if_migrating(history, time)}", time, name)
        for time in range(int(period.start) + 6, int(period.end)):
            balance = [first, *live.results][bisect_left(live.results, (time, 0))][1]
            is_behind = balance < balances.before(time - 5, live.account)
            if is_behind and not is_busy(time - 5, time) and not is_excused(history, live.at, time - 5, time):
                yield Violation(7, f"a live query is behind{_if_migrating(history, time)}", time, f"{name}: {balance}")


def check_status(history: History, failures: Sequence[float] = ()) -> Iterator[Violation]:
    """8: After a quiet minute the status shows no problem. If calls are refused for half a minute, it shows one.

    :param failures: when calls have failed with a bug.
    """
    runs = [each for each in history.runs if each.method != "schedule"]
    busy = [each.time for each in runs] + [each.ended for each in history.calls]
    busy = sorted([0.0, *busy, *(time for each in history.outages for time in (each.start, each.end))])
    refused = {int(each.ended / 5) for each in history.calls if each.outcome in _REFUSALS}
    shown_at = 0.0
    for time, kinds in history.problems:
        if kinds and time > busy[bisect_right(busy, time) - 1] + QUIET_SECONDS:
            remembered = {"calls_fail"} if any(time - 605 < each < time for each in failures) else set()
            for kind in kinds - remembered:
                yield Violation(8, f"the status shows {kind} after a quiet minute", time, "")
        shown_at = time if kinds & {"too_many_commands", "too_many_queries", "overloaded"} else shown_at
        if time > shown_at + 35 and refused.issuperset(range(int(time / 5) - 7, int(time / 5))):
            yield Violation(8, "the status shows no refusals", time, "")


def check_slow_leaders(history: History) -> Iterator[Violation]:
    """9: A slow leader is only slow. No member's call with the default timeout fails, and none misses a quorum."""
    for call in history.calls:
        has_failed = call.timeout >= 10 and not is_client(call.at) and call.outcome not in ANSWERS
        if has_failed and meets(history.slow_leaders, call.started, call.ended):
            yield Violation(9, f"{subject(call)} ends with {call.outcome} beside a slow leader", call.ended, str(call))
    for time, kinds in history.problems:
        if "no_quorum" in kinds and meets(history.slow_leaders, time, time):
            yield Violation(9, "the status shows no_quorum beside a slow leader", time, "")
