"""Snapshots of the store: a consistent copy while the store keeps changing, and its restore.

The snapshot shows the store at the revision at which it was started. Nothing is copied at that time. The iterator walks
the keys in order; if a key ahead of it is about to change, the old record is set aside first, and the iterator uses
that one later. So all keys appear in order, which makes loading fastest.

The stream consists of blocks: a letter and a body. ``H`` (CBOR: format, revision, ...) comes first; ``L`` (CBOR) has
leases; ``K`` has keys with their records; ``V`` has events of the history, newest first; ``E`` ends the stream with
counts and digests. A block that exceeds the size of a chunk is split: its last chunk starts with ``-``, the others with
``+``.
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Iterator
from typing import Any, Final

from ..._ordered_map import OrderedMap
from .. import _plain
from ._history import Event
from ._leases import Lease
from ._records import verified
from ._store import Store

_FORMAT: Final = 1
_BLOCK_BYTES: Final = 64 << 10
BLOCK_ITEMS: Final = 512
"""Maximum number of keys in a block. Loading a block takes at most 2 to 3 ms, even if the keys are small."""
_CHUNK_BYTES: Final = 256 << 10

_KEY: Final = struct.Struct("<II")  # length of the key, length of the record
_EVENT: Final = struct.Struct("<QII")  # revision, length of the key, length of the old record plus 1, or 0 for none
_HEADER_KEYS: Final = {"format", "revision", "compacted", "dropped", "history_changes", "history_bytes", "index"}
_END_KEYS: Final = {"keys", "events", "digest", "leases"}


class Snapshot(Iterator[bytes]):
    """Iterates over the chunks of a snapshot, which shows the store as of the creation of this object.

    :param index: the log index of the last command applied to the store.
    :param block_items: maximum number of keys, or of changes, in a block.
    """

    def __init__(self, store: Store, index: int, block_items: int = BLOCK_ITEMS) -> None:
        self._store = store
        self._block_items = block_items
        self._header = {
            "format": _FORMAT,
            "revision": store.revision,
            "compacted": store.compacted,
            "dropped": store.history.dropped,
            "history_changes": store.history.changes,
            "history_bytes": store.history.size,
            "index": index,
        }
        self._end = {"keys": len(store), "digest": store.digest(), "leases": store.leases.digest()}
        self._leases = store.leases.packed()
        self._events: list[Event] = store.history.all()  # a copy, bounded by the window
        self._cursor: bytes | None = None  # the last key that was yielded
        self._aside = OrderedMap()
        """The old records of keys after the cursor that have changed since; empty if the key did not exist."""
        store.observe(self._set_aside)
        self._chunks = self._generate()

    def __next__(self) -> bytes:
        return next(self._chunks)

    def close(self) -> None:
        """Cancel the snapshot, if it is not complete, and release its data. Idempotent."""
        self._store.unobserve(self._set_aside)
        self._chunks.close()
        self._aside = OrderedMap()
        self._events.clear()
        self._leases.clear()

    def _set_aside(self, key: bytes, record: bytes | None) -> None:
        if (self._cursor is None or key > self._cursor) and self._aside.get(key) is None:
            self._aside.set(key, record or b"")

    def _generate(self) -> Generator[bytes, None, None]:
        yield b"H" + _plain.dumps(self._header)
        for at in range(0, len(self._leases), self._block_items):
            yield from _cut(b"L" + _plain.dumps(self._leases[at : at + self._block_items]))
        while block := self._walk():
            yield from _cut(block)
        self._store.unobserve(self._set_aside)
        self._end["events"] = len(self._events)
        while self._events:
            yield from _cut(self._past())
        yield b"E" + _plain.dumps(self._end)

    def _walk(self) -> bytes:
        parts = [b"K"]
        size = 0
        walked = 0
        start = self._cursor or b""
        after = self._cursor is not None
        if after:
            passed = [key for key, _ in self._aside.items(end=start + b"\x00")]
            for key in passed:
                self._aside.remove(key)
        now = self._store.items(start, after=after)
        then = self._aside.items(start, after=after)
        for key, record in _merge(now, then):
            self._cursor = key
            walked += 1
            if record:
                parts += (_KEY.pack(len(key), len(record)), key, record)
                size += len(key) + len(record)
            if size >= _BLOCK_BYTES or walked >= self._block_items:
                break
        # A block with no keys means more may follow; an empty result means the walk is finished.
        return b"".join(parts) if walked else b""

    def _past(self) -> bytes:
        parts = [b"V"]
        size = 0
        pop = self._events.pop
        pack = _EVENT.pack
        for _ in range(min(self._block_items, len(self._events))):
            revision, key, before, _ = pop()
            if before is None:
                parts += (pack(revision, len(key), 0), key)
            else:
                parts += (pack(revision, len(key), len(before) + 1), key, before)
                size += len(before)
            size += len(key)
            if size >= _BLOCK_BYTES:
                break
        return b"".join(parts)


def _merge(now: Iterator[tuple[bytes, bytes]], then: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Merge two sorted iterators. If both have a key, the item of the second one is used."""
    before = next(then, None)
    for item in now:
        while before is not None and before[0] < item[0]:
            yield before
            before = next(then, None)
        if before is not None and before[0] == item[0]:
            yield before
            before = next(then, None)
        else:
            yield item
    if before is not None:
        yield before
        yield from then


