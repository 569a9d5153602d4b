"""A caller may fire a Deferred itself, as a timeout does with ``callLater(5, deferred.errback, error)``."""

from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

import zlayer_consensus as zc
from tests.kits.cases import fired_by_caller
from tests.kits.cases.fired_by_caller import fire
from zlayer_consensus._util.deferreds import for_caller
from zlayer_consensus.testing import Cluster


@dataclass
class Add:
    pass


@dataclass
class Count(zc.Query[int]):
    pass


MACHINE = zc.Application(
    lambda: zc.FunctionStateMachine([], lambda state, command: state.append(command), state_type=list[Add]),
    types=zc.declare_raft_types(Add, client_commands=Add, client_queries=Count),
    query=lambda state, query: len(state),
)


class TestStateMachine(fired_by_caller.FiredCases):
    application = MACHINE
    add = Add()
    count = Count()

    def test_proposal_that_was_fired_before_it_was_sent_is_never_applied(self) -> None:
        with Cluster(MACHINE) as cluster:
            leader = cluster.wait_for_leader()
            follower = leader % 3 + 1
            cluster.partition([follower])
            fire(cluster.node(follower).propose(Add()), Failure(TimeoutError()))
            cluster.heal()
            cluster.advance(3)
            assert cluster.query(Count()) == 0

    def test_work_of_the_leader_may_fire_its_proposals_also_after_its_term(self) -> None:
        leaderships = []

        async def work(node: Any, leadership: Any) -> None:
            leaderships.append(leadership)

        with Cluster(MACHINE) as cluster:
            node = cluster.node(cluster.wait_for_leader())
            end = node.while_leader(work)
            cluster.advance_until(lambda: leaderships)
            fire(leaderships[0].propose(Add()), Failure(TimeoutError()))
            cluster.advance(1)
            end()
            fire(leaderships[0].propose(Add()), Failure(TimeoutError()))
            cluster.advance(1)
            cluster.propose(Add())

    def test_cancelled_work_cleans_up_before_its_caller_is_notified(self) -> None:
        cleanup: Deferred[None] = Deferred()

        async def work() -> None:
            try:
                await Deferred()
            finally:
                await cleanup

        results: list[Any] = []
        deferred = for_caller(Deferred.fromCoroutine)(work()).addBoth(results.append)
        deferred.cancel()
        assert results == []
        cleanup.callback(None)
        assert results[0].check(CancelledError)
