"""Leases without Twisted, the processes of jobs, and reads of many records. The one node runs in this process."""

from __future__ import annotations

import asyncio
import pickle
import resource
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache, partial
from random import Random
from typing import Any

import zlayer_consensus as zc
from tests.kits.system import free_ports
from zlayer_consensus import aio, blocking

from .._leased import Increment, leased
from ._rows import Plan, Row, Rows

_TWO_COMMANDS = "two commands through the same interface"
_RUN = "subprocess.run"


@dataclass(frozen=True)
class WithDict:
    name: str
    count: int


@dataclass(frozen=True, slots=True)
class WithSlots:
    name: str
    count: int


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    peer, address = (f"127.0.0.1:{port}" for port in free_ports(2))
    types = zc.declare_raft_types(Increment | zc.LeaseCommand, client_commands=Increment | zc.LeaseCommand)
    application = leased.replace(types=types)
    with (
        blocking.Node(1, [zc.InitialMember(1, peer, address)], plan.directory / "data", application) as node,
        blocking.ApplicationClient(application, [address]) as client,
    ):
        for interface, calls in (("blocking.Node", node), ("blocking client", client)):
            yield from _in_threads(plan, interface, calls)
        yield from _in_tasks(plan, partial(aio.ApplicationClient, application, [address]))
        yield from _jobs(plan, node, partial(aio.ApplicationClient, application, [address]))
        yield from _reads(plan, node)


def _spent(count: int, function: Callable[[], object]) -> float:
    """Return the processor time for each of the things that a function does, with that of its child processes."""

    def seconds() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime

    function()
    before = seconds()
    function()
    return (seconds() - before) / count


def _in_threads(plan: Plan, interface: str, calls: Any) -> Rows:
    count = plan.count(200)

    def each(threads: int, function: Callable[[int], object]) -> float:
        with ThreadPoolExecutor(threads) as pool:
            return _spent(count, lambda: list(pool.map(function, range(count))))

    for size in plan.sizes(1, 100):
        ours = partial(each, size, lambda _: blocking.while_leased(calls, lambda _lease: None))
        commands = partial(each, size, lambda _: [calls.propose(Increment()) for _ in range(2)])
        yield Row("while_leased", interface, f"{size:,} at a time", ours, commands, _TWO_COMMANDS)


def _in_tasks(plan: Plan, connect: Callable[[], Any]) -> Rows:
    async def hold(client: Any) -> None:
        await aio.while_leased(client, lambda _lease: asyncio.sleep(0))

    async def propose_twice(client: Any) -> None:
        await client.propose(Increment())
        await client.propose(Increment())

    def each(tasks: int, function: Any) -> float:
        rounds = max(1, plan.count(200) // tasks)

        async def run() -> None:
            async with connect() as client:
                for _ in range(rounds):
                    await asyncio.gather(*(function(client) for _ in range(tasks)))

        return _spent(rounds * tasks, lambda: asyncio.run(run()))

    for size in plan.sizes(1, 1000):
        ours = partial(each, size, hold)
        commands = partial(each, size, propose_twice)
        yield Row("while_leased", "asyncio client", f"{size:,} at a time", ours, commands, _TWO_COMMANDS)


def _jobs(plan: Plan, node: Any, connect: Callable[[], Any]) -> Rows:
    count = plan.count(20)
    random = Random(plan.seed)

    def in_thread(args: list[str]) -> None:
        blocking.while_leased(node, lambda lease: [blocking.run_process(lease, args) for _ in range(count)])

    async def in_task(args: list[str]) -> None:
        async def work(lease: zc.Lease) -> None:
            for _ in range(count):
                await aio.run_process(lease, args)

        async with connect() as client:
            await aio.while_leased(client, work)

    def directly(args: list[str]) -> None:
        for _ in range(count):
            subprocess.run(args, check=True)

    for size in plan.sizes(0, 10_000):
        args = ["true", *(random.randbytes(8).hex() for _ in range(size))]
        given = f"`true` with {size:,} arguments"
        baseline = cache(partial(_spent, count, partial(directly, args)))
        ours = partial(_spent, count, partial(in_thread, args))
        yield Row("run_process", "blocking.Node", given, ours, baseline, _RUN)
        ours = partial(_spent, count, partial(lambda each: asyncio.run(in_task(each)), args))
        yield Row("run_process", "asyncio client", given, ours, baseline, _RUN)


def _reads(plan: Plan, node: Any) -> Rows:
    random = Random(plan.seed)
    count = plan.count(5)

    def read(records: list[Any]) -> float:
        return _spent(count, lambda: [node.read_state(lambda _: records) for _ in range(count)])

    def pickled(records: list[Any]) -> float:
        return read([]) + _spent(count, lambda: [pickle.loads(pickle.dumps(records)) for _ in range(count)])

    for kind, form in ((WithDict, "without slots"), (WithSlots, "with slots")):
        for size in plan.sizes(100, 100_000):
            records = [kind(random.randbytes(6).hex(), random.getrandbits(30)) for _ in range(size)]
            given = f"{size:,} frozen records {form}"
            explanation = "an empty read + pickle.dumps + pickle.loads"
            yield Row(
                "read_state", "blocking.Node", given, partial(read, records), partial(pickled, records), explanation
            )
