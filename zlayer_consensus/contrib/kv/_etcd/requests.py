"""etcd's requests, and what they mean in the terms of :mod:`zlayer_consensus.contrib.kv`.

JSON and gRPC both decode by these declarations. **The order of the fields is part of the protocol:** they are numbered
from 1, unless ``Annotated`` gives another number. Unused fields at the end of a message are left out.

Each ``translate`` raises :exc:`~zlayer_consensus.errors.RequestRefused` if etcd refuses what the store would accept.
The store checks the limits of the result.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

from msgspec import Struct

from ....errors import RequestRefused
from ... import kv


class Field(NamedTuple):
    """A field of a request or a response.

    :param kind: the type of its value, or of each item if it is repeated.
    """

    name: str
    number: int
    kind: Any
    is_repeated: bool


@cache
def fields_of(message: type) -> tuple[Field, ...]:
    """Return the fields that the class of a request or a response declares."""

    def fields() -> Iterator[Field]:
        for position, (name, hint) in enumerate(get_type_hints(message, include_extras=True).items(), 1):
            kind, number = get_args(hint) if get_origin(hint) is Annotated else (hint, position)
            origin = get_origin(kind)
            yield Field(name, number, get_args(kind)[0] if origin else kind, origin not in (None, UnionType))

    return tuple(fields())


def invalid(field: str, rule: str) -> RequestRefused:
    """Return the error for a field of a request."""
    return RequestRefused("invalid_field", f"{field} {rule}", {"field": field})


class _Lenient(IntEnum):
    """An enum in which an unknown number stands for 0."""

    @classmethod
    def _missing_(cls, _value: object) -> _Lenient:
        return cls(0)


class _SortOrder(_Lenient):
    NONE, ASCEND, DESCEND = range(3)


class _SortTarget(_Lenient):
    KEY, VERSION, CREATE, MOD, VALUE = range(5)


class _Result(IntEnum):
    EQUAL, GREATER, LESS, NOT_EQUAL = range(4)


class _Target(IntEnum):
    VERSION, CREATE, MOD, VALUE, LEASE = range(5)


class _Filter(IntEnum):
    NOPUT, NODELETE = range(2)


_TARGETS: Final = {
    "VERSION": kv.Target.VERSION,
    "CREATE": kv.Target.CREATE_REVISION,
    "MOD": kv.Target.MOD_REVISION,
    "VALUE": kv.Target.VALUE,
    "LEASE": kv.Target.LEASE,
}


def _required(key: bytes) -> bytes:
    """Return a key, which must not be empty even at the start of a range."""
    if not key:
        raise RequestRefused("empty_key", "the key must not be empty")
    return key


def _before_all(revision: int) -> int:
    """Replace a negative revision by that of the empty store, which also precedes every change."""
    return 1 if revision < 0 else revision


class EmptyRequest(Struct):
    """A request of which no field is used."""


# Keys


class RangeRequest(Struct):
    """Read keys. ``serializable`` has no effect in a transaction."""

    key: bytes = b""
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: _SortOrder = _SortOrder.NONE
    sort_target: _SortTarget = _SortTarget.KEY
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0

    def translate(self) -> kv.Range:
        """Return the store's request."""
        return kv.Range(
            _required(self.key),
            self.range_end,
            # In etcd, a negative number means the same as 0 in these fields.
            limit=max(0, self.limit),
            revision=max(0, self.revision),
            min_mod_revision=max(0, self.min_mod_revision),
            min_create_revision=max(0, self.min_create_revision),
            max_mod_revision=_before_all(self.max_mod_revision),
            max_create_revision=_before_all(self.max_create_revision),
            sort=_TARGETS.get(self.sort_target.name),
            descending=self.sort_order is _SortOrder.DESCEND,
            keys_only=self.keys_only,
            count_only=self.count_only,
        )


class PutRequest(Struct):
    """Set a key."""

    key: bytes = b""
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False

    def translate(self) -> kv.Put:
        """Return the store's command."""
        return kv.Put(_required(self.key), self.value, self.lease, self.prev_kv, self.ignore_value, self.ignore_lease)


