"""Snapshots and digests of a ``FunctionStateMachine``, whose state is one object that ``apply`` changes in place.

Applying pauses only while the state is captured. The capture is then encoded in the background. Heartbeats and
replication go on throughout, because both steps are divided into slices.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Final

import attrs
from twisted.internet.defer import Deferred, succeed

from ..._encoding.typed import Capture
from ...storage import FunctionStateMachine
from .._base._context import NodeContext, Part
from .._state._applied import REST_SECONDS, SLICE_SECONDS
from .._state._pauses import ApplyPauses

_LONG_SECONDS: Final = 1.0
"""A longer pause is logged."""
_ADVICE: Final = "Frozen dataclasses whose fields have declared, immutable types are captured fastest"


@attrs.define
class _Job:
    """One snapshot or digest.

    :param purpose: for the log, such as ``a snapshot``.
    :param steps: encode the capture.
    :param output: the chunks that were encoded during the pause.
    :param size: the bytes that were passed on so far.
    :param seconds: the processor time so far.
    """

    purpose: str
    capture: Capture
    steps: Iterator[bytes]
    output: deque[bytes] = attrs.Factory(deque)
    size: int = 0
    seconds: float = 0.0


class PlainState(Part):
    """Encodes the state of a machine. A snapshot and a digest can be under way at the same time.

    Both are cancelled when a leader's snapshot replaces the state.
    """

    def __init__(self, node: NodeContext, machine: FunctionStateMachine, pauses: ApplyPauses) -> None:
        super().__init__(node)
        self._machine = machine
        self._pauses = pauses
        self._delay = node.chunk_sizes.encode_step_seconds
        self._own_pauses = 0
        self._log_from = _LONG_SECONDS
        self._snapshot: _Job | None = None
        self.seconds = 0.0
        """The processor time of the last snapshot or digest that was completed; 0 before the first."""

    @property
    def progress(self) -> str:
        """What the snapshot under way has done, as text that changes as long as it advances; else empty."""
        if (job := self._snapshot) is None:
            return ""
        return f"has written {job.size:,} bytes of its snapshot, in {job.seconds:.1f} s of processor time"

    def snapshot(self, worked: Callable[[float], object]) -> Iterator[bytes | Deferred[None]]:
        """Yield the chunks of the state as it is at the first step, as ``IStateMachine.snapshot`` does.

        :param worked: is called with the processor seconds, once the snapshot is complete.
        """
        capture = self._machine.capture(checks=True)
        job = self._snapshot = _Job("a snapshot", capture, self._machine.snapshot_steps(capture))
        try:
            with closing(self._run(job)) as items:
                for item in items:
                    job.size += len(item) if isinstance(item, bytes) else 0
                    yield succeed(None) if item == b"" else item  # an empty chunk would be saved
        finally:
            self._snapshot = None
        worked(job.seconds)

    async def digest(self, worked: Callable[[float], object]) -> bytes:
        """Return the digest of the present state.

        :param worked: is called with the processor seconds, also if the state cannot be encoded.
        """
        capture = self._machine.capture(checks=False)
        job = _Job("a digest", capture, self._machine.digest_steps(capture))
        digest = b""
        end = self._clock.seconds() + SLICE_SECONDS
        try:
            with closing(self._run(job)) as items:
                for item in items:
                    if isinstance(item, Deferred):
                        await item
                    else:
                        digest += item
                    if self._clock.seconds() >= end:
                        await self._lifecycle.sleep(REST_SECONDS)
                        end = self._clock.seconds() + SLICE_SECONDS
        finally:
            worked(job.seconds)
        return digest

    def _run(self, job: _Job) -> Generator[bytes | Deferred[None]]:
        """Yield the output of each step, and Deferreds to wait for. The pause does not wait for the consumer."""
        try:
            yield Deferred.fromCoroutine(self._pause_for(job))
            while job.output:
                yield job.output.popleft()
            for steps in (job.steps, job.capture.free()):
                for data in self._timed(job, steps):
                    yield data
                    if self._delay:
                        yield self._lifecycle.sleep(self._delay)
                    while self._own_pauses:  # callers wait for that capture, and nobody waits for this work
                        yield self._lifecycle.sleep(SLICE_SECONDS)
            self.seconds = job.seconds
        finally:
            deque(job.capture.free(), maxlen=0)

    async def _pause_for(self, job: _Job) -> None:
        """Capture the state while nothing is applied, or else encode it into memory, so that no disk is waited for."""
        # At a shutdown, and for the check of a replay, applying stays paused anyway, so a capture would gain nothing.
        stays_paused = self._pauses.is_paused and not self._own_pauses
        started = self._clock.seconds()
        resume = self._pauses.pause()
        self._own_pauses += 1
        try:
            if not stays_paused:
                await self._run_paused(job, job.capture.take())
            if stays_paused or job.capture.obstacle:
                await self._run_paused(job, job.steps)
        finally:
            self._own_pauses -= 1
            resume()
        if not stays_paused and (seconds := self._clock.seconds() - started) >= self._log_from:
            self._log_from = 2 * seconds
            obstacle = job.capture.obstacle
            self._log.warn(
                "node {node} applied no commands for {seconds:.1f} s, while it {did} the state for {purpose}. {advice}",
                node=self._me.node_id,
                seconds=seconds,
                did="encoded" if obstacle else "captured",
                purpose=job.purpose,
                advice=f"It cannot do that in the background, because of {obstacle}" if obstacle else _ADVICE,
            )

    async def _run_paused(self, job: _Job, steps: Iterator[bytes]) -> None:
        """Run steps in slices. Work that fits into one slice is done without waiting."""
        end = self._clock.seconds() + SLICE_SECONDS
        for data in self._timed(job, steps):
            if data:
                job.output.append(data)
            if self._delay or self._clock.seconds() >= end:
                await self._lifecycle.sleep(self._delay)  # no rest as in background work, because callers wait
                end = self._clock.seconds() + SLICE_SECONDS

    def _timed(self, job: _Job, steps: Iterator[bytes]) -> Iterator[bytes]:
        """Run steps, and add their processor time to that of the job."""
        now = self._node.processor_clock
        started = now()
        for data in steps:
            job.seconds += now() - started + self._delay
            yield data
            started = now()
