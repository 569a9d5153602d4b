"""Replaces a simulated cluster by a new one, as ``zconsensus restore`` and ``zconsensus recover`` do."""

from __future__ import annotations

from hashlib import sha256
from io import BytesIO

from tests.kits.log_store import result
from tests.kits.node_cluster import DiskCluster
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.offline.backup import BackupFile, BackupHeader, encode_backup_head
from zlayer_consensus.offline.recover import join_new_cluster, plan_recovery
from zlayer_consensus.offline.restore import NewMember, restore_backup
from zlayer_consensus.offline.survivors import survey
from zlayer_consensus.testing import SimulatedFileSystem


def back_up(cluster: DiskCluster, node: ConsensusNode) -> bytes:
    """Return a backup of a node's state."""
    cluster.result(node.trigger("snapshot"))
    reader = node._store.reader()
    data = encode_backup_head(BackupHeader(node.metrics().cluster_id, "name", "kv", reader.manifest))
    for part, (size, _) in enumerate(reader.manifest.parts):
        data += result(reader.read(part, 0, size))
    reader.close()
    return data + sha256(data).digest()


def restore(cluster: DiskCluster, backup: bytes, *ids: int, time_ms: int) -> None:
    """End all nodes, and give those with these ids the disks of a new cluster. They are not started."""
    cluster.power_failure(*cluster.nodes)
    file = BackupFile(BytesIO(backup))
    file.verify()
    disk = SimulatedFileSystem()
    members = [NewMember(n, cluster.address(n), f"client{n}:8000", f"node-{n}", f"/node-{n}") for n in ids]
    restore_backup(disk, file, members, b"", time_ms, cluster.random.randbytes)
    for node_id in ids:
        cluster.disks[node_id] = disk.crash("none")
        cluster.disks[node_id].rename(f"/node-{node_id}", "/data")
        cluster.disks[node_id].sync_dir("/")


def recover(cluster: DiskCluster, *ids: int, time_ms: int) -> None:
    """End all nodes, and move those with these ids to a new cluster. They are not started."""
    lost = frozenset(cluster.nodes) - set(ids)
    cluster.power_failure(*cluster.nodes)
    surveys = [survey(cluster.disks[n], "/data", "/data") for n in ids]
    plan = plan_recovery(surveys, lost, new_cluster=cluster.random.randbytes(16), time_ms=time_ms, tool="a test")
    for node_id in ids:
        join_new_cluster(cluster.disks[node_id], "/data", "/data", plan, cluster.random.randbytes)
