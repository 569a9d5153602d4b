"""Strict numbers for JSON that comes from clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NoReturn, Self

_MAX_DIGITS: Final = 40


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
