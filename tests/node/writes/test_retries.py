"""By default, a node repeats a command through an election, and it is applied at most once."""

from __future__ import annotations

from dataclasses import dataclass

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.cases import retries


@dataclass
class Counter:
    count: int = 0


def add(counter: Counter, steps: list[int]) -> int:
    if steps[0] < 0:
        raise zc.DomainError("negative")
    counter.count += sum(steps)
    return counter.count


class WithStateMachine(retries.CounterTestCase):
    application = function_application(Counter(), add)

    def add(self, steps: list[int]) -> list[int]:
        return steps

    def steps_of(self, command: list[int]) -> list[int]:
        return command

    def count(self) -> int:
        return int(self.cluster.result(self.cluster.leader().read_state(lambda counter: counter.count)))


class RetryTests(WithStateMachine, retries.RetryCases):
    pass


class ExpiredSessionTests(WithStateMachine, retries.ExpiredSessionCases):
    pass
