"""The leader's side of evaluation: it has a worker run commands, timers and migrations, and appends their entries."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from traceback import FrameSummary
from typing import Final, NamedTuple

from ..._encoding.method_calls import OWN_PREFIX, method_in
from ...errors import ConsensusError, ConversionError, DomainError, InvalidMessage, UnknownCall
from ...raft import NO_LOG, ORDERED_LEVEL, LogId, NewEntry
from ...storage import ApplyContext
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._execution._method_counts import SLOW_SECONDS
from .._execution._proposal import Proposal
from .._execution._replies import describe
from .._execution._runner import Job, Runner, still_running_error, time_limit_error
from .._processor_parts import ProcessorParts
from .._state._space import RESERVE_BATCH_BYTES, SPACE_RETRY_SECONDS
from ._applying import DECODED_PER_TURN
from ._backlog import Backlog
from ._batch import SLICE_SECONDS, Batch, Call, Done
from ._entry import VERDICT, Evaluated, EvaluatedKind, next_checksum
from ._interfaces import Evaluation, IDraft, IEvaluatingMachine
from ._releases import Releases

_PAUSE_FACTOR: Final = 10
"""After a timer has reached ``method_timeout``, those of its method pause for so many times that limit."""
_FULL_SECONDS: Final = 0.25
"""How often timers and migrations check whether the disks have space again."""


class _Pending(NamedTuple):
    """Entries that were appended together, and are not all applied.

    :param calls: the sessions and sequences of those that have run.
    """

    last: int
    size: int
    calls: list[tuple[int, int]]


class Evaluator(Part):
    """Takes the commands that ``Proposals`` would append, and passes them on to ``AppendedProposals``."""

    def __init__(
        self, node: NodeContext, parts: ProcessorParts, machine: IEvaluatingMachine, releases: Releases
    ) -> None:
        super().__init__(node)
        self._core, self._state, self._space = parts.core, parts.applied, parts.space
        self._appended, self._command_check, self._counts = parts.appended, parts.command_check, parts.counts
        self._machine = machine
        self._types = node.declaration.types
        self._releases = releases
        self._give_back = parts.flush_proposals
        self._runner = Runner(node, "commands")
        self._timer = Timer(node.clock, self._next)
        self._backlog = Backlog(node, self._unfinished, self._is_new)
        self._running: list[Proposal] = []
        """The proposals of the worker's batch."""
        self._batch: Batch | None = None
        self._batch_size = node.chunk_sizes.batch_entries
        """How many calls the next batch gets: a quarter more than would have fitted into the last slice."""
        self._free_at = 0.0
        """When the last batch of calls ended, if others were waiting then."""
        self._draft: IDraft | None = None
        self._term = 0
        """The term of the draft."""
        self._checksum = 0
        """Of the last entry in the draft."""
        self._surplus = 0
        """Of the draft; see :attr:`SessionTable.surplus`."""
        self._last = NO_LOG
        """The last entry that was appended here."""
        self._pending: deque[_Pending] = deque()
        self._pending_bytes = 0
        self._pending_calls: set[tuple[int, int]] = set()
        self._highest: dict[int, int] = {}
        """By ordered session, the highest call in the draft."""
        self._parts: Iterator[NewEntry] | None = None
        """The parts of a migration that have yet to be appended."""
        self._timers_are_due = False
        self._timers_went_last = False
        self._timers_rest_until = 0.0

    # Events

    def add(self, proposals: Iterable[Proposal]) -> None:
        """Queue commands. Call this from a timer, since it may append."""
        self._backlog.queue.extend(proposals)
        self._next()
        self._backlog.check()

    def take_back(self) -> deque[Proposal]:
        """Remove and return all commands, because this node takes no proposals. None of them has done anything."""
        if self._runner.is_busy:
            self.forget()
        queued, self._backlog.queue = self._backlog.queue, deque()
        return queued

    def timers_due(self) -> None:
        """Evaluate the stored calls that are due."""
        self._timers_are_due = True
        self._timer.start_by(self._clock.seconds())

    def update(self) -> None:
        """Go on if that has become possible. Call this after entries were applied, and after a change of the role."""
        core, pending = self._core, self._pending
        if self._draft is not None and not (core.leads and core.term == self._term):
            self.forget()
        while pending and pending[0].last <= self._state.index:
            _, size, calls = pending.popleft()
            self._pending_bytes -= size
            self._pending_calls.difference_update(calls)
        if not self._runner.is_busy and self._has_work():
            self._timer.start_by(self._clock.seconds())
        self._timers_are_due &= core.leads

    def _has_work(self) -> bool:
        return bool(self._backlog.queue or self._timers_are_due or self._parts or self._releases.has_work)

    def forget(self) -> None:
        """Drop the draft and the worker's batch. The next draft waits until the log is applied (rule 4)."""
        self._runner.revoke()
        if self._draft is not None:
            self._draft.close()
        self._draft = self._parts = None
        self._requeue(0)
        self._pending.clear()
        self._pending_calls.clear()
        self._highest.clear()
        self._pending_bytes = 0
        self._free_at = 0.0
        self._releases.migrating(False)
        self._timer.start_by(self._clock.seconds())

    def _requeue(self, first: int) -> list[Proposal]:
        """Put the worker's proposals from a position on back into the queue; return those before it."""
        running, self._running = self._running, []
        for proposal in running:
            proposal.on_expiry = None
        for proposal in reversed(running[first:]):
            proposal.term = 0
            self._backlog.queue.appendleft(proposal)
        return running[:first]

    def _unfinished(self) -> list[Proposal]:
        return [] if self._batch is None else self._running[len(self._batch.done) :]

    def _expire(self, proposal: Proposal) -> None:
        """End a call in the worker's batch at its deadline. If the worker has not started it, it never will."""
        assert self._batch is not None
        if self._running.index(proposal) >= self._batch.started:
            proposal.term = 0
        proposal.on_expiry = None
        proposal.expire()

    def stop(self) -> None:
        """End the evaluation. ``Proposals`` takes the commands back."""
        self.forget()
        self._runner.stop()

    # Starting a batch

    def _next(self) -> None:
        if self._runner.is_busy or not self._lifecycle.running or not self._has_work():
            return
        if not self._core.takes_proposals:
            if self._parts is not None:
                self.forget()
            if self._backlog.queue:
                self._give_back()
            if self._core.leads:  # nothing announces the end of a transfer that fails
                self._timer.start(self._config.heartbeat_interval)
        elif (error := self._releases.refusal) is not None:
            refused, self._backlog.queue = self._backlog.queue, deque()
            _fail((each, error) for each in refused)
        elif self._space.holds_proposals_back:
            self._timer.start(SPACE_RETRY_SECONDS)
        elif pause := self._runner.pause():
            self._timer.start(pause)
        elif not self._may_evaluate():
            pass  # until more is applied
        elif self._parts is not None:
            self._append_part()
        elif (verdict := self._releases.probation.verdict) is not None:
            self._append_verdict(self._machine.judge(*verdict))
        elif self._releases.is_to_take_over:
            self._start_migration()
        elif self._releases.may_run_commands:
            self._start_batch()

    def _may_evaluate(self) -> bool:
        """Return whether enough of the log is applied (rules 2 and 4)."""
        state = self._state
        if self._draft is None:
            return state.last >= max(self._last, LogId(self._core.term, 0)) and state.readable
        if self._machine.one_batch_at_a_time and self._parts is None:
            return not self._pending
        return self._pending_bytes < self._node.chunk_sizes.batch_bytes

    def _open_draft(self) -> IDraft:
        if self._draft is None:
            self._draft, self._term = self._machine.draft(), self._core.term
            self._checksum, self._surplus = self._state.sessions.checksum, self._state.sessions.surplus
        return self._draft

    def context(self) -> ApplyContext:
        """Return the context of a call that starts now (rule 8)."""
        elapsed_ms = self._core.advance_time(self._clock.seconds())
        surplus = self._state.sessions.surplus if self._draft is None else self._surplus
        return ApplyContext(self._core.last.index + 1 + surplus, int(self._wall_clock() * 1000), elapsed_ms)

    def _start_batch(self) -> None:
        full, context, limits = self._space.refusal(), self.context(), self._node.chunk_sizes
        is_resting = self._clock.seconds() < self._timers_rest_until
        has_timers = self._timers_are_due and not full and not is_resting
        refused: list[tuple[Proposal, ConsensusError]] = []
        calls = [] if has_timers and not self._timers_went_last else self._take_calls(context, refused)
        self._timers_went_last = not calls
        if calls or has_timers:
            batch = self._batch = Batch(
                node_id=self._me.node_id,
                draft=self._open_draft(),
                calls=calls,
                checksum=self._checksum,
                context=context,
                full=full,
                hanging=self._runner.hanging_methods(),
                may_share=self._core.settled_membership.levels.toolkit >= ORDERED_LEVEL,
                max_bytes=min(limits.batch_bytes, RESERVE_BATCH_BYTES) if full else limits.batch_bytes,
                max_entries=limits.batch_entries,
                seconds=self._clock.seconds,
            )
            ended = partial(self._ended, batch, self._clock.seconds())
            self._runner.start(batch, batch.steps(), ended, ended)
        elif self._backlog.queue:  # all that were taken are refused
            self._timer.start(0)
        elif self._timers_are_due:
            self._timer.start_by(self._timers_rest_until if is_resting else self._clock.seconds() + _FULL_SECONDS)
        _fail(refused)

    def _take_calls(self, context: ApplyContext, refused: list[tuple[Proposal, ConsensusError]]) -> list[Call]:
        """Take commands from the queue, and decide which of them their sessions allow to run (rules 3 and 6)."""
        calls: list[Call] = []
        taken: set[tuple[int, int]] = set()
        highest, sessions = self._highest.copy(), self._state.sessions
        full, limit = self._space.refusal(), self._batch_size
        decoded, has_check = 0, self._command_check.exists
        while self._backlog.queue and len(calls) < limit and decoded < DECODED_PER_TURN:
            proposal = self._backlog.queue.popleft()
            new = proposal.entry
            decoded += has_check * len(new.payload)
            if proposal.called:  # expired or cancelled
                proposal.release()
            elif full and not new.frees:
                refused.append((proposal, full))
            elif error := self._refusal(new):
                refused.append((proposal, error))
            else:
                key = new.session, new.sequence
                is_new = not new.session or (key not in taken and self._is_new(new, context.elapsed_ms))
                if is_new and sessions.is_ordered(new.session):
                    is_new = new.sequence > highest.get(new.session, 0)
                    highest[new.session] = max(new.sequence, highest.get(new.session, 0))
                calls.append(Call(new, is_new, proposal.deadline, proposal.timeout))
                taken.add(key)
                proposal.term, proposal.on_expiry = self._core.term, self._expire
                self._running.append(proposal)
        return calls

    def _is_new(self, new: NewEntry, elapsed_ms: int = 0) -> bool:
        """Return whether a call may run: neither the applied state nor the draft has it (rule 6)."""
        key = new.session, new.sequence
        return not new.session or (key not in self._pending_calls and self._state.sessions.is_new(*key, elapsed_ms))

    def _refusal(self, new: NewEntry) -> ConsensusError | None:
        """Return why ``check_command`` refuses a call. It sees no repetition, nor a command of the toolkit's own."""
        if not self._command_check.exists or self._state.sessions.has_applied(new.session, new.sequence):
            return None
        try:
            if not method_in(new.payload).startswith(OWN_PREFIX):
                self._command_check.check(self._types.decode_request(new.payload), new.session, new.sequence)
        except ConversionError as error:
            self._releases.probation.unknown(method_in(new.payload))
            return UnknownCall(method_in(new.payload), error.problem)
        except Exception as error:  # the constructor of an argument may raise anything
            return error if isinstance(error, ConsensusError) else InvalidMessage(describe(error))
        return None

    # Ending a batch

    def _ended(self, batch: Batch, started: float, stack: list[FrameSummary] | None = None) -> None:
        """Append what a batch has done.

        :param stack: where its method was, if that has reached the time limit.
        """
        done = batch.done[:]
        given_up = self._give_up(batch, done, stack is not None)
        for each in done:
            self._count(each, is_timer=not batch.calls)
        if given_up is not None:
            self._count(given_up, is_timer=not batch.calls, stack=stack)
            done.append(given_up)
        if not self._core.takes_proposals or (self._core.full_members and not batch.full):
            self.forget()
            return
        if not batch.calls:
            now = self._clock.seconds()
            self._timers_are_due = not batch.is_exhausted
            self._timers_rest_until = now + (now - started) * bool(self._backlog.queue)  # clients get half of the time
        is_whole = stack is None and given_up is None
        sealed = batch.sealed if is_whole and batch.sealed else batch.seal(done, may_share=False)
        self._checksum = sealed.checksum
        self._surplus += sum(sealed.counts) - len(sealed.counts)
        outcomes = list(zip(self._requeue(len(done)), done, strict=False))
        if batch.calls:
            self._measure(done, started)
        if not is_whole:  # the draft lacks that call, and its thread may still use it
            self.forget()
        accepted = [proposal for proposal, each in outcomes if isinstance(each.outcome, bytes)]
        have_run = [each.new for each in done if each.method and isinstance(each.outcome, bytes)]
        self._append(sealed.entries, accepted, sealed.counts, have_run)
        _fail([(proposal, each.outcome) for proposal, each in outcomes if not isinstance(each.outcome, bytes)])
        self._backlog.check()
        if self._has_work():
            self._timer.start_by(self._clock.seconds())

    def _measure(self, done: list[Done], started: float) -> None:
        """Note what the calls of a batch have cost, each with its share of the wait for the batch."""
        # A batch that had time left must not keep the next one small, since a busy loop starts only one in each turn.
        most, busy = self._node.chunk_sizes.batch_entries, sum(each.seconds for each in done)
        fitting = min(most, len(done) * max(1.0, SLICE_SECONDS / busy)) if busy else most
        self._batch_size = min(most, int(1.25 * fitting) + 1)
        wait = (started - self._free_at) / fitting if self._free_at else 0.0
        self._free_at = self._clock.seconds() if self._backlog.queue else 0.0
        seconds = defaultdict[str, list[float]](list)
        for each in done:
            if each.method:
                seconds[each.method].append(each.seconds)
        for method, times in seconds.items():
            self._backlog.measured(method, sum(times) / len(times) + wait)

    def _give_up(self, batch: Batch, done: list[Done], is_late: bool) -> Done | None:
        """Return the failure of the call after those that are done, if it has not ended or could not start."""
        limit = self._config.method_timeout
        position, stored = batch.stored or (-1, None)
        if not ((is_late and self._may_be_running(batch, len(done))) or position == len(done)):
            return None
        error = time_limit_error(limit, batch.draft.progress()) if is_late else still_running_error()
        if stored is None:
            new, changes = batch.calls[len(done)].new, b""
        else:
            new = NewEntry(stored.call)
            changes = stored.after_timeout(describe(error), self.context(), int(_PAUSE_FACTOR * limit * 1000))
        failed = batch.done_with(new, method_in(new.payload), Evaluation(error=error, changes=changes))
        failed.seconds = limit * is_late
        return failed

    def _may_be_running(self, batch: Batch, position: int) -> bool:
        """Return whether the worker may be in a client's call. It can also stall before one, or while it skips one."""
        if position >= min(batch.started, len(batch.calls)):
            return False
        return batch.calls[position].is_new and self._running[position].term != 0  # see ``_expire``

    def _count(self, done: Done, *, is_timer: bool, stack: list[FrameSummary] | None = None) -> None:
        """Record what only the leader knows. Every member counts the calls when it applies them."""
        if isinstance(done.outcome, UnknownCall):
            self._releases.probation.unknown(done.outcome.method)
        if not done.method:
            return
        self._counts.ran(done.method, done.seconds)
        if stack is None and done.seconds > SLOW_SECONDS:
            self._counts.report_if_slow(done.method, done.seconds, done.progress)
        if isinstance(done.error, DomainError):
            if is_timer:
                self._counts.log_dropped_timer(done.method, done.new.payload, done.error)
        elif done.error is not None:
            self._counts.log_exception(done.method, done.error, stack)

    def _append(
        self,
        entries: list[NewEntry],
        proposals: Iterable[Proposal] = (),
        counts: Sequence[int] = (),
        have_run: Iterable[NewEntry] = (),
    ) -> None:
        if not entries:
            return
        self._last = LogId(self._core.term, self._core.last.index + len(entries))
        if self._draft is not None:
            calls = [(each.session, each.sequence) for each in have_run if each.session]
            self._pending.append(_Pending(self._last.index, sum(len(each.payload) for each in entries), calls))
            self._pending_bytes += self._pending[-1].size
            self._pending_calls.update(calls)
            self._highest |= {
                session: last for session, last in dict(calls).items() if self._state.sessions.is_ordered(session)
            }
        self._appended.append(proposals, entries, counts)  # last, because a single node may apply them during the call

    # Migrations and verdicts

    def _append_verdict(self, changes: bytes) -> None:
        """Append it to a log that is applied completely. The next draft waits until that is so again (rule 4)."""
        if self._draft is not None:
            self.forget()
        else:
            verdict = Evaluated(EvaluatedKind.LAST_PART, self._state.sessions.checksum, VERDICT, bytes(4), changes)
            self._append([NewEntry(verdict.encode(), frees=True)])

    def _start_migration(self) -> None:
        names = ", ".join(self._releases.status().pending)
        if names and self._core.full_members:
            self._timer.start(_FULL_SECONDS)
            return
        draft, context, evaluations = self._open_draft(), self.context(), list[Evaluation]()
        log_index = self._core.last.index + 1

        def steps() -> Iterator[None]:
            evaluations.append(draft.migrate(context, self._me.identity.cluster_id, log_index))
            yield

        job = Job()
        job.method = "a migration"
        self._releases.migrating(True)
        self._runner.start(job, steps(), lambda: self._migrated(names, evaluations[0]), None)

    def _migrated(self, names: str, evaluation: Evaluation) -> None:
        assert self._draft is not None
        self._draft.close()
        error, size, free = evaluation.error, len(evaluation.changes), self._space.free
        if error is None and free is not None and free < 2 * size:
            error = OSError(f"its changes take {size:,} bytes, and the disk needs twice that, but has {free:,}")
        if error is not None:
            self.forget()
            self._releases.migration_failed(error)
        else:
            self._parts = self._parts_of(names, evaluation.changes, self._checksum)
            self._next()

    def _parts_of(self, names: str, changes: bytes, checksum: int) -> Iterator[NewEntry]:
        size = self._node.chunk_sizes.part_bytes
        for number, start in enumerate(range(0, len(changes), size)):
            kind = EvaluatedKind.PART if start + size < len(changes) else EvaluatedKind.LAST_PART
            payload = Evaluated(
                kind, checksum, names.encode(), number.to_bytes(4), changes[start : start + size]
            ).encode()
            checksum = next_checksum(payload)
            # Without migrations, it only records the release, which has to lead before commands can free space.
            yield NewEntry(payload, frees=not names)

    def _append_part(self) -> None:
        """Append one part in each turn of the event loop. The draft is forgotten when the last one is applied."""
        assert self._parts is not None
        if self._releases.is_leading:
            self.forget()
        elif (part := next(self._parts, None)) is None:
            pass  # until it is applied
        elif self._core.full_members and not part.frees:
            self.forget()
        else:
            self._timer.start(0)
            self._append([part])


def _fail(refused: Iterable[tuple[Proposal, ConsensusError]]) -> None:
    for proposal, error in refused:
        proposal.fail(error)
