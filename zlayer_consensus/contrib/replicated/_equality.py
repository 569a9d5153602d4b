"""An encoding that is the same for all values that are equal in Python. It cannot be decoded."""

from __future__ import annotations

import datetime as dt
from collections import Counter
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

from ..._encoding.plain import CONTAINERS, MAPPINGS, Walk, dumps, real, wrap
from ..._encoding.times import standard_time
from ..._encoding.typed import ANY, Container, FixedTuple, Form, Optional, Record, Union
from ..._values import fields_of

_EPOCH: Final = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MICROSECOND: Final = dt.timedelta(microseconds=1)
_INTEGER_DIGITS: Final = 18


def equality_key(form: Form, value: Any) -> bytes:
    """Return the key of a valid value. It leaves out fields that equal their constant default, or are not compared."""
    return dumps(_normal(form, value))


def _normal(form: Form, value: Any) -> Any:
    value = real(value)
    kind = type(value)
    if isinstance(form, Optional) and value is not None:
        return _normal(form.other, value)
    if isinstance(form, Union) and kind in form.classes:
        tag, member = form.classes[kind]
        return {tag: _normal(member, value)}
    if isinstance(form, Record):
        return _normal_fields(form, value)
    if isinstance(form, FixedTuple):
        return ["tuple", *map(_normal, form.items, value)]
    if kind in CONTAINERS and (form is ANY or isinstance(form, Container)):
        return _normal_items(form, value)
    if form is ANY or isinstance(form, Union | Optional):
        return _normal_scalar(value)
    return form.write(value, 0, Walk())  # a member of an enum, or a literal


def _normal_fields(form: Record, value: Any) -> dict[str, Any]:
    ignored = _fields_not_compared(form.kind)
    found = {}
    for name, _, field_form, default in form.fields.values():
        normal = _normal(field_form, getattr(value, name))
        if name in ignored:
            continue
        if default is None or normal != _normal(field_form, field_form.read(default.wire)):
            found[name] = normal
    return found


@lru_cache(1024)
def _fields_not_compared(kind: type) -> frozenset[str]:
    return frozenset(each.name for each in fields_of(kind) if not each.is_compared)


def _normal_items(form: Form, value: Any) -> list[Any]:
    key_form = form.key if isinstance(form, Container) else ANY
    item_form = form.item if isinstance(form, Container) else ANY
    kind = type(value)

    if kind in MAPPINGS:
        pairs = []
        for key, item in value.items():
            if kind is not Counter or item:  # a count of zero equals a missing one
                pairs.append([_normal(key_form, key), _normal(item_form, item)])
        return ["dict", *sorted(pairs, key=dumps)]

    items = [_normal(item_form, each) for each in value]
    if kind in (set, frozenset):
        return ["set", *sorted(items, key=dumps)]
    return [kind.__name__, *items]


def _normal_scalar(value: Any) -> Any:
    if isinstance(value, int | float | Decimal):
        return _normal_number(Decimal(value))
    if isinstance(value, dt.datetime):
        value = standard_time(value)
        if value.tzinfo is None:
            return ["datetime", value.isoformat()]
        return ["moment", (value - _EPOCH) // _MICROSECOND]
    if isinstance(value, dt.time):
        return ["time", _normal_scalar(dt.datetime.combine(_EPOCH, value))]
    return wrap(value, 0, Walk())


def _normal_number(number: Decimal) -> Any:
    """Return an integer as it is, and else its exact digits. No arithmetic is used, which a context would round."""
    if number.is_zero():
        return 0
    sign, digits, exponent = number.as_tuple()
    if not isinstance(exponent, int):
        return ["number", "NaN" if number.is_nan() else str(number)]

    text = "".join(map(str, digits)).rstrip("0")
    exponent += len(digits) - len(text)
    if 0 <= exponent <= _INTEGER_DIGITS - len(text):
        return int(number)
    minus = "-" if sign else ""
    return ["number", f"{minus}{text}e{exponent}"]
