"""The application whose state is a database."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from .._encoding.raft_types import RaftTypes, Request, Response, ThreadedQuery
from ..node import Application, check_function
from ..storage import ApplyContext
from ._database import Database, Definition, Migration, check_script


class SqliteApplication(Application[Request, Response, Database]):
    """An :class:`~zlayer_consensus.Application` whose state is an SQLite database.

    The functions that are passed to ``read_state`` get a :class:`Database` that cannot write.

    :param apply: ``apply(db, command, context)`` changes the :class:`Database`, and returns the command's result. It
        runs in one transaction. A :class:`~zlayer_consensus.errors.DomainError` rolls that back, and is the command's
        refusal. So is a broken constraint, with the reason ``constraint``, and a value that SQLite cannot use, with
        ``invalid_value``. Any other exception stops the node.
    :param migrations: by version of the application, what creates or changes the tables for it: SQL statements that
        are separated by semicolons, or a function ``migrate(db, context)``. A version need not have one.
    :param types: the types of commands and results; by default plain values.
    :param query: ``query(db, query)`` returns the result of a :class:`~zlayer_consensus.Query`. It runs in a thread,
        while commands go on. All its statements see the same state, and cannot write. They are interrupted when the
        caller cancels or times out. Four queries run at a time. A query fails with ``Overloaded`` if 64 are running or
        waiting. Its result may have 8 MiB.
    :param version: the version of the application; by default that of the last migration, or 1.
    :param next_timer: ``next_timer(db)`` returns the cluster time in ms at which ``on_timer`` is to be called, or None.
    :param on_timer: ``on_timer(db, context)`` executes the timers that are due, in one transaction.
    :param exceptions_are_results: return other exceptions of ``apply`` to the proposer as well, after the rollback. A
        failure of the disk still stops the node.
    :param options: further arguments of :class:`~zlayer_consensus.Application`, such as ``resource`` and ``main``.
    :raises TypeError: if a function does not take these arguments, or only one of the two for timers is given.
    :raises ValueError: if a migration is not for a version from 1 to ``version``, or has lines such as ``BEGIN``.
    """

    def __init__(
        self,
        apply: Callable[[Database, Request, ApplyContext], Response],
        *,
        migrations: Mapping[int, Migration] | None = None,
        types: RaftTypes[Request, Response] | None = None,
        query: Callable[[Database, Any], object] | None = None,
        version: int | None = None,
        next_timer: Callable[[Database], int | None] | None = None,
        on_timer: Callable[[Database, ApplyContext], object] | None = None,
        exceptions_are_results: bool = False,
        **options: Any,
    ) -> None:
        check_function("apply", apply, "db", "command", "context")
        if query is not None:
            check_function("query", query, "db", "query")
            options["query"] = _in_thread(query)
        if next_timer is not None or on_timer is not None:
            check_function("next_timer", next_timer, "db")
            check_function("on_timer", on_timer, "db", "context")
        if not isinstance(migrations, Mapping | None):
            raise TypeError(f"migrations must be a dict by version, such as {{1: 'CREATE ...'}}, not {migrations!r}")
        migrations = dict(migrations or {})
        for number, migration in migrations.items():
            if type(number) is not int or number < 1:
                raise ValueError(f"the keys of migrations must be versions from 1 on, not {number!r}")
            if not isinstance(migration, str):
                check_function(f"migrations[{number}]", migration, "db", "context")
                continue
            try:
                check_script(migration)
            except sqlite3.NotSupportedError as error:
                raise ValueError(f"migrations[{number}]: {error}") from None
        last = max(migrations, default=1)
        definition = Definition(apply, migrations, next_timer, on_timer, exceptions_are_results)
        make = partial(_make_machine, definition)
        super().__init__(make, types=types, version=last if version is None else version, **options)
        if last > self.version:
            raise ValueError(f"migration {last} would never run, because version is {self.version}")


def _make_machine(definition: Definition) -> Database:
    from . import _library  # noqa: F401  # first, for its error if the extra is missing; clients do not need it
    from ._machine import SqliteMachine, TimedSqliteMachine

    return (SqliteMachine if definition.next_timer is None else TimedSqliteMachine)(definition)


def _in_thread(function: Callable[[Database, Any], object]) -> Callable[[Any, Any], ThreadedQuery]:
    def query(machine: Any, query: Any) -> ThreadedQuery:
        return ThreadedQuery(lambda convert: machine.start_query(lambda db: convert(function(db, query))))

    return query
