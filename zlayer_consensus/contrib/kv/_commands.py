"""The encoding of commands and their results.

:func:`encode` turns a command into the bytes to propose. The first byte names their form. A put without options is the
most frequent command, so it has a compact form. Every other command is encoded as a declared type.

A result is a plain list (see :func:`decode_result`), so it reaches the proposing node without conversion.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from functools import cache
from typing import Any, Final

import attrs
import msgspec

from ..._encoding.raft_types import RaftTypes, declare_raft_types
from ...errors import ConversionError, DomainError
from ._model import (
    MAX_TXN_TOTAL,
    RECORD_HEAD,
    Command,
    Compact,
    CompactResult,
    Delete,
    DeleteResult,
    Grant,
    HistoryResult,
    KeepAlive,
    KeyValue,
    LeaseResult,
    Put,
    PutResult,
    Range,
    RangeResult,
    ResizeHistory,
    Result,
    Revoke,
    TimeToLive,
    Txn,
    TxnResult,
    parts_of,
)
from ._plain import dumps, loads
from ._validation import validate

APPLICATION_NAME: Final = "kv"

# The first item of a result names its kind.
PUT = 1
DELETE = 2
RANGE = 3
TXN = 4
COMPACT = 5
LEASE = 6
HISTORY = 7

_KIND_OF_RESULT: Final = {
    Put: PUT,
    Range: RANGE,
    Txn: TXN,
    Compact: COMPACT,
    ResizeHistory: HISTORY,
    **dict.fromkeys((Delete, Revoke), DELETE),
    **dict.fromkeys((Grant, KeepAlive, TimeToLive), LEASE),
}
_Pair = tuple[bytes, bytes]
_ITEMS_OF_RESULT: Final[dict[int, tuple[Any, ...]]] = {
    PUT: (int, int, int, _Pair),
    DELETE: (int, int, list[_Pair]),
    RANGE: (int, list[_Pair], bool, int),
    TXN: (int, bool, list),
    COMPACT: (int, int),
    LEASE: (int, int, int, int, list[bytes]),
    HISTORY: (int, int, int, int),
}
"""The types of the items after the first; see :func:`decode_result`."""
_GET: Final = b"\0"
_COMPACT_PUT: Final = 1
_DECLARED: Final = 2
_MAX_VALUES: Final = 32 * MAX_TXN_TOTAL
"""More values than a valid command has. Converting all that a request may have would block the event loop."""
_PUT_HEAD: Final = struct.Struct("<BxH")
"""The form and the length of the key. They are followed by the key and the value."""


@attrs.frozen
class AsClient:
    """A command of a named client.

    The leases that it grants belong to that client, and it is refused if it uses a lease that belongs to another.
    """

    name: str
    command: Command


@cache
def _declared() -> RaftTypes[Any, Any]:
    return declare_raft_types(request=Command | AsClient, max_values=_MAX_VALUES)


def frees_space(command: Command) -> bool:
    """Return whether a command can only shrink the state: it deletes, revokes or compacts, and puts nothing.

    Propose such a command with ``frees_space=True``, and it is accepted even when the disks are full. Deleted values
    stay in the history, so after many deletions a :class:`Compact` is needed as well.
    """
    if not isinstance(command, Txn):
        return isinstance(command, Delete | Revoke | Compact)
    return any(isinstance(each, Delete) for each in parts_of(command)) and not growing_parts(command)


def growing_parts(command: Command | AsClient) -> list[Put | Grant]:
    """Return the parts of a command that may grow the state: the grant of a lease, or the puts of all branches."""
    inner = command.command if isinstance(command, AsClient) else command
    return [each for each in parts_of(inner) if isinstance(each, Put | Grant)]


def encode(command: Command | AsClient) -> bytes:
    """Return the command as bytes to propose. Equal commands give equal bytes.

    :raises DomainError: if the command is invalid (see :func:`validate`).
    :raises TypeError: if a key or a value is not bytes.
    :raises ConversionError: if another field has the wrong type.
    """
    validate(command.command if isinstance(command, AsClient) else command)
    if isinstance(command, Put) and not (
        command.lease or command.prev_kv or command.ignore_value or command.ignore_lease
    ):
        return _PUT_HEAD.pack(_COMPACT_PUT, len(command.key)) + command.key + command.value
    return bytes([_DECLARED]) + _declared().encode_request(command)


def decode(data: bytes) -> Command | AsClient:
    """Decode the bytes that :func:`encode` returned. Every replica gets the same result or the same error.

    :raises DomainError: with the reason ``invalid_command`` if the bytes are not a command, or for the reasons of
        :func:`validate`.
    """
    command = _parse(data)
    if command is None:
        raise DomainError("invalid_command", "the bytes are not a command of the key-value store")
    validate(command.command if isinstance(command, AsClient) else command)
    return command


def _parse(data: bytes) -> Command | AsClient | None:
    form = data[0] if data else None
    if form == _COMPACT_PUT and len(data) >= _PUT_HEAD.size:
        end = _PUT_HEAD.size + _PUT_HEAD.unpack_from(data)[1]
        return Put(data[_PUT_HEAD.size : end], data[end:]) if end <= len(data) else None
    if form == _DECLARED:
        with suppress(ConversionError):
            command: Command | AsClient = _declared().decode_request(data[1:])
            return command
    return None


def encode_query(request: Range) -> bytes:
    """Encode a valid range for a call. The read of one key without options is the most frequent, so it is compact."""
    return _GET + request.key if request == Range(request.key) else encode(request)


def decode_query(data: bytes) -> bytes | Range:
    """Decode the output of :func:`encode_query`. Of the compact form, return only the key, which may be invalid.

    :raises DomainError: as :func:`decode` does.
    """
    request = data[1:] if data.startswith(_GET) else decode(data)
    if not isinstance(request, bytes | Range):
        raise DomainError("invalid_command", "the only query of the key-value store is a range")
    return request


def decode_result(plain: list[Any]) -> Result:
    """Decode the result of a proposal.

    A result is one of these lists, in which a pair is a key and its record. The part in parentheses is left out unless
    the command asks for it; the count, if it is the number of pairs.

    - ``[1, revision, create_revision, version, (previous pair)]`` for a put;
    - ``[2, revision, deleted, (previous pairs)]`` for a deletion or a revocation;
    - ``[3, revision, pairs, more, (count)]`` for a range;
    - ``[4, revision, succeeded, results]`` for a transaction;
    - ``[5, revision, compacted]`` for a compaction;
    - ``[6, revision, lease, granted_ttl, ttl, keys]`` for the other commands about a lease;
    - ``[7, revision, changes, size, compacted]`` for the size of the history.
    """
    number = plain[0]
    revision = plain[1]
    if number == PUT:
        return PutResult(revision, plain[2], plain[3], KeyValue.of(*plain[4]) if len(plain) > 4 else None)
    if number == TXN:
        return TxnResult(revision, plain[2], tuple(map(decode_result, plain[3])))  # type: ignore[arg-type]
    if number == DELETE:
        return DeleteResult(revision, plain[2], _key_values(plain[3]) if len(plain) > 3 else ())
    if number == COMPACT:
        return CompactResult(revision, plain[2])
    if number == HISTORY:
        return HistoryResult(*plain[1:])
    if number == LEASE:
        return LeaseResult(revision, plain[2], plain[3], plain[4], tuple(plain[5]))
    return RangeResult(revision, _key_values(plain[2]), *plain[3:])


def dump_result(result: Result) -> bytes:
    """Encode a result for a client: the list that :func:`decode_result` describes, as CBOR."""
    return dumps(_plain_result(result))


def load_result(data: bytes, command: Command) -> Result:
    """Decode the output of :func:`dump_result`, as a client has received it.

    :raises Exception: one of the client's ``MALFORMED``, if it cannot be the result of this command.
    """
    plain = loads(data)
    if plain[0] != _KIND_OF_RESULT[type(command)]:
        raise ValueError("this is the result of another kind of command")
    _check_items(plain)
    return decode_result(plain)


def _check_items(plain: Any) -> None:
    for item, kind in zip(plain[1:], _ITEMS_OF_RESULT[plain[0]], strict=False):
        if type(item) is not kind:
            msgspec.convert(item, kind, builtin_types=(bytes,))
    for each in plain[3] if plain[0] == TXN else ():
        _check_items(each)


def _plain_result(result: Result) -> list[Any]:
    if isinstance(result, PutResult):
        previous = _pairs(() if result.prev_kv is None else (result.prev_kv,))
        return [PUT, result.revision, result.create_revision, result.version, *previous]
    if isinstance(result, RangeResult):
        return [RANGE, result.revision, _pairs(result.kvs), result.more, result.count]
    if isinstance(result, TxnResult):
        return [TXN, result.revision, result.succeeded, [_plain_result(each) for each in result.results]]
    if isinstance(result, DeleteResult):
        return [DELETE, result.revision, result.deleted, _pairs(result.prev_kvs)]
    return [{CompactResult: COMPACT, LeaseResult: LEASE, HistoryResult: HISTORY}[type(result)], *attrs.astuple(result)]


def _pairs(kvs: tuple[KeyValue, ...]) -> list[list[bytes]]:
    return [[kv.key, RECORD_HEAD.pack(*kv[2:], b"") + kv.value] for kv in kvs]


def _key_values(pairs: list[list[bytes]]) -> tuple[KeyValue, ...]:
    return tuple(KeyValue.of(key, record) for key, record in pairs)
