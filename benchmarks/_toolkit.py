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
_CALLERS: Final = ((1, "leader"), (64, "leader"), (1000, "leader"), (64, "follower"))


def measure_toolkit(directory: str, rounds: int, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Yield a row for each number of callers, the node in whose process they are, and each setup.

    :param against: another checkout, whose nodes are measured as well.
    """
    clusters: dict[str, Embedded] = {}
    with ExitStack() as stack:
        for name, (application, transport) in _SETUPS.items():
            for source in [None, against] if against else [None]:
                home = f"{directory}/{len(clusters)}"
                cluster = Embedded(home, f"{__package__}._application:{application}", source, transport=transport)
                stack.enter_context(cluster)
                version = cluster.status(cluster.leader())["version"]  # wait, or the next may pick the same ports
                clusters[f"{name}, {version}" if source else name] = cluster
        for count, at in _CALLERS:
            measure = partial(measure_outstanding, outstanding=count, seconds=seconds, at_follower=at == "follower")
            for row in measure_in_rounds(clusters, rounds, measure):
                yield {"callers": count, "at": at, **row}
