"""An embedded node of ``blocking`` or ``aio`` whose state differs from that of the other two."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.totals import BAD, GOOD, Add, HasReached, Total
from tests.kits.real_nodes.deployment import wait_for
from tests.kits.system import free_ports
from zlayer_consensus import aio, blocking
from zlayer_consensus._adapters import node as adapter
from zlayer_consensus.errors import DeadlineExceeded, MainFailed, StandsAside

pytestmark = pytest.mark.slow

TIMEOUT = 60.0
CONFIG = zc.ConsensusConfig(digest_interval=0.2)


class Members:
    """Two right members that run, and the means to start a third."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self._members = [zc.InitialMember(n, f"127.0.0.1:{port}") for n, port in enumerate(free_ports(3), 1)]
        self.first = self.start(1, GOOD, wait=False)
        self.second = self.start(2, GOOD, wait=False)

    def make(self, kind: Callable[..., Any], node_id: int, application: zc.Application, **options: Any) -> Any:
        directory = self._directory / str(node_id)
        options.setdefault("config", CONFIG)
        return kind(node_id, self._members, directory, application, exit_on_failure=False, **options)

    def start(self, node_id: int, application: zc.Application, **options: Any) -> blocking.Node:
        node: blocking.Node = self.make(blocking.Node, node_id, application, **options).start()
        self._cleanup.callback(stop, node)
        return node

    def differing(self, application: zc.Application = BAD) -> blocking.Node:
        """Start the third member, and return it once it stands aside. The right total is 1."""
        node = self.start(3, application)
        self.first.propose(Add(1), timeout=TIMEOUT)
        wait_for(lambda: node.status().stands_aside)
        return node


def stop(node: blocking.Node) -> None:
    try:
        node.shutdown()
    except MainFailed:
        assert node.node_id == 3


@pytest.fixture
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Members]:
    monkeypatch.setattr(adapter, "_VERDICT_SECONDS", TIMEOUT)  # an election may come before the verdict
    with ExitStack() as cleanup:
        yield Members(tmp_path, cleanup)


def test_blocking_start_returns_with_the_verdict(members: Members) -> None:
    members.differing().shutdown()
    node = members.start(3, BAD)
    with pytest.raises(StandsAside):
        node.query(Total())
    with pytest.raises(DeadlineExceeded):
        node.wait_until(HasReached(1), timeout=0.2)
    assert node.propose(Add(1), timeout=TIMEOUT) == 2

    node.shutdown()
    assert members.start(3, GOOD).query(Total(), timeout=TIMEOUT) == 2


def test_aio_start_returns_with_the_verdict(members: Members) -> None:
    async def restart() -> None:
        async with members.make(aio.Node, 3, BAD) as node:
            with pytest.raises(StandsAside):
                await node.query(Total())
            with pytest.raises(DeadlineExceeded):
                await anext(node.watch(Total(), timeout=0.2))
        async with members.make(aio.Node, 3, GOOD) as node:
            assert await node.query(Total(), timeout=TIMEOUT) == 1

    members.differing().shutdown()
    asyncio.run(restart())


def test_start_returns_although_no_verdict_is_possible(members: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "_VERDICT_SECONDS", 0.2)
    members.differing().shutdown()
    members.second.shutdown()

    node = members.start(3, BAD)
    assert node.status().stands_aside
    assert node.propose(Add(1), timeout=TIMEOUT) == 2


def test_start_returns_although_the_leader_requests_no_digest(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adapter, "_DIGEST_SECONDS", 0.2)
    monkeypatch.setattr(adapter, "_VERDICT_SECONDS", 0.2)
    members.differing().shutdown()
    members.first.shutdown()
    members.second.shutdown()
    for node_id in (1, 2):
        members.start(node_id, GOOD, wait=False, config=zc.ConsensusConfig(digest_interval=0))

    async def restart() -> None:
        async with asyncio.timeout(TIMEOUT), members.make(aio.Node, 3, BAD) as node:
            assert await node.propose(Add(1), timeout=TIMEOUT) == 2
            with pytest.raises(StandsAside):
                await node.query(Total())

    asyncio.run(restart())


def test_node_whose_main_fails_goes_on_voting_and_stops_once_it_agrees_again(members: Members) -> None:
    nodes = SimpleQueue[zc.ConsensusNode]()

    async def main(node: zc.ConsensusNode) -> None:
        nodes.put(node)
        await node.wait.metrics(lambda status: status.stands_aside)
        await node.query(Total())

    node = members.differing(BAD.replace(main=main))
    members.second.shutdown()
    assert members.first.propose(Add(0), timeout=TIMEOUT) == 1

    nodes.get().machine.state.total = 1
    error = node.when_stopped()
    assert isinstance(error, MainFailed)
    assert "StandsAside" in str(error)
    assert nodes.empty()
