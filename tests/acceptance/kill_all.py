"""
All nodes are killed at once under load and restarted. No acknowledged write may be lost or applied twice.

``python -m tests.acceptance.kill_all --rounds 10``
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Coroutine, Sequence
from typing import Any

from tests.kits.applications.keys import Entry
from tests.kits.system import ClusterFailed

from ._clients import RETRYABLE, Client, Register
from ._harness import SHORT_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._http import NoResponse
from ._keys import Keys
from ._monitor import Violation

__all__ = ["RAFT", "KillAll", "main"]

# Snapshots and purges happen between the kills, too.
RAFT = {**SHORT_TIMEOUTS, "snapshot_logs_since_last": 500, "max_in_snapshot_log_to_keep": 100}
_PAGE = 1000


class KillAll:
    """Kills all nodes repeatedly, while each client writes its own keys, once each.

    :param rounds: how often all nodes are killed, on the same data directories.
    :param writers: the number of concurrent writers.
    :param acks: the minimum number of acknowledged writes between two kills.
    """

    def __init__(self, harness: Harness, rounds: int, writers: int = 16, acks: int = 300) -> None:
        self._harness = harness
        self._rounds = rounds
        self._writers = [Client(harness) for _ in range(writers)]
        self._acks = acks
        self._registers: dict[str, Register] = {}
        self._acknowledged = 0
        self.recoveries: list[float] = []

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start()
        await run_concurrently([writer.open() for writer in self._writers])
        started = time.monotonic()
        await run_concurrently(
            [self._kill_repeatedly(), *(self._write(number, each) for number, each in enumerate(self._writers))]
        )
        duration = time.monotonic() - started
        for node_id in harness.running:
            await self._read_all(node_id)
        index, digest = await harness.wait_for_agreement()
        status = await harness.monitor.status(harness.running[0])
        contents, written = harness.keys.contents(status), len(self._registers)
        if contents != (digest, written, written):
            raise Violation(f"{written} keys were written once each, but the state has {contents}")
        harness.check_logs()
        retries = sum(writer.retries for writer in self._writers)
        harness.report(f"{self._acknowledged} writes in {duration:.0f} s, {retries} retries; {digest} at index {index}")

    async def _write(self, name: int, client: Client) -> None:
        number = 0
        while not self._harness.finished:
            number += 1
            register = Register(f"client {name}/{number:06d}")
            self._registers[register.key] = register
            await client.put(register)
            self._acknowledged += 1

    async def _kill_repeatedly(self) -> None:
        harness = self._harness
        for round_ in range(1, self._rounds + 1):
            await self._progress(self._acks)
            await harness.sleep(harness.random.uniform(0, 0.3))
            before = self._acknowledged
            harness.kill(list(harness.cluster.nodes))
            started = time.monotonic()
            harness.restart(list(harness.cluster.nodes))
            # Each writer may have had one acknowledgement in flight when the nodes were killed.
            await self._progress(len(self._writers) + 1)
            self.recoveries.append(time.monotonic() - started)
            await harness.cluster.wait_ready(timeout=WAIT_TIMEOUT)
            for node_id in harness.running:
                await self._read_all(node_id)
            harness.report(
                f"round {round_}: killed all after {before} acknowledged writes; writing again "
                f"{self.recoveries[-1]:.2f} s after the restart; every one is there at every node"
            )
        harness.finished = True

    async def _progress(self, more: int) -> None:
        wanted = self._acknowledged + more
        await self._harness.until(lambda: self._acknowledged >= wanted, f"{wanted} acknowledged writes")

    async def _read_all(self, node_id: int) -> None:
        """Read all keys linearizably from one node, and check them."""
        expected = {key for key, register in self._registers.items() if register.acknowledged}
        found: Counter[str] = Counter()
        start = ""
        while page := await self._page(node_id, start):
            for entry in page:
                key = entry.key.decode()
                register = self._registers.get(key)
                if register is None:
                    raise Violation(f"node {node_id} has a key that nobody wrote: {key}")
                register.check_read(entry, 1, f"node {node_id}")
                found[key] += 1
            if len(page) < _PAGE:
                break
            start = page[-1].key.decode() + "\0"
        missing = sorted(expected - set(found))
        if missing:
            raise Violation(f"node {node_id} lost {len(missing)} acknowledged writes, among them {missing[:5]}")
        if found and max(found.values()) > 1:
            raise Violation(f"node {node_id} lists {found.most_common(1)[0]} times")

    async def _page(self, node_id: int, start: str) -> Sequence[Entry]:
        end = time.monotonic() + WAIT_TIMEOUT
        request = self._harness.keys.scan(start, _PAGE)
        while True:
            try:
                response = await self._harness.http.send(node_id, request, timeout=20)
            except NoResponse as error:
                problem = str(error)
            else:
                if response.code == 200:
                    return self._harness.keys.entries_in(response)
                problem = f"{response.code} {response.body!r}"
                if response.code not in RETRYABLE:
                    raise ClusterFailed(f"node {node_id}, {request.path}: {problem}")
            if time.monotonic() > end:
                raise ClusterFailed(f"node {node_id}, {request.path}: {problem}, for {WAIT_TIMEOUT:g} s")
            await self._harness.sleep(0.1)


def main(keys: Keys | None = None) -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--writers", type=int, default=16)
    parser.add_argument("--acks", type=int, default=1000, help="acknowledged writes between two kills")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        return KillAll(harness, options.rounds, options.writers, options.acks).run()

    deadline = 300 + 120 * options.rounds
    return run_scenario("kill-all", scenario, raft=RAFT, seed=options.seed, deadline=deadline, keys=keys)


if __name__ == "__main__":
    sys.exit(main())
