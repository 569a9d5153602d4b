"""Tests for ``watch``, and for ``wait_until`` with a query."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import zlayer_consensus as zc
from tests.kits.applications.queue_machine import CALLS, QUEUE
from tests.kits.cases import waiting_queries
from zlayer_consensus.testing import Cluster


class WaitingTests(waiting_queries.WaitingCases):
    application = QUEUE
    calls = CALLS

    def runs_at(self, node: zc.ConsensusNode) -> int:
        return node.metrics().methods["Matching"].evaluations


@dataclass
class Above(zc.Query[bool]):
    """A query that the application does not declare, so that only the node's own program can ask it."""

    limit: Any


def evaluations_for_one_write(queries: list[Above]) -> int:
    asked = []

    def query(items: list[int], above: Above) -> bool:
        asked.append(above)
        return bool(items)

    application = zc.Application(lambda: zc.FunctionStateMachine([], list.append), query=query)
    with Cluster(application, 1) as cluster:
        node = cluster.node(cluster.wait_for_leader())
        waits = [node.wait_until(each) for each in queries]
        cluster.advance(0.1)
        asked.clear()
        cluster.wait(node.propose(1))
        assert all(cluster.wait(each) for each in waits)
    return len(asked)


def test_equal_queries_that_no_client_may_send_share_an_evaluation() -> None:
    assert evaluations_for_one_write([Above(limit) for limit in (1, 1, 1, 2, 2, True)]) == 3


def test_queries_that_cannot_be_encoded_are_evaluated_singly() -> None:
    assert evaluations_for_one_write([Above(min), Above(max)]) == 2
