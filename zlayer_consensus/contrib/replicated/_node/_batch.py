"""The worker's side of evaluation: it turns a batch of calls into entries. It uses nothing that the loop changes."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final, NamedTuple

import attrs
from msgspec import Struct

from ...._encoding.method_calls import method_in
from ...._encoding.plain import TooLarge
from ...._encoding.raft_types import RaftTypes
from ...._seam import MAX_FREEING_BYTES, SLOW_SECONDS, Job, kept_failure, kept_refusal, kept_result
from ....errors import ConsensusError, DeadlineExceeded, DomainError, OutOfSpace, StorageFull, UnknownCall
from ....raft import EntryKind, NewEntry
from ....storage import ApplyContext
from .._entry import MAX_ENTRY_BYTES, Evaluated, EvaluatedKind, SharedCall, encode_calls, next_checksum
from .._evaluating_machine import ChangesTooLarge, Evaluation, IDraft, IStoredCall
from ._problems import still_running_error

_OVERHEAD: Final = len(Evaluated(0, 0, b"", kept_result(b"")).encode())
SLICE_SECONDS: Final = 0.025
_SHARED_CALLS = 256
"""The most calls that share an entry."""
_SHARED_BYTES = 64 << 10
"""The limit for the size of an entry that calls share."""
_SHARED_OUTCOME_BYTES: Final = 1024
"""A call with a larger outcome gets an entry of its own, because a follower finds such a result by its index."""


class Call(Struct, frozen=True):
    """The command of a client.

    :param is_new: whether it is new to its session, so that it runs.
    :param deadline, timeout: of its caller.
    """

    new: NewEntry
    is_new: bool
    deadline: float
    timeout: float


class CallOutcome(Struct):
    """What has come of one call of a batch.

    :param outcome: as a session keeps it; empty for a repetition; or the error of a call that is in no entry.
    :param method: empty if it has not run.
    :param error: what it has raised.
    :param progress: what it has spent its time on, if it was slow.
    :param is_retry: see :attr:`IStoredCall.is_retry`.
    :param refusal_problem: why its refusal does not arrive as it was raised. Only the worker may find that out, because
        a refusal may refer to the state.
    """

    new: NewEntry
    outcome: bytes | ConsensusError
    changes: bytes = b""
    method: str = ""
    error: BaseException | None = None
    seconds: float = 0.0
    progress: str = ""
    is_retry: bool = False
    refusal_problem: str = ""


class BatchEntries(NamedTuple):
    """The entries of a batch, the number of calls in each, and the checksum on which the next entry builds."""

    entries: list[NewEntry]
    counts: list[int]
    checksum: int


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
    types: RaftTypes
    draft: IDraft
    calls: Sequence[Call]
    checksum: int
    context: ApplyContext
    full: OutOfSpace | None
    hanging: Container[str]
    max_bytes: int
    max_entries: int
    seconds: Callable[[], float]
    done: list[CallOutcome] = attrs.field(factory=list)
    started: int = 0
    """How many calls the worker has turned to. It compares the deadline of each only after it has counted it here."""
    stored: tuple[int, IStoredCall] | None = None
    """The stored call that was started last, after its position in the batch."""
    encoded: BatchEntries | None = None
    """Its entries, once the worker has ended it."""
    is_exhausted: bool = False
    """Whether no further stored call is due."""

    def steps(self) -> Iterator[None]:
        """Evaluate calls until the batch is complete, and make its entries."""
        end = self.seconds() + SLICE_SECONDS
        room = self.max_bytes
        index, time_ms, elapsed_ms, _ = self.context
        calls: Sequence[Call | None] = self.calls
        for call in calls or [None] * self.max_entries:
            if self.is_revoked:
                break
            self.started += 1
            started = self.seconds()
            context = ApplyContext(index, time_ms, elapsed_ms)
            done = self._stored_call(context) if call is None else self._call(call, context, started)
            yield
            if done is None:
                break
            now = self.seconds()
            done.seconds = now - started
            if done.seconds > SLOW_SECONDS:
                done.progress = self.draft.progress()
            self.done.append(done)
            if isinstance(done.outcome, bytes):
                room -= len(done.new.payload) + len(done.outcome) + len(done.changes) + _OVERHEAD
                index += 1
            if room <= 0 or now >= end or self.draft.is_batch_over:
                break
        self.encoded = self.encode(self.done, may_share=bool(self.calls) and not self.full)
        self.draft.end_batch()

    def _call(self, call: Call, context: ApplyContext, now: float) -> CallOutcome:
        new = call.new
        if now >= call.deadline:
            return CallOutcome(new, DeadlineExceeded("propose", call.timeout))
        if not call.is_new:  # it only gets what its session knows when it is applied
            return CallOutcome(new, b"")
        method = self.method = method_in(new.payload)
        if method in self.hanging:
            return self.outcome_of(new, method, Evaluation(error=still_running_error()))
        try:
            evaluation = self.draft.evaluate(new.payload, context, self._room_for(new.payload))
        except UnknownCall as error:
            return CallOutcome(new, error)
        if isinstance(evaluation.error, StorageFull):
            return CallOutcome(new, OutOfSpace([self.node_id]), b"", method, evaluation.error)
        return self.outcome_of(new, method, evaluation)

    def _stored_call(self, context: ApplyContext) -> CallOutcome | None:
        """Return None if none is due, or if the method of the next one hangs. The loop postpones that one."""
        if (stored := self.draft.next_due(context)) is None:
            self.is_exhausted = True
            return None
        method = method_in(stored.call)
        self.stored = (len(self.done), stored)
        self.method = method
        if self.method in self.hanging:
            return None
        evaluation = self.draft.evaluate_stored(stored, context, self._room_for(stored.call))
        done = self.outcome_of(NewEntry(stored.call), self.method, evaluation)
        done.is_retry = stored.is_retry
        return done

    def _room_for(self, call: bytes) -> int:
        return (MAX_FREEING_BYTES if self.full else MAX_ENTRY_BYTES) - _OVERHEAD - len(call)

    def outcome_of(self, new: NewEntry, method: str, evaluation: Evaluation) -> CallOutcome:
        """Return what is kept of a call that has run. A refusal is logged, too, since the leader may be deposed."""
        result, error, changes = evaluation
        outcome = kept_result(result)
        if isinstance(error, DomainError):
            try:
                outcome = kept_refusal(error)
            except TooLarge:
                error = ChangesTooLarge("its refusal takes too many bytes for an entry")
            if len(outcome) + len(changes) > self._room_for(new.payload):
                error = ChangesTooLarge(f"its refusal takes {len(outcome):,} bytes, which is too much for an entry")
        if error is not None and not isinstance(error, DomainError):
            if self.full and isinstance(error, ChangesTooLarge):
                return CallOutcome(new, self.full)
            outcome = kept_failure(error)

        done = CallOutcome(new, outcome, changes, method, error)
        if isinstance(error, DomainError):
            done.refusal_problem = self.types.problem_of_refusal(error)
        return done

    def encode(self, done: Sequence[CallOutcome], may_share: bool) -> BatchEntries:
        """Return the entries for calls. Only the worker may let them share any, since that needs the draft."""
        entries = list[NewEntry]()
        counts = list[int]()
        checksum = self.checksum
        for calls, changes, first in _groups(done, may_share):
            if len(calls) > 1:
                shared = Evaluated(EvaluatedKind.CALLS, checksum, encode_calls(calls), b"", self.draft.join(changes))
                entry = NewEntry(shared.encode())
            else:
                [(session, sequence, call, outcome)] = calls
                kind = EvaluatedKind.CALL if self.calls else EvaluatedKind.TIMER
                evaluated = Evaluated(kind, checksum, call, outcome, first.changes)
                if not outcome:
                    evaluated = Evaluated(EvaluatedKind.REPETITION, 0, call)
                payload = evaluated.encode()
                entry = NewEntry(payload, EntryKind.COMMAND, session, sequence, first.new.frees_space)
            if first.outcome:
                checksum = next_checksum(entry.payload)
            entries.append(entry)
            counts.append(len(calls))
        return BatchEntries(entries, counts, checksum)


class _Group(NamedTuple):
    """The calls of one entry, those of their changes that are not empty, and what has come of the first."""

    calls: list[SharedCall]
    changes: list[bytes]
    first: CallOutcome


def _groups(done: Sequence[CallOutcome], may_share: bool) -> list[_Group]:
    """Divide calls among entries."""
    groups: list[_Group] = []
    room = 0
    for each in done:
        if not isinstance(outcome := each.outcome, bytes):
            continue
        new = each.new
        size = len(new.payload) + len(outcome) + len(each.changes)
        shares = may_share and 0 < len(outcome) <= _SHARED_OUTCOME_BYTES
        if not (shares and size <= room and len(groups[-1].calls) < _SHARED_CALLS):
            groups.append(_Group([], [], each))
            room = _SHARED_BYTES if shares else 0
        groups[-1].calls.append((new.session, new.sequence, new.payload, outcome))
        if each.changes:
            groups[-1].changes.append(each.changes)
        room -= size
    return groups
