"""Nodes, clients and the test cluster treat the calls of a class alike."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.cases import calls as cases
from tests.kits.cases.calls import Level, Subjects, Taken
from zlayer_consensus import blocking, errors
from zlayer_consensus.contrib import replicated


@dataclass
class Seats(replicated.Replicated, refusals=Taken):
    held: dict[str, str] = field(default_factory=dict)

    @replicated.command
    def hold(self, seat: str, customer: str) -> str:
        if seat in self.held:
            raise Taken(seat)
        self.held[seat] = customer
        assert customer != "bug"
        return seat

    @replicated.command
    def _give(self, seat: str) -> None:
        self.held[seat] = "staff"

    @replicated.query
    def customer(self, seat: str) -> str | None:
        assert seat != "bug"
        if seat == "secret":
            raise Taken(seat)
        return self.held.get(seat)


@dataclass
class NextRelease(Seats, name="Seats"):
    @replicated.command
    def swap(self) -> None:
        pass

    @replicated.query
    def count(self) -> int:
        return len(self.held)


def check_client(name: str, command: zc.Command[Any, Seats]) -> None:
    if command.arguments["customer"] == "banned":
        raise zc.DomainError("banned")


SEATS = Level(
    application=zc.Application(Seats, check_client=check_client),
    hold=Seats.hold,
    give=Seats._give,
    customer=Seats.customer,
    swap=NextRelease.swap,
    count_seats=NextRelease.count,
)


@pytest.fixture(scope="module")
def subjects(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Subjects]:
    with cases.all_subjects(SEATS, tmp_path_factory) as subject:
        yield subject


class TestWithALeader(cases.WithALeaderCases):
    seats = SEATS

    def test_bug_fails_only_its_call_and_changes_nothing(self, calls: blocking.Calls[Seats], seat: str) -> None:
        cases: list[Any] = [(calls.propose, Seats.hold(seat, "bug"))]
        for method, call in [*cases, (calls.query, Seats.customer("bug")), (calls.wait_until, Seats.customer("bug"))]:
            with pytest.raises(zc.CallFailed) as raised:
                method(call)
            assert (raised.value.exception, raised.value.may_have_happened) == ("AssertionError", False)
        assert calls.query(Seats.customer(seat)) is None


@cases.for_each(cases.NODES + cases.CLIENTS)
class TestCheckedQueries(cases.CheckedQueryCases):
    seats = SEATS


class TestWithoutALeader(cases.WithoutALeaderCases):
    seats = SEATS


class TestNodes(cases.NodeCases):
    seats = SEATS


class TestClients(cases.ClientCases):
    seats = SEATS

    def test_calls_that_the_cluster_does_not_know_are_unknown_calls(self, subjects: Subjects, name: str) -> None:
        calls = subjects(name, NextRelease)
        with pytest.raises(errors.UnknownCall):
            calls.propose(NextRelease.swap())
        for ask in (calls.query, calls.wait_until):
            with pytest.raises(errors.UnknownCall):
                ask(NextRelease.count())
        assert calls.query(NextRelease.customer("first")) == "anna"


class TestInSimulatedTime(cases.SimulatedTimeCases):
    seats = SEATS
