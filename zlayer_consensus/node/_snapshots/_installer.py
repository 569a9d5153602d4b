"""Replaces the state with a snapshot that has been received completely."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from ...errors import ConsensusError, StorageFull
from ...raft import RaftCore
from ...storage import ISnapshotReceiver
from .._applier import Applier
from .._base._context import NodeContext, Part
from .._driver import Driver
from .._state._applied import AppliedState
from .._state._disk_space import DiskSpaceMonitor
from ._builder import SnapshotBuilder
from ._policy import SnapshotPolicy


class SnapshotInstaller(Part):
    """Installs a leader's snapshot, one at a time."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        applied: AppliedState,
        applier: Applier,
        policy: SnapshotPolicy,
        builder: SnapshotBuilder,
        space: DiskSpaceMonitor,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._applied = applied
        self._applier = applier
        self._policy = policy
        self._builder = builder
        self._space = space
        self._installing: Deferred[None] | None = None

    @property
    def installing(self) -> bool:
        """Whether a snapshot is being installed."""
        return self._installing is not None

    def start(self, receiver: ISnapshotReceiver) -> None:
        """Start to install the complete snapshot that ``receiver`` holds."""
        self._installing = self._lifecycle.in_own_context(Deferred.fromCoroutine, self._install(receiver))
        _ = self._installing.addBoth(self._installed)

    async def _install(self, receiver: ISnapshotReceiver) -> None:
        """Publish a complete snapshot, and replace the state with it, unless the node has caught up meanwhile."""
        await self._lifecycle.sleep(0)  # a step of the core may be in progress

        self._builder.abandon()
        try:
            manifest = await receiver.publish()
        except StorageFull as error:
            self._log.error("A leader's snapshot was not kept: {error}", error=error)
            self._space.check()
            await receiver.abort()
            return
        except ValueError as error:
            self._log.error("A leader's snapshot has to be sent again: {error}", error=error)
            await receiver.abort()
            return

        point = manifest.point
        self._applier.disable()  # from here on, the entries that the applier reads may be removed
        if not self._core.needs_install(point):
            self._applier.enable()
            if self._applied.index <= point.last.index:
                self._space.snapshot_ended(self._applied.bytes)
            self._driver.snapshot_installed(point)
            return

        self._builder.abandon()  # a request may have started another one while this one was published
        self._driver.snapshot_installed(point)
        await self._applier.load()
        self._space.snapshot_ended(self._applied.bytes)
        self._policy.restart_counting()
        self._applier.restored()
        await self._driver.until_durable(point.last.index)
        self._log.info("installed the leader's snapshot at {position}", position=str(point.last))

    def _installed(self, result: Any) -> None:
        self._installing = None
        if isinstance(result, Failure) and not isinstance(result.value, CancelledError):
            self.fail(result)

    def fail(self, failure: Any) -> None:
        """Stop the node, because a leader's snapshot could not be installed or removed."""
        if not isinstance(failure.value, ConsensusError):  # else the line that says why the node stops is enough
            self._log.failure("Installing a snapshot failed", failure)
        self._lifecycle.fail(failure.value)

    def stop(self) -> None:
        """Cancel the installation, if one is running."""
        if self._installing is not None:
            self._installing.cancel()
