"""The state machine of the key-value store: the base of all variants, and the variant that keeps values in memory."""

from __future__ import annotations

import operator
import struct
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import chain
from typing import Any

from zope.interface import implementer

from ..application import Application
from ..errors import ConfigError, DomainError, QuotaExceeded
from ..storage.interfaces import ApplyContext, IStateDigest, IStateMachine
from ..types import declare_raft_types
from ._commands import (
    COMPACT,
    DELETE,
    MAX_RESULT_BYTES,
    PUT,
    RANGE,
    RECORD_HEAD,
    TO_THE_END,
    TXN,
    Command,
    Compact,
    Compare,
    Comparison,
    Delete,
    KeyValue,
    Operation,
    Put,
    RangeResult,
    Target,
    Txn,
    command_version,
    decode,
    has_put,
)
from ._records import check_record
from ._snapshot import BLOCK_ITEMS, INLINE, Snapshot, SnapshotLoader
from ._store import HISTORY_BYTES, HISTORY_CHANGES, Store

_NUMBERS = struct.Struct("<QQQ")

TYPES = declare_raft_types(request=bytes, response=Any)
"""The types for a node that runs a :class:`KeyValueMachineBase`."""


class KeyValueMachineBase:
    """The common part of the state machines, independent of where the values are stored.

    :param store: an empty store.
    """

    digest_kind = "zlayer kv 1"
    """See :class:`~zlayer_consensus.storage.IStateDigest`."""
    restores_in_place = True
    """See :class:`~zlayer_consensus.storage.IStateMachine`."""
    block_items = BLOCK_ITEMS
    """Maximum number of keys, or of changes, in one block of a snapshot."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.index = 0
        """The log index of the last applied command."""
        self.puts = self.deletes = self.ranges = self.txns = 0
        """How many operations of each kind were executed since the start, those in transactions included."""
        self._cleanup_steps: Iterator[None] = iter(())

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
        """The approximate memory that the keys take, with their values unless those are on disk."""
        return self._store.memory_bytes

    def check_quota(self, command: bytes, limit: int) -> None:
        """Refuse a command that may put a key, if :attr:`memory_bytes` has reached ``limit``.

        This is for the ``check_command`` of a :class:`~zlayer_consensus.ConsensusNode`. :meth:`apply` ignores the
        quota, because the replicas' settings may differ.

        :raises QuotaExceeded: if the command is refused.
        :raises DomainError: if it is found to be invalid.
        """
        size = self._store.memory_bytes
        if size >= limit and has_put(decode(command)):
            raise QuotaExceeded(size, limit)

    def __len__(self) -> int:
        return len(self._store)

    def digest(self) -> bytes:
        """Return a digest of the keys and their records: 16 bytes."""
        return self._store.digest()

    def state_digest(self) -> bytes:
        """Return a digest of the whole state; see :class:`~zlayer_consensus.storage.IStateDigest`.

        It covers the history's range of revisions, but not its contents: each change in the history was part of an
        earlier digest.
        """
        store = self._store
        return store.digest() + _NUMBERS.pack(store.revision, store.compacted, self.index)

    def apply(self, command: bytes, context: ApplyContext) -> list[Any]:
        """Apply a command atomically.

        :raises DomainError: if the command is refused. Every replica refuses it for the same reason.
        :raises UnknownCommand: if the command is from a later version. The node stops.
        """
        next(self._cleanup_steps, None)
        try:
            result = self._execute(self._decode(command))
        except BaseException as error:
            self._store.rollback()
            if isinstance(error, DomainError):
                self.index = context.index
            raise
        finally:
            self._applied()
        self._store.commit()
        self.index = context.index
        return result

    def _decode(self, command: bytes) -> Command:
        return decode(command)

    def _applied(self) -> None:
        """Called after each command, whether it was applied or refused."""

    def _adopt(self, store: Store, index: int) -> None:
        self._clear_away(self._store)
        self._store = store
        self.index = index

    def _clear_away(self, store: Store) -> None:
        # Freed in small steps, in apply or while a snapshot is loaded: freeing a million keys at once blocks for 0.1 s.
        self._cleanup_steps = chain(self._cleanup_steps, store.free_in_steps())

    # --- commands

    def _execute(self, command: Command) -> list[Any]:
        if isinstance(command, Txn):
            return self._txn(command)
        if isinstance(command, Compact):
            self._store.compact(command.revision)
            return [COMPACT, self._store.revision, self._store.compacted]
        return self._operation(command, MAX_RESULT_BYTES)[0]

    def _txn(self, txn: Txn) -> list[Any]:
        self.txns += 1
        succeeded = self._succeeds(txn)
        results: list[list[Any]] = []
        total = 0
        for operation in txn.success if succeeded else txn.failure:
            result, size = self._operation(operation, MAX_RESULT_BYTES - total)
            results.append(result)
            total += size
            if total > MAX_RESULT_BYTES and total > size:
                raise DomainError(
                    "result_too_large",
                    f"the transaction reads more than {MAX_RESULT_BYTES} bytes; nothing was changed",
                    {"limit": MAX_RESULT_BYTES},
                )
        return [TXN, self._store.revision_so_far, succeeded, results]

    def _operation(self, operation: Operation, max_bytes: int) -> tuple[list[Any], int]:
        """Return the result, and the size of the keys and values in it."""
        store = self._store
        if isinstance(operation, Put):
            self.puts += 1
            return [PUT, store.revision + 1, *store.put(operation.key, operation.value)], 0
        start, range_end = operation.key, operation.range_end
        end = None if range_end == TO_THE_END else range_end
        if isinstance(operation, Delete):
            self.deletes += 1
            deleted = store.delete_range(start, end) if range_end else store.delete(start)
            return [DELETE, store.revision_so_far, deleted], 0
        self.ranges += 1
        if range_end:
            pairs, next_key = store.page(start, end, operation.limit, max_bytes=max_bytes)
        else:
            record = store.get(start)
            pairs, next_key = [] if record is None else [(start, record)], None
        value_size = store.values.size
        size = sum(len(key) + value_size(record) for key, record in pairs)
        return [RANGE, store.revision_so_far, [[key, self._whole(key, each)] for key, each in pairs], next_key], size

    def _succeeds(self, txn: Txn) -> bool:
        return all(self._holds(each) for each in txn.compare)

    def _holds(self, compare: Compare) -> bool:
        record = self._store.get(compare.key)
        if compare.target is Target.VALUE:
            return record is not None and self._value_holds(compare, record)
        create, mod, version, *_ = RECORD_HEAD.unpack_from(record) if record else (0, 0, 0)
        actual = {Target.CREATE_REVISION: create, Target.MOD_REVISION: mod, Target.VERSION: version}[compare.target]
        return holds(compare.comparison, actual, compare.operand)

    # --- values

    def _whole(self, key: bytes, record: bytes) -> bytes:
        """Return a record with its value included."""
        raise NotImplementedError

    def _value_holds(self, compare: Compare, record: bytes) -> bool:
        """Return whether a comparison with a record's value is true."""
        raise NotImplementedError


