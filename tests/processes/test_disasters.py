"""Recovery of real nodes from damaged data and from a lost majority, and restoring a cluster from a backup."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.kits.applications.keys import NAME
from tests.kits.cli import flip, records, segments
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase, peer_tls
from tests.kits.system import ClusterFailed, free_ports
from zlayer_consensus.cli import program
from zlayer_consensus.errors import ClusterMismatch
from zlayer_consensus.network import Envelope, HttpNetwork
from zlayer_consensus.raft import LogId, RunId, VoteRequest

JSON = {"Content-Type": "application/json"}


@pytest.mark.slow
class DisasterTestCase(ProcessesTestCase):
    application = NAME

    async def start_cluster(self, count: int) -> LocalCluster:
        """Starts nodes, and waits until they are ready."""
        cluster = self.new_cluster()
        cluster.start(count)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        return cluster

    @staticmethod
    def data(cluster: LocalCluster, node_id: int) -> Path:
        return Path(cluster.nodes[node_id].directory) / "data"

    async def put(self, cluster: LocalCluster, node_id: int, keys: Iterable[str]) -> None:
        """Puts keys, each with itself as its value."""
        for key in keys:
            code, _, body = await cluster.request(node_id, "PUT", f"/v1/keys/{key}", body=key.encode())
            self.assertEqual(200, code, body)

    async def missing(self, cluster: LocalCluster, node_id: int, keys: Iterable[str]) -> list[str]:
        """Returns the keys that a linearizable read does not find."""
        gone = []
        for key in keys:
            code, _, body = await cluster.request(node_id, "GET", f"/v1/keys/{key}")
            if code == 404:
                gone.append(key)
            else:
                self.assertEqual((200, key.encode()), (code, body))
        return gone

    async def wait_converged(self, cluster: LocalCluster, node_ids: Iterable[int]) -> dict[str, Any]:
        """Waits until the nodes have stored and applied the same entries, and returns the status of the first."""
        end = time.monotonic() + WAIT_TIMEOUT
        while True:
            try:
                seen = [await cluster.status(node_id) for node_id in node_ids]
            except ClusterFailed:  # a node that has just started contacts its peers before it responds
                seen = []
            indexes = {
                index for each in seen for index in (each["last_applied"], each["durable"], each["last"]["index"])
            }
            if len(indexes) == 1:
                self.assertEqual(1, len({each["application_status"]["keys"]["digest"] for each in seen}))
                return seen[0]
            self.assertLess(time.monotonic(), end, seen)
            await cluster.sleep(0.05)

    def run_cli(self, *arguments: object, exit_code: int = 0) -> list[dict[str, Any]]:
        """Runs ``zconsensus`` with ``--json``, and returns its objects."""
        found = CliRunner().invoke(program, [*map(str, arguments), "--json"])
        self.assertEqual(exit_code, found.exit_code, found.output)
        return [json.loads(line) for line in found.stdout.splitlines()]


class CopiedDirectoryTests(DisasterTestCase):
    """Two processes with the same identity (H-29)."""

    def copy_node(self, cluster: LocalCluster, node_id: int) -> int:
        """Copies a stopped node's data directory to a new node with other addresses; returns the new node's key."""
        node = cluster._make(9, *free_ports(2))
        shutil.copytree(self.data(cluster, node_id), self.data(cluster, 9))
        shutil.rmtree(f"{cluster.certificates}/node-9")
        shutil.copytree(f"{cluster.certificates}/node-{node_id}", f"{cluster.certificates}/node-9")
        cluster._write_config(node, f"join = {json.dumps([cluster.nodes[1].peer_address])}")
        return 9

    async def wait_refused(self, cluster: LocalCluster, number: int) -> str:
        """Waits until a node has exited with code 4; returns its last log line."""
        process, end = cluster.nodes[number].process, time.monotonic() + WAIT_TIMEOUT
        assert process is not None
        while process.poll() is None:
            self.assertLess(time.monotonic(), end)
            await cluster.sleep(0.05)
        self.assertEqual(4, process.returncode, cluster.nodes[number].last_log_line())
        return cluster.nodes[number].last_log_line()

    async def test_node_with_copied_data_directory_is_refused_and_no_write_is_lost(self) -> None:
        """
        Two processes with one identity could vote twice. The copy must exit even if it starts before the original, and
        all writes must survive three changes of leader.
        """
        cluster = await self.start_cluster(3)
        keys = [f"first-{n}" for n in range(5)]
        await self.put(cluster, 1, keys)
        victim = await cluster.leader() % 3 + 1
        cluster.kill(victim)
        number = self.copy_node(cluster, victim)
        cluster.restart(number)
        cluster.restart(victim)
        await cluster.wait_ready([victim], timeout=WAIT_TIMEOUT)
        for turn in range(3):
            leader = await cluster.leader()
            written = [f"turn-{turn}-{n}" for n in range(5)]
            await self.put(cluster, leader, written)
            keys += written
            cluster.kill(leader)
            self.assertEqual([], await self.missing(cluster, await cluster.leader(besides=leader), keys))
            cluster.restart(leader)
            await cluster.wait_ready([1, 2, 3], timeout=WAIT_TIMEOUT)
        self.assertIn("is a copy, or was brought back from an earlier time", await self.wait_refused(cluster, number))
        cluster.restart(number)  # a second start is refused too
        self.assertIn("is a copy, or was brought back from an earlier time", await self.wait_refused(cluster, number))

    async def test_node_with_outdated_copy_of_its_data_directory_is_refused(self) -> None:
        """A node on an old copy has forgotten what it acknowledged. It can still start on its current directory."""
        cluster = await self.start_cluster(3)
        await self.put(cluster, 1, ["old"])
        cluster.kill(3)
        data, newer, older = self.data(cluster, 3), Path(cluster.directory) / "newer", Path(cluster.directory) / "older"
        shutil.copytree(data, older)
        cluster.restart(3)
        await cluster.wait_ready([3], timeout=WAIT_TIMEOUT)
        await self.put(cluster, 3, ["new"])
        cluster.kill(3)
        data.rename(newer)
        older.rename(data)
        cluster.restart(3)
        await self.wait_refused(cluster, 3)
        shutil.rmtree(data)
        newer.rename(data)
        cluster.restart(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        self.assertEqual([], await self.missing(cluster, 3, ["old", "new"]))


class DamagedNodeTests(DisasterTestCase):
    """A node with damaged data refuses to start, and is replaced as its last log line says."""

    async def damage_follower(self, cluster: LocalCluster, damage: Callable[[Path], None]) -> int:
        """Kills a follower, damages its data, and checks that it refuses to start; returns its id."""
        await self.wait_converged(cluster, cluster.nodes)
        leader = await cluster.leader()
        victim = next(node_id for node_id in cluster.nodes if node_id != leader)
        cluster.kill(victim)
        damage(self.data(cluster, victim))
        cluster.restart(victim)
        process = cluster.nodes[victim].process
        assert process is not None
        while process.poll() is None:
            await cluster.sleep(0.05)
        self.assertEqual(5, process.returncode)
        for advice in (
            "have a leader",
            "aside (never delete it)",
            "member replace",
            "last copy",
            "docs/repair/lost-data.rst",
        ):
            self.assertIn(advice, cluster.nodes[victim].last_log_line())
        return victim

    async def wait_promoted(self, cluster: LocalCluster) -> None:
        """Waits until the leader has made all members voters."""
        end = time.monotonic() + WAIT_TIMEOUT
        while True:
            status = await cluster.status(await cluster.leader())
            if {each["role"] for each in status["members"]} == {"voter"} and not status["joint"]:
                return
            self.assertLess(time.monotonic(), end, status["members"])
            await cluster.sleep(0.05)

    async def replace_member(self, cluster: LocalCluster, victim: int, keys: list[str]) -> None:
        """Replaces the member, and checks that the new one has all data and counts towards a majority."""
        data = self.data(cluster, victim)
        verdict = self.run_cli("log", "verify", data, exit_code=5)[-1]
        self.assertEqual("rot", verdict["verdict"])
        self.assertIn(verdict["advice"], cluster.nodes[victim].last_log_line())
        data.rename(data.with_name("damaged"))
        cluster.restart(victim)
        await cluster.wait_logged("its data directory is empty, but", victim)
        end, path = time.monotonic() + WAIT_TIMEOUT, f"/v1/members/{victim}/replace"
        while True:  # refused while the leader still remembers the old member as responding
            code, _, body = await cluster.request(await cluster.leader(), "POST", path, body=b"{}", headers=JSON)
            if code == 200:
                break
            self.assertLess(time.monotonic(), end, body)
            await cluster.sleep(0.1)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        await self.wait_promoted(cluster)
        await self.put(cluster, await cluster.leader(), ["after"])
        await self.wait_converged(cluster, cluster.nodes)
        self.assertEqual([], await self.missing(cluster, victim, [*keys, "after"]))
        # The leader and the new member alone form a majority.
        leader = await cluster.leader()
        cluster.kill(next(node_id for node_id in cluster.nodes if node_id not in (victim, leader)))
        await self.put(cluster, leader, ["counted"])

    async def test_member_with_a_damaged_record_refuses_to_start_and_can_be_replaced(self) -> None:
        """A flipped bit is not mistaken for an unfinished write (S-02)."""

        def flip_bit(data: Path) -> None:
            newest = segments(data)[-1]
            record = [each for each in records(newest) if each.entries][5]
            flip(newest, record.position + 80)

        cluster, keys = await self.start_cluster(3), [f"key-{n}" for n in range(8)]
        for key in keys:
            await self.put(cluster, 1, [key])
            await self.wait_converged(cluster, cluster.nodes)  # a follower that lags stores many entries in one record
        await self.replace_member(cluster, await self.damage_follower(cluster, flip_bit), keys)

    async def test_member_that_lost_its_log_files_refuses_to_start_and_can_be_replaced(self) -> None:
        """A node that has its identity but no log has lost data, so it must not start with an empty log (S-08)."""

        def delete_segments(data: Path) -> None:
            for path in segments(data):
                path.unlink()

        cluster, keys = await self.start_cluster(3), [f"key-{n}" for n in range(20)]
        await self.put(cluster, 1, keys)
        await self.replace_member(cluster, await self.damage_follower(cluster, delete_segments), keys)

    async def test_member_with_a_damaged_snapshot_refuses_to_start_and_can_be_replaced(self) -> None:
        """The log has been compacted, so the node cannot rebuild its state without the snapshot (S-16)."""

        def flip_bit(data: Path) -> None:
            [newest] = [each for each in (data / "snap").iterdir() if "-" in each.name]
            flip(newest / "manifest", 60)

        cluster = self.new_cluster({"snapshot_logs_since_last": 20, "max_in_snapshot_log_to_keep": 0})
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        keys = [f"key-{n}" for n in range(25)]  # for one snapshot, and far from a second one
        await self.put(cluster, 1, keys)
        end = time.monotonic() + WAIT_TIMEOUT
        for node_id in cluster.nodes:
            while not (await cluster.status(node_id))["purged"]:  # snapshots are taken in the background
                self.assertLess(time.monotonic(), end)
                await cluster.sleep(0.05)
        await self.replace_member(cluster, await self.damage_follower(cluster, flip_bit), keys)


class LostAcknowledgedWritesTests(DisasterTestCase):
    async def test_leader_reports_and_repairs_follower_that_lost_acknowledged_entries(self) -> None:
        """
        A follower whose disk has lost acknowledged entries is sent them again, but no longer counts towards a quorum.
        Its start counter is intact here, so it is not refused as an outdated copy (S-23).
        """
        cluster = await self.start_cluster(3)
        await self.put(cluster, 1, ["old"])
        await self.wait_converged(cluster, cluster.nodes)
        leader = await cluster.leader()
        restored = next(node_id for node_id in cluster.nodes if node_id != leader)
        data = self.data(cluster, restored)
        cluster.kill(restored)
        shutil.copytree(data, data.with_name("copy"))
        cluster.restart(restored)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        keys = [f"key-{n}" for n in range(20)]
        await self.put(cluster, leader, keys)
        await self.wait_converged(cluster, cluster.nodes)
        cluster.kill(restored)
        [run_ids] = data.rglob("run_ids")
        shutil.copy(run_ids, data.with_name("copy") / run_ids.relative_to(data))
        shutil.rmtree(data)
        data.with_name("copy").rename(data)
        cluster.restart(restored)
        await cluster.wait_logged(
            f"node {restored} at {cluster.nodes[restored].peer_address} had entries up to", leader
        )
        replication = (await cluster.status(leader))["replication"]
        self.assertEqual([restored], [int(key) for key, each in replication.items() if each["alarmed"]])
        await self.wait_converged(cluster, cluster.nodes)
        self.assertEqual([], await self.missing(cluster, restored, ["old", *keys]))
        code, _, body = await cluster.request(restored, "GET", "/ready")
        self.assertEqual((503, True), (code, b"does not count towards a quorum" in body), body)


class LostMajorityTests(DisasterTestCase):
    async def test_two_surviving_nodes_of_five_can_be_restored_as_a_new_cluster(self) -> None:
        """Writes that only the lost members had are gone, and a lost member that returns is refused."""
        cluster = await self.start_cluster(5)
        known = [f"known-{n}" for n in range(10)]
        await self.put(cluster, 1, known)
        status = await self.wait_converged(cluster, cluster.nodes)
        leader = await cluster.leader()
        survivors = [node_id for node_id in cluster.nodes if node_id != leader][:2]
        lost = [node_id for node_id in cluster.nodes if node_id not in survivors]
        for node_id in survivors:
            cluster.kill(node_id, signal.SIGSTOP)
        unknown = [f"unknown-{n}" for n in range(5)]
        await self.put(cluster, leader, unknown)
        for node_id in (*lost, *survivors):
            cluster.kill(node_id)
        files = [Path(cluster.directory) / f"{node_id}.backup" for node_id in survivors]
        for node_id, file in zip(survivors, files, strict=True):
            self.run_cli("backup", "--directory", self.data(cluster, node_id), file)
        nodes = [cluster.nodes[node_id] for node_id in survivors]
        members = [f"--member={node.node_id}={node.peer_address},{node.client_address}" for node in nodes]
        shown = self.run_cli("restore", *files, "--out", Path(cluster.directory) / "new", *members, "--yes")
        restored = [line for line in shown if line["kind"] == "restored"]
        for line in restored:
            self.assertEqual("clean", self.run_cli("log", "verify", line["directory"])[-1]["verdict"])
            data = self.data(cluster, line["node_id"])
            data.rename(data.with_name("old"))
            os.rename(line["directory"], data)
            cluster.restart(line["node_id"])
        await cluster.wait_ready(survivors, timeout=WAIT_TIMEOUT)
        one = survivors[0]
        self.assertEqual([], await self.missing(cluster, one, known))
        self.assertEqual(unknown, await self.missing(cluster, one, unknown))
        await self.put(cluster, one, ["after"])
        after = await self.wait_converged(cluster, survivors)
        self.assertEqual(
            (restored[0]["cluster_id"], survivors), (after["cluster_id"], [each["id"] for each in after["members"]])
        )
        noops = self.run_cli("log", "dump", self.data(cluster, one), "--type", "noop")
        [note] = [line["restore"] for line in noops if line["kind"] == "entry" and "restore" in line]
        self.assertEqual({"old_cluster": status["cluster_id"], "new_cluster": after["cluster_id"]}, note)
        await self.assert_old_member_is_refused(cluster, lost[-1], one)

    async def assert_old_member_is_refused(self, cluster: LocalCluster, back: int, survivor: int) -> None:
        """Checks that a lost member that returns is refused as part of another cluster, and changes nothing."""
        before = await cluster.status(survivor)
        cluster.restart(back)
        await cluster.wait_live([back], timeout=WAIT_TIMEOUT)
        await cluster.wait_logged("cluster", back)
        await cluster.wait_logged("refuses this node's messages", back)
        await self.put(cluster, survivor, ["still"])
        after = await cluster.status(survivor)
        self.assertEqual((before["term"], before["members"]), (after["term"], after["members"]))
        old_member = await cluster.status(back)
        self.assertIsNone(old_member["leader_id"])
        self.assertNotEqual(after["cluster_id"], old_member["cluster_id"])
        code, _, _ = await cluster.request(back, "PUT", "/v1/keys/never?timeout=1", body=b"x")
        self.assertIn(code, (421, 503, 504))
        self.assertEqual(["never"], await self.missing(cluster, survivor, ["never"]))


class BackupTests(DisasterTestCase):
    """Backing up a cluster under load, and restoring the backup as a new cluster."""

    async def keep_writing(self, cluster: LocalCluster, node_id: int) -> None:
        """Puts keys until ``stop_writing`` is set."""
        while not self.stop_writing:
            await self.put(cluster, node_id, [f"later-{self.later}"])
            self.later += 1

    async def test_cluster_restored_from_backup_has_all_earlier_writes(self) -> None:
        """
        A backup taken under load contains every write acknowledged before it. The restored cluster refuses the nodes
        of the old cluster.
        """
        old = await self.start_cluster(3)
        before = [f"before-{n}" for n in range(20)]
        await self.put(old, 1, before[:10])
        await old.request(1, "DELETE", f"/v1/keys/{before[0]}")
        leader = await old.leader()
        follower = next(node_id for node_id in old.nodes if node_id != leader)
        await self.put(old, leader, before[10:])
        self.later, self.stop_writing = 0, False
        writing = Deferred.fromCoroutine(self.keep_writing(old, leader))
        path = os.path.join(old.nodes[1].directory, "state.backup")
        while not self.later:
            await old.sleep(0.01)
        [taken] = await deferToThread(self.run_cli, "backup", "--endpoints", old.nodes[follower].url, path)
        self.stop_writing = True
        await writing
        self.assertEqual(self.run_cli("backup", "--verify", path), [taken])
        self.assertEqual([1, 2, 3], [each["id"] for each in taken["membership"]["members"]])

        new = self.new_cluster()
        new.prepare(3)
        out = os.path.join(os.path.dirname(new.nodes[1].directory), "restored")
        members = [f"--member={n.node_id}={n.peer_address},{n.client_address}" for n in new.nodes.values()]
        restored = self.run_cli("restore", path, "--out", out, *members, "--yes")[2:]
        for line in restored:
            self.assertEqual("clean", self.run_cli("log", "verify", line["directory"])[-1]["verdict"])
            os.rename(line["directory"], self.data(new, line["node_id"]))
            new.restart(line["node_id"])
        await new.wait_ready(timeout=WAIT_TIMEOUT)
        status = await self.wait_converged(new, new.nodes)
        self.assertEqual(restored[0]["cluster_id"], status["cluster_id"])
        self.assertNotEqual(taken["cluster_id"], status["cluster_id"])
        self.assertEqual([before[0]], await self.missing(new, 2, before))
        await self.put(old, leader, ["lost"])
        self.assertEqual(["lost"], await self.missing(new, 1, ["lost"]))
        # The backup contains a prefix of the concurrent writes, without gaps.
        restored_writes = status["application_status"]["keys"]["count"] - len(before[1:])
        self.assertIn(restored_writes, range(1, self.later + 1))
        self.assertEqual([], await self.missing(new, 3, [f"later-{n}" for n in range(restored_writes)]))
        await self.put(new, 1, ["after"])
        await self.assert_old_cluster_is_refused(old, new)

    async def assert_old_cluster_is_refused(self, old: LocalCluster, new: LocalCluster) -> None:
        """A node of the old cluster, even with the same id, is refused by the new one and changes nothing."""
        from twisted.internet import reactor

        old_status = await old.status(2)
        target = await new.status(1)
        network = HttpNetwork(reactor, tls=peer_tls(new, 2))
        self.addCleanup(network.stop)
        envelope = Envelope(
            bytes.fromhex(old_status["cluster_id"]),
            2,
            bytes.fromhex(old_status["incarnation"]),
            1,
            bytes.fromhex(target["incarnation"]),
            RunId(1, b"outsider"),
        )
        request = VoteRequest(target["term"] + 100, LogId(target["term"] + 99, 10**6), 1, False, True)
        with self.assertRaises(ClusterMismatch):
            await network.call(new.nodes[1].peer_address, envelope, request, WAIT_TIMEOUT)
        self.assertEqual(target["term"], (await new.status(1))["term"])
        self.assertEqual("rot", self.damaged_backup(old)["verdict"])

    def damaged_backup(self, cluster: LocalCluster) -> dict[str, Any]:
        """Damages the backup, and checks that both ``restore`` and ``backup --verify`` refuse it."""
        path = os.path.join(cluster.nodes[1].directory, "state.backup")
        with open(path, "r+b") as file:
            file.seek(-100, os.SEEK_END)
            file.write(b"damage")
        self.run_cli("restore", path, "--out", f"{path}.out", "--member=1=a:1,a:2", exit_code=5)
        self.assertFalse(os.path.exists(f"{path}.out"))
        return self.run_cli("backup", "--verify", path, exit_code=5)[-1]
