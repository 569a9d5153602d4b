"""The result of a state machine's call that has a type of its own, as in ``class Add(Command[int])``."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from typing import Any

from ..errors import ConversionError
from .typed import Choice, Codec, Container, Custom, FixedTuple, Flags, Form, Optional, Record, TypedCodec, Union


class ResultCodec:
    """Converts a result as the application's ``response`` if it can, and otherwise as the command's own type.

    The log does not record a command's own type, and 0.6.0 ignores it. So members, clients and sessions that know
    that type work together with others that do not. They must all use the same encoding for every result that all of
    them can convert.

    The same holds for a query that gets its type from a generic base, which 0.7.0 ignores. Its ``response`` is the type
    of that base, with ``Any`` for the type variables.
    """

    def __init__(self, call: str, own: TypedCodec, response: Codec) -> None:
        self._call = call
        self._own = own
        self._response = response
        self.shape = own.shape
        self.has_constructors = own.has_constructors
        self.find_incompatibility = own.find_incompatibility
        self.from_json = own.from_json

    def encode(self, value: Any) -> bytes:
        """See :meth:`Codec.encode`. It does not warn, because a filter of warnings must not change a session."""
        with suppress(ConversionError):
            return self._response.encode(value)
        return self._own.encode(value)

    def decode(self, data: bytes) -> Any:
        """See :meth:`Codec.decode`. It warns about a result that fits only ``response``."""
        try:
            value = self._response.decode(data)
        except ConversionError:
            return self._own.decode(data)

        problem = _why_unfit(self._own, value)
        if not problem:
            return value

        try:
            return self._own.decode(data)  # as a plain value, an encoded dataclass reads like a dict
        except ConversionError:
            if _may_stand_for_object(self._own.form, value):  # the sender's version of the class differs
                raise

        text = f"the result of {self._call} does not fit its declared type, and will be refused in future"
        warnings.warn(f"{text}: {problem}", DeprecationWarning, stacklevel=1)
        return value

    def copy(self, value: Any) -> Any:
        """See :meth:`Codec.copy`."""
        return self.decode(self.encode(value))

    @property
    def candidates(self) -> tuple[Codec, ...]:
        """The codecs that may have encoded a result. If both can read it, the caller gets the type of the first."""
        return self._own, self._response

    def to_json(self, value: Any) -> Any:
        """See :meth:`Codec.to_json`."""
        if _why_unfit(self._response, value):
            return self._own.to_json(value)
        return self._response.to_json(value)


def result_for_client(codec: Codec, data: bytes) -> bytes:
    """Return an encoded result with the fields that have their default, since a client may have other defaults.

    A result of another type, which a member with another release may have encoded, is returned as it is.
    """
    candidates = codec.candidates if isinstance(codec, ResultCodec) else (codec,)
    typed = [each for each in candidates if isinstance(each, TypedCodec)]
    if not any(each.default_fields for each in typed):
        return data

    for candidate in typed:
        with suppress(ConversionError):
            return candidate.with_defaults(data)
    return data


def _why_unfit(codec: Codec, value: Any) -> str:
    """Return why a value does not have the type of a codec; empty if it has."""
    try:
        codec.copy(value)
    except ConversionError as error:
        return error.problem
    return ""


def _may_stand_for_object(form: Form, value: Any) -> bool:
    """Return whether a value has what looks like an encoded instance in a place where the form expects an instance."""
    match form:
        case Record():
            return type(value) is dict
        case Union() if form.classes and type(value) is dict:  # a map from the name of the class to its fields
            return [type(each) for each in value.values()] == [dict]
        case Choice():
            return any(isinstance(each, Enum) and type(each.value) is type(value) for each in form.values())
        case Flags():
            return type(value) is int
        case Custom():
            return value is not None
        case Optional():
            return _may_stand_for_object(form.other, value)
        case FixedTuple() if type(value) is tuple:
            return any(map(_may_stand_for_object, form.items, value))
        case Container() if type(value) is form.kind and isinstance(value, dict):
            in_keys = any(_may_stand_for_object(form.key, each) for each in value)
            return in_keys or any(_may_stand_for_object(form.item, each) for each in value.values())
        case Container() if type(value) is form.kind and isinstance(value, Iterable):
            return any(_may_stand_for_object(form.item, each) for each in value)
    return False
