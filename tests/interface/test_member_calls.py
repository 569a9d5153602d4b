"""One suite of behaviour for all that have the calls for members.

Each test has a cluster of node 1 alone, which is the one that the subject asks, and node 2, which waits to be added.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.counter import COUNTER
from tests.kits.system import free_ports
from zlayer_consensus import aio, blocking, client, errors
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.testing import Cluster

TIMEOUT = 60.0
CONFIG = zc.ConsensusConfig(proposal_timeout=TIMEOUT, election_timeout_min_ms=30_000, election_timeout_max_ms=60_000)
"""Only the tests change the leader, and a transfer has time for a slow disk."""
SIMULATED = ["Cluster", "Cluster.at", "Cluster.client", "Cluster.aio_client", "ConsensusNode"]
REAL = ["blocking.Node", "aio.Node", "client.ClusterClient", "blocking.ApplicationClient", "aio.ApplicationClient"]


class Waited(blocking.MemberCalls):
    """Makes the calls of an object of another style. ``wait`` runs a call, and returns its result."""

    def __init__(self, target: zc.MemberCalls | aio.MemberCalls, wait: Any) -> None:
        self._target = target
        self._wait = wait

    def _administer(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self._wait(partial(getattr(self._target, name), *args, **kwargs))


def run(call: Any) -> Any:
    return asyncio.run(call())


Subject = tuple[blocking.MemberCalls, str]
"""The calls, and the peer address of node 2."""


def simulated_subject(name: str, stack: ExitStack) -> Subject:
    cluster = stack.enter_context(Cluster(COUNTER, 1))
    subjects: dict[str, blocking.MemberCalls] = {
        "Cluster": cluster,
        "Cluster.at": cluster.at(1),
        "Cluster.client": cluster.client(),
        "Cluster.aio_client": Waited(cluster.aio_client(), run),
        "ConsensusNode": Waited(cluster.node(1), lambda call: cluster.wait(call())),
    }
    return subjects[name], cluster.start_node().peer_address


def real_subject(name: str, stack: ExitStack, directory: Path) -> Subject:
    peer, address, other = (f"127.0.0.1:{port}" for port in free_ports(3))
    arguments: Any = 1, [zc.InitialMember(1, peer, address)], directory / "1", COUNTER
    second: blocking.Node = blocking.Node(
        2, {2: other}, directory / "2", COUNTER, config=CONFIG, join=[peer], wait=False
    )
    stack.enter_context(suppress(errors.NodeRemoved))
    stack.callback(second.start().shutdown)
    if name == "aio.Node":
        of_asyncio: aio.Node = run(aio.Node(*arguments, config=CONFIG).start)
        stack.callback(run, of_asyncio.shutdown)
        return Waited(of_asyncio, run), other
    node: blocking.Node = stack.enter_context(blocking.Node(*arguments, config=CONFIG))
    if name == "client.ClusterClient":
        reactor = private_reactor()
        twisted = reactor.call(lambda: client.ClusterClient(reactor, [address], timeout=TIMEOUT))
        stack.callback(reactor.call, twisted.close)
        return Waited(twisted, reactor.call), other
    if name == "blocking.ApplicationClient":
        return stack.enter_context(blocking.ApplicationClient(COUNTER, [address], timeout=TIMEOUT)), other
    if name == "aio.ApplicationClient":
        awaited = aio.ApplicationClient(COUNTER, [address], timeout=TIMEOUT)
        stack.callback(run, awaited.close)
        return Waited(awaited, run), other
    return node, other


@pytest.fixture(params=[*SIMULATED, *(pytest.param(name, marks=pytest.mark.slow) for name in REAL)])
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    with ExitStack() as stack:
        name = request.param
        yield simulated_subject(name, stack) if name in SIMULATED else real_subject(name, stack, tmp_path)


def roles(membership: Any) -> dict[int, str]:
    return {each.node_id: each.role for each in membership.members}


def refusal(call: Any, *args: Any, **kwargs: Any) -> str:
    with pytest.raises(errors.MembershipRefused) as raised:
        call(*args, **kwargs)
    return raised.value.reason


def test_member_is_added_moved_made_the_leader_demoted_and_removed(subject: Subject) -> None:
    calls, address = subject
    assert (calls.wait_for_leader(), calls.wait_for_leader(timeout=0)) == (1, 1)
    assert roles(calls.add_member("node-2", address)) == {1: "voter", 2: "voter"}
    assert calls.snapshot().index > 0
    assert calls.transfer_leadership("node-2") == 2
    assert calls.remove_member("node-1", retain=True).learner_ids == {1}
    assert calls.promote_member("node-1").voter_ids == {1, 2}
    assert calls.transfer_leadership() == 1
    moved = calls.move_member("node-2", address).member("node-2")
    assert moved is not None
    assert (moved.node_id, moved.peer_address) == (2, address)
    assert roles(calls.remove_member(2)) == roles(calls.members()) == {1: "voter"}


def test_impossible_and_invalid_calls_change_nothing(subject: Subject) -> None:
    calls, address = subject
    before = calls.add_member(2, address, role="learner")
    assert roles(before) == {1: "voter", 2: "learner"}
    move = partial(calls.move_member, peer_address=address)
    changes: list[Any] = [calls.promote_member, move, calls.replace_member, calls.remove_member]
    for call in (*changes, calls.transfer_leadership):
        assert [refusal(call, each) for each in (9, "node-9")] == ["unknown_member"] * 2
        for member in (0, True, 1.0, "", "2", "../status"):
            with pytest.raises(ValueError, match="member must be"):
                call(member)
        with pytest.raises(ValueError, match="timeout"):
            call(2, timeout=-1)
    assert refusal(calls.remove_member, "node-2", retain=True) == "invalid"
    assert refusal(calls.add_member, 2, address, wait=False) == "duplicate"
    with pytest.raises(ValueError, match="role must be"):
        calls.add_member(3, address, role="observer")  # type: ignore[arg-type]
    assert calls.members() == before
    assert roles(calls.remove_member("node-2")) == {1: "voter"}


def test_voter_that_is_added_without_waiting_gets_its_vote_later() -> None:
    with Cluster(COUNTER) as cluster:
        added = cluster.add_member(4, cluster.start_node().peer_address, wait=False)
        assert added.learner_ids == {4}
        cluster.advance_until(lambda: cluster.members().voter_ids == {1, 2, 3, 4})


@pytest.mark.slow
def test_without_a_majority_only_the_calls_of_one_member_work() -> None:
    with Cluster(COUNTER) as cluster:
        cluster.partition([1], [2])
        cluster.advance(10)
        subjects: list[blocking.MemberCalls] = [cluster, cluster.at(1), cluster.client()]
        for calls in subjects:
            for timeout in (0, 5):
                with pytest.raises(zc.DeadlineExceeded):
                    calls.wait_for_leader(timeout=timeout)
            with pytest.raises(zc.NotLeader):
                calls.remove_member(3, timeout=1)
            assert calls.members().voter_ids == {1, 2, 3}
            assert calls.snapshot().index > 0


def test_client_finds_the_leader_although_the_first_member_is_cut_off() -> None:
    with Cluster(COUNTER) as cluster:
        cluster.partition([1])
        cluster.advance(10)
        assert cluster.client().wait_for_leader(timeout=1) == cluster.wait_for_leader()


def test_true_is_not_taken_for_the_id_of_a_learner() -> None:
    with Cluster(COUNTER) as cluster:
        cluster.remove_member(1, retain=True)
        with pytest.raises(ValueError, match="member must be"):
            cluster.remove_member(True)
