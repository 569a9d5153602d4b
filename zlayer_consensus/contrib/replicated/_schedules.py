"""When a command with a schedule runs."""

from __future__ import annotations

import math
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

NEVER_MS: Final = (1 << 62) - 1
_CRON_FIELDS: Final = 5
_SHORTEST_SECONDS: Final = 0.1
_LONGEST_SECONDS: Final = 10**12


def seconds_in(what: str, duration: object) -> float:
    """Return a duration in seconds.

    :raises TypeError: if it is neither a number nor a ``timedelta``.
    """
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, int | float):
        raise TypeError(f"{what} must be a number of seconds or a timedelta, not {duration!r}")
    return duration


def moment_at(time_ms: int) -> datetime:
    """Return a time in milliseconds since 1970 in UTC, or the nearest that a ``datetime`` can have."""
    try:
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=time_ms)
    except OverflowError:
        nearest = datetime.max if time_ms > 0 else datetime.min
        return nearest.replace(tzinfo=UTC)


def _require_cron_extra() -> None:
    """Refuse also if only tzdata is missing: the system's time zones would hide that until the code is deployed."""
    try:
        import_module("cronsim")
        import_module("tzdata")
    except ImportError as error:
        remedy = "install this package with its extra cron, or run: pip install cronsim tzdata"
        raise ImportError(f"a schedule with cron needs two more libraries ({error}); {remedy}") from error


class Schedule:
    """The arguments ``every``, ``cron`` and ``timezone`` of a command. Times are milliseconds since 1970.

    :raises TypeError: if they are not a schedule.
    :raises ImportError: if ``cron`` is given, and the extra ``cron`` is not installed.
    """

    def __init__(self, every: float | timedelta | None, cron: str | None, timezone: str | None) -> None:
        if (every is None) == (cron is None) or (cron is None and timezone is not None):
            raise TypeError("a schedule has either every, or cron and perhaps timezone")
        self._cron = cron
        self._every_ms = 0
        self.is_cron = cron is not None
        if cron is None:
            seconds = seconds_in("every", every)
            if not _SHORTEST_SECONDS <= seconds <= _LONGEST_SECONDS:
                raise TypeError(f"every must be from {_SHORTEST_SECONDS} to 10^12 seconds, not {every!r}")
            self._every_ms = math.ceil(seconds * 1000)
            self.text = f"every {seconds:g} s"
            return

        _require_cron_extra()
        from cronsim import CronSimError

        try:
            self._zone = ZoneInfo(timezone or "UTC")
        except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
            raise TypeError(f"timezone must be a name such as 'Europe/Berlin', not {timezone!r}") from None
        try:
            if len(cron.split()) != _CRON_FIELDS:  # the library takes the first of six for seconds
                raise CronSimError("it needs five fields")
            if self.next_run(0) == NEVER_MS:
                raise CronSimError("it never matches")
        except (CronSimError, AttributeError) as error:
            raise TypeError(f"cron must be an expression such as '0 2 * * *', not {cron!r}: {error}") from None
        self.text = f"{cron} {self._zone.key}"

    def next_run(self, last_ms: int) -> int:
        """Return when the run after the one at ``last_ms`` is due."""
        if self._cron is None:
            return last_ms + self._every_ms

        from cronsim import CronSim

        # In an hour that is repeated, the library can name a time in its first pass, which is over.
        moments = CronSim(self._cron, datetime.fromtimestamp(last_ms / 1000, self._zone))
        return next((at for each in moments if (at := int(each.timestamp() * 1000)) > last_ms), NEVER_MS)

    def last_run(self, last_ms: int, now_ms: int) -> int:
        """Return the time for which a run that starts now is recorded. An early run is only an extra one."""
        due_ms = self.next_run(last_ms)
        if now_ms < due_ms:
            return last_ms
        return due_ms if now_ms < self.next_run(due_ms) else now_ms  # delays do not add up, and missed runs are one
