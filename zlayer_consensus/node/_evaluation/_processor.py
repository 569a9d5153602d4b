"""The processor for a class. It connects the other parts of this package."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from ..._encoding.raft_types import RaftTypes
from ..._encoding.refusals import parts_of
from ...errors import ConsensusError, ConversionError, DeadlineExceeded, DomainError, for_python
from ...raft import Entry, EntryKind, NewEntry, RaftCore
from .._application import Application
from .._commands._appended import AppendedProposals
from .._commands._command_check import CommandCheck
from .._commands._method_counts import MethodCounts
from .._commands._processor import ICommandProcessor, Outcome
from .._commands._proposal import Proposal
from .._commands._queries import QueryCall
from .._commands._runner import time_limit_error
from .._commands._timers import Timers
from .._context import NodeContext, Part
from .._deadlines import Deadlines
from .._declaration import Declaration
from .._driver import Driver
from .._members._address_book import AddressBook
from .._observers import Observers
from .._state._applied import AppliedState
from .._state._pauses import Pauses
from .._state._space import Space
from ._applying import ChangeApplier
from ._evaluator import Evaluator
from ._interfaces import IEvaluatingMachine, PausingQuery
from ._pausing_queries import PausingQueries
from ._releases import Releases
from ._tasks import Tasks


def class_declaration(application: Application, machine: IEvaluatingMachine) -> Declaration:
    """Return the declaration of a class. Any member can apply any entry, so its types are no concern of the cluster."""
    constant = {"request": [["raw"]], "response": application.types.response_shape, "state": None, "timers": True}
    declaration = Declaration(application, constant | {"evaluated": machine.state_kind})
    declaration.library, declaration.digest_kind = machine.library, machine.digest_kind
    return declaration


@implementer(ICommandProcessor)
class EvaluatingProcessor(Part):
    """See :class:`ICommandProcessor`, which documents the methods.

    :param submit, flush_soon: those of ``Proposals``.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        state: AppliedState,
        types: RaftTypes,
        appended: AppendedProposals,
        command_check: CommandCheck,
        counts: MethodCounts,
        pauses: Pauses,
        releases: Releases,
        *,
        space: Space,
        book: AddressBook,
        deadlines: Deadlines,
        observers: Observers,
        submit: Callable[[NewEntry, None], Deferred[Any]],
        flush_soon: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._state = state
        self._machine = machine = IEvaluatingMachine(state.machine)
        self._types = types
        self._appended = appended
        self._counts = counts
        self._pauses = pauses
        self._releases = releases
        self._cannot_apply = False
        self.evaluator = evaluator = Evaluator(
            node, core, state, machine, types, space, appended, command_check, counts, releases, flush_soon
        )
        self.applier = ChangeApplier(
            node, state, machine, types, book, counts, observers, evaluator.forget, self._stop_applying
        )
        self.timers = Timers(
            node,
            core,
            driver,
            state,
            next_timer=lambda: machine.next_due(evaluator.context()),
            evaluate=evaluator.timers_due,
            needs_time=machine.waits_for_cluster_time,
        )
        self.tasks = Tasks(node, core, state, machine, releases, submit)
        self._pausing = PausingQueries(node, pauses, deadlines, counts)

    # Commands

    def check(self, command: Any, entry: NewEntry) -> None:
        """Refuse nothing. The leader checks a call just before it evaluates it, when the state can be read."""

    def append(self, batch: list[Proposal]) -> None:
        """Queue the commands for the worker. Other proposals do not wait for a slow method."""
        others = [each for each in batch if each.entry.kind != EntryKind.COMMAND]
        commands = [each for each in batch if each.entry.kind == EntryKind.COMMAND]
        self._appended.append(others, [each.entry for each in others])
        self.evaluator.add(commands)

    def take_back(self) -> Sequence[Proposal]:
        """Return the commands that wait for the worker, or are in its batch."""
        return self.evaluator.take_back()

    def own_error(self, error: DomainError) -> ConsensusError:
        """Return the class's own refusal, or ``CallFailed``."""
        return for_python(self._types.own_refusal(error))

    def apply(self, entries: Sequence[Entry], first: int) -> Iterable[Outcome] | Deferred[Iterable[Outcome]]:
        """Apply the changes of a batch of commands, or one other entry."""
        return self.applier.apply(entries, first)

    def _stop_applying(self, reason: str) -> None:
        self._cannot_apply = True
        _ = self._pauses.pause()  # until the next start
        self._releases.fail(reason)

    # Reads

    def may_read(self) -> bool:
        """Return whether the state records this member's release and its migrations (rule 9)."""
        return self._releases.may_read()

    def read(self, function: Callable[[Any], Any]) -> Any:
        """Call a function with an instance of the class; return a copy of its result."""
        started, slow = self._clock.seconds(), self._node.slow_functions
        try:
            return self._machine.read(function)
        finally:
            if (seconds := self._clock.seconds() - started) > slow.limit:
                slow.read(function, seconds, 0.0)

    def answer(self, call: QueryCall) -> Deferred[Any]:
        """Run the method in a thread."""
        query: Any = call.query
        answer, started = self._machine.answer(query), self._clock.seconds()
        if isinstance(answer, PausingQuery):  # it has a time limit of its own
            return self._pausing.ask(query.name, answer, call).addBoth(self._answered, call, query.name, started, inf)
        result = call.limit(answer.start(call.convert_large))
        return result.addBoth(self._answered, call, query.name, started, self._config.method_timeout)

    def _answered(self, result: Any, call: QueryCall, method: str, started: float, limit: float) -> Any:
        """Count a query. It counts as failed if its caller has given up after ``limit`` seconds or more."""
        error, seconds = result.value if isinstance(result, Failure) else None, self._clock.seconds() - started
        self._counts.called(method, isinstance(error, DomainError))
        self._counts.ran(method, seconds)
        if error is None:
            return result
        if isinstance(error, DomainError):
            plain = DomainError(*parts_of(error))
            raise (plain if call.encoded else self._types.own_refusal(plain)) from error
        if isinstance(error, DeadlineExceeded | CancelledError) and seconds >= limit:
            self._counts.raised(method, time_limit_error(limit, "its caller has given up"))
        if isinstance(error, ConversionError) or not isinstance(error, ConsensusError | CancelledError):
            raise self._counts.raised(method, error)
        return result

    # Snapshots and digests

    def snapshot(self, paused: Callable[[float], object]) -> Iterator[Any]:
        """Return the machine's chunks."""
        return self._machine.snapshot(1)

    def why_no_snapshot(self) -> str:
        """Return a reason between the parts of a migration, and after changes that could not be applied."""
        if self._cannot_apply:
            return "it cannot apply its log"
        return "it has only a part of a migration" if self.applier.parts else ""

    def restored(self) -> None:
        """Drop the parts of a migration."""
        self.applier.parts.clear()

    def digest(self) -> object:
        """Ask the machine."""
        return self._machine.state_digest()

    def explain(self, one: bytes, other: bytes) -> str:
        """Ask the machine."""
        return self._machine.explain(one, other)

    # The status, and the node's life

    def why_not_ready(self) -> str:
        """Return why the methods of this member's release do not all work yet."""
        return self._releases.why_not_ready()

    def is_final(self) -> bool:
        """Return whether this member leads, and its release runs the commands."""
        return self._core.leads and self._releases.is_leading

    def status(self) -> dict[str, Any]:
        """Return the release, the tasks, and the number of timers and the size of a state that can be read."""
        timers, size = self._machine.measure() if self._state.readable and self._lifecycle.running else (None, None)
        release, tasks = self._releases.status(), self.tasks.metrics()
        return {"release": release, "tasks": tasks, "pending_timers": timers, "state_bytes": size}

    def start(self) -> None:
        """Start to compare the releases."""
        self._releases.start()

    def update(self) -> None:
        """Check the releases, and for commands, timers and tasks that wait."""
        self._releases.update()
        self.evaluator.update()
        self.timers.update()
        self.tasks.update()

    def member_restarted(self, node_id: int) -> None:
        """Ask for its release."""
        self._releases.restarted(node_id)

    async def leave(self) -> None:
        """Let the tasks end, or the successor would start them again. Then an older release will do as that."""
        await self.tasks.finish()
        if self._core.leads:
            await self._lifecycle.sleep(0)  # the node counts as leaving only when this has first waited
            self._releases.rank_voters()

    def stop(self) -> None:
        """Interrupt the methods that run."""
        self.evaluator.stop()
        self._pausing.stop()
