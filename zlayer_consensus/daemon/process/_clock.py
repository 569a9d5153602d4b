"""A monotonic clock for the reactor of a daemon's process.

``reactor.seconds`` is the wall clock. When an administrator or NTP sets it back, every ``callLater`` waits that much
longer, and so do elections and heartbeats. A library must not replace the clock of a program that embeds it; a daemon
may.
"""

from __future__ import annotations

from typing import Any

from ..._clock import monotonic_source


def install_monotonic_clock(reactor: Any) -> None:
    """Make a reactor use the monotonic clock.

    :raises RuntimeError: if calls are scheduled already, since their times refer to the old clock.
    """
    if reactor.getDelayedCalls():
        raise RuntimeError("the clock must be installed before anything is scheduled")
    reactor.seconds = monotonic_source()
