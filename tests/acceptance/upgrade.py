"""A cluster of an older commit is upgraded to this checkout, node by node and under load.

``python -m tests.acceptance.upgrade 9a4544c --values disk``

The commit must have version 1 of the store, and be in this clone. Its nodes run with this environment's dependencies.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from base64 import b64encode
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from zlayer_consensus.demo._local_cluster import ClusterFailed, LocalCluster, LocalNode, child_environment
from zlayer_consensus.errors import ExitCode

from ._clients import Client, Register, key_path
from ._scene import PATIENCE, QUICK, STORAGE, Scene, tell, together
from ._watch import Violation
from ._wire import Answer, NoAnswer

_LOG_KEPT = 50
_RAFT = {**QUICK, "snapshot_logs_since_last": 300, "max_in_snapshot_log_to_keep": _LOG_KEPT, "digest_interval": 1}
_JSON = {"Content-Type": "application/json"}


class MixedCluster(LocalCluster):
    """Starts the nodes in :attr:`old` from another source tree."""

    def __init__(self, old_tree: str, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._old_tree = old_tree
        self.old = {1, 2, 3}

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        self._environment = child_environment() | ({"PYTHONPATH": self._old_tree} if node.node_id in self.old else {})
        return super()._spawn(node, arguments)


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


class Upgrade:
    """The scenario. Writes are repeated in their sessions at any node, old or new, and must happen exactly once."""

    def __init__(self, scene: Scene) -> None:
        assert isinstance(scene.cluster, MixedCluster)
        self._scene = scene
        self._cluster = scene.cluster
        self._registers: list[Register] = []
        self._writes = 0
        self._transactions = {"old": 0, "new": 0}

    async def run(self) -> None:
        """Run the scenario, and check the final state."""
        scene = self._scene
        await scene.start()
        await together([self._operate(), self._transact(), *map(self._write, range(4))])
        for node_id in scene.running:
            for register in self._registers:
                await Client(scene).read(register, node_id)
        index, digest = await scene.agree()
        scene.nothing_in_the_logs(besides=[3])  # node 3 has refused to start once
        if not all(self._transactions.values()):
            raise ClusterFailed(f"not both versions have served transactions: {self._transactions}")
        scene.say(f"{self._writes} writes, transactions {self._transactions}; {digest} at index {index}")

    # The load.

    async def _write(self, number: int) -> None:
        scene, client = self._scene, Client(self._scene)
        registers = [Register(f"client {number}/{each}") for each in range(5)]
        self._registers += registers
        await client.open()
        while not scene.over:
            register = scene.random.choice(registers)
            await client.put(register, scene.random.choice([10, 100, 5000]))
            with suppress(NoAnswer):  # the node may be restarting
                await client.get(register, scene.random.choice(scene.running))
            await client.write("PUT", key_path(f"brief {number}"), b"x")
            if not (await client.write("DELETE", key_path(f"brief {number}"), b"")).value["deleted"]:
                raise Violation(f"client {number} has put a key, which then did not exist")
            self._writes += 3

    async def _transact(self) -> None:
        """Write many keys and a large value in transactions, delete the keys, and compact the history."""
        scene = self._scene
        keys = [_base64(b"many/%03d" % number) for number in range(127)]
        revision = 0
        while not scene.over:
            large = {"key": _base64(b"large"), "value": _base64(scene.random.randbytes(600_000))}
            puts = [("put", {"key": key, "value": key}) for key in keys]
            reads = [("get", {"key": key}) for key in [*keys, large["key"]]]
            for operations in ([*puts, ("put", large)], reads, [("delete", {"key": key}) for key in keys[::2]]):
                revision = await self._transaction(operations)
                await scene.sleep(0.2)
            if revision and scene.random.random() < 0.3:
                await self._post_anywhere(("/v1/compact", "/v3/kv/compaction"), ({"revision": revision},) * 2)

    async def _transaction(self, operations: list[tuple[str, dict[str, str]]]) -> int:
        """Send a transaction once; return its revision, or 0 if it has failed."""
        names = {"put": "request_put", "get": "request_range", "delete": "request_delete_range"}
        old = {"success": [{"op": name, **fields} for name, fields in operations]}
        new = {"success": [{names[name]: fields} for name, fields in operations]}
        answer = await self._post_anywhere(("/v1/txn", "/v3/kv/txn"), (old, new))
        if answer is None:
            return 0
        self._transactions["new" if "header" in answer.value else "old"] += 1
        return int(answer.value.get("header", answer.value)["revision"])

    async def _post_anywhere(self, paths: tuple[str, str], bodies: tuple[Any, Any]) -> Answer | None:
        """Send the first request to an old node, or the second to a new one. Return None if it is unavailable."""
        node_id = self._scene.random.choice(self._scene.running)
        which = node_id not in self._cluster.old
        try:
            answer = await self._scene.caller.post(node_id, paths[which], bodies[which])
        except NoAnswer:
            return None
        if answer.code in (429, 503, 504):
            return None
        if answer.code != 200:
            raise Violation(f"node {node_id}, {paths[which]}: {answer.code} {answer.body[:300]!r}")
        return answer

    # The operator.

    async def _operate(self) -> None:
        scene = self._scene
        await self._progress()
        await self._replace(1, old=False, leader=2)
        await self._check_leases_refused(1)
        await self._replace(2, old=True, leader=1)
        await self._replace(1, old=True, leader=2)
        scene.say("the rollback has worked")
        await self._replace(1, old=False, leader=3)
        await self._replace(2, old=False, leader=1)
        await self._check_leases_refused(1)
        await self._check_leases_refused(2)
        await self._replace(3, old=False, leader=2)
        for node_id in scene.running:
            await self._wait_for(node_id, "version 2", lambda status: status["cluster_version"] == 2)
        await self._check_leases_work()

        await scene.stop([3])
        self._cluster.old.add(3)
        scene.restart([3])
        if (code := await scene.ended(3)) != ExitCode.OUTDATED:
            raise Violation(f"the old version ended with exit code {code}: {self._cluster.nodes[3].last_log_line()}")
        scene.say(f"the old version no longer starts: {self._cluster.nodes[3].last_log_line()}")
        self._cluster.old.remove(3)
        scene.restart([3])
        await self._cluster.wait_ready(timeout=PATIENCE)
        await self._compare_states()
        scene.over = True

    async def _replace(self, node_id: int, old: bool, leader: int) -> None:
        """Restart a node with the old or the new version, so late that it needs a snapshot from ``leader``."""
        scene, cluster = self._scene, self._cluster
        await scene.stop([node_id])
        client = Client(scene)
        await client.insist("POST", "/v1/transfer", json.dumps({"target": leader}).encode(), _JSON)
        sent = self._snapshots_sent(leader, node_id)
        await self._progress()
        missed = (await scene.watch.status(leader))["last"]["index"]
        await self._progress()
        await client.insist("POST", "/v1/snapshot", b"{}", _JSON, only=[leader])
        await self._wait_for(leader, "a purged log", lambda status: status["purged"] >= missed)
        cluster.old = cluster.old | {node_id} if old else cluster.old - {node_id}
        scene.restart([node_id])
        await cluster.wait_ready(timeout=PATIENCE)
        version = (await scene.watch.status(node_id))["application_version"]
        if (version == 1) != old:
            raise ClusterFailed(f"node {node_id} runs version {version} of the store")
        if self._snapshots_sent(leader, node_id) == sent:
            raise ClusterFailed(f"node {leader} has sent no snapshot to node {node_id}")
        await self._compare_states()
        source = "old" if leader in cluster.old else "new"
        scene.say(f"node {node_id} runs version {version}, with a snapshot from the {source} node {leader}")

    def _snapshots_sent(self, leader: int, node_id: int) -> int:
        return Path(self._cluster.nodes[leader].log_path).read_text().count(f"sending node {node_id} the snapshot")

    async def _progress(self) -> None:
        wanted = self._writes + 2 * _LOG_KEPT
        await self._scene.until(lambda: self._writes >= wanted, f"{wanted} writes")

    async def _wait_for(self, node_id: int, what: str, condition: Callable[[dict[str, Any]], bool]) -> None:
        end = self._scene.reactor.seconds() + PATIENCE
        while not condition(status := await self._scene.watch.status(node_id)):
            if status["agreement"]["alarms"]:
                raise Violation(f"node {node_id} has raised an alarm: {status['agreement']}")
            if self._scene.reactor.seconds() > end:
                raise ClusterFailed(f"node {node_id} has waited {PATIENCE:g} s for {what}: {status}")
            await self._scene.sleep(0.1)

    async def _compare_states(self) -> None:
        """Wait until the members themselves have compared digests of entries that are not applied yet."""
        scene = self._scene
        index = (await scene.watch.status(await scene.leader()))["last_applied"]
        for node_id in scene.running:
            await self._wait_for(node_id, "a comparison", lambda status: status["agreement"]["agreed"] > index)

    async def _check_leases_refused(self, node_id: int) -> None:
        answer = await self._scene.caller.post(node_id, "/v3/lease/grant", {"TTL": 60})
        if answer.code == 200 or b"version 2" not in answer.body:
            raise Violation(f"node {node_id} answers a lease grant with {answer.code} {answer.body!r}")
        self._scene.say(f"node {node_id} refuses leases: {answer.code} {answer.body.decode().strip()}")

    async def _check_leases_work(self) -> None:
        scene, client = self._scene, Client(self._scene)
        lease = (await client.insist("POST", "/v3/lease/grant", b'{"TTL": 3}', _JSON)).value["ID"]
        put = {"key": _base64(b"leased"), "value": "", "lease": lease}
        await client.insist("POST", "/v3/kv/put", json.dumps(put).encode(), _JSON)
        end = scene.reactor.seconds() + PATIENCE
        while (await scene.caller.call(1, "GET", key_path("leased"))).code != 404:
            if scene.reactor.seconds() > end:
                raise Violation("a key has outlived its lease")
            await scene.sleep(0.2)
        scene.say("the cluster works at version 2, and a key has expired with its lease")


def main() -> int:
    """Run the upgrade, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the old version, as git names it")
    parser.add_argument("--values", choices=("memory", "disk"), default="memory", help="where the values are")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    checkout = Path(__file__).parents[2]
    archive = subprocess.run(["git", "archive", options.commit], cwd=checkout, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        parser.error(f"git cannot export {options.commit}; in a shallow clone, run git fetch --unshallow")

    def story(scene: Scene) -> Coroutine[Any, Any, None]:
        return Upgrade(scene).run()

    with tempfile.TemporaryDirectory() as old_tree:
        subprocess.run(["tar", "-x", "-C", old_tree], input=archive.stdout, check=True)
        return tell(
            "upgrade",
            story,
            raft=_RAFT,
            storage={**STORAGE, "values": options.values},
            seed=options.seed,
            deadline=600,
            make_cluster=partial(MixedCluster, old_tree),
        )


if __name__ == "__main__":
    sys.exit(main())
