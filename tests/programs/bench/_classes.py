"""Measures the commands and queries of classes in the leader's process, also beside those of another checkout."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests import ROOT

from ._clusters import ZLayer, request_json
from ._measure import OURS, Meter, Row, measure_in_rounds

__all__ = ["measure_classes", "measure_overload", "measure_queries"]

_OUTSTANDING: Final = (1, 16, 256)
_FILLED_AT_ONCE: Final = 5000
_QUERIED_ROWS: Final = 1000
_SLOW_SECONDS: Final = 0.05
_OVERLOADS: Final = (
    ("commands", "leader", 10),
    ("commands", "follower", 10),
    ("commands", "follower", 1.5),
    ("queries", "leader", 10),
    ("queries", "follower", 2.5),
)
"""The calls, where they are made, and how many times as many as can run."""
_METHODS: Final = {"command": "take", "query": "left"}


class _Classes(ZLayer):
    """Three nodes of an application in ``_calls``, with so many buckets."""

    def __init__(self, directory: str, source: str, application: str, buckets: int) -> None:
        os.makedirs(modules := f"{directory}-modules")
        shutil.copy(Path(__file__).with_name("_calls.py"), f"{modules}/calls.py")
        # Only the product comes from that checkout, since its tests may be arranged differently.
        os.symlink(os.path.abspath(f"{source}/zlayer_consensus"), f"{modules}/zlayer_consensus")
        path = os.pathsep.join([modules, str(ROOT)])
        super().__init__(directory, application=f"calls:{application}", variables={"PYTHONPATH": path})
        self.buckets = buckets

    def fill(self) -> None:
        self.wait_ready()
        address = self.address(self.leader())
        for first in range(0, self.buckets, _FILLED_AT_ONCE):
            if not request_json(
                address, "/app", ["fill", first, min(first + _FILLED_AT_ONCE, self.buckets)], timeout=60
            ):
                raise ConnectionError("the leader has refused a command")

    def measure(self, method: str, outstanding: int, seconds: float) -> dict[str, float]:
        leader, meter = self.leader(), Meter(self)
        found = request_json(self.address(leader), "/app", [method, self.buckets, outstanding, seconds], timeout=120)
        if not found:
            raise ConnectionError("the calls have not ended")
        return {**found, **meter.per_request(leader, found["count"])}

    def snapshot_pause_ms(self) -> float:
        """Return the latency of the slowest of single commands while the leader takes a snapshot."""
        with ThreadPoolExecutor() as threads:
            first = threads.submit(self.measure, "take", 1, 0.5)
            snapshot = threads.submit(request_json, self.address(self.leader()), "/v1/snapshot", {}, timeout=600)
            longest = first.result()["p999_ms"]
            while not snapshot.done():
                longest = max(longest, self.measure("take", 1, 0.5)["p999_ms"])
        return longest


def measure_classes(
    directory: str, sizes: Sequence[int], rounds: int, seconds: float, against: str | None = None
) -> Iterator[Row]:
    """Yield a row for each state, call, number of outstanding calls and checkout.

    :param sizes: the numbers of items in fields. A database has the first, and only fields of that size get queries.
    """
    yield from _measure(directory, "fields", sizes[0], ["command", "query"], rounds, seconds, against)
    yield from _measure(directory, "database", sizes[0], ["command"], rounds, seconds, against)
    for size in sizes[1:]:
        yield from _measure(directory, "fields", size, ["command"], rounds, seconds, against)


def measure_queries(directory: str, rounds: int, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Yield a row for each number of concurrent queries of a database, and for each checkout."""
    return _measure(directory, "database", _QUERIED_ROWS, ["query"], rounds, seconds, against)


def measure_overload(directory: str, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Yield a row for each checkout and each of ``_OVERLOADS``."""
    for number, source in enumerate(filter(None, [str(ROOT), against])):
        with _Classes(f"{directory}/{number}", source, "fields", 1) as cluster:
            cluster.fill()
            name = f"version {cluster.status(0)['version']}" if number else OURS
            for calls, at, factor in _OVERLOADS:
                address = cluster.address((cluster.leader() + (at == "follower")) % 3)
                rate = round(factor / _SLOW_SECONDS)
                load = ["work" if calls == "commands" else "look", _SLOW_SECONDS, rate, seconds]
                outcomes = request_json(address, "/app", load, timeout=seconds + 60)
                yield {"at": f"{at}, {rate} {calls} a second", "cluster": name, **outcomes}


def _measure(
    directory: str, application: str, size: int, calls: Sequence[str], rounds: int, seconds: float, against: str | None
) -> Iterator[Row]:
    with ExitStack() as stack:
        clusters = dict[str, Any]()
        for source in filter(None, [str(ROOT), against]):
            home = f"{directory}/{application}-{size}-{len(clusters)}"
            cluster = stack.enter_context(_Classes(home, source, application, size))
            cluster.fill()
            clusters[f"version {cluster.status(0)['version']}" if clusters else OURS] = cluster
        state = {"state": "SQLite" if application == "database" else "fields", "items": size}
        for call in calls:
            for count in _OUTSTANDING:
                measure = partial(_Classes.measure, method=_METHODS[call], outstanding=count, seconds=seconds)
                for row in measure_in_rounds(clusters, rounds, measure):
                    if (call, count) == ("command", 1):
                        row["pause_ms"] = clusters[row["cluster"]].snapshot_pause_ms()
                    yield {**state, "call": call, "outstanding": count, **row}
