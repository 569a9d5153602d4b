"""Two releases of a state machine that adds up numbers. The bad one computes another state from the same commands."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from twisted.logger import Logger

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application

MAIN_STARTED = "main has started"
"""What ``main`` logs each time that it is called."""

_log = Logger()


@dataclass(frozen=True)
class Add(zc.Command[int]):
    """Adds to the total, and returns it."""

    amount: int


@dataclass(frozen=True)
class Total(zc.Query[int]):
    pass


@dataclass(frozen=True)
class HasReached(zc.Query[bool]):
    total: int


@dataclass
class Totals:
    total: int = 0


def _apply(factor: int, state: Totals, command: Add) -> int:
    state.total += factor * command.amount
    return state.total


def _query(state: Totals, query: Total | HasReached) -> int | bool:
    if isinstance(query, HasReached):
        return state.total >= query.total
    return state.total


async def _main(node: zc.ConsensusNode) -> None:
    """Wait for ever, and handle no error, as many programs do."""
    _log.info(MAIN_STARTED)
    await node.wait_until(HasReached(10**9))


_TYPES = zc.declare_raft_types(Add, int, client_commands=Add, client_queries=Total | HasReached)


def _release(factor: int) -> zc.Application:
    return function_application(Totals(), partial(_apply, factor), _TYPES, name="totals", query=_query, main=_main)


GOOD = _release(1)
BAD = _release(2)
