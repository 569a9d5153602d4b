"""The agent of the page on services. ``tests/acceptance/services.py`` runs it on real processes."""

import asyncio

import pytest

from tests.kits.examples import example
from zlayer_consensus import aio
from zlayer_consensus.testing import Cluster

services = example("services")

test_faults = pytest.mark.slow(example("test_services").test_copies_of_a_service_during_a_fault)


def test_slow_stop_delays_only_the_next_program_of_the_same_service(monkeypatch):
    running = []
    may_end = asyncio.Event()

    async def run_process(lease, args, grace):
        running.append(args[0])
        try:
            await asyncio.Future()
        finally:
            await may_end.wait()
            running.remove(args[0])

    async def running_after_a_second():
        end = cluster.clock.seconds() + 1
        while cluster.clock.seconds() < end:
            cluster.advance(0.05)  # time passes even if the agent makes no call
            await asyncio.sleep(0)
        return running

    async def scenario():
        agent = asyncio.create_task(services.run_agent(client))
        try:
            for name, program in [("db", "db 1"), ("db", "db 2"), ("db", "db 3"), ("web", "web")]:
                await client.propose(services.Deploy(name, (program,)))
                await running_after_a_second()
            assert running == ["db 1", "web"]
        finally:
            may_end.set()
        assert await running_after_a_second() == ["web", "db 3"]
        assert not agent.done()

    monkeypatch.setattr(aio, "run_process", run_process)
    with Cluster(services.application, 1) as cluster:
        client = cluster.aio_client()
        asyncio.run(scenario())
