"""The encoding of commands and their results.

:func:`encode` turns a command into the bytes to propose, which begin with a number. Numbers 1 to 5 are the compact
formats of version 1 of the store. They are used for every command that they can express, so such commands also work
while a cluster is being upgraded. Number 6, of version 2, is followed by any command as a declared type.

A result is a plain list (see :func:`decode_result`), so it reaches the proposing node without conversion.
"""

from __future__ import annotations

import struct
from functools import cache
from typing import Any, Final

import attrs

from ..errors import ConversionError, DomainError
from ..types import RaftTypes, declare_raft_types
from . import _plain
from ._model import (
    MAX_KEY_BYTES,
    Command,
    Compact,
    CompactResult,
    Compare,
    Comparison,
    Delete,
    DeleteResult,
    Grant,
    KeyValue,
    LeaseResult,
    Put,
    PutResult,
    Range,
    RangeResult,
    Result,
    Revoke,
    Target,
    Txn,
    TxnResult,
    bounds,
    parts_of,
)
from ._validation import validate

VERSION: Final = 2
"""The version of the store as an application. Version 2 has added leases, and everything else of command number 6."""

PUT, DELETE, RANGE, TXN, COMPACT = 1, 2, 3, 4, 5
_DECLARED: Final = 6
LEASE: Final = 6
"""The number of a result about a lease."""
_OPERATION = struct.Struct("<BxH")
"""The operation's number and the length of its key. They are followed by the key, the limit (only for a
:class:`Range`), and the value or the end of the range."""
_NUMBER = struct.Struct("<Q")


@attrs.frozen
class AsClient:
    """A command of a named client.

    The leases that it grants belong to that client, and it is refused if it uses a lease that belongs to another.
    """

    name: str
    command: Command


@attrs.frozen
class PagedRange(Range):
    """A range in the format of version 1, which returns one page instead of failing if it is too large."""


class UnknownCommand(Exception):
    """The command is from a later version. The node must stop: if it skipped the command, its state would diverge."""


@cache
def _declared() -> RaftTypes[Any, Any]:
    return declare_raft_types(request=Command | AsClient)


def frees_space(command: Command) -> bool:
    """Return whether a command can only shrink the state: it deletes, revokes or compacts, and puts nothing.

    Propose such a command with ``frees_space=True``, and it is accepted even when the disks are full. Deleted values
    stay in the history, so after many deletions a :class:`Compact` is needed as well.
    """
    if not isinstance(command, Txn):
        return isinstance(command, Delete | Revoke | Compact)
    return any(isinstance(each, Delete) for each in parts_of(command)) and not takes_space(command)


def takes_space(command: Command | AsClient) -> bool:
    """Return whether a command may grow the state: it grants a lease, or has a put in any branch."""
    inner = command.command if isinstance(command, AsClient) else command
    return any(isinstance(each, Put | Grant) for each in parts_of(inner))


def encode(command: Command | AsClient) -> bytes:
    """Return the command as bytes to propose. Equal commands give equal bytes.

    :raises DomainError: if the command is invalid (see :func:`validate`).
    :raises TypeError: if a key or a value is not bytes.
    :raises ConversionError: if another field has the wrong type.
    """
    validate(command.command if isinstance(command, AsClient) else command)
    if not _fits_version_1(command):
        return bytes([_DECLARED]) + _declared().encode_request(command)
    if isinstance(command, Txn):
        compare = [[each.key, int(each.target), int(each.comparison), each.operand] for each in command.compare]
        branches = [[_encode_operation(each) for each in branch] for branch in (command.success, command.failure)]
        return bytes([TXN]) + _plain.dumps([compare, *branches])
    if isinstance(command, Compact):
        return bytes([COMPACT]) + _NUMBER.pack(command.revision)
    return _encode_operation(command)


def _fits_version_1(part: Command | AsClient | Compare, in_txn: bool = False) -> bool:
    if isinstance(part, Put):
        return not (part.lease or part.prev_kv or part.ignore_value or part.ignore_lease)
    if isinstance(part, Delete | PagedRange):
        start, end = bounds(part.key, part.range_end)
        is_short = max(len(part.key), len(part.range_end)) <= MAX_KEY_BYTES
        return is_short and (end is None or start <= end) and not (isinstance(part, Delete) and part.prev_kv)
    if isinstance(part, Range):
        return part == Range(part.key, limit=part.limit)
    if isinstance(part, Compare):
        is_negative = isinstance(part.operand, int) and part.operand < 0
        return not (part.range_end or part.target is Target.LEASE or is_negative)
    if isinstance(part, Txn) and not in_txn:
        return all(_fits_version_1(each, True) for each in (*part.compare, *part.success, *part.failure))
    return isinstance(part, Compact)


