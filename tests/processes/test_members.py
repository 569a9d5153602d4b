"""Adding and removing members, changing their addresses and updating their configuration files, with real processes."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess

import pytest
from click.testing import CliRunner

from tests.kits.applications import keys
from tests.kits.real_nodes.local_cluster import LocalCluster, LocalNode
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import TWISTD, child_environment, free_ports
from zlayer_consensus.cli import program
from zlayer_consensus.client import ClusterClient

JSON = {"Content-Type": "application/json"}


@pytest.mark.slow
class MemberTests(ProcessesTestCase):
    application = keys.NAME

    async def start_cluster(self) -> LocalCluster:
        """Start three nodes, and write a key."""
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        await self.write(cluster, "before")
        return cluster

    async def wait_exit(self, cluster: LocalCluster, node: LocalNode) -> int | None:
        """Waits until a node's process has ended by itself; returns its exit code."""
        for _ in range(int(WAIT_TIMEOUT * 20)):
            if not node.running:
                break
            await cluster.sleep(0.05)
        return node.process.returncode if node.process is not None else None

    def set_addresses(self, cluster: LocalCluster, addresses: dict[int, tuple[str, str]]) -> None:
        """Writes new addresses, ``(peer, client)``, into the files of all nodes, as configuration management does."""
        renamed = {}
        for node_id, (peer, client) in addresses.items():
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
        client = cluster.client(keys.KEYS)
        await client.propose(keys.Put(key.encode(), b"value"))

    async def assert_healthy(self, cluster: LocalCluster) -> None:
        """Checks that all nodes are ready, have the old and a new write, and that the addresses are up to date."""
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        await self.write(cluster, "after")
        for node_id in cluster.nodes:
            for key in ("before", "after"):
                code, _, body = await cluster.request(node_id, "GET", f"/v1/keys/{key}")
                self.assertEqual((code, body), (200, b"value"))
        wanted = {node.node_id: (node.peer_address, node.client_address) for node in cluster.nodes.values()}
        known = None
        for _ in range(int(WAIT_TIMEOUT * 10)):
            status = await cluster.status(1)
            known = {each["id"]: (each["peer_address"], each["client_address"]) for each in status["members"]}
            if known == wanted:
                return
            await cluster.sleep(0.1)
        self.fail(f"{known} instead of {wanted}")

    async def test_commands_add_a_learner_and_promote_it(self) -> None:
        cluster = await self.start_cluster()
        added = cluster.add_node()
        await cluster.wait_live([added.node_id], timeout=WAIT_TIMEOUT)
        options = ["--endpoints", cluster.nodes[1].client_address, "--timeout", str(WAIT_TIMEOUT)]
        for arguments, role in (
            (["add", "4", added.peer_address, "--role", "learner"], "learner"),
            (["promote", "4"], "voter"),
        ):
            done = CliRunner().invoke(program, ["member", *arguments, *options])
            self.assertEqual(done.exit_code, 0, done.output)
            self.assertRegex(done.stdout, rf"(?m)^4 .* {role} ")
        await self.assert_healthy(cluster)

    async def test_removed_node_exits_with_code_8_at_every_start(self) -> None:
        """This exit code lets a supervisor know that it should not restart the node (J-65)."""
        cluster = await self.start_cluster()
        leader = await cluster.leader()
        removed = next(node for node in cluster.nodes.values() if node.node_id != leader)
        await cluster.connect(ClusterClient).remove_member(removed.node_id)
        self.assertEqual(await self.wait_exit(cluster, removed), 8, removed.last_log_line())
        cluster.restart(removed.node_id)
        self.assertEqual(await self.wait_exit(cluster, removed), 8, removed.last_log_line())

    async def test_address_change_is_refused_if_member_is_not_reachable_there(self) -> None:
        """With a wrong address for any member, the cluster would lose its majority when another member restarts."""
        cluster = await self.start_cluster()
        leader = await cluster.leader()
        one, other = (node for node in cluster.nodes.values() if node.node_id != leader)
        wrong = (
            ("unreachable", "refused", f"127.0.0.1:{free_ports(1)[0]}"),
            ("wrong_node", f"node {other.node_id} responds", other.peer_address),
            ("unreachable", "does not respond", other.client_address),
        )
        for node_id in (one.node_id, leader):
            for reason, detail, address in wrong:
                path = f"/v1/members/{node_id}/address"
                code, _, response = await cluster.request(
                    other.node_id, "PUT", path, body=json.dumps({"peer_address": address}).encode(), headers=JSON
                )
                self.assertEqual((code, json.loads(response)["attributes"]["reason"]), (409, reason), response)
                self.assertIn(detail, json.loads(response)["attributes"]["detail"])
        cluster.kill(other.node_id)
        cluster.restart(other.node_id)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        code, _, response = await cluster.request(other.node_id, "PUT", "/v1/keys/key", body=b"value")
        self.assertEqual(code, 200, response)

    async def test_cluster_recovers_when_members_swap_peer_ports_and_change_client_ports(self) -> None:
        """All nodes are killed before the change, so none can announce its new addresses."""
        cluster = await self.start_cluster()
        one, two, three = (cluster.nodes[i].peer_address for i in (1, 2, 3))
        for node_id in cluster.nodes:
            cluster.kill(node_id, signal.SIGKILL)
        clients = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.set_addresses(cluster, dict(zip((1, 2, 3), zip((two, one, three), clients, strict=True), strict=True)))
        for node_id in cluster.nodes:
            cluster.restart(node_id)
        await self.assert_healthy(cluster)

    async def test_member_that_missed_a_membership_change_rejoins_with_an_updated_configuration_file(self) -> None:
        """
        The file lists a member that the node's log does not know yet, and spells the hosts differently. Both
        ``--check`` and the node must accept it.
        """
        cluster = await self.start_cluster()
        leader = await cluster.leader()
        down, gone = (node for node in cluster.nodes.values() if node.node_id != leader)
        cluster.kill(down.node_id, signal.SIGTERM)
        self.assertIsNotNone(await self.wait_exit(cluster, down))
        added = cluster.add_node()
        await cluster.wait_live([added.node_id], timeout=WAIT_TIMEOUT)
        client = cluster.connect(ClusterClient)
        await client.add_member(added.node_id, added.peer_address, role="learner")
        await client.promote_member(added.node_id)
        await client.remove_member(gone.node_id)
        assert gone.process is not None
        gone.process.wait(WAIT_TIMEOUT)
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
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        status = await cluster.status(down.node_id)
        self.assertEqual({each["id"] for each in status["members"]}, {leader, down.node_id, added.node_id})
