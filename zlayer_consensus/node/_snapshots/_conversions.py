"""The snapshot that follows a rise of the application's version."""

from __future__ import annotations

from typing import Final

from ...storage import IStateMachineStore
from .._context import NodeContext, Part
from .._state._applied import AppliedState
from .._state._digests import Digests
from ._builder import SnapshotBuilder

_POLL_SECONDS: Final = 0.25
_RETRY_SECONDS: Final = 50.0


class Conversions(Part):
    """Takes a snapshot once the members agree after a rise, so that the old behaviour of ``apply`` is not needed."""

    def __init__(
        self,
        node: NodeContext,
        state: AppliedState,
        digests: Digests,
        snapshots: SnapshotBuilder,
        store: IStateMachineStore,
    ) -> None:
        super().__init__(node)
        self._state = state
        self._digests = digests
        self._snapshots = snapshots
        self._store = store
        self._version = node.release.version

    def start(self) -> None:
        """Start to check regularly whether the version has risen."""
        if self._version > 1 and self._config.snapshot_policy != "never":
            _ = self._lifecycle.background(self._poll, "preparing the new version")

    async def _poll(self) -> None:
        state, save_at = self._state, 0.0
        while not (state.has_version and state.version == self._version and self._is_saved()):
            await self._lifecycle.sleep(_POLL_SECONDS)
            if (
                not self._is_saved()
                and self._digests.has_agreed_after(state.rose_at)
                and self._clock.seconds() >= save_at
            ):
                save_at = self._clock.seconds() + _RETRY_SECONDS  # it may fail, and reports that itself
                self._snapshots.start()

    def _is_saved(self) -> bool:
        newest = self._store.newest()
        return self._state.rose_at <= (newest.point.last.index if newest else 0)
