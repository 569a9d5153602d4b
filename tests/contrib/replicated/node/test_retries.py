"""A node repeats the command of a class through an election, and it is applied at most once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.kits.cases import retries
from zlayer_consensus.contrib import replicated


@dataclass
class Counter(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self, steps: list[int]) -> int:
        if steps[0] < 0:
            raise zc.DomainError("negative")
        self.count += sum(steps)
        return self.count

    @replicated.query
    def value(self) -> int:
        return self.count


class WithClass(retries.CounterTestCase, ClassTestCase):
    application = Counter

    def add(self, steps: list[int]) -> Any:
        return Counter.add(steps)

    def steps_of(self, command: Any) -> list[int]:
        steps: list[int] = command.arguments["steps"]
        return steps

    def count(self) -> int:
        return int(self.query(Counter.value()))


class RetryTests(WithClass, retries.RetryCases):
    @pytest.mark.slow
    def test_bug_of_a_repeated_command_is_its_result(self) -> None:
        self.cluster.error(self.lose_the_reply(Counter.add([])), zc.CallFailed)


class ExpiredSessionTests(WithClass, retries.ExpiredSessionCases):
    pass
