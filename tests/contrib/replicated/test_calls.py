"""Tests for commands, queries, refusals and timers of a class, on plain objects and in SQLite."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.examples import example
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import CommandRefused
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import simulate

seats = example("seats")
Seats = seats.Seats


@dataclass
class Refused(zc.DomainError):
    number: int

    def __str__(self) -> str:
        return f"{self.number} is refused"


class Alarms(replicated.Replicated, refusals=Refused):
    """The methods that both kinds of state share."""

    def record(self, text: str) -> None:
        raise NotImplementedError

    @replicated.command
    def set(self, texts: list[str], after: Any) -> int:
        for text in texts:
            self.timers.set(Alarms._ring(text), after=after)
        return self.context.elapsed_ms

    @replicated.command
    def cancel(self, text: str) -> bool:
        return self.timers.cancel(Alarms._ring(text))

    @replicated.command
    def _ring(self, text: str) -> int:
        match text.split():
            case ["refuse"]:
                raise Refused(7)
            case ["cancel", other]:
                self.cancel(other)
            case ["set", other]:
                self.set([other], 0)
        self.record(text)
        return self.context.elapsed_ms

    @replicated.command
    def refuse(self) -> None:
        raise Refused(7)

    @replicated.query
    def misbehave(self, how: str) -> None:
        if how == "refuse":
            raise Refused(7)
        _ = self.timers if how == "timer" else self.cancel("a")


@dataclass
class InObjects(Alarms):
    texts: list[str] = field(default_factory=list)

    def record(self, text: str) -> None:
        self.texts.append(text)

    @replicated.query
    def rung(self) -> list[str]:
        return self.texts


class InDatabase(Alarms, ReplicatedDatabase):
    migrations = {1: "CREATE TABLE rung (text, luck DEFAULT (random()) UNIQUE)"}

    def record(self, text: str) -> None:
        self.db.execute("INSERT INTO rung (text) VALUES (?)", [text])

    @replicated.query
    def rung(self) -> list[str]:
        return [text for (text,) in self.db.execute("SELECT text FROM rung ORDER BY rowid")]

    @replicated.command
    def set_and_refuse(self) -> None:
        self.set(["a"], 1)
        self.refuse()


class Running:
    """A cluster, and the calls of timers that one of its followers has seen."""

    def __init__(self, cluster: Cluster, kind: Any) -> None:
        self.cluster, self.kind = cluster, kind
        self.follower = cluster.wait_for_leader() % 3 + 1
        self.entries: list[list[Any]] = []
        cluster.node(self.follower).on_state_change(self.changed)

    def changed(self, change: zc.Change) -> None:
        if isinstance(change, zc.TimerFired):
            self.entries.append(change.result)

    def rung(self, after: float) -> Any:
        self.cluster.advance(after)
        return self.cluster.query(self.kind.rung())


@pytest.fixture(params=[InObjects, InDatabase])
def app(request: pytest.FixtureRequest) -> Iterator[Running]:
    with Cluster(request.param) as cluster:
        yield Running(cluster, request.param)


def test_each_method_has_its_own_result_at_every_node_and_in_a_session(app: Running) -> None:
    for node in map(app.cluster.node, (1, 2, 3)):
        assert type(app.cluster.wait(node.propose(Alarms.set([], 0)))) is int
        session = app.cluster.wait(node.register_session())
        for _ in range(2):
            assert app.cluster.wait(node.propose(Alarms.cancel("a"), session=session, sequence=1)) is False


def test_refusal_keeps_its_class_at_every_node_in_a_session_and_from_a_query(app: Running) -> None:
    for node in map(app.cluster.node, (1, 2, 3)):
        options: Any = {"session": app.cluster.wait(node.register_session()), "sequence": 1}
        calls = [node.propose(Alarms.refuse()), *(node.propose(Alarms.refuse(), **options) for _ in range(2))]
        for call in (*calls, node.query(Alarms.misbehave("refuse"))):
            with pytest.raises(Refused, match="7 is refused") as caught:
                app.cluster.wait(call)
            assert (caught.value.reason, caught.value.details) == ("Refused", {"number": 7})


def test_reason_does_not_select_a_class_of_another_application_or_turn_a_check_into_a_result() -> None:
    types = zc.Application(InObjects).types
    for error in (zc.DomainError("NotHeld"), CommandRefused("Refused"), zc.DomainError("CommandRefused")):
        assert zc.Application(example("jobs").Jobs).types.restore_refusal(error) is error
    assert type(types.restore_refusal(CommandRefused("Refused"))) is CommandRefused


def test_wrong_call_is_refused_before_anything_is_proposed(app: Running) -> None:
    wrong: Any = 5
    last = app.cluster.node().metrics().last
    for call, text in (
        (Alarms.cancel(wrong), "Alarms.cancel: the argument text: expected str, got int"),
        (Alarms.misbehave(""), "Alarms.misbehave is not a command"),
        (Seats.hold("A1", "anna"), "Seats.hold is a method of another class"),
        (wrong, "make a call with a method"),
    ):
        with pytest.raises(zc.ConversionError, match=text):
            app.cluster.propose(call)
    with pytest.raises(zc.ConversionError, match="the argument how"):
        app.cluster.query(Alarms.misbehave(wrong))
    assert app.cluster.node().metrics().last == last


def test_query_can_neither_set_a_timer_nor_call_a_command(app: Running) -> None:
    for how, text in (("timer", "a query cannot use self.timers"), ("command", "cannot call the command")):
        with pytest.raises(Exception, match=text):
            app.cluster.query(Alarms.misbehave(how))


def test_timers_run_in_the_order_of_their_deadlines_and_never_early(app: Running) -> None:
    deadlines = {
        text: app.cluster.propose(Alarms.set([text], after)) + after * 1000
        for text, after in zip("abc", (3, 1.5, 2), strict=True)
    }
    assert (app.rung(1), app.rung(3)) == ([], ["b", "c", "a"])
    assert all(each.result >= deadlines[each.command.arguments["text"]] for entry in app.entries for each in entry)


def test_timer_of_an_equal_call_is_replaced_or_cancelled(app: Running) -> None:
    app.cluster.propose(Alarms.set(["a", "b", "c"], 1))
    app.cluster.propose(Alarms.set(["a"], 5))
    assert [app.cluster.propose(Alarms.cancel("b")) for _ in range(2)] == [True, False]
    assert (app.rung(2), app.rung(9)) == (["c"], ["c", "a"])


@pytest.mark.slow
def test_timer_that_an_earlier_one_has_cancelled_does_not_run_and_one_that_it_has_set_again_runs_last(
    app: Running,
) -> None:
    again, gone, many = "A", "B", [f"{number:09}" for number in range(300)]
    first = app.cluster.node().propose(Alarms.set([f"set {again}", f"cancel {gone}"], 1))
    app.cluster.propose(Alarms.set([again, gone, *many], 1.001))  # in the same batch, so at the same time
    app.cluster.wait(first)
    app.cluster.skip(2)
    assert [each.command.arguments["text"] for [each] in app.entries] == ["set A", "cancel B", *many, again]


def test_refused_timer_is_dropped_and_reported_and_the_others_run(app: Running) -> None:
    app.cluster.propose(Alarms.set(["a", "refuse", "the last"], 1))
    assert app.rung(5) == ["a", "the last"]
    assert [each.error and each.error.reason for [each] in app.entries] == [None, "Refused", None]


@pytest.mark.parametrize("after", [-1, float("nan"), float("inf"), 10**16])
def test_invalid_time_of_a_timer_is_a_refusal(app: Running, after: object) -> None:
    with pytest.raises(zc.DomainError) as caught:
        app.cluster.propose(Alarms.set(["a"], after))
    assert caught.value.reason == "invalid_timer"


def test_time_of_a_timer_that_is_no_number_is_a_bug(app: Running) -> None:
    with pytest.raises(zc.CallFailed, match="TypeError: after must be a number of seconds or"):
        app.cluster.propose(Alarms.set(["a"], "1"))


@pytest.mark.slow
def test_timers_survive_snapshots_and_restarts(app: Running) -> None:
    texts = [f"{number:04}" for number in range(2500)]
    app.cluster.propose(Alarms.set(texts, 100))
    for node_id in (1, 2, 3):
        app.cluster.restart(node_id)
    app.cluster.skip(100)
    assert app.rung(0) == texts  # within the one second that skip advances


def test_timer_in_a_database_is_rolled_back_with_its_command() -> None:
    with Cluster(InDatabase, 1) as cluster:
        with pytest.raises(Refused):
            cluster.propose(InDatabase.set_and_refuse())
        assert cluster.propose(Alarms.cancel("a")) is False


@pytest.mark.slow
@pytest.mark.parametrize("kind", [InObjects, InDatabase])
def test_class_with_timers_passes_the_simulator(kind: Any) -> None:
    def commands(random: Random, client: int) -> Any:
        text = random.choice(["a", "b", "refuse", "set a", "cancel b"])
        calls = [Alarms.set([text], random.random()), Alarms.cancel(text), Alarms.refuse(), kind.rung()]
        return random.choices(calls, [6, 1, 1, 2])[0]

    report = simulate(kind, commands=commands, always_refused=["refuse"], seeds=(152, 225, 317))
    assert report.verdicts["passed"] >= 2


@dataclass
class Faulty(replicated.Replicated):
    values: list[float] = field(default_factory=list)

    @replicated.command
    def add(self) -> None:
        self.values.append(time.perf_counter())

    @replicated.command
    def misspell(self) -> None:
        self.value = 1

    @replicated.command
    def tick(self) -> None:
        self.add()
        self.timers.set(Faulty.tick(), after=0)

    @replicated.query
    def pop(self) -> float:
        return self.values.pop()


def test_change_by_a_query_reaches_neither_the_state_nor_the_next_query() -> None:
    with Cluster(Faulty, 1) as cluster:
        cluster.propose(Faulty.add())
        assert [cluster.query(Faulty.pop()) for _ in range(2)] == cluster.read_state(lambda state: state.values) * 2


def test_command_that_assigns_to_a_misspelt_field_fails() -> None:
    with Cluster(Faulty, 1) as cluster, pytest.raises(zc.CallFailed, match=r"Faulty\.value is not a field"):
        cluster.propose(Faulty.misspell())


def test_timer_that_sets_itself_again_without_a_delay_runs_at_most_a_hundred_times_a_second() -> None:
    with Cluster(Faulty, 1) as cluster:
        cluster.propose(Faulty.tick())
        cluster.advance(1)
        assert 50 < cluster.read_state(lambda state: len(state.values)) <= 101
