"""Clusters of classes, and a class with bugs in two versions."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Any, Self

from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from zlayer_consensus.testing.simulation import Scenario

from .node_cluster import DiskCluster, log_lines


class ClassTestCase(SynchronousTestCase):
    """Nodes on simulated disks, each of which can run another class."""

    cluster: DiskCluster

    def start(self, kind: Any, *ids: int, **settings: Any) -> zc.ConsensusNode:
        """Create a cluster, and return its leader."""
        self.cluster = DiskCluster(self, application=lambda: (self.cluster.application.make_machine(),), **settings)
        self.cluster.application = zc.Application(kind)
        self.lines = log_lines(self)
        self.addCleanup(self.flushLoggedErrors)
        return self.cluster.bootstrap(*ids)

    def restart(self, node_id: int, kind: Any = None, *, kill: bool = False, **settings: Any) -> zc.ConsensusNode:
        """Start a node again, possibly with another class."""
        if node_id in self.cluster.nodes:
            self.kill(node_id) if kill else self.cluster.stop(node_id)
        if kind is not None:
            self.cluster.application = zc.Application(kind)
        return self.cluster.make(node_id, **settings)

    def kill(self, node_id: int) -> None:
        """Stop a node without a snapshot."""
        node = self.cluster.nodes[node_id]
        self.cluster.disks[node_id] = self.cluster.disks[node_id].crash()
        self.cluster.crash(node_id)
        if not node.metrics().stopped:
            node._lifecycle.abort()
        self.cluster.run(0.02)

    def propose(self, call: Any, at: zc.ConsensusNode | None = None) -> Any:
        return self.cluster.result((at or self.cluster.leader()).propose(call))

    def query(self, call: Any, at: zc.ConsensusNode | None = None) -> Any:
        return self.cluster.result((at or self.cluster.leader()).query(call))


@dataclass
class Ledger(zc.Replicated):
    """Its methods fail for some numbers, after they have changed the state."""

    numbers: list[int] = field(default_factory=list)

    @zc.command
    def add(self, number: int) -> int:
        self.numbers = [*self.numbers[-9:], number]
        if number % 7 == 0:
            raise KeyError(number)
        if number % 3 == 0:
            self.timers.set(Ledger.add(number // 3), after=0.1)
        return sum(self.numbers)

    @zc.query
    def last(self) -> list[int]:
        return self.numbers


@dataclass
class FixedLedger(zc.Replicated, version=2, previous=Ledger):
    """It has another state, and fails for other numbers."""

    texts: list[str] = field(default_factory=list)

    @classmethod
    def from_previous(cls, old: Ledger) -> Self:
        return cls([str(each) for each in old.numbers])

    @zc.command
    def add(self, number: int, times: int = 1) -> int:
        self.texts = [*self.texts[-9:], str(number * times)]
        return len(self.texts) // (number % 11)

    @zc.query
    def last(self) -> list[int]:
        return [int(each) for each in self.texts]


def _commands(random: Random, client: int) -> Any:
    if random.random() < 0.2:
        return FixedLedger.last()
    return FixedLedger.add(random.getrandbits(40), random.choice([1, 1, 1, 1, 2]))


scenario = Scenario(FixedLedger, commands=_commands)
scenario.has_bugs = True
