"""The result of a state machine's command that has a type of its own, as in ``class Add(Command[int])``."""

from __future__ import annotations

import warnings
from contextlib import suppress
from typing import Any

from ..errors import ConversionError
from .typed import Codec, TypedCodec


class ResultCodec:
    """Converts a result as the application's ``response`` if it can, and otherwise as the command's own type.

    The log does not record a command's own type, and 0.6.0 ignores it. So members, clients and sessions that know
    that type work together with others that do not. They must all use the same encoding for every result that all of
    them can convert.
    """

    def __init__(self, command: str, own: TypedCodec, response: Codec) -> None:
        self._command = command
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

        with suppress(ConversionError):  # as a plain value, an encoded dataclass reads like a dict
            typed = self._own.decode(data)
            if _why_unfit(self._response, typed):
                return typed

        text = f"the result of {self._command} does not fit its Command[...], and will be refused in future"
        warnings.warn(f"{text}: {problem}", DeprecationWarning, stacklevel=1)
        return value

    def copy(self, value: Any) -> Any:
        """See :meth:`Codec.copy`."""
        return self.decode(self.encode(value))

    def to_json(self, value: Any) -> Any:
        """See :meth:`Codec.to_json`."""
        if _why_unfit(self._response, value):
            return self._own.to_json(value)
        return self._response.to_json(value)


def _why_unfit(codec: Codec, value: Any) -> str:
    """Return why a value does not have the type of a codec; empty if it has."""
    try:
        codec.copy(value)
    except ConversionError as error:
        return error.problem
    return ""
