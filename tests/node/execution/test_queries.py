"""Queries, through the nodes of a cluster in memory."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import attrs
import pytest
from twisted.internet.defer import Deferred

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus.testing import Cluster


@dataclass(frozen=True)
class Members(zc.Query[list[str]]):
    group: str


@attrs.frozen
class Count(zc.Query[int]):
    wrong: bool = False


def add(state: dict[str, list[str]], name: str) -> None:
    state.setdefault(name[0], []).append(name)


def run_query(state: dict[str, list[str]], query: Members | Count) -> object:
    if isinstance(query, Members):
        return state[query.group]
    return "many" if query.wrong else len(state)


GROUPS: zc.Application[str, None, dict[str, list[str]]] = function_application({}, add, query=run_query)


def test_query_sees_acknowledged_writes_and_adds_no_entry() -> None:
    with Cluster(GROUPS) as cluster:
        cluster.propose("ann")
        last = cluster.node().metrics().last_applied
        assert [cluster.at(node).query(Count()) for node in (1, 2, 3)] == [1, 1, 1]
        assert cluster.node().metrics().last_applied == last


def test_isolated_node_serves_only_stale_queries() -> None:
    with Cluster(GROUPS) as cluster:
        old = cluster.wait_for_leader()
        cluster.partition([old])
        cluster.propose("ann")
        assert cluster.at(old).query(Count(), stale=True) == 0
        with pytest.raises(zc.NotLeader):
            cluster.at(old).query(Count())


def test_changing_a_query_result_does_not_change_state() -> None:
    with Cluster(GROUPS) as cluster:
        cluster.propose("ann")
        cluster.query(Members("a")).clear()
        assert cluster.query(Members("a")) == ["ann"]


@pytest.mark.parametrize(
    ("query", "error", "text"),
    [
        (Members("z"), zc.CallFailed, "KeyError: 'z'"),
        (Count(wrong=True), zc.ConversionError, "result: expected int, got str"),
        ("count", TypeError, "subclass of Query"),
    ],
)
def test_failing_query_does_not_affect_other_queries(query: Any, error: type[Exception], text: str) -> None:
    with Cluster(GROUPS, 1) as cluster:
        failing, other = cluster.node().query(query), cluster.node().query(Count())
        with pytest.raises(error, match=text):
            cluster.wait(failing)
        assert cluster.wait(other) == 0


def test_deferred_query_result_is_cancelled_at_timeout() -> None:
    cancelled: list[object] = []
    application: zc.Application = function_application({}, add, query=lambda state, query: Deferred(cancelled.append))
    with Cluster(application, 1) as cluster:
        waiting = cluster.node().query(Count(), timeout=30)
        cluster.advance(29)
        assert not cancelled
        with pytest.raises(zc.DeadlineExceeded):
            cluster.wait(waiting, 2)
        assert cancelled


def test_query_without_a_query_function_raises_type_error() -> None:
    application: zc.Application = function_application({}, add)
    with Cluster(application, 1) as cluster, pytest.raises(TypeError, match="no query function"):
        cluster.query(Count())
    with pytest.raises(TypeError, match="needs a query function"):
        function_application({}, add, types=zc.declare_raft_types(client_queries=Count))


def test_declaration_refuses_client_types_that_the_application_cannot_serve() -> None:
    with pytest.raises(TypeError, match="client_commands must be a part of request"):
        zc.declare_raft_types(Members, client_commands=Members | Count)
    not_queries: Any = Count | str
    with pytest.raises(TypeError, match="subclass of Query"):
        zc.declare_raft_types(client_queries=not_queries)
