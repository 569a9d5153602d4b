"""
An issue tracker with twelve tables, triggers, views, cascades and FTS5 runs through SQLAlchemy, with default settings.

After kills, orderly restarts, a new member, a migration that rebuilds a table, a backup and a restore, every member has
to equal a model. No call may fail, other than by the refusal that the model expects.

``python -m tests.contrib.acceptance.tracker --rounds 2 --seed 1``
"""

from __future__ import annotations

import argparse
import shutil
import sys
from copy import deepcopy
from pathlib import Path

from tests.acceptance._harness import WAIT_TIMEOUT, Harness, run_scenario
from tests.acceptance._members import Members

from ._tracked import TrackerScenario
from ._tracker import NewTracker, Tracker

__all__ = ["APPLICATION", "TrackerInOperation", "main"]

APPLICATION = f"{Tracker.__module__}:{Tracker.__name__}"
_FOUNDERS = (1, 2, 3)


class TrackerInOperation(TrackerScenario):
    """The scenario.

    :param rounds: how often each kind of restart happens.
    """

    def __init__(self, harness: Harness, rounds: int, writes: int = 50) -> None:
        super().__init__(harness, writes)
        self._rounds = rounds

    async def run(self) -> None:
        """Run it.

        :raises ClusterFailed: if a guarantee is violated.
        """
        harness = self._harness
        await harness.start()
        async with self._connected():
            for _ in range(self._rounds):
                await self._step("a kill of the leader", self._kill_leader)
                await self._step("an orderly restart of each node", self._restart_each)
                await self._step("a kill of all nodes", self._kill_all)
                await self._step("an orderly restart of all nodes", self._restart_all)
            await self._step("a new member", Members(harness, len(_FOUNDERS)).grow)
            await self._step("the migration", self._migrate)

            backup = Path(self._cluster.directory, "state.backup")
            await self._command("backup", str(backup))
            saved = deepcopy(self._teams)
            await self._step("the backup and a kill of the leader", self._kill_leader)

        await harness.stop(harness.running)
        self._teams = saved
        await self._restore(backup)

        # After the loss of a majority, the backup comes from the directory of a survivor.
        await harness.stop(harness.running)
        rescued = backup.with_name("rescued.backup")
        await self._command("backup", "--directory", str(self._data(1)), str(rescued))
        await self._restore(rescued)
        self._check_logs()

    async def _kill_leader(self) -> None:
        leader = await self._harness.leader()
        self._harness.kill([leader])
        await self._progress()
        await self._start_again([leader], "rebuilds")

    async def _kill_all(self) -> None:
        nodes = self._harness.running
        self._harness.kill(nodes)
        await self._start_again(nodes, "rebuilds")

    async def _restart_each(self) -> None:
        for node_id in self._harness.running:
            await self._harness.stop([node_id])
            await self._start_again([node_id], "resumes")

    async def _restart_all(self) -> None:
        nodes = self._harness.running
        await self._harness.stop(nodes)
        await self._start_again(nodes, "resumes")

    async def _migrate(self) -> None:
        """Deploy the release that allows five priorities. Meanwhile, the writers cannot know whether it does yet."""
        for team in self._teams:
            team.priorities = [1, 2, 3]
        await self._deploy(Tracker.__name__, NewTracker.__name__)
        for team in self._teams:
            team.priorities = [1, 2, 3, 4, 5, 6]
            team.most_priority = 5

    async def _restore(self, backup: Path) -> None:
        """Replace the stopped cluster. Each new node finds the old cluster's database, which it must not use."""
        nodes = [self._cluster.nodes[each] for each in _FOUNDERS]
        members = [f"--member={each.node_id}={each.peer_address},{each.client_address}" for each in nodes]
        restored = Path(self._cluster.directory, f"from-{backup.stem}")
        application = self._cluster.application
        await self._command(
            "restore", str(backup), "--application", application, f"--out={restored}", "--yes", *members
        )

        for node_id in _FOUNDERS:
            old = self._data(node_id)
            new = restored / f"node-{node_id}"
            (old / "work").rename(new / "work")
            shutil.rmtree(old)
            new.rename(old)
        await self._start_again(_FOUNDERS, "rebuilds")

        async with self._connected():
            await self._compare(f"the restore of {backup.name}")
            await self._step("an orderly restart of the new cluster", self._restart_all)


def main() -> int:
    """Run the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    return run_scenario(
        "tracker",
        lambda harness: TrackerInOperation(harness, options.rounds).run(),
        raft={},
        storage={},
        seed=options.seed,
        application=APPLICATION,
        deadline=WAIT_TIMEOUT * (10 + 5 * options.rounds),
    )


if __name__ == "__main__":
    sys.exit(main())
