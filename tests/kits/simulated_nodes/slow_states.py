"""A state machine whose snapshots and digests take time on a manual clock."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from twisted.internet.task import Clock, deferLater

from tests.kits.turns import turn
from zlayer_consensus._encoding.typed import Capture
from zlayer_consensus.storage import FunctionStateMachine

from .node_cluster import apply

__all__ = ["SlowMachine", "run_by_turns"]

_STEP = 0.004


class SlowMachine(FunctionStateMachine):
    """Takes time for each snapshot and digest, in short steps, before it reads the state.

    :ivar seconds: the time for encoding.
    :ivar capture_seconds: the time for capturing.
    :ivar capturing, encoding: how many of these are under way.
    """

    def __init__(self, clock: Clock, seconds: float = 0.0) -> None:
        super().__init__({}, apply)
        self._clock = clock
        self.seconds, self.capture_seconds = seconds, 0.0
        self.snapshots: list[float] = []
        """When each snapshot started."""
        self.digests: list[float] = []
        self.capturing = self.encoding = 0

    def capture(self, *, checks: bool) -> Capture:
        capture: Any = super().capture(checks=checks)
        steps = capture.take()
        capture.take = lambda: self._slowly("capturing", self.capture_seconds, steps)
        return cast("Capture", capture)

    def snapshot_steps(self, capture: Capture | None = None) -> Iterator[bytes]:
        self.snapshots.append(self._clock.seconds())
        return self._slowly("encoding", self.seconds, super().snapshot_steps(capture))

    def digest_steps(self, capture: Capture | None = None) -> Iterator[bytes]:
        self.digests.append(self._clock.seconds())
        return self._slowly("encoding", self.seconds, super().digest_steps(capture))

    def _slowly(self, counter: str, seconds: float, steps: Iterator[bytes]) -> Iterator[bytes]:
        vars(self)[counter] += 1
        try:
            for _ in range(round(seconds / _STEP)):
                self._clock.rightNow += _STEP
                yield b""
            yield from steps
        finally:
            vars(self)[counter] -= 1


def run_by_turns(clock: Clock, condition: Any) -> None:
    """Run single turns of the reactor until ``condition()`` holds; ``Clock.advance`` would run all slices at once."""
    for _ in range(100_000):
        if condition():
            return
        clock.rightNow += 0.001
        turn(clock)
    raise AssertionError(f"the condition never became true: {condition}")


def slowly(machine: Any, clock: Any, seconds: float, started: list[float]) -> Any:
    """Return a method ``snapshot`` that waits before its first chunk."""

    def snapshot(version: int, original: Any = machine.snapshot) -> Iterator[Any]:
        started.append(clock.seconds())
        return iter([deferLater(clock, seconds), *original(version)])

    return snapshot
