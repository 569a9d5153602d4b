"""Runs the state machine of an ``SqliteApplication`` without a node."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, execute, succeed
from zope.interface import implementer

from zlayer_consensus.sqlite import Database
from zlayer_consensus.storage import ApplyContext, IExecutor

NOW_MS = 1_700_000_000_000


def run_statements(db: Database, statements: list[str], context: ApplyContext) -> Any:
    """Run SQL statements, and return the rows of the last one."""
    return [db.execute(statement).fetchall() for statement in statements][-1]


def opened(case: Any, application: Any, version: int = 1, executor: IExecutor | None = None) -> Any:
    """Return an open machine at a version, which is closed at the end of the test."""
    machine = application.make_machine()
    directory = os.path.abspath(case.mktemp())
    os.mkdir(directory)
    machine.open(directory)
    case.addCleanup(lambda: case.successResultOf(machine.close()))
    case.successResultOf(machine.on_version(ApplyContext(1, NOW_MS, 0, version)))
    if executor is not None:
        machine.use_threads(lambda name: executor)
    return machine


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
