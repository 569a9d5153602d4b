"""Checks, for every application, which commands were applied, and whether the answers of the nodes agree with that."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from copy import deepcopy
from itertools import islice
from random import Random
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from ..._plain import PlainCodec
from ...errors import DomainError
from ...storage import (
    ApplyContext,
    IStateMachine,
    IStateMachineFiles,
    IStateTimers,
    StateFile,
)
from .._machine_contracts import apply_as_nodes_do, restore_snapshot
from .._simfs import SimulatedFileSystem
from ._actions import Propose, ask
from ._application import Application
from ._checker import Checker
from ._with_files import ForwardsFiles, forward_timers

__all__ = ["Executed", "Ledger", "WatchedMachine"]

_REFUSAL = PlainCodec("refusal")
_ROUND_TRIP = 8
"""How many commands a restored machine has to apply with the same results as the machine that took the snapshot."""


class Executed(NamedTuple):
    """A command that a replica has applied.

    :param raw: the encoded command.
    :param context: index and time, as the state machine was given them.
    :param outcome: the encoded result or domain error.
    :param node_id: the first node that applied it.
    """

    raw: bytes
    context: ApplyContext
    outcome: bytes
    node_id: int


class Ledger:
    """All commands that were proposed, and all that were applied.

    :param application: makes machines to compare the replicas with.
    :param checker: takes violations.
    """

    def __init__(self, application: Application, checker: Checker) -> None:
        self.entries: dict[int, Executed] = {}
        """By index."""
        self.timers: dict[int, ApplyContext] = {}
        """The entries at which a replica has called ``on_timer``, by index."""
        self._next_timers: dict[int, tuple[int | None, int]] = {}
        """By the index of a command or a timer: ``next_timer`` after it, and the first node that got there."""
        self.highest = 0
        """The highest index that any client was told of."""
        self.reads: list[tuple[int, Any, Any]] = []
        """The reads of all clients: the index of the state, the function that read it, and the result."""
        self.replies: list[tuple[Any, int, int, str]] = []
        """For proposals that were sent once: the process, their order there, their index, and their name."""
        self._application = application
        self._types = application.types
        self._checker = checker
        self._allowed: dict[bytes, int] = {}
        """How often each command may be applied: once for each proposal that was not refused."""
        self._done: dict[bytes, list[int]] = {}
        """The indexes at which each command was applied."""

    # The replicas

    def watched(self, machine: IStateMachine, node_id: int, version: int = 1) -> WatchedMachine:
        """Return a machine that passes everything on to the given one, and reports it to this ledger."""
        has_files = IStateMachineFiles.providedBy(machine)
        return (_WatchedMachineFiles if has_files else WatchedMachine)(machine, self, node_id, version)

    def executed(self, machine: WatchedMachine, raw: bytes, context: ApplyContext, outcome: bytes) -> None:
        """A replica has applied a command."""
        known = self.entries.get(context.index)
        if known is None:
            self.entries[context.index] = Executed(raw, context, outcome, machine.node_id)
            done = self._done.setdefault(raw, [])
            done.append(context.index)
            if len(done) > self._allowed.get(raw, 0):
                raise self._too_often(raw, done)
        elif known.outcome != outcome and known.raw == raw:
            text = (
                f"entry {context.index}, {self.show(raw)}: node {machine.node_id}{machine.restored} has the result "
                f"{self.show_outcome(outcome)}, node {known.node_id} had {self.show_outcome(known.outcome)}"
            )
            raise self._checker.violated("determinism", text)

    def timer_fires(self, machine: WatchedMachine, context: ApplyContext) -> None:
        """A replica is about to call ``on_timer``. The checks of the cluster time relate its context to real time."""
        self._check_due(machine.inner, context, f"node {machine.node_id}", "timers")
        self.timers[context.index] = context

    def _check_due(self, machine: Any, context: ApplyContext, who: str, invariant: str) -> None:
        due_ms = machine.next_timer()
        if due_ms is None or due_ms > context.elapsed_ms:
            text = f"timers fire at entry {context.index} at {context.elapsed_ms} ms, but the next timer of {who}"
            raise self._checker.violated(invariant, f"{text} is {due_ms}")

    def changed(self, machine: WatchedMachine, index: int) -> None:
        """A replica has applied a command or a timer. Check that it has the same next timer as the others."""
        if IStateTimers.providedBy(machine):
            due_ms = machine.next_timer()
            known, node_id = self._next_timers.setdefault(index, (due_ms, machine.node_id))
            if due_ms != known:
                text = f"after entry {index}, node {machine.node_id}{machine.restored} has the next timer {due_ms}"
                raise self._checker.violated("determinism", f"{text}, node {node_id} had {known}")

    def understood(self, machine: WatchedMachine, command: Any, raw: bytes, index: int) -> None:
        """Check that a replica knows a command that it is about to apply, and that the cluster works at its level."""
        needed = self._application.version_of(command)
        if needed > machine.version:
            text = f"node {machine.node_id} applies {self.show(raw)} at {index}, which it does not know"
            raise self._checker.violated("feature levels", text)
        levels = self._checker.levels_at(machine.node_id, index)
        if needed > levels.application:
            text = f"{self.show(raw)} at {index} needs level {needed}, and the cluster works at {levels}"
            raise self._checker.violated("feature levels", text)

    def _too_often(self, raw: bytes, done: list[int]) -> Exception:
        allowed = self._allowed.get(raw)
        where = f"{self.show(raw)} was carried out at {', '.join(map(str, done))}"
        if allowed is None:
            return self._checker.violated("nothing from nowhere", f"{where}, and no client has proposed it")
        if not allowed:
            return self._checker.violated("definite failures", f"{where}, and the client was told that it was not done")
        return self._checker.violated("exactly once", f"{where}, and was proposed {allowed} times")

    def outcome(self, result: Any) -> bytes:
        """Encode a result or a domain error, for comparisons."""
        if isinstance(result, DomainError):
            return b"!" + self._refusal(result)
        return b"=" + self._types.encode_response(result)

    def _refusal(self, error: DomainError) -> bytes:
        refusal = error.reason, error.message, error.details
        try:
            return _REFUSAL.encode(refusal)
        except Exception as problem:  # an object of the application may raise anything when it is converted
            text = f"a command was refused with {_short(refusal)}, which cannot be sent: {problem}"
            raise self._checker.violated("answers", text) from problem

    def show(self, raw: bytes) -> str:
        """Return a command as text."""
        return _short(self._types.decode_request(raw))

    def show_outcome(self, outcome: bytes) -> str:
        """Return a result as text."""
        return _short(_REFUSAL.decode(outcome[1:]) if outcome[:1] == b"!" else self._types.decode_response(outcome[1:]))

    def unsaved(self, error: Exception) -> Exception:
        """Return the violation if a machine cannot take a snapshot."""
        return self._checker.violated("snapshot", f"the state cannot be saved: {error}")

    # The clients

    def proposed(self, raw: bytes) -> None:
        """A client proposes a command."""
        self._allowed[raw] = self._allowed.get(raw, 0) + 1

    def refused(self, raw: bytes) -> None:
        """A client was told that a proposal certainly had no effect."""
        self._allowed[raw] -= 1
        done = self._done.get(raw, ())
        if len(done) > self._allowed[raw]:
            raise self._too_often(raw, list(done))

    def acknowledged(self, raw: bytes, floor: int, index: int | None, result: Any) -> int:
        """A client was told a result; return the index at which the command was applied, or 0 if it is ambiguous.

        :param floor: the highest index that any client knew of when the command was proposed.
        :param index: the index in the answer. Domain errors have none.
        """
        outcome = self.outcome(result)
        asked = [index] if index is not None else self._done.get(raw, [])
        found = [(at, self.entries.get(at)) for at in asked]
        places = [at for at, entry in found if entry is not None and (entry.raw, entry.outcome) == (raw, outcome)]
        if not places:
            text = f"a client was told that {self.show(raw)} had the result {self.show_outcome(outcome)}"
            text += "" if index is None else f" at {index}, where {self._show_entry(index)} was carried out"
            raise self._checker.violated("answers", text)
        later = [place for place in places if place > floor]
        if not later:
            text = f"{self.show(raw)} was carried out at {places[-1]}, though {floor} was known when it was proposed"
            raise self._checker.violated("real time", text)
        self.highest = max(self.highest, min(later))
        return later[0] if len(later) == 1 else 0

    def forgotten(self, raw: bytes, index: int, attempts: int) -> None:
        """A client was told that a command was applied at ``index``, but that the result is no longer kept."""
        entry = self.entries.get(index)
        if entry is None or entry.raw != raw or attempts < 2:
            text = f"a client was told that the result of {self.show(raw)} at {index} is no longer kept, where"
            raise self._checker.violated("answers", f"{text} {self._show_entry(index)} was carried out")

    def _show_entry(self, index: int) -> str:
        entry = self.entries.get(index)
        return "nothing" if entry is None else f"{self.show(entry.raw)} with {self.show_outcome(entry.outcome)}"

    def has_read(self, floor: int, index: int, read: Any, result: Any) -> None:
        """A client was given the result of a linearizable read.

        :param floor: the highest index that any client knew of when the read began.
        :param index: the index of the state that was read.
        """
        if index < floor:
            text = f"the state after entry {index} was read, though {floor} was known when the read began"
            raise self._checker.violated("real time", text)
        self.highest = max(self.highest, index)
        self.reads.append((index, read, _by_value(result)))

    # The end

    def place(self, raw: bytes) -> int | None:
        """Return the index at which a command was applied, if it was proposed once and applied once."""
        done = self._done.get(raw, ())
        return done[0] if len(done) == 1 and self._allowed[raw] == 1 else None

    def check(self, reached: int) -> None:
        """Check that a single machine would have given the same answers.

        :param reached: the highest index that the cluster has applied.
        """
        if reached < self.highest:
            text = f"clients know of entry {self.highest}, but the cluster has nothing after {reached}"
            raise self._checker.violated("acknowledged is durable", text)
        self._check_order()
        self._replay()

    def _check_order(self) -> None:
        """Check that commands are applied in the order in which they were proposed at a node (H-88)."""
        last: dict[Any, tuple[int, str]] = {}
        for process, _, index, name in sorted(self.replies, key=lambda reply: reply[1]):
            before = last.get(process)
            if before is not None and before[0] >= index:
                text = f"{name} was carried out at {index}, but {before[1]}, which was proposed before, at {before[0]}"
                raise self._checker.violated("proposal order", text)
            last[process] = index, name

    def _replay(self) -> None:
        """Apply all commands and timers to a single machine, and compare all results and reads."""
        files = SimulatedFileSystem()
        machine: Any = self._application.replica(files, "/one")
        reads = sorted(self.reads, key=lambda read: read[0])
        position = 0
        for index in (*sorted({*self.entries, *self.timers}), None):
            while position < len(reads) and (index is None or reads[position][0] < index):
                self._compare_read(machine, *reads[position])
                position += 1
            if index in self.timers:
                self._check_due(machine, self.timers[index], "a new machine", "determinism")
                machine.on_timer(self.timers[index])
            elif index is not None:
                entry = self.entries[index]
                outcome = self._apply(machine, entry.raw, entry.context)
                if outcome != entry.outcome:
                    text = (
                        f"entry {index}, {self.show(entry.raw)}: a new machine has the result "
                        f"{self.show_outcome(outcome)}, node {entry.node_id} had {self.show_outcome(entry.outcome)}"
                    )
                    raise self._checker.violated("determinism", text)
        self._round_trip(machine, self._application.replica(files, "/other"))

    def _apply(self, machine: IStateMachine, raw: bytes, context: ApplyContext) -> bytes:
        # The snapshot of a machine with files does not show its whole state.
        held = getattr(machine, "exceptions_are_results", False) and not IStateMachineFiles.providedBy(machine)
        before = b"".join(machine.snapshot(1)) if held else b""
        try:
            return self.outcome(apply_as_nodes_do(machine, self._types.decode_request(raw), context))
        except DomainError as error:
            if held and b"".join(machine.snapshot(1)) != before:
                text = f"{self.show(raw)} was refused with {_short(error)}, but has changed the state"
                raise self._checker.violated("exceptions are results", text) from error
            return self.outcome(error)

    def _compare_read(self, machine: IStateMachine, index: int, read: Any, result: Any) -> None:
        expected = _seen(read, machine)
        if _differ(expected, result):
            text = f"a read after entry {index} returned {_short(result)}, but the state was {_short(expected)}"
            raise self._checker.violated("reads", text)

    def _round_trip(self, machine: IStateMachine, other: IStateMachine) -> None:
        """Check that a machine that is restored from a snapshot has the same results as the one that took it.

        As in a node, commands are applied between the pieces of the snapshot.
        """
        pieces = iter(machine.snapshot(1))
        files = _files_of(machine)
        steps: list[tuple[Any, bytes, ApplyContext, bytes]] = []
        taken: list[bytes] = []
        for raw, context in self._further():
            steps.append((self._read(machine), raw, context, self._apply(machine, raw, context)))
            taken += islice(pieces, 1)
        taken += pieces
        _now(restore_snapshot(other, taken, files))
        for expected, raw, context, outcome in steps:
            self._compare_restored(expected, self._read(other), "from the restored machine")
            after = self._apply(other, raw, context)
            if after != outcome:
                text = (
                    f"{self.show(raw)} has the result {self.show_outcome(outcome)}, but {self.show_outcome(after)} "
                    "in a machine that was restored from an earlier snapshot"
                )
                raise self._checker.violated("snapshot", text)
        self._compare_restored(self._read(machine), self._read(other), "from the restored machine")
        if not IStateMachineFiles.providedBy(machine):
            self._restore_over(machine, taken, steps)

    def _restore_over(self, machine: IStateMachine, taken: list[bytes], steps: Sequence[tuple[Any, ...]]) -> None:
        """Check that a machine keeps its old state until the snapshot is complete, and nothing of it afterwards."""
        before = self._read(machine)

        async def chunks() -> AsyncIterator[bytes]:
            for chunk in taken:
                yield chunk
            if not getattr(machine, "restores_in_place", False):
                self._compare_restored(before, self._read(machine), "while it is restored, before the last chunk")

        _now(restore_snapshot(machine, chunks()))
        if steps:
            self._compare_restored(steps[0][0], self._read(machine), "from a machine that had another state before")

    def _further(self) -> Iterator[tuple[bytes, ApplyContext]]:
        """Yield commands that could come next, with their contexts."""
        contexts = [*(entry.context for entry in self.entries.values()), *self.timers.values()]
        context = max(contexts, default=ApplyContext(0, 0, 0))
        last = context.index
        random, actions = Random("round trip"), self._application.actions(2)
        for index in range(last + 1, last + 1 + _ROUND_TRIP):
            action = actions(random, 1)
            if isinstance(action, Propose):
                yield self._types.encode_request(action.request), context._replace(index=index)

    def _read(self, machine: Any) -> Any:
        read = self._application.read
        seen = None if read is None else _seen(read, machine)
        return {"read": seen, "next_timer": machine.next_timer()} if IStateTimers.providedBy(machine) else seen

    def _compare_restored(self, expected: Any, found: Any, where: str) -> None:
        if _differ(expected, found):
            text = f"{_short(expected)} is read before a snapshot, but {_short(found)} {where}"
            raise self._checker.violated("snapshot", text)


@implementer(IStateMachine)
class WatchedMachine:
    """Passes everything on to the application's machine, and reports it to the ledger.

    :param inner: the application's machine.
    :param node_id: the node that runs it.
    :param version: the version of the application.
    """

    def __init__(self, inner: IStateMachine, ledger: Ledger, node_id: int, version: int) -> None:
        self.inner = inner
        self.version = version
        self.node_id = node_id
        self.restored = ""
        """A remark for messages if its state comes from a snapshot."""
        self._ledger = ledger
        self._encode = ledger._types.encode_request
        self.restores_in_place = getattr(inner, "restores_in_place", False)
        forward_timers(self, inner, self._on_timer)

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """See :meth:`~zlayer_consensus.storage.IStateMachine.apply`."""
        raw = self._encode(command)
        self._ledger.understood(self, command, raw, context.index)
        try:
            result = apply_as_nodes_do(self.inner, command, context)
        except DomainError as error:
            self._ledger.executed(self, raw, context, self._ledger.outcome(error))
            raise
        self._ledger.executed(self, raw, context, self._ledger.outcome(result))
        self._ledger.changed(self, context.index)
        return result

    def _on_timer(self, context: ApplyContext) -> Any:
        self._ledger.timer_fires(self, context)
        inner: Any = self.inner
        result = inner.on_timer(context)
        self._ledger.changed(self, context.index)
        return result

    def snapshot(self, version: int) -> Iterator[bytes]:
        """See :meth:`~zlayer_consensus.storage.IStateMachine.snapshot`."""
        try:
            return self.inner.snapshot(version)
        except Exception as error:  # a node would go on without a snapshot, and nobody would notice
            raise self._ledger.unsaved(error) from error

    async def restore(self, chunks: AsyncIterator[bytes], files: Sequence[StateFile] = ()) -> None:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.restore`."""
        self.restored = " (restored from a snapshot)"
        await restore_snapshot(self.inner, chunks, files)


