"""
A cluster whose database has checkpoints goes back to 0.12 with its former machine, and forward again, under load.

``python -m tests.acceptance.database_rollback CHECKOUT_OF_0_12``
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from tests import ROOT
from tests.kits.applications import journals, kept_journals
from tests.kits.real_nodes.clusters import modules_of
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.system import ClusterFailed, child_environment

from ._harness import SHORT_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._journal_model import JournalModel

RAFT = {**SHORT_TIMEOUTS, "snapshot_logs_since_last": 300, "digest_interval": 1}
_KEPT = f"{kept_journals.__name__}:application"
_REBUILT = f"{journals.__name__}:rebuilt"


class MixedCluster(LocalCluster):
    """A cluster whose members can run different checkouts and machines."""

    def choose(self, node_id: int, path: str, application: str) -> None:
        """Set what a member runs if it is the next to start."""
        self._environment = child_environment() | {"PYTHONPATH": path}
        config = Path(self.nodes[node_id].directory, "node.toml")
        config.write_text(config.read_text().replace(_KEPT, application).replace(_REBUILT, application))


class Rollback:
    """Replaces one member after the other. Node 1 is killed for that, and the others are stopped."""

    def __init__(self, harness: Harness, former: Path) -> None:
        assert isinstance(harness.cluster, MixedCluster)
        self._harness = harness
        self._cluster = harness.cluster
        self._model = JournalModel(harness)
        self._former = modules_of(str(former), os.path.join(self._cluster.directory, "former"))

    async def run(self) -> None:
        """Run the scenario."""
        await self._harness.start()
        await run_concurrently([self._model.write(), self._go_back_and_forward()])
        await self._model.check_all()
        self._harness.check_logs()
        self._harness.report(f"{len(self._model.numbers)} writes, {self._model.repetitions} repetitions")

    async def _go_back_and_forward(self) -> None:
        await self._deploy(str(ROOT), _KEPT, "resumes from its checkpoint")
        await self._deploy(self._former, _REBUILT, "started in term")
        for node_id in self._cluster.nodes:
            version = (await self._cluster.status(node_id))["version"]
            if not version.startswith("0.12."):
                raise ClusterFailed(f"node {node_id} runs version {version}, and not 0.12")
        await self._deploy(str(ROOT), _KEPT, "rebuilds its state")
        await self._deploy(str(ROOT), _KEPT, "resumes from its checkpoint")
        self._model.is_over = True

    async def _deploy(self, path: str, application: str, expected: str) -> None:
        """Replace all members; each has to log the expected text at its start."""
        harness = self._harness
        for node_id, node in self._cluster.nodes.items():
            await self._model.progress(100)
            await harness.sleep(1.5)  # for a checkpoint
            if node_id == 1:
                harness.kill([node_id])
            else:
                await harness.stop([node_id])

            log = Path(node.log_path)
            before = log.read_text().count(expected)
            self._cluster.choose(node_id, path, application)
            harness.restart([node_id])
            await self._cluster.wait_ready([node_id], WAIT_TIMEOUT)
            await harness.until(lambda log=log, before=before: log.read_text().count(expected) > before, expected)
            await self._model.check(node_id)
            version = (await self._cluster.status(node_id))["version"]
            harness.report(f"node {node_id} runs {version} with {application}: {expected}")


def main() -> int:
    """Run the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("former", type=Path, help="a checkout of version 0.12")
    former = parser.parse_args().former.resolve()
    return run_scenario(
        "database-rollback",
        lambda harness: Rollback(harness, former).run(),
        raft=RAFT,
        deadline=900,
        application=_KEPT,
        make_cluster=MixedCluster,
    )


if __name__ == "__main__":
    sys.exit(main())
