"""Measures what becomes of more calls than a member can run, also beside another checkout."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tests import ROOT

from ._clusters import Checkout, request_json
from ._measure import OURS, Row

__all__ = ["measure_overload"]

_SLOW_SECONDS: Final = 0.05
_OVERLOADS: Final = (
    ("commands", "leader", 10),
    ("commands", "follower", 10),
    ("commands", "follower", 1.5),
    ("queries", "leader", 10),
    ("queries", "follower", 2.5),
)
"""The calls, where they are made, and how many times as many as can run."""


def measure_overload(directory: str, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Yield a row for each checkout and each of ``_OVERLOADS``."""
    for number, source in enumerate(filter(None, [str(ROOT), against])):
        with Checkout(f"{directory}/{number}", source, f"{__package__}._slow_calls:application") as cluster:
            cluster.wait_ready()
            name = f"version {cluster.status(0)['version']}" if number else OURS
            for calls, at, factor in _OVERLOADS:
                address = cluster.address((cluster.leader() + (at == "follower")) % 3)
                rate = round(factor / _SLOW_SECONDS)
                load = ["work" if calls == "commands" else "look", _SLOW_SECONDS, rate, seconds]
                outcomes = request_json(address, "/app", load, timeout=seconds + 60)
                yield {"at": f"{at}, {rate} {calls} a second", "cluster": name, **outcomes}
