"""
A state machine with a million mutable dataclasses, under load and with default settings.

It goes through snapshots, a backup, a deploy with its digests and a new version, a kill of the leader, and a new
member. No call may fail, and no election may happen without a cause. The times that the run reports are those of
the page on performance. With ``--nodes-of``, the nodes run the code of another checkout, for a comparison.

``python -m tests.acceptance.large_state --objects 1000000``
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any

from twisted.internet.defer import Deferred, gatherResults

from tests.kits.applications import large_states
from tests.kits.applications.large_states import FILL_AT_ONCE, Fill, Touch, Touches
from tests.kits.real_nodes.clusters import modules_of
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.system import ClusterFailed, child_environment

from ._harness import Harness, run_scenario
from ._under_load import TIMEOUT, UnderLoad

__all__ = ["APPLICATION", "LargeState", "main"]

APPLICATION = f"{large_states.__name__}:mutable"


class LargeState(UnderLoad):
    """The scenario.

    :param objects: the number of dataclasses in the state.
    """

    def __init__(self, harness: Harness, objects: int) -> None:
        super().__init__(harness, large_states.mutable)
        self._objects = objects

    def _write(self) -> Deferred[Any]:
        return self._client.propose(Touch(self._harness.random.randrange(self._objects)))

    async def run(self) -> None:
        """Run it.

        :raises ClusterFailed: if a guarantee is violated.
        """
        await self._harness.start()
        async with self._connected():
            with self._timed(f"creating {self._objects:,} objects"):
                for first in range(0, self._objects, FILL_AT_ONCE):
                    await self._client.propose(Fill(first, min(FILL_AT_ONCE, self._objects - first)))
            async with self._load():
                async with self._without_election():
                    with self._timed("a snapshot at all members at once"):
                        await gatherResults([self._client.at(each).snapshot() for each in self._addresses])
                    await self._back_up()
                await self._deploy("mutable", "mutable_2")
                await self._kill_leader()
                async with self._without_election():
                    await self._add_member()
                    await self._wait_for_digests()
            await self._check()
        self._harness.check_logs()

    @asynccontextmanager
    async def _without_election(self) -> AsyncIterator[None]:
        leader = await self._harness.leader()
        term = (await self._cluster.status(leader))["term"]
        yield
        statuses = {each: await self._harness.monitor.status(each, TIMEOUT) for each in self._harness.running}
        if statuses[leader]["term"] != term:
            raise ClusterFailed(f"node {leader} has lost its leadership")

    async def _wait_for_digests(self) -> None:
        with self._timed("status --wait"):
            await self._command("status", "--wait")

    async def _kill_leader(self) -> None:
        leader = await self._harness.leader()
        self._harness.kill([leader])
        await self._start(leader, "the recovery")
        async with self._without_election():
            await self._wait_for_digests()

    async def _check(self) -> None:
        if (touches := await self._client.query(Touches())) != len(self._calls):
            raise ClusterFailed(f"{touches:,} writes have taken effect, and not {len(self._calls):,}")
        for node_id in self._cluster.nodes:
            status = await self._cluster.status(node_id)
            if status["applied_version"] != 2 or not status["digest"]["index"]:
                raise ClusterFailed(f"node {node_id} is not at the new version, or has no digest: {status}")


def main() -> int:
    """Run the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--objects", type=int, default=1_000_000)
    parser.add_argument("--nodes-of", metavar="CHECKOUT")
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        environment = child_environment()
        if options.nodes_of:
            environment |= {"PYTHONPATH": modules_of(options.nodes_of, os.path.join(directory, "modules"))}
        return run_scenario(
            "large-state",
            lambda harness: LargeState(harness, options.objects).run(),
            raft={},
            storage={},
            application=APPLICATION,
            deadline=2 * TIMEOUT,
            make_cluster=partial(LocalCluster, environment=environment),
        )


if __name__ == "__main__":
    sys.exit(main())
