"""Makes a backup of what a replay reads in a data directory. So it can go back as far as a replay."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from itertools import chain

from ._history import DirectoryHistory
from ._offline.backup import UNKNOWN_CLUSTER, BackupHeader, DirectorySummary, encode_backup_entry, encode_backup_head
from ._snapshots.format import frame
from ._snapshots.parts import BLOCK_BYTES


def history_backup(history: DirectoryHistory, cluster_name: str) -> Iterator[bytes]:
    """Iterate over the bytes of a backup with the snapshot and the entries of a history.

    :raises StorageError: if the data is damaged, or cannot be read.
    :raises CannotReplay: if the running node has deleted a file meanwhile.
    """
    saved = history.saved
    identity = history.identity
    summary = DirectorySummary(
        incarnation=identity.incarnation,
        term=history.term,
        last_index=saved.last_index,
        commit_index=saved.commit_index,
        damage=(),
        found_index=saved.last_index,
        found_commit_index=saved.commit_index,
    )
    cluster_id = identity.cluster_id or UNKNOWN_CLUSTER
    head = encode_backup_head(BackupHeader(cluster_id, cluster_name, history.manifest, identity.node_id, summary))

    digest = sha256()
    block = bytearray()  # the caller makes system calls for each chunk
    for data in chain([head], map(frame, saved.chunks or ()), map(encode_backup_entry, saved.entries())):
        digest.update(data)
        block += data
        if len(block) >= BLOCK_BYTES:
            yield bytes(block)
            block.clear()
    yield bytes(block) + digest.digest()
