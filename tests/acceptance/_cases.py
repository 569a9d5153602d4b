"""What the short versions of the scenarios share."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Mapping
from typing import Any

from twisted.trial.unittest import SkipTest, TestCase

from tests.kits.real_nodes.forked_cluster import ForkedCluster

from . import full_disks, kill_all
from ._harness import STEADY_TIMEOUTS, STORAGE, Harness
from ._keys import Keys

# With these settings, even a few writes cause snapshots and purges.
FREQUENT_SNAPSHOTS = {**kill_all.RAFT, "snapshot_logs_since_last": 100, "max_in_snapshot_log_to_keep": 20}


class ScenarioTestCase(TestCase):
    """Makes harnesses with real processes, and ends them."""

    keys = Keys()
    # Seconds. Each test takes less than 20 on an idle machine, but much longer on a busy one.
    timeout = 600

    def harness(
        self,
        raft: Mapping[str, Any],
        storage: Mapping[str, Any] = STORAGE,
        application: str = "",
        make_cluster: type[ForkedCluster] = ForkedCluster,
    ) -> Harness:
        from twisted.internet import reactor

        directory = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, directory)
        application = application or self.keys.application
        cluster = make_cluster(directory, reactor, raft=raft, storage=storage, application=application)
        self.addCleanup(cluster.stop)
        harness = Harness(cluster, reactor, 1, lambda text: None, self.keys)
        self.addCleanup(lambda: self._close(harness))
        return harness

    def steady_harness(self, raft: Mapping[str, Any], *arguments: Any) -> Harness:
        """Return a harness for a scenario that allows no election. A node's long turn fails it, but no busy machine."""
        harness = self.harness({**raft, **STEADY_TIMEOUTS}, *arguments)
        harness.monitor.judges_turns = True
        return harness

    async def _close(self, harness: Harness) -> None:
        await harness.close()
        await harness.cluster.close()

    async def fill_disks(self) -> None:
        harness = self.harness(full_disks.RAFT)
        try:
            disks = full_disks.SmallDisks(harness.cluster.directory, 3, 16 << 20)
        except PermissionError as error:
            raise SkipTest(str(error)) from error
        self.addCleanup(disks.unmount)
        self.addCleanup(lambda: harness.kill(harness.running))
        await full_disks.FullDisks(harness, rounds=1).run()
