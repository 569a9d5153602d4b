"""
The harness for all scenarios: a cluster of processes, an HTTP client, a seeded random source and a status monitor.
"""

from __future__ import annotations

import signal
import time
import traceback
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from itertools import pairwise
from random import Random
from typing import Any

from twisted.internet.defer import Deferred, FirstError, gatherResults

from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.system import ClusterFailed

from ._http import HttpClient, NoResponse
from ._keys import Keys
from ._monitor import StatusMonitor
from ._program import run_with_cluster

__all__ = [
    "LONG_TIMEOUTS",
    "SHORT_TIMEOUTS",
    "STEADY_TIMEOUTS",
    "STORAGE",
    "WAIT_TIMEOUT",
    "Harness",
    "run_concurrently",
    "run_scenario",
]

# For scenarios that need quick elections.
SHORT_TIMEOUTS = {"election_timeout_min_ms": 500, "election_timeout_max_ms": 1000, "heartbeat_interval_ms": 100}
# For scenarios in which a short stall must cause no election.
LONG_TIMEOUTS = {"election_timeout_min_ms": 2000, "election_timeout_max_ms": 3000, "heartbeat_interval_ms": 200}
# For scenarios in which no election may happen, even on a busy machine. The first election waits only for the
# difference of the two timeouts, and that after a leader's exit for neither.
STEADY_TIMEOUTS = {"election_timeout_min_ms": 10_000, "election_timeout_max_ms": 11_000, "heartbeat_interval_ms": 200}
# The smallest segments, so that the log has many and some are purged.
STORAGE = {"segment_bytes": 1 << 20}
# A timeout in seconds for anything that takes a few seconds on an idle machine.
WAIT_TIMEOUT = 120.0


class Harness:
    """Controls the cluster of one scenario.

    :param cluster: a cluster whose nodes have not been started.
    :param seed: the seed for all of the scenario's random choices.
    :param report: called with each progress message.
    :param keys: the requests for the cluster's application, if the scenario uses keys.
    """

    def __init__(
        self, cluster: LocalCluster, reactor: Any, seed: int, report: Callable[[str], None], keys: Keys
    ) -> None:
        self.keys = keys
        self.cluster = cluster
        self.reactor = reactor
        self.random = Random(seed)
        self.report = report
        self.http = HttpClient(self.cluster, reactor)
        self.monitor = StatusMonitor(self.http, self.cluster, keys)
        self.paused: set[int] = set()
        """The nodes that are suspended by SIGSTOP."""
        self._down: set[int] = set()
        self.finished = False
        """Set to make the scenario's background tasks finish."""

    async def start(self, count: int = 3) -> None:
        """Start the first nodes, and wait until they are ready."""
        self.cluster.start(count)
        await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)

    async def close(self) -> None:
        """Kill the remaining processes, and close all connections."""
        self.finished = True
        self.kill([node.node_id for node in self.cluster.nodes.values() if node.running])
        await self.http.close()

    async def stop(self, nodes: Collection[int]) -> None:
        """Stop nodes gracefully.

        :raises ClusterFailed: if one does not exit in time, or exits with an unexpected code.
        """
        self._down.update(nodes)
        for node_id in nodes:
            self.cluster.kill(node_id, signal.SIGTERM)
        for node_id in nodes:
            code = await self.wait_for_exit(node_id)
            if code != -signal.SIGTERM:
                last_line = self.cluster.nodes[node_id].last_log_line()
                raise ClusterFailed(f"node {node_id} was sent SIGTERM, and exited with code {code}: {last_line}")

    @property
    def running(self) -> list[int]:
        """The nodes whose process is running and not suspended."""
        return [
            node.node_id for node in self.cluster.nodes.values() if node.running and node.node_id not in self.paused
        ]

    def sleep(self, seconds: float) -> Deferred[None]:
        """Return a Deferred that fires after a while."""
        return self.cluster.sleep(seconds)

    async def until(self, condition: Callable[[], bool], what: str, timeout: float = WAIT_TIMEOUT) -> None:
        """Wait until a condition is true.

        :raises ClusterFailed: on a timeout.
        """
        end = time.monotonic() + timeout
        while not condition():
            self.check_running()
            if time.monotonic() > end:
                raise ClusterFailed(f"timed out after {timeout:g} s waiting for: {what}")
            await self.sleep(0.02)

    def check_running(self) -> None:
        """Check that no node has exited unexpectedly.

        :raises ClusterFailed: if one has.
        """
        for node in self.cluster.nodes.values():
            if node.process is not None and not node.running and node.node_id not in self._down:
                code = node.process.returncode
                raise ClusterFailed(f"node {node.node_id} ended with exit code {code}: {node.last_log_line()}")

    def expect_exit(self, node_id: int) -> None:
        """Allow a node to exit by itself from now on."""
        self._down.add(node_id)

    # Faults

    def kill(self, nodes: Collection[int]) -> None:
        """Kill nodes simultaneously, so that none has time to notice that the others are gone."""
        self._down.update(nodes)
        processes = [self.cluster.nodes[node_id].process for node_id in nodes]
        for process in processes:
            assert process is not None
            process.send_signal(signal.SIGKILL)
        for process in processes:
            assert process is not None
            process.wait()
        self.paused.difference_update(nodes)

    def restart(self, nodes: Collection[int]) -> None:
        """Restart nodes with their existing data."""
        for node_id in nodes:
            self.cluster.restart(node_id)
        self._down.difference_update(nodes)

    def pause(self, node_id: int) -> None:
        """Suspend a node's process. The kernel keeps its connections open, and accepts new ones."""
        self.cluster.kill(node_id, signal.SIGSTOP)
        self.paused.add(node_id)

    def unpause(self, node_id: int) -> None:
        """Resume a suspended process."""
        self.cluster.kill(node_id, signal.SIGCONT)
        self.paused.discard(node_id)

    async def wait_for_exit(self, node_id: int) -> int:
        """Wait until a node has exited, and return its exit code."""
        node = self.cluster.nodes[node_id]
        self.expect_exit(node_id)
        await self.until(lambda: not node.running, f"node {node_id} to exit")
        assert node.process is not None
        return int(node.process.returncode)

    async def leader(self, besides: int | None = None) -> int:
        """Wait for a leader, and return its id."""
        return await self.cluster.leader(WAIT_TIMEOUT, besides)

    # Final checks

    async def wait_for_agreement(self, nodes: Collection[int] | None = None) -> tuple[int, str]:
        """Wait until the nodes have applied the same index, and check that their digests match. Return both."""
        end = time.monotonic() + WAIT_TIMEOUT
        while True:
            started = time.monotonic()
            found = {}
            for node_id in self.running if nodes is None else nodes:
                try:
                    status = await self.monitor.status(node_id)
                    contents = self.keys.contents(status)
                    found[node_id] = (status["last_applied"], contents.digest) if contents else (-node_id, "replaced")
                except NoResponse as error:
                    found[node_id] = (-node_id, str(error))
            if len({index for index, _ in found.values()}) == 1:
                break
            if time.monotonic() > end:
                raise ClusterFailed(f"the nodes did not reach the same index: {found}")
            # A node hashes all its keys for a status, so leave it most of the time to catch up.
            await self.sleep(max(0.1, 3 * (time.monotonic() - started)))
        if len(set(found.values())) != 1:
            raise ClusterFailed(f"the nodes' contents differ: {found}")
        return next(iter(found.values()))

    def check_logs(self, besides: Collection[int] = (), bug: str = "") -> None:
        """Check that no node has logged a traceback, and that only those in ``besides`` have critical messages.

        :param bug: a text in the line before a traceback that is intended.
        :raises ClusterFailed: if one has.
        """
        for node in self.cluster.nodes.values():
            with open(node.log_path, encoding="utf-8", errors="replace") as file:
                for number, (previous, line) in enumerate(pairwise(["", *file]), 1):
                    is_intended = bool(bug) and bug in previous
                    bad = ("Traceback" in line and not is_intended) or "Unhandled" in line
                    if bad or ("#critical]" in line and node.node_id not in besides):
                        raise ClusterFailed(f"{node.log_path}:{number}: {line.strip()}")


