"""Lets a previous application answer queries that have the classes of the newest one.

The previous application is a copy of the code, so it has classes of its own, with the same names. A query is converted
as if it were sent to a member that still runs that code: it is encoded, and decoded again. So is its outcome.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..._encoding.raft_types import Query, RaftTypes
from ..._encoding.refusals import parts_of
from ..._encoding.typed import members_of
from ...errors import CommandTooNew, ConversionError, DomainError
from ...storage import ApplyContext, FunctionStateMachine

QueryFunction: TypeAlias = Callable[[Any, Any], object]
CheckFunction: TypeAlias = Callable[[Any, Any, int], None]


class Stage(NamedTuple):
    """The parts of an ``Application`` that depend on the type of its state.

    :param template: a machine that stays in its initial state. The others are made from it.
    """

    version: int
    types: RaftTypes
    template: FunctionStateMachine
    query: QueryFunction | None
    check_command: CheckFunction | None
    migrate: Callable[[Any, ApplyContext], Any] | None


class PreviousQueries:
    """Calls the ``query`` function of a previous application.

    :param types: those of the newest application, which the callers use.
    """

    def __init__(self, stage: Stage, types: RaftTypes) -> None:
        self._stage = stage
        self._old = stage.types
        self._new = types
        self._query_classes: dict[type, type] = {}
        """For a query class of the newest application, that of the previous one."""

    def query(self, state: Any, query: Any) -> object:
        """Call its ``query``.

        :raises CommandTooNew: if it does not know the query, or one of the fields that are set.
        """
        answer = self._stage.query
        if answer is None:
            raise self._too_new("it has no query function")
        old_query = self._old_query(query)

        def convert(result: object) -> object:
            data = self._old.result_codec(old_query).encode(result)
            return self._new.result_codec(query).decode(data)

        def failed(failure: Failure) -> None:
            with self._new_refusals():
                failure.raiseException()

        with self._new_refusals():
            result = answer(state, old_query)
        if isinstance(result, Deferred):
            return result.addCallbacks(convert, failed)
        return convert(result)

    def _old_query(self, query: Any) -> Any:
        kind = type(query)
        if kind not in self._query_classes:
            self._query_classes[kind] = self._find_query_class(kind.__name__)
        old_kind = self._query_classes[kind]
        if old_kind is kind:  # both applications import it from the same module
            return query

        data = self._new.query_codec(kind).encode(query)
        try:
            return self._old.query_codec(old_kind).decode(data)
        except ConversionError as error:
            raise self._too_new(error.problem) from None

    def _find_query_class(self, name: str) -> type:
        """Return its query class with a name.

        The types list only the queries that clients may send. Any other is found as the ``query`` function would find
        it: in that function's module, or in a module which that imports.
        """
        function: Any = self._stage.query
        while isinstance(function, partial):
            function = function.func
        names = getattr(inspect.unwrap(function), "__globals__", {})
        imported = [vars(each) for each in names.values() if inspect.ismodule(each)]

        candidates = [*members_of(self._old.client_queries), *(each.get(name) for each in (names, *imported))]
        for candidate in candidates:
            is_query = isinstance(candidate, type) and issubclass(candidate, Query)
            if is_query and candidate.__name__ == name:
                return candidate  # type: ignore[no-any-return]  # it is a class
        raise self._too_new(f"neither its client_queries nor the module of its query function has a query {name}")

    @contextmanager
    def _new_refusals(self) -> Iterator[None]:
        """Give a refusal the class of the newest application, for callers in this process."""
        try:
            yield
        except DomainError as error:
            if type(error) not in self._new.other_versions:
                raise
            raise self._new.own_refusal(DomainError(*parts_of(error))) from error

    def _too_new(self, problem: str) -> CommandTooNew:
        version = self._stage.version
        return CommandTooNew(f"version {version} of the application still runs, and does not know it: {problem}")
