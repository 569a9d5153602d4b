"""The record that the store keeps for a key: a single bytes object, which the garbage collector does not track.

It begins with a head: ``create_revision, mod_revision, version, lease`` and the key's share of the state digest. After
it comes the value, or its location if values are stored elsewhere.
"""

from __future__ import annotations

import struct
from hashlib import sha256
from typing import Final, Protocol

from ._model import RECORD_HEAD, Range, Target

Pair = tuple[bytes, bytes]
"""A key and its record."""

_NUMBERS: Final = struct.Struct("<QQQQ")
_SHARE: Final = slice(_NUMBERS.size, RECORD_HEAD.size)
_LEASE: Final = struct.Struct("<24xQ")
_POSITIONS: Final = {Target.CREATE_REVISION: 0, Target.MOD_REVISION: 1, Target.VERSION: 2, Target.LEASE: 3}


def make_head(key: bytes, create: int, mod: int, version: int, lease: int, value: bytes) -> bytes:
    """Return a record's head. The digest share is the first 16 bytes of a SHA-256 over key, numbers and value."""
    numbers = _NUMBERS.pack(create, mod, version, lease)
    return numbers + _share(key, numbers, value)


def _share(key: bytes, numbers: bytes, value: bytes) -> bytes:
    return sha256(len(key).to_bytes(4, "little") + key + numbers + value).digest()[:16]


def share_of(record: bytes | None) -> int:
    """Return a record's share of the state digest; 0 if there is no record."""
    return int.from_bytes(record[_SHARE], "little") if record else 0


def lease_of(record: bytes | None) -> int:
    """Return the id of a record's lease; 0 if it has none, or if there is no record."""
    lease: int = _LEASE.unpack_from(record)[0] if record else 0
    return lease


def field_of(target: Target, record: bytes) -> bytes | int:
    """Return a field of a record. For :attr:`Target.VALUE`, the record must include its value."""
    if target is Target.VALUE:
        return record[RECORD_HEAD.size :]
    number: int = _NUMBERS.unpack_from(record)[_POSITIONS[target]]
    return number


def within_bounds(request: Range, pairs: list[Pair]) -> list[Pair]:
    """Return the pairs that are within a request's bounds on revisions."""
    for position, least, most in (
        (0, request.min_create_revision, request.max_create_revision),
        (1, request.min_mod_revision, request.max_mod_revision),
    ):
        if least or most:
            pairs = [pair for pair in pairs if least <= _NUMBERS.unpack_from(pair[1])[position] <= (most or 1 << 64)]
    return pairs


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
