"""What callers get of a command and of the state: the same at every node, and their own."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import ApplyFailed, ConsensusError, DomainError, OutcomeUnknown, ResultUnavailable
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import MemStateMachine

from ...kits.node_cluster import NodeCluster, parts

WHEN = datetime(2024, 2, 29, tzinfo=UTC)


class Ours:
    """What no codec knows."""


class SoldOut(DomainError):
    """A refusal with a type of its own."""


def apply(state: dict[str, Any], command: Any) -> Any:
    """Do what the command says; ``state["jobs"]`` is a list of dicts."""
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
            return {"it": [Ours()]}
        case ["refuse"]:
            raise SoldOut("sold_out", "none left", {"jobs": jobs, "names": {"a"}})
        case ["refuse strangely"]:
            raise SoldOut("sold_out", "none left", {"it": Ours()})
        case ["refuse at length"]:
            raise SoldOut("sold_out", "none left", {"it": [[]] * 20_000})
        case ["count"]:
            jobs.append({})
            return [[]] * 70_000
        case ["refuse with a list"]:
            raise SoldOut("sold_out", "none left", ["a"])  # type: ignore[arg-type]
        case ["look up", key]:
            return state[key]
        case ["environment", kind]:
            raise {"memory": MemoryError, "deep": RecursionError, "disk": OSError}[kind]
        case ["hidden environment"]:
            try:
                raise MemoryError
            except MemoryError as error:
                raise KeyError("x") from error
    raise AssertionError(command)


class ResultTestCase(SynchronousTestCase):
    """Three nodes, and every way to ask for a command."""

    exceptions_are_results = False

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cluster.make_machine = lambda: MemStateMachine(
            {}, apply, exceptions_are_results=self.exceptions_are_results
        )
        self.lead = self.cluster.begin(1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def ways(self) -> list[Callable[[Any], Any]]:
        """Return functions that propose a command: at each node, outside of sessions, within one, and once more."""

        def in_session(node: ConsensusNode, again: ConsensusNode | None) -> Callable[[Any], Any]:
            session = self.cluster.result(self.lead.register_session())

            def propose(command: Any) -> Any:
                first = node.propose(command, session=session, sequence=1)
                if again is None:
                    return first
                self.cluster.outcome(first)
                return again.propose(command, session=session, sequence=1)

            return propose

        lead, follower = self.lead, self.follower
        return [
            lead.propose,
            follower.propose,
            in_session(lead, None),
            in_session(follower, None),
            in_session(lead, follower),
            in_session(follower, lead),
        ]

    def assert_well(self) -> None:
        """Every node runs, and all have the same state."""
        self.cluster.settle()
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False] * 3)
        first, second, third = self.cluster.states()
        self.assertEqual((first, first), (second, third))


class OwnResultTests(ResultTestCase):
    """Nobody has the state of a replica in hand."""

    def test_the_callers_changes_do_not_reach_the_state(self) -> None:
        for propose in self.ways():
            result = self.cluster.result(propose(["add", {"name": "a"}]))
            result["name"] = "changed"
        everything = self.cluster.result(self.lead.propose(["all"]))
        everything["jobs"].clear()
        self.assert_well()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}] * 6})

    def test_the_proposers_request_stays_its_own(self) -> None:
        """It may change what it has proposed; and what apply stores is not the caller's object."""
        job = {"name": "a"}
        for node in (self.lead, self.follower):
            waiting = node.propose(["add", job])
            job["name"] = "b"
            self.cluster.result(waiting)
            job["name"] = "a"
        job["name"] = "c"
        self.assert_well()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}] * 2})

    def test_a_refusal_does_not_give_the_state_away(self) -> None:
        self.cluster.result(self.lead.propose(["add", {"name": "a"}]))
        for propose in self.ways():
            error = self.cluster.error(propose(["refuse"]), DomainError)
            self.assertIs(type(error), DomainError)
            self.assertEqual((error.reason, error.message), ("sold_out", "none left"))
            self.assertEqual(error.details, {"jobs": [{"name": "a"}], "names": {"a"}})
            error.details["jobs"].append("changed")
        self.assert_well()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}]})

    def test_what_is_read_is_the_readers_own(self) -> None:
        self.cluster.result(self.lead.propose(["add", {"name": "a"}]))
        self.cluster.settle()
        for linearizable in (True, False):
            for node in (self.lead, self.follower):
                waiting = node.read_state(lambda state: state["jobs"], linearizable=linearizable)
                self.cluster.result(waiting)[0]["name"] = "changed"
        self.assert_well()
        self.assertEqual(self.cluster.states()[0], {"jobs": [{"name": "a"}]})


