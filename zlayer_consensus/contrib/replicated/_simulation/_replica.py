"""Observes the state of a class in one process."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from ...._encoding.method_calls import method_in
from ...._encoding.raft_types import Command, Query
from ...._seam import NodeInternals, Proxy, Version, digest_of, is_timeout
from ....errors import CallFailed, DomainError, UnknownCall
from ....node import Change, ConsensusNode, SnapshotRestored
from ....storage import ApplyContext
from .._evaluating_machine import Evaluation, ITask
from .._node._processor import EvaluatingProcessor
from .._records import RETURNED, TASK, task_id
from ._ledger import ClassLedger, Reading
from ._rules import own_call
from ._threads import Threads

_LONG_AGO = ApplyContext(0, -(10**15), 0)
"""A time of day from which calls that follow the wall clock are too far away to be waited for."""


class ClassReplica:
    """Reports to the ledger what a node does with the machine of a class; see ``MachineObserver``.

    :param substitutes: see :class:`Scenario`.
    :param changed: called with the index after each change, and with whether a snapshot was restored.
    :param timers_hidden: returns whether the machine should currently report that no timer or task is due.
    """

    def __init__(
        self,
        machine: Any,
        version: Version,
        ledger: ClassLedger,
        threads: Threads,
        substitutes: Mapping[str, Callable[..., object]],
        changed: Callable[[int, bool], object],
        timers_hidden: Callable[[], bool],
    ) -> None:
        self.machine = machine
        self.index = 0
        self._version = version
        self._ledger = ledger
        self._threads = threads
        self._substitutes = substitutes
        self._changed = changed
        self._reported = 0
        self._name = f"node {self._threads.clock.node_id}"
        self.machine.use_threads(self._threads.make_executor)
        replaced = {
            "apply": self._apply,
            "draft": self._draft,
            "next_due": lambda context: None if timers_hidden() else self.machine.next_due(context),
            "due_tasks": lambda *arguments: [] if timers_hidden() else self._due_tasks(*arguments),
        }
        self.watched: Any = Proxy(self.machine, replaced)

    def attach(self, node: ConsensusNode) -> None:
        """Observe the node that runs the machine."""
        self._node = node
        self._internals = NodeInternals(node)
        self._internals.on_change(self._state_changed)
        self._ledger.starts(self._name, lambda: node.node_id, self.machine.definition.migrations)

    def next_timer(self) -> int | None:
        """Return the cluster time at which the next timer is due."""
        due_ms: int | None = self.machine.next_due(_LONG_AGO)
        return due_ms

    def on_handover(self, callback: Callable[[int, int], object]) -> None:
        """Have the running node call ``callback(target, applied)`` when it hands over to a member for its release.

        ``applied`` is the index that the node had applied when it asked that member for its status.
        """
        processor = self._internals.processor
        assert isinstance(processor, EvaluatingProcessor)
        releases: Any = processor.release  # two of its methods are replaced
        ask = releases._ask
        hand_over = releases._hand_over
        applied: dict[int, int] = {}

        def asking(node_id: int, *rest: Any) -> Any:
            applied[node_id] = self._internals.applied
            return ask(node_id, *rest)

        def handing_over(target: int) -> Any:
            callback(target, applied.get(target, 0))
            return hand_over(target)

        releases._ask = asking
        releases._hand_over = handing_over

    def leading_version(self) -> int:
        """See :meth:`ClassLedger.leading_version`."""
        return self._ledger.leading_version(self.machine)

    def untried_tasks(self) -> set[str]:
        """Return the ids of the tasks with substitutes that have no outcome yet, or whose returned call has none."""
        return {
            task_id(key)
            for key, stored in self.machine.records.stored_calls()
            if not stored.failures
            and (key.startswith(RETURNED) or (key.startswith(TASK) and method_in(stored.call) in self._substitutes))
        }

    def _draft(self) -> Proxy:
        draft = self.machine.draft()

        def evaluate_stored(*arguments: Any) -> Evaluation:
            evaluation: Evaluation = draft.evaluate_stored(*arguments)
            self._threads.timer_evaluated()
            return evaluation

        core = self._internals.core
        assert core is not None
        release = self.machine.release(self.machine.records.leading.cluster_id)
        self._ledger.evaluates(self._name, release, core.membership.all_voters)
        return Proxy(draft, {"evaluate_stored": evaluate_stored})

    def _due_tasks(self, elapsed_ms: int, running: Mapping[str, str], with_suspected: bool) -> list[ITask]:
        """Return only substitutes. A task's own function would have real effects, outside the simulation."""
        due = self.machine.due_tasks(elapsed_ms, running, with_suspected)
        tasks = [each for each in due if each.method in self._substitutes]
        for task in tasks:
            self._reach()
            self._ledger.starts_task(self._name, task.id, self.machine)
        return [task.replaced(partial(self._substitute, task.method)) for task in tasks]

    def _substitute(self, method: str, /, **arguments: Any) -> object:
        """Run a substitute; return its call in the classes of this release."""

        def converted(result: object) -> object:
            return own_call(self._version, result) if isinstance(result, Command) else result

        async def awaited(result: Awaitable[object]) -> object:
            return converted(await result)

        result = self._substitutes[method](**arguments)
        return awaited(result) if inspect.iscoroutine(result) else converted(result)

    def _reach(self) -> int:
        """Let the ledger read the log as far as this node knows it to be committed; return that index."""
        core = self._internals.core
        assert core is not None
        self._ledger.read_log(core.commit_index, core.term_at)
        return core.commit_index

    def _apply(self, command: list[bytes], context: ApplyContext) -> Deferred[None] | None:
        self._reach()
        applying: Deferred[None] | None = self.machine.apply(command, context)
        if delay := self._threads.apply_delay():
            applying = (applying or succeed(None)).addCallback(lambda _: deferLater(self._threads.clock, delay))
        if applying is None:
            self._compare(context.index)
            return None
        return applying.addCallback(lambda _: self._compare(context.index))

    def _compare(self, index: int) -> None:
        if self._internals.running:
            self._threads.is_inline = True
            try:
                self._ledger.has_state(self._name, index, digest_of(self.machine))
            finally:
                self._threads.is_inline = False

    def _state_changed(self, change: Change) -> None:
        self._reach()
        is_restored = isinstance(change, SnapshotRestored) and not self._ledger.migrates(self.index, change.index)
        if is_restored:
            self._compare(change.index)
        else:
            self._ledger.follows(self._name, self.index, change.index)
        self.index = self._ledger.last_notified(change.index)
        if is_restored or change.index != self._reported:  # calls can share an entry
            self._reported = change.index
            self._changed(change.index, is_restored)

    def _is_learner(self) -> bool:
        core = self._internals.core
        return core is not None and self._node.node_id not in core.membership.all_voters

    def read(self, read: Any, timeout: float | None, forward: bool | None, stale: bool) -> Deferred[Any]:
        """Send a query of the clients, or a function for ``read_state``; fires with a ``Reading`` and the result."""
        node = self._node
        first = self._internals.applied
        after = 0 if stale else len(self._ledger.readings)
        was_learner = self._is_learner()

        def ended(result: Any) -> Any:
            if isinstance(result, Failure):
                if not result.check(DomainError, CallFailed) or is_timeout(result.value):
                    return result
                result = result.value
            last = max(self._reach(), 0 if stale else self._ledger.committed_index)  # the leader may have answered
            return Reading(self._version, own, first, last, after, not stale, was_learner or self._is_learner()), result

        if not isinstance(read, Query):
            own = read
            return node.read_state(read, timeout=timeout, stale=stale, forward=forward).addBoth(ended)
        try:
            own = own_call(self._version, read)
        except UnknownCall:
            return fail()
        return node.query(own, timeout=timeout, stale=stale, forward=forward).addBoth(ended)
