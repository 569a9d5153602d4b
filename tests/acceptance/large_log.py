"""
Checks the start time, memory use and operation of a node whose log is much larger than its memory.

``python -m tests.acceptance.large_log --entries 10000000``
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import time
from random import Random
from typing import Any

from tests.kits.applications.configured import Total
from tests.kits.system import ClusterFailed
from zlayer_consensus._encoding import cbor
from zlayer_consensus.node._state._sessions import SessionTable
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogWrite, Membership, RecoveredState, SnapshotPoint
from zlayer_consensus.storage import FileLogStore, FileStateMachine, InlineExecutor
from zlayer_consensus.testing.crashes._logs import outcome

from ._harness import SHORT_TIMEOUTS, WAIT_TIMEOUT, Harness, run_scenario
from ._monitor import Violation

__all__ = ["APPLICATION", "RAFT", "STORAGE", "LargeLog", "fill", "fill_stopped", "main", "open_unsealed"]

APPLICATION = "tests.kits.applications.configured:total"
RAFT = {**SHORT_TIMEOUTS, "snapshot_policy": "never", "max_in_snapshot_log_to_keep": 1 << 40}
STORAGE = {"segment_bytes": 16 << 20}
ENTRY_BYTES = 128
"""The encoded size of a command."""
MEGABYTES = 150
"""The most memory that a node's process may use."""
UNSEALED_SECONDS = 2.0
"""The time limit for opening a million entries in an unsealed segment."""
_BATCH = 10_000
_ELAPSED_MS = 3_600_000
_RECORD = 300
"""The number of entries in one write, which is as many as fit in one message."""


def fill(log: FileLogStore, start: RecoveredState, entries: int, batch: int = _BATCH) -> Total:
    """Append commands to a log that is open, all of them committed; return the application that has applied them.

    Memory does not grow with their number.
    """
    random = Random(1)
    payload = cbor.dumps(random.randbytes(ENTRY_BYTES - 2))
    assert len(payload) == ENTRY_BYTES
    total = Total()
    term, index = start.hard_state.term, start.last.index
    last = index + entries
    command = int(EntryKind.COMMAND)
    while index < last:
        count = min(batch, last - index)
        made = [Entry.make(index + n, term, command, payload, elapsed_ms=_ELAPSED_MS) for n in range(1, count + 1)]
        index += count
        outcome(log.write(LogWrite(entries=tuple(made), hard_state=HardState(term, start.hard_state.voted_for, index))))
    total.count, total.length = entries, entries * (ENTRY_BYTES - 2)
    return total


def fill_stopped(directory: str, entries: int, segment_bytes: int) -> tuple[int, int]:
    """Append commands to the log of a node that was stopped, and take a snapshot.

    :return: the number of commands that the application then has, and the sum of their lengths.
    """
    executor = InlineExecutor()
    log = FileLogStore(directory, 1, executor=executor, segment_bytes=segment_bytes)
    start = outcome(log.open())
    total = fill(log, start, entries)
    outcome(log.close())
    store = FileStateMachine(directory, total, executor=executor)
    outcome(store.open())
    last = Entry.make(start.last.index + entries, start.hard_state.term, EntryKind.COMMAND).id
    point = SnapshotPoint(last, Membership.decode(start.configs[-1].payload), elapsed_ms=_ELAPSED_MS)
    writer = store.writer(point)
    for chunk in [*SessionTable().snapshot(), *total.snapshot()]:
        outcome(writer.write(chunk))
    outcome(writer.publish())
    outcome(store.close())
    return total.count, total.length


def open_unsealed(directory: str, entries: int) -> float:
    """Make a log with one unsealed segment, and return the best of three times for opening it, in seconds."""

    def store() -> FileLogStore:
        return FileLogStore(directory, 1, executor=InlineExecutor(), segment_bytes=max(1 << 20, 256 * entries))

    log = store()
    outcome(log.open())
    outcome(log.write(LogWrite(hard_state=HardState(1, 1, 0))))
    fill(log, RecoveredState(HardState(1, 1, 0)), entries, batch=_RECORD)
    outcome(log.close())
    seconds = []
    for _ in range(3):
        log = store()
        started = time.perf_counter()
        found = outcome(log.open())
        seconds.append(time.perf_counter() - started)
        outcome(log.close())
        if found.last.index != entries:
            raise Violation(f"the log has {found.last.index} entries instead of {entries}")
    return min(seconds)


