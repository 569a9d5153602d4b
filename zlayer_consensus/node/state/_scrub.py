"""Rereads all files slowly in the background, so that damage is found while other members still have the data."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import CancelledError, Deferred

from ...errors import ConsensusError, StorageCorrupt
from ...storage.interfaces import ILogStore, IStateMachineStore, ScrubStep
from .._context import NodeContext, Part
from .._metrics import ScrubMetrics

_CHUNK_BYTES = 256 << 10
"""Bytes that are read at once. A write waits for one such chunk at most."""
_FIRST_PASS_AFTER = 60.0
"""The first pass starts this many seconds after the start at the latest. The start itself has enough to read."""


class Scrubber(Part):
    """Makes passes over the log and the snapshots, at a bounded rate, with a pause between two passes.

    Damage in the log or in the newest snapshot stops the node. Damage in an older snapshot, which the node does not
    need, is only logged and shown in the metrics.
    """

    def __init__(self, node: NodeContext, log_store: ILogStore, store: IStateMachineStore) -> None:
        super().__init__(node)
        config = node.config
        self._log_store = log_store
        self._store = store
        self._rate = config.scrub_bytes_per_second
        self._chunk_bytes = min(_CHUNK_BYTES, max(1, self._rate))
        self._pause = config.scrub_interval
        self._task: Deferred[None] | None = None
        self._passes = 0
        self._bytes = 0
        self._path = ""
        self._finished_ms = 0
        self._damaged: dict[str, str] = {}
        """By path: the damage that the present pass has found, or the last one between two passes."""

    def start(self) -> None:
        """Start scrubbing, unless scrubbing is off."""
        if self._rate and self._task is None:
            self._task = Deferred.fromCoroutine(self._run())
            _ = self._task.addErrback(self._ended)

    def stop(self) -> None:
        """Stop scrubbing."""
        if self._task is not None:
            self._task.cancel()

    def _ended(self, failure: Any) -> None:
        if not self._lifecycle.running or failure.check(CancelledError):
            return
        if not isinstance(failure.value, ConsensusError):
            self._log.failure("Scrubbing failed", failure)
        self._lifecycle.fail(failure.value)

    async def _run(self) -> None:
        await self._lifecycle.sleep(min(self._pause, _FIRST_PASS_AFTER))
        while True:
            before, self._damaged = self._damaged, {}
            for store in (self._log_store, self._store):
                await self._scrub(store, before)
            self._path = ""
            self._passes += 1
            self._finished_ms = int(self._wall_clock() * 1000)
            await self._lifecycle.sleep(self._pause)

    async def _scrub(self, store: ILogStore | IStateMachineStore, before: dict[str, str]) -> None:
        done = False
        while not done:
            step: ScrubStep = await store.scrub(self._chunk_bytes)
            done = step.done
            self._bytes += step.size
            self._path = step.path
            if step.damage is not None:
                self._report(step.damage, before)
            await self._lifecycle.sleep(step.size / self._rate)

    def _report(self, damage: StorageCorrupt, before: dict[str, str]) -> None:
        self._damaged[damage.path] = str(damage)
        if before.get(damage.path) != str(damage):
            self._log.critical("{damage}; it is part of an older snapshot, which the node does not need", damage=damage)

    def metrics(self) -> ScrubMetrics | None:
        """Return the progress and the findings, or None if scrubbing is off."""
        if not self._rate:
            return None
        damaged = tuple(self._damaged.values())
        return ScrubMetrics(self._passes, self._bytes, self._path, self._finished_ms, damaged)
