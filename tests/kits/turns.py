"""Single reactor turns on a manual clock. ``Clock.advance`` would also run calls scheduled during the turn."""

from __future__ import annotations

from twisted.internet.task import Clock

__all__ = ["turn"]


def turn(clock: Clock) -> None:
    """Run the calls that are due. As in a reactor, calls that they schedule wait for the next turn."""
    for call in [call for call in clock.calls if call.getTime() <= clock.seconds()]:
        if call.active():
            clock.calls.remove(call)
            call.called = 1
            call.func(*call.args, **call.kw)
