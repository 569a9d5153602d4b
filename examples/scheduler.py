"""A small ZLayer: a cluster that runs containers on its machines, and each of them only once.

Start it three times, with the arguments 1, 2 and 3.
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


@dataclass
class Schedule:
    containers: dict[str, Container] = field(default_factory=dict)
    leases: dict[str, int] = field(default_factory=dict)

    def release(self, name):
        """Unassign a container from its machine, where it no longer runs."""
        self.containers[name].machine = ""
        if self.containers[name].stopping:
            del self.containers[name]

    def next_expiry(self):
        return min(self.leases.values(), default=None)

    def expire(self, _context):
        del self.leases[silent := min(self.leases, key=self.leases.get)]
        for name in [name for name, each in self.containers.items() if each.machine == silent]:
            self.release(name)

    def placement(self):
        """Return an unassigned container and the least loaded machine, if both exist."""
        machines = [each.machine for each in self.containers.values()]
        waiting = [name for name, each in self.containers.items() if not each.machine]
        return waiting and self.leases and [waiting[0], min(self.leases, key=machines.count)]


def change(schedule, command, context):
    containers, leases = schedule.containers, schedule.leases
    match command:
        case ["run", _, []]:
            raise zc.DomainError("empty", "a container needs a command")
        case ["run", name, program]:
            container = containers.setdefault(name, Container(program))
            if container.stopping or container.command != program:
                raise zc.DomainError("exists", f"there is another container {name}")
        case ["stop", name] if name in containers:
            containers[name].stopping = True
            if not containers[name].machine:
                schedule.release(name)
        case ["renew", machine, ended]:
            leases[machine] = context.elapsed_ms + LEASE * 1000
            for name in [name for name, each in containers.items() if each.token in ended]:
                schedule.release(name)
            mine = [each for each in containers.values() if each.machine == machine and not each.stopping]
            return {each.token: each.command for each in mine}
        case ["assign", name, machine] if name in containers and not containers[name].machine and machine in leases:
            containers[name].machine, containers[name].token = machine, context.index


async def assign(node, leadership):
    """Find a machine for each container that has none."""
    while True:
        await leadership.propose(["assign", *await node.wait_until(Schedule.placement)])


async def work(node, machine, guards):
    """Renew the lease of this machine; start and stop containers as the cluster says."""
    until = str(time.clock_gettime(time.CLOCK_BOOTTIME) + LEASE - 1)
    ended = [token for token, guard in guards.items() if guard.pid is None]
    wanted = await node.propose(["renew", machine, ended], timeout=3)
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
        except zc.ConsensusError as error:
            log.warn("trying again: {error}", error=error)
        await deferLater(reactor, 1)


def pages(node):
    app = Klein()

    @app.route("/<name>", methods=["PUT", "DELETE"])
    async def order(request, name):
        words = request.content.read().decode(errors="replace").replace("\0", " ").split()
        await node.propose(["run", name, words] if request.method == b"PUT" else ["stop", name])

    @app.route("/")
    async def show(_request):
        containers = await node.read_state(lambda state: state.containers)
        return json.dumps({name: each.machine for name, each in containers.items()}, indent=4)

    return app.resource()


timers = {"next_timer": Schedule.next_expiry, "on_timer": Schedule.expire}
application = zc.Application(Schedule(), change, resource=pages, main=main, while_leader=assign, **timers)
if __name__ == "__main__":
    members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
    zc.run(int(sys.argv[1]), members, f"scheduler{sys.argv[1]}", application)