class ConversionTests(ResultTestCase):
    """What apply may return does not depend on who asks."""

    def test_sets_moments_and_tuples_come_back_everywhere(self) -> None:
        for propose in self.ways():
            result = self.cluster.result(propose(["set"]))
            self.assertEqual(result, {"when": WHEN, "names": {"a", "b"}, "pair": (1, 2)})
        self.assert_well()

    def test_a_result_that_does_not_convert_stops_nobody(self) -> None:
        """It says that the command was carried out; a retry hears the same, and does nothing."""
        problem = "response['it'][0]: a value of type Ours cannot be converted"
        for count, propose in enumerate(self.ways(), 1):
            error = self.cluster.error(propose(["ours"]), ResultUnavailable)
            self.assertIn(problem, str(error))
            self.assertIn(f"executed at entry {error.index}", str(error))
            self.assert_well()
            self.assertEqual(self.cluster.states()[0]["jobs"], [{"ours": 1}] * count)

    def test_a_result_of_too_many_values(self) -> None:
        """A node that has forwarded a command decodes the result in one turn of the event loop."""
        for propose in self.ways():
            error = self.cluster.error(propose(["count"]), ResultUnavailable)
            self.assertIn("more than 65536 items", str(error))
        for propose in self.ways():
            error = self.cluster.error(propose(["refuse at length"]), ResultUnavailable)
            self.assertIn("more than 16384 items", str(error))
        self.assert_well()
        self.assertEqual(len(self.cluster.states()[0]["jobs"]), len(self.ways()))

    def test_a_retry_hears_the_same_whoever_leads(self) -> None:
        session = self.cluster.result(self.lead.register_session())

        def ask(node: ConsensusNode) -> ConsensusError:
            waiting = node.propose(["ours"], session=session, sequence=1)
            error: ConsensusError = self.cluster.error(waiting, ResultUnavailable)
            return error

        first = ask(self.lead)
        self.cluster.crash(self.lead.node_id)
        again = ask(self.cluster.leader())
        self.assertEqual(again.attributes(), first.attributes())
        self.cluster.settle()
        tables = {tuple(parts(node).applied.sessions.snapshot()) for node in self.cluster.nodes.values()}
        self.assertEqual(len(tables), 1)

    def test_a_refusal_that_does_not_convert(self) -> None:
        for propose in self.ways():
            error = self.cluster.error(propose(["refuse strangely"]), ResultUnavailable)
            self.assertIn("['it']: a value of type Ours", str(error))
        for propose in self.ways():
            error = self.cluster.error(propose(["refuse with a list"]), ResultUnavailable)
            self.assertIn("the details of a refusal must be a dict, not a list", str(error))
        self.assert_well()


class RaisingTests(ResultTestCase):
    """An application that promised that apply changes nothing when it raises."""

    exceptions_are_results = True

    def test_an_exception_is_a_result(self) -> None:
        """The same at every node, and in sessions."""
        for propose in self.ways():
            error = self.cluster.error(propose(["look up", "nothing"]), DomainError)
            self.assertEqual((error.reason, error.message, error.details), ("KeyError", "'nothing'", {}))
        self.assert_well()

    def test_what_the_machine_lacks_is_no_result(self) -> None:
        """Others may have had the memory, and carried the command out."""
        for command in (
            ["environment", "memory"],
            ["environment", "deep"],
            ["environment", "disk"],
            ["hidden environment"],
        ):
            with self.subTest(command):
                cluster = NodeCluster(self)
                cluster.make_machine = lambda: MemStateMachine({}, apply, exceptions_are_results=True)
                node = cluster.begin(1)
                session = cluster.result(node.register_session())
                cluster.error(node.propose(command, session=session, sequence=1), OutcomeUnknown)
                self.assertIsInstance(cluster.result(node.when_stopped()), ApplyFailed)
                self.assertEqual(len(self.flushLoggedErrors()), 1)

    def test_what_is_handled_around_it_is_no_cause(self) -> None:
        """Commands may be applied from within somebody's handling of an error."""
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine({}, apply, exceptions_are_results=True)
        node = cluster.begin(1)
        try:
            raise OSError
        except OSError:
            error = cluster.error(node.propose(["look up", "nothing"]), DomainError)
        self.assertEqual(error.reason, "KeyError")

    def test_a_command_that_does_not_decode_is_no_result(self) -> None:
        """Another version may be able to read it."""
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine({}, apply, exceptions_are_results=True)
        node = cluster.begin(1)
        self.patch(node._types, "decode_request", lambda data: 1 / 0)
        cluster.error(node.propose(["all"]), OutcomeUnknown)
        cause: Any = cluster.result(node.when_stopped())
        self.assertIsInstance(cause, ApplyFailed)
        self.assertEqual(cause.command, "a command that does not decode (5 bytes)")
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
