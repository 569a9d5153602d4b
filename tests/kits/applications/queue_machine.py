"""A queue of jobs as a state machine. ``queue_class`` has the same calls."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application

DURING_EVALUATION: list[Any] = []
"""Functions that the query for matching jobs calls first."""


@dataclass(frozen=True)
class Put(zc.Command[None]):
    jobs: list[str]


@dataclass(frozen=True)
class IsNoneOf(zc.Query[bool]):
    unwanted: list[list[str]]


@dataclass(frozen=True)
class Matching(zc.Query[list[str]]):
    prefix: str = ""


def _apply(jobs: list[str], command: Put) -> None:
    jobs[:] = command.jobs


def _query(jobs: list[str], query: IsNoneOf | Matching) -> bool | list[str]:
    if isinstance(query, IsNoneOf):
        return jobs not in query.unwanted

    for each in DURING_EVALUATION:
        each()
    if "closed" in jobs:
        raise zc.DomainError("closed", "the queue is closed")
    return [each for each in jobs if each[0] and each.startswith(query.prefix)]  # an empty job is a deliberate bug


_TYPES = zc.declare_raft_types(Put, type(None), client_commands=Put, client_queries=IsNoneOf | Matching)
QUEUE: zc.Application = function_application(list[str](), _apply, _TYPES, query=_query)
CALLS = SimpleNamespace(put=Put, is_none_of=IsNoneOf, matching=Matching)
