"""Reports functions of the application that block the event loop for long enough to endanger the leadership."""

from __future__ import annotations

import inspect
import math
import os
from collections.abc import Callable
from typing import Final

from ...raft import ConsensusConfig
from ._background import name_of
from ._lifecycle import Lifecycle
from ._problems import SLOW_FUNCTION, DetectedProblem

_SHOWN_SECONDS: Final = 65.0
"""How long a slow function is shown as a problem. The stall that it has caused is shown for a minute. This is a little
longer, so that the stall never appears without its cause."""
_WATCHED_SECONDS: Final = 0.5
"""The watchdog finds no function that is quicker."""


class SlowFunctions:
    """Reports slow calls. The caller measures them, so that a quick call costs only a comparison with :attr:`limit`."""

    def __init__(self, lifecycle: Lifecycle, config: ConsensusConfig) -> None:
        self._problems = lifecycle.problems
        self._clock = lifecycle.clock
        self._reported_at = -math.inf
        self.limit = config.election_timeout_min_ms / 2000
        """Seconds above which a call is slow: half an election timeout, since other work adds to the delay."""

    def applied(self, function: str, seconds: float, entry: str) -> None:
        """Report a slow call of ``apply`` or ``on_timer``, for the entry that is described."""
        text = f"was blocked for {seconds:.1f} s by {function}, at {entry}"
        self._report(DetectedProblem(SLOW_FUNCTION, text, function))

    def read(self, function: Callable[..., object], seconds: float, copying: float) -> None:
        """Report a slow read of the state.

        :param copying: the part of ``seconds`` that it took to copy the result.
        """
        function = inspect.unwrap(function)
        name = name_of(function)
        code = getattr(function, "__code__", None)
        if code:  # most read functions are lambdas, whose name says little
            name += f" ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"

        text = f"was blocked for {seconds:.1f} s by the read function {name}"
        if copying >= 0.1:
            text += f", of which {copying:.1f} s went into copying its result"
        remedy = "read and return only a small part of the state at a time"
        self._report(DetectedProblem(SLOW_FUNCTION, text, name, remedy))

    def migrated(self, version: int, seconds: float) -> None:
        """Report the pause for a new version of the application, if it was long."""
        remedy = "nothing: that happens once for each version, and takes longer the larger the state is"
        self._paused(f"the migration to version {version}", seconds, remedy)

    def rehearsed(self, version: int, seconds: float) -> None:
        """Report the pause for the rehearsal of a migration, if it was long."""
        remedy = "nothing: all members will pause for about as long at the version switch, so choose a quiet time"
        self._paused(f"the rehearsal of the migration to version {version}", seconds, remedy)

    def _paused(self, cause: str, seconds: float, remedy: str) -> None:
        # A migration has to block. Whatever the limit is, the watchdog must not get to recommend a thread.
        if seconds > min(self.limit, _WATCHED_SECONDS):
            text = f"was blocked for {seconds:.1f} s by {cause}"
            self._report(DetectedProblem(SLOW_FUNCTION, text, "migrate", remedy))

    def blocked(self, function: str, since: float) -> None:
        """Report a function that the watchdog has found to block the event loop from the time ``since``.

        Nothing is reported if another method has reported something since then, because that gives more detail.
        """
        if self._reported_at < since:
            text = f"was blocked for {self._clock.seconds() - since:.1f} s by {function}"
            remedy = "move what blocks into a thread with deferToThread; the node's log has the stack"
            self._problems.report(DetectedProblem(SLOW_FUNCTION, text, function, remedy), _SHOWN_SECONDS)

    def _report(self, found: DetectedProblem) -> None:
        self._reported_at = self._clock.seconds()
        self._problems.report(found, _SHOWN_SECONDS)
