"""Parses the bodies of requests. As in etcd, unknown fields are ignored, and ``null`` is a missing field.

Every ``parse_`` function takes a body. It raises :exc:`~zlayer_consensus.errors.RequestRefused` if the body is invalid.
The store checks the limits of the request itself.
"""

from __future__ import annotations

import json
import re
from binascii import a2b_base64
from collections.abc import Callable, Mapping
from itertools import count
from typing import Any, Final, NamedTuple, TypeVar

from .._encoding._json import STRICT_NUMBERS
from ..errors import RequestRefused
from ..kv import (
    MAX_TXN_DEPTH,
    MAX_TXN_TOTAL,
    Compact,
    Compare,
    Comparison,
    Delete,
    Grant,
    KeepAlive,
    Operation,
    Put,
    Range,
    ResizeHistory,
    Revoke,
    Target,
    TimeToLive,
    Txn,
    Watch,
)

_T = TypeVar("_T")

MAX_JSON_VALUES: Final = 16_000
"""Maximum number of values in a body. The largest transaction has about 8000, if every field is spelled out."""
_MAX_WATCH_REQUESTS: Final = 128
_INTEGER: Final = re.compile(r"-?(0|[1-9][0-9]{0,18})", re.ASCII)
_PROGRESS_NOTIFY_SECONDS: Final = 600.0
_MIN_PROGRESS_SECONDS: Final = 0.1
_MAX_PROGRESS_SECONDS: Final = 86_400

# The members of each enum are in the order of their numbers.
_DESCENDING: Final = {"NONE": False, "ASCEND": False, "DESCEND": True}
_SORT_TARGETS: Final = {
    "KEY": None,
    "VERSION": Target.VERSION,
    "CREATE": Target.CREATE_REVISION,
    "MOD": Target.MOD_REVISION,
    "VALUE": Target.VALUE,
}
_COMPARISONS: Final = {
    "EQUAL": Comparison.EQUAL,
    "GREATER": Comparison.GREATER,
    "LESS": Comparison.LESS,
    "NOT_EQUAL": Comparison.NOT_EQUAL,
}
_TARGETS: Final = {
    "VERSION": Target.VERSION,
    "CREATE": Target.CREATE_REVISION,
    "MOD": Target.MOD_REVISION,
    "VALUE": Target.VALUE,
    "LEASE": Target.LEASE,
}
_OPERANDS: Final = {target: target.name.lower() for target in Target}
_FILTERS: Final = {"NOPUT": "NOPUT", "NODELETE": "NODELETE"}

_OPERATIONS: Final = ("request_range", "request_put", "request_delete_range", "request_txn")
_COMPOUND_NAMES: Final = (
    *_OPERATIONS,
    *("range_end", "sort_order", "sort_target", "keys_only", "count_only", "create_revision", "mod_revision"),
    *("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"),
    *("prev_kv", "ignore_value", "ignore_lease"),
    *("create_request", "start_revision", "watch_id", "progress_notify", "progress_seconds"),
)
_FROM_CAMEL_CASE: Final = {re.sub("_(.)", lambda match: match[1].upper(), name): name for name in _COMPOUND_NAMES}
_CAMEL_CASE: Final = frozenset(_FROM_CAMEL_CASE)


class WatchRequest(NamedTuple):
    """A watch, and the id that its messages have."""

    watch: Watch
    watch_id: int


class _Message:
    """A JSON object whose fields are read by their types.

    :param path: its place in the body, for errors; empty for the body itself.
    """

    __slots__ = ("fields", "path")

    def __init__(self, value: Any, path: str = "") -> None:
        if not isinstance(value, dict):
            raise _invalid(path or "the body", "must be an object")
        if not _CAMEL_CASE.isdisjoint(value):
            value = {_FROM_CAMEL_CASE.get(name) or name: each for name, each in value.items()}
        self.fields: dict[str, Any] = value
        self.path = path

    def path_of(self, name: str) -> str:
        return f"{self.path}.{name}" if self.path else name

    def child(self, name: str) -> _Message:
        return _Message(self.fields.get(name), self.path_of(name))

    def binary(self, name: str) -> bytes:
        value = self.fields.get(name)
        if value is None:
            return b""
        if type(value) is str:
            try:
                # Some encoders break their lines, which etcd accepts.
                return a2b_base64(value.replace("\r", "").replace("\n", ""), strict_mode=True)
            except ValueError:
                pass
        raise _invalid(self.path_of(name), "must be a string in base64, with padding")

    def key(self) -> bytes:
        """Return the field ``key``, which must not be empty even at the start of a range."""
        key = self.binary("key")
        if not key:
            raise RequestRefused("empty_key", f"{self.path_of('key')} must not be empty")
        return key

    def integer(self, name: str) -> int:
        value = self.fields.get(name)
        if value is None:
            return 0
        if type(value) is str and _INTEGER.fullmatch(value):
            value = int(value)
        if type(value) is not int or not -(1 << 63) <= value < 1 << 63:
            raise _invalid(self.path_of(name), "must be an integer of 64 bits, as a number or a string")
        return value

    def flag(self, name: str) -> bool:
        value = self.fields.get(name)
        if value is None:
            return False
        if type(value) is not bool:
            raise _invalid(self.path_of(name), "must be true or false")
        return value

    def text(self, name: str) -> str:
        value = self.fields.get(name)
        if value is None:
            return ""
        if type(value) is not str:
            raise _invalid(self.path_of(name), "must be a string")
        return value

    def enum(self, name: str, members: Mapping[str, _T], *, any_number: bool = False) -> _T:
        """Return the member that a field names, by default the first.

        :param any_number: whether an unknown number stands for the first member, too.
        """
        value = self.fields.get(name)
        is_number = type(value) is int and -(1 << 31) <= value < 1 << 31
        if value is None or (any_number and is_number and not 0 <= value < len(members)):
            return next(iter(members.values()))
        return _member(value, self.path_of(name), members)

    def items(self, name: str, parse: Callable[[Any, str], _T]) -> tuple[_T, ...]:
        values = self.fields.get(name)
        if values is None:
            return ()
        path = self.path_of(name)
        if type(values) is not list:
            raise _invalid(path, "must be a list")
        return tuple(parse(value, f"{path}[{number}]") for number, value in enumerate(values))


