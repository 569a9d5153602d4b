"""The promises, as checks of a history. Promise 1, that no member stops or logs a traceback, needs none."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from math import ceil, inf
from typing import Final

from ._application import SCHEDULE_SECONDS, Release
from ._history import QUERIES, Call, History, Period, Probation, Run, Violation, caller_name, is_client, member_of

QUIET_SECONDS: Final = 62.0
"""A minute, and the time that a member takes to look at its problems again."""
_ANSWERS: Final = ("ok", "AccountClosed", "ZeroDivisionError", "NewBug")
"""The outcomes that a method gives."""
_REFUSALS: Final = ("Overloaded", "DeadlineExceeded")
_CRASHES: Final = ("crash", "power loss")
_SLOW_SECONDS: Final = 0.5
_BATCH_SECONDS: Final = 0.025
"""The commands of a batch start within this time."""
_COMMIT_SECONDS: Final = 0.1
"""A batch, a round trip and a reply, with the longest delay of any plan."""
_REPLY_SECONDS, _REPLY_SHARE = 0.3, 0.2
"""The lesser of these, the latter of the timeout, is reserved for each reply from one process to another."""
_ATTEMPT_SECONDS: Final = 3.0
"""The leader judges a client's command by the time of its attempt, and not by its timeout."""
_ESTIMATE_SECONDS: Final = 15.0
"""For so long after its last call, beyond the time of that call, a member remembers how long a method takes."""
_MAILS_AT_ONCE: Final = 4
"""The default ``concurrency`` of a task."""
_AFTERMATH: Final = 1.0
"""The seconds that callers may take to find a new leader."""


def check(history: History) -> Iterator[Violation]:
    """Yield every violation."""
    balances, server = _Balances(history), _IdealServer(history)
    yield from _effects(history)
    yield from _reads(history, balances)
    for release, probation in history.probations.items():
        yield from (_bad_release if release.broken else _good_release)(history, release, probation)
    yield from _outcomes(history, server)
    yield from _replacements(history)
    yield from _floods(history)
    yield from _timers_and_tasks(history)
    yield from _live_queries(history, balances, server)
    yield from _status(history)
    yield from _slow_leaders(history)


def _meets(periods: Iterable[Period], start: float, end: float) -> bool:
    return any(each.overlaps(start - _AFTERMATH, end) for each in periods)


def _is_excused(history: History, at: int, start: float, end: float) -> bool:
    """Return whether the leader was being replaced, or a member of the caller was paused, or its only one down."""
    only = member_of(at)
    pauses = [each for each in history.outages if each.kind == "pause" and only in (0, each.at)]
    downs = [each for each in history.outages if is_client(at) and each.at == only and each.kind != "transfer"]
    return _meets(history.replacements + pauses + downs, start, end)


def _subject(call: Call) -> str:
    return f"a {'query' if call.method in QUERIES else 'command'} of a {'client' if is_client(call.at) else 'member'}"


class _Balances:
    """The highest balance of each account that any caller had been given by a time. Balances only rise."""

    def __init__(self, history: History) -> None:
        self._known = defaultdict[int, list[tuple[float, int]]](lambda: [(0, 0)])
        for call in sorted(history.calls, key=lambda each: each.ended):
            if call.balance > self._known[call.account][-1][1]:
                self._known[call.account].append((call.ended, call.balance))

    def before(self, time: float, account: int) -> int:
        known = self._known[account]
        return known[bisect_left(known, (time, 0)) - 1][1]


class _IdealServer:
    """Runs all calls at half the speed, and none without a leader. It drops those that would start too late."""

    def __init__(self, history: History) -> None:
        work = [
            (time, 2 * max(each.cost, _slow(each)), each.timeout)
            for each in history.calls
            for time in _arrivals(history, each)
        ]
        stalls = history.replacements + [each for each in history.outages if each.kind == "pause"]
        self._times, self._backlogs = [0.0], [0.0]
        for time, seconds, timeout in sorted(work):
            backlog = self._at(time, -1)
            backlog = max([backlog, *(each.end - time for each in stalls if each.start <= time < each.end)])
            self._times.append(time)
            self._backlogs.append(backlog + seconds * (backlog < timeout))

    def _at(self, time: float, position: int) -> float:
        return max(0.0, self._backlogs[position] - (time - self._times[position]))

    def backlog(self, start: float, end: float) -> float:
        """Return the most seconds of work that it has at any time between two others."""
        first, last = bisect_right(self._times, start), bisect_right(self._times, end)
        return max([self._at(start, first - 1), *self._backlogs[first:last]])


