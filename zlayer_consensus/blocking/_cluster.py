"""What the clients for programs with ordinary, blocking calls have in common."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from .._bridge.client import PerProcess
from .._util.functions import named_like
from ..client import BlockingDriver, ClusterCalls, run_blocking

_P = ParamSpec("_P")
_T = TypeVar("_T")


def blocking_call(
    original: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]], part: str
) -> Callable[Concatenate[Any, _P], _T]:
    """Return a method for a client, which runs a coroutine method of the client's attribute ``part``."""

    def method(self: Any, /, *args: Any, **kwargs: Any) -> _T:
        return run_blocking(original(getattr(self, part), *args, **kwargs))

    return named_like(original, method, "{}")


def blocking_generator(
    original: Callable[Concatenate[Any, _P], AsyncIterator[_T]], part: str
) -> Callable[Concatenate[Any, _P], Iterator[_T]]:
    """Like :func:`blocking_call`, for an asynchronous generator."""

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


class ClusterMethods(PerProcess[Any]):
    """The driver, the calls for members, and closing."""

    _driver = BlockingDriver

    status = blocking_call(ClusterCalls.status, "_cluster")
    members = blocking_call(ClusterCalls.members, "_cluster")
    add_member = blocking_call(ClusterCalls.add_member, "_cluster")
    promote_member = blocking_call(ClusterCalls.promote_member, "_cluster")
    move_member = blocking_call(ClusterCalls.move_member, "_cluster")
    replace_member = blocking_call(ClusterCalls.replace_member, "_cluster")
    remove_member = blocking_call(ClusterCalls.remove_member, "_cluster")
    transfer = blocking_call(ClusterCalls.transfer, "_cluster")

    def close(self) -> None:
        """End all calls, and close all connections; see :meth:`zlayer_consensus.client.ClusterClient.close`."""
        run_blocking(self._cluster.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
