"""Iterators that do not appear to be exhausted after an error.

Once a wait for its next item was cancelled or has failed, an ordinary generator is finished. A caller that tries again
is told that there are no more items, and may take that for a regular end. These iterators go on, or raise an error.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import wraps
from inspect import isasyncgenfunction
from typing import Any, Generic, ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


def snapshot_of(query: _T) -> _T:
    """Return a copy of a live query, since its caller may change the arguments."""
    try:
        return deepcopy(query)
    except Exception:  # such as for a generator among them; the encoding says what is wrong with that
        return query


class _Results(Generic[_T]):
    """The state of ``watch``.

    :param ask: gets the query and the digest of the last result; returns the next digest and result.
    """

    def __init__(self, query: object, ask: Callable[[Any, bytes], _T]) -> None:
        self._query = snapshot_of(query)
        self._ask = ask
        self._known = b""
        self._is_waiting = False
        self._is_closed = False

    @contextmanager
    def _as_only_reader(self) -> Iterator[None]:
        """Refuse a second reader, whose result could be older than one that the first has got."""
        if self._is_waiting:
            raise RuntimeError("another caller already waits for the next result of this watch")
        try:
            self._is_waiting = True
            yield
        finally:
            self._is_waiting = False


class BlockingResults(_Results[tuple[bytes, _T]], Iterator[_T]):
    """The results of a live query."""

    def __next__(self) -> _T:
        if self._is_closed:
            raise StopIteration
        with self._as_only_reader():
            self._known, result = self._ask(self._query, self._known)
        return result

    def close(self) -> None:
        """End the iteration, as for a generator."""
        self._is_closed = True


class AsyncResults(_Results[Awaitable[tuple[bytes, _T]]], AsyncIterator[_T]):
    """The results of a live query, with asyncio or Twisted."""

    async def __anext__(self) -> _T:
        if self._is_closed:
            raise StopAsyncIteration
        with self._as_only_reader():
            self._known, result = await self._ask(self._query, self._known)
        return result

    async def aclose(self) -> None:
        """End the iteration, as for a generator."""
        self._is_closed = True


class _Guard:
    """Remembers the error that has ended a generator."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self._interruption = ""

    def __enter__(self) -> Any:
        if self._interruption:
            raise RuntimeError(f"this iteration has ended with {self._interruption}, and cannot go on; start a new one")
        return self._generator

    def __exit__(self, kind: type[BaseException] | None, *_rest: object) -> None:
        if kind is not None and not issubclass(kind, StopIteration | StopAsyncIteration):
            self._interruption = kind.__name__


class _GuardedAsync(AsyncIterator[_T]):
    def __init__(self, generator: Any) -> None:
        self._guard = _Guard(generator)
        self.aclose = generator.aclose

    async def __anext__(self) -> _T:
        with self._guard as generator:
            item: _T = await anext(generator)
        return item


class _GuardedBlocking(Iterator[_T]):
    def __init__(self, generator: Any) -> None:
        self._guard = _Guard(generator)
        self.close = generator.close

    def __next__(self) -> _T:
        with self._guard as generator:
            item: _T = next(generator)
        return item


def raises_if_resumed(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """Decorate a generator function, which may be asynchronous.

    After an error or a cancellation, asking its generator for another item raises ``RuntimeError``.
    """
    guarded: Any = _GuardedAsync if isasyncgenfunction(function) else _GuardedBlocking

    @wraps(function)
    def start(*args: _P.args, **kwargs: _P.kwargs) -> _T:
        iterator: _T = guarded(function(*args, **kwargs))
        return iterator

    return start