def _arrivals(history: History, call: Call) -> list[float]:
    """Return when a call is sent. A client of a single member sends all pending calls again when that has restarted."""
    restarts = history.start_times.get(member_of(call.at), []) if is_client(call.at) else []
    return [call.started, *(each for each in restarts if call.started < each < call.ended)]


def _slow(call: Call) -> float:
    return call.seconds if call.seconds >= _SLOW_SECONDS else 0.0


def _effects(history: History) -> Iterator[Violation]:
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
    if payments[0] > history.end / SCHEDULE_SECONDS + 1:
        yield Violation(2, "a schedule runs too often", history.end, f"{payments[0]} times")


def _reads(history: History, balances: _Balances) -> Iterator[Violation]:
    """2: A query sees every command that was acknowledged before it, also across a migration."""
    for call in history.calls:
        if call.outcome == "ok" and call.balance < (least := balances.before(call.started, call.account)):
            yield Violation(2, f"a read is stale{_if_migrating(history, call.ended)}", call.ended, f"< {least}: {call}")


def _if_migrating(history: History, time: float) -> str:
    releases = [each for each, probation in history.probations.items() if probation.period.start <= time + 1]
    return " after a migration" if len({each.moves for each in releases[-2:]}) > 1 else ""


def _meets_old_bug(history: History, runs: Iterable[Run]) -> list[bool]:
    return [history.calls[each.id - 1].extra == (0,) for each in runs if each.id > 0]


def _good_release(history: History, release: Release, probation: Probation) -> Iterator[Violation]:
    """3: It passes, unless its callers meet an old bug much more often than before, or in a method's first calls."""
    if probation.failure:
        runs = [each for each in history.runs if each.method == probation.failed_method]
        runs = [each for each in runs if each.time <= probation.period.end + 1]
        before = _meets_old_bug(history, (each for each in runs if each.release != release))
        own = [each for each in runs if each.release == release and each.is_at_leader]
        # A probation starts again at another member, and after a crash.
        crashes = [each for each in history.outages if own and each.at == own[-1].at and each.kind in _CRASHES]
        since = max((each.start for each in crashes if each.start < own[-1].time), default=0)
        now = _meets_old_bug(history, (each for each in own if each.at == own[-1].at and each.time > since))
        is_more_often = sum(now) >= 10 and sum(now) / len(now) > 1.5 * sum(before) / max(1, len(before))
        if not is_more_often and sum(now[:5]) < 5:
            text = f"{probation.failure}; before, {sum(before)} of {len(before)} calls failed"
            yield Violation(3, "a good release fails", probation.period.end + 1, text)


def _releases_of_voters(history: History, time: float) -> set[Release]:
    return set({at: each for started, at, each in history.starts if started <= time}.values())


def _may_have_to_lead(history: History, release: Release, time: float) -> bool:
    """Return whether a member is missing, or no voter has another release, apart from older ones that have failed."""
    failed = {each for each, probation in history.probations.items() if probation.failure}
    others = _releases_of_voters(history, time) - {each for each in failed if each.number < release.number}
    return _meets(history.outages, time - 2, time) or others == {release}


def _is_cut_short(history: History, release: Release, time: float) -> bool:
    """Return whether a rollout has ended the probation. It goes on if a second member leads, and so becomes ready."""
    leaders = {each.at for each in history.runs if each.release == release and each.is_at_leader and each.time <= time}
    return len(leaders) > 1 and _releases_of_voters(history, time) == {release}


