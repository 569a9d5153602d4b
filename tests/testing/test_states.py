"""The simulator compares whole states: between replicas, after snapshots, and between the versions of an upgrade."""

from __future__ import annotations

import json
import pickle
import time
from collections import Counter
from collections.abc import AsyncIterator, Generator, Iterator
from dataclasses import dataclass, replace
from itertools import count
from random import Random
from typing import Any

import attrs
import pytest
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.applications import alarms, registry_1, registry_2
from tests.kits.applications.functions import function_application
from tests.kits.applications.limiters import limiter, upgrade
from tests.kits.applications.registries import commands as registry_commands
from tests.kits.applications.registries import migration
from zlayer_consensus import Application, ApplyContext, FunctionStateMachine, IStateMachine
from zlayer_consensus._encoding.typed import Capture
from zlayer_consensus.errors import DomainError, TypesChanged
from zlayer_consensus.testing._difference import difference
from zlayer_consensus.testing.simulation import Read, Scenario, SimulationFailed, simulate
from zlayer_consensus.testing.simulation._run import Outcome, run_seed

SEEDS = (152, 225, 317)
"""Short runs."""


def keys(random: Random, _client: int) -> str:
    return random.choice("abcdefgh")


def tally(state: dict[str, int], key: str) -> None:
    state[key] = state.get(key, 0) + 1


@implementer(IStateMachine)
class Tally:
    """A state machine without a digest, whose results reveal nothing about its state."""

    def __init__(self) -> None:
        self.state: dict[str, Any] = {}

    def apply(self, command: Any, context: ApplyContext) -> None:
        tally(self.state, command)

    def snapshot(self, version: int) -> Iterator[bytes]:
        return iter([json.dumps({"state": self.state}).encode()])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.state = json.loads(b"".join([chunk async for chunk in chunks]))["state"]


class StatesTestCase(SynchronousTestCase):
    def failure(self, application: Any, **clients: Any) -> Outcome:
        failed = self.assertRaises(SimulationFailed, simulate, application, seeds=SEEDS, shrink_seconds=0, **clients)
        outcome: Outcome = failed.outcome
        return outcome

    def passes(self, scenario: Scenario, seeds: tuple[int, ...] = SEEDS) -> Counter[str]:
        """Assert that the runs pass, and return how often each event occurred in them."""
        outcomes = [run_seed(seed, scenario) for seed in seeds]
        self.assertEqual([str(each) for each in outcomes if each.failed], [])
        self.assertIn("passed", [each.verdict for each in outcomes])
        return sum((Counter(each.counts) for each in outcomes), Counter())


