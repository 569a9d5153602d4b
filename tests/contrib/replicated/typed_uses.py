"""Right and wrong uses of a class. mypy checks this file, and reports an ``ignore`` where it finds no error."""

# pyright: reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, assert_type

import zlayer_consensus as zc
from zlayer_consensus import aio, blocking, client
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import Database, ReplicatedDatabase
from zlayer_consensus.testing import Cluster


@dataclass
class Part(replicated.Replicated):
    @replicated.command(frees_space=True)
    def clear(self) -> bool:
        return True


@dataclass
class Seats(Part, name="seats"):
    @replicated.command
    def hold(self, seat: str, seconds: float = 600) -> int:
        self.timers.set(Seats.hold(seat), after=seconds)
        self.timers.set(Part.clear(), after=seconds)
        self.timers.set(Jobs.add(), after=seconds)  # type: ignore[arg-type]
        self.timers.cancel(Seats.customer(seat))  # type: ignore[arg-type]
        assert_type(self.clear(), bool)
        assert_type(self.customer(seat), str | None)
        return self.context.index

    @replicated.query
    def customer(self, seat: str) -> str | None:
        return None


@dataclass
class Mail(replicated.Replicated):
    @replicated.command(cron="0 2 * * *")
    def send(self) -> None:
        self._deliver.enqueue("anna")
        self._notify.enqueue(times=2)
        self._deliver("anna")  # type: ignore[operator]
        Mail._notify(2)  # type: ignore[operator]
        self._deliver.enqueue(1)  # type: ignore[arg-type]
        self._notify.enqueue()  # type: ignore[call-arg]
        self.timers.set(Mail.send(), after=timedelta(hours=1))
        self.timers.set(Mail.send(), at=self.context.now)
        self.timers.set(Mail.send(), at=60)  # type: ignore[call-overload]

    @replicated.task
    @staticmethod
    def _deliver(to: str) -> zc.Command[None]:
        assert_type(replicated.current_task().attempt, int)
        return Mail.send()

    @replicated.task(concurrency=1)
    @staticmethod
    async def _notify(times: int) -> None:
        pass


class Jobs(ReplicatedDatabase):
    @replicated.command
    def add(self) -> None:
        assert_type(self.db, Database)

    @replicated.query
    def count(self) -> int:
        return 0


def call() -> None:
    shop = blocking.ApplicationClient(Seats)
    assert_type(shop.propose(Seats.hold("A1")), int)
    assert_type(shop.propose(Seats.clear(), timeout=2), bool)
    assert_type(shop.query(Seats.customer("A1"), timeout=2), str | None)
    Seats.hold(1)  # type: ignore[arg-type]
    Seats.hold("A1", second=1)  # type: ignore[call-arg]
    shop.propose(Seats.customer("A1"))  # type: ignore[call-overload]
    shop.propose(Jobs.add())  # type: ignore[arg-type]
    shop.query(Seats.hold("A1"))  # type: ignore[arg-type]
    shop.query(Jobs.count())  # type: ignore[arg-type]
    assert_type(Cluster(Seats).at(1).propose(Seats.hold("A1")), int)
    assert_type(Cluster(Jobs).query(Jobs.count()), int)
    assert_type(blocking.Node(1, [], "data", Seats).propose(Seats.hold("A1"), forward=False), int)


async def main(node: zc.ConsensusNode[Seats]) -> None:
    assert_type(await node.propose(Seats.hold("A1")), int)
    assert_type(await node.query(Seats.customer("A1")), str | None)
    await node.propose(Jobs.add())  # type: ignore[arg-type]


async def lead(node: zc.ConsensusNode[Seats], leadership: zc.Leadership[Seats]) -> None:
    assert_type(await leadership.propose(Seats.clear()), bool)


def check(name: str, command: zc.Command[Any, Seats]) -> None:
    assert_type(command.name, Any)


async def call_with_await(reactor: Any) -> None:
    application = zc.Application(Seats, main=main, while_leader=lead, check_client=check)
    assert_type(await aio.ApplicationClient(application).propose(Seats.hold("A1")), int)
    assert_type(await client.ApplicationClient(reactor, Seats).query(Seats.customer("A1")), str | None)
    assert_type(await aio.ApplicationClient(Seats).wait_until(Seats.customer("A1")), str)
    assert_type(blocking.ApplicationClient(Seats).wait_until(Seats.customer("A1")), str)
    assert_type(next(blocking.ApplicationClient(Seats).watch(Seats.customer("A1"))), str | None)
    assert_type(await anext(aio.ApplicationClient(Seats).watch(Seats.customer("A1"))), str | None)
    assert_type(await anext(client.ApplicationClient(reactor, Seats).watch(Seats.customer("A1"))), str | None)
    assert_type(await aio.Node(1, [], "data", application).propose(Seats.hold("A1")), int)


def take_any(reactor: Any, node: zc.ConsensusNode[Seats]) -> None:
    def hold(seats: blocking.Calls[Seats]) -> int:
        seats.propose(Jobs.add())  # type: ignore[arg-type]
        return seats.propose(Seats.hold("A1"))

    async def hold_later(seats: aio.Calls[Seats] | zc.Calls[Seats]) -> str:
        return await seats.wait_until(Seats.customer("A1"))

    cluster = Cluster(Seats)
    hold(cluster)
    hold(cluster.at(1))
    hold(cluster.client())
    hold(blocking.ApplicationClient(Seats))
    hold(blocking.Node(1, [], "data", Seats))
    hold(Cluster(Jobs))  # type: ignore[arg-type]
    hold(node)  # type: ignore[arg-type]
    _ = hold_later(node), hold_later(client.ApplicationClient(reactor, Seats)), hold_later(cluster.aio_client())
    _ = hold_later(aio.ApplicationClient(Seats)), hold_later(aio.Node(1, [], "data", Seats))
    assert_type(cluster.client(Jobs).query(Jobs.count()), int)


@dataclass
class Card:
    room: int


@dataclass
class Board(replicated.Replicated):
    cards: dict[int, Card] = field(default_factory=dict)
    by_room = replicated.Index(cards, "room")


def use_index(board: Board) -> None:
    assert_type(board.by_room(1), dict[int, Card])