def _member(value: object, path: str, members: Mapping[str, _T]) -> _T:
    if type(value) is str and value in members:
        return members[value]
    if type(value) is int and 0 <= value < len(members):
        return list(members.values())[value]
    raise _invalid(path, f"must be one of {', '.join(members)}")


def _invalid(path: str, rule: str) -> RequestRefused:
    return RequestRefused("invalid_field", f"{path} {rule}", {"field": path})


_DECODER: Final = json.JSONDecoder(**STRICT_NUMBERS)


def _load(body: bytes) -> _Message:
    return _load_several(body, 1)[0]


def _load_several(body: bytes, limit: int) -> list[_Message]:
    """Return the messages that follow each other in a body. An empty body is one empty message."""
    # Every value but the first follows one of these characters, and base64 has none of them. A million values would
    # block the event loop for half a second.
    if len(body) > MAX_JSON_VALUES and len(body) - len(body.translate(None, b",[{")) > MAX_JSON_VALUES:
        message = f"a JSON body has at most {MAX_JSON_VALUES} values"
        raise RequestRefused("too_many_values", message, {"limit": MAX_JSON_VALUES})
    messages: list[_Message] = []
    try:
        rest = body.decode()
        while rest := rest.lstrip(" \t\r\n"):
            if len(messages) == limit:
                raise ValueError(f"it continues after message {limit}, which is the limit")
            value, end = _DECODER.raw_decode(rest)
            messages.append(_Message({} if value is None else value))
            rest = rest[end:]
    except (ValueError, RecursionError) as error:
        raise RequestRefused("invalid_json", f"the body is not valid JSON: {error}") from None
    return messages or [_Message({})]


def _before_all(revision: int) -> int:
    """Replace a negative revision by that of the empty store, which also precedes every change."""
    return 1 if revision < 0 else revision


# Keys


def _range(message: _Message) -> Range:
    key, range_end = message.key(), message.binary("range_end")
    if len(message.fields) == 1:
        return Range(key)
    message.flag("serializable")  # it has no effect in a transaction
    return Range(
        key,
        range_end,
        # In etcd, a negative number means the same as 0 in these fields.
        limit=max(0, message.integer("limit")),
        revision=max(0, message.integer("revision")),
        min_mod_revision=max(0, message.integer("min_mod_revision")),
        min_create_revision=max(0, message.integer("min_create_revision")),
        max_mod_revision=_before_all(message.integer("max_mod_revision")),
        max_create_revision=_before_all(message.integer("max_create_revision")),
        sort=message.enum("sort_target", _SORT_TARGETS, any_number=True),
        descending=message.enum("sort_order", _DESCENDING, any_number=True),
        keys_only=message.flag("keys_only"),
        count_only=message.flag("count_only"),
    )


def _put(message: _Message) -> Put:
    return Put(
        message.key(),
        message.binary("value"),
        message.integer("lease"),
        message.flag("prev_kv"),
        message.flag("ignore_value"),
        message.flag("ignore_lease"),
    )


def _delete(message: _Message) -> Delete:
    return Delete(message.key(), message.binary("range_end"), message.flag("prev_kv"))


