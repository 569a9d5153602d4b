"""The state machine of a class whose state is a database."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from zope.interface import implementer

from ..replicated import Definition, Executor
from ..storage import ApplyContext, IMeasured, INewCluster, IStateTimers
from ._contents import size_of
from ._database import Database
from ._machine import SqliteStateMachine

_TABLES: Final = """
CREATE TABLE IF NOT EXISTS zconsensus_timers (call BLOB PRIMARY KEY, due_ms INTEGER, set_ms INTEGER) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS zconsensus_timers_due ON zconsensus_timers (due_ms);
"""


class _TimerTable:
    """A ``TimerStore`` in the database."""

    def __init__(self, db: Database, context: ApplyContext) -> None:
        self._db = db
        self._now_ms = context.elapsed_ms

    def set(self, call: bytes, due_ms: int) -> None:
        self._db.execute("REPLACE INTO zconsensus_timers VALUES (?, ?, ?)", [call, due_ms, self._now_ms])

    def cancel(self, call: bytes) -> bool:
        return bool(self._db.execute("DELETE FROM zconsensus_timers WHERE call = ?", [call]).rowcount)

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        sql = "SELECT call FROM zconsensus_timers WHERE due_ms <= ? ORDER BY due_ms, call LIMIT ?"
        return [call for (call,) in self._db.execute(sql, [now_ms, limit])]


@implementer(IStateTimers, INewCluster, IMeasured)
class DatabaseMachine(SqliteStateMachine):
    """Each call gets a new instance of the class, so that nothing can be kept outside the database."""

    _own_tables = _TABLES

    def __init__(self, definition: Definition) -> None:
        super().__init__(self._command, migrations=definition.cls.migrations, exceptions_are_results=True)
        self._versions = definition.versions
        self._newest = definition
        self._executor = Executor(definition)

    def _instance(self, db: Database) -> object:
        """Return an instance of the class that has the tables of a connection."""
        return (self._versions[db.version] if db.version else self._newest).cls()

    def _command(self, db: Database, command: Any, context: ApplyContext) -> Any:
        return self._executor.command(self._instance(db), command, context, _TimerTable(db, context), db)

    def answer(self, query: Any) -> object:
        """Answer a query in a thread."""
        return self.in_thread(lambda db, call: self._executor.query(self._instance(db), call, db), query)

    def on_new_cluster(self, context: ApplyContext) -> None:
        """See :meth:`INewCluster.on_new_cluster`."""
        with self._writer.transaction(context):
            self._executor.new_cluster(
                self._instance(self._writer), context, _TimerTable(self._writer, context), self._writer
            )

    def adopt(self, source: str, directory: str, version: int, then: str = "") -> str:
        """The cluster time starts over. It had reached at least the moment at which the newest timer was set."""
        shift = "UPDATE zconsensus_timers SET set_ms = 0, due_ms = due_ms - (SELECT max(set_ms) FROM zconsensus_timers)"
        return super().adopt(source, directory, version, shift)

    def next_timer(self) -> int | None:
        """See :meth:`IStateTimers.next_timer`."""
        return self.execute("SELECT min(due_ms) FROM zconsensus_timers").fetchone()[0] if self.version else None

    def measure(self) -> tuple[int, int]:
        """See :meth:`IMeasured.measure`."""
        timers = self.execute("SELECT count(*) FROM zconsensus_timers").fetchone()[0] if self.version else 0
        return timers, size_of(self._reader)

    def on_timer(self, context: ApplyContext) -> Any:
        """See :meth:`IStateTimers.on_timer`. Each call has its own transaction, in which deferred keys are checked."""

        def transaction(run: Callable[[], Any]) -> Any:
            return self._writer.apply(lambda *_: run(), None, context)

        try:
            store = _TimerTable(self._writer, context)
            return self._executor.timers(self._instance(self._writer), context, store, transaction, self._writer)
        finally:
            self._jobs.committed()
