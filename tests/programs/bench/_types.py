"""What declared types cost: calls of a class beside commands of bytes, and a snapshot of many objects."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from ._measure import Row, measure_in_rounds
from ._propose import Embedded, measure_outstanding
from ._sizes import snapshot_and_stalls

__all__ = ["measure_types"]

_OUTSTANDING = 1000
"""So many commands share the cost of messages and syncs, which leaves that of the commands themselves."""


def measure_types(directory: str, objects: int, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for commands of bytes, and one for dataclasses, with the snapshot of a state of ``objects``."""
    with Embedded(f"{directory}/bytes", application="raw") as raw:
        raw.leader()  # wait, or the next cluster may pick the same ports
        with Embedded(f"{directory}/dataclasses", application="limiter") as declared:
            clusters = {"bytes": raw, "dataclasses": declared}
            measure = partial(measure_outstanding, outstanding=_OUTSTANDING, seconds=seconds)
            of_bytes, of_dataclasses = measure_in_rounds(clusters, rounds, measure)
    with Embedded(f"{directory}/state", application="limiter", nodes=1) as single:
        single.fill(objects)
        snapshot = snapshot_and_stalls(single)
    yield of_bytes
    yield {**of_dataclasses, "objects": objects, **snapshot}
