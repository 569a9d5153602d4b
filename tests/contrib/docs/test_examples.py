"""Tests of the larger examples of contrib, including their behaviour when machines fail."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from functools import partial
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.kits.examples import PROGRAMS, example
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus.storage import MemStateMachine
from zlayer_consensus.testing import Cluster

Schedule = example("containers").Schedule


def load(name: str) -> Any:
    """Import a copy of a program, without running it."""
    spec = importlib.util.spec_from_file_location(name, PROGRAMS[f"{name}.py"])
    assert spec is not None and spec.loader is not None
    module: ModuleType = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses looks up the module there
    try:
        spec.loader.exec_module(module)
    finally:
        del sys.modules[name]
    return module


def cluster_of(test: SynchronousTestCase, kind: Any) -> NodeCluster:
    """Return a cluster, not started yet, whose nodes run a class."""
    application, cluster = zc.Application(kind), NodeCluster(test)
    cluster.application = application
    cluster.make_machine = lambda: MemStateMachine(application.make_machine())
    return cluster


class Container:
    """A fake guard process. Its container runs until the lease expires or the scheduler exits."""

    def __init__(self, cluster: NodeCluster, until: float, command: list[str], token: int) -> None:
        self._cluster = cluster
        self._until = until
        self.command = command
        self.token = token

    @property
    def pid(self) -> int | None:
        return self.token if self._cluster.clock.seconds() < self._until else None

    def write(self, data: bytes) -> None:
        if self.pid is not None:
            self._until = float(data)

    def closeStdin(self) -> None:
        self._until = 0.0


class Machine:
    """Runs the scheduler program on a simulated node, and stands in for its reactor."""

    def __init__(self, cluster: NodeCluster, node: zc.ConsensusNode) -> None:
        self._cluster = cluster
        self.callLater = cluster.clock.callLater
        self.containers: list[Container] = []
        program = load("containers")
        clock = SimpleNamespace(clock_gettime=lambda _: cluster.clock.seconds(), CLOCK_BOOTTIME=None)
        program.reactor, program.time, program.Schedule = self, clock, Schedule
        node.while_leader(program.application.while_leader)
        self._main = Deferred.fromCoroutine(program.main(node))
        _ = self._main.addErrback(lambda _: None)

    def spawnProcess(
        self, _protocol: Any, _program: str, arguments: list[str], environment: dict[str, str], **_: Any
    ) -> Container:
        token = int(environment["FENCING_TOKEN"])
        container = Container(self._cluster, float(arguments[3]), arguments[4:], token)
        self.containers.append(container)
        return container

    def kill(self) -> None:
        """Simulate SIGKILL. The guards notice it, because their standard input is closed."""
        self._main.cancel()
        for each in self.containers:
            each.closeStdin()


class SchedulerExampleTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = cluster_of(self, Schedule)
        self.machines: dict[int, Machine] = {}
        self.crashed: list[Machine] = []
        self.cluster.bootstrap(1, 2, 3)
        for node_id in (1, 2, 3):
            self.start(node_id)
        self.addCleanup(self.kill)

    def start(self, node_id: int) -> None:
        self.machines[node_id] = Machine(self.cluster, self.cluster.nodes[node_id])

    def kill(self) -> None:
        for machine in self.machines.values():
            machine.kill()

    def crash(self, node_id: int) -> None:
        self.cluster.crash(node_id)
        self.machines[node_id].kill()
        self.crashed.append(self.machines.pop(node_id))

    def propose(self, command: Any) -> Any:
        return self.cluster.result(self.cluster.leader().propose(command))

    def started(self) -> list[Container]:
        """Return all containers that were ever started, in the order of their assignments."""
        machines = [*self.crashed, *self.machines.values()]
        return sorted((each for machine in machines for each in machine.containers), key=lambda each: each.token)

    def running(self) -> list[str]:
        """Return the names of the running containers, and assert that none runs twice."""
        names = sorted(each.command[0] for each in self.started() if each.pid is not None)
        self.assertEqual(names, sorted(set(names)), "a container runs twice at the same time")
        return names

    @pytest.mark.slow
    def test_leader_crash_reschedules_only_the_containers_on_its_machine(self) -> None:
        names = [f"c{n}" for n in range(6)]
        self.cluster.result(self.cluster.leader().wait_until(lambda state: len(state.machines) == 3))
        for name in names:
            self.propose(Schedule.run(name, [name]))
        self.cluster.until(lambda: self.running() == names)
        before = {each.token for each in self.started()}
        self.assertEqual([len(machine.containers) for machine in self.machines.values()], [2, 2, 2])

        leader = self.cluster.leader().node_id
        lost = {each.command[0] for each in self.machines[leader].containers}
        self.crash(leader)
        self.cluster.until(lambda: self.running() == names, 60)
        self.assertEqual({each.command[0] for each in self.started() if each.token not in before}, lost)

        self.propose(Schedule.stop("c0"))
        self.assertRaises(zc.DomainError, self.propose, Schedule.run("c0", ["another"]))
        self.cluster.until(lambda: self.running() == names[1:])
        self.cluster.result(self.cluster.leader().wait_until(lambda state: "c0" not in state.containers))
        self.propose(Schedule.run("c0", ["c0"]))
        self.cluster.until(lambda: self.running() == names)

    @pytest.mark.slow
    def test_no_container_runs_twice_during_crashes_and_partitions(self) -> None:
        random = Random(5)
        names = [f"c{n}" for n in range(9)]
        for name in names:
            self.propose(Schedule.run(name, [name]))
        for _ in range(8):
            node_id = random.choice([1, 2, 3])
            repair: Callable[[], object] = self.running
            match random.choice(["crash", "cut off", "cut off", "stop containers"]):
                case "crash":
                    self.crash(node_id)
                    repair = partial(self.restart, node_id)
                case "cut off":
                    self.cluster.isolate(self.cluster.nodes[node_id])
                    repair = self.cluster.network.heal
                case _:
                    for container in self.machines[node_id].containers:
                        container.closeStdin()
            for seconds in (random.uniform(1, 40), 5.0):
                for _ in range(round(seconds * 4)):
                    self.cluster.run(0.25, step=0.05)
                    self.running()
                repair()
        self.cluster.until(lambda: self.running() == names, 60)
        self.assertGreater(len(self.started()), 2 * len(names))

    def restart(self, node_id: int) -> None:
        if node_id not in self.machines:
            self.cluster.make(node_id)
            self.start(node_id)


class SqlExampleTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.program = example("sql")
        self.cluster = Cluster(self.program.Sql, 1)
        self.addCleanup(self.cluster.close)

    def execute(self, *statements: str) -> Any:
        return self.cluster.propose(self.program.Sql.execute([(sql, []) for sql in statements]))

    def test_invalid_statement_is_refused_and_rolls_back_the_whole_command(self) -> None:
        self.execute("CREATE TABLE t (id)")
        for wrong in ("nonsense", "COMMIT", "SELECT ?"):
            self.assertRaises(self.program.WrongStatement, self.execute, "INSERT INTO t VALUES (1)", wrong)
        self.assertEqual(self.execute("SELECT count(*) FROM t"), [[(0,)]])

    def test_query_returns_rows_and_cannot_write(self) -> None:
        select = self.program.Sql.select
        self.assertEqual(self.cluster.query(select("SELECT 1, x'00ff'")), [(1, b"\0\xff")])
        self.assertRaises(self.program.WrongStatement, self.cluster.query, select("CREATE TABLE t (id)"))