class ApplyFunctionTests(StatesTestCase):
    """Tests for simulating an application that consists of a state and an ``apply`` function."""

    def test_wall_clock_time_stored_in_the_state_is_detected(self) -> None:
        def stamp(state: dict[str, float], key: str) -> None:
            state[key] = time.time()

        outcome = self.failure(function_application({}, stamp), commands=keys)
        self.assertEqual(outcome.invariant, "determinism")
        self.assertRegex(outcome.text, r"entry \d+, '(.)': state\['\1'\] is [\d.]+ at .+, but [\d.]+ at node \d")

    def test_refusal_that_has_changed_the_state_is_detected(self) -> None:
        def count_and_refuse(state: dict[str, int], key: str) -> None:
            tally(state, key)
            raise DomainError("no")

        outcome = self.failure(function_application({}, count_and_refuse), commands=keys)
        self.assertEqual(outcome.invariant, "refusals")
        self.assertRegex(outcome.text, r"entry \d+, '(.)', has changed state\['\1'\] from missing to 1")
        self.assertIn(f"{__file__}:{count_and_refuse.__code__.co_firstlineno + 2}.", outcome.text)

    @pytest.mark.slow
    def test_state_that_is_only_briefly_unsavable_is_detected(self) -> None:
        """
        A state that contains the same list twice cannot be saved. The simulator must report that, even though a later
        command makes the state valid again.
        """

        def share(state: dict[str, list[str]], key: str) -> None:
            state.clear()
            state["one"] = [key]
            if key == "a":
                state["other"] = state["one"]

        outcome = self.failure(function_application({}, share), commands=keys)
        self.assertEqual(outcome.invariant, "snapshot")
        self.assertIn("state['other'] is the same object as state['one']", outcome.text)

    @pytest.mark.slow
    def test_read_receives_the_state_and_may_return_it_or_raise_a_domain_error(self) -> None:
        def read(state: dict[str, int]) -> dict[str, int]:
            if len(state) % 2:
                raise DomainError("odd", details={"keys": len(state)})
            return state

        def commands(random: Random, client: int) -> Any:
            return Read(read) if random.random() < 0.4 else keys(random, client)

        counts = self.passes(Scenario(function_application({}, tally), commands=commands), (0,))
        self.assertGreater(counts["ok read"], 10)

    @pytest.mark.slow
    def test_commands_are_applied_while_a_capture_is_encoded(self) -> None:
        value, states = Capture.value, list[tuple[Any, Any]]()

        def remembered(machine: FunctionStateMachine, *, checks: bool) -> Capture:
            made = capture(machine, checks=checks)
            machines[made] = machine
            return made

        def compared(made: Capture) -> Generator[bytes, None, Any]:
            found = yield from value(made)
            states.append((found[0], dict(machines[made].state)))
            return found

        capture, machines = FunctionStateMachine.capture, dict[Capture, FunctionStateMachine]()
        self.patch(FunctionStateMachine, "capture", remembered)
        self.patch(Capture, "value", compared)
        self.passes(Scenario(function_application({}, tally), commands=keys), (2, 12))
        self.assertTrue(any(captured != live for captured, live in states))

    @pytest.mark.slow
    def test_while_leader_is_not_run_in_a_simulation(self) -> None:
        """``while_leader`` could propose commands that the simulator has no record of, which would fail the run."""
        application: Application = function_application(
            {}, tally, while_leader=lambda node, leadership: leadership.propose("z")
        )
        self.passes(Scenario(application, commands=keys), (0,))
        self.assertIsNotNone(application.while_leader)

    @pytest.mark.slow
    def test_simulation_does_not_fail_if_initial_state_exceeds_max_proposal_bytes(self) -> None:
        """The simulator picks ``max_proposal_bytes`` at random, so a small limit is not the application's fault."""
        scenario = Scenario(function_application({str(number): 0 for number in range(50)}, tally), commands=keys)
        seed = next(seed for seed in count() if scenario.plan(seed).knobs.config.max_proposal_bytes <= 200)
        self.assertFalse(run_seed(seed, scenario).failed)


class NewStateTests(StatesTestCase):
    """The simulator explains the mistake if ``apply`` returns a new state instead of changing it in place."""

    @pytest.mark.slow
    def test_apply_that_returns_a_new_state_fails_with_advice(self) -> None:
        application = function_application({"count": 0}, lambda state, _: {"count": state["count"] + 1})
        failed = self.assertRaises(SimulationFailed, simulate, application, commands=keys, seeds=SEEDS)
        self.assertIn("no command has changed the state; apply must change its first argument in place", str(failed))

    def test_apply_that_returns_a_new_dataclass_state_fails_with_advice(self) -> None:
        @dataclass
        class State:
            count: int = 0

        outcome = self.failure(function_application(State(), lambda state, _: replace(state, count=1)), commands=keys)
        self.assertIn("apply must change its first argument in place", outcome.text)


class StateMachineClassTests(StatesTestCase):
    @pytest.mark.slow
    def test_wall_clock_time_stored_in_the_state_is_detected(self) -> None:
        class Stamping(Tally):
            def apply(self, command: Any, context: ApplyContext) -> None:
                self.state[command] = time.time()

        outcome = self.failure(Application(Stamping), commands=keys)
        self.assertEqual(outcome.invariant, "determinism")
        self.assertIn('the snapshot is …b\'{"state": {', outcome.text)

    @pytest.mark.slow
    def test_simulation_accepts_machines_whose_snapshots_of_equal_states_differ(self) -> None:
        """Snapshots may differ in the order of keys or in metadata without the replicas having diverged."""

        class Reordering(Tally):
            async def restore(self, chunks: AsyncIterator[bytes]) -> None:
                await super().restore(chunks)
                self.state = dict(reversed(self.state.items()))

        class Dated(Tally):
            def snapshot(self, version: int) -> Iterator[bytes]:
                return iter([json.dumps({"state": self.state, "number": 10**9 + next(numbers)}).encode()])

        numbers = count()
        for machine in (Reordering, Dated):
            self.passes(Scenario(Application(machine), commands=keys), (0,))

    @pytest.mark.slow
    def test_simulator_does_not_modify_or_subclass_the_state_machine(self) -> None:
        """The machine may use slots and pickle itself, and reads receive the instance itself."""

        def read(machine: Pickled) -> list[str]:
            self.assertIs(type(machine), Pickled)
            return machine.keys

        self.passes(Scenario(Application(Pickled), commands=keys, read=read), (0,))


