"""A rate limit for log messages about a long wait."""

from __future__ import annotations

from ..._util.backoff import backoff

_MIN_REPEAT_SECONDS = 60.0
_MAX_REPEAT_SECONDS = 600.0
_NEW_REASON_DIVISOR = 6
"""If the reason for a wait has changed, the pause before the next log message is divided by this."""


class LogLimit:
    """Decides when to log a wait: after an initial delay, then at growing intervals, and sooner if its reason changes.

    :param now: when the wait started, in seconds.
    :param limit: seconds before the first line.
    :param longest: the longest pause between two lines, in seconds.
    """

    __slots__ = ("_logged_at", "_pause", "_pauses", "_reason", "logged", "since")

    def __init__(self, now: float, limit: float, longest: float = _MAX_REPEAT_SECONDS) -> None:
        self.since = now
        self._logged_at = now
        self.logged = False
        """Whether a line was logged, in which case the end of the wait should be logged too."""
        self._pause = limit
        self._pauses = backoff(_MIN_REPEAT_SECONDS, longest)
        self._reason = ""

    def should_log(self, now: float, reason: str) -> bool:
        """Return whether to log ``reason`` now; if so, it counts as logged."""
        pause = self._pause
        if self.logged and reason != self._reason:
            pause /= _NEW_REASON_DIVISOR
        if now - self._logged_at < pause:
            return False

        self._pause = next(self._pauses)
        self._logged_at = now
        self._reason = reason
        self.logged = True
        return True
