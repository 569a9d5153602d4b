"""A caller may fire the Deferred of a call of a class itself."""

from dataclasses import dataclass

from tests.kits.cases import fired_by_caller
from zlayer_consensus.contrib import replicated


@dataclass
class Counter(replicated.Replicated):
    total: int = 0

    @replicated.command
    def add(self) -> None:
        self.total += 1

    @replicated.query
    def count(self) -> int:
        return self.total


class TestClass(fired_by_caller.FiredCases):
    application = Counter
    add = Counter.add()
    count = Counter.count()
