"""What the state machines of both kinds of class have in common."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from ..errors import ConversionError
from ..status import ReleaseStatus
from ..storage import ApplyContext, IDraft, IExecutor, InlineExecutor
from ._definition import Definition
from ._draft import Draft, Workspace
from ._records import LEADING, MIGRATION, RELEASE, TIMER, Leading, RecordChange, Records, Timer, split_changes
from ._running import Running

T = TypeVar("T")

_MANY_RECORDS: Final = 2000
"""More changes of records than this would block the event loop, so they are made on a copy, in a thread."""


class ClassMachine(ABC):
    """The records of a class, and the running of its methods. A subclass keeps the application's data.

    It provides ``IStateMachine``, ``IEvaluatingMachine``, ``IStateThreads`` and ``IMeasured``, and declares them. The
    subclass saves :attr:`records` in its snapshots, includes them in its digests, and replaces them in ``restore``.
    """

    def __init__(self, definition: Definition) -> None:
        self.definition = definition
        self.records = Records()
        self._release: tuple[object, bytes, ReleaseStatus] | None = None
        """The latest result of :meth:`release`, after what it depends on."""
        self.use_threads(lambda _name: InlineExecutor())

    def use_threads(self, make_executor: Callable[[str], IExecutor]) -> None:
        """See :meth:`IStateThreads.use_threads`."""
        self._make_executor = make_executor

    def _in_thread(self, name: str, function: Callable[[], T]) -> Deferred[T]:
        """Call a function in a thread that ends with it."""
        executor = self._make_executor(name)
        result = executor.run(function)
        _ = executor.stop()
        return result

    # For the subclass

    @abstractmethod
    def _apply(self, changes: list[bytes], records: list[RecordChange]) -> Deferred[None] | None:
        """Apply the changes that a workspace has produced, all or none; see :class:`IEvaluatingMachine`.

        The changes of a migration come alone. None of the changes is empty.

        :param records: how :attr:`records` is going to change afterwards.
        """

    @abstractmethod
    def _workspace(self) -> Workspace:
        """Return a workspace that starts from the applied data."""

    @abstractmethod
    def _size(self) -> int:
        """Return the approximate size of the data in bytes. It must be quick."""

    def _misfit(self, pending: Mapping[str, Any]) -> str:
        """Return why the class cannot work with the data, or an empty string. Called when releases have changed.

        :param pending: the migrations that have not run.
        """
        return ""

    def _obstacle(self) -> str:
        """Return why no method can run at the moment, or an empty string. It must be quick."""
        return ""

    def _former_records(self, timers: Iterable[tuple[bytes, int, int]], version: int) -> Records:
        """Return the records for a state that version 0.2.0 has saved.

        :param timers: each a call, its deadline, and the cluster time at which it was set.
        :param version: of the application. The migrations whose names are numbers up to it have run.
        """
        types, hashes = self.definition.types, self.definition.migration_hashes
        items = {
            MIGRATION + name.encode(): hashes[name] for name in hashes if name.isdecimal() and int(name) <= version
        }
        items[LEADING] = Leading().encode()  # so that ``on_new_cluster`` is pending
        for key, due_ms, set_ms in timers:
            try:
                call = types.encode_stored(types.decode_request(key))  # it lacks the arguments that had their defaults
            except ConversionError:
                call = key
            items[TIMER + key] = Timer(call, due_ms, set_ms).encode()
        return Records(items.items())

    def _query(self, call: Any, instance: object, db: object, convert: Callable[[Any], T]) -> T:
        """Run a query, and convert its result. Any thread may call this."""
        return self.definition.run(call, Running(instance, None, None, db), convert)

    def _read(self, function: Callable[[Any], T], instance: object, db: object) -> T:
        """Call a function with an instance, as if it were a query."""
        return self.definition.call(Running(instance, None, None, db), partial(function, instance))

    # For the node

    def apply(self, command: list[bytes], context: ApplyContext) -> Deferred[None] | None:
        """Apply the changes of consecutive entries; see :class:`IEvaluatingMachine`."""
        records: list[RecordChange] = []
        changes = []
        for each in command:
            of_records, of_data = split_changes(each)
            records += of_records
            if of_data:
                changes.append(of_data)
        applying = self._apply(changes, records)
        return self._update(records) if applying is None else applying.addCallback(lambda _: self._update(records))

    def _update(self, changes: list[RecordChange]) -> Deferred[None] | None:
        if len(changes) <= _MANY_RECORDS:
            self.records.update(changes)
            return None

        def updated() -> Records:
            records = self.records.copy()
            records.update(changes)
            return records

        return self._in_thread("timers", updated).addCallback(partial(setattr, self, "records"))

    def draft(self) -> IDraft:
        """See :meth:`IEvaluatingMachine.draft`."""
        return Draft(self.definition, self.records.copy(), self._workspace())

    def release(self, cluster_id: bytes) -> ReleaseStatus:
        """See :meth:`IEvaluatingMachine.release`."""
        known = self.records.releases
        if self._release is None or self._release[0] is not known or self._release[1] != cluster_id:
            self._release = known, cluster_id, self._compare(known, cluster_id)
        obstacle = self._obstacle()
        return replace(self._release[2], unfit=obstacle) if obstacle else self._release[2]

    def _compare(self, known: Mapping[bytes, bytes], cluster_id: bytes) -> ReleaseStatus:
        definition, leading = self.definition, self.records.leading
        pending = definition.pending_migrations(known)
        unfit = self._misfit(pending)
        for name, digest in definition.migration_hashes.items():
            recorded = known.get(MIGRATION + name.encode())
            if recorded and recorded != digest:
                unfit = f"its migration {name} was edited after it had run; restore its text, and add a new migration"
        is_restored = LEADING in known and leading.cluster_id != cluster_id
        return ReleaseStatus(
            id=definition.release_id,
            number=int.from_bytes(known.get(RELEASE + definition.release_id.encode(), b"")),
            leading=leading.number,
            leading_since=leading.since,
            pending=(*pending, *(["on_new_cluster"] if is_restored else [])),
            unfit=unfit,
        )

    def next_due(self) -> int | None:
        """See :meth:`IEvaluatingMachine.next_due`."""
        first = self.records.next_timer()
        return None if first is None else first[0]

    def failing_calls(self) -> list[tuple[str, int, str]]:
        """See :meth:`IEvaluatingMachine.failing_calls`."""
        return self.records.failing()

    def decode_logged(self, call: bytes, result: bytes) -> tuple[Any, Any]:
        """See :meth:`IEvaluatingMachine.decode_logged`."""
        return self.definition.types.decode_logged(call, result)

    def measure(self) -> tuple[int, int]:
        """See :meth:`IMeasured.measure`."""
        return self.records.count_timers(), self._size()
