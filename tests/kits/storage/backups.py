"""Backup files with a given snapshot, and the data directories of stopped nodes to make backups from."""

from __future__ import annotations

import random
from dataclasses import replace
from hashlib import sha256

from twisted.internet.defer import Deferred, fail, succeed

from tests.kits.simulated_nodes.disasters import back_up_directory, verified
from tests.kits.storage.log_store import DIRECTORY, entry, log_on, records, result, segments
from tests.kits.storage.snapshots import ignore, save
from zlayer_consensus._encoding import cbor
from zlayer_consensus.raft import (
    TOOLKIT_LEVEL,
    Entry,
    EntryKind,
    FeatureLevels,
    HardState,
    LogId,
    LogWrite,
    Member,
    Membership,
    SnapshotPoint,
)
from zlayer_consensus.storage import FileStateMachine, Identity, InlineExecutor, Manifest
from zlayer_consensus.storage._offline.backup import BackupFile, BackupHeader, encode_backup_head
from zlayer_consensus.storage._snapshots.format import frame
from zlayer_consensus.testing import SimulatedFileSystem

CLUSTER = b"c" * 16
MEMBERS = Membership.initial(
    [Member(n, bytes([n]) * 16, f"old-{n}:7001") for n in (1, 2, 3)],
    FeatureLevels(TOOLKIT_LEVEL, 1),
    cbor.dumps({"name": "keys"}),
)
POINT = SnapshotPoint(LogId(4, 70), MEMBERS, 1_700_000_000_000, 9000)


class Parts:
    """A snapshot in memory, and a reader of it."""

    def __init__(self, *parts: bytes, application: str = "keys") -> None:
        self.parts = parts
        point = replace(POINT, membership=replace(MEMBERS, schema=cbor.dumps({"name": application})))
        self.manifest = Manifest(point, tuple((len(part), sha256(part).digest()) for part in parts))
        self.closed = 0
        self.reads: list[tuple[int, int, int]] = []
        self.held: list[Deferred[bytes]] | None = None
        self.failure: Exception | None = None

    def read(self, part: int, offset: int, size: int) -> Deferred[bytes]:
        self.reads.append((part, offset, size))
        if self.failure is not None and part == len(self.parts) - 1:
            return fail(self.failure)
        if self.held is not None:
            self.held.append(Deferred())
            return self.held[-1]
        return succeed(self.parts[part][offset : offset + size])

    def close(self) -> None:
        self.closed += 1

    def file(self, name: str = "a name", stale_of: int | None = None) -> bytes:
        header = BackupHeader(b"c" * 16, name, self.manifest, stale_of)
        body = encode_backup_head(header) + b"".join(self.parts)
        return body + sha256(body).digest()


def real_snapshot() -> Parts:
    """The parts of a snapshot that a store has written."""
    disk = SimulatedFileSystem()
    disk.mkdir("/old")
    machine = FileStateMachine(
        "/old", {}, lambda _state, _command: None, executor=InlineExecutor(), file_system=disk, part_bytes=400
    )
    result(machine.open())
    save(machine, POINT, [bytes([n]) * 300 for n in range(5)])
    result(machine.close())
    names = [name for name in disk.list("/old/snap/70-4") if name != "manifest"]
    return Parts(*(disk.read(f"/old/snap/70-4/{name}", 0, 1 << 20) for name in names))


def voters(*ids: int) -> Membership:
    """Return a configuration with the incarnations that the logs of :class:`Directory` get."""
    return Membership.initial(Member(n, random.Random(f"salts of {n}").randbytes(16), f"host-{n}:7001") for n in ids)


class Directory:
    """The data directory of a stopped member of a cluster with five voters. Its log has the first configuration.

    :param runs: ``(term, last index)`` of each run of further entries.
    :param commit: the commit index.
    """

    def __init__(self, node_id: int, *runs: tuple[int, int], commit: int = 0, cluster: bytes = CLUSTER) -> None:
        self.node_id = node_id
        self.disk = SimulatedFileSystem()
        with log_on(self.disk, node_id=node_id) as (log, _):
            result(log.adopt(Identity(node_id, b"", cluster)))
        self.write(LogWrite(entries=(Entry.make(1, 0, EntryKind.CONFIG, voters(1, 2, 3, 4, 5).encode()),)))
        first = 2
        for term, last in runs:
            self.append(first, last, term, commit)
            first = last + 1

    def write(self, *writes: LogWrite) -> None:
        """Write to the log, in one record each."""
        with log_on(self.disk, node_id=self.node_id) as (log, _):
            for each in writes:
                result(log.write(each))

    def append(self, first: int, last: int, term: int, commit: int = 0) -> None:
        """Replace the entries from ``first`` on. Each gets a record. Those up to ``commit`` are committed."""
        self.write(
            *(
                LogWrite(
                    truncate_after=first - 1 if index == first else None,
                    entries=(entry(index, term),),
                    hard_state=HardState(term, 0, min(index, commit)),
                )
                for index in range(first, last + 1)
            )
        )

    def save_snapshot(self, position: LogId, *, received: bool = False) -> None:
        """Publish a snapshot: the node's own, or one that it has received from a leader."""
        store = FileStateMachine(DIRECTORY, {}, ignore, executor=InlineExecutor(), file_system=self.disk)
        result(store.open())
        point = SnapshotPoint(position, voters(1, 2, 3, 4, 5), 1000 + position.index, position.index)
        if received:
            parts = Parts(frame(b"state"))
            receiver = store.receiver(Manifest(point, parts.manifest.parts))
            result(receiver.write(0, 0, parts.parts[0]))
            result(receiver.publish())
        else:
            save(store, point, [b"state"])
        result(store.close())

    def purge(self, position: LogId) -> None:
        """Purge the log up to a position."""
        with log_on(self.disk, node_id=self.node_id) as (log, _):
            result(log.purge(position))

    def damage(self, index: int, *, header: bool = False) -> None:
        """Damage the payload or the header of the newest record that has an entry."""
        *_, (path, record) = (
            (path, record)
            for path in segments(self.disk)
            for record in records(self.disk, path)
            if record.entries and record.first <= index <= record.last
        )
        self.disk.corrupt(path, record.position + (10 if header else 100), b"\xee")

    def backup(self) -> BackupFile:
        """Return a verified backup."""
        return verified(back_up_directory(self.disk, DIRECTORY))
