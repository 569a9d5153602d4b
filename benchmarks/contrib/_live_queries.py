"""Measures many different live queries of one asyncio client. The nodes import this module for its classes."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from benchmarks._measure import Row, memory
from tests import ROOT
from tests.kits.real_nodes.clusters import ZLayer
from zlayer_consensus import aio
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

__all__ = ["measure_live_queries"]

_WRITERS: Final = 16
_SAMPLES: Final = 50
_ELSEWHERE: Final = -1
_TIMEOUT: Final = 300.0


@dataclass
class Fields(replicated.Replicated):
    texts: dict[int, str] = field(default_factory=dict)

    @replicated.command
    def say(self, first: int, count: int, text: str) -> None:
        self.texts.update(dict.fromkeys(range(first, first + count), text))

    @replicated.query
    def text(self, room: int) -> str:
        return self.texts.get(room, "")


class SQLite(ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE texts (room INTEGER PRIMARY KEY, text TEXT)"}

    @replicated.command
    def say(self, first: int, count: int, text: str) -> None:
        self.db.executemany("REPLACE INTO texts VALUES (?, ?)", [(first + each, text) for each in range(count)])

    @replicated.query
    def text(self, room: int) -> str:
        return "".join(text for (text,) in self.db.execute("SELECT text FROM texts WHERE room = ?", [room]))


def measure_live_queries(directory: str, count: int, seconds: float) -> Iterator[Row]:
    """Yield a row for fields, and one for SQLite."""
    for kind in (Fields, SQLite):
        name, path = kind.__name__, {"PYTHONPATH": str(ROOT)}
        with ZLayer(f"{directory}/{name}", application=f"{__name__}:{name}", variables=path) as cluster:
            cluster.wait_ready()
            yield {"state": name, "queries": count, **asyncio.run(_Run(cluster, kind, count).measure(seconds))}


class _Run:
    """One client writes at the leader. Another has the live queries, at a follower."""

    def __init__(self, cluster: ZLayer, kind: Any, count: int) -> None:
        self._cluster, self._kind, self._count = cluster, kind, count
        leader = cluster.leader()
        self._member = (leader + 1) % 3
        addresses = ["{}:{}".format(*cluster.address((leader + each) % 3)) for each in range(3)]
        self._writer = aio.ApplicationClient(kind, addresses, timeout=_TIMEOUT)
        self._reader = aio.ApplicationClient(kind, addresses[1:], discover=False)
        self._wanted, self._missing, self._arrived = "", count, asyncio.Event()

    async def measure(self, seconds: float) -> dict[str, float]:
        async with self._writer, self._reader, asyncio.timeout(_TIMEOUT), asyncio.TaskGroup() as tasks:
            await self._write_elsewhere(seconds)  # to warm up
            found = {"alone_per_second": await self._write_elsewhere(seconds)}
            before = memory(self._cluster.pid(self._member))
            followers = [tasks.create_task(self._follow(room)) for room in range(self._count)]
            await self._arrived.wait()
            evaluations = await self._evaluations()
            found["kb_each"] = 1000 * (memory(self._cluster.pid(self._member)) - before) / self._count
            found["per_second"] = await self._write_elsewhere(seconds)
            found["evaluations"] = await self._evaluations() - evaluations
            delays = [await self._deliver(each % self._count, 1, f"sample {each}") for each in range(_SAMPLES)]
            found["p50_ms"], found["max_ms"] = 1000 * statistics.median(delays), 1000 * max(delays)
            await self._evaluations()
            self._cluster.processes.kill(self._member + 1)
            killed = time.monotonic()
            await self._deliver(0, self._count, "after the kill")
            found["caught_up_s"] = time.monotonic() - killed
            for each in followers:
                each.cancel()
        return found

    async def _follow(self, room: int) -> None:
        async for text in self._reader.watch(self._kind.text(room)):
            self._missing -= text == self._wanted
            if not self._missing:
                self._arrived.set()

    async def _evaluations(self) -> int:
        """Wait until all queries wait at the member; return how many evaluations it has made."""
        while (counts := (await self._reader.status()).methods["text"]).live_queries < self._count:
            await asyncio.sleep(0.1)
        return counts.evaluations

    async def _write_elsewhere(self, seconds: float) -> float:
        """Return the rate of writes that no query has read."""
        started, count = time.monotonic(), 0

        async def write() -> None:
            nonlocal count
            while time.monotonic() < started + seconds:
                await self._writer.propose(self._kind.say(_ELSEWHERE, 1, str(count := count + 1)))

        await asyncio.gather(*(write() for _ in range(_WRITERS)))
        return count / (time.monotonic() - started)

    async def _deliver(self, first: int, count: int, text: str) -> float:
        """Write to some rooms; return the seconds from the acknowledgement until all have the result."""
        self._wanted, self._missing = text, count
        self._arrived.clear()
        await self._writer.propose(self._kind.say(first, count, text))
        acknowledged = time.monotonic()
        await self._arrived.wait()
        return time.monotonic() - acknowledged
