"""The simulator runs classes: correct ones pass, also through a deploy, and a bug in one is named."""

from __future__ import annotations

import gc
import random
import time
from dataclasses import dataclass, field
from random import Random
from typing import Any
from uuid import uuid4

import pytest

import zlayer_consensus as zc
from tests.contrib.replicated.simulation import _shop
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._simulation._ledger import ClassLedger, Reading
from zlayer_consensus.contrib.replicated.sqlite._writer import Writer
from zlayer_consensus.testing.simulation import Scenario, SimulationFailed, simulate
from zlayer_consensus.testing.simulation._checks._checker import Checker, Violation
from zlayer_consensus.testing.simulation._run import Outcome, run_seed

SEED = 4
"""A short run."""


@dataclass
class Ticket:
    text: str


@dataclass
class Tickets(replicated.Replicated, name="tickets"):
    tickets: dict[int, Ticket] = field(default_factory=dict)

    @replicated.command
    def draw(self, number: int) -> Ticket:
        self.tickets[number % 5] = Ticket(f"{uuid4()} {time.time()} {random.random()}")
        return self.tickets[number % 5]

    @replicated.query
    def all(self) -> dict[int, Ticket]:
        return self.tickets


@dataclass
class PricedTicket:
    text: str
    price: int = 0


def _shout(data: dict[str, Any]) -> None:
    for ticket in data["tickets"].values():
        ticket["text"] = ticket["text"].upper()


@dataclass
class PricedTickets(replicated.Replicated, name="tickets"):
    """The next release, which shares no code with the first. Its results have a further attribute."""

    migrations = {"shout": _shout}
    tickets: dict[int, PricedTicket] = field(default_factory=dict)

    @replicated.command
    def draw(self, number: int, price: int = 1) -> PricedTicket:
        self.tickets[number % 5] = PricedTicket(uuid4().hex, price)
        return self.tickets[number % 5]

    @replicated.query
    def all(self) -> dict[int, PricedTicket]:
        return self.tickets


@dataclass
class FailingMigration(Tickets, name="tickets"):
    migrations = {"typo": lambda data: data["tikets"]}


@dataclass
class Buggy(Tickets):
    @replicated.command
    def divide(self, number: int) -> int:
        return number // 0

    @replicated.command
    def divide_later(self, number: int) -> None:
        self.timers.set(Buggy.divide(number), after=0)

    @replicated.query
    def missing(self) -> Ticket:
        return self.tickets[99]

    @replicated.query
    def unstable(self) -> str:
        return uuid4().hex + str(time.perf_counter_ns())


@dataclass
class Mailing(Tickets):
    @replicated.command
    def order(self, number: int) -> None:
        self._print.enqueue(number)
        self._mail.enqueue(number)

    @replicated.task
    @staticmethod
    def _print(number: int) -> None:
        REAL_EFFECTS.append(number)

    @replicated.task
    @staticmethod
    def _mail(number: int) -> zc.Command[None] | None:
        REAL_EFFECTS.append(number)
        return None

    @replicated.command
    def _mailed(self, number: int) -> None:
        raise LookupError("no such letter")


REAL_EFFECTS: list[int] = []


def orders(random: Random, client: int) -> Any:
    return Mailing.order(random.getrandbits(32)) if random.random() < 0.3 else calls(random, client)


def calls(random: Random, client: int) -> Any:
    return Tickets.draw(random.getrandbits(32)) if random.random() < 0.7 else Tickets.all()


def failure(application: Any, **arguments: Any) -> Outcome:
    with pytest.raises(SimulationFailed) as raised:
        simulate(application, seeds=[SEED], shrink_seconds=0, **arguments)
    assert raised.value.outcome is not None
    return raised.value.outcome


@pytest.mark.slow
def test_run_of_a_class_that_uses_the_clock_and_chance_follows_from_its_seed() -> None:
    scenario, state = Scenario(Tickets, commands=calls), random.getstate()
    first = run_seed(SEED, scenario)
    assert first.verdict == "passed"
    assert random.getstate() == state
    assert run_seed(SEED, scenario) == first


