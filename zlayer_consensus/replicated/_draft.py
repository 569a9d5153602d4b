"""Evaluates the commands, timers and migrations of a class, wherever its data is kept."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from zope.interface import implementer

from .._encoding import cbor
from .._encoding.evaluated import method_in
from ..errors import DomainError, UnknownCall
from ..node import call_failed, describe
from ..storage import ApplyContext, ChangesTooLarge, Evaluation, IDraft, IStoredCall
from ._definition import Definition
from ._methods import Call
from ._records import CALLS, LEADING, MIGRATION, PAUSE, RELEASE, Leading, Records, Timer, join_changes
from ._running import Running, Timers

_FIRST_PAUSE_MS, _LAST_PAUSE_MS = 1000, 600_000
"""The pause after a timer has failed doubles from the first to the last."""
_MAX_DOUBLINGS: Final = 20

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

    def run(self, method: Method, context: ApplyContext, accept: Callable[[bytes], object]) -> None:
        """Run a method, pass its encoded changes to ``accept``, and then keep them. They are empty if there are none.

        If anything raises, nothing is kept, and the exception is raised again; a violated constraint as a refusal.
        """

    def migrate(self, migrations: Mapping[str, Any], then: Method | None, context: ApplyContext) -> bytes:
        """Run migrations in order, and then a method; return the changes of all, with which the data fits the class.

        This is called whenever another release starts to lead, also without migrations, and at a cluster's start.
        Nothing needs to be kept, since the workspace is closed afterwards. An exception names its migration.
        """

    def end_batch(self) -> None:
        """See :meth:`IDraft.end_batch`."""

    def progress(self) -> str:
        """See :meth:`IDraft.progress`."""

    def close(self) -> None:
        """See :meth:`IDraft.close`. From now on, a running method raises ``Interrupted`` when it uses the data."""


@implementer(IStoredCall)
class _DueTimer(NamedTuple):
    key: bytes
    timer: Timer

    @property
    def call(self) -> bytes:
        return self.timer.call

    def postponed(self, error: str, context: ApplyContext) -> dict[bytes, bytes | None]:
        failures, now_ms = self.timer.failures, context.elapsed_ms
        pause_ms = min(_FIRST_PAUSE_MS << min(failures, _MAX_DOUBLINGS), _LAST_PAUSE_MS)
        return {self.key: Timer(self.call, now_ms + pause_ms, now_ms, failures + 1, error).encode()}

    def after_timeout(self, error: str, context: ApplyContext, pause_ms: int) -> bytes:
        pause = {PAUSE + method_in(self.call).encode(): (context.elapsed_ms + pause_ms).to_bytes(8)}
        return join_changes(self.postponed(error, context) | pause, b"")


@implementer(IDraft)
class Draft:
    """See :class:`~zlayer_consensus.storage.IDraft`.

    :param records: a copy, which the draft changes.
    """

    def __init__(self, definition: Definition, records: Records, workspace: Workspace) -> None:
        self._definition = definition
        self._types = definition.types
        self._records = records
        self._workspace = workspace

    @property
    def is_batch_over(self) -> bool:
        """See :attr:`IDraft.is_batch_over`."""
        return self._workspace.is_batch_over

    def evaluate(self, call: bytes, context: ApplyContext, max_bytes: int) -> Evaluation:
        """See :meth:`IDraft.evaluate`."""
        return self._evaluate(self._decode(call), context, max_bytes, {})

    def next_due(self, context: ApplyContext) -> IStoredCall | None:
        """See :meth:`IDraft.next_due`."""
        first = self._records.next_timer()
        if first is None or first[0] > context.elapsed_ms:
            return None
        timer = Timer.decode(self._records.items[first[1]])
        # One that sets itself again with no delay must not fill the batch.
        return _DueTimer(first[1], timer) if timer.set_ms < context.elapsed_ms else None

    def evaluate_stored(self, stored: IStoredCall, context: ApplyContext, max_bytes: int) -> Evaluation:
        """See :meth:`IDraft.evaluate_stored`."""
        assert isinstance(stored, _DueTimer)
        try:
            evaluation = self._evaluate(self._decode(stored.call), context, max_bytes, {stored.key: None})
        except UnknownCall as error:  # a later release may know it again
            evaluation = Evaluation(error=error)
        if evaluation.error is None:
            return evaluation
        is_refused = isinstance(evaluation.error, DomainError)
        changed = {stored.key: None} if is_refused else stored.postponed(_text_of(evaluation.error), context)
        self._records.update(changed.items())
        return evaluation._replace(changes=join_changes(changed, b""))

    def _decode(self, data: bytes) -> Call:
        try:
            call: Call = self._types.decode_request(data)
        except BaseException as error:  # the constructor of an argument may raise anything
            method = method_in(data)
            problem = describe(error) if method in self._types.call_shapes else "there is no such method"
            raise UnknownCall(method, problem) from None
        return call

    def _evaluate(
        self, call: Call, context: ApplyContext, max_bytes: int, changed: dict[bytes, bytes | None]
    ) -> Evaluation:
        """Run a call. ``changed`` has the changes of the records to which it adds its own."""
        result = changes = b""
        initial = changed

        def run(instance: object, db: object) -> None:
            nonlocal result, changed
            changed = initial.copy()  # a workspace may discard a run, and start another
            timers = Timers(self._types, self._records, changed, context)
            running = Running(instance, context, timers, db)
            result = self._definition.run(call, running, self._types.response_codec(call).encode)

        def accept(data: bytes) -> None:
            nonlocal changes
            changes = join_changes(changed, data)
            if (size := len(result) + len(changes)) > max_bytes:
                raise ChangesTooLarge(f"its result and changes take {size:,} of at most {max_bytes:,} bytes")

        try:
            self._workspace.run(run, context, accept)
        except BaseException as error:
            return self._failed(error)
        self._records.update(changed.items())
        return Evaluation(result, None, changes)

    def _failed(self, error: BaseException) -> Evaluation:
        if (failure := self._workspace.failure) is not None:
            raise failure
        return Evaluation(error=error)

    def migrate(self, context: ApplyContext, cluster_id: bytes) -> Evaluation:
        """See :meth:`IDraft.migrate`."""
        definition, known = self._definition, self._records.releases
        pending = definition.pending_migrations(known)
        key = RELEASE + definition.release_id.encode()
        number = int.from_bytes(known[key]) if key in known else 1 + sum(each.startswith(RELEASE) for each in known)
        changed: dict[bytes, bytes | None] = {
            **{MIGRATION + name.encode(): definition.migration_hashes[name] for name in pending},
            key: number.to_bytes(4),
            LEADING: Leading(number, context.index, cluster_id).encode(),
            CALLS: cbor.dumps(self._types.call_shapes),
        }

        def on_new_cluster(instance: Any, db: object) -> None:
            running = Running(instance, context, Timers(self._types, self._records, changed, context), db)
            definition.call(running, instance.on_new_cluster)

        is_restored = LEADING in known and self._records.leading.cluster_id != cluster_id
        try:
            data = definition.call(
                None, lambda: self._workspace.migrate(pending, on_new_cluster if is_restored else None, context)
            )
        except BaseException as error:
            return self._failed(error)
        return Evaluation(changes=join_changes(changed, data))

    def end_batch(self) -> None:
        """See :meth:`IDraft.end_batch`."""
        self._workspace.end_batch()

    def progress(self) -> str:
        """See :meth:`IDraft.progress`."""
        return self._workspace.progress()

    def close(self) -> None:
        """See :meth:`IDraft.close`."""
        self._workspace.close()


def _text_of(error: BaseException) -> str:
    failed = call_failed(error)
    return f"{failed.exception}: {failed.text}"
