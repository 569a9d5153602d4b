"""Neither a wait for a function nor a stale read sees a state that is older than its caller can expect."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus.testing import Cluster


@dataclass
class Count(zc.Query[int]):
    pass


def add(state: dict[str, int], amount: int) -> None:
    state["count"] += amount


def count_of(state: dict[str, int], _query: object = None) -> int:
    return state["count"]


TYPES: Any = zc.declare_raft_types(int, client_queries=Count)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(function_application({"count": 0}, add, TYPES, query=count_of)) as cluster:
        cluster.propose(3)
        cluster.advance(1)
        yield cluster


@pytest.fixture
def follower(cluster: Cluster) -> int:
    return cluster.wait_for_leader() % 3 + 1


class TestWaitForAFunction:
    def test_it_never_sees_a_state_that_lacks_an_acknowledged_write(self, cluster: Cluster, follower: int) -> None:
        cluster.partition([follower])
        cluster.propose(-3)
        waiting = cluster.node(follower).wait_until(count_of)
        results: list[int] = []
        waiting.addCallback(results.append)
        cluster.advance(30)  # longer than the timeout of a read
        cluster.heal()
        cluster.advance(5)
        assert results == []

        cluster.propose(7)
        cluster.wait(waiting)
        assert results == [7]

    def test_it_does_not_see_the_states_that_a_restart_replays(self, cluster: Cluster, follower: int) -> None:
        cluster.crash(follower)
        cluster.propose(-3)
        cluster.restart(follower)
        with pytest.raises(zc.DeadlineExceeded):
            cluster.wait(cluster.node(follower).wait_until(count_of, timeout=5))

    def test_timeout_of_0_checks_the_newest_state_once(self, cluster: Cluster, follower: int) -> None:
        node = cluster.node(follower)
        assert cluster.wait(node.wait_until(count_of, timeout=0)) == 3
        cluster.propose(-3)
        with pytest.raises(zc.DeadlineExceeded):
            cluster.wait(node.wait_until(count_of, timeout=0))

    def test_it_catches_up_only_once(self, cluster: Cluster, follower: int) -> None:
        """So it ends in the step in which the entry is applied, without asking the leader again."""
        node = cluster.node(follower)
        results: list[bool] = []
        node.wait_until(lambda state: count_of(state) == 4).addCallback(results.append)
        cluster.advance(1)
        node.on_state_change(lambda _change: cluster.partition([follower]))
        cluster.propose(1)
        cluster.advance(1)
        assert results == [True]

    @pytest.mark.parametrize("seconds", [0, 1, 10.02])
    def test_it_fails_if_the_node_stops_while_it_catches_up(
        self, cluster: Cluster, follower: int, seconds: float
    ) -> None:
        cluster.partition([follower])
        waiting = cluster.node(follower).wait_until(count_of)
        cluster.advance(seconds)
        cluster.crash(follower)
        with pytest.raises(zc.NodeStopped):
            cluster.wait(waiting)


class TestStaleReadAtAnEmptyNode:
    @pytest.fixture
    def empty(self, cluster: Cluster, follower: int) -> int:
        cluster.crash(follower, lose_disk=True)
        cluster.restart(follower)
        return follower

    def test_it_fails_at_its_timeout(self, cluster: Cluster, empty: int) -> None:
        with pytest.raises(zc.DeadlineExceeded):
            cluster.at(empty).read_state(count_of, stale=True, timeout=2)
        with pytest.raises(zc.DeadlineExceeded):
            cluster.at(empty).query(Count(), stale=True, timeout=2)

    def test_it_ends_once_the_node_is_a_member(self, cluster: Cluster, empty: int) -> None:
        node = cluster.node(empty)
        reads = [node.read_state(count_of, stale=True, timeout=60), node.query(Count(), stale=True, timeout=60)]
        cluster.advance(10)
        cluster.replace_member(empty)
        assert [cluster.wait(each) for each in reads] == [3, 3]

    @pytest.mark.parametrize("kind", ["blocking", "aio"])
    def test_client_gets_no_answer_from_it(self, cluster: Cluster, empty: int, kind: str) -> None:
        for other in {1, 2, 3} - {empty}:
            cluster.crash(other)
        with pytest.raises(zc.TemporaryError):
            if kind == "aio":
                asyncio.run(cluster.aio_client().query(Count(), stale=True, timeout=5))
            else:
                cluster.client().query(Count(), stale=True, timeout=5)


@pytest.mark.parametrize("empty", [1, 2, 3])
def test_client_gets_a_stale_answer_from_another_member_than_an_empty_one(cluster: Cluster, empty: int) -> None:
    cluster.crash(empty, lose_disk=True)
    cluster.restart(empty)
    assert cluster.client().query(Count(), stale=True) == 3


def test_stale_read_of_a_member_needs_no_leader_after_a_restart(cluster: Cluster) -> None:
    cluster.propose(0)  # the commit index is stored with the next entry
    cluster.advance(1)
    for node_id in (1, 2, 3):
        cluster.crash(node_id)
    cluster.restart(1)
    assert cluster.at(1).query(Count(), stale=True) == 3
