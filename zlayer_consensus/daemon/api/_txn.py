"""Transactions and their results as JSON. Unknown fields are errors."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable
from typing import Any

from ...kv import (
    MAX_TXN_OPERATIONS,
    Compare,
    Comparison,
    Delete,
    DeleteResult,
    KeyValue,
    Operation,
    OperationResult,
    Page,
    Put,
    PutResult,
    Range,
    RangeResult,
    Target,
    Txn,
    TxnResult,
)
from ._http import ApiError, integer_field, invalid_field, json_fields


def parse_txn(body: dict[str, Any]) -> Txn:
    """Parse the body of ``POST /v1/txn``.

    :raises ApiError: 400 with the field, or 413.
    """
    json_fields(body, "", (), ("compare", "success", "failure"))
    return Txn(
        tuple(_each(body, "compare", _compare)),
        tuple(_each(body, "success", _operation)),
        tuple(_each(body, "failure", _operation)),
    )


def _each(body: dict[str, Any], name: str, parse: Callable[[Any, str], Any]) -> list[Any]:
    items = body.get(name, [])
    if not isinstance(items, list):
        raise invalid_field(name, "must be a list")
    if len(items) > MAX_TXN_OPERATIONS:
        message = f"{name} has {len(items)} items, the limit is {MAX_TXN_OPERATIONS}"
        raise ApiError(413, "too_many_operations", message, field=name, limit=MAX_TXN_OPERATIONS)
    return [parse(item, f"{name}[{number}]") for number, item in enumerate(items)]


def _compare(value: Any, where: str) -> Compare:
    if not isinstance(value, dict):
        raise invalid_field(where, "must be an object")
    target = _one_of(value.get("target"), f"{where}.target", Target)
    operand_name = target.name.lower()
    json_fields(value, where, ("key", "target", "result", operand_name))
    operand_at = f"{where}.{operand_name}"
    raw = value[operand_name]
    operand = _binary(raw, operand_at) if target is Target.VALUE else integer_field(raw, operand_at)
    key = _key(value["key"], f"{where}.key")
    return Compare(key, target, _one_of(value["result"], f"{where}.result", Comparison), operand)


def _operation(value: Any, where: str) -> Operation:
    if not isinstance(value, dict):
        raise invalid_field(where, "must be an object")
    kind = value.get("op")
    if kind not in ("put", "get", "delete"):
        raise invalid_field(f"{where}.op", "must be put, get or delete")
    json_fields(value, where, ("op", "key", "value") if kind == "put" else ("op", "key"))
    key = _key(value["key"], f"{where}.key")
    if kind == "put":
        return Put(key, _binary(value["value"], f"{where}.value"))
    return Delete(key) if kind == "delete" else Range(key)


def _one_of(value: Any, where: str, choices: Any) -> Any:
    names = {choice.name.lower(): choice for choice in choices}
    if not isinstance(value, str) or value not in names:
        raise invalid_field(where, "must be " + ", ".join(names))
    return names[value]


def _key(value: Any, where: str) -> bytes:
    key = _binary(value, where)
    if not key:
        raise invalid_field(where, "must have at least one byte")
    return key


def _binary(value: Any, where: str) -> bytes:
    if not isinstance(value, str):
        raise invalid_field(where, "must be text in base64")
    try:
        return base64.b64decode(value, validate=True)
    except (binascii.Error, ValueError):
        raise invalid_field(where, "must be text in base64") from None


# These results can have a megabyte of values. The json module looks at each character, and would block the event loop
# for 30 ms, although base64 needs no escapes.


def encode_page(page: Page) -> bytes:
    """Return a page of a range as JSON."""
    following = b"null" if page.next_key is None else b'"%b"' % base64.b64encode(page.next_key)
    kvs = b",".join(map(_encode_pair, page.kvs))
    return b'{"revision":%d,"kvs":[%b],"more":%b,"next":%b}\n' % (page.revision, kvs, _flag(page.next_key), following)


def encode_txn_result(result: TxnResult) -> bytes:
    """Return a transaction's result as JSON."""
    results = b",".join(map(_encode_operation, result.results))
    return b'{"revision":%d,"succeeded":%b,"results":[%b]}\n' % (result.revision, _flag(result.succeeded), results)


def _encode_operation(result: OperationResult) -> bytes:
    if isinstance(result, PutResult):
        return b'{"op":"put","create_revision":%d,"version":%d}' % (result.create_revision, result.version)
    if isinstance(result, DeleteResult):
        return b'{"op":"delete","deleted":%b}' % _flag(result.deleted)
    assert isinstance(result, RangeResult)
    return b'{"op":"get","kv":%b}' % (_encode_pair(result.kvs[0]) if result.kvs else b"null")


def _encode_pair(kv: KeyValue) -> bytes:
    return b'{"key":"%b","value":"%b","create_revision":%d,"mod_revision":%d,"version":%d}' % (
        base64.b64encode(kv.key),
        base64.b64encode(kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
    )


def _flag(value: object) -> bytes:
    return b"true" if value else b"false"
