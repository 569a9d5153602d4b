"""What a live query has read. It runs again when a write has changed one of these parts of the state.

A part is named by the hash of a tuple. A collision only costs an evaluation, and no hash leaves its process.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Final, NamedTuple, TypeVar

EVERYTHING: Final = -1
"""A write with this part wakes every query, even one that has read nothing. No hash has this value."""
ANY_WRITE: Final = 0
"""Every write has this part."""
MAX_READ: Final = 1000
"""A query that reads more parts is woken by any write."""
MAX_WRITTEN: Final = 20_000
"""A write of more parts wakes every query."""

_T = TypeVar("_T")


class ReadSet:
    """What one evaluation reads, and for how long it runs. Only the thread of the query uses it until that has ended.

    :param now: returns monotonic seconds.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.parts: set[int] = set()
        self.seconds = 0.0
        self._now = now

    def add(self, part: int) -> None:
        """Record a read."""
        if len(self.parts) < MAX_READ:
            self.parts.add(part)
        else:
            self.parts.add(ANY_WRITE)

    def timed(self, function: Callable[[], _T]) -> _T:
        """Call the query's function, and record how long it runs. The wait for a free thread does not count."""
        started = self._now()
        try:
            return function()
        finally:
            self.seconds = max(self.seconds, self._now() - started)


class LiveResult(NamedTuple):
    """An encoded result of a live query, and its digest, with which the caller asks for the next result."""

    digest: bytes
    data: bytes

    @classmethod
    def of(cls, data: bytes) -> LiveResult:
        """Return a result with its digest."""
        return cls(sha256(data).digest()[:16], data)
