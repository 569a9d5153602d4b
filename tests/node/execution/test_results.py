"""Results of commands and reads are copies, and are the same whichever node is asked."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from functools import partial
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, parts
from zlayer_consensus.errors import (
    ApplyFailed,
    ConsensusError,
    DomainError,
    OutcomeUnknown,
    ResultUnavailable,
)
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import FunctionStateMachine, MemStateMachine

WHEN = datetime(2024, 2, 29, tzinfo=UTC)


class Unencodable:
    """A type that no codec supports."""


class Size(Enum):
    LARGE = "large"


@dataclass
class Taken(DomainError):
    """Its constructor does not call that of ``DomainError``."""

    seat: str
    size: Size


def apply(state: dict[str, Any], command: Any) -> Any:
    """Execute a test command. ``state["jobs"]`` is a list of dicts."""
    jobs = state.setdefault("jobs", [])
    match command:
        case ["add", job]:
            jobs.append(job)
            return jobs[-1]
        case ["all"]:
            return state
        case ["set"]:
            jobs.append({"names": ["a"]})
            return {"when": WHEN, "names": {"a", "b"}, "pair": (1, 2)}
        case ["ours"]:
            jobs.append({"ours": 1})
            return {"it": [Unencodable()]}
        case ["refuse"]:
            raise DomainError("sold_out", "none left", {"jobs": jobs, "names": {"a"}})
        case ["refuse strangely"]:
            raise DomainError("sold_out", "none left", {"it": Unencodable(), "count": 1})
        case ["refuse with a dataclass"]:
            raise Taken("A1", Size.LARGE)
        case ["refuse at length"]:
            raise DomainError("sold_out", "none left", {"it": [[]] * 20_000})
        case ["count"]:
            jobs.append({})
            return [[]] * 70_000
        case ["refuse with a list"]:
            raise DomainError("sold_out", "none left", ["a"])  # type: ignore[arg-type]
        case ["look up", key]:
            return state[key]
        case ["environment", kind]:
            raise {"memory": MemoryError, "deep": RecursionError}[kind]
    raise AssertionError(command)


class ResultTestCase(SynchronousTestCase):
    """Three nodes, and every way to propose a command."""

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cluster.make_machine = lambda: MemStateMachine(FunctionStateMachine({}, apply))
        self.leader = self.cluster.bootstrap(1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def ways(self) -> list[Callable[[Any], Any]]:
        """Return functions that propose at a leader or a follower.

        They use the node's own session, no session, or the caller's session, for a first attempt or for a retry.
        """

        def in_session(node: ConsensusNode, again: ConsensusNode | None) -> Callable[[Any], Any]:
            session = self.cluster.result(self.leader.register_session())

            def propose(command: Any) -> Any:
                first = node.propose(command, session=session, sequence=1)
                if again is None:
                    return first
                self.cluster.outcome(first)
                return again.propose(command, session=session, sequence=1)

            return propose

        leader, follower = self.leader, self.follower
        return [
            leader.propose,
            follower.propose,
            partial(leader.propose, retry=False),
            partial(follower.propose, retry=False),
            in_session(leader, None),
            in_session(follower, None),
            in_session(leader, follower),
            in_session(follower, leader),
        ]

    def assert_healthy(self) -> None:
        """Check that every node is running and that all have the same state."""
        self.cluster.settle()
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False] * 3)
        first, second, third = self.cluster.states()
        self.assertEqual((first, first), (second, third))


class IsolationTests(ResultTestCase):
    """No caller gets a reference into a replica's state."""

    def test_changing_a_result_does_not_change_state(self) -> None:
        ways = self.ways()
        for propose in ways:
            result = self.cluster.result(propose(["add", {"name": "a"}]))
            result["name"] = "changed"
        everything = self.cluster.result(self.leader.propose(["all"]))
        everything["jobs"].clear()
        self.assert_healthy()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}] * len(ways)})

    def test_changing_a_command_after_proposing_does_not_change_state(self) -> None:
        job = {"name": "a"}
        for node in (self.leader, self.follower):
            waiting = node.propose(["add", job])
            job["name"] = "b"
            self.cluster.result(waiting)
            job["name"] = "a"
        job["name"] = "c"
        self.assert_healthy()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}] * 2})

    def test_changing_error_details_does_not_change_state(self) -> None:
        self.cluster.result(self.leader.propose(["add", {"name": "a"}]))
        for propose in self.ways():
            error = self.cluster.error(propose(["refuse"]), DomainError)
            self.assertIs(type(error), DomainError)
            self.assertEqual((error.reason, error.message), ("sold_out", "none left"))
            self.assertEqual(error.details, {"jobs": [{"name": "a"}], "names": {"a"}})
            error.details["jobs"].append("changed")
        self.assert_healthy()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}]})

    def test_changing_a_read_result_does_not_change_state(self) -> None:
        self.cluster.result(self.leader.propose(["add", {"name": "a"}]))
        self.cluster.settle()
        for stale in (False, True):
            for node in (self.leader, self.follower):
                waiting = node.read_state(lambda state: state["jobs"], stale=stale)
                self.cluster.result(waiting)[0]["name"] = "changed"
        self.assert_healthy()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}]})


