"""Digests on which all voters have agreed, as the log records them.

A record is a ``DIGEST`` entry with a payload. It describes a committed entry, so it is true even if it is never
committed itself.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from ...raft import EntryKind
from ...storage import ILogStore

_HEAD = Struct("<QB")
"""The index, and the length of the digest. The digest follows, and then the kind in UTF-8."""
_SEARCH_ENTRIES, _SEARCH_BYTES = 1024, 1 << 20
"""The log is searched backwards in ranges of so many entries, each in reads of at most so many bytes."""


class RecordedDigest(NamedTuple):
    """The digest that the state of every voter had after an entry."""

    entry: int
    kind: str
    digest: bytes

    def encode(self) -> bytes:
        """Return the payload of the record."""
        return _HEAD.pack(self.entry, len(self.digest)) + self.digest + self.kind.encode()

    @classmethod
    def decode(cls, payload: bytes) -> RecordedDigest | None:
        """Return the record in the payload of a ``DIGEST`` entry, or None if there is none."""
        if len(payload) < _HEAD.size:
            return None
        entry, length = _HEAD.unpack_from(payload)
        rest = payload[_HEAD.size :]
        return cls(entry, rest[length:].decode(errors="replace"), rest[:length])


async def newest_recorded_digest(log_store: ILogStore, kind: str, after: int, last: int) -> RecordedDigest | None:
    """Return the newest record of a kind, if it describes an entry after the snapshot.

    :param after: the index of the snapshot, or 0.
    :param last: the index of the log's last entry.
    :raises StorageCorrupt: if an entry is damaged.
    """
    for end in range(last, after, -_SEARCH_ENTRIES):
        newest, index = None, max(after, end - _SEARCH_ENTRIES) + 1
        while index <= end:
            entries = await log_store.read(index, end, _SEARCH_BYTES)
            index += len(entries)
            for payload in [entry.payload for entry in entries if entry.kind == EntryKind.DIGEST]:
                record = RecordedDigest.decode(payload)
                if record is not None and record.kind == kind:
                    newest = record
        if newest is not None:
            return newest if newest.entry > after else None
    return None
