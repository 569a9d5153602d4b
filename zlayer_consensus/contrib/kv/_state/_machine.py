"""The state machine of the key-value store."""

from __future__ import annotations

import operator
import struct
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from zope.interface import implementer

from ...._encoding.raft_types import declare_raft_types
from ....errors import DomainError, QuotaExceeded
from ....storage import ApplyContext, INewCluster, IRestoresInPlace, IStateMachine, IStateTimers, IStopsIfDiverged
from .._commands import (
    COMPACT,
    DELETE,
    HISTORY,
    LEASE,
    PUT,
    RANGE,
    TXN,
    AsClient,
    decode,
    growing_parts,
)
from .._model import (
    MAX_DELETED_KEYS,
    MAX_KEY_BYTES,
    MAX_LEASE_KEYS,
    MAX_LEASES,
    MAX_RESULT_BYTES,
    MAX_VISITED_KEYS,
    MIN_TTL,
    RECORD_HEAD,
    Command,
    Compact,
    Compare,
    Comparison,
    Delete,
    Grant,
    KeepAlive,
    KeyValue,
    Put,
    Range,
    ResizeHistory,
    Revoke,
    Target,
    TimeToLive,
    Txn,
    bounds,
)
from ._leases import Lease
from ._records import Pair, field_of, lease_of, within_bounds
from ._snapshot import BLOCK_ITEMS, Snapshot, SnapshotLoader
from ._store import HISTORY_BYTES, HISTORY_CHANGES, Store

_NUMBERS = struct.Struct("<7Q")
_LEASES_PER_TIMER: Final = 256
"""Maximum number of leases that one timer entry ends."""
_KEYS_PER_RANGE: Final = 10
"""What it costs to find the start of a range, in visited keys. The real work depends on the leaves of the map, which
differ between replicas, so the budget must not depend on it."""
_MAX_LOCK_VALUE_BYTES: Final = 1024
"""A put with a lease and a value up to this size may be that of a lock; see :meth:`KeyValueMachine.check_quota`."""
_INDEX_BITS: Final = 20
"""The bits of the log index in the id of a lease. The others have the wall time, as indexes repeat after a restore."""
_MAX_SKIPPED_REVISION: Final = (1 << 53) - (1 << 48)
"""A time in the year 2246. Even after a restore with a wrong clock, revisions are exact as floating-point numbers."""
_MAX_ID: Final = (1 << 63) - 1


class Page(NamedTuple):
    """Some keys of a range, in order.

    :param revision: the revision at which they were read.
    :param next_key: the key at which the range continues, or None. Even a page that is not the last may be empty.
    """

    revision: int
    kvs: tuple[KeyValue, ...]
    next_key: bytes | None = None


class _Branch(NamedTuple):
    """The branch that a transaction takes, and those that the transactions in it take."""

    succeeded: bool
    operations: list[Put | Delete | Range | _Branch]


TYPES = declare_raft_types(request=bytes, response=Any)
"""The types for a node that runs a :class:`KeyValueMachine`."""


