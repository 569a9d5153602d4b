"""Clusters of real processes whose members are removed, move, or get configuration files that are up to date."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess

import pytest

from tests.kits.local_cluster import LocalCluster, LocalNode
from tests.kits.processes import PATIENCE, ProcessesTestCase
from zlayer_consensus.demo._local_cluster import TWISTD, child_environment, free_ports

JSON = {"Content-Type": "application/json"}


@pytest.mark.slow
class MemberTests(ProcessesTestCase):
    async def begin(self) -> LocalCluster:
        """Start three nodes, and write a key."""
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=PATIENCE)
        await self.write(cluster, "before")
        return cluster

    async def ended(self, cluster: LocalCluster, node: LocalNode) -> int | None:
        """Waits until a node's process has ended by itself; returns its exit code."""
        for _ in range(int(PATIENCE * 20)):
            if not node.running:
                break
            await cluster.sleep(0.05)
        return node.process.returncode if node.process is not None else None

    def place(self, cluster: LocalCluster, places: dict[int, tuple[str, str]]) -> None:
        """Writes new addresses, ``(peer, client)``, into the files of all nodes, as configuration management does."""
        renamed = {}
        for node_id, (peer, client) in places.items():
            node = cluster.nodes[node_id]
            renamed.update({f'"{node.peer_address}"': f'"{peer}"', f'"{node.client_address}"': f'"{client}"'})
            node.peer_address, node.client_address = peer, client
        for node in cluster.nodes.values():
            path = os.path.join(node.directory, "node.toml")
            with open(path, encoding="utf-8") as file:
                text = re.sub(r'"[^"]*"', lambda found: renamed.get(found[0], found[0]), file.read())
            for key in ("peer", "client"):
                host, _, port = getattr(node, f"{key}_address").rpartition(":")
                text = re.sub(rf'{key} = "tcp:.*"', f'{key} = "tcp:{port}:interface={host}"', text)
            with open(path, "w", encoding="utf-8") as file:
                file.write(text)

    async def write(self, cluster: LocalCluster, key: str) -> None:
        client = cluster.client()
        await client.put(key.encode(), b"value")

    async def goes_on(self, cluster: LocalCluster) -> None:
        """All are ready, have what was written, take more at each node, and know where the others are."""
        await cluster.wait_ready(timeout=PATIENCE)
        await self.write(cluster, "after")
        for node_id in cluster.nodes:
            for key in ("before", "after"):
                code, _, body = await cluster.request(node_id, "GET", f"/v1/kv/{key}")
                self.assertEqual((code, body), (200, b"value"))
        wanted = {node.node_id: (node.peer_address, node.client_address) for node in cluster.nodes.values()}
        known = None
        for _ in range(int(PATIENCE * 10)):
            status = await cluster.status(1)
            known = {each["id"]: (each["peer_address"], each["client_address"]) for each in status["members"]}
            if known == wanted:
                return
            await cluster.sleep(0.1)
        self.fail(f"{known} instead of {wanted}")

    async def test_removed_node(self) -> None:
        """It hears of it, and ends with the exit code that tells a supervisor not to start it again (J-65)."""
        cluster = await self.begin()
        leader = await cluster.leader()
        removed = next(node for node in cluster.nodes.values() if node.node_id != leader)
        await cluster.client().remove_member(removed.node_id)
        self.assertEqual(await self.ended(cluster, removed), 8, removed.last_log_line())
        cluster.restart(removed.node_id)
        self.assertEqual(await self.ended(cluster, removed), 8, removed.last_log_line())

    async def test_addresses_where_a_member_is_not(self) -> None:
        """They are refused, for the leader as well, so that a restart of another member finds a majority."""
        cluster = await self.begin()
        leader = await cluster.leader()
        one, other = (node for node in cluster.nodes.values() if node.node_id != leader)
        wrong = (
            ("refused", f"127.0.0.1:{free_ports(1)[0]}"),
            (f'"node-{other.node_id}" responds there', other.peer_address),
            ("does not respond", other.client_address),
        )
        for node_id in (one.node_id, leader):
            for reason, address in wrong:
                path = f"/v1/members/{node_id}/address"
                code, _, answer = await cluster.request(
                    other.node_id, "PUT", path, body=json.dumps({"peer_address": address}).encode(), headers=JSON
                )
                self.assertEqual((code, json.loads(answer)["attributes"]["reason"]), (409, "unreachable"), answer)
                self.assertIn(reason, json.loads(answer)["attributes"]["detail"])
        cluster.kill(other.node_id)
        cluster.restart(other.node_id)
        await cluster.wait_ready(timeout=PATIENCE)
        code, _, answer = await cluster.request(other.node_id, "PUT", "/v1/kv/key", body=b"value")
        self.assertEqual(code, 200, answer)

    async def test_all_ports_changed_and_two_members_in_each_others_place(self) -> None:
        """Ports of peers that two members swap, and new ones for clients; all killed, not stopped."""
        cluster = await self.begin()
        one, two, three = (cluster.nodes[i].peer_address for i in (1, 2, 3))
        for node_id in cluster.nodes:
            cluster.kill(node_id, signal.SIGKILL)
        clients = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.place(cluster, dict(zip((1, 2, 3), zip((two, one, three), clients, strict=True), strict=True)))
        for node_id in cluster.nodes:
            cluster.restart(node_id)
        await self.goes_on(cluster)

    async def test_todays_list_in_the_file_of_a_member_that_was_down(self) -> None:
        """Another one was replaced meanwhile. ``--check`` and the start say the same, and names of hosts may differ."""
        cluster = await self.begin()
        leader = await cluster.leader()
        down, gone = (node for node in cluster.nodes.values() if node.node_id != leader)
        cluster.kill(down.node_id, signal.SIGTERM)
        added = cluster.add_node()
        await cluster.wait_live([added.node_id], timeout=PATIENCE)
        client = cluster.client()
        await client.add_member(added.node_id, added.peer_address, wait=True)
        await client.promote_member(added.node_id)
        await client.remove_member(gone.node_id)
        assert gone.process is not None
        gone.process.wait(PATIENCE)
        del cluster.nodes[gone.node_id]
        rows = ", ".join(
            f'{{ name = "node-{node.node_id}", peer = "{node.peer_address.replace("127.0.0.1", "localhost")}", '
            f'client = "{node.client_address}" }}'
            for node in (*cluster.nodes.values(), added)  # one twice: an entry that nobody has removed
        )
        path = os.path.join(down.directory, "node.toml")
        with open(path, encoding="utf-8") as file:
            text = re.sub(r"(?s)members = \[.*?\n\]", f"members = [{rows}]", file.read())
        with open(path, "w", encoding="utf-8") as file:
            file.write(re.sub(r"(?m)^id = \d+\n", "", text))
        checked = subprocess.run(
            [*TWISTD, "zconsensus", "--config", "node.toml", "--check"],
            cwd=down.directory,
            env=child_environment(),
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(checked.returncode, 0, checked.stderr)
        self.assertIn(f"node {down.node_id}, ", checked.stdout)
        self.assertIn("it belongs to cluster", checked.stdout)
        cluster.restart(down.node_id)
        await cluster.wait_ready(timeout=PATIENCE)
        status = await cluster.status(down.node_id)
        self.assertEqual({each["id"] for each in status["members"]}, {leader, down.node_id, added.node_id})
