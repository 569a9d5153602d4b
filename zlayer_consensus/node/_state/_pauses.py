"""Work for which the state has to stand still: applying pauses, while heartbeats and replication go on."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from twisted.internet.defer import CancelledError

from .._context import NodeContext, Part
from ._applied import SLICE_SECONDS, AppliedState

_LONG_SECONDS = 1.0
"""A longer pause is logged."""


class Pauses(Part):
    """Encodes the state of a ``FunctionStateMachine`` in slices, for a snapshot or a digest.

    :param resume: has the applier go on in a later turn.
    """

    def __init__(self, node: NodeContext, applied: AppliedState, resume: Callable[[], object]) -> None:
        super().__init__(node)
        self._applied = applied
        self._resume = resume
        self._log_from = _LONG_SECONDS

    async def run(self, purpose: str, steps: Iterator[bytes]) -> tuple[list[bytes], float]:
        """Take all steps before another entry is applied; return their output, and how many seconds that took.

        Work that fits into one slice is done without waiting.

        :param purpose: for the log, such as ``a snapshot``.
        :raises CancelledError: if a leader's snapshot has replaced the state meanwhile.
        """
        clock, index, delay = self._clock, self._applied.index, self._node.chunk_sizes.encode_step_seconds
        started = clock.seconds()
        end = started + SLICE_SECONDS
        output = []
        waited = False
        self._applied.holds += 1
        try:
            for data in steps:
                if data:
                    output.append(data)
                if delay or clock.seconds() >= end:
                    waited = True
                    await self._lifecycle.sleep(delay)  # no rest as in other background work: callers wait
                    if self._applied.index != index:
                        raise CancelledError
                    end = clock.seconds() + SLICE_SECONDS
        finally:
            self._applied.holds -= 1
            if waited:
                self._resume()
        seconds = clock.seconds() - started
        if seconds >= self._log_from:
            self._log_from = 2 * seconds
            self._log.warn(
                "node {node} applied no commands for {seconds:.1f} s, while it encoded the state for {purpose}. For a "
                "state of this size, use zlayer_consensus.sqlite, which takes snapshots and digests while it "
                "applies commands",
                node=self._me.node_id,
                seconds=seconds,
                purpose=purpose,
            )
        return output, seconds
