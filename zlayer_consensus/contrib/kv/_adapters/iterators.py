"""Methods that pass on the items of an asynchronous generator, and keep its signature, types and docstring."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from ...._util.functions import named_like
from ....client import run_blocking
from .._client._iterators import raises_if_resumed

_P = ParamSpec("_P")
_T = TypeVar("_T")


def blocking_generator(
    original: Callable[Concatenate[Any, _P], AsyncIterator[_T]], part: str
) -> Callable[Concatenate[Any, _P], Iterator[_T]]:
    """Return a method for a client, which iterates over a method of the client's attribute ``part``."""

    @raises_if_resumed
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Iterator[_T]:
        source: Any = original(getattr(self, part), *args, **kwargs)
        try:
            while True:
                yield run_blocking(anext(source))
        except StopAsyncIteration:
            return
        finally:
            run_blocking(source.aclose())  # otherwise an event loop of this thread would be asked to

    return named_like(original, method)


def async_generator(
    original: Callable[Concatenate[Any, _P], AsyncIterator[_T]], part: str
) -> Callable[Concatenate[Any, _P], AsyncIterator[_T]]:
    """Like :func:`blocking_generator`, for asyncio."""

    @raises_if_resumed
    async def method(self: Any, /, *args: Any, **kwargs: Any) -> AsyncIterator[_T]:
        async for item in original(getattr(self, part), *args, **kwargs):
            yield item

    return named_like(original, method, "{}")


async def take_next(source: AsyncIterator[_T]) -> list[_T]:
    """Return the next item in a list, which is empty at the end."""
    async for item in source:
        return [item]
    return []
