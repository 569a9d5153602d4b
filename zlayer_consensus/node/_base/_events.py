"""A node's recent log messages, kept as events for status requests and the web page."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from twisted.logger import ILogObserver, LogLevel, formatEvent, globalLogPublisher
from zope.interface import implementer

from ...network import MAX_EVENTS, Event

_MAX_TEXT: Final = 1000
_DETAILS_AFTER: Final = {
    "slow_method": "; ",
    "unfit": ": ",
    "background_failed": ": ",
    "snapshot_failed": ": ",
    "backup_failed": ": ",
}
"""The kinds of problem whose text may end with application data, for example in an exception or an SQL statement. Each
value is the separator that precedes that part of the text."""
_HIDDEN: Final = dict.fromkeys(["traceback", "details"], "see the node's log")
"""Replacements for the fields of log messages that may contain application data. They are needed because even clients
without permission to read the data can see the events."""


@implementer(ILogObserver)
class RecentEvents:
    """Forwards a node's log to the global log, and keeps the latest messages of level "info" and above."""

    def __init__(self) -> None:
        self._events: deque[Event] = deque(maxlen=MAX_EVENTS)

    def __call__(self, event: dict[str, Any]) -> None:
        """Record and forward a log event."""
        if event["log_level"] is not LogLevel.debug:
            # The times must increase strictly, because clients ask for the events after the last one that they saw.
            newest_ms = self._events[-1].at_ms if self._events else 0
            at_ms = max(int(event["log_time"] * 1000), newest_ms + 1)

            shown = event | _HIDDEN
            if "problem" in event and "text" in event:
                shown["text"] = without_details(event["problem"], event["text"])
            self._events.append(Event(at_ms, event["log_level"].name, one_line(formatEvent(shown))))
        globalLogPublisher(event)

    def since(self, at_ms: int) -> tuple[Event, ...]:
        """Return the events after a time, oldest first."""
        return tuple(event for event in self._events if event.at_ms > at_ms)


def without_details(kind: str, text: str) -> str:
    """Return the text of a problem without the part that may contain data."""
    if kind not in _DETAILS_AFTER:
        return text
    summary, _, _details = text.partition(_DETAILS_AFTER[kind])
    return summary


def one_line(text: str) -> str:
    """Return text as one line of printable characters, of limited length."""
    short = " ".join(text.split())[:_MAX_TEXT]
    return "".join(each if each.isprintable() else "\ufffd" for each in short)
