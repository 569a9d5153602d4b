"""Runs the state machine of a ``ReplicatedDatabase`` without a node."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any, cast

import apsw
from twisted.internet.defer import Deferred, execute, succeed
from zope.interface import implementer

from zlayer_consensus._encoding.raft_types import description_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated.sqlite import Database, ReplicatedDatabase
from zlayer_consensus.storage import ApplyContext, IExecutor

NOW_MS = 1_700_000_000_000
CONTEXT = ApplyContext(2, NOW_MS, 0)
CLUSTER_ID = b"c" * 16
MAX_BYTES = 8 << 20

_functions: list[Callable[[Any], object]] = []
"""What the calls of :class:`Scripted` run. Only the evaluating machine needs them."""


class Scripted(ReplicatedDatabase):
    """Its methods run a function of the test, so that a test needs no class of its own."""

    @replicated.command
    def change(self, number: int) -> None:
        _functions[number](self)

    @replicated.query
    def look(self, number: int) -> None:
        _functions[number](self)


def database_class(migrations: Any, base: type = Scripted, name: str = "database") -> Any:
    """Return a release of an application."""
    return type(base.__name__, (base,), {"migrations": migrations}, name=name)


def numbered(function: Callable[[Any], object]) -> int:
    """Return the argument with which a method of :class:`Scripted` calls a function with its instance."""
    _functions.append(function)
    return len(_functions) - 1


def opened(case: Any, cls: Any, executor: HeldExecutor | None = None) -> Any:
    """Return an open machine that has run no migration. It is closed at the end of the test."""
    machine = cast("Any", description_of(cls)).make_machine()
    directory = os.path.abspath(case.mktemp())
    os.mkdir(directory)
    if executor is not None:
        machine.use_threads(lambda name: executor)
    machine.open(directory)
    case.addCleanup(lambda: case.successResultOf(machine.close()))
    return machine


def migration_of(machine: Any, context: ApplyContext = CONTEXT, cluster_id: bytes = CLUSTER_ID) -> Evaluation:
    """Evaluate the pending migrations of a machine."""
    draft = machine.draft()
    try:
        return cast("Evaluation", draft.migrate(context, cluster_id))
    finally:
        draft.close()


def evaluate(
    machine: Any, draft: Any, function: Callable[[Database], object], context: ApplyContext = CONTEXT
) -> Evaluation:
    """Evaluate a command that calls a function with the database."""
    call = Scripted.change(numbered(lambda instance: function(instance.db)))
    try:
        return cast("Evaluation", draft.evaluate(machine.definition.types.encode_request(call), context, MAX_BYTES))
    finally:
        _functions[call.arguments["number"]] = bool


def apply(machine: Any, *evaluations: Evaluation) -> Deferred[None]:
    """Apply the changes of evaluations as one batch."""
    return succeed(None).addCallback(lambda _: machine.apply([e.changes for e in evaluations if e.changes], CONTEXT))


def start_query(machine: Any, read: Callable[[Database], object]) -> Deferred[Any]:
    """Call a function with the database in a query."""
    results: list[object] = []
    query = Scripted.look(numbered(lambda instance: results.append(read(instance.db))))
    return cast("Deferred[Any]", machine.answer(query).start(lambda _: results[0]))


def fill_disk(db: Any) -> None:
    """Make the current command find the disk full."""
    writer = db._execute.__self__._writer
    writer.run("PRAGMA max_page_count = 1")
    writer._vfs.is_disk_full = True


def other_library(path: str, lower: Callable[[Any], Any]) -> apsw.Connection:
    """Open a database as a build of SQLite would that has another function ``lower``."""
    connection = apsw.Connection(path)
    connection.create_scalar_function("lower", cast("Any", lower), 1, deterministic=True)
    return connection


def damage_index(path: str, old: bytes, new: bytes) -> None:
    """Change a key in the last page of a database that has it, which is that of an index."""
    with open(path, "r+b") as file:
        file.seek(file.read().rindex(old))
        file.write(new)


@implementer(IExecutor)
class HeldExecutor:
    """Stands in for a thread. While it is held, calls wait for :meth:`release`."""

    def __init__(self, held: bool = True) -> None:
        self.held = held
        self.calls: deque[tuple[Deferred[Any], Callable[..., Any], tuple[Any, ...]]] = deque()

    def run(self, call: Callable[..., Any], *args: Any) -> Deferred[Any]:
        if not self.held:
            return execute(call, *args)
        self.calls.append((Deferred(), call, args))
        return self.calls[-1][0]

    def release(self) -> None:
        while self.calls:
            done, call, args = self.calls.popleft()
            _ = execute(call, *args).chainDeferred(done)
        self.held = False

    def stop(self) -> Deferred[None]:
        self.release()
        return succeed(None)
