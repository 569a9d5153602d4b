"""
A database of gigabytes goes through a deploy, a backup and a member's absence, under load and with default settings.

No call may fail, and no snapshot may be transferred. In the end, a fourth member is added. The run reports how long
each step takes. It needs 25 times the size of the database on the disk.

``python -m tests.contrib.acceptance.large_database --gigabytes 2``
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.threads import deferToThread

from tests.acceptance._harness import Harness, run_scenario
from tests.acceptance._under_load import TIMEOUT, UnderLoad
from tests.kits.system import ClusterFailed

from ._orders import NewOrders, Orders, write_database

__all__ = ["APPLICATION", "LargeDatabase", "main"]

APPLICATION = f"{Orders.__module__}:{Orders.__name__}"


class LargeDatabase(UnderLoad):
    """The scenario.

    :param size: that of the database, in bytes.
    :param absence: seconds for which a member is down, at least.
    """

    def __init__(self, harness: Harness, size: float, absence: float = 60.0) -> None:
        super().__init__(harness, Orders)
        self._size, self._absence = size, absence

    def _write(self) -> Deferred[Any]:
        return self._client.propose(Orders.order(self._harness.random.randbytes(12).hex().upper()))

    async def run(self) -> None:
        """Run it.

        :raises ClusterFailed: if a guarantee is violated.
        """
        rows = await self._create()
        async with self._connected():
            async with self._load():
                await self._deploy(Orders.__name__, NewOrders.__name__)  # the new release has a migration
                await self._back_up()
                await self._stay_away()
            if (last := await self._client.query(Orders.last_id())) != rows + len(self._calls):
                raise ClusterFailed(f"the database has {last:,} rows, and should have {rows + len(self._calls):,}")
            for node in self._cluster.nodes.values():
                if "the leader's snapshot" in Path(node.log_path).read_text(encoding="utf-8"):
                    raise ClusterFailed(f"node {node.node_id} was sent a snapshot")
            await self._add_member()
        self._harness.check_logs()

    async def _create(self) -> int:
        """Start three nodes that are restored from an ordinary file; return its rows."""
        cluster = self._cluster
        cluster.prepare(3)
        file, restored = (os.path.join(cluster.directory, name) for name in ("orders.sqlite", "restored"))
        rows: int = await deferToThread(write_database, file, self._size)
        members = [f"--member={n.node_id}={n.peer_address},{n.client_address}" for n in cluster.nodes.values()]
        with self._timed(f"restoring a file of {os.path.getsize(file):,} bytes"):
            await self._command("restore", file, "--application", APPLICATION, "--out", restored, "--yes", *members)
        os.remove(file)
        for node in cluster.nodes.values():
            os.rename(os.path.join(restored, f"node-{node.node_id}"), os.path.join(node.directory, "data"))
        self._harness.restart(cluster.nodes)
        await cluster.wait_ready(timeout=TIMEOUT)
        return rows

    async def _stay_away(self) -> None:
        """Kill a follower. At the end of its absence, the others take snapshots, and so purge their logs."""
        harness = self._harness
        away = await harness.leader() % 3 + 1
        harness.kill([away])
        await harness.sleep(self._absence)
        others = [self._client.at(self._cluster.nodes[each].client_address) for each in harness.running]
        with self._timed("a snapshot at both other members"):
            await DeferredList([each.snapshot() for each in others], fireOnOneErrback=True, consumeErrors=True)
        await self._start(away, "the recovery")
        await self._command("status", "--wait")


def main() -> int:
    """Run the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=2.0)
    gigabytes = parser.parse_args().gigabytes
    return run_scenario(
        "large-database",
        lambda harness: LargeDatabase(harness, gigabytes * 1e9).run(),
        raft={},
        storage={},
        application=APPLICATION,
        deadline=TIMEOUT * (1 + gigabytes),
    )


if __name__ == "__main__":
    sys.exit(main())
