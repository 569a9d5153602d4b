"""Meetings in a zone with summer time. The recorded data of 0.10.0 has commands of these that are now refused."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application

BERLIN = ZoneInfo("Europe/Berlin")
WINTER = datetime(2027, 3, 25, 9, tzinfo=BERLIN)
"""Summer time begins three days later."""


@dataclass(frozen=True)
class Book(zc.Command[datetime]):
    """Stores a time, and returns it in the zone."""

    at: datetime


@dataclass
class BookLocal(zc.Command[datetime]):
    at: datetime

    def __post_init__(self) -> None:
        self.at = self.at.astimezone(BERLIN)


@dataclass(frozen=True)
class WeekAfter(zc.Query[datetime]):
    at: datetime


def _apply(meetings: list[datetime], command: Book | BookLocal) -> datetime:
    meetings.append(command.at)
    return command.at.astimezone(BERLIN)


def release(**options: Any) -> zc.Application:
    types = zc.declare_raft_types(Book | BookLocal, client_commands=Book | BookLocal, client_queries=WeekAfter)
    return function_application(
        [],
        _apply,
        types,
        state_type=list[datetime],
        query=lambda _meetings, query: query.at.astimezone(BERLIN) + timedelta(days=7),
        name="meetings",
        **options,
    )


def as_text(meetings: list[datetime]) -> list[str]:
    return [each.isoformat() for each in meetings]


MEETINGS = release()
MIGRATING = release(version=2, previous=MEETINGS, migrate=lambda old, _context: list(old))
