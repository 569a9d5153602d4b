"""The log store in memory. It enforces the same rules as the file store, but nothing survives the process."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping

from twisted.internet.defer import Deferred, fail, succeed
from zope.interface import implementer

from ...errors import ConsensusError, InvariantBroken, LogCompacted, StorageFailed
from ...raft import NO_RUN_ID, NONCE_BYTES, Entry, LogId, LogWrite, RecoveredState, RunId
from .._files import DiskSpace
from .._interfaces import Identity, ILogStore
from ._packing import pack_writes
from .identity import adopted_identity
from .index import LogIndex, Summary
from .record import Purge, Reset, Truncate
from .segment import Segment, SegmentHeader

_UNBOUNDED = 1 << 62


@implementer(ILogStore)
class MemLogStore:
    """A log in memory, for tests and for members that may lose their data. Each new store is a new incarnation.

    Every returned Deferred has already fired. To simulate a restart of the process, use :meth:`reopened`. To simulate
    the loss of the disk, create a new store.

    :param node_id: the id of the log's owner.
    :param random_bytes: generates the incarnation and the run ids.
    """

    location = "memory"
    full = False
    needs_purge = False

    def __init__(self, node_id: int, *, random_bytes: Callable[[int], bytes] = os.urandom) -> None:
        self.identity = Identity(node_id, random_bytes(16))
        self.run_id = NO_RUN_ID.next(random_bytes(NONCE_BYTES))
        self.known_run_ids: Mapping[bytes, RunId] = {}
        self._random_bytes = random_bytes
        self._index = LogIndex(Summary())
        self._index.segments.append(Segment("memory", _header(self.identity)))
        self._entries: list[Entry] = []
        self._opened = False
        self._failure: ConsensusError | None = None

    def reopened(self) -> MemLogStore:
        """Return a new store with this one's identity and content, not yet open. This one is closed."""
        other = MemLogStore(self.identity.node_id, random_bytes=self._random_bytes)
        other.identity = self.identity
        other._index = self._index
        other._entries = self._entries
        other.run_id = self.run_id.next(other.run_id.ids)
        other.known_run_ids = self.known_run_ids

        self._opened = True
        self._failure = StorageFailed("use", "memory", "the store was reopened")
        return other

    def open(self) -> Deferred[RecoveredState]:
        """Start a new run; fires with the state of the log."""
        if self._opened:
            return fail(self._failure or StorageFailed("open", "memory", "it was opened before"))
        self._opened = True
        index = self._index
        configs = set(index.configs())
        return succeed(
            RecoveredState(
                hard_state=index.state,
                purged=index.purged,
                last=index.last,
                terms=index.terms(),
                configs=tuple(entry for entry in self._entries if entry.index in configs),
                tail=tuple(self._entries),
            )
        )

    def adopt(self, identity: Identity) -> Deferred[None]:
        """Take the ids, the origin and the name of ``identity``. Only once, before the first write."""
        refusal = self._refusal("adopt")
        if refusal is not None:
            return fail(refusal)

        is_used = self._index.summary != Summary()
        try:
            self.identity = adopted_identity(self.identity, identity, is_used, "memory")
        except ConsensusError as error:
            return self._fail(error)
        return succeed(None)

    def save_run_ids(self, known_run_ids: Mapping[bytes, RunId]) -> Deferred[None]:
        """Save ``known_run_ids``, the newest run id of each node, by incarnation."""
        refusal = self._refusal("save_run_ids")
        if refusal is not None:
            return fail(refusal)
        self.known_run_ids = dict(known_run_ids)
        return succeed(None)

    def write(self, write: LogWrite) -> Deferred[None]:
        """Apply a ``write``. It is complete at once, but not durable."""
        return self._apply(write)

    def purge(self, upto: LogId) -> Deferred[None]:
        """Delete the entries up to and including the position ``upto``.

        :raises InvariantBroken: if ``upto`` is not a position in the log.
        """
        done = self._apply(Purge(upto))
        if self._entries:
            purged_count = self._index.purged.index - self._entries[0].index + 1
            del self._entries[: max(purged_count, 0)]
        return done

    def read(self, first: int, last: int, max_bytes: int) -> Deferred[list[Entry]]:
        """Fires with the entries from ``first`` to ``last``, up to ``max_bytes``, but at least one.

        :raises ValueError: if ``first`` is after the last entry. The store remains usable.
        :raises LogCompacted: if ``first`` was purged.
        """
        refusal = self._refusal("read")
        if refusal is not None:
            return fail(refusal)

        start = self._index.purged.index + 1
        if first < start:
            return fail(LogCompacted(start))
        end = self._index.last.index
        if first > end or last < first:
            return fail(ValueError(f"entries {first} to {last} are not in the log, which ends at {end}"))

        found: list[Entry] = []
        for entry in self._entries[first - start : last - start + 1]:
            max_bytes -= len(entry.raw)
            if max_bytes < 0 and found:
                break
            found.append(entry)
        return succeed(found)

    def space(self, keep: int) -> Deferred[DiskSpace]:
        """Fires with unlimited space, whatever ``keep`` is."""
        refusal = self._refusal("space")
        if refusal is not None:
            return fail(refusal)
        return succeed(DiskSpace(1 << 60))

    def close(self) -> Deferred[None]:
        """End the use of the store. Idempotent."""
        if self._failure is None:
            self._opened = True
            self._failure = StorageFailed("use", "memory", "the store is closed")
        return succeed(None)

    def _apply(self, item: LogWrite | Purge) -> Deferred[None]:
        refusal = self._refusal("write")
        if refusal is not None:
            return fail(refusal)

        try:
            for record in pack_writes([item], self._index, _UNBOUNDED):
                self._index.apply(record.operations, 0)
                for operation in record.operations:
                    if isinstance(operation, Reset):
                        self._entries.clear()
                    elif isinstance(operation, Truncate) and self._entries:
                        kept_count = operation.last - self._entries[0].index + 1
                        del self._entries[max(0, kept_count) :]
        except ValueError as error:
            return self._fail(InvariantBroken(str(error)))

        if isinstance(item, LogWrite):
            self._entries.extend(item.entries)
        return succeed(None)

    def _refusal(self, operation: str) -> ConsensusError | None:
        if self._failure is None and not self._opened:
            return StorageFailed(operation, "memory", "the store is not open")
        return self._failure

    def _fail(self, error: ConsensusError) -> Deferred[None]:
        self._failure = error
        return fail(error)


def _header(identity: Identity) -> SegmentHeader:
    """Return the header of an imaginary segment. ``LogIndex`` needs one, although this store has no files."""
    return SegmentHeader(
        cluster_id=b"",
        node_id=identity.node_id,
        incarnation=identity.incarnation,
        seq=1,
        size=0,
        salt=0,
        chain=0,
        previous_end=0,
        **Summary()._asdict(),
    )