_HOLDS: dict[Comparison, Callable[[Any, Any], bool]] = {
    Comparison.EQUAL: operator.eq,
    Comparison.NOT_EQUAL: operator.ne,
    Comparison.LESS: operator.lt,
    Comparison.GREATER: operator.gt,
}


def holds(comparison: Comparison, actual: Any, operand: Any) -> bool:
    """Return whether a comparison is true."""
    return _HOLDS[comparison](actual, operand)


@implementer(IStateMachine, IStateDigest)
class KeyValueMachine(KeyValueMachineBase):
    """A replicated, ordered, versioned map of bytes to bytes.

    Make commands with :func:`~zlayer_consensus.kv.encode`, and read their results with
    :func:`~zlayer_consensus.kv.decode_result`. For reads that bypass the log, call :meth:`get` and :meth:`range` from
    within ``read_state``. A refused command (:class:`~zlayer_consensus.errors.DomainError`) changes nothing.

    :param history_changes: number of changes to keep in the history, for reads at a past revision.
    :param history_bytes: maximum size of the history.
    """

    def __init__(self, *, history_changes: int = HISTORY_CHANGES, history_bytes: int = HISTORY_BYTES) -> None:
        self._history = (history_changes, history_bytes)
        super().__init__(Store(*self._history))

    def get(self, key: bytes, revision: int = 0) -> KeyValue | None:
        """Return a key with its value, now or as of a past revision; None if it does not exist.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        record = self._store.get(key, revision)
        return None if record is None else KeyValue.of(key, record)

    def range(self, start: bytes = b"", end: bytes | None = None, *, limit: int = 0, revision: int = 0) -> RangeResult:
        """Return one page of the keys in [start, end), in order. If ``end`` is None, there is no upper bound.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``.
        """
        pairs, next_key = self._store.page(start, end, limit, revision)
        kvs = tuple(KeyValue.of(key, record) for key, record in pairs)
        return RangeResult(revision or self._store.revision, kvs, next_key is not None, next_key)

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """Return an iterator over the state as of now, in chunks of at most 256 KiB. The state is copied lazily."""
        return Snapshot(self._store, self.index, block_items=self.block_items)

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """Replace the state with a snapshot. The old state is freed while the new one loads, to limit memory use."""
        self._adopt(Store(*self._history), 0)
        store = Store(*self._history)
        loader = SnapshotLoader(store, _Inline(), self._cleanup_steps)
        async for chunk in chunks:
            loader.write(chunk)
        self._adopt(store, loader.finish())

    def _whole(self, key: bytes, record: bytes) -> bytes:
        return record

    def _value_holds(self, compare: Compare, record: bytes) -> bool:
        return holds(compare.comparison, record[RECORD_HEAD.size :], compare.operand)


class _Inline:
    """Reads a snapshot whose records include their values."""

    def begin(self, header: dict[str, Any]) -> None:
        """Refuse a snapshot whose values are in separate files."""
        if header["format"] != INLINE:
            rule = 'cannot load a snapshot from a node with values on disk; [storage] values must be "disk"'
            raise ConfigError("values", "memory", rule)

    def record(self, key: bytes, written: bytes) -> bytes:
        """Return the record after checking it."""
        check_record(key, written)
        return written


APPLICATION = Application(KeyValueMachine, types=TYPES, command_version=command_version)
"""The key-value store with its values in memory."""
