"""The refusals that a class or its bases declare arrive as themselves."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import zlayer_consensus as zc
from tests.kits.applications.refusals import (
    ERRORS,
    Booked,
    Closed,
    Explained,
    Late,
    Replaced,
    SoldOut,
    TooMany,
)
from tests.kits.cases import refusals as cases
from zlayer_consensus.contrib import replicated


@dataclass
class Counter(replicated.Replicated, refusals=Closed | SoldOut):
    @replicated.command
    def buy(self, how: str) -> None:
        raise ERRORS[how]()


class Catalogue(replicated.Replicated, refusals=SoldOut | Replaced):
    @replicated.query
    def ask(self, how: str) -> None:
        raise ERRORS[how]()


@dataclass(slots=True)
class Store(Counter, Catalogue, refusals=TooMany | Late | Explained | Booked):
    """It has refusals from two bases and of its own, and its decorator makes the class a second time."""


class TestClass(cases.RefusalCases):
    application = zc.Application(Store)

    def buy(self, how: str) -> Any:
        return Store.buy(how)

    def ask(self, how: str) -> Any:
        return Store.ask(how)

    def declare(self, refusals: Any) -> None:
        @dataclass
        class Kiosk(replicated.Replicated, refusals=refusals):
            @replicated.command
            def buy(self) -> None:
                pass

        zc.Application(Kiosk)


def test_base_does_not_get_the_refusals_of_its_subclass() -> None:
    problem = zc.Application(Counter).types.problem_of_refusal(TooMany(1))
    assert problem.endswith("give the class Counter the keyword refusals=Closed | SoldOut | TooMany")
