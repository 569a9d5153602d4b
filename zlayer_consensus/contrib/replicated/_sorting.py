"""The order of an index. Values become bytes, so that None, NaN or mixed types cannot make a comparison raise."""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from typing import Final, NamedTuple
from uuid import UUID

from ..._encoding import cbor
from ..._encoding.plain import CBOR_DEPTH, unwrap
from ..._encoding.shapes import Shape, type_text

END: Final = b"\xff"
"""Greater than every result of :func:`sortable`."""
_NONE, _NUMBER, _NAN, _TEXT, _BYTES, _UUID, _DATE, _NAIVE, _AWARE, _DURATION = (bytes([n]) for n in range(10))
"""The kinds of values. Python can order the values of one kind, except for None and NaN."""
_MINUS_INFINITY, _NEGATIVE, _ZERO, _POSITIVE, _INFINITY = (_NUMBER + bytes([n]) for n in range(5))
_INVERTED: Final = bytes(reversed(range(256)))
_MICROSECOND: Final = dt.timedelta(microseconds=1)
_FIRST_AWARE: Final = dt.datetime.min.replace(tzinfo=dt.UTC)
_FIRST_NAIVE: Final = _FIRST_AWARE.replace(tzinfo=None)


def sortable(value: object) -> bytes:
    """Return bytes that sort as a value does. The first is its kind, and no result is the start of another.

    :raises TypeError: if values of its type have no order.
    """
    if type(value) is int and 0 < value < 1 << 64:  # most keys; a Decimal would take several times as long
        digits = b"%d" % value
        return _POSITIVE + _magnitude(len(digits) - 1, digits)
    if type(value) is not str and isinstance(value, Enum):  # that check is slow
        return sortable(value.value)
    match value:
        case str():
            return _TEXT + _terminated(value.encode(errors="surrogatepass"))
        case None:
            return _NONE
        case int() | float():
            return _number(Decimal.from_float(value))  # exact, and whatever the context of Decimal traps
        case Decimal():
            return _number(value)
        case dt.datetime():
            kind, first = (_NAIVE, _FIRST_NAIVE) if value.utcoffset() is None else (_AWARE, _FIRST_AWARE)
            return kind + _duration(dt.datetime.__sub__(value, first))  # a subclass may compute differently
        case dt.date():
            return _DATE + value.toordinal().to_bytes(3)
        case dt.timedelta():
            return _DURATION + _duration(value)
        case UUID():
            return _UUID + value.bytes
        case bytes():
            return _BYTES + _terminated(value)
    raise TypeError(f"an index cannot sort a value of type {type(value).__qualname__}")


def sortable_key(key: object) -> list[bytes]:
    """Return the parts of a key as sortable bytes. Only a tuple has several."""
    return list(map(sortable, key)) if isinstance(key, tuple) else [sortable(key)]


def _terminated(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\1") + b"\0\0"


def _duration(value: dt.timedelta) -> bytes:
    return (dt.timedelta.__floordiv__(value, _MICROSECOND) + (1 << 71)).to_bytes(9)


def _number(number: Decimal) -> bytes:
    if number.is_nan():
        return _NAN
    if number.is_infinite():
        return _MINUS_INFINITY if number.is_signed() else _INFINITY
    if not number:
        return _ZERO
    magnitude = _magnitude(number.adjusted(), "".join(map(str, number.as_tuple().digits)).encode())
    return _NEGATIVE + magnitude.translate(_INVERTED) if number.is_signed() else _POSITIVE + magnitude


def _magnitude(exponent: int, digits: bytes) -> bytes:
    return (exponent + (1 << 63)).to_bytes(8) + digits.rstrip(b"0") + b"\0"


_STARTS: Final = {
    "None": (_NONE,),
    "bool": (sortable(False), sortable(True)),
    "int": (_NUMBER,),
    "float": (_NUMBER, _NAN),
    "Decimal": (_NUMBER, _NAN),
    "str": (_TEXT,),
    "bytes": (_BYTES,),
    "UUID": (_UUID,),
    "date": (_DATE,),
    "datetime": (_NAIVE, _AWARE),
    "timedelta": (_DURATION,),
}
"""For each type, how the sortable bytes of its values start."""


class Column(NamedTuple):
    """An attribute, or a part of the key, by which an index sorts.

    :param starts: the sortable bytes of each possible value start with one of these.
    :param default: the sortable bytes for an item that leaves the attribute out; empty if none can.
    """

    name: str
    type_name: str
    starts: tuple[bytes, ...]
    default: bytes

    def can_equal(self, value: object, data: bytes) -> bool:
        """Return whether an item can have a value, whose sortable bytes are ``data``."""
        if not data.startswith(self.starts):
            return False
        if _NAN in self.starts or _NUMBER not in self.starts:  # its numbers are not those of int
            return True
        if isinstance(value, Decimal):
            return value.is_finite() and value == value.to_integral_value()
        return not isinstance(value, float) or value.is_integer()


def columns_of(shape: Shape, attributes: tuple[str, ...], declared: Mapping[str, Column]) -> list[Column]:
    """Return the columns of an index on a field: its attributes, and then the parts of the key.

    :param declared: the attributes as the class has them, if the shape is a recorded one. That may lack a new one.
    :raises TypeError: if the field cannot be sorted by these attributes.
    """
    if shape[0][0] != "dict":
        raise TypeError("its field is no dict")
    _, key, item = shape[0]
    known = shape[item][1] if shape[item][0] == "class" else None
    columns = []
    for name in attributes:
        if known is not None and name in known:
            columns.append(_column(name, shape, *known[name]))
        elif known is not None and name in declared and declared[name].default:
            columns.append(declared[name])
        else:
            raise TypeError(f"the items have no attribute {name!r}")
    if shape[key][0] == "fixed tuple":
        return columns + [_column(f"key[{n}]", shape, part) for n, part in enumerate(shape[key][1:])]
    columns.append(_column("the key", shape, key))
    if _NONE in columns[-1].starts:
        raise TypeError("the key can be None, but after=None means the first page")
    return columns


def _column(name: str, shape: Shape, at: int, default: bytes | None = None) -> Column:
    try:
        return Column(name, type_text(shape, at), _starts(shape, at), b"" if default is None else _encoded(default))
    except TypeError:
        raise TypeError(f"{name} is {type_text(shape, at)}, whose values cannot be sorted") from None


def _starts(shape: Shape, at: int) -> tuple[bytes, ...]:
    kind, *rest = shape[at]
    if kind in ("enum", "literal"):
        return tuple(map(_encoded, rest[0].values()))
    if kind == "optional":
        return _NONE, *_starts(shape, rest[0])
    if kind == "union" and not rest[1] and _STARTS.keys() >= set(rest[0]):
        return tuple(start for name in rest[0] for start in _STARTS[name])
    raise TypeError


def _encoded(data: bytes) -> bytes:
    return sortable(unwrap(cbor.loads(data, max_depth=CBOR_DEPTH, schema=True)))