def _bad_release(history: History, release: Release, probation: Probation) -> Iterator[Violation]:
    """3: It fails once ten calls have met its bug, or forty if many failed before. Two seconds later, none does."""
    runs = [each for each in history.runs if each.method == release.broken]
    before = _meets_old_bug(history, (each for each in runs if each.time < probation.period.start))
    share = sum(before) / max(1, len(before))
    met = [each for each in runs if each.release == release and each.id]
    met = [each for each in met if history.calls[each.id - 1].outcome == "NewBug"]
    counted = [each.time for each in met if each.is_at_leader and each.time >= probation.period.start]
    needed = 10 if share < 0.3 else 40
    due = counted[needed - 1] if share <= 0.5 and len(counted) >= needed else inf
    if not probation.failure:
        if due < probation.period.start + 28 and not _is_cut_short(history, release, due):
            yield Violation(3, "a bad release passes", due, f"{release}, after {len(counted)} failures")
        return
    watched = [each.period.end for each in history.live_queries if f"release {release.number} " in each.error]
    for time in [each.time for each in met] + watched:
        if time > min(due, probation.period.end) + 2 and not _may_have_to_lead(history, release, time):
            kind = "answers queries" if release.broken in QUERIES else "runs commands"
            yield Violation(3, f"a failed release {kind}", time, str(release))


def _is_refused(call: Call) -> bool:
    """A member gives ``OutOfOrder`` if its repetition of a call has a reply before the leader's refusal arrives."""
    return call.outcome in _REFUSALS or (call.outcome == "OutOfOrder" and not is_client(call.at))


def _slow_for(call: Call, runs: list[tuple[float, Call]]) -> list[Period]:
    """Return when slow methods have run. If the call has run itself, a query is slow from a tenth of its timeout.

    The leader may have left only so much time for the entry, which cannot be applied during a query.
    """
    has_run = any(each is call for _, each in runs)
    return [
        Period(time, time + each.seconds)
        for time, each in runs
        if _slow(each) or (has_run and each.method in QUERIES and each.seconds >= call.timeout / 10)
    ]


def _waits_for_slow_command(call: Call, runs: list[tuple[float, Call]]) -> bool:
    """Return whether a call has run, and a later command of its batch has taken a twentieth of its timeout.

    The batch goes to the log only after that command. The manual asks for longer timeouts than that.
    """
    own_times = [time for time, each in runs if each is call]
    slow_times = [time for time, each in runs if each.method not in QUERIES and each.seconds >= call.timeout / 20]
    return any(0 < slow - own <= _BATCH_SECONDS for own in own_times for slow in slow_times)


def _is_near_miss(run: Run, call: Call) -> bool:
    """Return whether a call has run just before its end. For another caller, the leader reserves time for the reply."""
    reserved = 0 if run.at == call.at else min(_REPLY_SECONDS, _REPLY_SHARE * call.timeout)
    return 0 < call.ended - run.time < call.seconds + _COMMIT_SECONDS + reserved


def _is_taken_for_slow(call: Call, runs: list[tuple[float, Call]], backlog: float) -> bool:
    """Return whether a call is refused behind others because three of the last five of its method were slow."""
    last = [(time, each) for time, each in runs if each.method == call.method and time < call.ended][-5:]
    slow = sorted(each.seconds for _, each in last if _slow(each))
    if call.outcome != "Overloaded" or len(slow) < 3:
        return False
    time, latest = last[-1]
    is_remembered = call.started < time + 2 * latest.seconds + _ESTIMATE_SECONDS
    timeout = min(call.timeout, _ATTEMPT_SECONDS if is_client(call.at) and call.method not in QUERIES else inf)
    return is_remembered and backlog >= timeout / 4 and backlog + slow[-3] > timeout * 3 / 4


