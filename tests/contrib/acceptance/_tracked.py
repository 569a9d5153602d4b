"""What the scenarios with the tracker share: writers during each step, and a comparison with the model after it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from random import Random

from tests.acceptance._harness import WAIT_TIMEOUT, Harness, run_concurrently
from tests.acceptance._under_load import UnderLoad
from tests.kits.system import ClusterFailed

from ._tracker import Tracker
from ._tracker_model import TeamModel, compare

_TEAMS = 4
_PAUSE = 0.05
"""Seconds between two commands of a writer."""
_STARTS = re.compile(r"node \d+ (resumes|rebuilds) ")


class TrackerScenario(UnderLoad):
    """A scenario in which no call may fail, and every member has to equal the model.

    :param writes: how many commands come before and after the action of each step, at least.
    """

    def __init__(self, harness: Harness, writes: int) -> None:
        super().__init__(harness, Tracker)
        self._writes = writes
        self._teams = [TeamModel(f"team {n}", Random(harness.random.getrandbits(64))) for n in range(_TEAMS)]

    @property
    def _addresses(self) -> list[str]:
        return [self._cluster.nodes[each].client_address for each in self._harness.running]

    def _outcomes(self) -> Counter[str]:
        return sum((team.outcomes for team in self._teams), Counter())

    async def _step(self, what: str, action: Callable[[], Awaitable[object]]) -> None:
        """Do something while all teams write, and then compare the members with the model."""
        is_over = False

        def propose(call: object) -> Awaitable[object]:
            return self._client.propose(call, timeout=WAIT_TIMEOUT)

        async def write(team: TeamModel) -> None:
            while not is_over:
                await team.write(propose)
                await self._harness.sleep(_PAUSE)

        async def act() -> None:
            nonlocal is_over
            await self._progress()
            await action()
            await self._progress()
            is_over = True

        await run_concurrently([act(), *map(write, self._teams)])
        await self._compare(what)

    async def _progress(self) -> None:
        wanted = self._outcomes().total() + self._writes
        await self._harness.until(lambda: self._outcomes().total() >= wanted, f"{wanted} commands")

    async def _compare(self, after: str) -> None:
        members = self._harness.running
        for node_id in members:
            member = self._client.at(self._cluster.nodes[node_id].client_address)
            rows = await compare(self._teams, member, f"node {node_id} after {after}")
        self._harness.report(f"after {after}, the nodes {members} equal the model, with {rows:,} rows")

    async def _start_again(self, nodes: Collection[int], *allowed: str) -> None:
        """Start nodes, and check how each gets its database.

        :param allowed: ``resumes``, ``rebuilds``, or both.
        """
        earlier = {node_id: len(self._starts(node_id)) for node_id in nodes}
        self._harness.restart(nodes)
        await self._cluster.wait_ready(nodes, WAIT_TIMEOUT)
        for node_id in nodes:
            await self._check_start(node_id, earlier[node_id], *allowed)

    def _starts(self, node_id: int) -> list[str]:
        """Return how a node has got its database at each restart so far."""
        return _STARTS.findall(Path(self._cluster.nodes[node_id].log_path).read_text("utf-8", "replace"))

    async def _check_start(self, node_id: int, earlier: int, *allowed: str) -> None:
        await self._harness.until(lambda: len(self._starts(node_id)) > earlier, f"node {node_id} to log its start")
        how = self._starts(node_id)[earlier]
        if how not in allowed:
            raise ClusterFailed(f"node {node_id} {how} its database; see {self._cluster.nodes[node_id].log_path}")

    def _data(self, node_id: int) -> Path:
        return Path(self._cluster.nodes[node_id].directory, "data")

    def _check_logs(self, besides: Collection[int] = ()) -> None:
        """See :meth:`Harness.check_logs`. The members must also never have differed."""
        self._harness.check_logs(besides)
        for node in self._cluster.nodes.values():
            if "differs from" in Path(node.log_path).read_text("utf-8", "replace"):
                raise ClusterFailed(f"{node.log_path}: the members have differed")
        self._harness.report(f"the outcomes of the commands: {dict(self._outcomes())}")