@pytest.mark.slow
def test_run_of_a_database_through_deploys_follows_from_its_seed() -> None:
    first = run_seed(10, _shop.scenario)
    assert first.verdict == "passed"
    assert first.counts["migration"] > 1
    assert first.counts["task started"]
    assert first.counts["resumed from a checkpoint"]
    assert run_seed(10, _shop.scenario) == first


@pytest.mark.slow
def test_member_is_restarted_whose_migration_fails_just_as_its_disk_gets_space() -> None:
    assert run_seed(400, _shop.scenario).verdict == "passed"


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [2, 20], ids=["a leader crashes", "it crashes after a command that SQLite rolled back"]
)
def test_run_of_a_database_leaves_no_connection_behind(seed: int) -> None:
    def connections() -> int:
        gc.unfreeze()  # as a run does; else only the second count would include what earlier tests have left
        gc.collect()
        return sum(issubclass(type(each), Writer) for each in gc.get_objects())

    before = connections()
    assert run_seed(seed, _shop.scenario).verdict == "passed"
    assert connections() <= before


@pytest.mark.slow
def test_deploy_with_a_migration_and_a_new_parameter_passes() -> None:
    def new_calls(random: Random, client: int) -> Any:
        number = random.getrandbits(32)
        return random.choice([PricedTickets.draw(number), PricedTickets.draw(number, 5), PricedTickets.all()])

    outcome = run_seed(SEED, Scenario(Tickets, upgrade_to=PricedTickets, commands=new_calls))
    assert outcome.verdict == "passed", outcome
    assert outcome.counts["migration"] == 1
    assert outcome.counts["failed: unknown_call"]


@pytest.mark.slow
def test_deploy_whose_migration_fails_is_reported_with_the_error() -> None:
    outcome = failure(Tickets, upgrade_to=FailingMigration, commands=calls)
    assert outcome.invariant == "liveness"
    assert "tikets" in outcome.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "invariant", "text"),
    [
        (Buggy.divide(1), "application", "divide at entry"),
        (Buggy.divide_later(1), "application", "ZeroDivisionError"),
        (Buggy.missing(), "application", "KeyError"),
        (Buggy.unstable(), "reads", "fits no state"),
    ],
    ids=["command", "timer", "query", "unstable query"],
)
def test_bug_in_a_method_fails_the_run(call: Any, invariant: str, text: str) -> None:
    outcome = failure(Buggy, commands=lambda random, client: random.choice([call, calls(random, client)]))
    assert outcome.invariant == invariant
    assert text in outcome.text


@pytest.mark.slow
def test_only_the_substitutes_of_tasks_run() -> None:
    mailed: list[int] = []
    simulate(Mailing, commands=orders, substitutes={"_mail": lambda number: mailed.append(number)}, seeds=[SEED])
    assert mailed
    assert not REAL_EFFECTS


@pytest.mark.slow
def test_call_that_an_async_substitute_returns_is_run() -> None:
    async def mail(number: int) -> zc.Command[None]:
        return Mailing._mailed(number)

    outcome = failure(Mailing, commands=orders, substitutes={"_mail": mail})
    assert outcome.invariant == "application"
    assert "no such letter" in outcome.text


def test_substitute_for_a_method_that_is_no_task_is_refused() -> None:
    with pytest.raises(TypeError, match="no task order"):
        simulate(Mailing, commands=orders, substitutes={"order": print})


def test_read_may_see_an_older_state_than_another_only_if_they_overlap() -> None:
    scenario = Scenario(Tickets, commands=calls)
    ledger = ClassLedger(scenario, Checker())
    ledger.readings += [(Reading(scenario.new, Tickets.all(), 3, 5, after), {}) for after in (0, 0, 2)]
    ledger._check_reads([[5], [3], [4, 5]])
    with pytest.raises(Violation, match="real time"):
        ledger._check_reads([[5], [3], [3, 4]])
