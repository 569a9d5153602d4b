"""Lets a machine that commits after every batch keep its files from an orderly stop to the next start."""

from __future__ import annotations

from typing import Final

from zope.interface import Interface

from .._base._context import NodeContext, Part
from .._state._applied import SLICE_SECONDS, AppliedState
from .._state._disk_space import DiskSpaceMonitor
from ._checkpoint_record import CheckpointRecord
from ._policy import SnapshotPolicy

_WAIT_SECONDS: Final = 5.0
"""How long a stop waits for the batch that is being applied, including the wait of its snapshot."""


class IKeptAtStop(Interface):
    """A machine whose working directory outlasts an orderly stop. ``open`` is as for ``ICheckpoints``."""

    def keep(record: bytes) -> None:
        """Have ``close`` make the files durable with this record, unless they change or prove damaged until then."""

    def last_checkpoint() -> bytes:
        """Return the record that ``open`` has found. No later ``open`` may find it again."""


class KeptAtStop(Part):
    """Gives such a machine its record when the node stops in order."""

    def __init__(
        self, node: NodeContext, applied: AppliedState, space: DiskSpaceMonitor, policy: SnapshotPolicy
    ) -> None:
        super().__init__(node)
        self._machine = IKeptAtStop(applied.machine)
        self._applied = applied
        self._space = space
        self._policy = policy
        self.is_sealed = False
        """Whether the machine has been given a record."""

    async def seal(self, paused_at: float) -> None:
        """Give the machine a record, unless its state is incomplete, or may be wrong.

        :param paused_at: when applying was paused for good.
        """
        applied = self._applied
        while applied.is_ahead and self._clock.seconds() < paused_at + _WAIT_SECONDS:
            await self._lifecycle.sleep(SLICE_SECONDS)

        if applied.index and applied.may_seal and not self._policy.doubt:
            self._machine.keep(CheckpointRecord.of(self._node, applied, self._space.unsaved_bytes).encode())
            self.is_sealed = True
