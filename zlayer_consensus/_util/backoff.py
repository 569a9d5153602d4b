"""Exponential back-off."""

from __future__ import annotations

from collections.abc import Iterator


def backoff(first: float, longest: float) -> Iterator[float]:
    """Yield the seconds between attempts, without end: ``first``, and then twice the previous, up to ``longest``."""
    delay = first
    while True:
        yield delay
        delay = min(2 * delay, longest)