def _outcomes(history: History, server: _IdealServer) -> Iterator[Violation]:
    """4 and 5: Only near the capacity are calls refused. An outcome is unknown only around an outage or a slow call.

    The leader only estimates what it can run in time, so a batch may also be on its way to the log when its calls end.
    That may happen once for every 500 calls, rounded up.
    """
    runs = [(run.time, history.calls[run.id - 1]) for run in history.runs if run.id > 0]
    near_misses = {
        run.id: run.time for run in history.runs if run.id > 0 and _is_near_miss(run, history.calls[run.id - 1])
    }
    allowed, late_batches = ceil(len(runs) / 500), list[float]()
    for call in history.calls:
        span = call.started, call.ended
        is_overdue = call.outcome != "lost" and call.ended > call.started + call.timeout + 0.1
        if is_overdue and not _meets((each for each in history.outages if each.at == call.at), *span):
            yield Violation(4, f"{_subject(call)} outlasts its timeout", call.ended, str(call))
        if call.outcome in (*_ANSWERS, "lost") or _is_excused(history, call.at, *span):
            continue
        if (backlog := server.backlog(*span)) < call.timeout / 2 and not _is_taken_for_slow(call, runs, backlog):
            yield Violation(4, f"{_subject(call)} ends with {call.outcome} at a low load", call.ended, str(call))
        elif not _is_refused(call) and not _meets(history.outages + _slow_for(call, runs), *span):
            ran_at = near_misses.get(call.id) if call.is_in_doubt else None
            if ran_at is None and call.is_in_doubt and _waits_for_slow_command(call, runs):
                continue
            if ran_at is not None and any(abs(ran_at - each) <= _BATCH_SECONDS for each in late_batches):
                continue
            if ran_at is not None and len(late_batches) < allowed:
                late_batches.append(ran_at)
            else:
                yield Violation(5, f"{_subject(call)} ends with {call.outcome} at a high load", call.ended, str(call))


def _replacements(history: History) -> Iterator[Violation]:
    """4: Replacing the leader excuses so much that it needs a cause, and has to end soon after that."""
    causes = history.outages + [Period(each.period.end, each.period.end) for each in history.probations.values()]
    causes.append(Period(0, 0))  # the first election may take an election timeout, too
    for each in history.replacements:
        if not _meets(causes, each.start - 10, each.end + 1):
            yield Violation(4, "the leader is lost without a cause", each.end, "")


def _floods(history: History) -> Iterator[Violation]:
    """5: Above the capacity, calls go on at half of it or more, counted from a flood's first timeout on.

    Neither commands nor queries starve: each kind gets a quarter of the capacity, or half of what it asks for.
    What is due is added up second by second, because work that was refused in a burst is not asked for afterwards.
    A call that is answered within a quarter of its timeout is not due if it runs in a second that is not counted.
    """
    done = defaultdict[tuple[bool, int], list[float]](list)
    asked = defaultdict[tuple[bool, int], list[Call]](list)
    prompt: dict[Call, int] = {}  # with the second in which each has run
    for id, time in {each.id: each.time for each in history.runs if each.id > 0}.items():
        if (call := history.calls[id - 1]).outcome in (*_ANSWERS, "lost") or _slow(call):
            done[call.method in QUERIES, int(time)].append(call.cost)
        if call.outcome in _ANSWERS and call.ended - call.started < call.timeout / 4:
            prompt[call] = int(time)
    for call in history.calls if history.floods else ():
        if call.outcome in _ANSWERS or not (
            call.outcome == "lost" or _is_excused(history, call.at, call.started, call.ended)
        ):
            asked[call.method in QUERIES, int(call.started)].append(call)
    for first, *_, last in (each for each in history.floods if len(each) > 1):
        seconds = range(int(first.started + first.timeout) + 1, int(last.started))
        counted = [each for each in seconds if not _is_excused(history, first.at, each, each + 1)]
        if len(counted) < 8:
            continue
        shares = {kind: sum(sum(done[kind, each]) for each in counted) / len(counted) for kind in (False, True)}
        if (share := sum(shares.values())) < 0.5:
            kind = f"a flood collapses for {_subject(first)}"
            yield Violation(5, kind, last.started, f"{share:.0%} of the capacity, from {first}")
        for is_query, share in shares.items():
            costs = [[call.cost for call in asked[is_query, at] if prompt.get(call, at) in counted] for at in counted]
            due = sum(min(0.25, sum(each) / 2) for each in costs) / len(counted)
            if sum(map(len, costs)) >= len(counted) and share < due:
                kind = f"{'queries' if is_query else 'commands'} starve in a flood"
                yield Violation(5, kind, last.started, f"{share:.1%} of the capacity, in the flood from {first}")


