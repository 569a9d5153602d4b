"""Tests of the agent. Run them with: pytest test_services.py"""

import asyncio

import pytest
from services import Deploy, application, run_agent

from zlayer_consensus import aio
from zlayer_consensus.testing import Cluster


@pytest.mark.parametrize(
    ("fault", "overrun", "copies"), [("outage", 0, 0), ("outage", 60, 1), ("cut off", 0, 1), ("cut off", 60, 2)]
)
def test_copies_of_a_service_during_a_fault(monkeypatch, fault, overrun, copies):
    agents, running = [], []

    async def run_process(lease, args, grace):
        running.append(args[0])
        try:
            await asyncio.Future()  # until it is cancelled
        finally:
            running.remove(args[0])

    async def running_after(seconds):
        end = cluster.clock.seconds() + seconds
        while cluster.clock.seconds() < end:  # the agents let the time pass while they wait
            assert not any(agent.done() for agent in agents), agents
            await asyncio.sleep(0)
        return running

    async def scenario():
        first, second = cluster.aio_client(), cluster.aio_client()
        agents.append(asyncio.create_task(run_agent(first, overrun)))
        for version in ("v1", "v2"):
            await first.propose(Deploy("web", (version,)))
            assert await running_after(1) == [version]
        agents.append(asyncio.create_task(run_agent(second, overrun)))

        cluster.partition(*([[1], [2], [3]] if fault == "outage" else [[first]]))
        assert await running_after(18) == ["v2"] * copies
        cluster.heal()
        assert await running_after(18) == ["v2"]

    monkeypatch.setattr(aio, "run_process", run_process)
    with Cluster(application) as cluster:
        asyncio.run(scenario())
