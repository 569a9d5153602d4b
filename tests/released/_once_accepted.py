"""What ``accepted-by-0.10.0`` holds. This module has written it, as a program that imported version 0.10.0."""

from __future__ import annotations

from pathlib import Path

from tests.kits.applications import meetings, orders
from tests.kits.applications.meetings import WINTER, Book, BookLocal
from tests.kits.recordings.once_accepted import record

DATA = Path(__file__).parent / "accepted-by-0.10.0"

if __name__ == "__main__":
    DATA.mkdir()
    summer = WINTER.replace(month=7)
    record(DATA / "zones", (meetings.MEETINGS, [Book(WINTER), BookLocal(summer)], [Book(summer), BookLocal(WINTER)]))
    record(DATA / "rise-in-log", (orders.FIRST, [[1, 2]], []), (orders.COMPUTING, [], [[4]]))
    record(DATA / "rise-in-snapshot", (orders.FIRST, [[1, 2]], []), (orders.COMPUTING, [[4]], []))
