"""The status has figures for each class of command and query of a state machine."""

from __future__ import annotations

from dataclasses import dataclass

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.kits.examples import example
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus.errors import CallFailed
from zlayer_consensus.storage import MemStateMachine
from zlayer_consensus.testing import Cluster


@dataclass(frozen=True)
class Work(zc.Command[None]):
    seconds: float


@dataclass(frozen=True)
class Refuse(zc.Command[None]):
    pass


@dataclass(frozen=True)
class Ask(zc.Query[int]):
    outcome: str


class CountTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.later = Deferred()
        types = zc.declare_raft_types(Work | Refuse, local_queries=Ask)
        application = zc.Application(lambda: zc.FunctionStateMachine({}, self.apply), types=types, query=self.query)
        self.cluster.application = application
        self.cluster.make_machine = lambda: MemStateMachine(application.make_machine())
        self.leader = self.cluster.bootstrap(1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def apply(self, _state, command):
        if isinstance(command, Refuse):
            raise zc.DomainError("no", "refused")
        self.cluster.clock.rightNow += command.seconds

    def query(self, _state, query):
        self.cluster.clock.rightNow += 0.001
        if query.outcome == "refusal":
            raise zc.DomainError("no", "refused")
        return {"result": 1, "later": self.later}[query.outcome]

    def test_every_member_counts_each_command_once_with_its_time(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        for _ in range(2):
            self.cluster.result(self.leader.propose(Work(0.002), session=session, sequence=1))
        self.cluster.result(self.follower.propose(Work(0.003)))
        self.cluster.error(self.leader.propose(Refuse()), zc.DomainError)
        self.cluster.run(1.0)

        for node in self.cluster.nodes.values():
            methods = node.metrics().methods
            found = {name: (each.calls, each.refused, each.failed) for name, each in methods.items()}
            self.assertEqual(found, {"Work": (2, 0, 0), "Refuse": (1, 1, 0)})
            self.assertAlmostEqual(methods["Work"].seconds, 0.005)

    def test_node_that_answers_counts_each_outcome_of_a_query(self) -> None:
        self.cluster.result(self.follower.query(Ask("result")))
        self.cluster.error(self.follower.query(Ask("refusal"), stale=True), zc.DomainError)
        self.cluster.error(self.follower.query(Ask("bug")), CallFailed)
        late = self.follower.query(Ask("later"), stale=True)
        self.later.errback(zc.DomainError("no", "refused later"))
        self.cluster.error(late, zc.DomainError)

        counts = self.follower.metrics().methods["Ask"]
        self.assertEqual((counts.calls, counts.refused, counts.failed, counts.exception), (4, 2, 1, "KeyError"))
        self.assertAlmostEqual(counts.seconds, 0.004)
        self.assertEqual(self.leader.metrics().methods, {})


class TimerTests(SynchronousTestCase):
    def test_timers_are_counted(self) -> None:
        reservations = example("reservations")
        cluster = self.enterContext(Cluster(reservations.application, 1))
        cluster.propose(reservations.Reserve("A1", 1))
        cluster.skip(5)
        calls = {name: each.calls for name, each in cluster.node(1).metrics().methods.items()}
        self.assertEqual(calls, {"Reserve": 1, "on_timer": 1})
