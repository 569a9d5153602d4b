"""Keeps services running. The cluster: zconsensus dev services:application. An agent: python services.py"""

import asyncio
import logging
import signal
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field

import zlayer_consensus as zc
from zlayer_consensus import aio


@dataclass(frozen=True)
class Deploy(zc.Command[None]):
    name: str
    args: tuple[str, ...]  # empty, to stop the service


@dataclass(frozen=True)
class Join(zc.Command[None]):
    lease: zc.LeaseId


@dataclass(frozen=True)
class Assigned(zc.Query[set[Deploy]]):  # so each field of Deploy has to be hashable
    lease: zc.LeaseId


@dataclass
class State:
    services: dict[str, Deploy] = field(default_factory=dict)
    agents: dict[zc.LeaseId, list[str]] = field(default_factory=dict)  # a name moves only when the lease has ended
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)


def apply(state, command, context):
    match command:
        case Deploy(name):
            state.services[name] = command
        case Join(lease):
            state.agents.setdefault(lease, [])
        case zc.LeaseId():  # from on_lease_end
            state.agents.pop(command, None)
    wanted = [name for name, service in state.services.items() if service.args]
    for name in wanted:
        if state.agents and not any(name in names for names in state.agents.values()):
            min(state.agents.values(), key=lambda names: len(set(names).intersection(wanted))).append(name)


def query(state, asked):
    return {state.services[name] for name in state.agents.get(asked.lease, ()) if state.services[name].args}


async def keep_running(lease, service, delay=0.5):
    while True:
        started = time.monotonic()
        try:
            outcome = await aio.run_process(lease, service.args, grace=10)
        except (OSError, ValueError) as error:  # it cannot be started
            outcome = error
        delay = 1 if time.monotonic() - started > 60 else min(2 * delay, 60)
        logging.warning("%s has ended with %s, and starts again in %g s", service.name, outcome, delay)
        await asyncio.sleep(delay)


async def run_agent(client, overrun=0):
    locks = defaultdict(asyncio.Lock)

    async def run_service(lease, service):
        async with locks[service.name]:  # waits until the service's old program has ended
            await keep_running(lease, service)

    async def work(lease):
        await client.propose(Join(lease.id))
        tasks = {}
        async with asyncio.TaskGroup() as group:
            async for wanted in client.watch(Assigned(lease.id)):
                for outdated in tasks.keys() - wanted:
                    tasks.pop(outdated).cancel()
                for new in wanted - tasks.keys():
                    tasks[new] = group.create_task(run_service(lease, new))

    await aio.while_leased(client, work, ttl=15, overrun=overrun)


async def main(overrun):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with aio.ApplicationClient(application) as client:
        with suppress(asyncio.CancelledError):
            await run_agent(client, overrun)


COMMANDS = Deploy | Join | zc.LeaseCommand

application = zc.Application(
    lambda: zc.FunctionStateMachine(State(), apply, leases=lambda state: state.leases, on_lease_end=apply),
    name="services",
    types=zc.declare_raft_types(COMMANDS, client_commands=COMMANDS, client_queries=Assigned),
    query=query,
)

if __name__ == "__main__":
    asyncio.run(main(overrun=3600))  # with 0, no service runs twice, but an outage stops them all
