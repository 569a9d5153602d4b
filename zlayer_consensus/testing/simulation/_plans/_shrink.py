"""Searches for a smaller plan that fails in the same way."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any

import attrs

from ._plan import BUFFER_BYTES, DEFAULT_CHUNK_SIZES, Fault, Knobs, Plan

# Settings that make a run simpler, in the order in which they are tried. The network comes first, since its many small
# faults hide the important ones.
_CALMER: tuple[tuple[str, Any], ...] = (
    ("loss", 0.0),
    ("duplicate", 0.0),
    ("reply_loss", 0.0),
    ("straggle", 0.0),
    ("streams", False),
    ("trial", ""),
    ("further_clients", False),
    ("slow_methods", 0.0),
    ("drift", 0.0),
    ("wall_clock_jumps", (0.0,)),
    ("inline_disk", True),
    ("disk_latency", 0.0),
    ("buffer_bytes", BUFFER_BYTES),
    *DEFAULT_CHUNK_SIZES.items(),
)
_FEWER = ("clients", "keys", "voters")
# Seconds. Nothing happens in a shorter run.
_SHORTEST = 0.01


@attrs.frozen
class Shrunk:
    """The result of a search.

    :param plan: the smallest plan that still fails.
    :param runs: the number of plans that were tried.
    :param complete: whether the search was finished; otherwise time ran out.
    """

    plan: Plan
    runs: int
    complete: bool


class _Exhausted(Exception):
    """No more runs."""


def shrink(plan: Plan, fails: Callable[[Plan], bool], spent: Callable[[int], bool], *, until: float = 0.0) -> Shrunk:
    """Make a failing plan smaller: fewer faults, then a calmer network, fewer clients, less time, fewer voters.

    :param fails: runs a plan, and returns whether it fails as the first one did.
    :param spent: called with the number of runs so far; returns whether to stop.
    :param until: when the failure was noticed, in simulated seconds; 0 if unknown. A plan need not last longer.
    """
    search = _Search(plan, fails, spent)
    complete = True
    try:
        search.all(until)
    except _Exhausted:
        complete = False
    return Shrunk(search.plan, search.runs, complete)


class _Search:
    def __init__(self, plan: Plan, fails: Callable[[Plan], bool], spent: Callable[[int], bool]) -> None:
        self.plan = plan
        self.runs = 0
        self._fails = fails
        self._spent = spent

    def all(self, until: float) -> None:
        """Try all reductions, and repeat while any succeeds: removing one fault may make others unnecessary."""
        if until:
            self._end(until)
        while True:
            before = self.plan
            self._faults()
            self._knobs()
            if self.plan == before:
                return

    def _try(self, plan: Plan) -> bool:
        if plan == self.plan:
            return False
        if self._spent(self.runs):
            raise _Exhausted
        self.runs += 1
        if self._fails(plan):
            self.plan = plan
            return True
        return False

    def _end(self, until: float) -> None:
        """Leave out everything after the failure, which should make no difference."""
        faults = tuple(fault for fault in self.plan.faults if fault.at <= until)
        shorter = self._with(duration=min(self.plan.knobs.duration, until)) or self.plan
        _ = self._try(self.plan.evolve(knobs=shorter.knobs, faults=faults)) or self._try(
            self.plan.evolve(faults=faults)
        )

    def _faults(self) -> None:
        """Zeller's ddmin: leave out halves, quarters, …, single faults."""
        if self.plan.faults and self._try(self.plan.evolve(faults=())):
            return
        slices = 2
        while len(self.plan.faults) >= 2:
            count = len(self.plan.faults)
            if any(self._try(self.plan.evolve(faults=rest)) for rest in _without_each(self.plan.faults, slices)):
                slices = max(2, slices - 1)
            elif slices >= count:
                return
            else:
                slices = min(count, 2 * slices)

    def _knobs(self) -> None:
        for name, value in _CALMER:
            self._change(name, value)
        for name in _FEWER:
            while getattr(self.plan.knobs, name, 0) > 1:
                current = getattr(self.plan.knobs, name)
                if not any(self._change(name, smaller) for smaller in sorted({1, current // 2, current - 1} - {0})):
                    break
        while self.plan.knobs.duration > _SHORTEST and self._change("duration", self.plan.knobs.duration / 2):
            pass

    def _with(self, **changes: Any) -> Plan | None:
        """Return the plan with other settings, or None if there are no such settings."""
        known = attrs.fields_dict(Knobs)
        if any(name not in known for name in changes):
            return None
        return self.plan.evolve(knobs=attrs.evolve(self.plan.knobs, **changes))

    def _change(self, name: str, value: Any) -> bool:
        changed = self._with(**{name: value})
        return changed is not None and self._try(changed)


def _without_each(faults: Sequence[Fault], slices: int) -> Iterator[tuple[Fault, ...]]:
    """Split the faults into this many slices, and yield the faults without each slice in turn."""
    bounds = [round(number * len(faults) / slices) for number in range(slices + 1)]
    for start, end in pairwise(bounds):
        if start < end:
            yield (*faults[:start], *faults[end:])
