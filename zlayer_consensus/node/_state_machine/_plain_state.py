"""Snapshots and digests of a ``FunctionStateMachine``, whose state is one object that ``apply`` changes in place.

Applying pauses only while the state is *captured*: copied as far as later commands could change it. The capture is then
encoded in the background. Heartbeats and replication go on throughout, because both steps are divided into slices.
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
    :param steps: an iterator that encodes the capture, a little in each step.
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
        """The pause after each step. It is 0 except in simulations."""
        self._own_pauses = 0
        """How many jobs are pausing the applying of entries now."""
        self._log_from = _LONG_SECONDS
        """The length from which a pause is logged. It grows with each one that is logged."""
        self._snapshot: _Job | None = None
        self.seconds = 0.0
        """The processor time of the last snapshot or digest that was completed; 0 before the first."""

    @property
    def progress(self) -> str:
        """A text about the snapshot under way, which changes as long as that advances; empty if there is none."""
        job = self._snapshot
        if job is None:
            return ""
        return f"has written {job.size:,} bytes of its snapshot, in {job.seconds:.1f} s of processor time"

    def snapshot(self, worked: Callable[[float], object]) -> Iterator[bytes | Deferred[None]]:
        """Yield the chunks of the state as it is at the first step, as ``IStateMachine.snapshot`` does.

        :param worked: is called with the processor seconds, once the snapshot is complete.
        """
        capture = self._machine.capture(checks=True)
        job = _Job("a snapshot", capture, self._machine.snapshot_steps(capture))
        self._snapshot = job
        try:
            with closing(self._run(job)) as items:
                for item in items:
                    if isinstance(item, Deferred):
                        yield item
                    elif item:
                        job.size += len(item)
                        yield item
                    else:
                        # The step had no output. An empty chunk would be saved, so yield a fired Deferred instead.
                        yield succeed(None)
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
        """Yield the output of each step, and Deferreds that the consumer has to wait for.

        The capture runs in a coroutine of its own, so that a slow consumer does not prolong the pause.
        """
        try:
            yield Deferred.fromCoroutine(self._pause_for(job))
            while job.output:
                yield job.output.popleft()
            for steps in (job.steps, job.capture.free()):
                for data in self._timed(job, steps):
                    yield data
                    if self._delay:
                        yield self._lifecycle.sleep(self._delay)
                    # Let another job's capture go first. It holds up commands, whereas nobody waits for this work.
                    while self._own_pauses:
                        yield self._lifecycle.sleep(SLICE_SECONDS)
            self.seconds = job.seconds
        finally:
            for _ in job.capture.free():  # if the job has ended early, free the rest of the capture at once
                pass

    async def _pause_for(self, job: _Job) -> None:
        """Pause the applying of entries, and capture the state.

        If the state cannot be captured, encode it during the pause. The output is kept in memory, so that the pause
        does not have to wait for the disk.
        """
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

        if not stays_paused:
            self._log_long_pause(job, self._clock.seconds() - started)

    def _log_long_pause(self, job: _Job, seconds: float) -> None:
        if seconds < self._log_from:
            return
        self._log_from = 2 * seconds

        obstacle = job.capture.obstacle
        if obstacle:
            did = "encoded"
            advice = f"It cannot do that in the background, because of {obstacle}"
        else:
            did = "captured"
            advice = _ADVICE
        self._log.warn(
            "node {node} applied no commands for {seconds:.1f} s, while it {did} the state for {purpose}. {advice}",
            node=self._me.node_id,
            seconds=seconds,
            did=did,
            purpose=job.purpose,
            advice=advice,
        )

    async def _run_paused(self, job: _Job, steps: Iterator[bytes]) -> None:
        """Run steps in slices. Work that fits into one slice is done without waiting."""
        end = self._clock.seconds() + SLICE_SECONDS
        for data in self._timed(job, steps):
            if data:
                job.output.append(data)
            if self._delay or self._clock.seconds() >= end:
                # Unlike background work, this only yields to the reactor and does not rest, because commands wait.
                await self._lifecycle.sleep(self._delay)
                end = self._clock.seconds() + SLICE_SECONDS

    def _timed(self, job: _Job, steps: Iterator[bytes]) -> Iterator[bytes]:
        """Run steps, and add their processor time to that of the job."""
        now = self._node.processor_clock
        started = now()
        for data in steps:
            job.seconds += now() - started + self._delay
            yield data
            started = now()
