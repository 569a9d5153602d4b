"""The JSON form of requests and responses.

As in etcd, unknown fields of a request are ignored, and ``null`` is a missing field. In a response, 64-bit integers are
strings, and a field whose value is zero or empty is left out.
"""

from __future__ import annotations

import json
import re
from binascii import a2b_base64
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import IntEnum
from functools import cache, partial
from itertools import count
from typing import Any, Final, TypeVar

import msgspec
from attrs import evolve

from ...._encoding.json import STRICT_NUMBERS
from ....errors import RequestRefused
from .._model import MAX_TXN_DEPTH, Watch
from .requests import WatchCreateRequest, fields_of, invalid

_Request = TypeVar("_Request", bound=msgspec.Struct)
_Parser = Callable[[Any, str], Any]
"""Takes a JSON value, and its place in the body for errors."""

_MAX_VALUES: Final = 16_000
"""Maximum number of values in a body. The largest transaction has about 8000, if every field is spelled out."""
_MAX_WATCH_REQUESTS: Final = 128
_INTEGER: Final = re.compile(r"-?(0|[1-9][0-9]{0,18})", re.ASCII)
_PROGRESS_NOTIFY_SECONDS: Final = 600.0
_MIN_PROGRESS_SECONDS: Final = 0.1
_MAX_PROGRESS_SECONDS: Final = 86_400
_DECODER: Final = json.JSONDecoder(**STRICT_NUMBERS)


class _WatchCreateRequest(WatchCreateRequest):
    progress_seconds: float = 0.0


class _WatchRequest(msgspec.Struct):
    create_request: _WatchCreateRequest | None = None


def decode(kind: type[_Request], body: bytes) -> _Request:
    """Return the request in a body.

    :raises RequestRefused: if the body is invalid.
    """
    return _message(kind, _load(body, 1)[0], "")


def decode_watches(body: bytes) -> dict[int, Watch]:
    """Return the watches of a body by their ids. It has one or more messages, each with a ``create_request``.

    As in etcd, a watch without an id gets the least one that no earlier watch has.

    :raises RequestRefused: if the body is invalid.
    """
    watches: dict[int, Watch] = {}
    for value in _load(body, _MAX_WATCH_REQUESTS):
        request = _message(_WatchRequest, value, "").create_request
        if request is None:
            raise invalid("create_request", "must be an object")
        watch_id = request.watch_id or next(number for number in count() if number not in watches)
        if watch_id in watches:
            raise invalid("create_request.watch_id", "is that of an earlier watch")
        watch = request.translate(_PROGRESS_NOTIFY_SECONDS)
        seconds = request.progress_seconds
        watches[watch_id] = evolve(watch, progress_seconds=seconds, require_leader=True) if seconds else watch
    return watches


def _load(body: bytes, limit: int) -> list[Any]:
    """Return the messages that follow each other in a body. An empty body is one empty message."""
    # Every value but the first follows one of these characters, and base64 has none of them. A million values would
    # block the event loop for half a second.
    if len(body) > _MAX_VALUES and len(body) - len(body.translate(None, b",[{")) > _MAX_VALUES:
        raise RequestRefused("too_many_values", f"a JSON body has at most {_MAX_VALUES} values", {"limit": _MAX_VALUES})
    messages: list[Any] = []
    try:
        rest = body.decode()
        while rest := rest.lstrip(" \t\r\n"):
            if len(messages) == limit:
                raise ValueError(f"it continues after message {limit}, which is the limit")
            value, end = _DECODER.raw_decode(rest)
            messages.append({} if value is None else value)
            rest = rest[end:]
    except (ValueError, RecursionError) as error:
        raise RequestRefused("invalid_json", f"the body is not valid JSON: {error}") from None
    return messages or [{}]


def _message(kind: type[_Request], value: Any, path: str) -> _Request:
    if type(value) is not dict:
        raise invalid(path or "the body", "must be an object")
    if path.count(".") > 2 * MAX_TXN_DEPTH:  # each level has an operation and its request
        rule = f"transactions are nested at most {MAX_TXN_DEPTH} levels deep"
        raise RequestRefused("too_many_operations", rule, {"limit": MAX_TXN_DEPTH})
    parsers = _parsers_of(kind)
    prefix = path and path + "."
    fields = {}
    for spelling, each in value.items():
        if each is not None and spelling in parsers:
            name, parse = parsers[spelling]
            fields[name] = parse(each, prefix + name)
    return kind(**fields)


