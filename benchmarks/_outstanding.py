"""Keeps a number of proposals in flight in a process, and measures them in the same way for each library."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable

from ._measure import summary

__all__ = ["COMMAND", "MAX_ITEMS", "Outstanding", "split_setup"]

COMMAND = bytes(100)
MAX_ITEMS = 256
"""The most writes in a packed command, for each library. It is the default of ``Batcher``."""
_NUMBERS = itertools.count()
_VALUES: dict[str, Callable[[], bytes]] = {
    "random": lambda: random.randbytes(len(COMMAND)),
    "compressible": lambda: b"%0*d" % (len(COMMAND), next(_NUMBERS)),
}
"""Each makes the value for one write, where libraries are compared. No two writes share an object, because pickle
writes an object only once, however often it is in a batch."""


def split_setup(setup: str) -> tuple[str, Callable[[], bytes]]:
    """Return the name of a program's settings, and the function that makes the value for one write.

    :param setup: that name, for random bytes. For values that compress, ``:compressible`` follows it.
    """
    settings, _, values = setup.partition(":")
    return settings, _VALUES[values or "random"]


class Outstanding:
    """Proposes the next command when an earlier one is applied.

    :param propose: proposes one command, and calls the function that it gets when the command is applied.
    :param count: how many commands are in flight at a time.
    :param seconds: how long commands are proposed.
    :param on_done: called with the summary when the last command is applied.
    """

    def __init__(
        self,
        propose: Callable[[Callable[[], None]], object],
        count: int,
        seconds: float,
        on_done: Callable[[dict[str, float]], object],
    ) -> None:
        self._propose = propose
        self._in_flight = count
        self._on_done = on_done
        self._latencies: list[float] = []
        self._start = time.perf_counter()
        self._end = self._start + seconds
        for _ in range(count):
            self._next(self._start)

    def _next(self, started: float) -> None:
        def applied() -> None:
            now = time.perf_counter()
            self._latencies.append(now - started)
            if now < self._end:
                self._next(now)
                return
            self._in_flight -= 1
            if not self._in_flight:
                self._on_done(summary(now - self._start, self._latencies))

        self._propose(applied)