class _TxnParser:
    """Parses one transaction, and gives up as soon as it is larger than the store would accept."""

    def __init__(self) -> None:
        self._parts = 0
        self._depth = 0

    def txn(self, message: _Message) -> Txn:
        self._depth += 1
        if self._depth > MAX_TXN_DEPTH:
            rule = f"transactions are nested at most {MAX_TXN_DEPTH} levels deep"
            raise RequestRefused("too_many_operations", rule, {"limit": MAX_TXN_DEPTH})
        txn = Txn(
            message.items("compare", self._compare),
            message.items("success", self._operation),
            message.items("failure", self._operation),
        )
        self._depth -= 1
        return txn

    def _part(self, value: object, path: str) -> _Message:
        self._parts += 1
        if self._parts > MAX_TXN_TOTAL:
            rule = f"a transaction has at most {MAX_TXN_TOTAL} comparisons and operations, nested ones included"
            raise RequestRefused("too_many_operations", rule, {"limit": MAX_TXN_TOTAL})
        return _Message(value, path)

    def _compare(self, value: object, path: str) -> Compare:
        message = self._part(value, path)
        target = message.enum("target", _TARGETS)
        # As in etcd, the operand of another target is checked, and then ignored.
        operands = {
            each: message.binary(name) if each is Target.VALUE else message.integer(name)
            for each, name in _OPERANDS.items()
        }
        comparison = message.enum("result", _COMPARISONS)
        return Compare(message.key(), target, comparison, operands[target], message.binary("range_end"))

    def _operation(self, value: object, path: str) -> Operation:
        message = self._part(value, path)
        names = [name for name in _OPERATIONS if message.fields.get(name) is not None]
        if len(names) != 1:
            raise _invalid(path, f"must have exactly one of {', '.join(_OPERATIONS)}")
        parsers: tuple[Callable[[_Message], Operation], ...] = (_range, _put, _delete, self.txn)
        return parsers[_OPERATIONS.index(names[0])](message.child(names[0]))


def parse_range(body: bytes) -> tuple[Range, bool]:
    """Parse ``kv/range``; return the range, and whether the read is serializable."""
    message = _load(body)
    return _range(message), message.flag("serializable")


def parse_put(body: bytes) -> Put:
    """Parse ``kv/put``."""
    return _put(_load(body))


def parse_delete(body: bytes) -> Delete:
    """Parse ``kv/deleterange``."""
    return _delete(_load(body))


def parse_txn(body: bytes) -> Txn:
    """Parse ``kv/txn``."""
    return _TxnParser().txn(_load(body))


def parse_compaction(body: bytes) -> Compact:
    """Parse ``kv/compaction``."""
    message = _load(body)
    message.flag("physical")  # it has no effect
    return Compact(max(1, message.integer("revision")))


def parse_history(body: bytes) -> ResizeHistory:
    """Parse ``kv/history``, which etcd does not have."""
    message = _load(body)
    return ResizeHistory(message.integer("changes"), message.integer("size"))


# Leases


def parse_grant(body: bytes) -> Grant:
    """Parse ``lease/grant``."""
    message = _load(body)
    return Grant(message.integer("TTL"), message.integer("ID"))


def parse_keep_alive(body: bytes) -> KeepAlive:
    """Parse ``lease/keepalive``, which must have one message."""
    return KeepAlive(_load(body).integer("ID"))


def parse_revoke(body: bytes) -> Revoke:
    """Parse ``lease/revoke``."""
    return Revoke(_load(body).integer("ID"))


def parse_time_to_live(body: bytes) -> TimeToLive:
    """Parse ``lease/timetolive``."""
    message = _load(body)
    return TimeToLive(message.integer("ID"), message.flag("keys"))


# Others


def parse_watch(body: bytes) -> list[WatchRequest]:
    """Parse ``watch``: one or more messages, each with a ``create_request``.

    As in etcd, a watch without an id gets the least one that no earlier watch has.
    """
    watches: dict[int, Watch] = {}
    for each in _load_several(body, _MAX_WATCH_REQUESTS):
        message = each.child("create_request")
        watch_id = message.integer("watch_id") or next(number for number in count() if number not in watches)
        if watch_id in watches:
            raise _invalid(message.path_of("watch_id"), "is that of an earlier watch")
        watches[watch_id] = _watch(message)
    return [WatchRequest(watch, watch_id) for watch_id, watch in watches.items()]


def _watch(message: _Message) -> Watch:
    filters = message.items("filters", lambda value, path: _member(value, path, _FILTERS))
    seconds = message.fields.get("progress_seconds")
    if seconds is not None and not (
        type(seconds) in (int, float) and _MIN_PROGRESS_SECONDS <= seconds <= _MAX_PROGRESS_SECONDS
    ):
        rule = f"must be a number from {_MIN_PROGRESS_SECONDS} to {_MAX_PROGRESS_SECONDS}"
        raise _invalid(message.path_of("progress_seconds"), rule)
    message.flag("fragment")  # it has no effect
    notify_seconds = _PROGRESS_NOTIFY_SECONDS if message.flag("progress_notify") else 0.0
    return Watch(
        message.binary("key") or b"\0",  # the least key
        message.binary("range_end"),
        start_revision=_before_all(message.integer("start_revision")),
        prev_kv=message.flag("prev_kv"),
        puts="NOPUT" not in filters,
        deletes="NODELETE" not in filters,
        progress_seconds=float(seconds or notify_seconds),
        require_leader=seconds is not None,
    )


def parse_authenticate(body: bytes) -> tuple[str, str]:
    """Parse ``auth/authenticate``; return the name and the password."""
    message = _load(body)
    return message.text("name"), message.text("password")


def parse_empty(body: bytes) -> None:
    """Check the body of a request that has no fields."""
    _load(body)
