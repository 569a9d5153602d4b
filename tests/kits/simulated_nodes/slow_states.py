"""A state machine whose snapshots and digests take time on a manual clock."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from twisted.internet.task import Clock

from tests.kits.turns import turn
from zlayer_consensus.storage import FunctionStateMachine

from .node_cluster import apply

__all__ = ["SlowMachine", "run_by_turns"]

_STEP = 0.004


class SlowMachine(FunctionStateMachine):
    """Takes ``seconds`` for each snapshot and digest, in short steps, before it reads the state."""

    def __init__(self, clock: Clock, seconds: float = 0.0) -> None:
        super().__init__({}, apply)
        self._clock = clock
        self.seconds = seconds
        self.snapshots: list[float] = []
        """When each snapshot started."""
        self.digests: list[float] = []
        self.busy = 0

    def snapshot_steps(self) -> Iterator[bytes]:
        self.snapshots.append(self._clock.seconds())
        return self._slowly(super().snapshot_steps())

    def digest_steps(self) -> Iterator[bytes]:
        self.digests.append(self._clock.seconds())
        return self._slowly(super().digest_steps())

    def _slowly(self, steps: Iterator[Any]) -> Iterator[bytes]:
        self.busy += 1
        try:
            for _ in range(round(self.seconds / _STEP)):
                self._clock.rightNow += _STEP
                yield b""
            yield from steps
        finally:
            self.busy -= 1


def run_by_turns(clock: Clock, condition: Any) -> None:
    """Run single turns of the reactor until ``condition()`` holds; ``Clock.advance`` would run all slices at once."""
    for _ in range(100_000):
        if condition():
            return
        clock.rightNow += 0.001
        turn(clock)
    raise AssertionError(f"the condition never became true: {condition}")
