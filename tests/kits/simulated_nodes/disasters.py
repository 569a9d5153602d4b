"""Backups of simulated nodes, and new clusters from them, as ``zconsensus backup`` and ``restore`` make them."""

from __future__ import annotations

from hashlib import sha256
from io import BytesIO

from tests.kits.simulated_nodes.node_cluster import DiskCluster
from tests.kits.storage.log_store import result
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage._offline.backup import BackupFile, BackupHeader, encode_backup_head
from zlayer_consensus.storage._offline.directory_backup import DirectoryBackup
from zlayer_consensus.storage._offline.inspect_log import ReadOnlyFileSystem
from zlayer_consensus.storage._offline.restore import NewMember, RestorePlan, restore_backup
from zlayer_consensus.testing import SimulatedFileSystem


def verified(data: bytes) -> BackupFile:
    """Read and verify a backup."""
    backup = BackupFile(BytesIO(data))
    backup.verify()
    return backup


def back_up(cluster: DiskCluster, node: ConsensusNode) -> bytes:
    """Return a backup of a running node's state."""
    cluster.result(node.snapshot())
    return backup_of(node)


def backup_of(node: ConsensusNode) -> bytes:
    """Return a backup of a node's newest snapshot."""
    reader = node._runtime.store.reader()
    data = encode_backup_head(BackupHeader(node.cluster_id, "name", reader.manifest))
    for part, (size, _) in enumerate(reader.manifest.parts):
        data += result(reader.read(part, 0, size))
    reader.close()
    return data + sha256(data).digest()


def back_up_directory(disk: SimulatedFileSystem, directory: str = "/data") -> bytes:
    """Return a backup of a stopped node's directory."""
    return b"".join(DirectoryBackup(ReadOnlyFileSystem(disk), directory).contents("name"))


def restore(cluster: DiskCluster, backup: bytes | list[bytes], *ids: int, time_ms: int) -> None:
    """Stop all nodes, and restore a backup to the disks of the nodes with these ids, without starting them."""
    cluster.power_failure(*cluster.nodes)
    plan = RestorePlan([verified(each) for each in ([backup] if isinstance(backup, bytes) else backup)])
    disk = SimulatedFileSystem()
    members = [NewMember(n, cluster.address(n), f"client{n}:8000", f"node-{n}", f"/node-{n}") for n in ids]
    restore_backup(disk, plan, members, b"", time_ms, cluster.random.randbytes)
    for node_id in ids:
        cluster.disks[node_id] = disk.crash("none")
        cluster.disks[node_id].rename(f"/node-{node_id}", "/data")
        cluster.disks[node_id].sync_dir("/")


def restore_survivors(cluster: DiskCluster, *ids: int, time_ms: int) -> None:
    """Stop all nodes, and restore a new cluster from the directories of these ids, without starting it."""
    cluster.power_failure(*cluster.nodes)
    restore(cluster, [back_up_directory(cluster.disks[n]) for n in ids], *ids, time_ms=time_ms)
