"""The promises to a class, as checks of a history."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from math import ceil, inf
from typing import Final

from tests.promises import _checks as shared
from tests.promises._bank import Release
from tests.promises._checks import ANSWERS, Balances, is_excused, is_refused, longest_wait, meets, subject
from tests.promises._history import QUERIES, Call, Period, Run, Violation, is_client, member_of

from ._application import SCHEDULE_SECONDS
from ._history import ClassHistory, Probation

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


def check(history: ClassHistory) -> Iterator[Violation]:
    """Yield every violation."""
    balances, server = Balances(history), _IdealServer(history)
    ends_of_probations = [Period(each.period.end, each.period.end) for each in history.probations.values()]
    yield from shared.check_effects(history)
    yield from _effects_of_schedule(history)
    yield from shared.check_reads(history, balances)
    for release, probation in history.probations.items():
        yield from (_bad_release if release.broken else _good_release)(history, release, probation)
    yield from shared.check_timeouts(history)
    yield from _outcomes(history, server)
    yield from shared.check_replacements(history, ends_of_probations)
    yield from _floods(history)
    yield from shared.check_timers(history)
    yield from _schedule_and_tasks(history)
    yield from shared.check_live_queries(history, balances, lambda start, end: server.backlog(start, end) >= 1)
    yield from shared.check_status(history, _times_of_failures(history))
    yield from shared.check_slow_leaders(history)


def _effects_of_schedule(history: ClassHistory) -> Iterator[Violation]:
    """2: Each run of a schedule has taken effect at most once."""
    payments = sum(ids.count(0) for _, ids in history.statements.values())
    if payments > history.end / SCHEDULE_SECONDS + 1:
        yield Violation(2, "a schedule runs too often", history.end, f"{payments} times")


def _times_of_failures(history: ClassHistory) -> list[float]:
    runs = [each for each in history.runs if each.method != "schedule"]
    return [each.time for each in runs if each.method == each.release.broken or any(_meets_old_bug(history, [each]))]


class _IdealServer:
    """Runs all calls at half the speed, and none without a leader. It drops those that would start too late."""

    def __init__(self, history: ClassHistory) -> None:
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


def _arrivals(history: ClassHistory, call: Call) -> list[float]:
    """Return when a call is sent. A client of a single member sends all pending calls again when that has restarted."""
    restarts = history.start_times.get(member_of(call.at), []) if is_client(call.at) else []
    return [call.started, *(each for each in restarts if call.started < each < call.ended)]


def _slow(call: Call) -> float:
    return call.seconds if call.seconds >= _SLOW_SECONDS else 0.0


def _meets_old_bug(history: ClassHistory, runs: Iterable[Run]) -> list[bool]:
    return [history.calls[each.id - 1].extra == (0,) for each in runs if each.id > 0]


def _good_release(history: ClassHistory, release: Release, probation: Probation) -> Iterator[Violation]:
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


def _releases_of_voters(history: ClassHistory, time: float) -> set[Release]:
    return set({at: each for started, at, each in history.starts if started <= time}.values())


def _may_have_to_lead(history: ClassHistory, release: Release, time: float) -> bool:
    """Return whether a member is missing, or no voter has another release, apart from older ones that have failed."""
    failed = {each for each, probation in history.probations.items() if probation.failure}
    others = _releases_of_voters(history, time) - {each for each in failed if each.number < release.number}
    return meets(history.outages, time - 2, time) or others == {release}


def _is_cut_short(history: ClassHistory, release: Release, time: float) -> bool:
    """Return whether a rollout has ended the probation. It goes on if a second member leads, and so becomes ready."""
    leaders = {each.at for each in history.runs if each.release == release and each.is_at_leader and each.time <= time}
    return len(leaders) > 1 and _releases_of_voters(history, time) == {release}


def _bad_release(history: ClassHistory, release: Release, probation: Probation) -> Iterator[Violation]:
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


def _outcomes(history: ClassHistory, server: _IdealServer) -> Iterator[Violation]:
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
        if call.outcome in (*ANSWERS, "lost") or is_excused(history, call.at, *span):
            continue
        if (backlog := server.backlog(*span)) < call.timeout / 2 and not _is_taken_for_slow(call, runs, backlog):
            yield Violation(4, f"{subject(call)} ends with {call.outcome} at a low load", call.ended, str(call))
        elif not is_refused(call) and not meets(history.outages + _slow_for(call, runs), *span):
            ran_at = near_misses.get(call.id) if call.is_in_doubt else None
            if ran_at is None and call.is_in_doubt and _waits_for_slow_command(call, runs):
                continue
            if ran_at is not None and any(abs(ran_at - each) <= _BATCH_SECONDS for each in late_batches):
                continue
            if ran_at is not None and len(late_batches) < allowed:
                late_batches.append(ran_at)
            else:
                yield Violation(5, f"{subject(call)} ends with {call.outcome} at a high load", call.ended, str(call))


def _floods(history: ClassHistory) -> Iterator[Violation]:
    """5: Above the capacity, calls go on at half of it or more, counted from a flood's first timeout on.

    Neither commands nor queries starve: each kind gets a quarter of the capacity, or half of what it asks for.
    What is due is added up second by second, because work that was refused in a burst is not asked for afterwards.
    A call that is answered within a quarter of its timeout is not due if it runs in a second that is not counted.
    """
    done = defaultdict[tuple[bool, int], list[float]](list)
    asked = defaultdict[tuple[bool, int], list[Call]](list)
    prompt: dict[Call, int] = {}  # with the second in which each has run
    for id, time in {each.id: each.time for each in history.runs if each.id > 0}.items():
        if (call := history.calls[id - 1]).outcome in (*ANSWERS, "lost") or _slow(call):
            done[call.method in QUERIES, int(time)].append(call.cost)
        if call.outcome in ANSWERS and call.ended - call.started < call.timeout / 4:
            prompt[call] = int(time)
    for call in history.calls if history.floods else ():
        if call.outcome in ANSWERS or not (
            call.outcome == "lost" or is_excused(history, call.at, call.started, call.ended)
        ):
            asked[call.method in QUERIES, int(call.started)].append(call)
    for first, *_, last in (each for each in history.floods if len(each) > 1):
        seconds = range(int(first.started + first.timeout) + 1, int(last.started))
        counted = [each for each in seconds if not is_excused(history, first.at, each, each + 1)]
        if len(counted) < 8:
            continue
        shares = {kind: sum(sum(done[kind, each]) for each in counted) / len(counted) for kind in (False, True)}
        if (share := sum(shares.values())) < 0.5:
            kind = f"a flood collapses for {subject(first)}"
            yield Violation(5, kind, last.started, f"{share:.0%} of the capacity, from {first}")
        for is_query, share in shares.items():
            costs = [[call.cost for call in asked[is_query, at] if prompt.get(call, at) in counted] for at in counted]
            due = sum(min(0.25, sum(each) / 2) for each in costs) / len(counted)
            if sum(map(len, costs)) >= len(counted) and share < due:
                kind = f"{'queries' if is_query else 'commands'} starve in a flood"
                yield Violation(5, kind, last.started, f"{share:.1%} of the capacity, in the flood from {first}")


def _schedule_and_tasks(history: ClassHistory) -> Iterator[Violation]:
    """6: A due schedule or task starts within 15 s of the last change of the leader, and the pause of a repetition.

    For a task that waits for its method's ``concurrency``, that time counts from the start of the one that it follows.

    8: If a task has waited for half a minute, the status shows that.
    """
    starts = defaultdict[tuple[str, int], list[float]](list)
    for run in history.runs:
        starts[run.method, run.id].append(run.time)

    def late(what: str, due: float, start: float, pause: float = 0) -> Iterator[Violation]:
        if (wait := longest_wait(history, due, start)) > 15 + pause:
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
    for call in (each for each in orders if each.outcome == "ok" and each.extra[0] != "timer"):
        (kind, takes), credited = call.extra, min(starts["credit", -call.id], default=history.end)
        due = call.ended
        for attempt, start in enumerate(starts["task", -call.id] or [history.end]):
            faults = [each for each in history.outages if each.kind in _CRASHES and each.overlaps(call.started, start)]
            is_suspected = attempt > 1 and len(faults) > 1
            if kind == "mail":
                due = max(due, held_until(call, start))
            if not is_suspected:
                what = "a task after a new leader" if meets(history.replacements, due - 60, start) else "a task"
                yield from late(what, due, start, 2**attempt - 1)
            due = start + takes
        yield from late("the call that a task returns", due, credited)
