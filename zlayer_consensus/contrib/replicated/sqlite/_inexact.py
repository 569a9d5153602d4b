"""Refuses the parameters and the functions with which SQL would silently give a wrong result.

Migrations are exempt, because they cannot be changed once they have run. So are the entries that a member applies,
because the log of an earlier version can contain such statements.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Iterable, Mapping
from decimal import Decimal
from functools import lru_cache
from typing import Final

from ._database import InvalidValue, Parameters, named_parameters, words_of

_INEXACT: Final = frozenset(
    [
        *("exp", "ln", "log", "log10", "log2", "pow", "power"),
        *("acos", "asin", "atan", "atan2", "cos", "sin", "tan"),
        *("acosh", "asinh", "atanh", "cosh", "sinh", "tanh"),
        "bm25",
    ]
)
"""The functions whose last bit depends on the processor and the C library. IEEE 754 defines that of ``sqrt``."""
_BEFORE_A_NAME: Final = frozenset([".", "as", "exists", "into", "references", "table", "view"])
"""After these words, a name with parentheses is a table or a view with its columns."""
_AFTER_AS: Final = (["("], ["materialized", "("], ["not", "materialized"])
"""What follows ``AS`` in a common table expression, and never in the alias of a column."""


def checked_parameters(sql: str, parameters: Parameters) -> Parameters:
    """Return the parameters of a statement of a command or a query.

    :raises InvalidValue: if one is NaN or a ``Decimal``.
    """
    if isinstance(parameters, Mapping):
        for name, value in named_parameters(sql, parameters):
            _check_parameter(name, value)
    elif isinstance(parameters, Iterable):
        parameters = list(parameters)  # an iterator can be read only once
        for position, value in enumerate(parameters, 1):
            _check_parameter(position, value)
    return parameters


def _check_parameter(position: int | str, value: object) -> None:
    if isinstance(value, float) and math.isnan(value):
        raise InvalidValue(f"parameter {position} is NaN, which SQLite would turn into NULL; pass None for that")
    if isinstance(value, Decimal):
        raise InvalidValue(
            f"parameter {position} is a Decimal, which SQL would compare as text, or round to a float; store an "
            "integer of cents, or pass str() of it if SQL does not compare, sort or add it"
        )


def check_functions(sql: str) -> None:
    """Check the text of a statement of a command that can write, and that every member therefore runs.

    :raises sqlite3.NotSupportedError: if it calls a function whose result differs between processors.
    """
    function = _inexact_function_in(sql)
    if function:
        raise sqlite3.NotSupportedError(
            f"{function}() is not allowed in a statement that can write, because its last bit differs between "
            "processors; compute the value in Python, and pass it as a parameter"
        )


@lru_cache(maxsize=256)
def _inexact_function_in(sql: str) -> str:
    """Return the first such function that a statement calls, or an empty string.

    SQLite's authorizer would not do: it misses cached statements and new triggers, and reports existing views.
    """
    words = list(words_of(sql, _BEFORE_A_NAME | {"index", "on"}))
    for position, word in enumerate(words):
        has_parentheses = word in _INEXACT and words[position + 1 : position + 2] == ["("]
        if has_parentheses and not _is_table(words, position):
            return word
    return ""


def _is_table(words: list[str], position: int) -> bool:
    """Return whether a name with parentheses is a table with its columns, as in ``INSERT INTO log (text)``."""
    if words[position - 1] in _BEFORE_A_NAME:
        return True

    creates_index = words[0] == "create" and "index" in words[1:3]
    if creates_index and words[position - 1] == "on":
        return True

    end = position + 2  # a list of columns has names at every other position
    while words[end + 1 : end + 2] == [","]:
        end += 2
    following = words[end + 1 : end + 5]
    return any(following[: 2 + len(each)] == [")", "as", *each] for each in _AFTER_AS)
