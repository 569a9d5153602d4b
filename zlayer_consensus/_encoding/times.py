"""Reduces times to the standard library's own types, with fixed offsets from UTC.

The rules of a named zone are not encoded: they depend on a machine's time zone database, and change with its updates.
"""

from __future__ import annotations

import datetime as dt
from typing import Any, Final

TIMES: Final = (dt.datetime, dt.time, dt.timedelta)
"""The types whose subclasses and zones :func:`standard_time` removes."""


def has_changing_offsets(value: Any) -> bool:
    """Return whether a time has a zone whose offset from UTC depends on the date."""
    zone = getattr(value, "tzinfo", None)
    if zone is None:
        return False
    try:
        # Only a zone with a fixed offset can give it without a date.
        return bool(zone.utcoffset(None) != value.utcoffset())
    except Exception:  # a zone of the application may raise anything for lack of a date
        return True


def standard_time(value: Any) -> Any:
    """Return the same time, with the same offset, as an instance of one of :data:`TIMES` and not of a subclass.

    A value that needs no change is returned itself.

    :raises ValueError: if it would be another time.
    """
    made: Any
    if isinstance(value, dt.timedelta):
        if type(value) is dt.timedelta:
            return value
        made = dt.timedelta.__add__(value, dt.timedelta())  # a subclass may redefine its attributes
        is_same = value == made
    else:
        kind = dt.datetime if isinstance(value, dt.datetime) else dt.time
        is_naive_or_utc = type(value) is kind and (value.tzinfo is None or value.tzinfo is dt.UTC)
        if is_naive_or_utc and not value.fold:
            return value

        made = kind.fromisoformat(kind.isoformat(value))
        if type(value) is kind and repr(made) == repr(value):
            return value
        if made.tzinfo is None and (value.tzinfo is not None or value.fold):
            raise ValueError(f"a {kind.__name__} with a zone or a fold needs an offset from UTC, and this one has none")
        is_same = value.replace(tzinfo=None) == made.replace(tzinfo=None)

    if not is_same:
        raise ValueError(f"a {type(value).__qualname__} does not equal the nearest {type(made).__name__}; round it")
    return made
