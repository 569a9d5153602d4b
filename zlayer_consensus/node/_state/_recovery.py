"""Recovers the newest snapshot and the log after it when a node starts."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from ...errors import ClusterTooOld
from ...raft import Entry, EntryKind, HardState, LogId, LogWrite, RecoveredState, SnapshotPoint, decode_failure
from ...storage import ILogStore, IStateMachineStore, check_node, check_owner, log_needs_reset

_SEARCH_BYTES = 1 << 20


async def recover(node_id: int, log_store: ILogStore, store: IStateMachineStore, name: str = "") -> RecoveredState:
    """Open both stores, and check that they belong together. The application's state is not loaded yet.

    :param node_id: the configured id.
    :param name: the configured name, or an empty string.
    :raises StorageError: if a store cannot be opened or belongs to another node, or the two do not fit together.
    """
    start = await log_store.open()
    check_node(log_store.identity, node_id, name)
    manifest = await store.open()
    must_yield = log_needs_reset(start, manifest)
    check_owner(log_store.identity, manifest)
    if manifest is not None:
        point = manifest.point
        if must_yield:
            start = await _reset(start, point, log_store)
        start = dataclasses.replace(start, snapshot=point, last_applied=point.last.index)
    last = start.last.index
    if not start.tail and last > start.last_applied:  # the cluster time continues from the last entry
        start = dataclasses.replace(start, tail=tuple(await log_store.read(last, last, 1)))
    return start


async def _reset(start: RecoveredState, point: SnapshotPoint, log_store: ILogStore) -> RecoveredState:
    last: LogId = point.last
    old = start.hard_state
    # This node cannot have voted in a term that was not durable.
    voted_for = old.voted_for if old.term >= last.term else 0
    hard_state = HardState(max(old.term, last.term), voted_for, last.index)
    await log_store.write(LogWrite(reset=last, hard_state=hard_state))
    return dataclasses.replace(start, hard_state=hard_state, purged=last, last=last, terms=(), configs=(), tail=())


async def check_no_exceptions(log_store: ILogStore, after: int, last: int) -> None:
    """Refuse a log in which version 0.2.0 has recorded an exception as a result. Its replay would stop the node.

    :param after: the index of the snapshot, or 0.
    :raises ClusterTooOld: if there is such a record.
    """
    index = after + 1
    while index <= last:
        entries = await log_store.read(index, last, _SEARCH_BYTES)
        index += len(entries)
        refuse_exceptions(entries, after)


def refuse_exceptions(entries: Iterable[Entry], after: int) -> None:
    """Check entries as :func:`check_no_exceptions` does."""
    for payload in [entry.payload for entry in entries if entry.kind == EntryKind.NOOP]:
        if (record := decode_failure(payload)) and record[0] > after:
            raise ClusterTooOld(f"entry {record[0]} of its log needs exceptions_are_results, which was removed")
