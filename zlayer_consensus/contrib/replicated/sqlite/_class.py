"""The base class of an application whose state is a database. It does not need the SQLite library."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from .._class import Replicated
from .._definition import declared_fields
from .._methods import command, query
from .._running import running
from ._console import run_sql
from ._database import Database, Migration, check_migration, is_additive


class ReplicatedDatabase(Replicated):
    """A :class:`~zlayer_consensus.contrib.replicated.Replicated` whose state is an SQLite database, and not its fields.

    A command runs like a transaction, together with the timers that it sets. If it raises, all of that is rolled back.
    A query runs in a thread, while commands go on. All its statements see the same state.

    :cvar migrations: by name, what creates or changes the tables: SQL statements that are separated by semicolons, or a
        function ``migrate(db, context)``. They run once, in order, and those of base classes first.
    """

    __slots__ = ()
    _EMPTY_MIGRATION = '""'
    _HOW_TO_SAVE = "keep it in a table of self.db"
    migrations: ClassVar[Mapping[Any, Migration]] = {}

    @property
    def db(self) -> Database:
        """The database. In a query, it cannot write.

        :raises RuntimeError: on an instance that is not the state of a node.
        """
        db: Database = running(self, "db")
        return db

    @query
    def _zconsensus_read_sql(self, sql: str) -> str:
        """Run the statement of an operator; see :func:`run_sql`."""
        return run_sql(self.db, sql, may_write=False)

    @command
    def _zconsensus_write_sql(self, client: str, sql: str) -> str:
        """Run the statements of an operator; see :func:`run_sql`.

        :param client: its name, for readers of the log.
        """
        return run_sql(self.db, sql, may_write=True)

    @classmethod
    def _check(cls) -> None:
        for name in declared_fields(cls):
            if name != "migrations":
                raise TypeError(f"{cls.__name__}.{name} would not be replicated: keep the state in a table of self.db")

    @classmethod
    def _check_migration(cls, title: str, migration: Any) -> bytes:
        return check_migration(title, migration)

    @classmethod
    def _is_additive(cls, migration: Any) -> bool:
        return isinstance(migration, str) and is_additive(migration)

    @classmethod
    def _shape(cls) -> dict[str, Any]:
        return {}  # the migrations describe the tables

    @classmethod
    def _make_machine(cls) -> Any:
        from ._machine import DatabaseMachine  # a client does not need it

        return DatabaseMachine(cls._describe())