class DeleteRangeRequest(Struct):
    """Delete keys."""

    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False

    def translate(self) -> kv.Delete:
        """Return the store's command."""
        return kv.Delete(_required(self.key), self.range_end, self.prev_kv)


class _Compare(Struct):
    result: _Result = _Result.EQUAL
    target: _Target = _Target.VERSION
    key: bytes = b""
    version: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    value: bytes = b""
    lease: int = 0
    range_end: Annotated[bytes, 64] = b""

    def translate(self) -> kv.Compare:
        operands: tuple[int | bytes, ...] = (
            self.version,
            self.create_revision,
            self.mod_revision,
            self.value,
            self.lease,
        )
        target = _TARGETS[self.target.name]
        comparison = kv.Comparison[self.result.name]
        return kv.Compare(_required(self.key), target, comparison, operands[self.target], self.range_end)


class _RequestOp(Struct):
    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None

    def translate(self, path: str) -> kv.Operation:
        choices = self.request_range, self.request_put, self.request_delete_range, self.request_txn
        chosen = [each for each in choices if each is not None]
        if len(chosen) != 1:
            raise invalid(path, f"must have exactly one of {', '.join(self.__struct_fields__)}")
        return chosen[0].translate()


class TxnRequest(Struct):
    """Run operations atomically, depending on comparisons."""

    compare: tuple[_Compare, ...] = ()
    success: tuple[_RequestOp, ...] = ()
    failure: tuple[_RequestOp, ...] = ()

    def translate(self) -> kv.Txn:
        """Return the store's command."""
        return kv.Txn(
            tuple(each.translate() for each in self.compare),
            tuple(each.translate(f"success[{number}]") for number, each in enumerate(self.success)),
            tuple(each.translate(f"failure[{number}]") for number, each in enumerate(self.failure)),
        )


class CompactionRequest(Struct):
    """Delete the history before a revision. ``physical`` has no effect."""

    revision: int = 0
    physical: bool = False

    def translate(self) -> kv.Compact:
        """Return the store's command."""
        return kv.Compact(max(1, self.revision))


# Leases


class LeaseGrantRequest(Struct):
    """Create a lease."""

    TTL: int = 0
    ID: int = 0

    def translate(self) -> kv.Grant:
        """Return the store's command."""
        return kv.Grant(self.TTL, self.ID)


class LeaseKeepAliveRequest(Struct):
    """Renew a lease."""

    ID: int = 0

    def translate(self) -> kv.KeepAlive:
        """Return the store's command."""
        return kv.KeepAlive(self.ID)


class LeaseRevokeRequest(Struct):
    """End a lease."""

    ID: int = 0

    def translate(self) -> kv.Revoke:
        """Return the store's command."""
        return kv.Revoke(self.ID)


class LeaseTimeToLiveRequest(Struct):
    """Ask how long a lease will last."""

    ID: int = 0
    keys: bool = False

    def translate(self) -> kv.TimeToLive:
        """Return the store's command."""
        return kv.TimeToLive(self.ID, self.keys)


CommandRequest = (
    PutRequest
    | DeleteRangeRequest
    | TxnRequest
    | CompactionRequest
    | LeaseGrantRequest
    | LeaseKeepAliveRequest
    | LeaseRevokeRequest
    | LeaseTimeToLiveRequest
)


# Others


class WatchCreateRequest(Struct):
    """Open a watch. ``fragment`` has no effect."""

    key: bytes = b""
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = False
    filters: tuple[_Filter, ...] = ()
    prev_kv: bool = False
    watch_id: int = 0
    fragment: bool = False

    def translate(self, notify_seconds: float) -> kv.Watch:
        """Return the store's request.

        :param notify_seconds: the interval of ``progress_notify``.
        """
        return kv.Watch(
            self.key or b"\0",  # the least key
            self.range_end,
            start_revision=_before_all(self.start_revision),
            prev_kv=self.prev_kv,
            puts=_Filter.NOPUT not in self.filters,
            deletes=_Filter.NODELETE not in self.filters,
            progress_seconds=notify_seconds if self.progress_notify else 0.0,
        )


class AuthenticateRequest(Struct):
    """Exchange a password for a token."""

    name: str = ""
    password: str = ""
