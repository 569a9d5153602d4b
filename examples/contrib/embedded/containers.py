"""A small ZLayer: a cluster that runs containers on its machines, and each of them only once.

Start it three times, with the arguments 1, 2 and 3. Containers are just commands here. Two copies of one must never
run, even if a machine is cut off. So each machine holds a lease, and kills its containers when that expires.
"""

import json
import os
import sys
import time
from dataclasses import dataclass, field
from uuid import uuid4

from klein import Klein
from twisted.internet import reactor
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import deferLater
from twisted.logger import Logger

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated

LEASE = 15  # seconds for which a machine may run its containers without hearing from the cluster
GUARD = """
import os, select, subprocess, sys, time
until = float(sys.argv[1])
if time.clock_gettime(time.CLOCK_BOOTTIME) < until:
    with subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *sys.argv[2:]]) as container:
        while container.poll() is None and (left := until - time.clock_gettime(time.CLOCK_BOOTTIME)) > 0:
            if select.select([0], [], [], min(left, 0.5))[0]:
                until = float((os.read(0, 4096).split() or [0])[-1])  # nothing when the scheduler has ended
        container.kill()
"""
log = Logger()


@dataclass
class Container:
    command: list[str]
    machine: str = ""
    token: int = 0
    stopping: bool = False


class Refused(zc.DomainError):
    pass


@dataclass
class Schedule(replicated.Replicated, refusals=Refused):
    containers: dict[str, Container] = field(default_factory=dict)
    machines: list[str] = field(default_factory=list)  # those that have a lease

    @replicated.command
    def run(self, name: str, command: list[str]) -> None:
        if not command:
            raise Refused("a container needs a command")
        container = self.containers.setdefault(name, Container(command))
        if container.stopping or container.command != command:
            raise Refused(f"there is another container {name}")

    @replicated.command
    def stop(self, name: str) -> None:
        if container := self.containers.get(name):
            container.stopping = True
            if not container.machine:
                self.release(name)

    @replicated.query
    def assignments(self) -> dict[str, str]:
        return {name: each.machine for name, each in self.containers.items()}

    @replicated.command
    def _assign(self, name: str, machine: str) -> None:
        container = self.containers.get(name)
        if container and not container.machine and machine in self.machines:
            container.machine, container.token = machine, self.context.index

    @replicated.command
    def _renew(self, machine: str, ended: list[int]) -> dict[int, list[str]]:
        """Renew the lease of a machine; return the commands that it is to run, by their tokens."""
        self.timers.set(Schedule._expire(machine), after=LEASE)
        if machine not in self.machines:
            self.machines.append(machine)
        for name in [name for name, each in self.containers.items() if each.token in ended]:
            self.release(name)
        mine = [each for each in self.containers.values() if each.machine == machine and not each.stopping]
        return {each.token: each.command for each in mine}

    @replicated.command
    def _expire(self, machine: str) -> None:
        self.machines.remove(machine)
        for name in [name for name, each in self.containers.items() if each.machine == machine]:
            self.release(name)

    def release(self, name):
        """Unassign a container from its machine, where it no longer runs."""
        self.containers[name].machine = ""
        if self.containers[name].stopping:
            del self.containers[name]

    @replicated.query
    def _placement(self) -> tuple[str, str] | None:
        """Return an unassigned container and the least loaded machine, if both exist."""
        used = [each.machine for each in self.containers.values()]
        waiting = [name for name, each in self.containers.items() if not each.machine]
        return (waiting[0], min(self.machines, key=used.count)) if waiting and self.machines else None


async def assign(node, leadership):
    """Find a machine for each container that has none."""
    while True:
        await leadership.propose(Schedule._assign(*await node.wait_until(Schedule._placement())))


async def work(node, machine, guards):
    """Renew the lease of this machine; start and stop containers as the cluster says."""
    until = str(time.clock_gettime(time.CLOCK_BOOTTIME) + LEASE - 1)
    ended = [token for token, guard in guards.items() if guard.pid is None]
    wanted = await node.propose(Schedule._renew(machine, ended), timeout=3)
    for token, guard in list(guards.items()):
        if token in wanted:
            guard.write(f"{until}\n".encode())
        elif guard.pid is None:
            del guards[token]
        else:
            guard.closeStdin()
    for token in wanted.keys() - guards.keys():
        arguments = [sys.executable, "-c", GUARD, until, *wanted[token]]
        env, files = {**os.environ, "FENCING_TOKEN": str(token)}, {0: "w", 1: 1, 2: 2}
        guards[token] = reactor.spawnProcess(ProcessProtocol(), sys.executable, arguments, env, childFDs=files)


async def main(node):
    """Run this machine's agent. It has a new name after a restart, since its old containers may still be running."""
    machine, guards = f"{node.node_id}-{uuid4()}", {}
    while True:
        try:
            await work(node, machine, guards)
        except (zc.TemporaryError, zc.IndeterminateError) as error:
            log.warn("trying again: {error}", error=error)
        except zc.OperationalError:  # such as a bug in a method; if it ended main, all nodes would stop
            log.failure("the lease cannot be renewed")
        await deferLater(reactor, 1)


def pages(node):
    app = Klein()

    @app.route("/<name>", methods=["PUT", "DELETE"])
    async def order(request, name):
        words = request.content.read().decode(errors="replace").replace("\0", " ").split()
        await node.propose(Schedule.run(name, words) if request.method == b"PUT" else Schedule.stop(name))

    @app.route("/")
    async def show(_request):
        return json.dumps(await node.query(Schedule.assignments()), indent=4)

    return app.resource()


application = zc.Application(Schedule, resource=pages, main=main, while_leader=assign)

if __name__ == "__main__":
    members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
    zc.run(int(sys.argv[1]), members, f"containers{sys.argv[1]}", application)