async def run_concurrently(coroutines: Iterable[Coroutine[Any, Any, Any]]) -> list[Any]:
    """Run coroutines concurrently, and return their results. The first failure cancels the others and is raised."""
    running = [Deferred.fromCoroutine(each) for each in coroutines]
    try:
        results: list[Any] = await gatherResults(running, consumeErrors=True)
    except FirstError as first:
        first.subFailure.raiseException()
        raise
    finally:
        for each in running:
            each.cancel()
    return results


def run_scenario(
    name: str,
    scenario: Callable[[Harness], Coroutine[Any, Any, None]],
    *,
    raft: Mapping[str, Any],
    deadline: float,
    seed: int = 1,
    storage: Mapping[str, Any] = STORAGE,
    keys: Keys | None = None,
    application: str = "",
    make_cluster: Callable[..., LocalCluster] = LocalCluster,
) -> int:
    """Run a scenario as a program, and return the exit code. The directories are kept after a failure.

    :param deadline: seconds after which the scenario fails.
    :param keys: by default those of the state machine in ``_keys``.
    :param application: by default that of ``keys``.
    """
    started = time.monotonic()
    keys = keys or Keys()
    application = application or keys.application

    def report(text: str) -> None:
        print(f"[{time.monotonic() - started:7.2f}] {text}", flush=True)

    async def run(cluster: LocalCluster, reactor: Any) -> None:
        harness = Harness(cluster, reactor, seed, report, keys)
        try:
            await scenario(harness)
        except Exception as error:
            if not isinstance(error, ClusterFailed):
                traceback.print_exc()
            raise
        finally:
            await harness.close()
        report("passed")

    print(f"{name}: seed {seed}", flush=True)
    return run_with_cluster(
        name, run, raft=raft, storage=storage, application=application, deadline=deadline, make_cluster=make_cluster
    )
