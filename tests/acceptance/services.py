"""
``examples/toolkit/services.py`` runs on three nodes and two agents, whose services take time to stop. This tries each
cell of the table on the page about services. It needs Linux.

- ``overrun``: no service restarts through 30 s without a majority, or through ``kill -9`` of all members.
- ``default``: no service runs twice through kills, pauses and partitions of agents and of the leader.

Both end with a restore from a backup.

``python -m tests.acceptance.services overrun``
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from tests.kits.real_nodes.deployment import TIMEOUT, wait_for

from ._named_processes import NODES
from ._service_processes import AGENTS, Processes
from ._slow_job import has_overlapped

TTL = 15
"""That of the example."""
OUTAGE_SECONDS = 30
SERVICES = ("web", "mail")
_OVERRUNS = {"default": 0, "overrun": 3600}

Fault = Callable[..., AbstractContextManager[None]]
"""Harms some processes, by their names, for the time of a block."""


class Scenario:
    """The faults, and the steps that both choices share."""

    def __init__(self, processes: Processes) -> None:
        self.processes = processes

    @contextmanager
    def killed(self, *names: str) -> Iterator[None]:
        self.processes.kill(*names)
        yield
        for name in names:
            self.processes.start(name)

    @contextmanager
    def terminated(self, *names: str) -> Iterator[None]:
        self.processes.stop(*names)
        yield
        for name in names:
            self.processes.start(name)

    @contextmanager
    def paused(self, *names: str) -> Iterator[None]:
        for name in names:
            self.processes.by_name[name].send_signal(signal.SIGSTOP)
        yield
        for name in names:
            self.processes.by_name[name].send_signal(signal.SIGCONT)

    @contextmanager
    def cut_off(self, *names: str) -> Iterator[None]:
        self.processes.network.cut_off(*names)
        yield
        self.processes.network.heal()

    def copies(self) -> list[int]:
        return [len(self.processes.hosts(each)) for each in SERVICES]

    def count_starts(self) -> int:
        return sum(len(self.processes.starts(each)) for each in SERVICES)

    def followers(self) -> list[str]:
        leader = self.processes.leader()
        return [name for name in NODES if name != leader]

    def assert_none_has_run_twice(self) -> None:
        overlapped = [each for each in SERVICES if has_overlapped(self.processes.directory / each)]
        assert not overlapped, f"these services ran twice at one time: {overlapped}"

    def wait_for_agents(self) -> None:
        self.processes.deployment.wait_until_ready()
        wait_for(lambda: self.processes.status(self.processes.leader())["leases"] == len(AGENTS))

    def passed(self, what: str) -> None:
        self.wait_for_agents()
        wait_for(lambda: self.copies() == [1] * len(SERVICES))
        self.assert_none_has_run_twice()
        self.processes.assert_none_has_ended()
        print(f"passed: {what}; the services were started {self.count_starts()} times", flush=True)

    def begin(self) -> None:
        for name in (*NODES, *AGENTS):
            self.processes.start(name)
        self.wait_for_agents()
        for service in SERVICES:
            self.processes.deploy(service)
        self.passed("the start")

    def move_service(self, fault: Fault, *others: str) -> None:
        """Harm the agent of a service until the other agent runs that service."""
        [agent] = self.processes.hosts("web")
        with fault(agent, *others):
            wait_for(lambda: set(self.processes.hosts("web")) - {agent})
        self.passed(f"{' and '.join([agent, *others])} {fault.__name__}")

    def restore(self, copies_meanwhile: int) -> None:
        """Replace the cluster while the agents run."""
        processes = self.processes
        processes.command("backup", "state.backup")
        processes.prepare_restore("state.backup", "services:application")
        processes.stop(*NODES)
        time.sleep(TTL)
        assert self.copies() == [copies_meanwhile] * len(SERVICES), self.copies()

        processes.start_restored_nodes()
        for name in AGENTS:
            assert processes.by_name[name].communicate(timeout=TIMEOUT)[0] == "WrongCluster\n", name
        assert not any(self.copies()), self.copies()

        for name in AGENTS:
            processes.start(name)
        self.passed("a restore")

    def finish(self) -> None:
        self.processes.stop(*AGENTS)
        assert not any(self.copies()), self.copies()
        self.assert_none_has_run_twice()
        print("passed: the services have ended with their agents")


class ByDefault(Scenario):
    """No service ever runs twice."""

    def run(self) -> None:
        for fault in (self.killed, self.paused, self.cut_off, self.terminated):
            self.move_service(fault)
        self.move_service(self.cut_off, self.processes.leader())
        for fault in (self.killed, self.paused, self.cut_off):
            self.replace_leader(fault)
        self.lose_majority()
        self.restore(copies_meanwhile=0)

    def replace_leader(self, fault: Fault) -> None:
        leader, followers = self.processes.leader(), self.followers()
        with fault(leader):
            wait_for(lambda: any(self.processes.status(name)["role"] == "leader" for name in followers))
            time.sleep(TTL)
        self.passed(f"the leader {fault.__name__}")

    def lose_majority(self) -> None:
        with self.killed(*self.followers()):
            time.sleep(TTL)
            assert not any(self.copies()), self.copies()
        self.passed("no majority")


class WithOverrun(Scenario):
    """No outage restarts a service."""

    def run(self) -> None:
        self.outlast("both followers", self.killed, *self.followers())
        self.outlast("the leader and a follower", self.paused, self.processes.leader(), self.followers()[0])
        self.outlast("all members", self.killed, *NODES)
        self.move_service(self.killed)
        self.run_twice(self.cut_off)
        self.run_twice(self.paused)
        self.restore(copies_meanwhile=1)

    def outlast(self, who: str, fault: Fault, *names: str) -> None:
        starts = self.count_starts()
        with fault(*names):
            time.sleep(OUTAGE_SECONDS)
        self.processes.deployment.wait_until_ready()
        time.sleep(TTL)  # a lease that is no longer renewed runs out in that time

        assert self.copies() == [1] * len(SERVICES), self.copies()
        assert self.count_starts() == starts, "a service has restarted"
        self.passed(f"{who} {fault.__name__} for {OUTAGE_SECONDS} s")

    def run_twice(self, fault: Fault) -> None:
        """See the price of an overrun. This also shows that the services notice when they run twice."""
        [agent] = self.processes.hosts("web")
        with fault(agent):
            wait_for(lambda: self.copies() == [1 + (agent in self.processes.hosts(each)) for each in SERVICES])
            assert agent in self.processes.hosts("web")
            assert has_overlapped(self.processes.directory / "web")
        wait_for(lambda: not any(agent in self.processes.hosts(each) for each in SERVICES))

        for path in self.processes.directory.glob("*.overlap"):
            path.unlink()
        self.passed(f"{agent} {fault.__name__}, whose services ran twice until it was back")


def main() -> None:
    """Run a scenario, and raise an exception if a check fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("choice", choices=_OVERRUNS)
    overrun = _OVERRUNS[parser.parse_args().choice]

    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        processes = Processes(Path(directory), cleanup, overrun)
        scenario = WithOverrun(processes) if overrun else ByDefault(processes)
        scenario.begin()
        scenario.run()
        scenario.finish()


if __name__ == "__main__":
    main()