def _cut(block: bytes) -> Iterator[bytes]:
    if len(block) <= _CHUNK_BYTES:
        yield block
        return
    last = (len(block) - 1) // _CHUNK_BYTES * _CHUNK_BYTES
    for at in range(0, last, _CHUNK_BYTES):
        yield b"+" + block[at : at + _CHUNK_BYTES]
    yield b"-" + block[last:]


class SnapshotLoader:
    """Loads a snapshot into an empty store.

    :param store: the empty store.
    :param cleanup_steps: frees the old state, one step per chunk, so that memory use does not grow.
    """

    def __init__(self, store: Store, cleanup_steps: Iterator[None]) -> None:
        self._store = store
        self._cleanup_steps = cleanup_steps
        self._partial: list[bytes] = []
        self._header: dict[str, Any] | None = None
        self._end: dict[str, Any] | None = None
        self._events = 0

    def write(self, chunk: bytes) -> None:
        """Process the next chunk.

        :raises ValueError: if the chunk is damaged or out of order.
        """
        if self._end is not None:
            raise ValueError("the snapshot continues after its end")
        next(self._cleanup_steps, None)
        mark = chunk[:1]
        if mark == b"+":
            self._partial.append(chunk[1:])
            return
        if mark == b"-":
            chunk = b"".join([*self._partial, chunk[1:]])
            self._partial.clear()
        elif self._partial:
            raise ValueError("a block of the snapshot is incomplete")
        self.load_block(chunk[:1], chunk)

    def load_block(self, kind: bytes, block: bytes) -> None:
        """Process a whole block, which begins with its kind."""
        if self._header is None:
            if kind != b"H":
                raise ValueError("the snapshot does not start with its header")
            self._header = _header(block)
        elif kind == b"L" and not self._events and not len(self._store):
            self._leases(block)
        elif kind == b"K" and not self._events:
            self._keys(block)
        elif kind == b"V":
            self._past(block)
        elif kind == b"E":
            self._end = _table(block, _END_KEYS)
        else:
            raise ValueError(f"the snapshot has a block {kind!r} in the wrong place")

    def load_record(self, key: bytes, record: bytes) -> bytes:
        """Return a record of the snapshot as the store keeps it."""
        return verified(key, record)

    def _leases(self, block: bytes) -> None:
        leases = _plain.loads(block[1:])
        if type(leases) is not list or any(type(each) is not bytes for each in leases):
            raise ValueError("the leases of the snapshot are not a list of bytes")
        for each in leases:
            self._store.leases.set(Lease.unpack(each))

    def _keys(self, block: bytes) -> None:
        at = 1
        while at < len(block):
            try:
                key_size, record_size = _KEY.unpack_from(block, at)
            except struct.error as error:
                raise ValueError(f"a key of the snapshot is cut off: {error}") from None
            key_at = at + _KEY.size
            at = key_at + key_size + record_size
            _check_end(at, block)
            key = block[key_at : key_at + key_size]
            self._store.load(key, self.load_record(key, block[key_at + key_size : at]))

    def _past(self, block: bytes) -> None:
        at = 1
        while at < len(block):
            try:
                revision, key_size, before_size = _EVENT.unpack_from(block, at)
            except struct.error as error:
                raise ValueError(f"an event of the snapshot is cut off: {error}") from None
            key_at = at + _EVENT.size
            at = key_at + key_size + max(before_size - 1, 0)
            _check_end(at, block)
            key = block[key_at : key_at + key_size]
            before = self.load_record(key, block[key_at + key_size : at]) if before_size else None
            self._store.load_event(revision, key, before)
            self._events += 1

    def finish(self) -> int:
        """Check that the whole snapshot was loaded; return the log index at which it was taken.

        :raises ValueError: if the snapshot is incomplete, or its contents do not match its final counts and digest.
        """
        if self._header is None or self._end is None:
            raise ValueError("the snapshot is incomplete")
        store = self._store
        found = {"keys": len(store), "events": self._events, "digest": store.digest(), "leases": store.leases.digest()}
        if found != self._end:
            wrong = ", ".join(sorted(name for name in found if found[name] != self._end[name]))
            raise ValueError(f"the snapshot's contents do not match its final block: {wrong}")
        store.loaded(**{name: self._header[name] for name in _HEADER_KEYS - {"format", "index"}})
        index: int = self._header["index"]
        return index


def _header(block: bytes) -> dict[str, Any]:
    found = _plain.loads(block[1:])
    version = found.get("format") if type(found) is dict else None
    if type(version) is not int or version != _FORMAT:
        raise ValueError(f"the snapshot has format {version!r}; only {_FORMAT} is supported")
    return _table(block, _HEADER_KEYS)


def _table(block: bytes, keys: set[str]) -> dict[str, Any]:
    table = _plain.loads(block[1:])
    if type(table) is not dict or set(table) != keys:
        raise ValueError("a table in the snapshot must have exactly the keys " + ", ".join(sorted(keys)))
    return table


def _check_end(at: int, block: bytes) -> None:
    if at > len(block):
        raise ValueError("a block of the snapshot is cut off")