@implementer(IStateMachine, IStateTimers, IStopsIfDiverged, IRestoresInPlace, INewCluster)
class KeyValueMachine:
    """A replicated, ordered, versioned map of bytes to bytes.

    Make commands with :func:`~zlayer_consensus.contrib.kv.encode`, and read their results with
    :func:`~zlayer_consensus.contrib.kv.decode_result`. For reads that bypass the log, call :meth:`get` and
    :meth:`range` from within ``read_state``. A refused command (:class:`~zlayer_consensus.errors.DomainError`) changes
    nothing.

    :param history_changes, history_bytes: the limits of an empty store's history. Like any initial state, they must be
        the same on all members. A snapshot has its own, and :class:`~zlayer_consensus.contrib.kv.ResizeHistory` changes
        them.
    """

    digest_kind = "zlayer kv 1"
    """See :class:`~zlayer_consensus.storage.IStateDigest`."""
    block_items = BLOCK_ITEMS
    """Maximum number of keys, or of changes, in one block of a snapshot."""

    def __init__(self, *, history_changes: int = HISTORY_CHANGES, history_bytes: int = HISTORY_BYTES) -> None:
        self._history = (history_changes, history_bytes)
        self._store = Store(*self._history)
        self.index = 0
        """The log index of the last applied command."""
        self.puts = self.deletes = self.ranges = self.txns = 0
        """How many operations of each kind were executed since the start, those in transactions included."""
        self.expired_leases = 0
        """How many leases have run out since the start."""
        self._cleanup_steps: Iterator[None] = iter(())
        self._client = ""
        """The name of the present command's client; empty if it may use every lease."""
        self._visited = self._read_bytes = 0
        """What the present command has used of its budgets, besides the keys that it has changed."""
        self._max_visited = MAX_VISITED_KEYS

    @property
    def store(self) -> Store:
        """The keys, their history and the leases. Only ``apply`` may change them."""
        return self._store

    @property
    def leases(self) -> int:
        """The number of leases."""
        return len(self._store.leases)

    @property
    def revision(self) -> int:
        """The current revision. An empty store has revision 1."""
        return self._store.revision

    @property
    def compacted_revision(self) -> int:
        """The oldest revision that can still be read."""
        return self._store.compacted

    @property
    def memory_bytes(self) -> int:
        """The approximate memory that the leases, keys and values take."""
        return self._store.memory_bytes

    def check_quota(self, command: bytes, limit: int) -> None:
        """Refuse a command that may put a key or grant a lease, if :attr:`memory_bytes` has reached ``limit``.

        Up to 1 % above the limit, it allows what a job needs to clean up: new leases, puts with a lease and a value of
        at most 1 KiB, such as those of locks, and puts that do not lengthen the value of an existing key.

        This is the ``check_command`` of the store's :class:`~zlayer_consensus.Application`. :meth:`apply` ignores the
        quota, because the replicas' settings may differ.

        :raises QuotaExceeded: if the command is refused.
        :raises DomainError: if it is found to be invalid.
        """
        size = self._store.memory_bytes
        if size < limit:
            return
        for part in growing_parts(decode(command)):
            if size > limit + limit // 100 or not self._may_exceed_quota(part):
                raise QuotaExceeded(size, limit)

    def _may_exceed_quota(self, part: Put | Grant) -> bool:
        if isinstance(part, Grant) or (part.lease and len(part.value) <= _MAX_LOCK_VALUE_BYTES):
            return True
        old = self._store.get(part.key)
        return old is not None and len(part.value) <= len(old) - RECORD_HEAD.size

    def __len__(self) -> int:
        return len(self._store)

    def digest(self) -> bytes:
        """Return a digest of the keys and their records: 16 bytes."""
        return self._store.digest()

    def state_digest(self) -> bytes:
        """Return a digest of the whole state; see :class:`~zlayer_consensus.storage.IStateDigest`.

        It covers the history's limits, length and range of revisions, but not its contents: each change in the history
        was part of an earlier digest.
        """
        store = self._store
        history = self._store.history
        window = (history.compacted, history.dropped, history.changes, history.size, len(history))
        numbers = _NUMBERS.pack(store.revision, *window, self.index)
        return store.digest() + store.leases.digest() + sha256(numbers).digest()

    def apply(self, command: bytes, context: ApplyContext) -> list[Any]:
        """Apply a command atomically.

        :raises DomainError: if the command is refused. Every replica refuses it for the same reason.
        """
        next(self._cleanup_steps, None)
        try:
            result = self._execute(decode(command), context)
        except BaseException as error:
            self._store.rollback()
            if isinstance(error, DomainError):
                self.index = context.index
            raise
        self._store.commit()
        self.index = context.index
        return result

    def next_timer(self) -> int | None:
        """Return the cluster time at which the next lease ends; see :class:`~zlayer_consensus.storage.IStateTimers`."""
        first = self._store.leases.first()
        return None if first is None else first[0]

    def on_timer(self, context: ApplyContext) -> list[int]:
        """End the leases that have run out, each at a revision of its own; return their ids.

        One call ends a bounded number of leases and keys. Further timer entries end the others.
        """
        store = self._store
        leases = self._store.leases
        first_revision = store.revision + 1
        ended: list[int] = []
        keys = 0
        while len(ended) < _LEASES_PER_TIMER:
            first = leases.first()
            if not first:
                break
            due_ms, lease = first
            if due_ms > context.elapsed_ms:
                break
            keys += leases.key_count(lease)
            if ended and keys > MAX_VISITED_KEYS:
                break

            self._end_lease(lease)
            store.commit(trim=False)
            ended.append(lease)
        if store.revision >= first_revision:
            store.history.trim(first_revision)
        self.expired_leases += len(ended)
        self.index = context.index
        return ended

    def on_new_cluster(self, context: ApplyContext) -> None:
        """Skip the revisions that the old cluster may have issued, and compact the history; see :ref:`new-cluster`.

        No cluster creates a million revisions a second, so the time in microseconds is above all of them.
        """
        self._store.skip_to(min(context.time_ms * 1000, _MAX_SKIPPED_REVISION))
        self.index = context.index

    def get(self, key: bytes, revision: int = 0) -> KeyValue | None:
        """Return a key with its value, now or as of a past revision; None if it does not exist.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        record = self._store.get(key, revision)
        return None if record is None else KeyValue.of(key, record)

    def range(self, start: bytes = b"", end: bytes | None = None, *, limit: int = 0, revision: int = 0) -> Page:
        """Return one page of the keys in [start, end), in order. If ``end`` is None, there is no upper bound.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        pairs, next_key = self._store.page(start, end, limit, revision)
        kvs = tuple(KeyValue.of(key, record) for key, record in pairs)
        return Page(revision or self._store.revision, kvs, next_key)

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """Return an iterator over the state as of now, in chunks of at most 256 KiB. The state is copied lazily."""
        return Snapshot(self._store, self.index, self.block_items)

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """Replace the state with a snapshot. The old state is freed while the new one loads, to limit memory use."""
        self._adopt(Store(*self._history), 0)
        store = Store(*self._history)
        loader = SnapshotLoader(store, self._cleanup_steps)
        async for chunk in chunks:
            loader.write(chunk)
        self._adopt(store, loader.finish())

    def _adopt(self, store: Store, index: int) -> None:
        # Freed in small steps, in apply or while a snapshot is loaded: freeing a million keys at once blocks for 0.1 s.
        self._cleanup_steps = chain(self._cleanup_steps, self._store.free_in_steps())
        self._store = store
        self.index = index

    # --- commands

    def _execute(self, command: Command | AsClient, context: ApplyContext) -> list[Any]:
        self._client = ""
        self._visited = 0
        self._read_bytes = 0
        self._max_visited = MAX_VISITED_KEYS
        if isinstance(command, AsClient):
            self._client = command.name
            command = command.command
        if isinstance(command, Put | Delete | Range | Txn):
            operation = self._choose(command) if isinstance(command, Txn) else command
            match operation:
                case Delete() | _Branch(operations=[Delete()]):
                    self._max_visited = MAX_DELETED_KEYS
            return self._operation(operation)
        if isinstance(command, Compact):
            self._store.compact(command.revision)
            return [COMPACT, self._store.revision, self._store.compacted]
        if isinstance(command, ResizeHistory):
            history = self._store.history
            history.changes = command.changes or history.changes
            history.size = command.size or history.size
            history.trim(self._store.revision)
            return [HISTORY, self._store.revision, history.changes, history.size, history.compacted]
        return self._lease_command(command, context)

    def _operation(self, operation: Put | Delete | Range | _Branch) -> list[Any]:
        if isinstance(operation, Put):
            return self._put(operation)
        if isinstance(operation, Delete):
            return self._delete(operation)
        if isinstance(operation, Range):
            return self._range(operation)
        self.txns += 1
        results = [self._operation(each) for each in operation.operations]
        return [TXN, self._store.revision_so_far, operation.succeeded, results]

    def _put(self, put: Put) -> list[Any]:
        self.puts += 1
        store = self._store
        key = put.key
        value = put.value
        lease = put.lease
        previous: list[list[bytes]] = []
        if lease or put.prev_kv or put.ignore_value or put.ignore_lease:
            old = store.get(key)
            if old is None and (put.ignore_value or put.ignore_lease):
                raise DomainError("key_not_found", "a put with ignore_value or ignore_lease needs an existing key")
            if lease:
                self._check_attachment(lease, old)
            if put.ignore_lease:
                lease = lease_of(old)
            if old is not None and (put.prev_kv or put.ignore_value):
                previous = self._read([(key, old)])
            if put.ignore_value:
                value = previous[0][1][RECORD_HEAD.size :]
        return [PUT, store.revision + 1, *store.put(key, value, lease), *(previous if put.prev_kv else ())]

    def _delete(self, delete: Delete) -> list[Any]:
        self.deletes += 1
        store = self._store
        pairs = self._visit(delete)
        previous = [self._read(pairs)] if delete.prev_kv else []
        for key, _ in pairs:
            store.delete(key)
        if delete.range_end:
            self._visited -= len(pairs)  # the budget counts them among the pending changes instead
        return [DELETE, store.revision_so_far, len(pairs), *previous]

    def _range(self, request: Range) -> list[Any]:
        self.ranges += 1
        store = self._store
        sort = request.sort
        pairs = self._visit(request, request.revision)
        count = len(pairs)
        pairs = [] if request.count_only else within_bounds(request, pairs)
        if sort is Target.VALUE:  # all values are read, also those beyond the limit
            self._charge(len(key) + len(record) for key, record in pairs)
        if sort is not None or request.descending:
            pairs.sort(
                key=lambda pair: pair[0] if sort is None else field_of(sort, pair[1]), reverse=request.descending
            )
        shown = pairs[: request.limit or None]
        more = len(shown) < len(pairs)
        if request.keys_only:
            self._charge(len(key) + RECORD_HEAD.size for key, _ in shown)
            found = [[key, record[: RECORD_HEAD.size]] for key, record in shown]
        else:
            found = [list(pair) for pair in shown] if sort is Target.VALUE else self._read(shown)
        return [RANGE, store.revision_so_far, found, more, *([count] if count != len(found) else ())]

    def _choose(self, txn: Txn) -> _Branch:
        """Evaluate the comparisons of a transaction, and of those in the branch that it takes. Nothing is changed."""
        # The budgets are charged for all comparisons, so that the order of their evaluation does not matter.
        outcomes: list[bool] = []
        for compare in txn.compare:
            pairs = self._visit(compare)
            if compare.range_end and compare.target is Target.VALUE:
                self._charge(len(record) for _, record in pairs)
            outcomes.append(all(_holds(compare, record) for _, record in pairs) if pairs else _holds(compare, None))
        succeeded = all(outcomes)
        branch = txn.success if succeeded else txn.failure
        return _Branch(succeeded, [self._choose(each) if isinstance(each, Txn) else each for each in branch])

    # --- budgets

    def _visit(self, part: Delete | Range | Compare, revision: int = 0) -> list[Pair]:
        """Return the keys and records of a range. Unless it is a single key, they count towards the budget of keys."""
        store = self._store
        if not part.range_end:
            record = store.get(part.key, revision)
            return [] if record is None else [(part.key, record)]
        room = self._max_visited - self._visited - store.pending
        found = list(islice(store.walk(*bounds(part.key, part.range_end), revision), max(0, room + 1)))
        if len(found) > room or sum(len(key) for key, _ in found) > MAX_VISITED_KEYS * MAX_KEY_BYTES:
            message = (
                f"this command may visit at most {self._max_visited} keys, or fewer long ones; delete or read "
                "smaller ranges, or delete a prefix of any size with zconsensus kv del --prefix"
            )
            raise DomainError("too_many_keys", message, {"limit": self._max_visited})
        self._visited += len(found) + _KEYS_PER_RANGE
        return [(key, record) for key, record in found if record is not None]

    def _read(self, pairs: Sequence[Pair]) -> list[list[bytes]]:
        """Return keys and records as they appear in a result. They count towards the budget of bytes."""
        self._charge(len(key) + len(record) for key, record in pairs)
        return [list(pair) for pair in pairs]

    def _charge(self, sizes: Iterable[int]) -> None:
        for size in sizes:
            if self._read_bytes and self._read_bytes + size > MAX_RESULT_BYTES:
                message = f"the command reads more than {MAX_RESULT_BYTES} bytes; nothing was changed"
                raise DomainError("result_too_large", message, {"limit": MAX_RESULT_BYTES})
            self._read_bytes += size

    # --- leases

    def _lease_command(self, command: Grant | KeepAlive | Revoke | TimeToLive, context: ApplyContext) -> list[Any]:
        store = self._store
        leases = self._store.leases
        if isinstance(command, Revoke):
            deleted = self._end_lease(self._own_lease(command.lease).id)
            return [DELETE, store.revision_so_far, deleted]
        if not isinstance(command, Grant) and command.lease not in leases:
            return [LEASE, store.revision, command.lease, 0, -1, []]
        if isinstance(command, TimeToLive):
            lease = self._own_lease(command.lease)
            left = max(0, lease.deadline_ms - 1 - context.elapsed_ms) // 1000
            keys = leases.keys(lease.id) if command.keys else []
            self._charge(map(len, keys))
            return [LEASE, store.revision, lease.id, lease.ttl, left, keys]
        lease = self._new_lease(command, context) if isinstance(command, Grant) else self._own_lease(command.lease)
        # Cluster time is rounded, and may be ahead by 1 ms.
        leases.set(lease._replace(deadline_ms=context.elapsed_ms + 1000 * lease.ttl + 1))
        return [LEASE, store.revision, lease.id, lease.ttl, lease.ttl, []]

    def _new_lease(self, grant: Grant, context: ApplyContext) -> Lease:
        leases = self._store.leases
        if grant.lease in leases:
            raise DomainError("lease_exists", f"the lease {grant.lease} exists already", {"lease": str(grant.lease)})
        if len(leases) >= MAX_LEASES:
            raise DomainError("too_many_leases", f"the store has at most {MAX_LEASES} leases", {"limit": MAX_LEASES})
        lease_id = grant.lease or (context.time_ms << _INDEX_BITS | context.index % (1 << _INDEX_BITS)) & _MAX_ID
        while not lease_id or lease_id in leases:
            lease_id = (lease_id + (1 << _INDEX_BITS)) & _MAX_ID
        return Lease(lease_id, max(grant.ttl, MIN_TTL), 0, self._client)

    def _own_lease(self, lease_id: int) -> Lease:
        """Return a lease that the command's client may use."""
        lease = self._store.leases.get(lease_id)
        if lease is None:
            raise DomainError(
                "lease_not_found", f"there is no lease {lease_id}; it may have ended", {"lease": str(lease_id)}
            )
        if self._client and lease.owner not in ("", self._client):
            raise DomainError("forbidden", f"the lease {lease_id} belongs to another client", {"lease": str(lease_id)})
        return lease

    def _check_attachment(self, lease_id: int, old: bytes | None) -> None:
        _ = self._own_lease(lease_id)
        if lease_of(old) != lease_id and self._store.leases.key_count(lease_id) >= MAX_LEASE_KEYS:
            message = f"the lease {lease_id} has {MAX_LEASE_KEYS} keys, which is the limit"
            raise DomainError("too_many_lease_keys", message, {"lease": str(lease_id), "limit": MAX_LEASE_KEYS})

    def _end_lease(self, lease_id: int) -> int:
        """Remove a lease, and delete its keys; return their number."""
        store = self._store
        keys = store.leases.keys(lease_id)
        for key in keys:
            store.delete(key)
        store.leases.remove(lease_id)
        return len(keys)


_HOLDS: dict[Comparison, Callable[[Any, Any], bool]] = {
    Comparison.EQUAL: operator.eq,
    Comparison.NOT_EQUAL: operator.ne,
    Comparison.LESS: operator.lt,
    Comparison.GREATER: operator.gt,
}


def _holds(compare: Compare, record: bytes | None) -> bool:
    """Return whether a comparison is true for a record, or for a missing key if that is None."""
    holds = _HOLDS[compare.comparison]
    operand = compare.operand
    if not isinstance(operand, bytes):
        return holds(field_of(compare.target, record) if record else 0, operand)
    # The value may be large, so only a prefix is copied. One byte more than the operand shows whether it is longer.
    return record is not None and holds(record[RECORD_HEAD.size : RECORD_HEAD.size + len(operand) + 1], operand)
