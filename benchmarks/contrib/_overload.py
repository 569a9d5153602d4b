"""Measures what becomes of more calls than a member can run, also beside another checkout."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from benchmarks._measure import OURS, Row
from tests import ROOT
from tests.kits.real_nodes.clusters import Checkout, request_json

__all__ = ["measure_overload"]

_OVERLOADS: Final = (
    ("leader", 200, "commands", 50, 1),
    ("follower", 200, "commands", 50, 1),
    ("leader", 200, "queries", 50, 1),
    ("follower", 50, "queries", 50, 1),
    # The leader can run a whole batch of these within their timeout, so a queue could grow at the follower, where the
    # leader does not see it. That takes half a minute to show.
    ("follower", 75, "commands", 20, 3),
)
"""Where calls are made, how many in a second, their kind, the milliseconds of each, and a factor for the duration."""


def measure_overload(directory: str, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Yield a row for each checkout and each of ``_OVERLOADS``."""
    for number, source in enumerate(filter(None, [str(ROOT), against])):
        with Checkout(f"{directory}/{number}", source, f"{__package__}._slow_calls:application") as cluster:
            cluster.wait_ready()
            name = f"version {cluster.status(0)['version']}" if number else OURS
            for at, rate, calls, cost_ms, factor in _OVERLOADS:
                address = cluster.address((cluster.leader() + (at == "follower")) % 3)
                load = ["work" if calls == "commands" else "look", cost_ms / 1000, rate, factor * seconds]
                outcomes = request_json(address, "/app", load, timeout=factor * seconds + 60)
                yield {"at": f"{at}, {rate} {calls} of {cost_ms} ms a second", "cluster": name, **outcomes}
