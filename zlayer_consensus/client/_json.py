"""Requests as etcd's JSON, and results from it. In responses, a field that is zero or empty is missing."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any, Final

from ..kv import (
    Changes,
    Command,
    Compact,
    CompactResult,
    Compare,
    Delete,
    DeleteResult,
    Event,
    Grant,
    HistoryResult,
    KeepAlive,
    KeyValue,
    LeaseResult,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Range,
    RangeResult,
    ResizeHistory,
    Result,
    Revoke,
    Target,
    TimeToLive,
    Txn,
    TxnResult,
    Watch,
)

Json = Mapping[str, Any]

PATHS: Final[Mapping[type, str]] = {
    Put: "/v3/kv/put",
    Delete: "/v3/kv/deleterange",
    Range: "/v3/kv/range",
    Txn: "/v3/kv/txn",
    Compact: "/v3/kv/compaction",
    ResizeHistory: "/v3/kv/history",
    Grant: "/v3/lease/grant",
    KeepAlive: "/v3/lease/keepalive",
    Revoke: "/v3/lease/revoke",
    TimeToLive: "/v3/lease/timetolive",
}
_OPERATIONS: Final[Mapping[type, str]] = {Put: "put", Delete: "delete_range", Range: "range", Txn: "txn"}
_TARGETS: Final = {
    Target.VALUE: "VALUE",
    Target.VERSION: "VERSION",
    Target.CREATE_REVISION: "CREATE",
    Target.MOD_REVISION: "MOD",
    Target.LEASE: "LEASE",
}
_RANGE_OPTIONS: Final = (
    "limit",
    "revision",
    "keys_only",
    "count_only",
    "min_mod_revision",
    "max_mod_revision",
    "min_create_revision",
    "max_create_revision",
)


def request_of(command: Command) -> dict[str, Any]:
    """Return the body of a command's request."""
    if isinstance(command, Put):
        options = _options(command, "lease", "prev_kv", "ignore_value", "ignore_lease")
        return {"key": _text(command.key), "value": _text(command.value), **options}
    if isinstance(command, Range):
        body = _keys(command) | _options(command, *_RANGE_OPTIONS)
        if command.sort is not None or command.descending:
            body["sort_target"] = "KEY" if command.sort is None else _TARGETS[command.sort]
            body["sort_order"] = "DESCEND" if command.descending else "ASCEND"
        return body
    if isinstance(command, Delete):
        return _keys(command) | _options(command, "prev_kv")
    if isinstance(command, Txn):
        return {
            "compare": [_comparison(each) for each in command.compare],
            "success": [_operation(each) for each in command.success],
            "failure": [_operation(each) for each in command.failure],
        }
    if isinstance(command, Compact):
        return {"revision": command.revision}
    if isinstance(command, ResizeHistory):
        return _options(command, "changes", "size")
    if isinstance(command, Grant):
        return {"TTL": command.ttl, "ID": command.lease}
    return {"ID": command.lease} | (_options(command, "keys") if isinstance(command, TimeToLive) else {})


def watch_request_of(watch: Watch) -> dict[str, Any]:
    """Return the body of a watch's request."""
    filters = [name for name, wanted in (("NOPUT", watch.puts), ("NODELETE", watch.deletes)) if not wanted]
    options = _options(watch, "start_revision", "prev_kv", "progress_seconds")
    return {"create_request": {**_keys(watch), **options, "filters": filters}}


def _text(data: bytes) -> str:
    return b64encode(data).decode("ascii")


def _options(request: object, *names: str) -> dict[str, Any]:
    return {name: value for name in names if (value := getattr(request, name))}


def _keys(part: Range | Delete | Compare | Watch) -> dict[str, Any]:
    if not part.range_end:
        return {"key": _text(part.key)}
    return {"key": _text(part.key or b"\0"), "range_end": _text(part.range_end)}  # etcd refuses an empty start


def _comparison(compare: Compare) -> dict[str, Any]:
    operand = _text(compare.operand) if isinstance(compare.operand, bytes) else compare.operand
    target = compare.target
    return _keys(compare) | {
        "target": _TARGETS[target],
        "result": compare.comparison.name,
        target.name.lower(): operand,
    }


def _operation(operation: Operation) -> dict[str, Any]:
    return {f"request_{_OPERATIONS[type(operation)]}": request_of(operation)}


def result_of(command: Command, body: Json) -> Result:
    """Return the result in the response to a command."""
    if isinstance(command, KeepAlive):
        body = body["result"]
    revision = int(body["header"]["revision"])
    if isinstance(command, Put | Delete | Range | Txn):
        return _operation_result(command, body, revision)
    if isinstance(command, Compact):
        return CompactResult(revision, command.revision)
    if isinstance(command, ResizeHistory):
        return HistoryResult(revision, *(_number(body, name) for name in ("changes", "size", "compact_revision")))
    if isinstance(command, Revoke):
        return DeleteResult(revision, _number(body, "deleted"))
    ttl = _number(body, "TTL")
    granted = _number(body, "grantedTTL") if isinstance(command, TimeToLive) else ttl
    keys = tuple(b64decode(each) for each in body.get("keys", ()))
    return LeaseResult(revision, _number(body, "ID"), granted, ttl if granted else -1, keys)


def changes_of(message: Json) -> Changes:
    """Return the events or the progress in a message of a watch."""
    events = tuple(Event(_key_value(each["kv"]), _previous(each)) for each in message.get("events", ()))
    return Changes(int(message["header"]["revision"]), events, bool(message.get("fragment")))


def _operation_result(operation: Operation, body: Json, before: int) -> OperationResult:
    """Return the result of an operation. ``before`` is the revision to use if it reports none."""
    revision = _number(body.get("header", {}), "revision") or before
    if isinstance(operation, Put):
        return PutResult(revision, _number(body, "create_revision"), _number(body, "version"), _previous(body))
    if isinstance(operation, Delete):
        return DeleteResult(revision, _number(body, "deleted"), tuple(map(_key_value, body.get("prev_kvs", ()))))
    if isinstance(operation, Range):
        kvs = tuple(map(_key_value, body.get("kvs", ())))
        return RangeResult(revision, kvs, bool(body.get("more")), _number(body, "count"))
    succeeded = bool(body.get("succeeded"))
    branch = zip(operation.success if succeeded else operation.failure, body.get("responses", ()), strict=True)
    results = tuple(
        _operation_result(each, response[f"response_{_OPERATIONS[type(each)]}"], revision) for each, response in branch
    )
    # A nested transaction has no revision in its header.
    return TxnResult(results[-1].revision if results else revision, succeeded, results)


def _number(body: Json, name: str) -> int:
    return int(body.get(name, 0))


def _previous(body: Json) -> KeyValue | None:
    return _key_value(body["prev_kv"]) if "prev_kv" in body else None


def _key_value(body: Json) -> KeyValue:
    numbers = (_number(body, name) for name in ("create_revision", "mod_revision", "version", "lease"))
    return KeyValue(b64decode(body["key"]), b64decode(body.get("value", "")), *numbers)
