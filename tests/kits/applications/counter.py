"""A counter as a state machine that clients may call, for tests that need any application."""

from __future__ import annotations

from dataclasses import dataclass

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application


@dataclass(frozen=True)
class Add(zc.Command[int]):
    padding: bytes = b""


@dataclass(frozen=True)
class HasReached(zc.Query[bool]):
    count: int


@dataclass
class Counter:
    count: int = 0


def _apply(counter: Counter, _command: Add) -> int:
    counter.count += 1
    return counter.count


def _query(counter: Counter, query: HasReached) -> bool:
    return counter.count >= query.count


TYPES = zc.declare_raft_types(Add, int, client_commands=Add, client_queries=HasReached)
COUNTER: zc.Application = function_application(Counter(), _apply, TYPES, name="counter", query=_query)
NAME = f"{__name__}:COUNTER"
"""The application as a configuration file names it."""
