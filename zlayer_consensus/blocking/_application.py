"""The client of an application, for programs with ordinary, blocking calls."""

from __future__ import annotations

from typing import Any, TypeVar, overload

from .._bridge.client import BaseApplicationClient
from .._encoding.raft_types import Command, Query, Request, Response
from ..client import run_blocking
from ._cluster import ClusterMethods

_T = TypeVar("_T")


class ApplicationClient(BaseApplicationClient[Request, Response], ClusterMethods):
    """An :class:`~zlayer_consensus.client.ApplicationClient` whose methods block. Threads can share it.

    It connects at the first call. ``with`` closes it.
    """

    @overload
    def propose(self, command: Command[_T, Request], *, timeout: float | None = None) -> _T: ...
    @overload
    def propose(self, command: Request, *, timeout: float | None = None) -> Response: ...

    def propose(self, command: Any, *, timeout: float | None = None) -> Any:
        """Have a command applied, at most once; see :meth:`zlayer_consensus.client.ApplicationClient.propose`."""
        return run_blocking(self._calls.propose(command, timeout))

    def query(self, query: Query[_T, Request], timeout: float | None = None, *, linearizable: bool = True) -> _T:
        """Return the result of a query; see :meth:`zlayer_consensus.client.ApplicationClient.query`."""
        return run_blocking(self._calls.query(query, timeout, linearizable))

    def wait_until(self, query: Query[_T | None, Request], timeout: float | None = None) -> _T:
        """Return the first true result; see :meth:`zlayer_consensus.client.ApplicationClient.wait_until`."""
        return run_blocking(self._calls.wait_until(query, timeout))
