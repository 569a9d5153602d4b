"""Collects the warnings of nodes about refusals that do not arrive as they were raised."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from twisted.logger import LogLevel, capturedLogs, formatEvent


@contextmanager
def refusal_warnings() -> Iterator[list[tuple[int, str]]]:
    """Yield a list that has the node and the text of each such warning, once the block has ended."""
    warnings: list[tuple[int, str]] = []
    with capturedLogs() as events:
        yield warnings
    for event in events:
        if "refusal" in event and event["log_level"] is LogLevel.warn:
            warnings.append((event["node"], formatEvent(event)))
