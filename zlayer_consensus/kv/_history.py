"""The changes made by the latest revisions, with each key's record before and after.

The history serves watches, and reads at a past revision. It covers a window: the oldest revisions are dropped first,
and never in part. The window depends only on counts and sizes, so every replica drops the same events.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

from ._ordered import OrderedMap

Event = tuple[int, bytes, bytes | None, bytes | None]
"""Revision, key, record before, record after. A record is None if the key did not exist. A plain tuple, because the
garbage collector can stop tracking it."""

_EVENTS_PER_STEP: Final = 512
"""Events that :meth:`History.free_in_steps` frees in one step, which takes a fraction of a millisecond."""
_EVENT_OVERHEAD: Final = 200
"""Approximate memory overhead of an event, in bytes, besides its key and its old record."""


class History:
    """The events in the window, in order.

    :param changes: maximum number of events to keep.
    :param size: maximum number of bytes to keep.
    """

    def __init__(self, changes: int, size: int) -> None:
        self.compacted = 1
        """The oldest revision that can still be read."""
        self.dropped = 0
        """The newest revision whose events are lost: ``compacted``, or the one before. A watch can start after it."""
        self._changes = changes
        self._size = size
        self._events: deque[Event] = deque()
        self._of_key: dict[bytes, list[Event]] = {}
        self._gone = OrderedMap()  # a set of the keys whose last event was a deletion
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._events)

    def add(self, event: Event) -> None:
        """Append an event, which must be the newest."""
        key = event[1]
        self._events.append(event)
        self._bytes += _cost(event)
        events = self._of_key.get(key)
        if events is None:
            self._of_key[key] = [event]
        else:
            if event[2] is None:
                self._gone.remove(key)
            events.append(event)
        if event[3] is None:
            self._gone.set(key, b"")

    def undo(self) -> Event:
        """Remove the newest event, and return it."""
        event = self._events.pop()
        key = event[1]
        self._bytes -= _cost(event)
        if event[3] is None:
            self._gone.remove(key)
        events = self._of_key[key]
        events.pop()
        if not events:
            del self._of_key[key]
        elif event[2] is None:
            self._gone.set(key, b"")
        return event

    def trim(self, keep: int) -> None:
        """Drop the events outside the window, except those from the revision ``keep`` on.

        Call it only between commands, so that no revision is split.
        """
        count, size, last = len(self._events), self._bytes, 0
        for event in self._events:
            if event[0] > last and (event[0] >= keep or (count <= self._changes and size <= self._size)):
                break
            count, size, last = count - 1, size - _cost(event), event[0]
        if last:
            self.compacted = self.dropped = last
            self._drop_up_to(last, len(self._events) - count)

    def compact(self, revision: int) -> None:
        """Drop everything that only reads before a revision need. Call it only between commands.

        A watch can still start at that revision, but its events lose their previous values.
        """
        last = revision - 1
        self._drop_up_to(last, bisect_right(self._events, last, key=_revision))
        self.compacted, self.dropped = revision, max(self.dropped, last)
        for position, event in enumerate(list(takewhile(lambda each: each[0] == revision, self._events))):
            _, key, before, after = event
            if before is not None:
                self._bytes -= len(before)
                self._events[position] = self._of_key[key][0] = (revision, key, None, after)

    def _rebuild_after(self, revision: int) -> None:
        """Start anew with the events after a revision. Removing a whole window one by one would take over 50 ms."""
        events = self._events
        self._events, self._of_key, self._gone, self._bytes = deque(), {}, OrderedMap(), 0
        for event in events:
            if event[0] > revision:
                self.add(event)

    def _drop_up_to(self, revision: int, count: int) -> None:
        """Drop the events up to a revision, which are the first ``count``."""
        events = self._events
        if count > len(events) // 2:
            self._rebuild_after(revision)
            return
        dropped: dict[bytes, int] = {}
        for _ in range(count):
            event = events.popleft()
            key = event[1]
            self._bytes -= _cost(event)
            dropped[key] = dropped.get(key, 0) + 1
        self._forget(dropped)

    def _forget(self, dropped: dict[bytes, int]) -> None:
        for key, count in dropped.items():
            left = self._of_key[key]
            if count < len(left):
                del left[:count]
                continue
            del self._of_key[key]
            if left[-1][3] is None:
                self._gone.remove(key)

    def at(self, key: bytes, revision: int, now: bytes | None) -> bytes | None:
        """Return a key's record as of a revision, or None. ``now`` is the key's current record."""
        events = self._of_key.get(key)
        if events is None:
            return now
        position = bisect_right(events, revision, key=_revision)
        return events[position][2] if position < len(events) else now

    def gone(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterate over the deleted keys that still have events."""
        return (key for key, _ in self._gone.items(start, end))

    def since(self, revision: int, skip: int = 0) -> Iterator[Event]:
        """Iterate over the events from a revision on, without the first ``skip``. Nothing may change meanwhile."""
        events = self._events
        position = bisect_left(events, revision, key=_revision) + skip
        # A deque is slow to reach its middle, and most readers are near its end.
        left = max(0, len(events) - position)
        return islice(events, position, None) if position < left else reversed(list(islice(reversed(events), left)))

    def keys_since(self, revision: int) -> list[bytes]:
        """Return the keys of the events from a recent revision on, in no particular order."""
        return [event[1] for event in takewhile(lambda each: each[0] >= revision, reversed(self._events))]

    def growth(self, start: bytes, end: bytes | None, revision: int) -> int:
        """Return by how many keys the range [start, end) has grown after a revision."""
        if not self._events or self._events[-1][0] <= revision:
            return 0
        return sum(
            (before is None) - (after is None)
            for _, key, before, after in self.since(revision + 1)
            if start <= key and (end is None or key < end)
        )

    def all(self) -> list[Event]:
        """Return all events, oldest first."""
        return list(self._events)

    def prepend(self, event: Event) -> None:
        """Add an event that is older than all others, while loading a snapshot. Call :meth:`loaded` at the end."""
        key = event[1]
        self._events.appendleft(event)
        self._bytes += _cost(event)
        events = self._of_key.setdefault(key, [])
        events.append(event)
        if event[3] is None and len(events) == 1:
            self._gone.set(key, b"")

    def oldest(self, key: bytes) -> Event | None:
        """Return the oldest event of a key that was loaded so far, or None."""
        events = self._of_key.get(key)
        return events[-1] if events else None

    def loaded(self) -> None:
        """Finish loading, after the last :meth:`prepend`."""
        for events in self._of_key.values():
            events.reverse()

    def free_in_steps(self) -> Iterator[None]:
        """Free the events in small steps, even if something still refers to this object."""
        while self._events:
            for _ in range(min(_EVENTS_PER_STEP, len(self._events))):
                _ = self._of_key.pop(self._events.popleft()[1], None)
            yield
        yield from self._gone.free_in_steps()


def _cost(event: Event) -> int:
    return _EVENT_OVERHEAD + len(event[1]) + len(event[2] or b"")


def _revision(event: Event) -> int:
    return event[0]
