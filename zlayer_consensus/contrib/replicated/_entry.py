"""The payload of a command that the leader has evaluated: its call, its outcome and its changes."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

MAX_ENTRY_BYTES: Final = 8 << 20
"""The limit for the call, the result and the changes of one command together."""
VERDICT: Final = b"_zconsensus_verdict"
"""The ``call`` of a last part that only records how a release has done on probation."""
TAKEOVER: Final = b"_zconsensus_takeover"
"""The ``call`` of a takeover without migrations."""
_HEAD: Final = Struct("<BIII")
"""The kind, the checksum, and the lengths of the call and of the outcome."""
_CALL_HEAD: Final = Struct("<QQII")
"""The session and the sequence of a call that shares an entry, and the lengths of the call and of its outcome."""


class EvaluatedKind(IntEnum):
    """What was evaluated. The numbers are part of the wire and disk formats."""

    CALL = 1
    TIMER = 2
    REPETITION = 3
    """A call that did not run, because its session knows it already, or has expired."""
    PART = 4
    """A part of a migration. Its ``call`` names the migrations, and its ``outcome`` is the number of the part."""
    LAST_PART = 5
    CALLS = 6
    """Several calls with the changes of all. Its ``call`` is from :func:`encode_calls`, and it has no ``outcome``."""


MIGRATION_KINDS: Final = (EvaluatedKind.PART, EvaluatedKind.LAST_PART)
SharedCall: TypeAlias = tuple[int, int, bytes, bytes]
"""The session, the sequence, the call and the outcome of one of the calls that share an entry."""


class Evaluated(NamedTuple):
    """The contents of such an entry.

    :param kind: an :class:`EvaluatedKind`.
    :param builds_on: the :func:`next_checksum` of the entry after which it was evaluated; 0 for the first.
    :param call: a map from the name of the method to the arguments that the caller has passed, in CBOR.
    :param outcome: the result or the refusal, as a session keeps it.
    :param changes: for the state machine.
    """

    kind: int
    builds_on: int
    call: bytes
    outcome: bytes = b""
    changes: bytes = b""

    def encode(self) -> bytes:
        """Return the payload."""
        kind, builds_on, call, outcome, changes = self
        return b"".join((_HEAD.pack(kind, builds_on, len(call), len(outcome)), call, outcome, changes))

    @classmethod
    def decode(cls, payload: bytes) -> Evaluated:
        """Split a payload.

        :raises ValueError: if it is not that of an evaluated command.
        """
        if len(payload) < _HEAD.size:
            raise ValueError("it is too short for an evaluated command")
        kind, builds_on, call_bytes, outcome_bytes = _HEAD.unpack_from(payload)
        call_end = _HEAD.size + call_bytes
        end = call_end + outcome_bytes
        if end > len(payload) or not EvaluatedKind.CALL <= kind <= EvaluatedKind.CALLS:
            raise ValueError("it is not an evaluated command")
        return cls(kind, builds_on, payload[_HEAD.size : call_end], payload[call_end:end], payload[end:])


def encode_calls(calls: Iterable[SharedCall]) -> bytes:
    """Return the ``call`` of an entry of the kind ``CALLS``."""
    pack = _CALL_HEAD.pack
    return b"".join(
        [
            pack(session, sequence, len(call), len(outcome)) + call + outcome
            for session, sequence, call, outcome in calls
        ]
    )


def decode_calls(data: bytes) -> list[SharedCall]:
    """Split a result of :func:`encode_calls`.

    :raises ValueError: if the data is anything else.
    """
    calls: list[SharedCall] = []
    end = 0
    size = len(data)
    head = _CALL_HEAD.size
    while end + head <= size:
        session, sequence, call_bytes, outcome_bytes = _CALL_HEAD.unpack_from(data, end)
        start = end + head
        middle = start + call_bytes
        end = middle + outcome_bytes
        calls.append((session, sequence, data[start:middle], data[middle:end]))
    if end != size or not calls:
        raise ValueError("it is not a list of calls")
    return calls


def migrations_in(call: bytes) -> str:
    """Return the names in the ``call`` of a part, separated by commas; nothing if no migration has run."""
    return "" if call == TAKEOVER else call.decode()


def next_checksum(payload: bytes) -> int:
    """Return the checksum by which the next entry refers to this one. It covers all earlier ones, by ``builds_on``."""
    return crc32(payload)
