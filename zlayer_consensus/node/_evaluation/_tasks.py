"""Runs the tasks in the applied state at the leader, each in a thread, and proposes their outcomes as commands."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from ..._util.admission import RefusalLog
from ..._util.retries import pauses
from ...errors import CallFailed, ConsensusError, DomainError
from ...raft import NewEntry, RaftCore
from ...status import Status, TaskStatus
from .._clock import Timer
from .._commands._method_counts import traceback_of
from .._commands._proposal import MAX_FREEING_BYTES
from .._context import NodeContext, Part
from .._problems import Found
from .._state._applied import AppliedState
from .._workers import Worker
from ._interfaces import IEvaluatingMachine, ITask
from ._problems import TASK_HANGS
from ._releases import Releases

_POLL_SECONDS: Final = 0.25
_HANGS_SECONDS: Final = 60.0
_SHUTDOWN_SECONDS: Final = 3.0


class _Running(NamedTuple):
    """A task from its start until its outcome is applied."""

    task: ITask
    worker: Worker
    started: float


class Tasks(Part):
    """Starts tasks that are due. An outcome is an ordinary proposal, so it also reaches a successor of this leader.

    :param submit: ``Proposals.submit``.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        state: AppliedState,
        machine: IEvaluatingMachine,
        releases: Releases,
        submit: Callable[[NewEntry, None], Deferred[Any]],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._state = state
        self._machine = machine
        self._releases = releases
        self._submit = submit
        self._timer = Timer(node.clock, self._check)
        self._running: dict[str, _Running] = {}
        self._logs = defaultdict[str, RefusalLog](lambda: RefusalLog(node.log, node.clock.seconds))
        self.choose: Callable[[ITask], ITask | None] = lambda task: task
        """Returns what is to run for a task, or None to leave it waiting. Only tests and simulations replace this."""
        self._problems.add_check(self._find_problems)

    def update(self) -> None:
        """Check for tasks soon. Call this after entries were applied, and after a change of the role."""
        if self._core.leads and self._machine.has_tasks():
            self._timer.start_by(self._clock.seconds())

    def _check(self) -> None:
        core = self._core
        if not core.leads or not self._machine.has_tasks() or self._lifecycle.leaving:
            return
        self._timer.start(_POLL_SECONDS)  # for those that wait after a failure
        is_current = self._state.term == core.term and self._state.readable and self._releases.is_leading
        if not is_current or not core.takes_proposals or core.full_members:
            return
        running = {name: each.task.method for name, each in self._running.items()}
        for due in self._machine.due_tasks(core.advance_time(self._clock.seconds()), running):
            if (task := self.choose(due)) is not None:
                self._running[task.id] = _Running(
                    task, self._node.make_worker(f"task {task.method}"), self._clock.seconds()
                )
                _ = self._lifecycle.background(partial(self._run, task.id), "running tasks")

    async def _run(self, name: str) -> None:
        task, worker, _ = self._running[name]
        outcomes: list[tuple[bytes, BaseException | None]] = []

        def steps() -> Iterator[None]:
            outcomes.append(task.run(self._config.max_proposal_bytes))
            yield

        # Not the worker's own Deferred: this one is cancelled when the node stops, and the thread goes on.
        ended: Deferred[None] = Deferred()
        _ = worker.run(steps()).addBoth(lambda result: None if ended.called else ended.callback(result))
        worker.stop()
        await ended
        [(ending, error)] = outcomes
        self._log_error(task, error)
        await self._propose(ending)
        del self._running[name]
        self.update()

    def _log_error(self, task: ITask, error: BaseException | None) -> None:
        if error is None:
            return
        text = "At node {node}, the task {method} ({id}) "
        if isinstance(error, DomainError):
            text += "was refused with {reason}, and is dropped"
        else:
            text += "has failed with {reason}, and is tried again:\n{traceback}"
        names = {"node": self._me.node_id, "method": task.method, "id": task.id, "reason": type(error).__name__}
        self._logs[task.method].log(text, traceback=partial(traceback_of, error), **names)

    async def _propose(self, ending: bytes) -> None:
        """Repeat the command until it is applied here. It has no effect a second time."""
        for pause in pauses():
            try:
                await self._submit(NewEntry(ending, frees=len(ending) < MAX_FREEING_BYTES // 4), None)
            except (DomainError, CallFailed):  # its result
                return
            except ConsensusError:
                await self._lifecycle.sleep(pause)
            else:
                return

    async def finish(self) -> None:
        """Before a shutdown, give the running tasks a few seconds. No further one starts."""
        end = self._clock.seconds() + _SHUTDOWN_SECONDS
        while self._running and self._lifecycle.running and self._clock.seconds() < end:
            await self._lifecycle.sleep(self._config.heartbeat_interval / 4)
        if self._running:
            methods = ", ".join(sorted({each.task.method for each in self._running.values()}))
            text = "node {node} stops while tasks of {methods} are running; the next leader runs them again"
            self._log.warn(text, node=self._me.node_id, methods=methods)

    def metrics(self) -> dict[str, TaskStatus]:
        """Return the tasks of the applied state by method, with those that are running at this node."""
        running = Counter(each.task.method for each in self._running.values())
        counts = self._machine.count_tasks(self._core.advance_time(self._clock.seconds()))
        return {
            method: replace(each, waiting=max(0, each.waiting - running[method]), running=running[method])
            for method, each in (dict.fromkeys(running, TaskStatus()) | counts).items()
        }

    def _find_problems(self, _status: Status) -> Iterator[Found]:
        hanging: dict[str, list[_Running]] = {}
        for each in self._running.values():
            if self._clock.seconds() > each.started + _HANGS_SECONDS:
                hanging.setdefault(each.task.method, []).append(each)
        for method, tasks in hanging.items():
            text = f"has run {len(tasks)} of the tasks of {method} for more than {_HANGS_SECONDS:g} s"
            own = [frame for frame in tasks[0].worker.stack() if frame.name == method]
            yield Found(
                TASK_HANGS, text + "".join(f", the oldest is at line {each.lineno}" for each in own[-1:]), method
            )