def _timers_and_tasks(history: History) -> Iterator[Violation]:
    """6: A due timer or task starts within 15 s of the last change of the leader, and the pause of a repetition.

    For a task that waits for its method's ``concurrency``, that time counts from the start of the one that it follows.

    8: If a task has waited for half a minute, the status shows that.
    """
    starts = defaultdict[tuple[str, int], list[float]](list)
    for run in history.runs:
        starts[run.method, run.id].append(run.time)

    def late(what: str, due: float, start: float, pause: float = 0) -> Iterator[Violation]:
        changes = sorted(each.end for each in history.replacements if due < each.end < start)
        if (wait := max(later - earlier for earlier, later in pairwise([due, *changes, start]))) > 15 + pause:
            yield Violation(6, f"{what} is late", start, f"by {wait:.0f} s; it was due at {due:.2f}")
        shown = (due < time <= start and "tasks_late" in kinds for time, kinds in history.problems)
        if what.startswith("a task") and wait > 30 + pause and not any(shown):
            yield Violation(8, "the status shows no late task", start, f"it was due at {due:.2f}")

    def held_until(mail: Call, start: float) -> float:
        """Return the start of the mail whose place this one gets. Those that were ordered later excuse nothing."""
        ahead = (each for each in orders if each.extra[0] == "mail" and each.started < mail.ended)
        times = sorted(time for each in ahead for time in starts["task", -each.id] if time < start)
        return times[-_MAILS_AT_ONCE] if len(times) >= _MAILS_AT_ONCE else 0

    for earlier, later in pairwise([0, *starts["schedule", 0], history.end]):
        yield from late("a schedule", earlier + SCHEDULE_SECONDS, later)
    orders = [each for each in history.calls if each.method == "order"]
    for call in (each for each in orders if each.outcome == "ok"):
        (kind, takes), credited = call.extra, min(starts["credit", -call.id], default=history.end)
        if kind == "timer":
            yield from late("a timer", call.ended + takes, credited)
            if credited < call.started + takes - 0.05:
                yield Violation(6, "a timer is early", credited, str(call))
            continue
        due = call.ended
        for attempt, start in enumerate(starts["task", -call.id] or [history.end]):
            faults = [each for each in history.outages if each.kind in _CRASHES and each.overlaps(call.started, start)]
            is_suspected = attempt > 1 and len(faults) > 1
            if kind == "mail":
                due = max(due, held_until(call, start))
            if not is_suspected:
                what = "a task after a new leader" if _meets(history.replacements, due - 60, start) else "a task"
                yield from late(what, due, start, 2**attempt - 1)
            due = start + takes
        yield from late("the call that a task returns", due, credited)


def _live_queries(history: History, balances: _Balances, server: _IdealServer) -> Iterator[Violation]:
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
            if is_behind and server.backlog(time - 5, time) < 1 and not _is_excused(history, live.at, time - 5, time):
                yield Violation(7, f"a live query is behind{_if_migrating(history, time)}", time, f"{name}: {balance}")


def _status(history: History) -> Iterator[Violation]:
    """8: After a quiet minute the status shows no problem. If calls are refused for half a minute, it shows one."""
    runs = [each for each in history.runs if each.method != "schedule"]
    busy = [each.time for each in runs] + [each.ended for each in history.calls]
    busy = sorted([0.0, *busy, *(time for each in history.outages for time in (each.start, each.end))])
    has_failed = [each.method == each.release.broken or any(_meets_old_bug(history, [each])) for each in runs]
    failures = [each.time for each, is_failure in zip(runs, has_failed, strict=True) if is_failure]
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


def _slow_leaders(history: History) -> Iterator[Violation]:
    """9: A slow leader is only slow. No member's call with the default timeout fails, and none misses a quorum."""
    for call in history.calls:
        has_failed = call.timeout >= 10 and not is_client(call.at) and call.outcome not in _ANSWERS
        if has_failed and _meets(history.slow_leaders, call.started, call.ended):
            yield Violation(9, f"{_subject(call)} ends with {call.outcome} beside a slow leader", call.ended, str(call))
    for time, kinds in history.problems:
        if "no_quorum" in kinds and _meets(history.slow_leaders, time, time):
            yield Violation(9, "the status shows no_quorum beside a slow leader", time, "")
