"""The history of a run for the linearizability checker: the requests of all clients, and the responses."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ...linearizability import Counterexample, History, Model, Outcome, check
from .._plans._actions import Record
from ._client import Task

_BUDGET = 400_000
"""Steps that the checker may take. A run has a few hundred operations, and most need a single step."""


class RunHistory:
    """Records the operations of a run, if its application has a model.

    Times are those of the timeline, not of the clock of any process.

    :param model: see :class:`~zlayer_consensus.testing.simulation.Scenario`.
    """

    def __init__(self, model: Model | None) -> None:
        self.model = model
        self.verdict = ""
        """``linearizable``, ``not linearizable`` or ``unknown``, once it was checked; empty without a model."""
        self.counterexample: Counterexample | None = None
        self.operations = 0
        self._processes = 0
        self._free: dict[int, list[int]] = {}
        """The idle processes (in the checker's sense) of each client. A process has one operation at a time, and is not
        reused after an unknown outcome.
        """
        self._open: list[tuple[Task, Sequence[int]]] = []
        if model is not None:
            self._history = History(model.reads)

    def _process(self, client: int) -> int:
        """Return an idle process of a client, or a new one."""
        free = self._free.setdefault(client, [])
        if free:
            return free.pop()
        self._processes += 1
        return self._processes

    def begin(self, client: int, records: Sequence[Record], time: float) -> Any:
        """Record the start of a client's operation; return its handles, for :meth:`end`."""
        if self.model is None or not records:
            return None
        processes = [self._process(client) for _ in records]
        invoke = self._history.invoke
        return [(own, invoke(own, r.f, r.key, r.argument, time)) for own, r in zip(processes, records, strict=True)]

    def end(self, task: Task, kind: str, results: Sequence[Any] | None, index: int | None, time: float) -> None:
        """Record the end of a client's operation.

        :param kind: ``ok``, ``failed`` or ``unknown``.
        :param results: the results of the records, if there are any.
        :param index: the index of the entry, or of the state that was read, if known.
        """
        if kind == "unknown":
            # `check` looks up whether and where the command was applied. The processes are not used again.
            self._open.append((task, [handle for _, handle in task.handles]))
            return
        for number, (process, handle) in enumerate(task.handles):
            if kind == "ok" and results is not None:
                self._history.ok(handle, results[number], time, index)
            else:
                self._history.fail(handle)
            self._free[task.client.number].append(process)

    def check(self, place: Callable[[bytes], int | None]) -> str:
        """Check the history; return the counterexample as text if it is not linearizable, else an empty string.

        :param place: returns the index at which a command was applied, if it is known and the only one.
        """
        if self.model is None:
            return ""
        for task, handles in self._open:
            for handle in handles:
                self._history.unknown(handle, place(task.raw))
        self._open.clear()
        verdict = check(self._history, self.model, budget=_BUDGET, max_states=_BUDGET)
        self.verdict = verdict.outcome.value
        self.operations = verdict.operations
        self.counterexample = verdict.counterexample
        return verdict.text() if verdict.outcome is Outcome.NOT_LINEARIZABLE else ""
