"""Converts between declared values and JSON, for callers that do not have the application's classes."""

from __future__ import annotations

import datetime as dt
import json
from contextlib import suppress
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

from ..plain import CONTAINERS, MAPPINGS, Problem, Walk, make_container, shown
from ._forms import ANY, OMITTED, Choice, Container, FixedTuple, Flags, Form, Optional, Record, Union

_AS_TEXT = (dt.datetime, dt.date, dt.time, dt.timedelta, UUID, Decimal, bytes)
"""Types that JSON lacks, in the order in which they are tried. Times are in ISO 8601, and bytes in base64."""


def from_json(form: Form, value: Any) -> Any:
    """Return the value that JSON stands for. What does not fit is returned as it is, for the encoding to refuse.

    :raises Problem: if a field is unknown or missing, or there is no such member.
    """
    match form, value:
        case Optional(), _ if value is not None:
            return from_json(form.other, value)
        case Union(), dict() if len(value) == 1:
            [(tag, content)] = value.items()
            return from_json(form.member(tag), content)
        case Union(), _ if type(value) not in form.scalars:
            for kind in (each for each in _AS_TEXT if each in form.scalars):
                with suppress(msgspec.ValidationError):
                    return msgspec.convert(value, kind)
        case Choice() | Flags(), _:
            return form.read(value)
        case Record(), dict():
            fields = [form.field(name) for name in value]
            return form.build({each.argument: _inside(f".{each.name}", each.form, value[each.name]) for each in fields})
        case FixedTuple(), list() if len(value) == len(form.items):
            return tuple(map(from_json, form.items, value))
        case Container(), dict() if form.kind in MAPPINGS:
            items = {_key(form.key, key): _inside(f"[{shown(key)}]", form.item, item) for key, item in value.items()}
            return make_container(form.kind, items)
        case Container(), list() if form.kind not in MAPPINGS:
            return make_container(form.kind, [_inside(f"[{n}]", form.item, item) for n, item in enumerate(value)])
    return value


def _inside(step: str, form: Form, value: Any) -> Any:
    try:
        return from_json(form, value)
    except Problem as problem:
        raise problem.inside(step) from problem.__cause__


def _key(form: Form, text: str) -> Any:
    """Return a key, which is JSON in a string unless its own JSON is a string."""
    with suppress(Problem):
        form.write(key := from_json(form, text), 0, Walk())
        return key
    try:
        hash(key := from_json(form, json.loads(text)))
    except (ValueError, TypeError, RecursionError):
        raise Problem(f"{shown(text)} is not a valid key") from None
    return key


def to_json(form: Form, value: Any) -> Any:
    """Return a valid value as the types of JSON."""
    if isinstance(form, Optional) and value is not None:
        return to_json(form.other, value)
    if isinstance(form, Union) and type(value) in form.classes:
        tag, member = form.classes[type(value)]
        return {tag: to_json(member, value)}
    if isinstance(form, Record):
        fields = ((name, each.form, getattr(value, name)) for name, each in form.fields.items())
        return {name: to_json(each, item) for name, each, item in fields if item is not OMITTED}
    if isinstance(form, FixedTuple):
        return list(map(to_json, form.items, value))
    if type(value) not in CONTAINERS:
        return msgspec.to_builtins(value, enc_hook=str)
    key, item = (form.key, form.item) if isinstance(form, Container) else (ANY, ANY)
    if type(value) not in MAPPINGS:
        return [to_json(item, each) for each in value]
    pairs = ((to_json(key, name), to_json(item, each)) for name, each in value.items())
    return {name if isinstance(name, str) else json.dumps(name): each for name, each in pairs}
