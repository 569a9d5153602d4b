"""The record that the store keeps for a key: a single bytes object, which the garbage collector does not track.

It begins with a head: ``create_revision, mod_revision, version, lease`` and the key's share of the state digest. After
it comes the value.
"""

from __future__ import annotations

import struct
from hashlib import sha256
from typing import Final

from .._model import RECORD_HEAD, Range, Target

Pair = tuple[bytes, bytes]
"""A key and its record."""

_NUMBERS: Final = struct.Struct("<QQQQ")
_SHARE: Final = slice(_NUMBERS.size, RECORD_HEAD.size)
_LEASE: Final = struct.Struct("<24xQ")
_POSITIONS: Final = {Target.CREATE_REVISION: 0, Target.MOD_REVISION: 1, Target.VERSION: 2, Target.LEASE: 3}


def make_record(key: bytes, create: int, mod: int, version: int, lease: int, value: bytes) -> bytes:
    """Return a record. The digest share is the first 16 bytes of a SHA-256 over key, numbers and value."""
    numbers = _NUMBERS.pack(create, mod, version, lease)
    return numbers + _share(key, numbers, value) + value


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
    """Return a field of a record."""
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


def verified(key: bytes, record: bytes) -> bytes:
    """Return a record from a snapshot, after checking it against its share of the digest.

    :raises ValueError: if the record is damaged.
    """
    if record[_SHARE] != _share(key, record[: _NUMBERS.size], record[RECORD_HEAD.size :]):
        raise ValueError(f"the record of the key {key!r} in the snapshot is damaged")
    return record
