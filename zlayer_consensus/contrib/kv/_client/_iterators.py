"""Generators that do not appear to be exhausted after an error.

Once a wait for its next item was cancelled or has failed, an ordinary generator is finished. A caller that tries again
is told that there are no more items, and may take that for a regular end. These raise an error instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from functools import wraps
from inspect import isasyncgenfunction
from typing import Any, ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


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
