"""Strict parsing of JSON that comes from clients."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final, NoReturn, Self

from .._util.text import NotUtf8, decode_text

_MAX_DIGITS: Final = 40
_MAX_VALUES: Final = 1 << 14
"""The maximum number of values in a call. The JSON is parsed in the event loop."""
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)


def _short(number: str) -> str:
    """Refuse a number whose conversion would take long."""
    if len(number) > _MAX_DIGITS:
        raise ValueError(f"a number has more than {_MAX_DIGITS} digits")
    return number


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


STRICT_NUMBERS: Final[Mapping[str, Any]] = {
    "parse_int": lambda text: int(_short(text)),
    "parse_float": lambda text: float(_short(text)),
    "parse_constant": _refuse_constant,
}
"""Keyword arguments with which a JSON decoder raises :exc:`ValueError` for NaN, infinity and very long numbers."""


class WrittenFloat(float):
    """A number with a fraction or an exponent. It keeps its text, because a float has too few digits for money."""

    text: str

    def __new__(cls, text: str) -> Self:
        """Convert the text of a number."""
        made = super().__new__(cls, _short(text))
        made.text = text
        return made


EXACT_NUMBERS: Final[Mapping[str, Any]] = {**STRICT_NUMBERS, "parse_float": WrittenFloat}
"""The same, for JSON that a codec's ``from_json`` converts."""


def parse_json(data: bytes, numbers: Mapping[str, Any]) -> Any:
    """Return the value of a whole text in JSON. No object may have a name twice, since parsers differ in which counts.

    :param numbers: :data:`STRICT_NUMBERS` or :data:`EXACT_NUMBERS`.
    :raises ValueError: with the reason, as a clause.
    """
    try:
        return json.loads(decode_text(data), object_pairs_hook=_without_repeated_names, **numbers)
    except NotUtf8 as error:
        raise ValueError(f"it {error}") from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def _without_repeated_names(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) != len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"an object has the same name twice: {name[:80]!r}")
    return value


def estimate_values(data: bytes) -> int:
    """Estimate the number of values in JSON, by counting commas and opening brackets."""
    return sum(map(data.count, b",[{"))


def check_count_of_values(data: bytes) -> None:
    """Raise :exc:`ValueError` if a call in JSON has too many values."""
    # The first count is fast, but includes the contents of strings.
    if estimate_values(data) > _MAX_VALUES and estimate_values(_STRING.sub(b"", data)) > _MAX_VALUES:
        raise ValueError(f"it has more than {_MAX_VALUES} values; send it with a client in Python")


def named_call(name: str, arguments: bytes) -> bytes:
    """Return a call as ``{"NAME": ARGUMENTS}``. :func:`parse_json` must have accepted the arguments by themselves."""
    return f"{{{json.dumps(name)}: {decode_text(arguments)}}}".encode()
