"""The bank that is a state machine, as a workload."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from random import Random
from typing import Any, Final, NamedTuple

import zlayer_consensus as zc
from zlayer_consensus.status import Status

from ._activities import Flood, Holder, Rollout, Steady, Timers
from ._bank import Deposit, Release
from ._cluster import Cluster, Process
from ._history import History, Violation
from ._machine import Balance, Order, Pay, PayMany, Statement, bank, version_of
from ._machine_checks import check
from ._operations import Fault, Transfer
from ._plan import DELAYS, MEMBERS, Plan, draw_episodes
from ._traffic import Batches, Bursts, LiveQueries

_OCCASIONAL: Final = (Bursts, Bursts, Flood, Timers, Timers, Transfer, Fault, Batches, Holder, Holder)


class Setup(NamedTuple):
    """The members, and the seconds that a message takes at most."""

    voters: int = 3
    learners: int = 0
    delay: float = 0.002

    def make_cluster(self, seed: int) -> Cluster:
        return MachineCluster(self, seed, History())


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    random = Random(seed)
    voters, learners = random.choice(MEMBERS)
    setup = Setup(voters, learners, random.choice(DELAYS))
    return Plan(setup, draw_episodes(random, MachineCluster.BACKGROUND, _OCCASIONAL, Rollout), seed)


class MachineCluster(Cluster):
    """Members of a state machine. Its calls take no simulated time, whatever seconds they are given."""

    BACKGROUND = (Steady, LiveQueries)

    def application(self, release: Release) -> zc.Application[Any, Any, Any]:
        before_migration = [each for each in self.deployed if each.moves < release.moves]
        previous = self.application(before_migration[-1]) if before_migration else None
        return bank(release, previous)

    def make_call(self, method: str, id: int, account: int, seconds: float, *extra: Any) -> Any:
        if method == "order":
            _kind, after = extra
            return Order(id, account, float(after))
        return {"deposit": Pay, "balance": Balance}[method](id, account)

    def make_batch(self, deposits: list[Deposit]) -> Any:
        return PayMany([Pay(each.id, each.account) for each in deposits])

    def make_statement(self, account: int) -> Any:
        return Statement(account)

    def as_json(self, call: Any) -> object:
        return {type(call).__name__: asdict(call)}

    def cost_of(self, method: str, seconds: float) -> float:
        return 0.0

    def runs_commands(self, status: Status) -> bool:
        return status.leads

    def follow(self, process: Process, status: Status) -> set[str]:
        """3: The version does not rise before all members have it, so that a deploy can be abandoned until then."""
        lowest = min(version_of(each.release) for each in self.processes.values())
        if status.cluster_version > lowest:
            self.violated(3, "the version rises too early", f"to {status.cluster_version}, with a member at {lowest}")
        return set()

    def check(self) -> Iterator[Violation]:
        return check(self.history)
