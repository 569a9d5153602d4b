"""Timers, schedules and tasks as an operator sees and changes them. None of this needs the types of their calls."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from hashlib import sha256
from itertools import islice
from typing import Any, Final

from ..._encoding.excluding_types import can_exclude
from ..._encoding.method_calls import method_in
from ...errors import DomainError
from ._encoded_calls import call_text
from ._methods import Method
from ._records import HELD_MS, PAUSE, RETURNED, SCHEDULE, TASK, TIMER, Records, StoredCall, task_id
from ._running import StoredCalls
from ._schedules import NEVER_MS, Schedule

_KINDS: Final = {SCHEDULE: "schedule", TIMER: "timer", TASK: "task", RETURNED: "returned"}


def id_of(key: bytes) -> str:
    """Return the name by which an operator refers to a stored call."""
    if key.startswith(SCHEDULE):
        return key[1:].decode()
    return sha256(key).hexdigest()[:16] if key.startswith(TIMER) else task_id(key)


def list_calls(
    records: Records,
    methods: Mapping[str, Method],
    now_ms: tuple[int, int],
    method: str,
    only_failing: bool,
    part: slice,
) -> Iterator[dict[str, Any]]:
    """Yield the JSON object of each group of stored calls. The time that this takes depends only on ``part``.

    :param methods: those of the class. An argument is not shown if it can have a field that pydantic excludes.
    :param now_ms: the cluster time, and that of the wall clock.
    :param method: empty for all.
    :param part: which calls of each group to show, in the order of their deadlines, or of their failures.
    """
    for (kind, name, is_by_wall_clock), calls in sorted(records.queues.items()):
        total = len(calls.errors if only_failing else calls.due)
        if method not in ("", name) or not total or calls.due[0][0] == NEVER_MS:
            continue
        if only_failing:
            keys = list(islice(calls.errors, part.start, part.stop))
        else:
            keys = [key for _, key in calls.due.islice(part.start, part.stop)]

        hints = methods[name].hints if name in methods else {}
        hidden = {argument for argument, hint in hints.items() if can_exclude(hint)}
        shown = [_listed(key, StoredCall.decode(records.items[key]), now_ms[is_by_wall_clock], hidden) for key in keys]
        yield {"type": _KINDS[kind], "method": name, "total": total, "calls": shown}


def _listed(key: bytes, stored: StoredCall, now_ms: int, hidden: set[str]) -> dict[str, Any]:
    return {
        "id": id_of(key),
        "call": call_text(stored.call, hidden),
        "due_seconds": (stored.due_ms - now_ms) / 1000,
        "held": stored.due_ms == HELD_MS,
        "failures": stored.failures,
        "error": stored.error,
    }


def change_call(calls: StoredCalls, schedules: Mapping[str, Schedule], action: str, name: str) -> str:
    """Cancel a stored call, run it now, or reset a schedule; return the name of its method.

    :raises DomainError: if there is no such call, or the action does not apply to its kind.
    """
    key = next((each for each in calls.records.items if each[:1] in _KINDS and id_of(each) == name), b"")
    stored = calls.get(key)
    context = calls.context
    if stored is None or stored.due_ms == NEVER_MS:
        raise DomainError("timer_not_found", f"no timer, schedule or task has the id {name!r}; it may have run already")
    is_schedule = key.startswith(SCHEDULE)
    if action == ("cancel" if is_schedule else "reset"):
        rule = "a schedule ends only with a release that lacks it" if is_schedule else "only a schedule can be reset"
        raise DomainError("invalid_action", rule)
    if action == "cancel":
        calls.put(key, None)
    elif action == "reset":
        due_ms = schedules[name].next_run(context.time_ms)
        calls.put(key, StoredCall(stored.call, due_ms, context.elapsed_ms, True, last_run_ms=context.time_ms))
    else:
        due_ms = context.time_ms if is_schedule else context.elapsed_ms
        set_ms = stored.set_ms if key.startswith(TASK) else context.elapsed_ms  # a task keeps its age
        calls.put(key, stored._replace(due_ms=due_ms, set_ms=set_ms, is_by_wall_clock=is_schedule))
        if (pause := PAUSE + method_in(stored.call).encode()) in calls.records.items:
            calls.put(pause, None)
    return method_in(stored.call)
