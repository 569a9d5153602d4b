"""The commands of the key-value store, their results, and the encoding of both.

:func:`encode` turns a command into the bytes to propose, which begin with the command's number. Operations have their
own format, because every member decodes each of them. A result is a plain list (see :func:`decode_result`), so it
reaches the proposing node without conversion.
Ranges work as in etcd: an empty ``range_end`` selects only the key, a single NUL byte selects every key from there on,
and anything else is the exclusive upper bound.
"""

from __future__ import annotations

import enum
import struct
from typing import Any, Final, NamedTuple

import attrs

from ..errors import ConversionError, DomainError
from . import _plain

MAX_KEY_BYTES: Final = 4096
"""Maximum length of a key. Percent-encoded, such a key still fits in a request line of 16 KiB."""
MAX_TXN_OPERATIONS: Final = 128
"""Maximum number of comparisons, and of operations in each branch, of a transaction (as in etcd)."""
MAX_RANGE_KEYS: Final = 1000
"""Maximum number of keys in one page of a range, whatever limit is requested. Larger pages would block the reactor."""
MAX_DELETED_KEYS: Final = 2000
"""Maximum number of keys that one command deletes. More would block the reactor."""
MAX_RESULT_BYTES: Final = 1 << 20
"""Maximum size of the keys, values and revisions in one result. A first pair that is larger is still returned. The
revisions of a key count as 48 bytes, so that a result also has fewer than 65,536 values, and a node can decode it."""
TO_THE_END: Final = b"\0"
"""The ``range_end`` of a range without an upper bound."""

RECORD_HEAD: Final = struct.Struct("<QQQQ16s")
"""The head of a record: create_revision, mod_revision, version, lease, and the key's share of the state digest. The
share is stored so that a large value need not be hashed again when it is changed or deleted."""
_MAX_INT: Final = (1 << 63) - 1


class Target(enum.IntEnum):
    """The field of a key that a comparison reads. The numbers are part of the log format."""

    VALUE = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3


class Comparison(enum.IntEnum):
    """How the field must compare to the operand. The numbers are part of the log format."""

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class KeyValue(NamedTuple):
    """A key with its value, as of one revision. ``lease`` is always 0: there are no leases yet."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @classmethod
    def of(cls, key: bytes, record: bytes) -> KeyValue:
        """Decode a record of the store."""
        create, mod, version, lease, _ = RECORD_HEAD.unpack_from(record)
        return cls(key, record[RECORD_HEAD.size :], create, mod, version, lease)


@attrs.frozen
class Put:
    """Set a key."""

    key: bytes
    value: bytes


@attrs.frozen
class Delete:
    """Delete a key, or a range of at most :data:`MAX_DELETED_KEYS` keys."""

    key: bytes
    range_end: bytes = b""


@attrs.frozen
class Range:
    """Read one key, or a range in key order.

    :param limit: maximum number of keys; 0 means :data:`MAX_RANGE_KEYS`, which is also the upper bound.
    """

    key: bytes
    range_end: bytes = b""
    limit: int = 0


Operation = Put | Delete | Range


@attrs.frozen
class Compare:
    """A condition on one key.

    For a missing key, version, create_revision and mod_revision are 0, and every comparison of the value is false.

    :param operand: bytes for :attr:`Target.VALUE`, compared byte by byte; otherwise an integer.
    """

    key: bytes
    target: Target
    comparison: Comparison
    operand: bytes | int


@attrs.frozen
class Txn:
    """Run ``success`` if every comparison is true, otherwise ``failure``; atomically, in order, at one revision.

    An operation sees the effects of earlier ones in the transaction. No key may be put twice, or both put and deleted.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()


@attrs.frozen
class Compact:
    """Delete the history before a revision, which frees the space of overwritten and deleted values.

    Later reads at an earlier revision are refused.
    """

    revision: int


Command = Put | Delete | Range | Txn | Compact


@attrs.frozen
class PutResult:
    """The result of a :class:`Put`. ``revision`` is also the key's mod_revision."""

    revision: int
    create_revision: int
    version: int


@attrs.frozen
class DeleteResult:
    """The result of a :class:`Delete`: the number of deleted keys. If it is 0, the revision has not changed."""

    revision: int
    deleted: int


