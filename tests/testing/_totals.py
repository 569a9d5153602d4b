"""A sample application for the simulator, which adds up numbers."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator
from random import Random
from typing import Any

from zope.interface import implementer

from zlayer_consensus.errors import DomainError
from zlayer_consensus.storage import ApplyContext, IStateMachine


@implementer(IStateMachine)
class Totals:
    """A state machine that keeps a total for each name, and the sum of all totals."""

    def __init__(self) -> None:
        self.totals: dict[str, int] = {}
        self.sum = 0

    def apply(self, command: list[Any], context: ApplyContext) -> Any:
        name, number = command
        if number % 17 == 0:
            raise DomainError("unlucky", f"{number} divides by 17")
        self.totals[name] = self.totals.get(name, 0) + number
        self.sum += number
        return [self.totals[name], self.sum]

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        return iter([json.dumps([self.totals, self.sum]).encode()])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.load(json.loads(b"".join([chunk async for chunk in chunks])))

    def load(self, state: list[Any]) -> None:
        self.totals, self.sum = state


class RandomTotals(Totals):
    random = Random(1)

    def apply(self, command: list[Any], context: ApplyContext) -> Any:
        return [*super().apply(command, context), self.random.random()]


def add(random: Random, client: int) -> list[Any]:
    return [random.choice("abc"), 17 * random.randint(1, 9) if random.random() < 0.1 else random.getrandbits(40)]


def everything(machine: Totals) -> tuple[dict[str, int], int]:
    return dict(machine.totals), machine.sum
