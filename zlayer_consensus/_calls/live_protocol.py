"""The data of a call of the kind ``WATCH``, and that of its result."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from .._encoding import cbor
from .._encoding.validation import validate

MAX_CHANGES: Final = 500
"""The most waits that one call adds, and the most that it cancels."""
RANDOM_NUMBERS: Final = 1 << 62
"""The numbers of waits from this one on are chosen at random. So if the call that has created a set of waits is
repeated, the member can find that set by the number."""

_Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Short = Annotated[bytes, Meta(max_length=16)]


class Wait(NamedTuple):
    """Asks for a result of a query whose digest is not ``known``."""

    number: _Number
    query: bytes
    known: _Short


class WaitReply(NamedTuple):
    """Ends a wait. ``status`` and ``data`` are those of any call."""

    number: _Number
    status: _Number
    data: bytes
    digest: _Short


class Changes(NamedTuple):
    """A call for a set of waits.

    :param set_id: empty to create a set. If the same call also collects replies, the new set ends with its first reply,
        or after a short poll.
    :param collected: how many replies the client has got from the set; None to collect none.
    """

    set_id: _Short
    collected: _Number | None
    added: Annotated[list[Wait], Meta(max_length=MAX_CHANGES)]
    cancelled: Annotated[list[_Number], Meta(max_length=MAX_CHANGES)]


def encode_changes(changes: Changes) -> bytes:
    """Return the data of a call."""
    added = list(map(list, changes.added))
    return cbor.dumps([changes.set_id, changes.collected, added, changes.cancelled], canonical=False)


def decode_changes(data: bytes) -> Changes:
    """Decode the data of a call, or raise ``ValueError``."""
    changes: Changes = validate(cbor.loads(data, max_items=5 + 5 * MAX_CHANGES, schema=True), Changes, "changes")
    return changes


def encode_results(set_id: bytes, replies: list[WaitReply]) -> bytes:
    """Return the result of a call. The id is empty if the member no longer has the set."""
    return cbor.dumps([set_id, list(map(list, replies))], canonical=False)


def decode_results(data: bytes) -> tuple[bytes, list[WaitReply]]:
    """Decode the result of a call, or raise ``ValueError``."""
    plain = cbor.loads(data, max_items=cbor.MANY_ITEMS, schema=True)
    results: tuple[bytes, list[WaitReply]] = validate(plain, tuple[bytes, list[WaitReply]], "results")
    return results
