"""The client of an application, for programs with ordinary, blocking calls."""

from __future__ import annotations

from typing import Any, Self, TypeVar, overload

from .. import client
from .._bridge.application import BaseApplicationClient
from .._bridge.methods import bind, blocking_method
from .._encoding.raft_types import Command, Query, Request, Response

_T = TypeVar("_T")


class ApplicationClient(BaseApplicationClient[Request, Response]):
    """An :class:`~zlayer_consensus.client.ApplicationClient` whose methods block. Threads can share it.

    It connects at the first call. ``with`` closes it.
    """

    close = blocking_method(client.ApplicationClient.close)

    @overload
    def propose(self, command: Command[_T, Request], *, timeout: float | None = None) -> _T: ...
    @overload
    def propose(self, command: Request, *, timeout: float | None = None) -> Response: ...

    def propose(self, command: Any, *, timeout: float | None = None) -> Any:
        """Have a command applied, at most once; see :meth:`zlayer_consensus.client.ApplicationClient.propose`."""
        response: Response = self._reactor.call(bind(self._target.propose, command, timeout=timeout))
        return response

    def query(self, query: Query[_T, Request], timeout: float | None = None, *, linearizable: bool = True) -> _T:
        """Return the result of a query; see :meth:`zlayer_consensus.client.ApplicationClient.query`."""
        return self._reactor.call(bind(self._target.query, query, timeout, linearizable=linearizable))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
