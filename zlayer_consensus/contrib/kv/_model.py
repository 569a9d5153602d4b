"""The requests and results of the key-value store, and their limits. The data model is that of etcd v3.

A range is given by ``key`` and ``range_end``. An empty ``range_end`` selects only the key, :data:`TO_THE_END` selects
every key from there on, and anything else is the exclusive upper bound. A reversed range is empty.

In a request, a key or a value can be given as ``str``, which is encoded in UTF-8. Results always have ``bytes``.

The names of the commands, of their fields and of the members of their enums are part of the log format.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import attrs

MAX_KEY_BYTES: Final = 4096
"""Maximum length of a key. Percent-encoded, such a key still fits in a request line of 16 KiB."""
MAX_TXN_OPERATIONS: Final = 128
"""Maximum number of comparisons, and of operations in each branch, of a transaction (as in etcd)."""
MAX_TXN_TOTAL: Final = 512
"""Maximum number of comparisons and operations of a transaction and all transactions in it."""
MAX_TXN_DEPTH: Final = 16
"""Maximum number of levels of nested transactions."""
MAX_VISITED_KEYS: Final = 2000
"""Maximum number of keys that one command deletes, reads or compares in ranges. More would block the reactor. Each
range after the first counts as 10 keys, besides those that it contains."""
MAX_DELETED_KEYS: Final = 10_000
"""Takes the place of :data:`MAX_VISITED_KEYS` for a deletion that is the only operation of its command. The keys must
not be longer together than 2,000 of the longest."""
MAX_RESULT_BYTES: Final = 1 << 20
"""Maximum size of the keys and values that one command reads, and of one page. A first pair that is larger is still
read. The revisions of a key count as 48 bytes."""
MAX_RANGE_KEYS: Final = 1000
"""Maximum number of keys in one page of a range."""
MAX_LEASES: Final = 100_000
"""Maximum number of leases in the store."""
MAX_LEASE_KEYS: Final = 2000
"""Maximum number of keys that are attached to one lease. One command must be able to delete them all."""
MAX_HISTORY_CHANGES: Final = 1 << 18
"""The most changes that the history can be set to keep. Some reads examine them all without yielding."""
MAX_HISTORY_BYTES: Final = 1 << 30
"""The most bytes that the history can be set to keep."""
MIN_TTL: Final = 2
"""The shortest time to live of a lease, in seconds. A lease that asks for less gets this."""
MAX_TTL: Final = 9_000_000_000
"""The longest time to live of a lease, in seconds."""
TO_THE_END: Final = b"\0"
"""The ``range_end`` of a range without an upper bound."""

RECORD_HEAD: Final = struct.Struct("<QQQQ16s")
"""The head of a record: create_revision, mod_revision, version, lease, and the key's share of the state digest. The
share is stored so that a large value need not be hashed again when it is changed or deleted."""


def to_bytes(text: bytes | str) -> bytes:
    """Encode a ``str`` in UTF-8. Anything else is returned as it is, and left to :func:`validate`."""
    return text.encode() if isinstance(text, str) else text


def _to_operand(operand: bytes | str | int) -> bytes | int:
    return operand.encode() if isinstance(operand, str) else operand


def _to_comparisons(items: Iterable[Compare]) -> tuple[Compare, ...]:
    return tuple(items)


def _to_operations(items: Iterable[Put | Delete | Range | Txn]) -> tuple[Put | Delete | Range | Txn, ...]:
    return tuple(items)


def prefix_end(prefix: bytes | str) -> bytes:
    """Return the ``range_end`` of all keys that start with ``prefix``."""
    stem = to_bytes(prefix).rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else TO_THE_END


def bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Return the first key of a range, and its exclusive upper bound, which is None if there is none."""
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == TO_THE_END else range_end


