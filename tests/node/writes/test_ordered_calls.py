"""The calls that a node makes with the default options take effect in their order, each once or not at all."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.cases import ordered_calls


@dataclass(frozen=True)
class Note:
    number: int


@dataclass(frozen=True)
class NewId:
    pass


@dataclass(frozen=True)
class Notes(zc.Query[list[int]]):
    pass


def apply(numbers: list[int], command: Note | NewId, context: zc.ApplyContext) -> int:
    if isinstance(command, NewId):
        return context.index
    numbers.append(command.number)
    return len(numbers)


class WithStateMachine(ordered_calls.OrderTestCase):
    application = function_application(
        list[int](), apply, zc.declare_raft_types(Note | NewId, int), query=lambda numbers, _query: list(numbers)
    )
    calls = SimpleNamespace(note=Note, new_id=NewId, notes=Notes)


class OrderTests(WithStateMachine, ordered_calls.OrderCases):
    pass


class SessionTests(WithStateMachine, ordered_calls.SessionCases):
    pass
