"""
Three nodes on small file systems are written to until the disks are full, and recover by deleting keys (S-10).

Finally another process takes all the remaining space at once, and the nodes are killed and restarted on full disks.

``python -m tests.acceptance.full_disks --megabytes 24`` needs the permission to mount file systems.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Coroutine
from itertools import cycle
from typing import Any

from tests.kits.system import ClusterFailed

from ._harness import SHORT_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._http import NoResponse, Request, Response
from ._keys import Keys
from ._monitor import Violation

__all__ = ["RAFT", "FullDisks", "SmallDisks", "main"]

RAFT = {
    **SHORT_TIMEOUTS,
    "snapshot_logs_since_last": 40,
    "max_in_snapshot_log_to_keep": 4,
    "low_space_bytes": 4 << 20,
}
# Large, so that a few hundred requests fill a disk.
_VALUE_BYTES = 50_000
_WRITERS = 8
_ENOUGH = 200
"""The number of values whose deletion frees enough space."""
_BATCH = 20
"""The number of values to delete before checking whether writes succeed again."""


class SmallDisks:
    """In-memory file systems of a fixed size, mounted at the nodes' directories before the nodes start.

    :param directory: the cluster's directory.
    :raises PermissionError: if this process may not mount.
    """

    def __init__(self, directory: str, nodes: int, size: int) -> None:
        self._mounted: list[str] = []
        for node_id in range(1, nodes + 1):
            path = os.path.join(directory, f"node{node_id}")
            os.makedirs(path)
            done = subprocess.run(
                ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "tmpfs", path], capture_output=True, check=False
            )
            if done.returncode:
                self.unmount()
                raise PermissionError(f"cannot mount a tmpfs: {done.stderr.decode(errors='replace').strip()}")
            self._mounted.append(path)

    def unmount(self) -> None:
        """Unmount the file systems. The processes that use them must have exited."""
        while self._mounted:
            subprocess.run(["umount", self._mounted.pop()], check=True)


class FullDisks:
    """Fills the nodes' disks, and checks that reads continue and that deleting keys restores writes.

    :param rounds: how often the disks are filled.
    """

    def __init__(self, harness: Harness, rounds: int = 2) -> None:
        self._harness = harness
        self._rounds = rounds
        self._acknowledged: dict[str, bytes] = {}
        """The keys and values whose writes were acknowledged."""
        self._to_delete: list[str] = []
        """The keys whose deletion has not been acknowledged yet."""
        self._count = 0

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start()
        pids = self._pids()
        for round_number in range(self._rounds):
            await self._fill()
            await self._read_everything("full")
            deleted, seconds = await self._delete()
            harness.report(f"after {deleted} deletions, {seconds:.1f} s later, writes go on")
            await self._put_one(f"again{round_number}", harness.running[0])
        await self._read_everything("again")
        await self._clear()
        await harness.wait_for_agreement()
        if self._pids() != pids:
            raise Violation("a node was restarted")
        await self._fill_from_outside()
        await harness.wait_for_agreement()
        harness.check_logs(besides=harness.running)  # a full disk is logged as critical

    def _pids(self) -> list[int]:
        processes = [node.process for node in self._harness.cluster.nodes.values()]
        return [process.pid for process in processes if process is not None and process.poll() is None]

    async def _call(self, node_id: int, request: Request) -> Response | None:
        self._harness.check_running()
        try:
            return await self._harness.http.send(node_id, request, timeout=20)
        except NoResponse:
            return None

    async def _fill(self) -> None:
        """Write until a majority is full, and every writer has been refused for several seconds."""
        harness = self._harness
        started = time.monotonic()
        last_success = time.monotonic()
        refused = 0

        async def write(writer: int) -> None:
            nonlocal last_success, refused
            while time.monotonic() - last_success < 4.0:
                self._count += 1
                key = f"key{self._count}"
                code = await self._put_one(key, harness.running[writer % len(harness.running)])
                if code == 200:
                    last_success = time.monotonic()
                else:
                    refused += code == 507
                    await harness.sleep(0.2)
                if time.monotonic() - started > 4 * WAIT_TIMEOUT:
                    raise ClusterFailed("the disks never filled up")

        while True:
            await run_concurrently(map(write, range(_WRITERS)))
            status = [await harness.monitor.status(node_id) for node_id in harness.running]
            full = [each["id"] for each in status if each["full"]]
            if len(full) >= 2 and refused:
                break
            if time.monotonic() - started > WAIT_TIMEOUT:
                raise Violation(f"writes are refused ({refused} with 507), and only the disks of {full} are full")
            last_success = time.monotonic()  # elections have interrupted the writes
        megabytes = sum(map(len, self._acknowledged.values())) / 1e6
        harness.report(
            f"{len(self._acknowledged)} values, {megabytes:.1f} MB, until nodes {full} were full; {refused} refusals"
        )

    async def _put_one(self, key: str, node_id: int) -> int:
        """Put a new key, and return the response's status, or 0 if there is no response."""
        value = key.encode().ljust(_VALUE_BYTES, b".")
        response = await self._call(node_id, self._harness.keys.put(key, value))
        if response is not None and response.code == 200:
            self._acknowledged[key] = value
        return 0 if response is None else response.code

    async def _read_everything(self, when: str) -> None:
        """
        Read every key linearizably at some node, or at the leader if a full node refuses because it lacks entries.
        """
        harness = self._harness
        keys = list(self._acknowledged)

        async def read(reader: int) -> None:
            for at in range(reader, len(keys), _WRITERS):
                key = keys[at]
                node_id = harness.running[at % len(harness.running)]
                end = time.monotonic() + WAIT_TIMEOUT
                request = harness.keys.get(key)
                while (response := await self._call(node_id, request)) is None or response.code >= 421:
                    if response is not None and response.code == 421:
                        node_id = await harness.leader()
                    if time.monotonic() > end:
                        raise Violation(f"{when}: node {node_id} serves no reads: {response}")
                    await harness.sleep(0.2)
                found = harness.keys.entry_in(response, key) if response.code == 200 else None
                if found is None or found.value != self._acknowledged[key]:
                    raise Violation(f"{when}: {key} was acknowledged, and node {node_id} says {response.code}")

        await run_concurrently(map(read, range(_WRITERS)))

    async def _delete_oldest(self, count: int) -> None:
        """Delete the oldest keys, and those whose deletion has failed before, and free their space."""

        async def delete(key: str, node_id: int) -> None:
            response = await self._call(node_id, self._harness.keys.delete(key))
            if response is not None and response.code == 507:
                raise Violation(f"a deletion was refused for lack of space: {response.body!r}")
            if response is not None and response.code < 421:
                self._to_delete.remove(key)

        for key in list(self._acknowledged)[:count]:
            del self._acknowledged[key]
            self._to_delete.append(key)

        keys = list(self._to_delete)
        for at in range(0, len(keys), _WRITERS):
            await run_concurrently(map(delete, keys[at : at + _WRITERS], cycle(self._harness.running)))
        await self._harness.keys.release_space(self._harness)
        await self._harness.sleep(0.5)

    async def _delete(self) -> tuple[int, float]:
        """Delete the oldest keys until writes succeed again. Return the number of deletions and the seconds taken."""
        started, before = time.monotonic(), len(self._acknowledged)
        while True:
            await self._delete_oldest(_BATCH)
            deleted = before - len(self._acknowledged)
            self._count += 1
            if await self._put_one(f"key{self._count}", await self._harness.leader()) == 200:
                return deleted, time.monotonic() - started
            if time.monotonic() - started > 2 * WAIT_TIMEOUT:
                raise Violation(f"after {deleted} deletions there still is no space")

    async def _clear(self) -> None:
        """
        Delete most keys, and continue until no disk is full and no node lags.

        With only just enough free space, the next snapshot could fill a disk again.
        """
        harness, end = self._harness, time.monotonic() + 2 * WAIT_TIMEOUT
        await self._delete_oldest(len(self._acknowledged) * 3 // 4)
        while True:
            found = [await harness.monitor.status(node_id) for node_id in harness.running]
            if not any(each["full"] for each in found) and len({each["last_applied"] for each in found}) == 1:
                return
            if time.monotonic() > end:
                raise Violation("a disk stays full although almost all keys are deleted")
            await self._delete_oldest(_BATCH)

    async def _fill_from_outside(self) -> None:
        """
        Take all free space while the nodes write, then kill and restart them.

        No data may be lost, and starting must not need space. The deletions that follow have only the nodes' reserves
        to work with.
        """
        harness = self._harness
        taken = [os.path.join(node.directory, "taken") for node in harness.cluster.nodes.values()]

        codes: set[int] = set()

        def has_enough() -> bool:
            return len(self._acknowledged) >= _ENOUGH or 507 in codes

        async def write(writer: int) -> None:
            attempts = 0
            while attempts < 32 or not has_enough():
                attempts += 1
                self._count += 1
                codes.add(await self._put_one(f"key{self._count}", harness.running[writer % len(harness.running)]))

        async def take() -> None:
            # Wait until there is enough to delete, or until a small disk is already full.
            stored = -1
            while not has_enough() or stored < len(self._acknowledged) < _ENOUGH:
                stored = len(self._acknowledged)
                await harness.sleep(2.0)
            for _ in range(4):
                for path in taken:
                    _take_all(path)
                await harness.sleep(0.5)

        await run_concurrently([*map(write, range(_WRITERS)), take()])
        for path in taken:
            _take_all(path)
        nodes = harness.running
        harness.kill(nodes)
        harness.restart(nodes)
        await self._wait_until_started()
        await self._read_everything("started on a full disk")
        deleted, seconds = await self._delete()
        harness.report(f"all space was taken at once; after {deleted} deletions, {seconds:.1f} s later, writes go on")
        for path in taken:
            os.remove(path)
        end = time.monotonic() + WAIT_TIMEOUT
        while await self._put_one(f"key{self._count}", await harness.leader()) != 200:
            if time.monotonic() > end:
                raise Violation("writes still fail although there is space again")
            await harness.sleep(0.2)

    async def _wait_until_started(self) -> None:
        """Wait until every node is ready. Only a node that has no space for the snapshot that it needs is excused."""
        harness, end = self._harness, time.monotonic() + WAIT_TIMEOUT
        await harness.cluster.wait_live(harness.running, WAIT_TIMEOUT)
        for node_id in harness.running:
            while reason := (await harness.monitor.status(node_id))["not_ready"]:
                if "no disk space for the snapshot" in reason:
                    harness.report(f"node {node_id} is not ready: {reason}")
                    break
                if time.monotonic() > end:
                    raise Violation(f"node {node_id} is not ready after a start on a full disk: {reason}")
                await harness.sleep(0.2)


def _take_all(path: str) -> None:
    """Write to a file until there is no space."""
    with open(path, "ab", buffering=0) as file:
        for size in (1 << 20, 4096, 1):
            with contextlib.suppress(OSError):
                while True:
                    file.write(bytes(size))


def main(keys: Keys | None = None) -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=48, help="size of each node's file system")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        return _on_small_disks(harness, options.megabytes << 20)

    return run_scenario("full disks", scenario, raft=RAFT, seed=options.seed, deadline=1800, keys=keys)


async def _on_small_disks(harness: Harness, size: int) -> None:
    try:
        disks = SmallDisks(harness.cluster.directory, 3, size)
    except PermissionError as error:
        harness.report(f"skipped: {error}")
        return
    try:
        await FullDisks(harness).run()
    finally:
        harness.kill(harness.running)
        disks.unmount()


if __name__ == "__main__":
    sys.exit(main())
