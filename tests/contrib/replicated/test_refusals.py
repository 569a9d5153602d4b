"""Refusals of a class that cannot arrive as they were raised, and refusals that refer to its state."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

import zlayer_consensus as zc
from tests.kits.refusal_warnings import refusal_warnings
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster


@dataclass
class Hold:
    customers: list[str]


@dataclass
class Taken(zc.DomainError):
    hold: Hold
    waiting: list[str]


class Gone(zc.DomainError):
    pass


class Undeclared(Gone):
    pass


def faulty(how: str) -> zc.DomainError:
    if how == "undeclared":
        return Undeclared("no seat")
    if how == "two texts":
        return Gone("sold_out", "no seat")
    return Taken(Hold([]), "anna")  # type: ignore[arg-type]


@dataclass
class Seats(replicated.Replicated, refusals=Taken | Gone):
    holds: dict[str, Hold] = field(default_factory=dict)

    @replicated.command
    def hold(self, seat: str, customer: str) -> None:
        if seat in self.holds:
            raise Taken(self.holds[seat], self.holds[seat].customers)
        self.holds[seat] = Hold([customer])

    @replicated.query
    def check(self, seat: str) -> None:
        raise Taken(self.holds[seat], self.holds[seat].customers)

    @replicated.command
    def refuse(self, how: str) -> None:
        self.holds["undone"] = Hold([])
        raise faulty(how)

    @replicated.command
    def refuse_later(self, how: str) -> None:
        self.timers.set(Seats.refuse(how), after=1)

    @replicated.query
    def ask(self, how: str) -> None:
        raise faulty(how)


FAULTS = [
    ("undeclared", r"give the class Seats the keyword refusals=Taken \| Gone \| Undeclared", zc.DomainError),
    ("two texts", "it was given a reason and a message", Gone),
    ("wrong type", "Taken.waiting: expected list, got str", zc.DomainError),
]


@pytest.mark.parametrize("is_query", [False, True], ids=["command", "query"])
@pytest.mark.parametrize(("how", "problem", "kind"), FAULTS, ids=[each[0] for each in FAULTS])
def test_faulty_refusal_fails_the_cluster_once_and_is_logged_where_the_method_runs(
    how: str, problem: str, kind: type, is_query: bool
) -> None:
    with refusal_warnings() as warnings, Cluster(Seats) as cluster:
        leader = cluster.wait_for_leader()
        follower = leader % 3 + 1

        def call() -> None:
            if is_query:
                cluster.at(follower).query(Seats.ask(how))
            else:
                cluster.at(follower).propose(Seats.refuse(how))

        with pytest.raises(AssertionError, match=problem):
            call()
        with pytest.raises(zc.DomainError) as refused:
            call()
        assert cluster.read_state(lambda seats: len(seats.holds)) == 0

    assert type(refused.value) is kind
    assert (refused.value.reason, refused.value.message) == (faulty(how).reason, faulty(how).message)
    assert [node_id for node_id, _ in warnings] == [follower if is_query else leader]


def test_undeclared_refusal_of_a_timer_fails_the_cluster_because_subscribers_get_it() -> None:
    with Cluster(Seats) as cluster:
        cluster.propose(Seats.refuse_later("undeclared"))
        with pytest.raises(AssertionError, match="not declared"):
            cluster.advance(5)


def test_refusal_can_have_parts_of_the_state_as_its_fields() -> None:
    with Cluster(Seats) as cluster:
        cluster.propose(Seats.hold("A1", "anna"))
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            with pytest.raises(Taken) as of_command:
                caller.propose(Seats.hold("A1", "ben"))
            with pytest.raises(Taken) as of_query:
                caller.query(Seats.check("A1"))
            assert of_command.value == of_query.value == Taken(Hold(["anna"]), ["anna"])
            assert of_command.value.message == "Taken: hold=Hold(customers=['anna']), waiting=['anna']"


@dataclass
class Explained(zc.DomainError):
    item: str

    def __post_init__(self) -> None:
        super().__init__(f"there is no {self.item}")


@dataclass
class Kiosk(replicated.Replicated):
    @replicated.command
    def sell(self) -> list[int | Explained]:
        return []


def test_exception_with_post_init_is_refused_in_the_result_of_a_method() -> None:
    with pytest.raises(TypeError, match="Explained is an exception with __post_init__"):
        zc.Application(Kiosk)