@implementer(IStateMachineFiles)
class _WatchedMachineFiles(WatchedMachine, ForwardsFiles):
    """A :class:`WatchedMachine` around a machine with files."""


def _now(value: Any) -> Any:
    """Return the result of a Deferred that has fired, or any other value as it is."""
    if not isinstance(value, Deferred):
        return value
    results: list[Any] = []
    _ = value.addBoth(results.append)
    [result] = results
    if isinstance(result, Failure):
        result.raiseException()
    return result


def _seen(read: Callable[[Any], Any], machine: IStateMachine) -> Any:
    return _by_value(_now(ask(read, machine)))


def _by_value(answer: Any) -> Any:
    """Return an answer in a form in which equal domain errors compare equal."""
    return (answer.reason, answer.message, answer.details) if isinstance(answer, DomainError) else answer


def _differ(expected: Any, found: Any) -> bool:
    """Return whether the results of two reads differ.

    :raises TypeError: if they do not compare by value.
    """
    if expected == found:
        return False
    if deepcopy(expected) != expected:
        text = "does not equal its own copy: return plain values, or objects that have __eq__"
        raise TypeError(f"{_short(expected)}, which was read from the state machine, {text}")
    return True


def _files_of(machine: Any) -> Sequence[StateFile]:
    """Return the files that belong to the snapshot that a machine has just begun."""
    files: Sequence[StateFile] = _now(machine.sealed()) if IStateMachineFiles.providedBy(machine) else ()
    return files


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:150]}… ({len(text)} characters)"
