"""The client of an application, for asyncio programs."""

from __future__ import annotations

from typing import Any

from .._adapters.client import BaseApplicationClient
from .._encoding.raft_types import Request, Response
from ._calls import Calls
from ._cluster import ClusterMethods


class ApplicationClient(BaseApplicationClient[Request, Response], ClusterMethods, Calls[Request, Response]):
    """An :class:`~zlayer_consensus.client.ApplicationClient` for asyncio. Tasks and event loops can share it.

    It connects at the first call. ``async with`` closes it.
    :class:`zlayer_consensus.blocking.ApplicationClient` describes its threads, forks and pickles.
    """

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._calls, name)(*args, **kwargs)