@implementer(IStateMachine)
@attrs.define
class Pickled:
    keys: list[str] = attrs.Factory(list)

    def apply(self, command: Any, context: ApplyContext) -> None:
        self.keys.append(command)

    def snapshot(self, version: int) -> Iterator[bytes]:
        return iter([pickle.dumps(self)])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.keys = pickle.loads(b"".join([chunk async for chunk in chunks])).keys


@pytest.mark.slow
class UpgradeTests(StatesTestCase):
    def test_every_run_of_an_upgrade_scenario_includes_an_upgrade(self) -> None:
        scenario = upgrade(read=lambda limits: {key: window.used for key, window in limits.windows.items()})
        counts = [self.passes(scenario, (seed,)) for seed in SEEDS]
        self.assertTrue(all(each["upgrade"] for each in counts))
        for event in ("versions raised", "failed: command_too_new", "ok read"):
            self.assertTrue(any(each[event] for each in counts), event)

    def test_upgrade_simulation_accepts_reads_that_return_the_whole_state(self) -> None:
        """The state has a different class in each version, so a read may return an instance of either class."""
        self.assertGreater(self.passes(upgrade(read=lambda limits: limits), (0,))["ok read"], 0)

    def test_read_result_that_matches_neither_version_is_detected(self) -> None:
        calls = count()
        self.assertEqual(self.failure(upgrade(read=lambda limits: (limits, next(calls)))).invariant, "reads")

    def test_setting_a_new_field_without_a_version_check_is_detected(self) -> None:
        outcome = self.failure(upgrade("elif context.version >= 2:", "else:"))
        self.assertEqual(outcome.invariant, "upgrade")
        self.assertRegex(outcome.text, r"state\.refused is .* context\.version")

    def test_changing_a_result_without_a_version_check_is_detected(self) -> None:
        outcome = self.failure(upgrade("return allowed", "return not allowed"))
        self.assertEqual(outcome.invariant, "upgrade")
        self.assertRegex(outcome.text, r"the result is \w+ at .* with version \d, but \w+ at .* with version \d")

    def test_upgrade_that_changes_apply_passes_only_with_a_version_check(self) -> None:
        outcome = self.failure(upgrade("60_000", "90_000"))
        self.assertEqual(outcome.invariant, "upgrade")
        self.assertRegex(outcome.text, r"state\.windows\['[ab]'\]\.until_ms is \d+ at ")
        self.passes(upgrade("60_000", "(90_000 if context.version >= 2 else 60_000)"), (0,))

    def test_incompatible_upgrade_is_rejected_before_any_run(self) -> None:
        error = self.assertRaises(TypesChanged, upgrade, "used: int = 0", "used: int = 1")
        self.assertIn("used", str(error))
        self.assertIn("higher version", str(self.assertRaises(ValueError, upgrade, "version=2", "version=1")))
        self.assertRaises(ValueError, Scenario, limiter(2).limiter, upgrade_to=limiter(1).limiter, commands=keys)

    def test_upgrade_that_changes_the_initial_state_passes_only_if_nodes_use_the_recorded_one(self) -> None:
        """A node that started from the new version's initial state would differ from the other replicas."""
        old, new = function_application({"a": 1}, tally), function_application({"a": 2, "z": 0}, tally, version=2)
        scenario = Scenario(old, upgrade_to=new, commands=keys)
        self.passes(scenario, (0,))
        self.patch(FunctionStateMachine, "start_from", lambda *_: None)
        self.assertEqual(self.failure(scenario).invariant, "upgrade")

    def test_upgrade_can_add_timers_to_an_application(self) -> None:
        old: Application = function_application({}, alarms.set_alarm)
        new: Application = function_application(
            {}, alarms.set_alarm, next_timer=alarms.next_alarm, on_timer=alarms.ring, version=2
        )
        self.assertGreater(self.passes(Scenario(old, upgrade_to=new, commands=alarms.commands))["timer fired"], 0)

    def test_upgrade_that_adds_untyped_commands_passes_only_if_it_defines_command_version(self) -> None:
        """Without ``command_version``, a new command reaches a node of the old version, whose ``apply`` raises."""

        def strict(state: dict[str, int], key: str) -> None:
            state[key] = state.get(key, 0) + "abcd".index(key)

        def more(state: dict[str, int], key: str) -> None:
            state[key] = state.get(key, 0) + "abcdefgh".index(key)

        old: Application = function_application({}, strict)
        new: Application = function_application(
            {}, more, version=2, command_version=lambda key: 1 if key in "abcd" else 2
        )
        self.passes(Scenario(old, upgrade_to=new, commands=keys), (0,))
        careless: Application = function_application({}, more, version=2)
        self.assertEqual(self.failure(old, upgrade_to=careless, commands=keys).invariant, "ValueError")

    def test_upgrade_of_a_state_machine_class_must_keep_behavior_and_snapshot_format(self) -> None:
        class Doubling(Tally):
            def apply(self, command: Any, context: ApplyContext) -> None:
                for _ in range(2):
                    tally(self.state, command)

        class Guarded(Tally):
            def apply(self, command: Any, context: ApplyContext) -> None:
                for _ in range(context.version):
                    tally(self.state, command)

            def snapshot(self, version: int) -> Iterator[bytes]:
                return iter([json.dumps({"ignored": True, "state": self.state}).encode()])

        class NewFormat(Tally):
            def snapshot(self, version: int) -> Iterator[bytes]:
                return iter([json.dumps({"new": self.state}).encode()])

            async def restore(self, chunks: AsyncIterator[bytes]) -> None:
                [self.state] = json.loads(b"".join([chunk async for chunk in chunks])).values()

        def scenario(machine: type[Tally]) -> Scenario:
            return Scenario(Application(Tally), upgrade_to=Application(machine, version=2), commands=keys)

        self.passes(scenario(Guarded), (0,))
        self.assertRegex(str(self.failure(scenario(Doubling))), "upgrade: .* the snapshot is .* guard the change")
        self.assertRegex(str(self.failure(scenario(NewFormat))), "cannot restore what snapshot|restore has failed")


