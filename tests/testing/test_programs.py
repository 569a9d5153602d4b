"""Simulated clients that see their results, and what the simulator says of commands that they never get through."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.claims import CLAIMS, MIGRATING, Claim, Note
from zlayer_consensus.testing.simulation import Scenario, SimulationFailed, simulate
from zlayer_consensus.testing.simulation._run import run_seed

pytestmark = pytest.mark.slow

SEED = 1
"""A short run."""


def note(random: Random, client: int) -> Note:
    return Note([str(random.random())])


async def claim(calls: zc.Calls[Any, Any], random: Random) -> None:
    await zc.while_leased(calls, lambda lease: calls.propose(Claim(lease.id)), ttl=3)


def test_program_holds_leases_and_its_run_is_reproducible() -> None:
    scenario = Scenario(CLAIMS, commands=note, programs=[claim])
    outcome = run_seed(SEED, scenario)
    assert outcome.verdict == "passed", outcome
    assert outcome.counts["program returned"] > 3
    assert run_seed(SEED, scenario) == outcome


def test_refusal_that_a_program_does_not_catch_fails_the_run() -> None:
    async def guess(calls: zc.Calls[Any, Any], random: Random) -> None:
        await calls.propose(Claim(zc.LeaseId(1, 1, 1)))

    with pytest.raises(SimulationFailed, match="the lease of entry 1 has ended"):
        simulate(CLAIMS, commands=note, programs=[guess], seeds=[SEED], shrink_seconds=0)


def test_programs_run_through_a_migration() -> None:
    outcome = run_seed(SEED, Scenario(CLAIMS, upgrade_to=MIGRATING, commands=note, programs=[claim]))
    assert outcome.verdict == "passed", outcome
    assert outcome.counts["program returned"] and outcome.counts["versions raised"]


def test_check_gets_the_states_around_the_end_of_a_lease() -> None:
    def check(before: Any, command: Any, after: Any) -> None:
        assert after.holder or not before.holder, "the claim is gone"

    with pytest.raises(SimulationFailed, match=r"(?s)check: entry \d+, a timer.*the claim is gone"):
        simulate(CLAIMS, commands=note, programs=[claim], check=check, seeds=[SEED], shrink_seconds=0)


def test_check_that_returns_false_fails_the_run() -> None:
    with pytest.raises(SimulationFailed, match="check has returned False"):
        simulate(CLAIMS, commands=note, check=lambda *_: False, seeds=[SEED], shrink_seconds=0)


def test_class_of_commands_that_is_always_refused_is_not_passed() -> None:
    def guess(random: Random, client: int) -> Any:
        return random.choice([note(random, client), Claim(zc.LeaseId(random.getrandbits(32), 1, 1))])

    with pytest.raises(SimulationFailed, match=r"without a refusal: Claim \(\d+ proposals\)\. If"):
        simulate(CLAIMS, commands=guess, seeds=range(2))
    simulate(CLAIMS, commands=guess, seeds=range(2), always_refused=[Claim])
