"""Every member's side of evaluation: it applies the changes in committed entries, and gives out their outcomes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred

from ...._encoding.evaluated import Evaluated, EvaluatedKind, method_in, next_checksum
from ...._encoding.raft_types import RaftTypes
from ....errors import CallFailed, ConsensusError, DomainError, InvariantBroken, for_python
from ....raft import Entry, EntryKind
from ....status import Status
from ....storage import ApplyContext, IEvaluatingMachine
from ..._context import NodeContext, Part
from ..._members._address_book import AddressBook
from ..._problems import SCHEDULE_AHEAD, SCHEDULE_FAILS, TASKS_FAIL, TIMERS_FAIL, VOID_ENTRY, Found
from ..._replies import KeptReply, open_reply
from ..._state._applied import AppliedState
from ..._state_changes import Change, CommandApplied, SnapshotRestored, TimerFired
from .._command_check import DECODED_PER_TURN
from .._method_counts import MethodCounts

_MAX_BATCH: Final = 256
"""The most entries whose changes are applied together. Their callers get their results in one turn of the loop."""
_CLOCK_SECONDS: Final = 60.0
"""So far may the wall clocks of the members be apart."""
_VOID_SECONDS: Final = 3600.0
"""For so long, a void entry is reported."""


class Step(NamedTuple):
    """A committed entry with an evaluated command.

    :param checksum: that of the state after it; None if it changes nothing, not even that.
    """

    entry: Entry
    session: int
    sequence: int
    evaluated: Evaluated
    checksum: int | None


class Changes(Part):
    """The part of the ``Applier`` for evaluated commands.

    :param voided: called for an entry that builds on another state, so that the leader forgets its draft.
    """

    def __init__(
        self,
        node: NodeContext,
        state: AppliedState,
        machine: IEvaluatingMachine,
        types: RaftTypes,
        book: AddressBook,
        counts: MethodCounts,
        voided: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._state = state
        self._machine = machine
        self._types = types
        self._book = book
        self._counts = counts
        self._voided = voided
        self._problems.add_check(self._find_problems)

    def apply(self, entries: Sequence[Entry], has_subscribers: bool) -> tuple[list[Step], Deferred[None] | None]:
        """Apply the changes of the commands with which the entries begin, or of as many as fit into a batch.

        :return: those entries, each to be passed to :meth:`finish`; and what to wait for before that, if anything.
        """
        state, checksum = self._state, self._state.sessions.checksum
        steps: list[Step] = []
        changes: list[bytes] = []
        decoded = 0
        for entry in entries[:_MAX_BATCH]:
            if entry.kind != EntryKind.COMMAND or decoded >= DECODED_PER_TURN:
                break
            _, _, session, sequence, payload = entry.command()
            try:
                evaluated = Evaluated.decode(payload)
            except ValueError as error:
                raise InvariantBroken(f"entry {entry.index} cannot be applied: {error}") from None
            is_part = evaluated.kind >= EvaluatedKind.PART
            if is_part and steps:
                break
            is_valid = evaluated.kind != EvaluatedKind.REPETITION and evaluated.builds_on == checksum  # rule 7
            if is_valid:
                checksum = next_checksum(payload)
                if own := self._join(evaluated) if is_part else evaluated.changes:
                    changes.append(own)
            steps.append(Step(entry, session, sequence, evaluated, checksum if is_valid else None))
            if is_part:
                break
            state.parts.clear()
            decoded += has_subscribers * (len(evaluated.call) + len(evaluated.outcome))
        state.ahead_to = steps[-1].entry.index
        if not changes:
            return steps, None
        return steps, state.machine.apply(changes, ApplyContext(state.ahead_to, state.time_ms, state.elapsed_ms))

    def _join(self, part: Evaluated) -> bytes:
        """Keep a part of a migration; return all its changes if that is the last one."""
        parts = self._state.parts
        if not int.from_bytes(part.outcome):
            parts.clear()
        if int.from_bytes(part.outcome) != len(parts):
            raise InvariantBroken(f"part {int.from_bytes(part.outcome)} of a migration follows {len(parts)} others")
        parts.append(part.changes)
        if part.kind != EvaluatedKind.LAST_PART:
            return b""
        whole, self._state.parts = b"".join(parts), []
        return whole

    def finish(self, step: Step, has_subscribers: bool) -> tuple[Any, Change | None]:
        """Record an entry whose changes are visible; return the outcome for its caller, and what subscribers get."""
        entry, session, sequence, (kind, _, call, outcome, changes), checksum = step
        state, sessions = self._state, self._state.sessions
        if kind == EvaluatedKind.REPETITION:
            known = sessions.look_up(session, sequence, state.elapsed_ms, call)
            # It can still be new to its session, if the call that it repeats has done nothing.
            return KeptReply(known) if isinstance(known, bytes) else known or self._book.not_leader(), None
        if checksum is None:
            text = f"has skipped entry {entry.index}, which the leader had evaluated on another state"
            self._problems.report(Found(VOID_ENTRY, text), _VOID_SECONDS)
            self._voided()
            return self._book.not_leader(), None
        sessions.checksum = checksum
        if changes and kind != EvaluatedKind.PART:
            state.changed_at = entry.index
        if kind >= EvaluatedKind.PART:
            return None, SnapshotRestored(entry.index) if kind == EvaluatedKind.LAST_PART else None
        if session:
            sessions.record(session, sequence, state.elapsed_ms, call, entry.index, outcome)
        result, refusal = open_reply(outcome)
        error = None if refusal is None else _failure_or(refusal)
        self._counts.applied(method_in(call), error, entry.index)
        if not has_subscribers:
            return KeptReply(outcome), None
        error = self._types.own_refusal(error) if isinstance(error, DomainError) else error
        applied = CommandApplied(entry.index, *self._machine.decode_logged(call, result), error)
        return KeptReply(outcome), applied if kind == EvaluatedKind.CALL else TimerFired(entry.index, [applied])

    def _find_problems(self, _status: Status) -> Iterator[Found]:
        for kind, method, count, error in self._machine.failing_calls():
            calls = f"a {kind}" if count == 1 else f"{count:,} {kind}s"
            # Only the type: the text may have data, which not every client may read.
            text = f"has {calls} of {method} that failed, last with {error.partition(':')[0]}"
            yield Found({"task": TASKS_FAIL, "schedule": SCHEDULE_FAILS}.get(kind, TIMERS_FAIL), text, method)
        for method, last_ms in self._machine.last_runs():
            if last_ms / 1000 > self._wall_clock() + _CLOCK_SECONDS:
                at = datetime.fromtimestamp(last_ms // 1000, UTC)
                yield Found(SCHEDULE_AHEAD, f"finds that the last run of {method} was in the future, at {at}", method)


def _failure_or(refusal: DomainError) -> DomainError | CallFailed:
    error: ConsensusError = for_python(refusal)
    return error if isinstance(error, CallFailed) else refusal
