"""Tests for the in-memory cluster in which users test their applications."""

from __future__ import annotations

import contextlib
import itertools
import runpy
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock, deferLater
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.alarms import next_alarm, ring, set_alarm
from tests.kits.applications.baskets import TYPES, Add, Basket, change
from tests.kits.applications.functions import function_application
from zlayer_consensus import Application, ApplyContext, ConsensusNode, FunctionStateMachine, Leadership
from zlayer_consensus.errors import (
    ConsensusError,
    DeadlineExceeded,
    DomainError,
    OutcomeUnknown,
    TypesChanged,
    VersionTooOld,
)
from zlayer_consensus.testing import Cluster

from .. import ROOT


def add(state: dict[str, int], step: int) -> int:
    if step < 0:
        raise DomainError("negative")
    state["count"] += 100 // step
    return state["count"]


def count(state: dict[str, int]) -> int:
    return state["count"]


COUNTER = function_application({"count": 0}, add)
ALARMS: Application = function_application({}, set_alarm, next_timer=next_alarm, on_timer=ring)


class ClusterTestCase(SynchronousTestCase):
    def cluster(self, application: Any = COUNTER, *arguments: Any, **named: Any) -> Cluster:
        cluster: Cluster = Cluster(application, *arguments, **named)
        self.addCleanup(cluster.close)
        return cluster


class ClientTests(ClusterTestCase):
    """Tests for creating a ``Cluster``, sending it commands and reads, and waiting for results."""

    @pytest.mark.slow
    def test_every_node_serves_commands_and_reads(self) -> None:
        for size in (1, 3, 5):
            cluster = self.cluster(COUNTER, size)
            ids = range(1, size + 1)
            self.assertEqual([cluster.at(node_id).propose(100) for node_id in ids], list(ids))
            self.assertEqual({cluster.at(node_id).read_state(count) for node_id in ids}, {size})
            self.assertRaises(DomainError, cluster.propose, -1)

    def test_propose_and_read_use_the_types_of_the_application(self) -> None:
        with Cluster(function_application(Basket(), change, types=TYPES)) as cluster:
            self.assertEqual(cluster.propose(Add("tea")), 1)
            self.assertEqual(cluster.read_state(lambda basket: basket.items), ["tea"])
            with self.assertRaises(ConsensusError):
                cluster.propose("nonsense")

    def test_wait_returns_the_result_of_a_coroutine(self) -> None:
        cluster = self.cluster()

        async def twice(node: ConsensusNode) -> list[int]:
            return [await node.propose(100), await node.propose(100)]

        self.assertEqual(cluster.wait(twice(cluster.node(2))), [1, 2])

    @pytest.mark.slow
    def test_waiting_for_something_that_never_happens_times_out(self) -> None:
        cluster = self.cluster()
        self.assertRaises(TimeoutError, cluster.wait, Deferred(), 1)
        self.assertRaises(TimeoutError, cluster.advance_until, lambda: False, 1)
        cluster.crash(1)
        cluster.partition([2])
        error = self.assertRaises(DeadlineExceeded, cluster.wait_for_leader)
        self.assertEqual(error.operation, "waiting for a leader of the running nodes [2] | [3]")

    @pytest.mark.slow
    def test_same_seed_gives_the_same_cluster_run(self) -> None:
        def run(seed: int) -> tuple[int, float]:
            cluster = self.cluster(seed=seed)
            return cluster.wait_for_leader(), cluster.clock.seconds()

        self.assertEqual(run(1), run(1))
        self.assertNotEqual(run(1), run(2))

    def test_invalid_arguments_raise_errors_that_explain_the_problem(self) -> None:
        cluster = self.cluster()
        cluster.crash(2)
        calls: list[tuple[Any, str]] = [
            (partial(cluster.crash, 4), "4 is not the id of a node"),
            (partial(cluster.restart, 0), "0 is not the id of a node"),
            (partial(cluster.partition, [1, 2], [2]), "in two of the groups"),
            (partial(cluster.at(2).propose, 1), "node 2 does not run"),
            (partial(cluster.advance, -1), "seconds must be"),
            (partial(self.cluster, COUNTER, 0), "size must be"),
        ]
        for call, text in calls:
            self.assertIn(text, str(self.assertRaises(ValueError, call)))
        wrong: Any
        for wrong in (FunctionStateMachine, {}, lambda disk: None):
            self.assertIn("must be an Application", str(self.assertRaises(TypeError, self.cluster, wrong)))


