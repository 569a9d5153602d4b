"""The client of an application, for programs with ordinary, blocking calls."""

from __future__ import annotations

from typing import Any

from .._adapters.client import BaseApplicationClient
from .._encoding.raft_types import Request, Response
from ..client import run_blocking
from ._calls import Calls
from ._cluster import ClusterMethods


class ApplicationClient(BaseApplicationClient[Request, Response], ClusterMethods, Calls[Request, Response]):
    """An :class:`~zlayer_consensus.client.ApplicationClient` whose methods block. Threads can share it.

    It connects at the first call. ``with`` closes it. The example uses ``stock.py`` from :doc:`/ship/tutorial`.

    >>> with Cluster(stock.application) as cluster:
    ...     client = cluster.client()  # outside a test: ApplicationClient(stock.application, ["node1:8000"])
    ...     client.propose(stock.Add("apple", 5))
    5
    """

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return run_blocking(getattr(self._calls, name)(*args, **kwargs))
