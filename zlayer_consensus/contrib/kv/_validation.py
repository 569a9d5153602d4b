"""The limits on a command that do not depend on the state. The proposer and every replica check them."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from ...errors import DomainError
from ._model import (
    MAX_HISTORY_BYTES,
    MAX_HISTORY_CHANGES,
    MAX_KEY_BYTES,
    MAX_TTL,
    MAX_TXN_DEPTH,
    MAX_TXN_OPERATIONS,
    MAX_TXN_TOTAL,
    Command,
    Compact,
    Compare,
    Delete,
    Grant,
    Operation,
    Put,
    Range,
    ResizeHistory,
    Target,
    Txn,
    Watch,
    bounds,
    parts_of,
)

_MAX_INT: Final = (1 << 63) - 1
_MIN_INT: Final = -(1 << 63)
_HISTORY_LIMITS: Final = {"changes": (1 << 10, MAX_HISTORY_CHANGES), "size": (1 << 20, MAX_HISTORY_BYTES)}
_REVISION_FIELDS: Final = (
    "revision",
    "min_mod_revision",
    "max_mod_revision",
    "min_create_revision",
    "max_create_revision",
)

_Changed = tuple[set[bytes], list[Delete]]
"""The keys that operations may put, and the deletions among them."""


def validate(request: Command | Compare | Watch) -> None:
    """Check the limits that every replica applies.

    :raises DomainError: if a limit is exceeded, with the reason ``empty_key``, ``key_too_long``, ``invalid_limit``,
        ``invalid_revision``, ``invalid_range``, ``invalid_compare``, ``too_many_operations``, ``duplicate_key``,
        ``value_provided``, ``lease_provided``, ``invalid_lease`` or ``invalid_ttl``.
    :raises TypeError: if a key or a value is not bytes.
    """
    if isinstance(request, Put):
        _validate_put(request)
    elif isinstance(request, Txn):
        _validate_size(request)
        for part in parts_of(request):
            if not isinstance(part, Txn):
                validate(part)
        _changed_by(request, 1)
    elif isinstance(request, Watch):
        _validate_bounds(request.key, request.range_end)
        _validate_number(request.start_revision, 0, "invalid_revision", "start_revision")
        start, end = bounds(request.key, request.range_end)
        if end is not None and end <= start:
            raise DomainError("invalid_range", "the range of a watch must not be empty")
    elif isinstance(request, Range):
        _validate_bounds(request.key, request.range_end)
        _validate_number(request.limit, 0, "invalid_limit", "the limit")
        for name in _REVISION_FIELDS:
            _validate_number(getattr(request, name), 0, "invalid_revision", name)
    elif isinstance(request, Delete):
        _validate_bounds(request.key, request.range_end)
    elif isinstance(request, Compare):
        _validate_bounds(request.key, request.range_end)
        if request.target is not Target.VALUE:
            _validate_number(
                request.operand, _MIN_INT, "invalid_compare", f"the operand of {request.target.name.lower()}"
            )
        elif not isinstance(request.operand, bytes):
            raise DomainError("invalid_compare", "the operand of value must be bytes")
    elif isinstance(request, Compact):
        _validate_number(request.revision, 1, "invalid_revision", "the revision")
    elif isinstance(request, ResizeHistory):
        _validate_history(request)
    elif isinstance(request, Grant):
        _validate_number(request.lease, 0, "invalid_lease", "the id of a lease")
        if type(request.ttl) is not int or not _MIN_INT <= request.ttl <= MAX_TTL:
            raise DomainError("invalid_ttl", f"the time to live must be a whole number of seconds up to {MAX_TTL}")
    else:
        _validate_number(request.lease, _MIN_INT, "invalid_lease", "the id of a lease")


def _validate_put(put: Put) -> None:
    _validate_key(put.key)
    if not isinstance(put.value, bytes):
        raise TypeError("the value must be bytes or str")
    if put.ignore_value and put.value:
        raise DomainError("value_provided", "a put with ignore_value must not have a value")
    if put.lease != 0:
        if put.ignore_lease:
            raise DomainError("lease_provided", "a put with ignore_lease must not have a lease")
        _validate_number(put.lease, _MIN_INT, "invalid_lease", "the id of a lease")


def _validate_history(request: ResizeHistory) -> None:
    for name, (least, most) in _HISTORY_LIMITS.items():
        number = getattr(request, name)
        if type(number) is not int or (number and not least <= number <= most):
            raise DomainError("invalid_limit", f"{name} must be an integer from {least} to {most}", {"field": name})


def _validate_number(number: object, least: int, reason: str, name: str) -> None:
    if type(number) is not int or not least <= number <= _MAX_INT:
        shown = "-2^63" if least == _MIN_INT else least
        raise DomainError(reason, f"{name} must be an integer from {shown} to 2^63 - 1")


def _validate_bounds(key: bytes, range_end: bytes) -> None:
    if range_end == b"":
        _validate_key(key)
    else:
        for each in (key, range_end):
            _validate_key(each, is_bound=True)


def _validate_key(key: bytes, is_bound: bool = False) -> None:
    if not isinstance(key, bytes):
        raise TypeError("the key must be bytes or str")
    # A bound may have one byte more, because a range continues at the last key with a NUL after it.
    if len(key) > MAX_KEY_BYTES + is_bound:
        details = {"size": len(key), "limit": MAX_KEY_BYTES}
        raise DomainError("key_too_long", f"the key has {len(key)} bytes, the limit is {MAX_KEY_BYTES}", details)
    if not key and not is_bound:
        raise DomainError("empty_key", "the key must not be empty")


def _validate_size(txn: Txn) -> None:
    for number, part in enumerate(parts_of(txn)):
        if isinstance(part, Txn):
            for name in ("compare", "success", "failure"):
                count = len(getattr(part, name))
                if count > MAX_TXN_OPERATIONS:
                    message = f"{name} has {count} items, the limit is {MAX_TXN_OPERATIONS}"
                    details = {"field": name, "count": count, "limit": MAX_TXN_OPERATIONS}
                    raise DomainError("too_many_operations", message, details)
        if number > MAX_TXN_TOTAL:
            message = f"a transaction has at most {MAX_TXN_TOTAL} comparisons and operations, nested ones included"
            raise DomainError("too_many_operations", message, {"limit": MAX_TXN_TOTAL})


def _changed_by(operation: Operation, depth: int) -> _Changed:
    """Return what an operation may change, and refuse it if it may change a key twice.

    The history has one event per key and revision, as in etcd.
    """
    if isinstance(operation, Put):
        return {operation.key}, []
    if not isinstance(operation, Txn):
        return set(), [operation] if isinstance(operation, Delete) else []
    if depth > MAX_TXN_DEPTH:
        message = f"transactions are nested at most {MAX_TXN_DEPTH} levels deep"
        raise DomainError("too_many_operations", message, {"limit": MAX_TXN_DEPTH})
    # Only one of the branches runs, so they may overlap.
    success, failure = (_together(branch, depth) for branch in (operation.success, operation.failure))
    return success[0] | failure[0], success[1] + failure[1]


def _together(branch: tuple[Operation, ...], depth: int) -> _Changed:
    changes = [_changed_by(operation, depth + 1) for operation in branch]
    puts = sorted((key, number) for number, (keys, _) in enumerate(changes) for key in keys)
    keys = {key for key, _ in puts}
    if len(keys) < len(puts):
        raise DomainError("duplicate_key", "a transaction puts the same key twice")
    numbers = [number for _, number in puts]
    for number, (_, deletes) in enumerate(changes):
        for delete in deletes:
            start, end = bounds(delete.key, delete.range_end)
            covered = numbers[bisect_left(puts, (start,)) : None if end is None else bisect_left(puts, (end,))]
            if covered.count(number) < len(covered):
                raise DomainError("duplicate_key", "a transaction puts and deletes the same key")
    return keys, [delete for _, deletes in changes for delete in deletes]
