"""The Rust crate's production setup: a state machine with typed commands, the file stores, and HTTP between nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final

from ._measure import Row, measure_in_rounds
from ._propose import Embedded, measure_outstanding

__all__ = ["measure_toolkit"]

_SETUPS: Final = {"typed, HTTP": ("typed", "http"), "typed, stream": ("typed", "stream"), "bytes, stream": ("raw", "")}
_CALLERS: Final = (1, 64, 1000)


def measure_toolkit(directory: str, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each number of callers in the leader's process, and each setup."""
    clusters = {}
    with ExitStack() as stack:
        for number, (name, (application, transport)) in enumerate(_SETUPS.items()):
            cluster = Embedded(f"{directory}/{number}", application=application, transport=transport)
            clusters[name] = stack.enter_context(cluster)
            cluster.leader()  # wait, or the next cluster may pick the same ports
        for count in _CALLERS:
            measure = partial(measure_outstanding, outstanding=count, seconds=seconds)
            for row in measure_in_rounds(clusters, rounds, measure):
                yield {"callers": count, **row}
