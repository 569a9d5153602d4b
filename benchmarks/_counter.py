"""The state machine of our programs for :class:`._programs.Programs`, and how they take their orders."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

import zlayer_consensus as zc

from ._outstanding import MAX_ITEMS, Outstanding

__all__ = ["counter", "take_orders"]


@dataclass(frozen=True)
class Add:
    command: bytes


def apply(total: dict[str, int], add: Add) -> int:
    """Count commands, as the class for PySyncObj does."""
    total["count"] += 1
    total["length"] += len(add.command)
    return total["count"]


@dataclass(frozen=True)
class AddMany:
    items: list[Add]


def apply_many(total: dict[str, int], command: AddMany) -> list[int]:
    """Count each item of a packed command."""
    return [apply(total, each) for each in command.items]


def counter(is_packed: bool) -> zc.Application:
    """Return the application, whose commands are one write each, or many."""
    total = {"count": 0, "length": 0}
    if is_packed:
        types: zc.RaftTypes[Any, Any] = zc.declare_raft_types(AddMany, list[int])
        return zc.Application(lambda: zc.FunctionStateMachine(total, apply_many), name="counter", types=types)

    types = zc.declare_raft_types(Add, int)
    return zc.Application(lambda: zc.FunctionStateMachine(total, apply), name="counter", types=types)


async def take_orders(
    ready: Deferred[zc.ConsensusNode[Any, Any]], is_packed: bool, new_command: Callable[[], bytes]
) -> None:
    """Respond to the lines of standard input, until it ends.

    :param ready: fires with the node when that is ready. The others are started only after this one has responded.
    """
    while not ready.called:
        if not await deferToThread(sys.stdin.readline):
            return
        print(json.dumps("starting"), flush=True)
    node = await ready

    add: Callable[[Add], Deferred[int]]
    if is_packed:
        add = zc.Batcher(lambda items: node.propose(AddMany(items)), clock=node.clock, max_items=MAX_ITEMS)
    else:
        add = node.propose

    while line := await deferToThread(sys.stdin.readline):
        request = json.loads(line)
        response: object
        if request:
            response = await _propose(add, new_command, *request)
        else:
            response = "leader" if node.is_leader else "follower"
        print(json.dumps(response), flush=True)


def _propose(
    add: Callable[[Add], Deferred[int]], new_command: Callable[[], bytes], count: int, seconds: float
) -> Deferred[dict[str, float]]:
    """Keep ``count`` writes in flight; fires with the summary, or with the first failure."""
    done: Deferred[dict[str, float]] = Deferred()

    def propose(applied: Callable[[], None]) -> None:
        _ = add(Add(new_command())).addCallbacks(lambda _: applied(), done.errback)

    Outstanding(propose, count, seconds, done.callback)
    return done