def _encode_operation(operation: Any) -> bytes:
    key: bytes = operation.key
    if isinstance(operation, Put):
        return _OPERATION.pack(PUT, len(key)) + key + operation.value
    if isinstance(operation, Delete):
        return _OPERATION.pack(DELETE, len(key)) + key + operation.range_end
    assert isinstance(operation, Range)
    return _OPERATION.pack(RANGE, len(key)) + key + _NUMBER.pack(operation.limit) + operation.range_end


def decode(data: bytes) -> Command | AsClient:
    """Decode the bytes that :func:`encode` returned. Every replica gets the same result or the same error.

    :raises DomainError: with the reason ``invalid_command`` if the bytes are not a command, or for the reasons of
        :func:`validate`.
    :raises UnknownCommand: if the command is from a later version.
    """
    number = _number_of(data)
    if number == _DECLARED:
        try:
            declared: Command | AsClient = _declared().decode_request(data[1:])
        except ConversionError:
            raise _malformed("command") from None
        validate(declared.command if isinstance(declared, AsClient) else declared)
        return declared
    command = _txn(data) if number == TXN else _compact(data) if number == COMPACT else _operation(data)
    validate(command)
    if not _fits_version_1(command):  # a replica of version 1 refuses it
        raise _malformed("command")
    return command


def _number_of(data: bytes) -> int:
    number = data[0] if data else 0
    if number > _DECLARED:
        raise UnknownCommand(f"this version does not know command number {number} of the key-value store")
    return number


def _malformed(what: str) -> DomainError:
    return DomainError("invalid_command", f"a {what} of the key-value store is malformed")


def command_version(data: bytes) -> int:
    """Return the first version of the store that knows a command.

    :raises UnknownCommand: if the command is from a later version than this.
    """
    return 2 if _number_of(data) == _DECLARED else 1


def _compact(data: bytes) -> Compact:
    if len(data) != 1 + _NUMBER.size:
        raise _malformed("compaction")
    return Compact(*_NUMBER.unpack_from(data, 1))


def _operation(data: Any) -> Put | Delete | Range:
    if type(data) is bytes and len(data) >= _OPERATION.size:
        number, size = _OPERATION.unpack_from(data)
        end = _OPERATION.size + size
        key, rest = data[_OPERATION.size : end], data[end:]
        if len(key) == size:
            if number == PUT:
                return Put(key, rest)
            if number == DELETE:
                return Delete(key, rest)
            if number == RANGE and len(rest) >= _NUMBER.size:
                range_end = rest[_NUMBER.size :]
                return (PagedRange if range_end else Range)(key, range_end, *_NUMBER.unpack_from(rest))
    raise _malformed("operation")


def _txn(data: bytes) -> Txn:
    try:
        plain = _plain.loads(data[1:])
    except ConversionError:
        raise _malformed("transaction") from None
    if type(plain) is not list or len(plain) != 3 or any(type(each) is not list for each in plain):
        raise _malformed("transaction")
    compare, success, failure = plain
    return Txn(tuple(map(_compare, compare)), tuple(map(_operation, success)), tuple(map(_operation, failure)))


def _compare(plain: Any) -> Compare:
    if type(plain) is not list or [type(each) for each in plain[:3]] != [bytes, int, int] or len(plain) != 4:
        raise _malformed("comparison")
    try:
        return Compare(plain[0], Target(plain[1]), Comparison(plain[2]), plain[3])
    except ValueError as error:
        raise DomainError("invalid_command", str(error)) from None


def decode_result(plain: list[Any]) -> Result:
    """Decode the result of a proposal.

    A result is one of these lists, in which a pair is a key and its record. The part in parentheses is left out unless
    the command needs version 2.

    - ``[1, revision, create_revision, version, (previous pair)]`` for a put;
    - ``[2, revision, deleted, (previous pairs)]`` for a deletion or a revocation;
    - ``[3, revision, pairs, next key or None, (count)]`` for a range;
    - ``[4, revision, succeeded, results]`` for a transaction;
    - ``[5, revision, compacted]`` for a compaction;
    - ``[6, revision, lease, granted_ttl, ttl, keys]`` for the other commands about a lease.
    """
    number, revision = plain[0], plain[1]
    if number == PUT:
        return PutResult(revision, plain[2], plain[3], KeyValue.of(*plain[4]) if len(plain) > 4 else None)
    if number == TXN:
        return TxnResult(revision, plain[2], tuple(map(decode_result, plain[3])))  # type: ignore[arg-type]
    if number == DELETE:
        return DeleteResult(revision, plain[2], _key_values(plain[3]) if len(plain) > 3 else ())
    if number == COMPACT:
        return CompactResult(revision, plain[2])
    if number == LEASE:
        return LeaseResult(revision, plain[2], plain[3], plain[4], tuple(plain[5]))
    return RangeResult(revision, _key_values(plain[2]), plain[3] is not None, *plain[4:])


def _key_values(pairs: list[list[bytes]]) -> tuple[KeyValue, ...]:
    return tuple(KeyValue.of(key, record) for key, record in pairs)
