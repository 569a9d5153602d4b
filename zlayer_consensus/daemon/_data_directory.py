"""Creates the data directory of a node's service, and checks that it is the one with the node's data."""

from __future__ import annotations

import os
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from .._util.clock import monotonic
from ..errors import StorageFailed
from ..node import ConsensusNode
from ..storage import (
    ILogStore,
    RealFileSystem,
    ThreadExecutor,
    check_cluster_mark,
    check_own_stores,
    is_in_memory,
    mark_own_stores,
    read_identity,
)

_VOLUME_SECONDS = 10.0
"""How often a node without data checks whether a volume was mounted over its directory."""


class DataDirectory:
    """The service's own calls on the data directory. They have a thread, as each store has.

    :param own_stores: the names of the stores that the program has replaced, by ``log`` and ``snapshot``.
    """

    def __init__(
        self, path: str, node: ConsensusNode, log_store: ILogStore, own_stores: dict[str, str], reactor: Any
    ) -> None:
        self._path = path
        self._node = node
        self._log_store = log_store
        self._own_stores = own_stores
        self._clock = monotonic(reactor)
        self._disk = ThreadExecutor(reactor, "data directory")

    @property
    def has_log(self) -> bool:
        """Whether the log is in the directory, and not in a store of the program."""
        return "log" not in self._own_stores

    async def prepare(self) -> None:
        """Create the directory, and refuse one that was used with other stores."""
        await self._disk.run(_make_directory, self._path)
        await self._disk.run(check_own_stores, self._path, self._own_stores)

    async def mark_own_stores(self) -> None:
        """Record which stores the program has replaced. The node must have started."""
        if self._own_stores:
            await self._disk.run(mark_own_stores, self._path, self._own_stores, bool(self._node.cluster_id))

    async def check_cluster_mark(self) -> None:
        """For a log store of the program, record in the data directory that it belongs to a cluster.

        If that was recorded earlier and the store has no cluster now, it has lost its data, and the start is refused.
        """
        if not self.has_log and not is_in_memory(self._log_store):
            has_cluster = bool(self._node.cluster_id)
            location = getattr(self._log_store, "location", "the log")
            await self._disk.run(check_cluster_mark, self._path, location, has_cluster)

    async def watch_for_volume(self) -> None:
        """Fail if a volume is mounted over the directory of a node without data. The next start finds the data."""
        path = self._path
        while True:
            await deferLater(self._clock, _VOLUME_SECONDS)
            if self._node.cluster_id:
                return
            identity = await self._disk.run(read_identity, RealFileSystem(), path)
            metrics = self._node.metrics()
            is_other_directory = identity is None or identity.incarnation.hex() != metrics.incarnation
            if is_other_directory and not metrics.cluster_id:
                raise StorageFailed("use", path, "a volume was mounted there after the start; start the node again")

    def close(self) -> Deferred[None]:
        """End the thread, after the call that it is running."""
        return self._disk.stop()


def _make_directory(path: str) -> None:
    try:
        # Readable for the owner only, since it holds the cluster's data.
        os.makedirs(path, mode=0o700, exist_ok=True)
    except OSError as error:
        raise StorageFailed("making", path, error.strerror or str(error)) from None
