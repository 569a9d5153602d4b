"""The ordered, versioned map, with the data model of etcd v3.

Each command that changes something creates one revision. A key records the revisions that created it and last changed
it, and the number of its changes. ``_records`` describes how a key is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import merge
from operator import itemgetter
from typing import Final

from ....errors import DomainError
from ..._ordered_map import OrderedMap
from .._model import MAX_RANGE_KEYS, MAX_RESULT_BYTES, RECORD_HEAD
from ._history import Event, History
from ._leases import Leases
from ._records import Pair, lease_of, make_record, share_of

FIRST_REVISION: Final = 1
"""The revision of an empty store, as in etcd. 0 means no revision."""
HISTORY_CHANGES: Final = 1 << 15
HISTORY_BYTES: Final = 16 << 20

_MAX_SCANNED: Final = 10_000
"""Maximum number of keys that a read at a past revision examines for one page, as few of them may have existed then."""
_KEY_OVERHEAD: Final = 120
"""Approximate memory that a key takes besides its bytes and those of its record: two objects and a slot in a dict."""
_SUM_MASK: Final = (1 << 128) - 1


class Store:
    """The map, its history and its leases.

    A command makes its changes one by one; at its end, they are committed or rolled back together. Only the command
    itself sees uncommitted changes.

    :param history_changes: maximum number of changes in the history.
    :param history_bytes: maximum size of the history.
    """

    def __init__(self, history_changes: int = HISTORY_CHANGES, history_bytes: int = HISTORY_BYTES) -> None:
        self.revision = FIRST_REVISION
        self.history = History(history_changes, history_bytes)
        self._records = OrderedMap()
        self.leases = Leases()
        self._memory_bytes = 0
        self._sum = 0
        self._pending = 0
        self._observers: list[Callable[[bytes, bytes | None], None]] = []

    def __len__(self) -> int:
        return len(self._records)

    @property
    def compacted(self) -> int:
        """The oldest revision that can still be read."""
        return self.history.compacted

    @property
    def memory_bytes(self) -> int:
        """Approximate memory of the keys, their records and the leases. The history is bounded, and does not count."""
        return self._memory_bytes + self.leases.memory_bytes

    def digest(self) -> bytes:
        """Return a digest of the keys and their records: the sum of the records' shares modulo 2^128, in 16 bytes."""
        return self._sum.to_bytes(16, "little")

    @property
    def pending(self) -> int:
        """The number of uncommitted changes."""
        return self._pending

    @property
    def revision_so_far(self) -> int:
        """The revision that the store will have if the uncommitted changes are committed."""
        return self.revision + (1 if self._pending else 0)

    # --- reading

    def get(self, key: bytes, revision: int = 0) -> bytes | None:
        """Return a key's record, now or as of a past revision; None if the key does not exist.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        record = self._records.get(key)
        if not revision:
            return record
        self._check_revision(revision)
        return self.history.at(key, revision, record)

    def page(
        self, start: bytes, end: bytes | None, limit: int = 0, revision: int = 0, max_bytes: int = MAX_RESULT_BYTES
    ) -> tuple[list[Pair], bytes | None]:
        """Return one page of the keys in [start, end), in order; and the key at which the range continues, or None.

        :param limit: maximum number of keys; 0 means ``MAX_RANGE_KEYS``, which is also the upper bound.
        :param revision: the revision to read; 0 means the current one.
        :param max_bytes: maximum size of the keys and values. A first pair that is larger is still returned.
        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        limit = min(limit or MAX_RANGE_KEYS, MAX_RANGE_KEYS)
        if end == start + b"\0":  # a single key needs no sorted leaf
            record = self.get(start, revision)
            return [] if record is None else [(start, record)], None
        found: list[Pair] = []
        size = 0
        for scanned, (key, record) in enumerate(self.walk(start, end, revision)):
            if scanned >= _MAX_SCANNED:
                return found, key
            if record is None:
                continue
            size += len(key) + len(record)
            if len(found) >= limit or (found and size > max_bytes):
                return found, key
            found.append((key, record))
        return found, None

    def count(self, start: bytes, end: bytes | None, revision: int) -> int:
        """Return the number of keys in [start, end) as of a revision, without walking the range.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        if end == start + b"\0":
            return int(self.get(start, revision) is not None)
        self._check_revision(revision)
        return self._records.count(start, end) - self.history.growth(start, end, revision)

    def walk(self, start: bytes, end: bytes | None, revision: int = 0) -> Iterator[tuple[bytes, bytes | None]]:
        """Iterate over the keys in [start, end) and their records, now or as of a past revision.

        A record is None if the key had to be examined, but did not exist then. The store must not change meanwhile.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        if revision:
            self._check_revision(revision)
        if revision in (0, self.revision_so_far):
            return self.items(start, end)
        gone: Iterator[tuple[bytes, bytes | None]] = ((key, None) for key in self.history.gone(start, end))
        keys = merge(self.items(start, end), gone, key=itemgetter(0))
        return ((key, self.history.at(key, revision, now)) for key, now in keys)

    def items(
        self, start: bytes = b"", end: bytes | None = None, *, after: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over keys and records; see :meth:`OrderedMap.items`. The store must not change meanwhile."""
        return self._records.items(start, end, after=after)

    def _check_revision(self, revision: int) -> None:
        if revision > self.revision:
            raise DomainError(
                "future_revision",
                f"revision {revision} does not exist yet; the current revision is {self.revision}",
                {"revision": self.revision},
            )
        if revision < self.compacted:
            raise DomainError(
                "compacted",
                f"revision {revision} was compacted; the oldest readable revision is {self.compacted}",
                {"oldest": self.compacted},
            )

    # --- changing

    def put(self, key: bytes, value: bytes, lease: int = 0) -> tuple[int, int]:
        """Set a key, and attach it to a lease that exists, or to none; return its create_revision and version."""
        old = self._records.get(key)
        revision = self.revision + 1
        if old is None:
            create = revision
            version = 1
        else:
            create, _, version, _, _ = RECORD_HEAD.unpack_from(old)
            version += 1
        self._change(key, old, make_record(key, create, revision, version, lease, value))
        return create, version

    def delete(self, key: bytes) -> int:
        """Delete a key; return the number of deleted keys, 0 or 1."""
        old = self.get(key)
        if old is None:
            return 0
        self._change(key, old, None)
        return 1

    def commit(self, trim: bool = True) -> None:
        """Commit the uncommitted changes as one revision.

        :param trim: whether to trim the history, which keeps the events of the new revision however large they are.
        """
        if self._pending:
            self._pending = 0
            self.revision += 1
            if trim:
                self.history.trim(self.revision)

    def rollback(self) -> None:
        """Undo the changes of a command that failed."""
        for _ in range(self._pending):
            _, key, before, after = self.history.undo()
            self._replace(key, after, before)
        self._pending = 0

    def compact(self, revision: int) -> None:
        """Delete the history before a revision, which becomes the oldest readable one. This creates no new revision.

        A watch can still start at that revision.

        :raises DomainError: with the reason ``future_revision``, or ``compacted`` if an earlier compaction has covered
            the revision, and the history has not moved on since.
        """
        if revision < self.compacted == self.history.dropped:
            return  # A program that was written for etcd cannot know that the history has moved on by itself.
        self._check_revision(revision)
        if revision == self.compacted > self.history.dropped > 0:
            raise DomainError("compacted", f"revision {revision} was compacted already", {"oldest": revision})
        self.history.compact(revision)

    def skip_to(self, revision: int) -> None:
        """Raise the revision to at least ``revision``, and by at least 1, and compact everything before it."""
        self.revision = max(self.revision + 1, revision)
        self.history.compact(self.revision)

    def _change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        for observer in self._observers:
            observer(key, old)
        self._replace(key, old, new)
        self.history.add((self.revision + 1, key, old, new))
        self._pending += 1

    def _replace(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        self._sum = (self._sum + share_of(new) - share_of(old)) & _SUM_MASK
        if self.leases:
            before = lease_of(old)
            after = lease_of(new)
            if before != after:
                if before:
                    self.leases.detach(before, key)
                if after:
                    self.leases.attach(after, key)
        if old is not None:
            self._memory_bytes -= _KEY_OVERHEAD + len(key) + len(old)
        if new is None:
            self._records.remove(key)
        else:
            self._memory_bytes += _KEY_OVERHEAD + len(key) + len(new)
            self._records.set(key, new)

    # --- snapshots

    def observe(self, observer: Callable[[bytes, bytes | None], None]) -> None:
        """Call ``observer(key, record)`` before each change of a key, with its old record or None."""
        self._observers.append(observer)

    def unobserve(self, observer: Callable[[bytes, bytes | None], None]) -> None:
        """Remove an observer. Idempotent."""
        if observer in self._observers:
            self._observers.remove(observer)

    def load(self, key: bytes, record: bytes) -> None:
        """Add a key from a snapshot. Load the leases first.

        :raises ValueError: if the key was already loaded, or if its lease is missing.
        """
        lease = lease_of(record)
        if lease and lease not in self.leases:
            raise ValueError(f"the lease of the key {key!r} is not in the snapshot")
        if self.get(key) is not None:
            raise ValueError("the snapshot has a key twice")
        self._replace(key, None, record)

    def load_event(self, revision: int, key: bytes, before: bytes | None) -> None:
        """Add an event from a snapshot. Load the keys first, then the events, newest first."""
        later = self.history.oldest(key)
        event: Event = (revision, key, before, self.get(key) if later is None else later[2])
        self.history.prepend(event)

    def loaded(self, revision: int, compacted: int, dropped: int, history_changes: int, history_bytes: int) -> None:
        """Finish loading a snapshot."""
        self.revision = revision
        self.history.compacted = compacted
        self.history.dropped = dropped
        self.history.changes = history_changes
        self.history.size = history_bytes
        # Not trimmed: the history may exceed its window, and has to be that of the replica that took the snapshot.
        self.history.loaded()

    def free_in_steps(self) -> Iterator[None]:
        """Free everything in small steps. The store must not be used afterwards."""
        yield from self.history.free_in_steps()
        yield from self.leases.free_in_steps()
        yield from self._records.free_in_steps()
