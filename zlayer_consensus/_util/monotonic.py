"""The source of monotonic time. Clients that do not import Twisted use it, too."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial


def monotonic_source() -> Callable[[], float]:
    """Return a function that returns monotonic seconds, including the time for which the machine was suspended.

    After a suspension, a leader must notice that its leadership has expired. ``CLOCK_MONOTONIC`` would hide that time;
    it is used only where there is no other clock.
    """
    boot_time = getattr(time, "CLOCK_BOOTTIME", None)
    if boot_time is not None:
        try:
            time.clock_gettime(boot_time)
        except OSError:
            # libc knows this clock, but the kernel does not.
            return time.monotonic
        return partial(time.clock_gettime, boot_time)
    return time.monotonic
