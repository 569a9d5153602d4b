"""The client of an application, for asyncio programs."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Self, TypeVar, overload

from .. import client
from .._bridge.application import BaseApplicationClient
from .._bridge.methods import async_method, bind
from .._encoding.raft_types import Command, Query, Request, Response

_T = TypeVar("_T")


class ApplicationClient(BaseApplicationClient[Request, Response]):
    """An :class:`~zlayer_consensus.client.ApplicationClient` for asyncio. Tasks and event loops can share it.

    It connects at the first call. ``async with`` closes it.
    """

    close = async_method(client.ApplicationClient.close)

    @overload
    def propose(self, command: Command[_T, Request], *, timeout: float | None = None) -> Coroutine[Any, Any, _T]: ...
    @overload
    def propose(self, command: Request, *, timeout: float | None = None) -> Coroutine[Any, Any, Response]: ...

    def propose(self, command: Any, *, timeout: float | None = None) -> Coroutine[Any, Any, Any]:
        """Have a command applied, at most once; see :meth:`zlayer_consensus.client.ApplicationClient.propose`."""
        return self._reactor.acall(bind(self._target.propose, command, timeout=timeout))

    def query(
        self, query: Query[_T, Request], timeout: float | None = None, *, linearizable: bool = True
    ) -> Coroutine[Any, Any, _T]:
        """Return the result of a query; see :meth:`zlayer_consensus.client.ApplicationClient.query`."""
        return self._reactor.acall(bind(self._target.query, query, timeout, linearizable=linearizable))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()