@attrs.frozen
class RangeResult:
    """A page of a range.

    :param revision: the revision at which the range was read.
    :param kvs: the keys and values, in key order. A page can be empty even if ``more`` is true.
    :param more: whether more of the range is left to read.
    :param next_key: the key at which to continue, or None if the range is complete.
    """

    revision: int
    kvs: tuple[KeyValue, ...]
    more: bool = False
    next_key: bytes | None = None


OperationResult = PutResult | DeleteResult | RangeResult


@attrs.frozen
class TxnResult:
    """The result of a :class:`Txn`: which branch ran, and the result of each of its operations."""

    revision: int
    succeeded: bool
    results: tuple[OperationResult, ...]


@attrs.frozen
class CompactResult:
    """The result of a :class:`Compact`. ``compacted`` is the oldest revision that can still be read."""

    revision: int
    compacted: int


Result = PutResult | DeleteResult | RangeResult | TxnResult | CompactResult

PUT, DELETE, RANGE, TXN, COMPACT = 1, 2, 3, 4, 5
_OPERATION = struct.Struct("<BxH")
"""The operation's number and the length of its key. They are followed by the key, the limit (only for a
:class:`Range`), and the value or the end of the range."""
_NUMBER = struct.Struct("<Q")


def frees_space(command: Command) -> bool:
    """Return whether a command can only shrink the state: it deletes or compacts, and puts nothing.

    Propose such a command with ``frees_space=True``, and it is accepted even when the disks are full. Deleted values
    stay in the history, so after many deletions a :class:`Compact` is needed as well.
    """
    if isinstance(command, Compact):
        return True
    return any(isinstance(each, Delete) for each in _operations_of(command)) and not has_put(command)


def has_put(command: Command) -> bool:
    """Return whether a command is a put, or a transaction with a put in either branch."""
    return any(isinstance(each, Put) for each in _operations_of(command))


def _operations_of(command: Command) -> tuple[Command, ...]:
    return (*command.success, *command.failure) if isinstance(command, Txn) else (command,)


