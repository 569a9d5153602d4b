"""The worker's side of evaluation: it turns a batch of calls into entries. It uses nothing that the loop changes."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final, NamedTuple

import attrs

from ..._encoding.method_calls import method_in
from ...errors import ConsensusError, DeadlineExceeded, DomainError, OutOfSpace, StorageFull, UnknownCall
from ...raft import EntryKind, NewEntry
from ...storage import ApplyContext
from .._commands._method_counts import SLOW_SECONDS
from .._commands._proposal import MAX_FREEING_BYTES
from .._commands._runner import Job, still_running_error
from .._replies import kept_failure, kept_refusal, kept_result
from .._state._applied import SLICE_SECONDS
from ._entry import MAX_ENTRY_BYTES, Evaluated, EvaluatedKind, next_checksum
from ._interfaces import ChangesTooLarge, Evaluation, IDraft, IStoredCall

_OVERHEAD: Final = len(Evaluated(0, 0, b"", kept_result(b"")).encode())


class Call(NamedTuple):
    """The command of a client.

    :param is_new: whether it is new to its session, so that it runs.
    :param deadline, timeout: of its caller.
    """

    new: NewEntry
    is_new: bool
    deadline: float
    timeout: float


class Done(NamedTuple):
    """A call that has been dealt with.

    :param outcome: its entry, or the error of a call that has done nothing, and gets no entry.
    :param checksum: on which the next entry builds.
    :param method: empty if it has not run.
    :param error: what it has raised.
    :param progress: what it has spent its time on, if it was slow.
    """

    outcome: NewEntry | ConsensusError
    checksum: int
    method: str = ""
    seconds: float = 0.0
    error: BaseException | None = None
    progress: str = ""


@attrs.define(kw_only=True, eq=False, slots=False)
class Batch(Job):
    """Calls of clients, or else stored calls that are due.

    The worker only adds to ``done``, and the loop takes a copy of that. So a call is either kept or revoked.

    :param calls: without any, the batch is one of stored calls.
    :param checksum: of the last entry before the batch.
    :param context: of the first call.
    :param full: the error for what does not free space, while disks are full.
    :param hanging: methods that are not started.
    """

    node_id: int
    draft: IDraft
    calls: Sequence[Call]
    checksum: int
    context: ApplyContext
    full: OutOfSpace | None
    hanging: Container[str]
    max_bytes: int
    max_entries: int
    seconds: Callable[[], float]
    done: list[Done] = attrs.field(factory=list)
    started: int = 0
    """How many calls the worker has turned to. It compares the deadline of each only after it has counted it here."""
    stored: tuple[int, IStoredCall] | None = None
    """The stored call that was started last, after its position in the batch."""
    is_exhausted: bool = False
    """Whether no further stored call is due."""

    def steps(self) -> Iterator[None]:
        """Evaluate calls until the batch is complete (rule 3)."""
        end, room, checksum, context = self.seconds() + SLICE_SECONDS, self.max_bytes, self.checksum, self.context
        while not self.is_revoked and len(self.done) < (len(self.calls) or self.max_entries):
            self.started += 1
            started = self.seconds()
            done = self._call(checksum, context, started) if self.calls else self._stored_call(checksum, context)
            yield
            if done is None:
                break
            now, checksum = self.seconds(), done.checksum
            progress = self.draft.progress() if now - started > SLOW_SECONDS else ""
            self.done.append(Done(done.outcome, checksum, done.method, now - started, done.error, progress))
            if isinstance(done.outcome, NewEntry):
                room -= len(done.outcome.payload)
                context = ApplyContext(context.index + 1, context.time_ms, context.elapsed_ms)
            if room <= 0 or now >= end or self.draft.is_batch_over:
                break
        self.draft.end_batch()

    def _call(self, checksum: int, context: ApplyContext, now: float) -> Done:
        new, is_new, deadline, timeout = self.calls[len(self.done)]
        if now >= deadline:
            return Done(DeadlineExceeded("propose", timeout), checksum)
        if not is_new:
            return self.repetition(new, checksum)
        self.method = method_in(new.payload)
        if self.method in self.hanging:
            return self.entry_for(new, checksum, Evaluation(error=still_running_error()))
        try:
            evaluation = self.draft.evaluate(new.payload, context, self._room_for(new.payload))
        except UnknownCall as error:
            return Done(error, checksum)
        if isinstance(evaluation.error, StorageFull):
            return Done(OutOfSpace([self.node_id]), checksum, self.method, error=evaluation.error)
        return self.entry_for(new, checksum, evaluation)

    def _stored_call(self, checksum: int, context: ApplyContext) -> Done | None:
        """Return None if none is due, or if the method of the next one hangs. The loop postpones that one."""
        if (stored := self.draft.next_due(context)) is None:
            self.is_exhausted = True
            return None
        self.stored, self.method = (len(self.done), stored), method_in(stored.call)
        if self.method in self.hanging:
            return None
        evaluation = self.draft.evaluate_stored(stored, context, self._room_for(stored.call))
        return self.entry_for(NewEntry(stored.call), checksum, evaluation)

    def _room_for(self, call: bytes) -> int:
        return (MAX_FREEING_BYTES if self.full else MAX_ENTRY_BYTES) - _OVERHEAD - len(call)

    def repetition(self, new: NewEntry, checksum: int) -> Done:
        """Return the entry of a call that only gets what its session knows when it is applied (rule 6)."""
        return Done(new._replace(payload=Evaluated(EvaluatedKind.REPETITION, 0, new.payload).encode()), checksum)

    def entry_for(self, new: NewEntry, checksum: int, evaluation: Evaluation) -> Done:
        """Return the entry of a call that has run. Refusals and failures go through the log, too (rule 5)."""
        result, error, changes = evaluation
        outcome = kept_result(result)
        if isinstance(error, DomainError):
            outcome = kept_refusal(error)
            if len(outcome) + len(changes) > self._room_for(new.payload):
                error = ChangesTooLarge(f"its refusal takes {len(outcome):,} bytes, which is too much for an entry")
        if error is not None and not isinstance(error, DomainError):
            if self.full and isinstance(error, ChangesTooLarge):
                return Done(self.full, checksum)
            outcome = kept_failure(error)
        kind = EvaluatedKind.CALL if self.calls else EvaluatedKind.TIMER
        payload = Evaluated(kind, checksum, new.payload, outcome, changes).encode()
        entry = NewEntry(payload, EntryKind.COMMAND, new.session, new.sequence, new.frees)
        return Done(entry, next_checksum(payload), method_in(new.payload), error=error)