@cache
def _parsers_of(message: type) -> dict[str, tuple[str, _Parser]]:
    """Return the name and the parser of each field, by that name in snake case and in camel case."""
    parsers = {}
    for name, _, kind, is_repeated in fields_of(message):
        parse = _SCALARS.get(kind) or partial(_member if issubclass(kind, IntEnum) else _message, kind)
        camel_case = re.sub("_(.)", lambda match: match[1].upper(), name)
        parsers[name] = parsers[camel_case] = name, partial(_items, parse) if is_repeated else parse
    return parsers


def _items(parse: _Parser, values: Any, path: str) -> tuple[Any, ...]:
    if type(values) is not list:
        raise invalid(path, "must be a list")
    return tuple(parse(value, f"{path}[{number}]") for number, value in enumerate(values))


def _member(kind: type[IntEnum], value: Any, path: str) -> IntEnum:
    if type(value) is str and value in kind.__members__:
        return kind[value]
    if type(value) is int and -(1 << 31) <= value < 1 << 31:
        with suppress(ValueError):
            return kind(value)
    raise invalid(path, f"must be one of {', '.join(kind.__members__)}")


def _binary(value: Any, path: str) -> bytes:
    if type(value) is str:
        try:
            # Some encoders break their lines, which etcd accepts.
            return a2b_base64(value.replace("\r", "").replace("\n", ""), strict_mode=True)
        except ValueError:
            pass
    raise invalid(path, "must be a string in base64, with padding")


def _integer(value: Any, path: str) -> int:
    if type(value) is str and _INTEGER.fullmatch(value):
        value = int(value)
    if type(value) is not int or not -(1 << 63) <= value < 1 << 63:
        raise invalid(path, "must be an integer of 64 bits, as a number or a string")
    return value


def _seconds(value: Any, path: str) -> float:
    if type(value) not in (int, float) or not _MIN_PROGRESS_SECONDS <= value <= _MAX_PROGRESS_SECONDS:
        raise invalid(path, f"must be a number from {_MIN_PROGRESS_SECONDS} to {_MAX_PROGRESS_SECONDS}")
    return float(value)


def _exactly(kind: type, rule: str, value: Any, path: str) -> Any:
    if type(value) is not kind:
        raise invalid(path, rule)
    return value


_SCALARS: Final[dict[type, _Parser]] = {
    bytes: _binary,
    int: _integer,
    float: _seconds,
    bool: partial(_exactly, bool, "must be true or false"),
    str: partial(_exactly, str, "must be a string"),
}


def encode(response: Mapping[str, object]) -> bytes:
    """Return the body of a response."""
    return msgspec.json.encode(_plain(response))


def encode_line(response: Mapping[str, object]) -> bytes:
    """Return one message of a watch or a keepalive."""
    return b'{"result":%b}\n' % encode(response)


def encode_part(response: Mapping[str, object], name: str, *, is_first: bool, is_last: bool) -> bytes:
    """Return a part of a response that has a long list. The other fields are those of the last part.

    :param name: the field with this part's items of that list. Only the last part may have none.
    """
    if is_first and is_last:
        return encode(response)
    items = msgspec.json.encode(_plain(response[name]))[1:-1]

    if is_first:
        start = b'{"%b":[' % name.encode()
    elif items:
        start = b","
    else:
        start = b""

    if is_last:
        other_fields = encode({**response, name: None})
        end = b"]," + other_fields.removeprefix(b"{")
    else:
        end = b""
    return start + items + end


def _plain(value: Any) -> Any:
    """Convert integers and enums to strings, and drop empty fields. Empty messages stay."""
    if type(value) is dict:
        fields: dict[str, Any] = {}
        for name, item in value.items():
            if not item and type(item) is not dict:
                continue
            if type(item) is int:
                fields[name] = str(item)
            elif type(item) is bytes:
                fields[name] = item
            else:
                fields[name] = _plain(item)
        return fields
    if type(value) is list:
        return [_plain(each) for each in value]
    return value.name if isinstance(value, IntEnum) else value
