"""The record of a checkpoint: what the node itself knows at the machine's index.

The machine commits the record with its data, so the two cannot disagree. ``docs/internals/snapshot-format.rst``
describes the format.
"""

from __future__ import annotations

import zlib
from typing import Final, NamedTuple

from ..._encoding import cbor
from ..._encoding.validation import U64, validate
from ...raft import LogId, Membership, SnapshotPoint
from .._base._context import NodeContext
from .._state._applied import AppliedState

_FORMAT: Final = b"\x01"
_CHECKSUM_BYTES: Final = 4

IN_DOUBT: Final = b"in doubt"
"""Stands for the record of a state that no start may resume. An empty one would not show a rollback."""


class CheckpointRecord(NamedTuple):
    """The fields of a record, in the order in which they are stored."""

    cluster_id: bytes
    incarnation: bytes
    version: U64
    """That of the release, and not of the cluster."""
    digest_kind: str
    term: U64
    entry: U64
    changed_at: U64
    membership: bytes
    time_ms: U64
    elapsed_ms: U64
    unsaved_bytes: U64
    """The size of the entries since the newest snapshot, so that restarts do not put off the next one."""
    sessions: list[bytes]

    @classmethod
    def of(cls, node: NodeContext, applied: AppliedState, unsaved_bytes: int) -> CheckpointRecord:
        """Return the record of the present state."""
        return cls(
            cluster_id=node.me.identity.cluster_id,
            incarnation=node.me.identity.incarnation,
            version=node.declaration.levels.application,
            digest_kind=node.declaration.digest_kind,
            term=applied.term,
            entry=applied.index,
            changed_at=applied.changed_at,
            membership=applied.membership.encode(),
            time_ms=applied.time_ms,
            elapsed_ms=applied.elapsed_ms,
            unsaved_bytes=unsaved_bytes,
            sessions=applied.sessions.encoded(),
        )

    def point(self) -> SnapshotPoint:
        """Return the position, the members and the times.

        :raises ValueError: if the members cannot be decoded.
        """
        last = LogId(self.term, self.entry)
        return SnapshotPoint(last, Membership.decode(self.membership), self.time_ms, self.elapsed_ms)

    def encode(self) -> bytes:
        """Return what the machine stores."""
        body = _FORMAT + cbor.dumps(list(self))
        return _checksum(body) + body

    @classmethod
    def decode(cls, data: bytes) -> CheckpointRecord:
        """Read the result of :meth:`encode`.

        :raises ValueError: if it is damaged, or of another format.
        """
        body = data[_CHECKSUM_BYTES:]
        if data[:_CHECKSUM_BYTES] != _checksum(body):
            raise ValueError("it is damaged")
        if not body.startswith(_FORMAT):
            raise ValueError("it has another format")
        return validate(cbor.loads(body[len(_FORMAT) :]), cls, "record")


def _checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CHECKSUM_BYTES, "little")
