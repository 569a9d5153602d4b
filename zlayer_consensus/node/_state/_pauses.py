"""Work for which the state has to stand still: applying pauses, while heartbeats and replication go on."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from twisted.internet.defer import CancelledError

from .._base._context import NodeContext, Part
from ._applied import SLICE_SECONDS, AppliedState

_LONG_SECONDS = 1.0
"""A longer pause is logged."""


class ApplyPauses(Part):
    """Pauses and resumes applying, for everybody who needs the state to stand still.

    :param resume: has the applier go on in a later turn.
    """

    def __init__(self, node: NodeContext, applied: AppliedState, resume: Callable[[], object]) -> None:
        super().__init__(node)
        self._applied = applied
        self._resume = resume
        self._pauses: set[object] = set()
        self._log_from = _LONG_SECONDS

    @property
    def is_paused(self) -> bool:
        """Whether no further entry may be applied."""
        return bool(self._pauses)

    def pause(self) -> Callable[[], None]:
        """Let no further entry be applied until the returned function is called. Calling it again has no effect."""

        def resume() -> None:
            self._pauses.discard(resume)
            if not self._pauses:
                self._resume()

        self._pauses.add(resume)
        return resume

    async def run(self, purpose: str, steps: Iterator[bytes]) -> tuple[list[bytes], float]:
        """Encode a plain state in slices, while nothing is applied; return the output, and the seconds that it took.

        Work that fits into one slice is done without waiting.

        :param purpose: for the log, such as ``a snapshot``.
        :raises CancelledError: if a leader's snapshot has replaced the state meanwhile.
        """
        clock, index, delay = self._clock, self._applied.index, self._node.chunk_sizes.encode_step_seconds
        started = clock.seconds()
        end = started + SLICE_SECONDS
        output = []
        resume = self.pause()
        try:
            for data in steps:
                if data:
                    output.append(data)
                if delay or clock.seconds() >= end:
                    await self._lifecycle.sleep(delay)  # no rest as in other background work: callers wait
                    if self._applied.index != index:
                        raise CancelledError
                    end = clock.seconds() + SLICE_SECONDS
        finally:
            resume()
        seconds = clock.seconds() - started
        if seconds >= self._log_from:
            self._log_from = 2 * seconds
            self._log.warn(
                "node {node} applied no commands for {seconds:.1f} s, while it encoded the state for {purpose}. For a "
                "state of this size, use a Replicated class, which takes snapshots and digests while it applies "
                "commands",
                node=self._me.node_id,
                seconds=seconds,
                purpose=purpose,
            )
        return output, seconds
