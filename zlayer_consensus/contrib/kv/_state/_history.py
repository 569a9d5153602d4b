"""The changes made by the latest revisions, with each key's record before and after.

The history serves watches, and reads at a past revision. It covers a window: the oldest revisions are dropped first,
and never in part. The window depends only on counts and sizes, so every replica drops the same events.

One command drops a limited number of events. Those that it leaves to later commands are still replicated state, and are
in snapshots, because they affect how many keys a read at a past revision visits.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import takewhile
from operator import itemgetter
from typing import Final

from ..._ordered_map import OrderedMap

Event = tuple[int, bytes, bytes | None, bytes | None]
"""Revision, key, record before, record after. A record is None if the key did not exist. A plain tuple, because the
garbage collector can stop tracking it."""

_revision: Final = itemgetter(0)
_DROPPED: Final[Event] = (0, b"", None, None)
"""Stands for a dropped event at the start of a list, until these are half of it. Removing one would move all others."""
_TRIMMED_EVENTS: Final = 4096
"""A write drops no further revision once it has dropped so many events, which takes a few milliseconds."""
_COMPACTED_EVENTS: Final = 1 << 14
"""The same for a compaction. It is half of the default size, so a history of that size is always compacted at once."""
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
        self.changes = changes
        self.size = size
        self._events: list[Event] = []
        self._first = 0
        """The position of the oldest event that is not dropped."""
        self._of_key: dict[bytes, list[Event]] = {}
        self._gone = OrderedMap()  # a set of the keys whose last event was a deletion
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._events) - self._first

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

    def trim(self, keep: int, step: int = 0) -> None:
        """Drop the oldest revisions that are compacted or outside the window, except those from ``keep`` on.

        Call it only between commands, so that no revision is split.

        :param step: the number of events after which no further revision is dropped; 0 for that of a write.
        """
        least = max(0, len(self) - (step or _TRIMMED_EVENTS))
        while (count := len(self)) > least:
            revision = self._events[self._first][0]
            if revision >= keep:
                break
            if revision > self.dropped:
                if count <= self.changes and self._bytes <= self.size:
                    break
                self.compacted = self.dropped = revision
            while len(self) and self._events[self._first][0] == revision:
                self._drop_oldest()

    def compact(self, revision: int) -> None:
        """Give up everything that only reads before a revision need. Call it only between commands.

        A watch can still start at that revision, but its events lose their previous values.
        """
        self.compacted = revision
        self.dropped = max(self.dropped, revision - 1)
        kept = len(self._events) - self._position(revision)
        if kept <= min(len(self) // 2, _COMPACTED_EVENTS):
            self._rebuild_from(revision)
        else:
            self.trim(revision, _COMPACTED_EVENTS)
        for position in range(self._position(revision), self._position(revision + 1)):
            _, key, before, after = self._events[position]
            if before is not None:
                self._bytes -= len(before)
                of_key = self._of_key[key]
                event = (revision, key, None, after)
                self._events[position] = of_key[bisect_left(of_key, revision, key=_revision)] = event

    def _position(self, revision: int) -> int:
        """Return the position of the first event from a revision on."""
        return bisect_left(self._events, revision, self._first, key=_revision)

    def _rebuild_from(self, revision: int) -> None:
        """Start anew with the events from a revision on. If they are few, that is faster than dropping the others."""
        events = self._events[self._position(revision) :]
        self._events = []
        self._of_key = {}
        self._gone = OrderedMap()
        self._bytes = 0
        self._first = 0
        for event in events:
            self.add(event)

    def _drop_oldest(self) -> None:
        event = self._events[self._first]
        self._first = _drop(self._events, self._first)
        self._bytes -= _cost(event)
        key = event[1]
        of_key = self._of_key[key]
        if of_key[-1][0] > event[0]:
            _drop(of_key, bisect_left(of_key, event[0], key=_revision))
            return
        del self._of_key[key]
        if event[3] is None:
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
        return map(self._events.__getitem__, range(self._position(revision) + skip, len(self._events)))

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
        return self._events[self._first :]

    def prepend(self, event: Event) -> None:
        """Add an event that is older than all others, while loading a snapshot. Call :meth:`loaded` at the end."""
        key = event[1]
        self._events.append(event)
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
        self._events.reverse()
        for events in self._of_key.values():
            events.reverse()

    def free_in_steps(self) -> Iterator[None]:
        """Free the events in small steps, even if something still refers to this object."""
        self._first = 0
        while self._events:
            for _ in range(min(_EVENTS_PER_STEP, len(self._events))):
                _ = self._of_key.pop(self._events.pop()[1], None)
            yield
        yield from self._gone.free_in_steps()


def _drop(events: list[Event], position: int) -> int:
    """Drop the oldest event of a list, which is at ``position``; return the position of the next one."""
    if 2 * (position + 1) >= len(events):
        del events[: position + 1]
        return 0
    events[position] = _DROPPED
    return position + 1


def _cost(event: Event) -> int:
    return _EVENT_OVERHEAD + len(event[1]) + len(event[2] or b"")