def prefix_end(prefix: bytes) -> bytes:
    """Return the ``range_end`` of all keys that start with ``prefix``."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else TO_THE_END


def encode(command: Command) -> bytes:
    """Return the command as bytes to propose.

    :raises DomainError: if the command is invalid (see :func:`validate`).
    :raises TypeError: if a key or a value is not bytes.
    """
    validate(command)
    if isinstance(command, Txn):
        compare = [[each.key, int(each.target), int(each.comparison), each.operand] for each in command.compare]
        branches = [[_encode_operation(each) for each in branch] for branch in (command.success, command.failure)]
        return bytes([TXN]) + _plain.dumps([compare, *branches])
    if isinstance(command, Compact):
        return bytes([COMPACT]) + _NUMBER.pack(command.revision)
    return _encode_operation(command)


def _encode_operation(operation: Operation) -> bytes:
    key = operation.key
    if isinstance(operation, Put):
        return _OPERATION.pack(PUT, len(key)) + key + operation.value
    if isinstance(operation, Delete):
        return _OPERATION.pack(DELETE, len(key)) + key + operation.range_end
    return _OPERATION.pack(RANGE, len(key)) + key + _NUMBER.pack(operation.limit) + operation.range_end


def validate(command: Command) -> None:
    """Check the limits that every replica applies.

    :raises DomainError: if a limit is exceeded, with the reason ``empty_key``, ``key_too_long``, ``invalid_range``,
        ``invalid_limit``, ``too_many_operations``, ``duplicate_key``, ``invalid_compare``, ``invalid_revision``.
    """
    if isinstance(command, Put):
        _validate_key(command.key)
        if not isinstance(command.value, bytes):
            raise TypeError("the value must be bytes")
    elif isinstance(command, Txn):
        _validate_txn(command)
    elif isinstance(command, Compact):
        if type(command.revision) is not int or not 0 < command.revision <= _MAX_INT:
            raise DomainError("invalid_revision", "the revision must be a positive integer")
    else:
        _validate_range(command)


def _validate_range(operation: Delete | Range) -> None:
    end = operation.range_end
    _validate_key(operation.key, may_be_empty=bool(end))
    _validate_key(end, may_be_empty=True)
    if end and end != TO_THE_END and end < operation.key:
        raise DomainError("invalid_range", "range_end must not be less than the key")
    if isinstance(operation, Range) and (type(operation.limit) is not int or not 0 <= operation.limit <= _MAX_INT):
        raise DomainError("invalid_limit", "the limit must be an integer, and not negative")


def _validate_key(key: bytes, may_be_empty: bool = False) -> None:
    if not isinstance(key, bytes):
        raise TypeError("the key must be bytes")
    if not key and not may_be_empty:
        raise DomainError("empty_key", "the key must not be empty")
    if len(key) > MAX_KEY_BYTES:
        raise DomainError(
            "key_too_long",
            f"the key has {len(key)} bytes, the limit is {MAX_KEY_BYTES}",
            {"size": len(key), "limit": MAX_KEY_BYTES},
        )


def _validate_txn(txn: Txn) -> None:
    for name in ("compare", "success", "failure"):
        count = len(getattr(txn, name))
        if count > MAX_TXN_OPERATIONS:
            raise DomainError(
                "too_many_operations",
                f"{name} has {count} items, the limit is {MAX_TXN_OPERATIONS}",
                {"field": name, "count": count, "limit": MAX_TXN_OPERATIONS},
            )
    for each in txn.compare:
        _validate_key(each.key)
        operand = each.operand
        if each.target is Target.VALUE:
            fits = isinstance(operand, bytes)
        else:
            fits = type(operand) is int and 0 <= operand <= _MAX_INT
        if not fits:
            raise DomainError("invalid_compare", f"{each.target.name.lower()} cannot be compared with this operand")
    for branch in (txn.success, txn.failure):
        for operation in branch:
            validate(operation)
        _refuse_double_changes(branch)


def _refuse_double_changes(branch: tuple[Operation, ...]) -> None:
    """Refuse a branch that changes a key twice: the history has one event per key and revision (as in etcd)."""
    keys: set[bytes] = set()
    for operation in branch:
        if isinstance(operation, Put):
            if operation.key in keys:
                raise DomainError("duplicate_key", "a transaction puts the same key twice")
            keys.add(operation.key)
    for operation in branch:
        if isinstance(operation, Delete) and any(_covers(operation, key) for key in keys):
            raise DomainError("duplicate_key", "a transaction puts and deletes the same key")


def _covers(delete: Delete, key: bytes) -> bool:
    end = delete.range_end
    if not end:
        return key == delete.key
    return delete.key <= key and (end == TO_THE_END or key < end)


class UnknownCommand(Exception):
    """The command is from a later version. The node must stop: if it skipped the command, its state would diverge."""


def decode(data: bytes) -> Command:
    """Decode the bytes that :func:`encode` returned. Every replica gets the same result or the same error.

    :raises DomainError: with the reason ``invalid_command`` if the bytes are not a command, or for the reasons of
        :func:`validate`.
    :raises UnknownCommand: if the command is from a later version.
    """
    number = _number_of(data)
    command = _txn(data) if number == TXN else _compact(data) if number == COMPACT else _operation(data)
    validate(command)
    return command


def _number_of(data: bytes) -> int:
    number = data[0] if data else 0
    if number > COMPACT:
        raise UnknownCommand(f"this version does not know command number {number} of the key-value store")
    return number


def _malformed(what: str) -> DomainError:
    return DomainError("invalid_command", f"a {what} of the key-value store is malformed")


def command_version(data: bytes) -> int:
    """Return the first version of the store that knows a command.

    :raises UnknownCommand: if the command is from a later version than this.
    """
    _ = _number_of(data)
    return 1


def _compact(data: bytes) -> Compact:
    if len(data) != 1 + _NUMBER.size:
        raise _malformed("compaction")
    return Compact(*_NUMBER.unpack_from(data, 1))


def _operation(data: Any) -> Operation:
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
                return Range(key, rest[_NUMBER.size :], *_NUMBER.unpack_from(rest))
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

    A result is a list: ``[1, revision, create_revision, version]`` for a put, ``[2, revision, deleted]`` for a
    deletion, ``[3, revision, [[key, record], ...], next_key or None]`` for a range,
    ``[4, revision, succeeded, results]`` for a transaction, and ``[5, revision, compacted]`` for a compaction.
    """
    if plain[0] == TXN:
        return TxnResult(plain[1], plain[2], tuple(decode_result(each) for each in plain[3]))  # type: ignore[misc]
    if plain[0] == PUT:
        return PutResult(plain[1], plain[2], plain[3])
    if plain[0] == DELETE:
        return DeleteResult(plain[1], plain[2])
    if plain[0] == COMPACT:
        return CompactResult(plain[1], plain[2])
    kvs = tuple(KeyValue.of(key, record) for key, record in plain[2])
    return RangeResult(plain[1], kvs, plain[3] is not None, plain[3])
