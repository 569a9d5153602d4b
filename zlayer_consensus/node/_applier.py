"""Applies committed entries to the state machine, in the order of the log.

So that the reactor is not blocked, entries are applied in *slices*. A slice ends after about ``SLICE_SECONDS``, and the
next one runs in a later *turn* of the reactor (an iteration of its loop).

The *processor* (``CommandProcessor``) applies the entries, and returns the *outcome* of each: its results or its error,
and its changes to the state. The *applied index* is the index of the last applied entry.

Callers get their outcomes after the slice. While the node has a subscriber, those of the entries that this node has
appended get them before the next entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
from typing import Protocol

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..errors import InvariantBroken, LogCompacted
from ..raft import Entry, EntryKind, RaftCore
from ..storage import ILogStore, IStateMachineStore
from ._application._state_changes import SnapshotRestored
from ._base._clock import Timer
from ._base._context import NodeContext, Part
from ._base._observers import Observers
from ._base._signal import Signal
from ._execution._processor import CommandProcessor
from ._execution._replies import Outcome
from ._state._applied import SLICE_SECONDS, AppliedState, load_newest_snapshot
from ._state._applied_index import AppliedWaits
from ._state._own_digests import OwnDigests
from ._state._pauses import ApplyPauses
from ._state._replay_check import ReplayCheck

_YIELD_AFTER_SECONDS = 0.001
"""If a slice takes longer than this, no other slice may start until a later turn of the reactor, even if new entries
are committed. Each incoming RPC can commit entries and start a slice. Without this rule, a burst of RPCs would run many
slices in one turn, and block the reactor."""
_COMMAND = int(EntryKind.COMMAND)
_DIGEST = int(EntryKind.DIGEST)
_CHANGES = frozenset({EntryKind.COMMAND, EntryKind.TIMER})


class Callers(Protocol):
    """All that the applier knows of those who wait for the outcomes of entries."""

    @property
    def is_behind(self) -> bool:
        """Whether outcomes are due, but wait for the next slice. Applying then waits, too."""

    def settle(self, outcome: Outcome, at_once: bool) -> None:
        """Take the outcome of the entry that was just applied."""

    def deliver_due(self) -> None:
        """Deliver outcomes, after a slice."""

    def superseded(self, upto: int) -> None:
        """Note that a snapshot covers the entries up to an index, so that they get no outcome."""


class Applier(Part):
    """Feeds committed entries to the processor, and reports their outcomes to the other parts of the node.

    It also notifies listeners when the applied index advances; see :meth:`subscribe`.

    :param state: the replicated state and its applied index, as loaded from the newest snapshot.
    :param observers: receives each change of the state, for the application's subscribers.
    :param waits: the callers that wait until an entry is applied.
    :param replay_check: compares the state with a recorded digest, after the ``DIGEST`` entry that it belongs to.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        log_store: ILogStore,
        store: IStateMachineStore,
        state: AppliedState,
        processor: CommandProcessor,
        callers: Callers,
        digests: OwnDigests,
        observers: Observers,
        pauses: ApplyPauses,
        waits: AppliedWaits,
        replay_check: ReplayCheck,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._log_store = log_store
        self._store = store
        self._state = state
        self._processor = processor
        self._callers = callers
        self._digests = digests
        self._observers = observers
        self._pauses = pauses
        self._waits = waits
        self._replay_check = replay_check
        self._chunk_sizes = node.chunk_sizes
        self._commit_index = core.commit_index
        """The highest index that may be applied. All entries up to this index are committed."""
        self._is_in_slice = False
        self._is_disabled = False
        """Whether no entry may be applied, because a leader's snapshot is being installed or the node is stopping."""
        self._holds_changes = False
        self._is_reading_log = False
        self._machine_is_busy = False
        """Whether the processor is applying entries asynchronously: it has returned a Deferred that has not fired."""
        self._async_outcomes: Iterable[Outcome] | None = None
        """The outcomes of entries that were applied asynchronously, but that the applied index does not cover yet."""
        self._fetched: Sequence[Entry] = ()
        """The entries that were last read from the memory of ``RaftCore`` or from the log store. They are kept because
        applying all of them may take several slices."""
        self._next_slice = Timer(node.clock, self.pump)
        self._subscribers: list[Callable[[], object]] = []
        self.slice_applied = Signal[int, float]()
        """A slice has applied this many entries in this many seconds, the work of callers and subscribers included."""
        self.loaded = Signal[()]()
        """A leader's snapshot has replaced the state, and nothing has read or changed it since."""
        self.before_change: Callable[[], object] | None = None
        """Called before each entry or snapshot that may change the machine. It may stop the node."""
        self.after_change: Callable[[], object] | None = None
        """Called after an entry was applied at once. If it sets ``AppliedState.has_failed``, the outcome is dropped."""
        pauses.ended.connect(self._resumed)
        state.readability_changed.connect(self._readability_changed)

    def subscribe(self, callback: Callable[[], object]) -> None:
        """Call ``callback``, without arguments, whenever the applied index may have advanced."""
        self._subscribers.append(callback)

    def hold_changes(self) -> None:
        """Stop before the next command or timer entry, until :meth:`release_changes` is called."""
        self._holds_changes = True

    def release_changes(self) -> None:
        """Undo :meth:`hold_changes`, if it is in force."""
        if self._holds_changes:
            self._holds_changes = False
            self.pump_later()

    def committed(self, index: int) -> None:
        """Allow entries up to ``index`` to be applied by the next :meth:`pump`."""
        self._commit_index = max(self._commit_index, index)

    def pump(self) -> None:
        """Apply committed entries for one slice, and schedule another slice if entries remain.

        This does nothing if applying is paused or disabled, if a slice is already running or scheduled, or while
        entries are being read from the log store.
        """
        if self._state.index >= self._commit_index:
            return
        if self._is_in_slice or self._is_reading_log or self._next_slice.active():
            return
        if self._is_disabled or self._pauses.is_paused:
            return
        if self._callers.is_behind:  # otherwise slow callers would let results pile up, which may be large
            self.pump_later()
            return
        self._run_slice()

    def _run_slice(self) -> None:
        self._is_in_slice = True
        try:
            self._apply_slice()
        except Exception as error:
            self._lifecycle.broke("Applying", error)
        finally:
            self._is_in_slice = False

    def pump_later(self) -> None:
        """Call :meth:`pump` in a later turn of the reactor. Until then, :meth:`pump` does nothing."""
        if not self._is_disabled and not self._next_slice.active():
            self._next_slice.start(0)

    def _resumed(self) -> None:
        """Continue to apply entries in a later turn of the reactor, because the last pause has ended."""
        if not self._is_in_slice and self._state.index < self._commit_index:
            self.pump_later()

    def _readability_changed(self) -> None:
        """Notify those who wait for the state, and continue to apply entries.

        Reads of the state can be forbidden for a while, for example while the processor builds indexes; see
        ``AppliedState.why_unprepared``. This runs when they are allowed again, and when this member begins or ceases
        to stand aside.
        """
        if not self._is_in_slice:
            self._progress()
            self.pump_later()

    def _apply_slice(self) -> None:
        started = self._clock.seconds()
        before = self._state.index
        may_continue = True
        if self._async_outcomes is not None:
            self._finish_async_outcomes()
            may_continue = False

        while may_continue and self._state.index < self._commit_index:
            if self._is_disabled or self._pauses.is_paused:
                break
            entries = self._next_entries()
            if not entries:
                self._fetch()
                break
            if self._holds_changes:
                entries = list(takewhile(lambda entry: entry.kind not in _CHANGES, entries))
                if not entries:
                    break
            may_continue = self._apply_some(entries, started + SLICE_SECONDS)

        if self._state.index >= self._commit_index:
            self._fetched = ()  # free the entries, which may be large, while the node is idle
        self._progress()

        seconds = self._clock.seconds() - started
        if self._state.index > before:
            self.slice_applied.send(self._state.index - before, seconds)

        was_cut_short = not may_continue and self._state.index < self._commit_index
        if was_cut_short or seconds > _YIELD_AFTER_SECONDS:
            self.pump_later()

    def _apply_some(self, entries: Sequence[Entry], end: float) -> bool:
        """Apply ``entries``, stopping early at the deadline ``end``; return whether the slice may continue."""
        state = self._state
        first = entries[0].index
        if first != state.index + 1:
            raise InvariantBroken(f"entry {first} was to be applied after {state.index}")

        in_own_context = self._lifecycle.in_own_context
        apply = self._processor.apply
        seconds = self._clock.seconds
        last = entries[-1].index
        while state.index < last:
            if self.before_change is not None and entries[state.index + 1 - first].kind != _DIGEST:
                self.before_change()
                if self._is_disabled:
                    return False

            state.is_applying = True  # ``state.advance`` resets this
            outcomes = in_own_context(apply, entries, state.index + 1 - first)
            if not isinstance(outcomes, tuple) and isinstance(outcomes, Deferred):  # the latter is slow, as for any ABC
                state.is_applying = False  # reads that accept a stale state may run while the machine works
                self._wait_for(outcomes)
                return False  # end the slice, so that snapshots and reads can run before the next entries

            if self.after_change is not None:
                self.after_change()
                if state.has_failed:
                    return False

            for outcome in outcomes:
                self._finish(outcome)
            if self._is_disabled or self._pauses.is_paused:  # a callback has stopped the node, or paused applying
                return False
            if seconds() >= end:
                return False
        return True

    def _wait_for(self, applying: Deferred[Iterable[Outcome]]) -> None:
        """Pause applying while the processor works asynchronously. Then advance the applied index."""
        self._machine_is_busy = True
        self._state.is_ahead = True
        resume = self._pauses.pause()

        def applied(outcomes: Iterable[Outcome]) -> None:
            self._machine_is_busy = False
            self._async_outcomes = outcomes
            resume()

            if self._is_in_slice:
                self._finish_async_outcomes()
            elif not self._is_disabled:  # even if another part has paused applying: it may wait for these entries
                self._run_slice()

        _ = applying.addCallback(applied).addErrback(self._machine_failed)

    def _machine_failed(self, failure: Failure) -> None:
        self._machine_is_busy = False  # the state stays ahead: the machine may have applied a part of the entries
        if self._lifecycle.running:  # while the node stops, the machine is expected to abandon its work
            try:
                failure.raiseException()
            except Exception as error:
                self._lifecycle.broke("Applying", error)

    def _finish_async_outcomes(self) -> None:
        for outcome in self._async_outcomes or ():
            self._finish(outcome)
            if not self._lifecycle.running:  # a callback has stopped the node
                return
        self._async_outcomes = None
        self._state.is_ahead = False

    def _finish(self, outcome: Outcome) -> None:
        """Advance the applied index by one entry, and pass the outcome to subscribers and waiting proposals."""
        entry = outcome.entry
        self._state.advance(entry, outcome.has_changed, outcome.seconds)
        if entry.kind != _COMMAND:
            self._notify_digests(entry)
        for change in outcome.changes:
            self._observers.publish(change)

        # A caller may register with a subscriber when it gets its result, and must then not miss the next change.
        self._callers.settle(outcome, at_once=self._observers.has_subscriber)
        if entry.kind == _DIGEST:
            self._replay_check.digest_applied()

    def _notify_digests(self, entry: Entry) -> None:
        """Pass a ``DIGEST`` or a configuration entry to ``OwnDigests``, which hashes the state.

        ``OwnDigests`` needs configuration entries to notice when this node is added to the cluster. A new member does
        not compare the states that result from the entries before it was added; see ``OwnDigests.configured``.
        """
        if entry.kind == EntryKind.DIGEST:
            self._digests.apply(entry.payload)
        elif entry.kind == EntryKind.CONFIG:
            self._digests.configured(entry.index, self._state.membership)

    def _progress(self) -> None:
        """Deliver outcomes, end the waits for entries that are now applied, and call the subscribers."""
        self._callers.deliver_due()  # first, so that no result waits for reads, which may be slow
        self._waits.notify()
        for callback in self._subscribers:
            callback()

    def _next_entries(self) -> Sequence[Entry]:
        """Return the next committed entries to apply, or an empty sequence if the next entry is not in memory."""
        wanted = self._state.index + 1
        if self._fetched and self._fetched[0].index <= wanted <= self._fetched[-1].index:
            position = wanted - self._fetched[0].index
            return self._fetched[position:]

        self._fetched = self._core.entries(wanted, self._commit_index, self._chunk_sizes.apply_bytes) or ()
        return self._fetched

    def _fetch(self) -> None:
        """Start to read the next committed entries from the log store, because they are no longer in memory."""
        self._is_reading_log = True
        wanted = self._state.index + 1
        durable = min(self._commit_index, self._core.durable)
        if wanted > durable:
            self._lifecycle.fail(InvariantBroken(f"entry {wanted} is committed, but neither in memory nor on disk"))
            return

        reading = self._log_store.read(wanted, durable, self._chunk_sizes.apply_bytes)
        _ = reading.addCallbacks(self._fetch_succeeded, self._fetch_failed)

    def _fetch_succeeded(self, entries: Sequence[Entry]) -> None:
        self._is_reading_log = False
        self._fetched = entries
        self.pump_later()

    def _fetch_failed(self, failure: Failure) -> None:
        self._is_reading_log = False
        if self._is_disabled:
            return
        if failure.check(LogCompacted):
            self._lifecycle.fail(InvariantBroken(f"entry {self._state.index + 1} was purged before it was applied"))
        else:
            self._lifecycle.fail_with(failure)

    # Snapshots.

    def disable(self) -> None:
        """Stop applying entries until :meth:`enable` is called."""
        self._is_disabled = True
        self._next_slice.cancel()

    def enable(self) -> None:
        """Allow entries to be applied again after :meth:`disable`, unless the node is stopping."""
        self._is_disabled = not self._lifecycle.running

    async def load(self) -> None:
        """Replace the state with the newest snapshot, which was received from a leader.

        Call :meth:`disable` first, so that no entry is applied meanwhile, and :meth:`restored` afterwards.

        :raises StorageCorrupt: if the snapshot is damaged.
        """
        while self._machine_is_busy:
            await self._lifecycle.sleep(self._config.heartbeat_interval)
        self._async_outcomes = None
        self._state.is_ahead = False

        if self.before_change is not None:
            self.before_change()
        self._lifecycle.check_running()
        self._state.is_loading = True
        point = await load_newest_snapshot(self._node, self._store, self._state)
        self._state.is_loading = False
        self.loaded.send()
        self._lifecycle.check_running()
        self.committed(point.last.index)
        self._processor.restored()
        self._replay_check.cancel()
        self._digests.forget()

    def restored(self) -> None:
        """Re-enable applying after :meth:`load`, and notify subscribers and waiting callers of the new state."""
        self._observers.publish(SnapshotRestored(self._state.index))
        self.committed(self._core.commit_index)
        self.enable()
        self._callers.superseded(self._state.index)
        self._progress()
