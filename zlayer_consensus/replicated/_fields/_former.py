"""Reads the snapshots that zlayer-consensus 0.2.0 has written for a class with fields."""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Any, Final

from ..._encoding import cbor
from ..._encoding.typed import StateCodec
from ...errors import ConversionError

_VERSION, _TIMERS, _FIELDS = b"V", b"T", b"F"
_HEAD: Final = Struct("<cI")
"""The kind and the length of a record. A chunk has whole records."""


def read_former(cls: type, chunks: Iterator[bytes]) -> tuple[Any, list[tuple[bytes, int, int]]]:
    """Return the instance, and each timer's call, its deadline, and 0 for the time at which it was set.

    :raises ConversionError: if the data does not fit the class.
    :raises ValueError: if it is not such a snapshot.
    """
    reader = StateCodec(cls).reader()
    timers = []
    try:
        for kind, data in _records(chunks):
            if kind == _TIMERS:
                timers += [(call, due_ms, 0) for due_ms, call in cbor.loads(data)]
            elif kind == _FIELDS:
                reader.feed(data)
            elif kind != _VERSION:
                raise ValueError("it was written by another kind of state machine")
        return reader.finish(), timers
    except ConversionError as error:
        advice = "the class must have the fields of the release that made the backup; change them after the restore"
        raise ConversionError("state", cls.__name__, f"{error.problem}; {advice}") from None


def _records(chunks: Iterator[bytes]) -> Iterator[tuple[bytes, bytes]]:
    for chunk in chunks:
        end = 0
        while end < len(chunk):
            kind, size = _HEAD.unpack_from(chunk, end)
            end += _HEAD.size + size
            yield kind, chunk[end - size : end]