class SimulatedTimeTests(ClusterTestCase):
    def test_timer_fires_when_it_is_due(self) -> None:
        cluster = self.cluster(ALARMS)
        cluster.propose(["tea", 10_000])
        cluster.advance(9.9)
        self.assertEqual(cluster.read_state(list), ["tea"])
        cluster.advance(0.2)
        self.assertEqual(cluster.read_state(list), [])

    @pytest.mark.slow
    def test_skipped_time_fires_timers_and_survives_a_leader_crash(self) -> None:
        year = 365 * 86_400
        cluster = self.cluster(ALARMS)
        cluster.propose(["sooner", 1000 * year])
        cluster.propose(["later", 2000 * year])
        cluster.skip(year)
        self.assertEqual(cluster.read_state(list), ["later"])
        cluster.skip(year - 60)
        cluster.crash(cluster.wait_for_leader())
        self.assertEqual(cluster.read_state(list), ["later"])
        cluster.advance(70)
        self.assertEqual(cluster.read_state(list), [])

    def test_skip_also_advances_the_wall_clock(self) -> None:
        def now(_state: list[int], _command: None, context: ApplyContext) -> int:
            return context.time_ms

        cluster = self.cluster(function_application([], now))
        before = cluster.propose(None)
        cluster.skip(3600)
        self.assertEqual((cluster.propose(None) - before) // 1000, 3601)


class FaultTests(ClusterTestCase):
    def test_leader_returns_the_new_leader_when_the_old_one_is_partitioned_off(self) -> None:
        """The old leader still believes that it leads, but it has no majority and cannot commit."""
        cluster = self.cluster()
        old = cluster.wait_for_leader()
        cluster.partition([old])
        self.assertTrue(cluster.node(old).is_leader)
        lost = cluster.node(old).propose(1)
        new = cluster.wait_for_leader()
        self.assertNotEqual(new, old)
        self.assertEqual(cluster.at(6 - old - new).propose(100), 1)
        self.assertEqual(cluster.at(old).read_state(count, stale=True), 0)
        self.assertRaises(ConsensusError, cluster.wait, lost)
        cluster.heal()
        self.assertEqual((cluster.wait_for_leader(), cluster.at(old).read_state(count)), (new, 1))

    def test_new_partition_replaces_the_previous_one(self) -> None:
        cluster = self.cluster()
        cluster.partition([1], [2], [3])
        cluster.partition([3])
        self.assertEqual(cluster.propose(100), 1)

    def test_log_and_snapshots_survive_a_crash_of_all_nodes(self) -> None:
        cluster = self.cluster()
        cluster.propose(100)
        cluster.wait(cluster.node().snapshot())
        cluster.wait(cluster.node().trigger("purge"))
        cluster.propose(100)
        for step in (cluster.crash, cluster.restart):
            for node_id in (1, 2, 3):
                step(node_id)
        cluster.wait_for_leader()
        self.assertEqual([cluster.at(node_id).read_state(count) for node_id in (1, 2, 3)], [2, 2, 2])

    def test_crash_fails_pending_proposals_with_outcome_unknown(self) -> None:
        cluster = self.cluster()
        leader = cluster.node()
        cluster.partition([leader.node_id])
        waiting = leader.propose(1, retry=False)
        cluster.advance(0.1)
        cluster.crash(leader.node_id)
        self.failureResultOf(waiting, OutcomeUnknown)

    def test_cluster_accepts_commands_after_its_leader_is_removed(self) -> None:
        cluster = self.cluster()
        old = cluster.wait_for_leader()
        cluster.wait(cluster.node().remove_member(old))
        cluster.advance(10)
        self.assertEqual(cluster.propose(100), 1)
        self.assertRaises(ValueError, cluster.node, old)

    def test_restart_with_an_incompatible_application_fails_and_leaves_the_node_down(self) -> None:
        old, new = (runpy.run_path(f"{ROOT}/tests/kits/applications/limiter_{number}.py") for number in (1, 2))
        cluster = self.cluster(new["limiter"])
        cluster.advance(1)
        self.assertRaises(VersionTooOld, cluster.restart, 1, old["limiter"])
        self.assertRaises(ValueError, cluster.node, 1)
        self.assertRaises(TypesChanged, cluster.restart, 1, function_application({"count": 0}, add, version=2))
        cluster.restart(1, new["limiter"])
        self.assertTrue(cluster.at(1).propose(new["Take"]("a")))


class BackgroundWorkTests(ClusterTestCase):
    def test_restart_cancels_main_while_its_node_still_takes_commands(self) -> None:
        async def main(node: ConsensusNode) -> None:
            try:
                await Deferred()
            except CancelledError:
                if not node.metrics().stopped:
                    await node.propose(100)
                raise

        cluster = self.cluster(COUNTER.replace(main=main))
        for node_id in (1, 2, 3):
            cluster.wait(cluster.node(node_id).wait.ready())
            cluster.restart(node_id)
        self.assertEqual(cluster.read_state(count), 3)

    def test_restart_waits_five_seconds_for_a_main_that_does_not_end(self) -> None:
        async def main(_node: ConsensusNode) -> None:
            with contextlib.suppress(CancelledError):
                await Deferred()
            await Deferred()

        cluster = self.cluster(COUNTER.replace(main=main))
        cluster.wait(cluster.node(1).wait.ready())
        started = cluster.clock.seconds()
        cluster.restart(1)
        self.assertApproximates(cluster.clock.seconds() - started, 5, 0.5)

    def test_main_and_while_leader_run_until_their_node_stops(self) -> None:
        running: set[tuple[str, int]] = set()

        async def run(name: str, node: ConsensusNode, *_: object) -> None:
            running.add((name, node.node_id))
            try:
                await Deferred()
            finally:
                running.remove((name, node.node_id))

        cluster = self.cluster(
            function_application({}, add, main=partial(run, "main"), while_leader=partial(run, "lead"))
        )
        old = cluster.wait_for_leader()
        self.assertEqual(running, {("main", 1), ("main", 2), ("main", 3), ("lead", old)})
        cluster.crash(old)
        self.assertEqual(running, {("main", node_id) for node_id in {1, 2, 3} - {old}})
        new = cluster.wait_for_leader()
        cluster.restart(old)
        cluster.advance(3)
        self.assertEqual(running, {("main", 1), ("main", 2), ("main", 3), ("lead", new)})
        cluster.close()
        self.assertEqual(running, set())

    @pytest.mark.slow
    def test_advance_fires_timers_of_background_work_on_a_clock_passed_to_the_cluster(self) -> None:
        clock = Clock()

        async def tick(_node: ConsensusNode, leadership: Leadership) -> None:
            while True:
                await deferLater(clock, 10)
                await leadership.propose(100)

        cluster = self.cluster(function_application({"count": 0}, add, while_leader=tick), clock=clock)
        cluster.advance(35)
        self.assertEqual(cluster.read_state(count), 3)
        cluster.close()
        clock.advance(1)  # deliver the messages in transit
        self.assertEqual(clock.getDelayedCalls(), [])

    def test_exception_in_apply_is_raised_to_the_test(self) -> None:
        self.assertRaises(ZeroDivisionError, self.cluster().propose, 0)
        self.flushLoggedErrors(ZeroDivisionError)

    def test_exception_in_background_work_is_raised_to_the_test(self) -> None:
        """A real node only logs some exceptions of background work, and pytest would not notice a log message."""

        async def fail(node: ConsensusNode, *_: object) -> None:
            await node.wait_until(count)
            raise KeyError("in the background")

        def subscribe(node: ConsensusNode) -> None:
            node.on_state_change(lambda change: count({}))

        works: list[dict[str, Any]] = [{"main": fail}, {"while_leader": fail}, {"main": subscribe}]
        for work in works:
            self.assertRaises(KeyError, self.cluster(function_application({"count": 0}, add, **work)).propose, 1)
        self.flushLoggedErrors(KeyError)


@dataclass(frozen=True)
class Account:
    cents: int

    def __post_init__(self) -> None:
        object.__setattr__(self, "cents", int(self.cents))

    @property
    def euros(self) -> float:
        return self.cents / 100


class FrozenInstanceTests(SynchronousTestCase):
    """A capture shares frozen instances with the state, so a change by force could get into an earlier snapshot."""

    def application(self, deposit: Callable[[dict[str, Account]], object]) -> Application:
        def apply(state: dict[str, Account], command: str | int) -> None:
            if isinstance(command, str):
                state[command] = Account(0)
            elif command:
                deposit(state)
            else:
                state["due"] = Account(0)

        return function_application(
            {},
            apply,
            state_type=dict[str, Account],
            next_timer=lambda state: 0 if "due" in state else None,
            on_timer=lambda state, _context: (state.pop("due"), deposit(state)),
        )

    def failure(self, command: int) -> str:
        """Change an instance by force, with a command that follows many others."""
        application = self.application(lambda state: object.__setattr__(state["29"], "cents", 1))
        with self.assertRaises(AssertionError) as raised, Cluster(application) as cluster:
            for number in range(30):
                cluster.propose(str(number))
            cluster.propose(command)
            cluster.advance(1)
        return str(raised.exception)

    def test_command_that_changes_a_frozen_instance_by_force_fails_the_test(self) -> None:
        self.assertIn("the command 7 has changed a frozen instance by force", self.failure(7))

    def test_timer_that_changes_a_frozen_instance_by_force_fails_the_test(self) -> None:
        self.assertIn("a timer has changed a frozen instance by force", self.failure(0))

    def test_forced_change_is_found_if_another_node_has_led_before(self) -> None:
        application = self.application(lambda state: object.__setattr__(state["a"], "cents", 1))
        with Cluster(application) as cluster:
            cluster.propose("a")
            cluster.transfer_leadership(cluster.wait_for_leader() % 3 + 1)
            error = self.assertRaises(AssertionError, cluster.propose, 7)
        self.assertIn("has changed a frozen instance by force", str(error))

    def test_constructor_may_set_attributes(self) -> None:
        with Cluster(self.application(lambda state: state.update(a=Account(state["a"].euros + 1)))) as cluster:  # type: ignore[arg-type]
            for command in ("a", 1, 1):
                cluster.propose(command)


class MisspellingWarningTests(SynchronousTestCase):
    def warnings(self, name: str, **timers: Any) -> list[str]:
        """Return the warnings about a machine that has a method of this name."""
        scheduler = type("Scheduler", (FunctionStateMachine,), {name: lambda self: None})
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            with Cluster(Application(lambda: scheduler({"count": 0}, add, **timers))) as cluster:
                cluster.propose(1)
        return [str(each.message) for each in caught if each.category is UserWarning]

    def test_name_that_is_similar_to_one_in_an_undeclared_contract_causes_one_warning(self) -> None:
        [text] = self.warnings("on_verison")
        self.assertRegex(text, "on_verison of Scheduler.* on_version, .* IStateVersions")

    def test_other_name_causes_no_warning(self) -> None:
        self.assertEqual(self.warnings("next_job"), [])

    def test_helper_beside_the_method_of_a_declared_contract_causes_no_warning(self) -> None:
        self.assertEqual(self.warnings("_on_timer", next_timer=lambda state: None, on_timer=lambda state, _: None), [])


class NewStateWarningTests(SynchronousTestCase):
    """``Cluster`` warns if ``apply`` returns a new state instead of changing the state in place."""

    def warnings(self, state: Any, apply: Any, *commands: Any) -> list[str]:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            with Cluster(function_application(state, apply)) as cluster:
                for command in commands:
                    cluster.propose(command)
        return [str(each.message) for each in caught if each.category is UserWarning]

    def test_apply_that_returns_a_new_state_causes_a_warning(self) -> None:
        for state, apply in (
            ({"count": 0}, lambda state, step: {"count": state["count"] + step}),
            ({}, lambda state, key: ({**state, key: True}, "added")),
            ([], lambda state, item: [*state, item]),
        ):
            [warning] = self.warnings(state, apply, 1, 2)
            self.assertIn("apply must change its first argument in place", warning)

    def test_result_that_only_resembles_a_new_state_causes_no_warning(self) -> None:
        """An ``apply`` that works in place may return a dict as its result, or an unchanged copy of the state."""

        def toggle(state: dict[str, bool], key: str) -> dict[str, bool]:
            if key:
                state[key] = True
            return {"done": bool(key)}

        self.assertEqual(self.warnings({}, toggle, "", "a", ""), [])
        self.assertEqual(self.warnings({"a": True}, toggle, ""), [])
        self.assertEqual(self.warnings({}, lambda state, _: dict(state), 1), [])


def test_long_results_that_differ_at_their_end_are_shown_there() -> None:
    numbers = itertools.count()
    application: Any = function_application({}, lambda _state, _command: f"{'x' * 500} number {next(numbers)}")
    with pytest.raises(AssertionError, match=r"number 0.* at node \d, but .*number 1"), Cluster(application) as cluster:
        cluster.propose("count")
        cluster.advance(1)
