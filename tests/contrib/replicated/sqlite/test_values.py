"""Tests for how Python's values are stored in a database, and how rows come back."""

from __future__ import annotations

import datetime as dt
import enum
import sqlite3
from dataclasses import astuple, dataclass
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from tests.contrib.kits.storage.sqlite import start_query

from ._cases import MachineTestCase

MOMENTS = [
    dt.datetime.fromisoformat("2026-01-02 00:30:59.999999+05:45"),
    dt.datetime.fromisoformat("2026-01-02 11:00+02:00"),
    dt.datetime.fromisoformat("2026-01-02 09:00:00.000001Z"),
    dt.datetime.fromisoformat("2026-01-02 03:00:01-06:00"),
    dt.datetime(2026, 10, 25, 2, 45, tzinfo=ZoneInfo("Europe/Berlin")),
    dt.datetime(2026, 10, 25, 2, 15, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
]
"""In their order."""


class Colour(enum.Enum):
    RED = "red"


class Size(enum.Enum):
    LARGE = 3


@dataclass(frozen=True)
class Order:
    id: UUID
    price: Decimal
    day: dt.date
    at: dt.datetime
    colour: Colour
    size: Size
    paid: bool
    note: str | None


class Price(NamedTuple):
    id: int
    amount: Decimal
    currency: str = "EUR"


class ValueTests(MachineTestCase):
    def insert(self, values: list[Any]) -> None:
        self.apply(lambda db: db.executemany("INSERT INTO t VALUES (?, ?)", enumerate(values)))

    def test_values_of_python_come_back_unchanged_in_a_dataclass(self) -> None:
        at = dt.datetime(2026, 1, 2, 3, 4, 5, 6, dt.UTC)
        order = Order(UUID(int=7), Decimal("1.10"), at.date(), at, Colour.RED, Size.LARGE, True, None)
        self.apply("CREATE TABLE u (id, price TEXT, day, at, colour, size, paid, note, extra)")
        values = [str(each) if isinstance(each, Decimal) else each for each in astuple(order)]
        self.apply(lambda db: db.execute("INSERT INTO u VALUES (?, ?, ?, ?, ?, ?, ?, ?, 0)", values))
        [found] = self.apply(lambda db: db.execute("SELECT * FROM u")).into(Order)
        self.assertEqual(repr(found), repr(order))
        found = self.apply(lambda db: db.execute("SELECT price, time(at) AS time FROM u")).into(dict).fetchone()
        self.assertEqual(found, {"price": "1.10", "time": "03:04:05"})

    def test_moments_compare_in_their_order_whatever_their_offsets(self) -> None:
        self.insert(MOMENTS)
        for count, moment in enumerate(MOMENTS, 1):

            def until(db: Any, at: dt.datetime = moment.astimezone(ZoneInfo("Asia/Tokyo"))) -> Any:  # noqa: B008
                return [found for (found,) in db.execute("SELECT id FROM t WHERE value <= ? ORDER BY value", [at])]

            self.assertEqual(self.apply(until), list(range(count)))
            self.assertEqual(self.successResultOf(start_query(self.machine, until)), list(range(count)))

    def test_time_that_would_not_sort_is_refused(self) -> None:
        for value in (dt.time.fromisoformat("01:00+02:00"), dt.datetime.fromisoformat("0001-01-01 00:00+02:00")):
            self.assertEqual(self.refusal(lambda db, at=value: db.execute("SELECT ?", [at])), "invalid_value")

    def test_named_tuple_gets_the_columns_by_name(self) -> None:
        found = self.apply(lambda db: db.execute("SELECT '1.10' AS amount, 0 AS extra, 7 AS id").into(Price).fetchone())
        self.assertEqual(repr(found), repr(Price(7, Decimal("1.10"))))

    def test_two_columns_with_one_name_are_a_bug_even_without_rows(self) -> None:
        for kind in (dict, Order, Price):
            with self.assertRaisesRegex(sqlite3.ProgrammingError, "more than one column is called id, value"):
                self.apply(lambda db, kind=kind: db.execute("SELECT * FROM t JOIN t AS other").into(kind))

    def test_row_that_does_not_fit_its_class_is_a_bug_and_no_refusal(self) -> None:
        for kind, columns, text in (
            (Order, f"'{UUID(int=7)}' AS id", "Order.*`price`"),
            (Price, "1 AS id", "Price.*`amount`"),
            (Price, "1 AS id, 'much' AS amount", r"Price.*`\$.amount`"),
        ):
            with self.assertRaisesRegex(sqlite3.ProgrammingError, text):
                self.apply(lambda db, kind=kind, columns=columns: list(db.execute(f"SELECT {columns}").into(kind)))

    def test_commit_and_rollback_say_that_the_command_is_the_transaction(self) -> None:
        for name in ("commit", "rollback"):
            with self.assertRaisesRegex(AttributeError, f"no {name}.*each command is a transaction"):
                self.apply(lambda db, name=name: getattr(db, name)())
