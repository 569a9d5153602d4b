"""The bank that is a class, as a workload."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any, Final, NamedTuple

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import TimedExecutor, TimedWorker
from tests.promises._bank import Deposit, Release
from tests.promises._cluster import Cluster, Process
from tests.promises._history import QUERIES, Period, Violation
from tests.promises._operations import Fault, Transfer
from tests.promises._plan import DELAYS, MEMBERS, Plan, draw_episodes
from tests.promises._traffic import Batches, Bursts, LiveQueries
from zlayer_consensus.status import ReleaseStatus, Status
from zlayer_consensus.storage import InlineExecutor
from zlayer_consensus.testing.simulation._base._time import ProcessClock

from ._activities import BadInput, Flood, Orders, Rollout, SlowCalls, Steady
from ._application import Bank, Form, bank
from ._checks import check
from ._history import ClassHistory, Probation

_OCCASIONAL: Final = (Bursts, Bursts, Flood, Flood, SlowCalls, BadInput, Orders, Orders, Transfer, Fault, Batches)
_QUERY_THREADS, _BATCH_SECONDS = 4, 0.025
"""Of a database; see :meth:`ClassCluster.cost_of`."""


class Setup(NamedTuple):
    """The kind of state, the members, and the seconds that a message takes at most."""

    is_database: bool = False
    voters: int = 3
    learners: int = 0
    delay: float = 0.002

    def make_cluster(self, seed: int) -> Cluster:
        return ClassCluster(self, seed, ClassHistory())


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    random = Random(seed)
    voters, learners = random.choice(MEMBERS)
    setup = Setup(random.random() < 0.4, voters, learners, random.choice(DELAYS))
    return Plan(setup, draw_episodes(random, ClassCluster.BACKGROUND, _OCCASIONAL, Rollout), seed)


class ClassCluster(Cluster):
    """Members whose methods take simulated time, in simulated threads."""

    BACKGROUND = (Steady, LiveQueries)

    setup: Setup
    history: ClassHistory

    def application(self, release: Release) -> zc.Application[Any, Any, Any]:
        return zc.Application(bank(release, self.setup.is_database))

    def make_machine(self, application: zc.Application[Any, Any, Any], clock: ProcessClock) -> Any:
        machine: Any = application.make_machine()
        machine.use_threads(lambda name: TimedExecutor(clock) if name == "sqlite queries" else InlineExecutor())
        return machine

    def node_options(self, clock: ProcessClock) -> dict[str, Any]:
        return {"make_worker": lambda _name: TimedWorker(clock)}

    def make_call(self, method: str, id: int, account: int, seconds: float, *extra: Any) -> Any:
        arguments = [Form(seconds=0.0)] if method == "submit" else extra
        return getattr(Bank, method)(id, account, seconds, *arguments)

    def make_batch(self, deposits: list[Deposit]) -> Any:
        return Bank.deposit_many(deposits)

    def make_statement(self, account: int) -> Any:
        return Bank.statement(account)

    def as_json(self, call: Any) -> object:
        """A form's validator takes the call's seconds."""
        arguments = dict(call.arguments)
        if "form" in arguments:
            arguments["form"] = {"seconds": arguments["seconds"]}
        return {call.name: arguments}

    def cost_of(self, method: str, seconds: float) -> float:
        """A database runs several queries at once, but commits each batch first."""
        if not self.setup.is_database:
            return seconds
        if method in QUERIES:
            return seconds / _QUERY_THREADS
        return seconds + 2 * self.setup.delay * min(1, seconds / _BATCH_SECONDS)

    def runs_commands(self, status: Status) -> bool:
        if (release := status.release) is None:
            return False
        return status.leads and 0 < release.number == release.leading and not release.pending

    def follow(self, process: Process, status: Status) -> set[str]:
        if status.release is not None:
            self._follow_probation(process.release, status.release, self.runs_commands(status))
        return {"release_failed"} if self.history.has_failed(process.release) else set()

    def _follow_probation(self, release: Release, status: ReleaseStatus, leads: bool) -> None:
        if leads or status.failure:
            probation = self.history.probations.setdefault(release, Probation(Period(self.now, self.now)))
            if status.failure:
                probation.failure, probation.failed_method = status.failure, status.failed_method
            elif status.is_on_probation:
                probation.period.end = self.now

    def check(self) -> Iterator[Violation]:
        return check(self.history)