class LargeLog:
    """Fills the log of a stopped node, and starts the node twice.

    :param entries: commands in the log.
    :param segment_bytes: the segment size that the node is configured with.
    """

    def __init__(self, harness: Harness, entries: int, segment_bytes: int = STORAGE["segment_bytes"]) -> None:
        self._harness = harness
        self._entries = entries
        self._segment_bytes = segment_bytes
        self.peak = 0.0
        """The node's peak memory use in megabytes."""

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start(1)
        await harness.stop([1])
        data = os.path.join(harness.cluster.nodes[1].directory, "data")
        started = time.monotonic()
        count, length = fill_stopped(data, self._entries, self._segment_bytes)
        size = sum(os.path.getsize(os.path.join(data, "wal", name)) for name in os.listdir(f"{data}/wal"))
        harness.report(
            f"{self._entries} entries of {ENTRY_BYTES} bytes, {size / 1e6:.0f} MB, written in "
            f"{time.monotonic() - started:.0f} s"
        )
        for number in range(1, 3):
            started = time.monotonic()
            harness.restart([1])
            await harness.cluster.wait_ready([1], timeout=WAIT_TIMEOUT)
            ready = time.monotonic() - started
            if await self._total("POST", bytes(10)) != count + number:
                raise Violation("a command was not applied to the recovered state")
            if await self._total("GET") != [count + number, length + 10 * number]:
                raise Violation("the recovered state is wrong")
            status = (await harness.http.call(1, "GET", "/v1/status")).value
            if status["purged"] or status["last"]["index"] < self._entries:
                raise Violation(f"the log is from {status['purged']} to {status['last']}")
            self.peak = max(self.peak, self._peak())
            started = time.monotonic()
            await harness.stop([1])
            harness.report(
                f"start {number}: ready after {ready:.1f} s with {status['last']['index']} entries, at most "
                f"{self.peak:.0f} MB of memory, stopped within {time.monotonic() - started:.1f} s"
            )
        harness.check_logs()
        if self.peak > MEGABYTES:
            raise Violation(f"the node took {self.peak:.0f} MB, and {MEGABYTES} are allowed")

    async def _total(self, method: str, body: bytes | None = None) -> Any:
        response = await self._harness.http.call(1, method, "/app/total", body, timeout=60)
        if response.code != 200:
            raise ClusterFailed(f"{method} /app/total: {response.code} {response.body!r}")
        return response.value

    def _peak(self) -> float:
        process = self._harness.cluster.nodes[1].process
        assert process is not None
        with open(f"/proc/{process.pid}/status", encoding="ascii") as file:
            [line] = [line for line in file if line.startswith("VmHWM:")]
        return int(line.split()[1]) * 1024 / 1e6


def main() -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=10_000_000)
    parser.add_argument("--unsealed", type=int, default=1_000_000, help="entries of a log that is not sealed")
    options = parser.parse_args()
    needed = 200 * (options.entries + options.unsealed) + (2 << 30)
    free = shutil.disk_usage(tempfile.gettempdir()).free
    if free < needed:
        print(f"{needed >> 20} MiB are needed in {tempfile.gettempdir()}, and {free >> 20} are free", file=sys.stderr)
        return 1

    async def scenario(harness: Harness) -> None:
        await LargeLog(harness, options.entries).run()
        directory = os.path.join(harness.cluster.directory, "unsealed")
        seconds = open_unsealed(directory, options.unsealed)
        harness.report(f"a log of {options.unsealed} entries that is not sealed was opened in {seconds:.2f} s")
        if seconds > UNSEALED_SECONDS * options.unsealed / 1_000_000:
            raise Violation(f"that is more than {UNSEALED_SECONDS:g} s for a million")

    deadline = 600 + options.entries / 2000
    return run_scenario("large-log", scenario, raft=RAFT, storage=STORAGE, application=APPLICATION, deadline=deadline)


if __name__ == "__main__":
    sys.exit(main())
