"""The types of the standard library that values may have beside their own classes."""

from __future__ import annotations

import datetime as dt
from collections import Counter, deque
from decimal import Decimal
from typing import Final
from uuid import UUID

_TIMES: Final = (dt.datetime, dt.date, dt.time, dt.timedelta)
SCALARS: Final[tuple[type, ...]] = (type(None), bool, int, float, str, bytes, *_TIMES, Decimal, UUID)
"""Their values cannot change, and have no parts."""
CONTAINERS: Final[frozenset[type]] = frozenset((list, tuple, set, frozenset, deque, dict, Counter))
