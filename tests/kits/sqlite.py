"""Runs the state machine of an ``SqliteStateMachine`` without a node."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import apsw
from twisted.internet.defer import Deferred, execute, succeed
from zope.interface import implementer

from zlayer_consensus import Application
from zlayer_consensus.sqlite import Database, SqliteStateMachine
from zlayer_consensus.storage import ApplyContext, IExecutor

NOW_MS = 1_700_000_000_000


def run_statements(db: Database, statements: list[str], context: ApplyContext) -> Any:
    """Run SQL statements, and return the rows of the last one."""
    return [db.execute(statement).fetchall() for statement in statements][-1]


def sqlite_application(apply: Any, query: Any = None, **options: Any) -> Application[Any, Any, Any]:
    """Return an application. The options are those of ``SqliteStateMachine`` and of ``Application``."""
    names = ("migrations", "exceptions_are_results", "next_timer", "on_timer")
    make = partial(SqliteStateMachine, apply, **{name: options.pop(name) for name in names if name in options})
    options.setdefault("version", max(make()._migrations, default=1))
    return Application(make, query=query and (lambda machine, asked: machine.in_thread(query, asked)), **options)


def opened(case: Any, application: Any, version: int = 1, executor: HeldExecutor | None = None) -> Any:
    """Return an open machine at a version, which is closed at the end of the test."""
    machine = application.make_machine()
    directory = os.path.abspath(case.mktemp())
    os.mkdir(directory)
    if executor is not None:
        machine.use_threads(lambda name: executor)
    machine.open(directory)
    case.addCleanup(lambda: case.successResultOf(machine.close()))
    upgraded = Deferred.fromCoroutine(machine.on_version(ApplyContext(1, NOW_MS, 0, version)))
    if executor is not None:
        executor.release()
        executor.held = True
    case.successResultOf(upgraded)
    return machine


def fill_disk(db: Any) -> None:
    """Make the current command find the disk full."""
    db.run("PRAGMA max_page_count = 1")
    db._vfs.is_disk_full = True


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
