"""When to log the reason for a long wait: neither at every attempt, nor only once."""

from __future__ import annotations

__all__ = ["LogLimit"]

_AGAIN_FROM = 60.0
_AGAIN_TO = 600.0
_SOONER = 6
"""A changed reason is logged after this fraction (one sixth) of the pause."""


class LogLimit:
    """Decides when a wait deserves a log line: after a few seconds, when its reason changes, and now and then.

    :param now: when the wait began, in seconds.
    :param limit: seconds before the first line.
    """

    __slots__ = ("_pause", "_reason", "_said_at", "logged", "since")

    def __init__(self, now: float, limit: float) -> None:
        self.since = self._said_at = now
        self.logged = False
        """Whether a line was logged, so that the end of the wait deserves one, too."""
        self._pause = limit
        self._reason = ""

    def should_log(self, now: float, reason: str) -> bool:
        """Return whether to log ``reason`` now; if so, it counts as logged."""
        news = self.logged and reason != self._reason
        if now - self._said_at < (self._pause / _SOONER if news else self._pause):
            return False
        self._pause = min(2 * self._pause, _AGAIN_TO) if self.logged else _AGAIN_FROM
        self._said_at, self._reason, self.logged = now, reason, True
        return True
