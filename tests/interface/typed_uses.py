"""Right and wrong uses of the toolkit, for ``test_typing.py``. An ``ignore`` marks an error that mypy has to find."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, assert_type

from twisted.internet.task import Clock

from tests.kits.applications.baskets import TYPES, Add, Basket, Clear, change
from zlayer_consensus import (
    Application,
    Batcher,
    Change,
    Command,
    CommandApplied,
    ConsensusNode,
    DomainError,
    Leadership,
    Query,
    RaftTypes,
    aio,
    blocking,
    declare_raft_types,
    node_service,
)
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.node import Applied
from zlayer_consensus.storage import FunctionStateMachine
from zlayer_consensus.testing import Cluster


@dataclass
class Items(Query[list[str]]):
    pass


@dataclass
class Pay(Command[bytes]):
    pass


@dataclass
class Count(Command[int]):
    pass


class Taken(DomainError):
    pass


class Reserved(DomainError):
    pass


@dataclass
class Register(Command[list[int | Taken | Reserved]]):
    names: list[str]


async def use(node: ConsensusNode[Add | Clear, int, Basket]) -> None:
    assert_type(await node.propose(Add("tea")), int)
    assert_type(await node.propose_with_index(Clear()), Applied[int])
    assert_type(await node.read_state(lambda basket: basket.items), list[str])
    await node.propose("nonsense")  # type: ignore[call-overload]
    (await node.propose(Clear())).upper()  # type: ignore[attr-defined]
    await node.read_state(lambda basket: basket.state)  # type: ignore[attr-defined]


async def lead(node: ConsensusNode[Add | Clear, int, Basket], leadership: Leadership[Add | Clear, int]) -> None:
    def changed(change: Change[Add | Clear, int]) -> None:
        if isinstance(change, CommandApplied):
            assert_type(change.command, Add | Clear)

    node.on_state_change(changed)
    assert_type(await node.wait_until(lambda basket: basket.items), list[str])
    assert_type(await leadership.propose(Clear()), int)
    await leadership.propose("nonsense")  # type: ignore[call-overload]


async def use_another(node: ConsensusNode[str, int, Basket]) -> None:
    """A ``main`` for an application with other commands."""


def define() -> None:
    assert_type(TYPES, RaftTypes[Add | Clear, int])
    make = FunctionStateMachine(Basket(), change).fresh
    application = assert_type(Application(make, types=TYPES, main=use), Application[Add | Clear, int, Basket])
    Application(make, types=TYPES, while_leader=lead)
    assert_type(node_service(1, [], "data", application, reactor=None).node, ConsensusNode[Add | Clear, int, Basket])
    Application(make, types=TYPES, main=use_another)  # type: ignore[arg-type]


async def use_clients(application: Application[Add | Clear, int, Basket]) -> None:
    with blocking.ApplicationClient(application, ["a:1"]) as client:
        assert_type(client.propose(Add("tea")), int)
        assert_type(client.query(Items()), list[str])
        assert_type(client.wait_until(Items()), list[str])

    async with aio.ApplicationClient(application, ["a:1"]) as other:
        assert_type(await other.propose(Add("tea")), int)
        assert_type(await other.query(Items()), list[str])
        assert_type(await other.wait_until(Items()), list[str])


async def use_embedded_nodes(application: Application[str, bool, list[str]]) -> None:
    with blocking.Node(1, [], "data", application) as node:
        assert_type(node.propose("a"), bool)
        assert_type(node.query(Items()), list[str])
        assert_type(node.is_leader, bool)
        assert_type(node.read_state(lambda state: state[0]), str)

    async with aio.Node(1, [], "data", application) as other:
        assert_type(await other.propose("a"), bool)
        assert_type(await other.query(Items()), list[str])
        assert_type(await anext(other.changes()), Change[str, bool])


def use_cluster(application: Application[Add | Clear, int, Basket]) -> None:
    with Cluster(application) as cluster:
        assert_type(cluster.propose(Add("tea")), int)
        assert_type(cluster.read_state(lambda basket: basket.items), list[str])
        assert_type(cluster.at(1).query(Items()), list[str])
        assert_type(cluster.client().propose(Clear()), int)
        cluster.propose("nonsense")  # type: ignore[call-overload]


def use_results_of_commands() -> None:
    def apply(state: list[int], command: Pay | Count) -> Any: ...

    types = declare_raft_types(Pay | Count)
    with Cluster(Application(lambda: FunctionStateMachine([], apply), types=types)) as cluster:
        assert_type(cluster.propose(Pay()), bytes)
        assert_type(cluster.propose(Count()), int)


async def use_batcher(node: ConsensusNode[Register], client: ApplicationClient[Register, Any], clock: Clock) -> None:
    async def send(names: list[str]) -> list[int | Taken | Reserved]:
        return await client.propose(Register(names))

    inferred = Batcher(lambda names: node.propose(Register(names)), clock=clock)
    assert_type(await inferred("anna"), int)
    assert_type(Batcher(send, clock=clock), Batcher[str, int])

    declared = Batcher[str, int](lambda names: client.propose(Register(names)), clock=clock)
    await declared(7)  # type: ignore[arg-type]
    Batcher[str, bytes](send, clock=clock)  # type: ignore[arg-type]
