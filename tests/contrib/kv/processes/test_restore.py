"""A store that is restored as a new cluster repeats no revision of the old one, with real processes."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from zlayer_consensus.cli import program
from zlayer_consensus.contrib.kv import KeyValueClient


@pytest.mark.slow
class RestoreTests(ProcessesTestCase):
    application = "kv"

    async def start_cluster(self) -> LocalCluster:
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        return cluster

    def run_cli(self, *arguments: object) -> list[dict[str, Any]]:
        found = CliRunner().invoke(program, [*map(str, arguments), "--json"])
        self.assertEqual(found.exit_code, 0, found.output)
        return [json.loads(line) for line in found.stdout.splitlines()]

    async def put(self, cluster: LocalCluster, key: str) -> int:
        """Put a key once, even if the leader changes, and return the revision."""
        return (await cluster.connect(KeyValueClient).put(key, b"value")).revision

    async def restore(self, backup: Path) -> LocalCluster:
        new = self.new_cluster()
        new.prepare(3)
        members = [f"--member={n.node_id}={n.peer_address},{n.client_address}" for n in new.nodes.values()]
        for line in self.run_cli("restore", backup, "--out", Path(new.directory, "restored"), *members, "--yes"):
            if line["kind"] == "restored":
                os.rename(line["directory"], Path(new.nodes[line["node_id"]].directory, "data"))
                new.restart(line["node_id"])
        await new.wait_ready(timeout=WAIT_TIMEOUT)
        return new

    async def assert_goes_on_above(self, new: LocalCluster, kept: int, lost: int) -> None:
        """Check a restored cluster, given the revisions of the keys ``kept`` and ``lost`` in the old one."""
        stores = []
        for node_id in new.nodes:
            self.assertEqual((await new.request(node_id, "GET", "/v1/kv/kept"))[0], 200)
            self.assertEqual((await new.request(node_id, "GET", "/v1/kv/lost"))[0], 404)
            stores.append((await new.status(node_id))["application_status"]["store"])
        [(_digest, count, revision)] = {(each["digest"], each["keys"], each["revision"]) for each in stores}
        self.assertEqual(count, 1)
        self.assertGreater(revision, lost)
        self.assertEqual(await self.put(new, "after"), revision + 1)
        for old in (kept, lost):
            self.assertEqual((await new.request(1, "GET", f"/v1/kv/kept?revision={old}"))[0], 410)

    async def test_store_from_a_backup_repeats_no_revision(self) -> None:
        old = await self.start_cluster()
        backup = Path(old.directory, "state.backup")
        kept = await self.put(old, "kept")
        self.run_cli("backup", "--endpoints", old.nodes[2].url, backup)
        lost = await self.put(old, "lost")
        await self.assert_goes_on_above(await self.restore(backup), kept, lost)

    async def test_store_from_the_directory_of_a_survivor_repeats_no_revision(self) -> None:
        old = await self.start_cluster()
        backup = Path(old.directory, "state.backup")
        survivor = await old.leader() % 3 + 1
        kept = await self.put(old, "kept")
        self.assertEqual((await old.request(survivor, "GET", "/v1/kv/kept"))[0], 200)
        while (status := await old.status(survivor, WAIT_TIMEOUT))["durable"] < status["last_applied"]:
            await old.sleep(0.05)
        old.kill(survivor)
        lost = await self.put(old, "lost")
        old.stop(timeout=0.0)
        self.run_cli("backup", "--directory", Path(old.nodes[survivor].directory, "data"), backup)
        await self.assert_goes_on_above(await self.restore(backup), kept, lost)
