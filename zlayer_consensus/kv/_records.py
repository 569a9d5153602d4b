"""The record that the store keeps for a key: a single bytes object, which the garbage collector does not track.

It begins with a head: ``create_revision, mod_revision, version, lease`` and the key's share of the state digest. After
it comes the value, or its location if values are stored elsewhere.
"""

from __future__ import annotations

import struct
from hashlib import sha256
from typing import Final, Protocol

from ._commands import RECORD_HEAD

_NUMBERS: Final = struct.Struct("<QQQQ")
_SHARE: Final = slice(_NUMBERS.size, RECORD_HEAD.size)


def make_head(key: bytes, create: int, mod: int, version: int, value: bytes) -> bytes:
    """Return a record's head. The digest share is the first 16 bytes of a SHA-256 over key, numbers and value."""
    numbers = _NUMBERS.pack(create, mod, version, 0)
    return numbers + _share(key, numbers, value)


def _share(key: bytes, numbers: bytes, value: bytes) -> bytes:
    return sha256(len(key).to_bytes(4, "little") + key + numbers + value).digest()[:16]


def share_of(record: bytes | None) -> int:
    """Return a record's share of the state digest; 0 if there is no record."""
    return int.from_bytes(record[_SHARE], "little") if record else 0


def value_is(key: bytes, record: bytes, value: bytes) -> bool:
    """Return whether a record has the given value. Only the digest share in its head is compared."""
    return record[_SHARE] == _share(key, record[: _NUMBERS.size], value)


def check_record(key: bytes, record: bytes) -> None:
    """Check a record that includes its value.

    :raises ValueError: if the record is damaged.
    """
    if len(record) < RECORD_HEAD.size or not value_is(key, record, record[RECORD_HEAD.size :]):
        raise ValueError(f"the record of the key {key!r} in the snapshot is damaged")


class Values(Protocol):
    """Stores the values of a :class:`~zlayer_consensus.kv._store.Store`."""

    def keep(self, key: bytes, head: bytes, value: bytes) -> bytes:
        """Store a value, and return the record to keep for the key. It begins with ``head``."""

    def size(self, record: bytes) -> int:
        """Return the size of a record including its value. Limits count this size, wherever the value is stored."""

    def drop(self, key: bytes, record: bytes) -> None:
        """Release a record's value: neither the map nor the history refers to the record any more."""


class InlineValues:
    """Stores each value in its record."""

    @staticmethod
    def keep(key: bytes, head: bytes, value: bytes) -> bytes:
        """Return the record."""
        return head + value

    size = staticmethod(len)

    @staticmethod
    def drop(key: bytes, record: bytes) -> None:
        """Do nothing: the value is freed with its record."""
