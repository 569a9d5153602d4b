"""The client of an application, for asyncio programs."""

from __future__ import annotations

from typing import Any, TypeVar, overload

from .._bridge.client import BaseApplicationClient
from .._encoding.raft_types import Command, Query, Request, Response
from ._cluster import ClusterMethods

_T = TypeVar("_T")


class ApplicationClient(BaseApplicationClient[Request, Response], ClusterMethods):
    """An :class:`~zlayer_consensus.client.ApplicationClient` for asyncio. Tasks and event loops can share it.

    It connects at the first call. ``async with`` closes it.
    """

    @overload
    async def propose(self, command: Command[_T, Request], *, timeout: float | None = None) -> _T: ...
    @overload
    async def propose(self, command: Request, *, timeout: float | None = None) -> Response: ...

    async def propose(self, command: Any, *, timeout: float | None = None) -> Any:
        """Have a command applied, at most once; see :meth:`zlayer_consensus.client.ApplicationClient.propose`."""
        return await self._calls.propose(command, timeout)

    async def query(self, query: Query[_T, Request], timeout: float | None = None, *, linearizable: bool = True) -> _T:
        """Return the result of a query; see :meth:`zlayer_consensus.client.ApplicationClient.query`."""
        return await self._calls.query(query, timeout, linearizable)

    async def wait_until(self, query: Query[_T | None, Request], timeout: float | None = None) -> _T:
        """Return the first true result; see :meth:`zlayer_consensus.client.ApplicationClient.wait_until`."""
        return await self._calls.wait_until(query, timeout)
