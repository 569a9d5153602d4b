"""The commands that wait for the worker at the leader."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from math import inf
from typing import Final

from ...._encoding.method_calls import method_in
from ...._seam import LATER, TOO_MANY_COMMANDS, Backlog, NodeContext, Proposal
from ....node import ProblemKind
from ....raft import NewEntry
from .._encoded_calls import OWN_PREFIX

TASK_COMMANDS: Final = (f"{OWN_PREFIX}start_task", f"{OWN_PREFIX}end_task")


class CommandBacklog(Backlog[Proposal]):
    """The commands at the leader. The starts and outcomes of tasks go first, but get at most half of the time.

    :param is_new: returns whether a command would run, and is no repetition of one that has.
    """

    _name = "commands"

    def __init__(
        self, node: NodeContext, running: Callable[[], Iterable[Proposal]], is_new: Callable[[NewEntry], bool]
    ) -> None:
        super().__init__(node, running)
        self._is_new = is_new
        self.of_tasks: deque[Proposal] = deque()
        """The commands of tasks, until their turn."""
        self.task_seconds = 0.0
        """What those in the last batch have taken. From the next batch on, they rest for as long, but at most for
        ``method_timeout``, since the machine may have been suspended."""
        self._tasks_rest_until = 0.0
        self.slow_methods: dict[str, float] = {}
        """The seconds of a method's longest call in its last batch, if that has taken longer than a further batch."""

    def _method_of(self, call: Proposal) -> str:
        return method_in(call.entry.payload)

    def _problem_of(self, call: Proposal) -> ProblemKind:
        return TOO_MANY_COMMANDS

    def _key_of(self, call: Proposal) -> object:
        if not self._is_new(call.entry):
            return None
        return (call.entry.session, call.entry.sequence) if call.entry.session else call

    def _may_refuse(self, call: Proposal) -> bool:
        return not self._method_of(call).startswith(OWN_PREFIX)

    def add(self, proposals: Iterable[Proposal], *, in_front: bool = False) -> None:
        """Queue commands, one after the other. One that has a session must not overtake others."""
        for each in proposals:
            is_of_task = not each.entry.session and method_in(each.entry.payload) in TASK_COMMANDS
            queue = self.of_tasks if is_of_task else self.queue
            if in_front:
                queue.appendleft(each)
            else:
                queue.append(each)

    def admit_tasks(self, now: float, most: int) -> int:
        """Before a batch, move commands of tasks to the front of the queue if it is their turn; return how many."""
        if self.task_seconds:
            self._tasks_rest_until = now + min(self.task_seconds, self._config.method_timeout)
            self.task_seconds = 0.0
        if not self.of_tasks or (self.queue and now < self._tasks_rest_until):
            return 0
        admitted = [self.of_tasks.popleft() for _ in range(min(most, len(self.of_tasks)))]
        self.queue.extendleft(reversed(admitted))
        return len(admitted)

    def batch_limit(self, now: float, most: int) -> int:
        """Return how many commands the next batch may take, ``most`` at most.

        A batch is appended only when its last call has ended. So it ends before a slow call that would make an earlier
        one late. Quick calls never end it, because small batches would add to an overload.
        """
        if not self.slow_methods:
            return most
        due = inf
        for position, call in enumerate(islice((each for each in self.queue if not each.called), most)):
            if now + self.slow_methods.get(self._method_of(call), -inf) > due:
                return position
            due = min(due, call.submitted_at + LATER * call.timeout)
        return most

    def take_all(self) -> deque[Proposal]:
        """Remove and return all commands."""
        taken = self.of_tasks + self.queue
        self.of_tasks = deque()
        self.queue = deque()
        return taken