class Target(enum.IntEnum):
    """The field of a key that a comparison reads, or by which a range is sorted."""

    VALUE = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Comparison(enum.IntEnum):
    """How the field must compare to the operand."""

    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class KeyValue(NamedTuple):
    """A ``key`` with its ``value``, as of one revision.

    :param create_revision: the revision that created the key.
    :param mod_revision: the revision that last changed it.
    :param version: how often it was set since it was created. A new key has 1.
    :param lease: the id of the lease to which it is attached, or 0.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @classmethod
    def of(cls, key: bytes, record: bytes) -> KeyValue:
        """Decode a record of the store.

        :meta private:
        """
        create, mod, version, lease, _ = RECORD_HEAD.unpack_from(record)
        return cls(key, record[RECORD_HEAD.size :], create, mod, version, lease)


# Commands


@attrs.frozen
class Put:
    """Set ``key`` to ``value``. The result is a :class:`PutResult`.

    :param lease: the id of the lease with which the key is deleted. With 0, the key leaves the lease that it had.
    :param prev_kv: whether to return the key as it was before.
    :param ignore_value: keep the value. The key must exist.
    :param ignore_lease: keep the lease. The key must exist.
    """

    key: bytes = attrs.field(converter=to_bytes)
    value: bytes = attrs.field(default=b"", converter=to_bytes)
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


@attrs.frozen
class Delete:
    """Delete a key, or a range of at most :data:`MAX_DELETED_KEYS` keys. The result is a :class:`DeleteResult`.

    Beside other operations of a transaction, the range counts towards :data:`MAX_VISITED_KEYS`.

    :param range_end: empty for only ``key``; else the exclusive upper bound, or :data:`TO_THE_END`.
    :param prev_kv: whether to return the deleted keys with their values.
    """

    key: bytes = attrs.field(converter=to_bytes)
    range_end: bytes = attrs.field(default=b"", converter=to_bytes)
    prev_kv: bool = False


@attrs.frozen
class Range:
    """Read a key or a range. The result is a :class:`RangeResult`.

    In a transaction, the whole range counts towards :data:`MAX_VISITED_KEYS`, whatever the limit is.

    :param range_end: empty for only ``key``; else the exclusive upper bound, or :data:`TO_THE_END`.
    :param limit: maximum number of keys to return, after sorting; 0 for all.
    :param revision: read as of this revision; 0 for the newest.
    :param sort: the field to sort by; None for the key. Keys whose fields are equal are in ascending order.
    :param descending: whether the greatest comes first.
    :param keys_only: leave out the values.
    :param count_only: leave out the keys, too.
    :param min_mod_revision, max_mod_revision, min_create_revision, max_create_revision: return only keys within these
        inclusive bounds; 0 for no bound.
    """

    key: bytes = attrs.field(converter=to_bytes)
    range_end: bytes = attrs.field(default=b"", converter=to_bytes)
    limit: int = 0
    revision: int = 0
    sort: Target | None = None
    descending: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


@attrs.frozen
class Compare:
    """A condition on one key, or on every key of a range.

    For a missing key or an empty range, all numbers are 0, and every comparison of the value is false.

    :param target, comparison: which field is compared with the operand, and how.
    :param range_end: empty for only ``key``; else the exclusive upper bound, or :data:`TO_THE_END`.
    :param operand: bytes for :attr:`Target.VALUE`, compared byte by byte; otherwise an integer.
    """

    key: bytes = attrs.field(converter=to_bytes)
    target: Target
    comparison: Comparison
    operand: bytes | int = attrs.field(converter=_to_operand)
    range_end: bytes = attrs.field(default=b"", converter=to_bytes)


@attrs.frozen
class Txn:
    """Run ``success`` if all of ``compare`` are true, otherwise ``failure``; atomically, in order, at one revision.

    An operation sees the effects of earlier ones. All comparisons, also those of nested transactions, see the state
    before the outermost transaction. No key may be put twice, or both put and deleted. The result is a
    :class:`TxnResult`.
    """

    compare: tuple[Compare, ...] = attrs.field(default=(), converter=_to_comparisons)
    success: tuple[Put | Delete | Range | Txn, ...] = attrs.field(default=(), converter=_to_operations)
    failure: tuple[Put | Delete | Range | Txn, ...] = attrs.field(default=(), converter=_to_operations)


Operation = Put | Delete | Range | Txn


@attrs.frozen
class Compact:
    """Delete the history before a revision, which frees the space of overwritten and deleted values.

    Later reads and watches at an earlier revision are refused. The result is a :class:`CompactResult`. If the history
    has passed the revision by itself, the command succeeds and changes nothing.
    """

    revision: int


@attrs.frozen
class ResizeHistory:
    """Set how much the history keeps, on all members. The result is a :class:`HistoryResult`.

    A history that is too large shrinks in steps: this command and each later write drop about 4,000 changes.

    :param changes: the number of changes, from 1,024 to :data:`MAX_HISTORY_CHANGES`; 0 to leave it as it is.
    :param size: the number of bytes, from 1 MiB to :data:`MAX_HISTORY_BYTES`; 0 to leave it as it is.
    """

    changes: int = 0
    size: int = 0


@attrs.frozen
class Grant:
    """Create a lease. The result is a :class:`LeaseResult`.

    :param ttl: seconds of cluster time after which the lease ends, unless it is kept alive.
    :param lease: its id; with 0 the store chooses one that it has not used before.
    """

    ttl: int
    lease: int = 0


@attrs.frozen
class KeepAlive:
    """Give a lease its whole time to live again. The result is a :class:`LeaseResult`, even if the lease has ended."""

    lease: int


@attrs.frozen
class Revoke:
    """End a lease, and delete its keys at one revision. The result is a :class:`DeleteResult`."""

    lease: int


@attrs.frozen
class TimeToLive:
    """Ask how long a lease will last. The result is a :class:`LeaseResult`, even if the lease has ended.

    :param keys: whether to return the lease's keys, too. They count towards :data:`MAX_RESULT_BYTES`.
    """

    lease: int
    keys: bool = False


Command = Put | Delete | Range | Txn | Compact | ResizeHistory | Grant | KeepAlive | Revoke | TimeToLive


def parts_of(command: Command) -> Iterator[Command | Compare]:
    """Iterate over a command, and over the comparisons and operations in it, in all branches and at any depth."""
    pending: list[Command | Compare] = [command]
    for part in pending:  # the list grows during the loop
        yield part
        if isinstance(part, Txn):
            pending += (*part.compare, *part.success, *part.failure)


# Results


@attrs.frozen
class PutResult:
    """The result of a :class:`Put`.

    :param revision: the revision that it created, which is the key's mod_revision.
    :param create_revision, version: as for :class:`KeyValue`.
    :param prev_kv: the key as it was before, if that was requested and the key existed.
    """

    revision: int
    create_revision: int
    version: int
    prev_kv: KeyValue | None = None


@attrs.frozen
class DeleteResult:
    """The result of a :class:`Delete` or a :class:`Revoke`.

    :param revision: the store's revision afterwards.
    :param deleted: the number of deleted keys. If it is 0, the revision has not changed.
    :param prev_kvs: those keys with their values, if that was requested.
    """

    revision: int
    deleted: int
    prev_kvs: tuple[KeyValue, ...] = ()


@attrs.frozen
class RangeResult:
    """The result of a :class:`Range`.

    :param revision: the store's revision when the read began, also if it asked for an earlier one.
    :param more: whether the limit has left out keys.
    :param count: the number of keys in the whole range, regardless of the limit and of the bounds on revisions.
    :param kvs: the keys with their values.
    """

    revision: int
    kvs: tuple[KeyValue, ...]
    more: bool = False
    count: int = attrs.field()

    @count.default
    def _all_kvs(self) -> int:
        return len(self.kvs)


@attrs.frozen
class TxnResult:
    """The result of a :class:`Txn`: its ``revision``, whether it ``succeeded``, and the ``results`` of that branch."""

    revision: int
    succeeded: bool
    results: tuple[PutResult | DeleteResult | RangeResult | TxnResult, ...]


OperationResult = PutResult | DeleteResult | RangeResult | TxnResult


@attrs.frozen
class CompactResult:
    """The result of a :class:`Compact`. ``compacted`` is the oldest revision that can still be read."""

    revision: int
    compacted: int


@attrs.frozen
class HistoryResult:
    """The result of a :class:`ResizeHistory`.

    :param changes, size: the limits of the history from now on.
    :param compacted: the oldest revision that can still be read.
    """

    revision: int
    changes: int
    size: int
    compacted: int


@attrs.frozen
class LeaseResult:
    """The state of a lease after a :class:`Grant`, a :class:`KeepAlive` or a :class:`TimeToLive`.

    :param lease: its id.
    :param granted_ttl: its whole time to live in seconds; 0 if there is no such lease.
    :param ttl: the seconds that are left, rounded down; -1 if there is no such lease.
    :param keys: its keys in order, if they were requested.
    """

    revision: int
    lease: int
    granted_ttl: int
    ttl: int
    keys: tuple[bytes, ...] = ()


Result = OperationResult | CompactResult | HistoryResult | LeaseResult


# Watches


@attrs.frozen
class Watch:
    """Follow the changes of a key or a range.

    :param start_revision: the first revision to report; 0 for the one after the node's present revision.
    :param prev_kv: whether each event also has the key as it was before.
    :param puts, deletes: whether to report such events.
    :param progress_seconds: report progress after so many seconds without an event; 0 for never. An
        interval of less than a second is longer at a node with many watches: a millisecond for each, up to a second.
    :param require_leader: before progress is reported, make sure that the node is up to date, or else end the watch.
        Without it, a watch at a node that is cut off from its cluster just has no more events.
    """

    key: bytes = attrs.field(converter=to_bytes)
    range_end: bytes = attrs.field(default=b"", converter=to_bytes)
    start_revision: int = 0
    prev_kv: bool = False
    puts: bool = True
    deletes: bool = True
    progress_seconds: float = 0.0
    require_leader: bool = False


class Event(NamedTuple):
    """One change of one key.

    :param kv: the key after the change. After a deletion, only ``key`` and ``mod_revision`` are set.
    :param prev_kv: the key before the change, if that was requested and the key existed. As in etcd, the events of the
        revision that a :class:`Compact` has named no longer have it.
    """

    kv: KeyValue
    prev_kv: KeyValue | None = None

    @property
    def deleted(self) -> bool:
        """Whether the key was deleted."""
        return not self.kv.version


class Changes(NamedTuple):
    """What a watch reports at a time: events in the order of the log, or only progress.

    :param revision: with this, the watch has reported all events up to this revision. Resume at the next one. While
        the node has not reached ``start_revision``, this is the revision before that.
    :param events: all events of one or more revisions; empty for a report of progress.
    :param fragment: whether more events of the same revision follow, because they have more than 4 MiB together.
    """

    revision: int
    events: tuple[Event, ...] = ()
    fragment: bool = False
