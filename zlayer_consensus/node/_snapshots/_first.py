"""The first snapshot of a machine whose state may survive a restart, for example in a database."""

from __future__ import annotations

from typing import Final

from ...storage import FunctionStateMachine, IStateMachineStore
from .._applier import Applier
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._execution._processor import CommandProcessor
from .._state._applied import AppliedState
from ._builder import SnapshotBuilder
from ._policy import published_index

_LONGEST_HOLD_SECONDS: Final = 5.0
"""How long commands wait for the snapshot. That is half of the default timeout of a call."""
_FIRST_RETRY_SECONDS: Final = 1.0
_LONGEST_RETRY_SECONDS: Final = 300.0


class FirstSnapshot(Part):
    """Takes a snapshot after the first entries, and lets commands and timers wait for it.

    With a snapshot, every start calls ``restore``, which resets a state that has survived. Commands go on if the
    snapshot fails or hangs, because a full disk or a faulty ``snapshot`` must not stop the cluster. A snapshot that has
    failed is tried again.
    """

    def __init__(
        self,
        node: NodeContext,
        store: IStateMachineStore,
        state: AppliedState,
        processor: CommandProcessor,
        applier: Applier,
        builder: SnapshotBuilder,
    ) -> None:
        super().__init__(node)
        self._store = store
        self._state = state
        self._applier = applier
        self._builder = builder
        self._retry_seconds = _FIRST_RETRY_SECONDS
        self._retry = Timer(node.clock, self._consider)
        self._end_of_hold = Timer(node.clock, applier.release_changes)

        may_survive = processor.replays_commands and not isinstance(state.machine, FunctionStateMachine)
        self._is_needed = may_survive and self._config.snapshot_policy != "never" and not published_index(store)
        if self._is_needed:
            applier.hold_changes()
            applier.subscribe(self._consider)
            builder.ended.connect(self._snapshot_ended)

    def _consider(self) -> None:
        """Start the snapshot, unless it is under way, or has failed a moment ago."""
        if not self._is_needed:
            return

        if published_index(self._store):  # perhaps a leader has sent it
            self._is_needed = False
            self._applier.release_changes()
        elif self._state.why_unprepared:  # no snapshot starts until the replay has reached a recorded digest
            self._applier.release_changes()
        elif self._state.index and not self._retry.active():
            self._end_of_hold.start_by(self._clock.seconds() + _LONGEST_HOLD_SECONDS)
            self._builder.start()

    def _snapshot_ended(self) -> None:
        if not self._is_needed:
            return

        self._end_of_hold.cancel()
        self._applier.release_changes()
        if not published_index(self._store) and self._lifecycle.running:
            self._retry.start(self._retry_seconds)
            self._retry_seconds = min(2 * self._retry_seconds, _LONGEST_RETRY_SECONDS)
