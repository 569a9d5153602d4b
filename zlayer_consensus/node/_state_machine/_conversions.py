"""The snapshot that follows a rise of the application's version."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ...storage import IStateMachineStore
from .._base._context import NodeContext, Part
from .._state._digests import Digests

_POLL_SECONDS: Final = 0.25
_RETRY_SECONDS: Final = 50.0


class Conversions(Part):
    """Takes a snapshot once the members agree after a rise, so that the old behaviour of ``apply`` is not needed."""

    def __init__(
        self, node: NodeContext, digests: Digests, store: IStateMachineStore, start_snapshot: Callable[[], object]
    ) -> None:
        super().__init__(node)
        self._digests = digests
        self._store = store
        self._start_snapshot = start_snapshot
        self._rose_at = 0
        """Index of the last entry that has raised the version."""
        self._is_polling = False

    def version_rose(self, index: int) -> None:
        """Have the states compared after an entry that raises the version, and then saved."""
        self._rose_at = index
        self._digests.compare_soon(index)
        if not self._is_polling and self._config.snapshot_policy != "never":
            self._is_polling = True
            _ = self._lifecycle.background(self._poll, "preparing the new version")

    async def _poll(self) -> None:
        save_at = 0.0
        await self._lifecycle.sleep(_POLL_SECONDS)
        while (newest := self._store.newest()) is None or newest.point.last.index < self._rose_at:
            if self._digests.has_agreed_after(self._rose_at) and self._clock.seconds() >= save_at:
                save_at = self._clock.seconds() + _RETRY_SECONDS  # it may fail, and reports that itself
                self._start_snapshot()
            await self._lifecycle.sleep(_POLL_SECONDS)
        self._is_polling = False
