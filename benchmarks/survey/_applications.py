"""The applications of the survey, and the jobs that run inside their nodes, as in a program that embeds one."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, make_dataclass
from functools import reduce
from operator import or_
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred

import zlayer_consensus as zc

from .._jobs import pages, repeat
from ._inputs import SHAPES, Item, value_of

TIMEOUT = 120.0


# Calls that carry values of every shape


class _Classes(NamedTuple):
    """The command that carries a value of one shape, and the query that returns one."""

    put: Any
    get: Any


def _declare(number: int, kind: Any) -> _Classes:
    put = make_dataclass(f"Put{number}", [("value", kind)], bases=(zc.Command[None],))
    get = make_dataclass(f"Get{number}", [("shape", str), ("size", int), ("seed", int)], bases=(zc.Query[kind],))
    return _Classes(put, get)


_CLASSES = {name: _declare(number, shape.kind) for number, (name, shape) in enumerate(SHAPES.items())}
_PUTS = reduce(or_, [each.put for each in _CLASSES.values()])
_GETS = reduce(or_, [each.get for each in _CLASSES.values()])


class Call(NamedTuple):
    """A command that carries a value, or a query that returns it."""

    is_query: bool
    shape: str
    size: int
    seed: int

    @property
    def value(self) -> Any:
        return value_of(self.shape, self.size, self.seed)

    def made(self) -> Any:
        """Return the command or the query."""
        classes = _CLASSES[self.shape]
        return classes.get(self.shape, self.size, self.seed) if self.is_query else classes.put(self.value)

    def send(self, target: Any) -> Any:
        """Pass it to a node or a client, and return what that returns."""
        method = target.query if self.is_query else target.propose
        return method(self.made(), timeout=TIMEOUT)


async def send(node: Any, call: list[Any], count: int) -> None:
    await repeat(lambda _: Call(*call).send(node), count)


values = zc.Application(
    lambda: zc.FunctionStateMachine({}, lambda state, command: None),
    name="values",
    types=zc.declare_raft_types(_PUTS, client_commands=_PUTS, client_queries=_GETS),
    query=lambda state, query: value_of(query.shape, query.size, query.seed),
    resource=pages(send),
)


# Small commands, on a state that can be made large


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)
    items: dict[str, Item] = field(default_factory=dict)
    timers: int = 0


@dataclass(frozen=True)
class Add(zc.Command[int]):
    item: str
    count: int


@dataclass(frozen=True)
class Fill(zc.Command[None]):
    size: int
    seed: int


@dataclass(frozen=True)
class SetTimers(zc.Command[None]):
    count: int


@dataclass(frozen=True)
class Count(zc.Query[int]):
    item: str


def apply(state: Stock, command: Add | Fill | SetTimers) -> int | None:
    if isinstance(command, Add):
        state.counts[command.item] = state.counts.get(command.item, 0) + command.count
        return state.counts[command.item]
    if isinstance(command, Fill):
        state.items = dict(value_of("dataclasses by key", command.size, command.seed))
    else:
        state.timers = command.count
    return None


def numbered_add(number: int) -> Add:
    """Return one of many commands."""
    return Add(f"item {number % 1000}", 1)


def _on_timer(state: Stock, _context: zc.ApplyContext) -> None:
    state.timers -= 1


async def write(node: Any, count: int, callers: int) -> None:
    await repeat(lambda number: node.propose(numbered_add(number), timeout=TIMEOUT), count, callers)


async def fill(node: Any, size: int, seed: int) -> None:
    await node.propose(Fill(size, seed), timeout=TIMEOUT)


async def run_timers(node: Any, count: int) -> None:
    await node.propose(SetTimers(count))
    await node.wait_until(lambda state: not state.timers, timeout=TIMEOUT)


READS: dict[str, Callable[[Any], Awaitable[object]]] = {
    "query": lambda node: node.query(Count("item 0")),
    "read_state": lambda node: node.read_state(lambda state: len(state.counts)),
    "wait_until(function)": lambda node: node.wait_until(lambda state: True),
    "wait_until(query)": lambda node: node.wait_until(Count("item 0")),
}


async def read(node: Any, how: str, count: int) -> None:
    await repeat(lambda _: READS[how](node), count)


async def read_items(node: Any) -> None:
    await node.read_state(lambda state: state.items, timeout=TIMEOUT)


async def _watch(node: Any, item: str) -> None:
    async for _ in node.watch(Count(item)):
        pass


def _in_background(waiting: Any) -> Callable[[], object]:
    """Return the function that ends a wait."""
    return Deferred.fromCoroutine(_awaited(waiting)).addErrback(lambda _: None).cancel


async def _awaited(waiting: Awaitable[object]) -> None:
    await waiting


OBSERVERS: dict[str, Callable[[Any, int], Callable[[], object]]] = {
    "subscribers": lambda node, _: node.on_state_change(lambda change: None),
    "wait_until(function)": lambda node, _: _in_background(node.wait_until(lambda state: False, timeout=TIMEOUT)),
    "watches of one query": lambda node, _: _in_background(_watch(node, "hot")),
    "watches of other queries": lambda node, number: _in_background(_watch(node, f"cold {number}")),
}
"""Each starts one observer of a node, and returns the function that stops it."""


async def write_beside(node: Any, kind: str, observers: int, count: int) -> float:
    """Return this node's processor time for each write, while it has observers."""
    stops = [OBSERVERS[kind](node, number) for number in range(observers)]
    await repeat(lambda _: node.propose(Add("hot", 1)), 5)

    before = time.process_time()
    await repeat(lambda _: node.propose(Add("hot", 1)), count)
    spent = time.process_time() - before

    for stop in stops:
        stop()
    return spent / count


stock = zc.Application(
    lambda: zc.FunctionStateMachine(
        Stock(), apply, next_timer=lambda state: 0 if state.timers else None, on_timer=_on_timer
    ),
    name="stock",
    types=zc.declare_raft_types(Add | Fill | SetTimers, client_commands=Add, client_queries=Count),
    query=lambda state, query: state.counts.get(query.item, 0),
    resource=pages(write, fill, run_timers, read, read_items, write_beside),
)
