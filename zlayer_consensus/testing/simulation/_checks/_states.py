"""Compares the whole states of state machines."""

from __future__ import annotations

from typing import Any, NamedTuple

from ....storage import FunctionStateMachine, IStateDigest, IStateTimers, deadline_of
from ..._contracts._state_machine import digest_of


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
    timer = (deadline_of(machine.next_timer()),) if IStateTimers.providedBy(machine) else ()
    if isinstance(machine, FunctionStateMachine):
        return Summary("state", b"".join(machine.digest_steps()), timer)
    if IStateDigest.providedBy(machine):
        return Summary(f"digest {machine.digest_kind}", digest_of(machine), timer)
    return Summary("", b"", timer)
