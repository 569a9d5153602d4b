"""Measures how long writes wait while a state machine with many objects takes a snapshot."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any, Final, TypeVar

from tests import ROOT
from tests.kits.applications import large_states
from tests.kits.applications.large_states import FILL_AT_ONCE, Fill, Touch
from tests.kits.real_nodes.clusters import Checkout, request_json
from zlayer_consensus import blocking

from ._measure import OURS, Row, memory, summary

__all__ = ["TIMEOUT", "fill", "measure_large_states", "write_during"]

_T = TypeVar("_T")

_SHAPES: Final = {"frozen dataclasses": "frozen", "mutable dataclasses": "mutable", "dicts with a list": "dicts"}
TIMEOUT: Final = 600.0


def measure_large_states(directory: str, objects: int, against: str | None) -> Iterator[Row]:
    """Yield a row for each shape of objects, and each checkout. The clusters run one after another."""
    for shape, attribute in _SHAPES.items():
        for number, source in enumerate([str(ROOT), *([against] if against else [])]):
            with Checkout(f"{directory}/{attribute}-{number}", source, f"{large_states.__name__}:{attribute}") as nodes:
                nodes.wait_ready()
                name = f"version {nodes.status(0)['version']}" if number else OURS
                yield {"objects": objects, "shape": shape, "cluster": name, **_measure(nodes, attribute, objects)}


def _measure(nodes: Checkout, attribute: str, objects: int) -> Row:
    """Fill the state, and then write while the leader takes a snapshot."""
    fill(nodes, attribute, objects)

    leader = nodes.leader()
    take_snapshot = partial(request_json, nodes.address(leader), "/v1/snapshot", {}, TIMEOUT)
    snapshot, writes = write_during(take_snapshot, nodes, attribute, objects)
    if not snapshot:
        raise ConnectionError("the leader took no snapshot")
    return {
        **writes,
        "snapshot_s": writes["total_s"],
        "size_mb": nodes.status(leader)["snapshot_bytes"] / 1e6,
        "memory_mb": memory(nodes.pid(leader), "VmHWM"),
    }


def _client(nodes: Checkout, attribute: str) -> blocking.ApplicationClient[Any, Any]:
    addresses = [node.client_address for node in nodes.processes.nodes.values()]
    return blocking.ApplicationClient(getattr(large_states, attribute), addresses, timeout=TIMEOUT)


def fill(nodes: Checkout, attribute: str, objects: int) -> None:
    """Create the objects of the application that has this name in ``large_states``."""
    with _client(nodes, attribute) as client:
        for first in range(0, objects, FILL_AT_ONCE):
            client.propose(Fill(first, min(FILL_AT_ONCE, objects - first)))


def write_during(action: Callable[[], _T], nodes: Checkout, attribute: str, objects: int) -> tuple[_T, Row]:
    """Let one client write, one command at a time, while an action runs; return its result, and the figures."""
    random = Random(1)
    latencies: list[float] = []
    with _client(nodes, attribute) as client, ThreadPoolExecutor() as threads:
        client.propose(Touch(0))  # opens the session

        started = time.monotonic()
        running = threads.submit(action)
        while not (running.done() and latencies):
            sent = time.monotonic()
            client.propose(Touch(random.randrange(objects)))
            latencies.append(time.monotonic() - sent)
        seconds = time.monotonic() - started
    return running.result(), {**summary(seconds, latencies), "longest_s": max(latencies), "total_s": seconds}
