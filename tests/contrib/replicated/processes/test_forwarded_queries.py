"""Real members with TLS, whose release lacks a migration of the leading one, so that they forward their queries."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet.defer import CancelledError, gatherResults

from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from zlayer_consensus.client import ApplicationClient, _members
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

reactor: Any = _reactor


class Files(ReplicatedDatabase):
    migrations = {"files": "CREATE TABLE files (name TEXT)"}

    @replicated.query
    def read(self, size: int) -> bytes:
        _note_run()
        return bytes(size)

    @replicated.query
    def has(self, number: int) -> bool:
        _note_run()
        return bool(self.db.execute("SELECT 1 FROM files WHERE name = ?", [str(number)]).fetchall())

    @replicated.query
    def endless(self, start: int) -> int:
        _note_run()
        sql = "WITH RECURSIVE n(i) AS (SELECT ? UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
        return int(self.db.execute(sql, [start]).fetchone()[0])


class Migrated(Files, name="Files"):
    migrations = {"empty": "DELETE FROM files"}


def _note_run() -> None:
    with open("runs", "ab") as file:
        file.write(b".")


@pytest.mark.slow
class ForwardedQueryTests(ProcessesTestCase):
    async def start(self, **settings: int) -> None:
        await self.start_old_release(**settings)
        await self.migrate()

    async def start_old_release(self, **settings: int) -> None:
        self.cluster = cluster = self.new_cluster({"probation": 0, **settings}, application=f"{__name__}:Files")
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)

    async def migrate(self) -> None:
        """Let node 1 lead with a migration."""
        cluster = self.cluster
        cluster.kill(1)
        config = Path(cluster.nodes[1].directory, "node.toml")
        config.write_text(config.read_text().replace(":Files", ":Migrated"))
        cluster.restart(1)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        self.runs = config.with_name("runs")
        self.runs.touch()

    def client(self, node_id: int = 2) -> ApplicationClient[Files]:
        addresses = [self.cluster.nodes[node_id].client_address]
        client = ApplicationClient(reactor, Files, addresses, discover=False, timeout=WAIT_TIMEOUT)
        self.addCleanup(client.close)
        return client

    async def test_large_results_are_computed_once_for_many_clients_and_for_one_batch(self) -> None:
        self.patch(_members, "SILENCE_TIMEOUT", WAIT_TIMEOUT)  # or a client would repeat a query whose result is late
        # The results exceed the 64 MiB that may be unread between members. This setting gives the clients twice that,
        # so that their member never drops a response, however slowly this process reads.
        await self.start(max_proposal_bytes=16 << 20)
        for clients in ([self.client() for _ in range(24)], [self.client()] * 24):
            self.runs.write_bytes(b"")
            sizes = await gatherResults([each.query(Files.read(4_000_000)).addCallback(len) for each in clients])
            self.assertEqual(sizes, [4_000_000] * 24)
            self.assertEqual(self.runs.stat().st_size, 24)

    async def test_live_queries_of_old_members_move_to_the_leader_after_a_migration(self) -> None:
        await self.start_old_release()
        for client in (self.client(2), self.client(3)):
            for number in range(64):
                self.addCleanup(client.wait_until(Files.has(number)).addErrback(lambda _: None).cancel)
        await self.cluster.sleep(1)
        await self.migrate()
        while self.runs.stat().st_size < 128:
            await self.cluster.sleep(0.05)
        self.assertEqual([(await self.cluster.status(each))["ready"] for each in (1, 2, 3)], [True] * 3)

    async def test_endless_queries_end_at_the_leader_when_their_client_leaves(self) -> None:
        await self.start()
        endless = [self.client().query(Files.endless(each)) for each in range(4)]
        while self.runs.stat().st_size < 4:
            await self.cluster.sleep(0.05)
        for each in endless:
            each.cancel()
            await self.assertFailure(each, CancelledError)
        self.assertEqual(await self.client(1).query(Files.read(1), timeout=WAIT_TIMEOUT / 3), b"\0")
