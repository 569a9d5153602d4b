"""A naive model of the key-value store, random requests, and the real store on single machines and on nodes."""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ConsensusConfig
from zlayer_consensus._access.rights import ANYBODY, Principal
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import Comparison, KeyValue, Target
from zlayer_consensus.errors import DomainError, RequestRefused
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot
from zlayer_consensus.testing.crashes._logs import outcome

KEYS = [b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a/2/x", b"a0", b"b", b"b/1", b"b\xff", b"c", b"\xff", b"\xff\xff"]
_OPERATORS: dict[Comparison, Callable[[Any, Any], bool]] = {
    Comparison.EQUAL: operator.eq,
    Comparison.NOT_EQUAL: operator.ne,
    Comparison.LESS: operator.lt,
    Comparison.GREATER: operator.gt,
}
State = dict[bytes, KeyValue]


def covers(request: Any, key: bytes) -> bool:
    """Return whether a key is in the range of a request."""
    if not request.range_end:
        return bool(key == request.key)
    return bool(request.key <= key and (request.range_end == b"\0" or key < request.range_end))


def _select(state: State, request: Any) -> list[KeyValue]:
    return [state[key] for key in sorted(state) if covers(request, key)]


def _holds(state: State, compare: kv.Compare) -> bool:
    found, holds = _select(state, compare), _OPERATORS[compare.comparison]
    if not found:
        return compare.target is not Target.VALUE and holds(0, compare.operand)
    return all(holds(getattr(each, compare.target.name.lower()), compare.operand) for each in found)


class Model:
    """The store as a copy of all keys for each revision. It has no limits."""

    def __init__(self) -> None:
        self.revision = self.compacted = 1
        self.compacted_automatically = False
        """Whether the history reached ``compacted`` through its size limit, and not through a compaction."""
        self.states: dict[int, State] = {1: {}}
        self.events: list[kv.Event] = []
        self.leases: dict[int, tuple[int, int]] = {}
        """The deadline and the time to live of each lease."""
        self._state: State = {}
        self._pending: list[kv.Event] = []

    def apply(self, command: kv.Command, now_ms: int = 0) -> Any:
        """Return the result of a command, or the reason why it is refused."""
        self._state, self._pending = dict(self.states[self.revision]), []
        try:
            result = self._execute(command, now_ms)
        except DomainError as error:
            return error.reason
        if self._pending:
            self.revision += 1
            self.states[self.revision] = self._state
            self.events += self._pending
        return result

    def expire(self, now_ms: int) -> None:
        """Revoke the leases that have expired."""
        for deadline, lease in sorted((deadline, lease) for lease, (deadline, _) in self.leases.items()):
            if deadline < now_ms:
                self.apply(kv.Revoke(lease))

    def watched(self, watch: kv.Watch, start: int) -> list[kv.Event]:
        """Return the events that a watch has to report, from a revision on."""
        return [
            event if watch.prev_kv else kv.Event(event.kv)
            for event in self.events
            if event.kv.mod_revision >= start and covers(watch, event.kv.key)
            if (watch.deletes if event.deleted else watch.puts)
        ]

    def _current_revision(self) -> int:
        return self.revision + bool(self._pending)

    def _at(self, revision: int) -> State:
        if revision and not self.compacted <= revision <= self.revision:
            raise DomainError("compacted" if revision < self.compacted else "future_revision", "")
        return self.states[revision] if revision else self._state

    def _execute(self, command: kv.Command, now_ms: int = 0) -> Any:
        match command:
            case kv.Put():
                return self._put(command)
            case kv.Delete():
                old = self._delete(_select(self._state, command))
                return kv.DeleteResult(self._current_revision(), len(old), old if command.prev_kv else ())
            case kv.Range():
                return self._range(command)
            case kv.Txn():
                succeeded = all(_holds(self.states[self.revision], each) for each in command.compare)
                results = tuple(map(self._execute, command.success if succeeded else command.failure))
                return kv.TxnResult(self._current_revision(), succeeded, results)
            case kv.Compact() if self.compacted_automatically and command.revision < self.compacted:
                return kv.CompactResult(self.revision, self.compacted)
            case kv.Compact():
                self._at(command.revision)
                self.compacted = command.revision
                return kv.CompactResult(self.revision, self.compacted)
        assert not isinstance(command, kv.ResizeHistory)
        return self._lease(command, now_ms)

    def _put(self, put: kv.Put) -> kv.PutResult:
        old, revision = self._state.get(put.key), self.revision + 1
        if old is None and (put.ignore_value or put.ignore_lease):
            raise DomainError("key_not_found", "")
        if put.lease and put.lease not in self.leases:
            raise DomainError("lease_not_found", "")
        base = old or KeyValue(put.key, b"", revision, 0, 0)
        value, lease = base.value if put.ignore_value else put.value, base.lease if put.ignore_lease else put.lease
        new = self._state[put.key] = KeyValue(put.key, value, base.create_revision, revision, base.version + 1, lease)
        self._pending.append(kv.Event(new, old))
        return kv.PutResult(revision, new.create_revision, new.version, old if put.prev_kv else None)

    def _delete(self, old: list[KeyValue]) -> tuple[KeyValue, ...]:
        for each in old:
            del self._state[each.key]
            self._pending.append(kv.Event(KeyValue(each.key, b"", 0, self.revision + 1, 0), each))
        return tuple(old)

    def _range(self, request: kv.Range) -> kv.RangeResult:
        found = _select(self._at(request.revision), request)
        kept = [
            each
            for each in found
            if request.min_mod_revision <= each.mod_revision <= (request.max_mod_revision or each.mod_revision)
            if request.min_create_revision <= each.create_revision <= (request.max_create_revision or 1 << 62)
            if not request.count_only
        ]
        field = "key" if request.sort is None else request.sort.name.lower()
        kept.sort(key=operator.attrgetter(field), reverse=request.descending)
        shown = [each._replace(value=b"") if request.keys_only else each for each in kept[: request.limit or None]]
        return kv.RangeResult(self._current_revision(), tuple(shown), len(shown) < len(kept), len(found))

    def _lease(self, command: kv.Grant | kv.KeepAlive | kv.Revoke | kv.TimeToLive, now_ms: int) -> Any:
        lease = command.lease
        attached = [each for _, each in sorted(self._state.items()) if each.lease == lease]
        if isinstance(command, kv.Grant):
            if lease in self.leases:
                raise DomainError("lease_exists", "")
            self.leases[lease] = 0, max(2, command.ttl)
        if isinstance(command, kv.Revoke):
            if self.leases.pop(lease, None) is None:
                raise DomainError("lease_not_found", "")
            self._delete(attached)
            return kv.DeleteResult(self._current_revision(), len(attached))
        if lease not in self.leases:
            return kv.LeaseResult(self.revision, lease, 0, -1)
        deadline, ttl = self.leases[lease]
        if isinstance(command, kv.TimeToLive):
            keys = tuple(each.key for each in attached if command.keys)
            return kv.LeaseResult(self.revision, lease, ttl, max(0, deadline - now_ms) // 1000, keys)
        self.leases[lease] = now_ms + 1000 * ttl, ttl
        return kv.LeaseResult(self.revision, lease, ttl, ttl)


class Requests(Random):
    """Draws valid requests with every option, on a few keys and leases, and around the revisions of a model."""

    def __init__(self, seed: int, model: Model) -> None:
        super().__init__(seed)
        self._model = model

    def sometimes(self, value: Any, chance: float = 0.25, otherwise: Any = 0) -> Any:
        """Return ``value`` with some probability."""
        return value if self.random() < chance else otherwise

    def flag(self, chance: float = 0.25) -> bool:
        """Return True with some probability."""
        return self.random() < chance

    def revision(self) -> int:
        """Return a revision that can usually be read."""
        return self.randint(max(1, self._model.compacted - 1), self._model.revision + 1)

    def bounds(self) -> tuple[bytes, bytes]:
        """Return a key and a ``range_end``."""
        key = self.choice(KEYS)
        ends = (b"", kv.prefix_end(key), self.choice(KEYS), kv.TO_THE_END)
        return self.sometimes((b"", kv.TO_THE_END), 0.15, (key, self.choice(ends)))  # type: ignore[no-any-return]

    def value(self) -> bytes:
        """Return one of a few values, some of which share a prefix."""
        return self.choice((b"", b"v", b"w")) * self.choice((1, 2, 90))

    def range(self) -> kv.Range:
        """Return a read."""
        fields = ("revision", "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        return kv.Range(
            *self.bounds(),
            limit=self.sometimes(self.randint(1, 5), 0.5),
            sort=self.sometimes(self.choice(list(Target)), 0.5, None),
            descending=self.flag(),
            keys_only=self.flag(),
            count_only=self.flag(0.1),
            **{name: self.sometimes(self.revision(), 0.4 if name == "revision" else 0.1) for name in fields},
        )

    def _compare(self) -> kv.Compare:
        (key, end), target = self.bounds(), self.choice([*Target, Target.VALUE])
        operand: bytes | int = self.value() if target is Target.VALUE else self.choice((-1, 0, 1, 2, self.revision()))
        return kv.Compare(key, target, self.choice(list(Comparison)), operand, self.sometimes(end, 0.4, b""))

    def _operation(self, depth: int) -> kv.Operation:
        kind = self.random()
        if kind < 0.5:
            ignore_value, ignore_lease = self.flag(0.1), self.flag(0.1)
            value = b"" if ignore_value else self.value()
            lease = 0 if ignore_lease else self.sometimes(self.randint(1, 3), 0.4)
            return kv.Put(self.choice(KEYS), value, lease, self.flag(), ignore_value, ignore_lease)
        if kind < 0.56:
            return kv.Delete(*self.bounds(), prev_kv=self.flag(0.5))
        if kind < 0.75 or depth == 3:
            return self.range()
        success, failure = (tuple(self._operation(depth + 1) for _ in range(self.randrange(4))) for _ in range(2))
        return kv.Txn(tuple(self._compare() for _ in range(self.randrange(3))), success, failure)

    def command(self, leases: bool = True) -> kv.Command:
        """Return a command; without ``leases``, none is ever granted."""
        kind, lease, revision = self.random(), self.randint(1, 3), self.revision()
        if kind < 0.04 and revision != self._model.compacted:
            return kv.Compact(revision)
        if kind < 0.25 and leases:
            grant = kv.Grant(self.randint(-1, 9), lease)
            others: list[kv.Command] = [kv.KeepAlive(lease), kv.TimeToLive(lease, self.flag(0.7)), kv.Revoke(lease)]
            return self.choice([grant, grant, *others])
        try:
            kv.validate(operation := self._operation(0))
        except DomainError:
            return self.command(leases)
        return operation


class Replica:
    """The store's state machine, used as a node uses it."""

    def __init__(self, **settings: Any) -> None:
        self.index = self.now_ms = 0
        self._settings = settings
        self.machine: Any = kv.KeyValueMachine(**settings)

    def _context(self) -> ApplyContext:
        self.index += 1
        return ApplyContext(self.index, 1_700_000_000_000 + self.now_ms, self.now_ms)

    def apply(self, command: kv.Command | kv.AsClient) -> Any:
        """Return the result of a command, or the reason why it is refused."""
        data = kv.encode(command)
        try:
            result = self.machine.apply(data, self._context())
        except DomainError as error:
            return error.reason
        return kv.decode_result(kv.TYPES.decode_response(kv.TYPES.encode_response(result)))

    def timer(self) -> list[int]:
        """Apply one timer entry, and return the leases that expired."""
        due = self.machine.next_timer()
        return [] if due is None or due > self.now_ms else list(self.machine.on_timer(self._context()))

    def restored(self, chunks: Any) -> kv.KeyValueMachine:
        """Return a new machine with the state of a snapshot."""
        machine = kv.KeyValueMachine(**self._settings)
        outcome(restore_snapshot(machine, chunks))
        return machine

    def reload(self) -> None:
        """Replace the machine by one that has loaded its snapshot."""
        self.machine = self.restored(self.machine.snapshot())


class ServiceTestCase(SynchronousTestCase):
    """Tests of the service on real nodes."""

    def start(self, size: int = 1, history_changes: int = 10_000, **config: Any) -> None:
        """Start a cluster, whose leader becomes :attr:`service`."""
        make = partial(kv.KeyValueMachine, history_changes=history_changes)
        application = kv.APPLICATION.replace(state=make)
        self.cluster: Cluster[Any, Any, Any] = Cluster(application, size, config=ConsensusConfig(**config))
        self.addCleanup(self.cluster.close)
        self._services: dict[object, kv.KeyValueService] = {}
        self.service = self.at()

    def at(self, node_id: int | None = None) -> kv.KeyValueService:
        """Return the service of a node, by default of the leader."""
        node = self.cluster.node(node_id)
        if node not in self._services:
            self._services[node] = kv.KeyValueService(node)
        return self._services[node]

    def follower(self) -> int:
        """Return the id of a follower in a cluster of three."""
        return self.cluster.wait_for_leader() % 3 + 1

    def result(self, work: Deferred[Any]) -> Any:
        """Wait for a result; return its reason if it is a refusal."""
        try:
            return self.cluster.wait(work)
        except (DomainError, RequestRefused) as error:
            return error.reason

    def execute(self, command: kv.Command, client: Principal = ANYBODY, at: int | None = None, **how: Any) -> Any:
        """Return the result of a command, or the reason why it is refused."""
        return self.result(self.at(at).execute(client, command, **how).addCallback(operator.attrgetter("result")))

    def keys(self, at: int | None = None) -> list[bytes]:
        """Return all keys."""
        return [each.key for each in self.result(self.at(at).range(ANYBODY, kv.Range(b"", b"\0"))).result.kvs]
