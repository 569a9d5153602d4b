"""Measures how long writes wait while a state machine with many objects takes a snapshot."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Final

from tests import ROOT
from tests.kits.applications import large_states
from tests.kits.applications.large_states import FILL_AT_ONCE, Fill, Touch
from tests.kits.real_nodes.clusters import Checkout, request_json
from zlayer_consensus import blocking

from ._measure import OURS, Row, memory, summary

__all__ = ["measure_large_states"]

_SHAPES: Final = {"frozen dataclasses": "frozen", "mutable dataclasses": "mutable", "dicts with a list": "dicts"}
_TIMEOUT: Final = 600.0


def measure_large_states(directory: str, objects: int, against: str | None) -> Iterator[Row]:
    """Yield a row for each shape of objects, and each checkout. The clusters run one after another."""
    for shape, attribute in _SHAPES.items():
        for number, source in enumerate([str(ROOT), *([against] if against else [])]):
            with Checkout(f"{directory}/{attribute}-{number}", source, f"{large_states.__name__}:{attribute}") as nodes:
                nodes.wait_ready()
                name = f"version {nodes.status(0)['version']}" if number else OURS
                yield {"objects": objects, "shape": shape, "cluster": name, **_measure(nodes, attribute, objects)}


def _measure(nodes: Checkout, attribute: str, objects: int) -> Row:
    """Fill the state, and then let one client write, one command at a time, while the leader takes a snapshot."""
    addresses = ["{}:{}".format(*nodes.address(node)) for node in range(nodes.nodes)]
    application, random, latencies = getattr(large_states, attribute), Random(1), list[float]()
    with (
        blocking.ApplicationClient(application, addresses, timeout=_TIMEOUT) as client,
        ThreadPoolExecutor() as threads,
    ):
        for first in range(0, objects, FILL_AT_ONCE):
            client.propose(Fill(first, min(FILL_AT_ONCE, objects - first)))
        leader, started = nodes.leader(), time.monotonic()
        snapshot = threads.submit(request_json, nodes.address(leader), "/v1/snapshot", {}, _TIMEOUT)
        while not (snapshot.done() and latencies):
            sent = time.monotonic()
            client.propose(Touch(random.randrange(objects)))
            latencies.append(time.monotonic() - sent)
        seconds = time.monotonic() - started
    if not snapshot.result():
        raise ConnectionError("the leader took no snapshot")
    return {
        **summary(seconds, latencies),
        "longest_s": max(latencies),
        "snapshot_s": seconds,
        "size_mb": nodes.status(leader)["snapshot_bytes"] / 1e6,
        "memory_mb": memory(nodes.pid(leader), "VmHWM"),
    }
