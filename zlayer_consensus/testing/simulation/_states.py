"""Compares the whole states of state machines."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from ..._encoding.plain import MAPPINGS, shown
from ..._encoding.typed.compare import contents
from ...storage import FunctionStateMachine, IStateDigest, IStateTimers
from .._contracts._state_machine import digest_of


class Summary(NamedTuple):
    """The observable state of a machine. Equal states have equal summaries, even after a restore from a snapshot.

    :param kind: names the kind of digest; empty if the machine has none. Only those of one kind can be compared.
    :param timer: the result of ``next_timer``; empty if the machine has no timers.
    """

    kind: str
    digest: bytes
    timer: tuple[int | None, ...]

    def state_differs(self, other: Summary) -> bool:
        """Return whether the digests prove that the states differ."""
        return self.kind == other.kind and self.digest != other.digest

    def timer_differs(self, other: Summary) -> bool:
        """Return whether both machines have timers, and their next ones differ."""
        return bool(self.timer and other.timer) and self.timer != other.timer


def summarize(machine: Any) -> Summary:
    """Return the summary of a machine's current state.

    :raises ConversionError: if the state of a function cannot be encoded.
    """
    timer = (machine.next_timer(),) if IStateTimers.providedBy(machine) else ()
    if isinstance(machine, FunctionStateMachine):
        return Summary("state", b"".join(machine.digest_steps()), timer)
    if IStateDigest.providedBy(machine):
        return Summary(f"digest {machine.digest_kind}", digest_of(machine), timer)
    return Summary("", b"", timer)


def difference(one: Any, other: Any, path: str = "state") -> tuple[str, str, str] | None:
    """Find the first difference between two decoded states of one type.

    :returns: its path, and what each state has there, as text; None if there is none.
    """
    if type(one) is type(other):
        mine, theirs = dict(contents(one)), dict(contents(other))
        indexed = type(one) in (list, tuple, deque, *MAPPINGS)
        for key in {**mine, **theirs}:
            place = f"{path}[{shown(key)}]" if indexed else f"{path}.{key}"
            if key not in mine or key not in theirs:
                return place, _item(mine, key), _item(theirs, key)
            if found := difference(mine[key], theirs[key], place):
                return found
        if list(mine) != list(theirs):
            return f"the order of the keys of {path}", short(list(mine)), short(list(theirs))
        # Comparing the repr distinguishes 0.0 from -0.0, and treats NaN as equal to itself.
        if mine or (one == other if isinstance(one, set | frozenset) else repr(one) == repr(other)):
            return None
    return path, short(one), short(other)


def _item(items: dict[Any, Any], key: Any) -> str:
    return short(items[key]) if key in items else "missing"


def short(value: Any) -> str:
    """Return a value as text for a message."""
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:150]}… ({len(text)} characters)"
