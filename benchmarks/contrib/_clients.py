"""Measures puts and gets through Python client libraries, each in its own process."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial

from benchmarks._measure import OURS, Row, measure_in_rounds, summary
from tests import ROOT
from tests.contrib.compat._environment import install
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd, HttpCluster

__all__ = ["Processes", "measure_callers"]

_CALLERS = (
    ("1 thread", "blocking.KeyValueClient", "etcd3", 1, 1),
    ("16 threads", "blocking.KeyValueClient", "etcd3", 1, 16),
    ("8 processes", "blocking.KeyValueClient", "etcd3", 8, 1),
    ("asyncio, 1 at a time", "aio.KeyValueClient", "aetcd", 1, 1),
    ("asyncio, 16", "aio.KeyValueClient", "aetcd", 1, 16),
    ("asyncio, 256", "aio.KeyValueClient", "aetcd", 1, 256),
)
"""The name of each row, our client, that of etcd, the number of processes, and the calls at a time in each."""


class Processes:
    """Processes that make calls on request, as :mod:`._client_load` does."""

    def __init__(self, command: list[str], processes: int, directory: str) -> None:
        self._processes = [
            subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            for _ in range(processes)
        ]

    def measure(self, kind: str, count: int, seconds: float) -> dict[str, float]:
        """Return the figures of one measurement, after a warm-up."""
        self.call(kind, count, seconds / 10)  # so that connections and sessions exist
        return self.call(kind, count, seconds)

    def call(self, kind: str, count: int, seconds: float) -> dict[str, float]:
        """Let each process make ``count`` calls at a time, and return the figures of all."""
        for process in self._processes:
            print(json.dumps([kind, count, seconds]), file=process.stdin, flush=True)
        found = []
        for process in self._processes:
            assert process.stdout is not None
            if not (line := process.stdout.readline()):
                raise ConnectionError(f"a {kind} of {process.args!r} has failed")
            found.append(json.loads(line))
        latencies = [latency for each in found for latency in each["latencies"]]
        client_us = 1e6 * sum(each["cpu"] for each in found) / len(latencies)
        return summary(max(each["seconds"] for each in found), latencies) | {"client_us": client_us}

    def close(self) -> None:
        """End the processes."""
        with ExitStack() as stack:
            for process in self._processes:
                stack.callback(process.kill)
                stack.callback(process.communicate, timeout=20)


class _Program(Processes):
    """Processes in each of which a client is connected to a cluster's leader.

    :param client: its name in :mod:`._client_load`.
    """

    def __init__(self, client: str, server: str, cluster: HttpCluster, processes: int = 1) -> None:
        self.names = {"client": client, "cluster": server}
        python = sys.executable
        if client in ("aetcd", "etcd3"):
            python = install(client)
            code = f"from importlib.metadata import version; print(version({client!r}))"
            self.names["client"] += " " + subprocess.check_output([python, "-c", code], text=True).strip()
        host, port = cluster.address(cluster.leader())
        command = [python, "-m", "benchmarks.contrib._client_load", client, host, str(port)]
        super().__init__(command, processes, str(ROOT))


def measure_callers(directory: str, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each kind of program, with what it gets as a share of what it gets from etcd through gRPC."""
    if Etcd.missing():
        return
    with ExitStack() as stack:
        ours = stack.enter_context(Store(os.path.join(directory, "here")))
        ours.wait_ready()  # otherwise the next cluster may pick the same ports
        etcd = stack.enter_context(Etcd(os.path.join(directory, "etcd")))
        etcd.wait_ready()
        for name, our_client, their_client, processes, count in _CALLERS:
            with (
                closing(_Program(our_client, OURS, ours, processes)) as one,
                closing(_Program(their_client, Etcd.name("gRPC"), etcd, processes)) as other,
            ):
                row: Row = {"callers": name, "peer": "{client} at {cluster}".format(**other.names)}
                for kind in ("put", "get"):  # the puts create the keys
                    measure = partial(_Program.measure, kind=kind, count=count, seconds=seconds)
                    own, theirs = measure_in_rounds({OURS: one, "etcd": other}, rounds, measure)
                    row[f"{kind}_share"] = f"{own['per_second'] / theirs['per_second']:.2f}"
                    row |= {f"{kind}_{key}": own[key] for key in ("per_second", "client_us", "steal_percent")}
                yield row
