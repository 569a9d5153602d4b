"""What the result of a state machine's ``next_timer`` means."""

from __future__ import annotations

import math
from decimal import Decimal
from numbers import Real
from typing import Any, cast


def deadline_of(due_ms: Any) -> int | None:
    """Return the result of ``next_timer`` in a form that can be compared. A timer at NaN is never due.

    :raises TypeError: if it is neither a number nor None.
    """
    if due_ms is None or type(due_ms) is int:
        return due_ms
    if not isinstance(due_ms, Real | Decimal):
        raise TypeError(f"next_timer must return milliseconds or None, not a {type(due_ms).__qualname__}")
    is_nan = due_ms.is_nan() if isinstance(due_ms, Decimal) else due_ms != due_ms
    return cast("int", math.inf if is_nan else due_ms)
