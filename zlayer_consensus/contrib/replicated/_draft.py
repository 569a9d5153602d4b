"""Evaluates the commands, timers, schedules and migrations of a class, wherever its data is kept."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import count
from typing import Any, NamedTuple, Protocol

from zope.interface import implementer

from ..._encoding import cbor
from ..._encoding.method_calls import method_in
from ..._seam import call_failed, describe
from ..._util.functions import check_has_run
from ...errors import DomainError, UnknownCall
from ...storage import ApplyContext
from ._definition import Definition
from ._evaluating_machine import ChangesTooLarge, Evaluation, IDraft, IStoredCall
from ._methods import Call
from ._records import (
    CALLS,
    FIELD,
    KEYS,
    LEADING,
    MIGRATION,
    PAUSE,
    SCHEDULE,
    TIMER,
    Leading,
    Records,
    StoredCall,
    join_changes,
    split_changes,
)
from ._releases import Release
from ._running import Running, StoredCalls, ValueRefused
from ._schedules import NEVER_MS, Schedule

Method = Callable[[Any, Any], object]
"""Gets an instance of the class, and its database or None."""


class Workspace(Protocol):
    """The application's data as a :class:`Draft` has it: the applied state, and the changes made here since.

    One worker thread at a time calls the methods, except for :meth:`progress` and :meth:`close`.
    """

    @property
    def is_batch_over(self) -> bool:
        """See :attr:`IDraft.is_batch_over`."""

    @property
    def failure(self) -> BaseException | None:
        """A failure of this host, such as its disk. The node stops, even if the method has caught the exception."""

    def run(self, method: Method, calls: StoredCalls, accept: Callable[[bytes], object]) -> None:
        """Run a method, pass its encoded changes to ``accept``, and then keep them. They are empty if there are none.

        If anything raises, nothing is kept, and the exception is raised again; a violated constraint as a refusal.

        :param calls: those of the command, with its context. A rollback to a savepoint includes them.
        """

    def watch(self, arguments: object) -> AbstractContextManager[Callable[[], bool]]:
        """Watch a command that the running method calls. The context's value returns whether it has changed the data.

        A workspace that does not know may return False, and then run the method again.
        """

    def migrate(self, migrations: Mapping[str, Any], then: Method | None, calls: StoredCalls) -> bytes:
        """Run migrations in order, and then a method; return the changes of all, with which the data fits the class.

        This is called whenever another release starts to lead, also without migrations, and at a cluster's start.
        Nothing needs to be kept, since the workspace is closed afterwards. An exception names its migration.
        """

    def join(self, changes: list[bytes]) -> bytes:
        """See :meth:`IDraft.join`."""

    def end_batch(self) -> None:
        """See :meth:`IDraft.end_batch`."""

    def progress(self) -> str:
        """See :meth:`IDraft.progress`."""

    def close(self) -> None:
        """See :meth:`IDraft.close`. From now on, a running method raises ``Interrupted`` when it uses the data."""


@implementer(IStoredCall)
class _Due(NamedTuple):
    """A timer, a schedule, or a call that a task has returned."""

    key: bytes
    stored: StoredCall
    schedule: Schedule | None
    is_retry: bool

    @property
    def call(self) -> bytes:
        return self.stored.call

    def after(self, error: str, context: ApplyContext) -> dict[bytes, bytes | None]:
        """Return how its record changes after a run, or with an error after a failure."""
        stored = self.stored
        now_ms = context.time_ms
        if self.schedule is None:
            failed = stored.failed(error, context.elapsed_ms)._replace(is_by_wall_clock=False)
            return {self.key: failed.encode() if error else None}
        last_ms = self.schedule.last_run(stored.last_run_ms, now_ms)
        following = _scheduled(stored.call, self.schedule, last_ms, context)
        if error:
            failed = following._replace(failures=stored.failures * (last_ms == stored.last_run_ms)).failed(
                error, now_ms
            )
            following = failed._replace(due_ms=min(failed.due_ms, following.due_ms))
        return {self.key: following.encode()}

    def after_timeout(self, error: str, context: ApplyContext, pause_ms: int) -> bytes:
        pause = {PAUSE + method_in(self.call).encode(): (context.elapsed_ms + pause_ms).to_bytes(8)}
        return join_changes(self.after(error, context) | pause, b"")


def _scheduled(call: bytes, schedule: Schedule, last_ms: int, context: ApplyContext) -> StoredCall:
    return StoredCall(call, schedule.next_run(last_ms), context.elapsed_ms, is_by_wall_clock=True, last_run_ms=last_ms)


@implementer(IDraft)
class Draft:
    """See :class:`~zlayer_consensus.storage.IDraft`.

    :param records: a copy, which the draft changes.
    """

    def __init__(
        self,
        definition: Definition,
        release: Release,
        records: Records,
        workspace: Workspace,
    ) -> None:
        self._release = release
        self._definition = definition
        self._types = definition.types
        self._records = records
        self._workspace = workspace
        self._cluster_id = records.leading.cluster_id
        self._on_write = release.on_write(records.releases)
        """The records that go with the first change of the data."""

    @property
    def is_batch_over(self) -> bool:
        """See :attr:`IDraft.is_batch_over`."""
        return self._workspace.is_batch_over

    def evaluate(self, call: bytes, context: ApplyContext, max_bytes: int) -> Evaluation:
        """See :meth:`IDraft.evaluate`."""
        return self._evaluate(call, context, max_bytes, {}, is_new=True)

    def next_due(self, context: ApplyContext) -> IStoredCall | None:
        """See :meth:`IDraft.next_due`."""
        first = self._records.next_command(context)
        if first is None or first[0] > context.elapsed_ms:
            return None
        key = first[1]
        stored = StoredCall.decode(self._records.items[first[1]])
        if stored.set_ms >= context.elapsed_ms:  # one that sets itself again with no delay must not fill the batch
            return None
        schedule = self._definition.schedules.get(method_in(stored.call)) if key[:1] == SCHEDULE else None
        is_retry = stored.failures > 0
        if is_retry and schedule is not None:
            is_retry = schedule.last_run(stored.last_run_ms, context.time_ms) == stored.last_run_ms
        return _Due(key, stored, schedule, is_retry)

    def evaluate_stored(self, stored: IStoredCall, context: ApplyContext, max_bytes: int) -> Evaluation:
        """See :meth:`IDraft.evaluate_stored`."""
        assert isinstance(stored, _Due)
        try:
            call = self._types.without_unknown_defaults(stored.stored)
            evaluation = self._evaluate(call, context, max_bytes, stored.after("", context), is_new=False)
        except UnknownCall as error:  # a later release may know it again
            evaluation = Evaluation(error=error)
        if isinstance(evaluation.error, ValueRefused):
            evaluation = Evaluation(error=evaluation.error.as_failure())
        if evaluation.error is None:
            return evaluation
        changed = stored.after("" if isinstance(evaluation.error, DomainError) else text_of(evaluation.error), context)
        self._records.update(changed.items())
        return evaluation._replace(changes=join_changes(changed, b""))

    def _decode(self, data: bytes, *, check: bool) -> Call:
        try:
            call: Call = self._types.decode_request(data)
            if check:
                self._types.request_codec.check(call)
        except BaseException as error:  # the constructor of an argument may raise anything
            method = method_in(data)
            problem = describe(error) if method in self._types.call_shapes else "there is no such method"
            raise UnknownCall(method, problem) from None
        return call

    def _evaluate(
        self, encoded: bytes, context: ApplyContext, max_bytes: int, changed: dict[bytes, bytes | None], *, is_new: bool
    ) -> Evaluation:
        """Run a call. ``changed`` has the changes of the records to which it adds its own.

        :param is_new: whether the call has just come in, perhaps through a member with other constructors. A stored one
            is not checked again.
        """
        result = changes = b""
        calls = StoredCalls(self._types, self._records, context, self._cluster_id, max_bytes)
        unused = [self._decode(encoded, check=is_new)]

        def run(instance: object, db: object) -> None:
            nonlocal result
            # A workspace may discard a run, and start another. The first may have changed its arguments.
            calls.start(changed)
            call = unused.pop() if unused else self._decode(encoded, check=False)
            running = Running(instance, context, calls, db, self._workspace.watch)
            result = self._definition.run(call, running, self._types.response_codec(call).encode)
            calls.check()

        def accept(data: bytes) -> None:
            nonlocal changes
            if data:
                calls.changed.update(self._on_write)
            changes = join_changes(calls.changed, data)
            if (size := len(result) + len(changes)) > max_bytes:
                raise ChangesTooLarge(f"its result and changes take {size:,} of at most {max_bytes:,} bytes")

        try:
            self._workspace.run(run, calls, accept)
        except BaseException as error:
            return self._failed(error)
        if calls.changed:
            self._records.update(calls.changed.items())
        if self._on_write:
            self._on_write = self._release.on_write(self._records.releases)
        return Evaluation(result, None, changes)

    def _failed(self, error: BaseException) -> Evaluation:
        if (failure := self._workspace.failure) is not None:
            raise failure
        return Evaluation(error=error)

    def migrate(self, context: ApplyContext, cluster_id: bytes, log_index: int = 0) -> Evaluation:
        """See :meth:`IDraft.migrate`."""
        definition = self._definition
        known = self._records.releases
        pending = definition.pending_migrations(known)
        number, of_release = self._release.on_takeover(known)
        calls = StoredCalls(self._types, self._records, context, cluster_id)
        calls.changed = {
            **{MIGRATION + name.encode(): definition.migration_hashes[name] for name in pending},
            **of_release,
            LEADING: Leading(number, log_index, cluster_id).encode(),
            CALLS: cbor.dumps(self._types.call_shapes),
            KEYS: cbor.dumps(self._types.key_shapes),
            **{FIELD + name.encode(): b"" for name in definition.cls._shape()},
        }
        definition.call(None, partial(self._renew_keys, calls))
        self._reschedule(calls)

        def on_new_cluster(instance: Any, db: object) -> None:
            calls.start(calls.changed)  # the schedules are no writes of the method
            running = Running(instance, context, calls, db, self._workspace.watch)
            check_has_run("on_new_cluster", definition.call(running, instance.on_new_cluster))
            calls.check()

        is_restored = LEADING in known and self._records.leading.cluster_id != cluster_id
        try:
            data = definition.call(
                None, lambda: self._workspace.migrate(pending, on_new_cluster if is_restored else None, calls)
            )
        except BaseException as error:
            return self._failed(error)
        return Evaluation(changes=join_changes(calls.changed, data))

    def join(self, changes: list[bytes]) -> bytes:
        """See :meth:`IDraft.join`."""
        parts = list(map(split_changes, changes))
        records = {key: value for of_records, _ in parts for key, value in of_records}
        return join_changes(records, self._workspace.join([data for _, data in parts if data]))

    def _renew_keys(self, calls: StoredCalls) -> None:
        """Give timers the keys by which this release finds them, where the parameters or their defaults differ."""
        records = self._records
        shapes = self._types.key_shapes
        former = cbor.loads(records.releases[KEYS]) if KEYS in records.releases else {}
        queues = [
            each
            for (kind, method, _), each in records.queues.items()
            if kind == TIMER and method in shapes and shapes[method] != former.get(method)
        ]
        moved = {}
        for key in (key for each in queues for _, key in each.due):
            with suppress(Exception):  # one that this release cannot decode keeps its key
                new = TIMER + self._types.key_of_stored(StoredCall.decode(records.items[key]))
                if new != key:
                    moved[key] = new
        calls.changed |= dict.fromkeys(moved)
        for key, new in moved.items():
            # Timers that have become equal all stay, although only one of them can be cancelled by its call.
            free = next(each for extra in count() if calls.get(each := new + bytes(extra)) is None)
            calls.changed[free] = records.items[key]

    def _reschedule(self, calls: StoredCalls) -> None:
        """Compute the next runs from the last ones, by the schedules of this release. Other methods do not run."""
        context = calls.context
        schedules = self._definition.schedules
        for queue in self._records.queues:
            if queue.kind != SCHEDULE:
                continue
            key = SCHEDULE + queue.method.encode()
            stored = calls.get(key)
            if stored:
                calls.put(key, stored._replace(due_ms=NEVER_MS, failures=0, error=""))
        for name, schedule in schedules.items():
            key = SCHEDULE + name.encode()
            value = self._records.items.get(key)
            old = None if value is None else StoredCall.decode(value)
            call = self._types.encode_request(self._definition.methods[name].make())
            last_ms = context.time_ms if old is None else old.last_run_ms
            if old and old.due_ms == NEVER_MS:  # the former release lacks it, so no run was missed
                last_ms = max(last_ms, context.time_ms)
            new = _scheduled(call, schedule, last_ms, context)
            if old and schedule.is_cron and new.due_ms <= context.time_ms < old.due_ms and not old.failures:
                # The expression was edited, and matches a time before this deploy. That is not a missed run.
                new = new._replace(due_ms=schedule.next_run(context.time_ms))
            calls.put(key, old._replace(due_ms=min(old.due_ms, new.due_ms)) if old and old.failures else new)

    def end_batch(self) -> None:
        """See :meth:`IDraft.end_batch`."""
        self._workspace.end_batch()

    def progress(self) -> str:
        """See :meth:`IDraft.progress`."""
        return self._workspace.progress()

    def close(self) -> None:
        """See :meth:`IDraft.close`."""
        self._workspace.close()


def text_of(error: BaseException) -> str:
    """Return the exception of a stored call as its record keeps it: the name of its type, a colon, and its text."""
    failed = call_failed(error)
    return f"{failed.exception}: {failed.text}"