class DifferenceTests(SynchronousTestCase):
    def test_difference_returns_the_path_and_values_of_the_first_mismatch(self) -> None:
        for one, other, expected in (
            ({"a": [1, {2}], "b": float("nan")}, {"a": [1, {2}], "b": float("nan")}, None),
            ({"a": [1, 2]}, {"a": [1, 3]}, ("state['a'][1]", "2", "3")),
            ({"a": []}, {"a": [1]}, ("state['a'][0]", "missing", "1")),
            ({"a": 1}, {"a": 1.0}, ("state['a']", "1", "1.0")),
            ([{1}], [{2}], ("state[0]", "{1}", "{2}")),
            ({1: 0, 2: 0}, {2: 0, 1: 0}, ("the order of the keys of state", "[1, 2]", "[2, 1]")),
        ):
            self.assertEqual(difference(one, other), expected)

    def test_long_values_are_shown_where_they_differ(self) -> None:
        for before, after in ((0, 500), (160, 500), (500, 0), (500, 500)):
            one, other = (["x" * before + each + "x" * after] for each in "ab")
            found: Any = difference(one, other)
            self.assertEqual(["ax" in text or "xa" in text for text in found[1:]], [True, False], found)
            self.assertLess(len(found[1]), 200)


@pytest.mark.slow
class MigrationTests(StatesTestCase):
    def test_state_is_migrated_under_faults(self) -> None:
        counts = self.passes(migration())
        for event in ("upgrade", "versions raised", "timer fired", "ok read"):
            self.assertTrue(counts[event], event)

    def test_migration_that_is_not_deterministic_is_detected(self) -> None:
        calls = count()

        def migrate(state: Any, context: ApplyContext) -> Any:
            return replace(registry_2.migrate(state, context), used=1000 + next(calls))

        outcome = self.failure(migration(registry_2.application.replace(migrate=migrate)))
        self.assertEqual(outcome.invariant, "determinism")
        self.assertIn("state.used is", outcome.text)

    def test_exception_in_migration_fails_the_run(self) -> None:
        outcome = self.failure(migration(registry_2.application.replace(migrate=lambda state, context: 1 / 0)))
        self.assertIn("ZeroDivisionError", str(outcome))

    def test_copy_that_behaves_differently_is_detected(self) -> None:
        def apply(state: registry_1.State, command: Any, context: ApplyContext) -> object:
            state.used += 1
            return registry_1.apply(state, command, context)

        machine = FunctionStateMachine(
            registry_1.State(), apply, next_timer=registry_1.next_timer, on_timer=registry_1.on_timer
        )
        edited = registry_1.application.replace(state=machine.fresh)
        outcome = self.failure(migration(registry_2.application.replace(previous=edited)))
        self.assertEqual(outcome.invariant, "upgrade")
        self.assertIn("previous must be an unchanged copy", outcome.text)

    def test_next_version_can_drop_the_copy(self) -> None:
        later = registry_2.without_copy.replace(version=3)
        self.passes(Scenario(registry_2.application, upgrade_to=later, commands=registry_commands), (SEEDS[0],))
