"""The base class of an application whose state is a database. It does not need the SQLite library."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from ..replicated import Replicated, declared_fields, running
from ._database import Database, Migration, checked_migrations


class ReplicatedDatabase(Replicated):
    """A :class:`~zlayer_consensus.Replicated` whose state is an SQLite database, and not its fields.

    A command runs in one transaction, together with the timers that it sets. If it raises, all of that is rolled back.
    A query runs in a thread, while commands go on. All its statements see the same state.

    :cvar migrations: by version of the application, what creates or changes the tables for it: SQL statements that are
        separated by semicolons, or a function ``migrate(db, context)``. The class's version defaults to the highest.
    """

    __slots__ = ()
    migrations: ClassVar[Mapping[int, Migration]] = {}

    @property
    def db(self) -> Database:
        """The database. In a query, it cannot write.

        :raises RuntimeError: on an instance that is not the state of a node.
        """
        db: Database = running(self, "db")
        return db

    @classmethod
    def _check(cls) -> None:
        for name in declared_fields(cls):
            if name != "migrations":
                raise TypeError(f"{cls.__name__}.{name} would not be replicated: keep the state in a table of self.db")
        if "from_previous" in vars(cls):
            raise TypeError(f"{cls.__name__}.from_previous would never be called: a database has migrations instead")
        last, version = cls._last_version(), cls._keywords.version
        if version is not None and last > version:
            raise TypeError(f"migration {last} of {cls.__name__} would never run, because its version is {version}")

    @classmethod
    def _last_version(cls) -> int:
        try:
            return max(checked_migrations(cls.migrations), default=1)
        except ValueError as error:
            raise TypeError(f"{cls.__name__}.{error}") from None

    @classmethod
    def _make_machine(cls) -> Any:
        from ._class_machine import DatabaseMachine  # a client does not need it

        return DatabaseMachine(cls._describe())
