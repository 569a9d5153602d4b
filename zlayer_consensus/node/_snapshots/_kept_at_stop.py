"""Lets a machine that commits after every batch keep its files from an orderly stop to the next start."""

from __future__ import annotations

from typing import Final

from zope.interface import Interface

from .._base._context import NodeContext
from .._execution._processor import CommandProcessor
from .._state._applied import SLICE_SECONDS, AppliedState
from .._state._disk_space import DiskSpaceMonitor
from .._writes._applier import Applier
from ._checkpoint_record import CheckpointRecord

_WAIT_SECONDS: Final = 5.0
"""How long a stop waits for the batch that is being applied, including the wait of its snapshot."""


class IKeptAtStop(Interface):
    """A machine whose working directory outlasts an orderly stop. ``open`` is as for ``ICheckpoints``."""

    def keep(record: bytes) -> None:
        """Have ``close`` make the files durable with this record, unless they change or prove damaged until then."""

    def last_checkpoint() -> bytes:
        """Return the record that ``open`` has found. No later ``open`` may find it again."""


async def keep_at_stop(
    node: NodeContext,
    applied: AppliedState,
    applier: Applier,
    processor: CommandProcessor,
    space: DiskSpaceMonitor,
    paused_at: float,
) -> None:
    """Give the machine a record, if its state is one that a snapshot could save.

    :param paused_at: when applying was paused for good.
    """
    while applier.is_ahead and node.clock.seconds() < paused_at + _WAIT_SECONDS:
        await node.lifecycle.sleep(SLICE_SECONDS)

    is_busy = applier.is_ahead or applier.is_loading or not applied.is_prepared
    if applied.index and not is_busy and not processor.why_no_snapshot():
        IKeptAtStop(applied.machine).keep(CheckpointRecord.of(node, applied, space.unsaved_bytes).encode())
