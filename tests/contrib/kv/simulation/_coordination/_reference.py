"""A reference model of the store's keys, leases and events, which follows the committed log."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs

from zlayer_consensus.contrib.kv import (
    Compact,
    Delete,
    Event,
    Grant,
    KeepAlive,
    KeyValue,
    KeyValueMachine,
    Put,
    Revoke,
    TimeToLive,
    Txn,
    bounds,
    decode,
    decode_result,
)
from zlayer_consensus.contrib.kv._simulation._scenario import plain_command
from zlayer_consensus.errors import DomainError
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing.simulation._checks._checker import Checker


def in_range(key: bytes, start: bytes, range_end: bytes) -> bool:
    """Return whether a key is in a range."""
    start, end = bounds(start, range_end)
    return start <= key and (end is None or key < end)


@attrs.define
class _Lease:
    ttl: int
    deadline_ms: int


class Reference:
    """What the store must contain, and the events that have led there. It shares no logic with the store.

    It takes from the store's results only which branch a transaction took, the ids of new leases, and whether a command
    was refused.

    :param checker: records violations.
    :param seconds: returns the real time, on a clock that is as fast as the fastest node's.
    """

    def __init__(self, checker: Checker, seconds: Callable[[], float]) -> None:
        self.revision = 1
        self.keys: dict[bytes, KeyValue] = {}
        self.leases: dict[int, _Lease] = {}
        self.events: dict[int, list[Event]] = {}
        """The events of each revision, with the previous values."""
        self.compactions: set[int] = set()
        """The revisions at which clients have compacted the history. Their events have lost the previous values."""
        self.expired: dict[int, float] = {}
        """The real time at which each lease has run out."""
        self.on_revision: Callable[[list[Event]], object] = lambda _: None
        """Called with the events of each new revision."""
        self._checker = checker
        self._seconds = seconds
        self._promised: dict[int, float] = {}
        """The real time before which each lease must not run out."""
        self._pending: list[Event] = []

    def applied(self, command: bytes | None, context: ApplyContext, result: Any, machine: KeyValueMachine) -> None:
        """Follow a command, or a timer if it is None, and compare with the machine that has just applied it."""
        if command is None:
            self._expire(context, machine)
        elif not isinstance(result, DomainError):
            self._execute(decode(plain_command(command, self._value)), decode_result(result), context)
            self._commit()
        self._compare(context, machine)

    def renewed(self, lease: int, ttl: int, sent: float) -> None:
        """Record that a grant or a keepalive has succeeded, which was sent at the real time ``sent``."""
        self._promised[lease] = max(sent + ttl, self._promised.get(lease, 0.0))
        self._check_promise(lease)

    def guaranteed(self, lease: int) -> float:
        """Return for how many more seconds a lease must not run out."""
        return self._promised.get(lease, 0.0) - self._seconds()

    def _check_promise(self, lease: int) -> None:
        if lease in self.expired and (early := self._promised.get(lease, 0.0) - self.expired[lease]) > 1e-6:
            text = f"lease {lease} has run out {early:.3f} s before the end of the time to live that a client was given"
            raise self._checker.violated("lease time", text)

    def _value(self, key: bytes) -> bytes:
        return self.keys[key].value if key in self.keys else b""

    def _execute(self, command: Any, result: Any, context: ApplyContext) -> None:
        if isinstance(command, Put):
            self._put(command)
        elif isinstance(command, Delete):
            self._delete(lambda kv: in_range(kv.key, command.key, command.range_end))
        elif isinstance(command, Txn):
            for pair in zip(command.success if result.succeeded else command.failure, result.results, strict=True):
                self._execute(*pair, context)
        elif isinstance(command, Compact):
            self.compactions.add(command.revision)
        elif isinstance(command, Revoke):
            self._end(command.lease)
        elif isinstance(command, Grant | KeepAlive | TimeToLive):
            if isinstance(command, Grant):
                self.leases[result.lease] = _Lease(command.ttl, 0)
            lease = self.leases.get(result.lease)
            if result.granted_ttl != (lease.ttl if lease else 0):
                raise self._checker.violated("leases", f"{command} has the result {result}, but the lease is {lease}")
            if lease is not None and not isinstance(command, TimeToLive):
                lease.deadline_ms = context.elapsed_ms + 1000 * lease.ttl + 1

    def _put(self, put: Put) -> None:
        if put.lease and put.lease not in self.leases:
            raise self._checker.violated("leases", f"{put} has succeeded, although there is no such lease")
        old, revision = self.keys.get(put.key), self.revision + 1
        created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
        value = old.value if old and put.ignore_value else put.value
        lease = old.lease if old and put.ignore_lease else put.lease
        self.keys[put.key] = new = KeyValue(put.key, value, created, revision, version, lease)
        self._pending.append(Event(new, old))

    def _delete(self, matches: Callable[[KeyValue], bool]) -> None:
        for old in sorted(filter(matches, self.keys.values())):
            del self.keys[old.key]
            self._pending.append(Event(KeyValue(old.key, b"", 0, self.revision + 1, 0), old))

    def _end(self, lease: int) -> None:
        self.leases.pop(lease, None)
        self._delete(lambda kv: kv.lease == lease)

    def _expire(self, context: ApplyContext, machine: KeyValueMachine) -> None:
        """End the leases that the machine has ended. Whether that was too early is judged in real time."""
        for deadline_ms, lease in sorted((each.deadline_ms, lease) for lease, each in self.leases.items()):
            if lease not in machine.store.leases:
                self.expired[lease] = self._seconds()
                self._check_promise(lease)
                self._end(lease)
                self._commit()
            elif deadline_ms <= context.elapsed_ms:
                text = f"lease {lease} was due at {deadline_ms} ms, and outlives the timer at {context.elapsed_ms} ms"
                raise self._checker.violated("leases", text)

    def _commit(self) -> None:
        if self._pending:
            self.revision += 1
            self.events[self.revision], self._pending = self._pending, []
            self.on_revision(self.events[self.revision])

    def _compare(self, context: ApplyContext, machine: KeyValueMachine) -> None:
        store = machine.store
        keys = {key: KeyValue.of(key, record)[2:] for key, record in store.items()}
        for what, found, expected in (
            ("leases", set(store.leases.ids()), set(self.leases)),
            ("keys", keys, {key: kv[2:] for key, kv in self.keys.items()}),
            ("revision", store.revision, self.revision),
        ):
            if found != expected:
                text = f"after entry {context.index}, the store has the {what} {found}, not {expected}"
                raise self._checker.violated("leases", text)
        due_ms, timer_ms = min((each.deadline_ms for each in self.leases.values()), default=None), machine.next_timer()
        if due_ms is not None and (timer_ms is None or timer_ms > due_ms):
            text = f"after entry {context.index}, a lease is due at {due_ms} ms, but the next timer is {timer_ms}"
            raise self._checker.violated("leases", text)