class ConversionTests(ResultTestCase):
    """What ``apply`` may return does not depend on the node that the caller uses."""

    def test_sets_datetimes_and_tuples_are_returned_on_every_node(self) -> None:
        for propose in self.ways():
            result = self.cluster.result(propose(["set"]))
            self.assertEqual(result, {"when": WHEN, "names": {"a", "b"}, "pair": (1, 2)})
        self.assert_healthy()

    def test_unencodable_result_is_unavailable_and_stops_no_node(self) -> None:
        """The error says that the command was executed, and a retry gets the same error without executing it again."""
        problem = "response['it'][0]: a value of type Unencodable cannot be converted"
        for count, propose in enumerate(self.ways(), 1):
            error = self.cluster.error(propose(["ours"]), ResultUnavailable)
            self.assertIn(problem, str(error))
            self.assertIn(f"executed at entry {error.index}", str(error))
            self.assert_healthy()
            self.assertEqual(self.cluster.states()[0]["jobs"], [{"ours": 1}] * count)

    @pytest.mark.slow
    def test_result_with_too_many_items_is_unavailable(self) -> None:
        """Results are limited because a node that forwarded the command decodes them in one turn of the event loop."""
        for propose in self.ways():
            error = self.cluster.error(propose(["count"]), ResultUnavailable)
            self.assertIn("more than 65536 items", str(error))
        for propose in self.ways():
            error = self.cluster.error(propose(["refuse at length"]), DomainError)
            self.assertIn("more than 16384 items", error.details["it"])
        self.assert_healthy()
        self.assertEqual(len(self.cluster.states()[0]["jobs"]), len(self.ways()))

    def test_retried_command_gets_same_error_from_new_leader(self) -> None:
        """A retry in a session gets the same ``ResultUnavailable`` as the first attempt, even after a failover."""
        session = self.cluster.result(self.leader.register_session())

        def ask(node: ConsensusNode) -> ConsensusError:
            waiting = node.propose(["ours"], session=session, sequence=1)
            error: ConsensusError = self.cluster.error(waiting, ResultUnavailable)
            return error

        first = ask(self.leader)
        self.cluster.crash(self.leader.node_id)
        again = ask(self.cluster.leader())
        self.assertEqual(again.attributes(), first.attributes())
        self.cluster.settle()
        tables = {tuple(parts(node).applied.sessions.snapshot()) for node in self.cluster.nodes.values()}
        self.assertEqual(len(tables), 1)

    def test_refusal_arrives_as_one_whatever_it_contains(self) -> None:
        for command, expected in (
            ("refuse strangely", ("sold_out", {"it": "(a value of type Unencodable cannot be sent)", "count": 1})),
            ("refuse with a list", ("sold_out", {})),
            ("refuse with a dataclass", ("Taken", {"seat": "A1", "size": "large"})),
        ):
            for propose in self.ways():
                error = self.cluster.error(propose([command]), DomainError)
                self.assertEqual((error.reason, error.details), expected)
        self.assert_healthy()


class ExceptionTests(SynchronousTestCase):
    """Other nodes may have executed the command, so an exception cannot be its result."""

    def test_exception_in_apply_stops_node(self) -> None:
        for command in (["look up", "nothing"], ["environment", "memory"], ["environment", "deep"]):
            with self.subTest(command):
                cluster = NodeCluster(self)
                cluster.make_machine = lambda: MemStateMachine(FunctionStateMachine({}, apply))
                node = cluster.bootstrap(1)
                session = cluster.result(node.register_session())
                cluster.error(node.propose(command, session=session, sequence=1), OutcomeUnknown)
                self.assertIsInstance(cluster.result(node.when_stopped()), ApplyFailed)
                self.assertEqual(len(self.flushLoggedErrors()), 1)

    def test_undecodable_command_stops_node(self) -> None:
        """A decoding error cannot be the command's result, because a node of another version may decode the command."""
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(FunctionStateMachine({}, apply))
        node = cluster.bootstrap(1)
        self.patch(node._types, "decode_request", lambda data: 1 / 0)
        cluster.error(node.propose(["all"], retry=False), OutcomeUnknown)
        cause: Any = cluster.result(node.when_stopped())
        self.assertIsInstance(cause, ApplyFailed)
        self.assertEqual(cause.command, "a command that does not decode (5 bytes)")
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
