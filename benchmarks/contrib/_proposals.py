"""Measures the commands of a class that are proposed in the leader's process, compared with PySyncObj."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final

from benchmarks._measure import OURS, Row, measure_in_rounds
from benchmarks._programs import Programs
from benchmarks._propose import Embedded, measure_outstanding, missing_pysyncobj

__all__ = ["measure_proposals"]

OUTSTANDING: Final = (1, 16, 256, 1000, 4000)
_APPLICATION: Final = f"{__package__}._counter:application"


def measure_proposals(directory: str, rounds: int, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Measure each number of outstanding proposals several times, alternating between the clusters; yield the medians.

    :param directory: for the data of all clusters.
    :param against: another checkout, whose nodes are measured as well.
    """
    clusters: dict[str, Embedded | Programs] = {}
    with ExitStack() as stack:
        clusters[OURS] = stack.enter_context(Embedded(f"{directory}/here", _APPLICATION))
        clusters[OURS].leader()  # wait, or the next cluster may pick the same ports
        if against:
            other = stack.enter_context(Embedded(f"{directory}/against", _APPLICATION, against))
            clusters[f"version {other.status(other.leader())['version']}"] = other
        if not missing_pysyncobj():
            clusters["PySyncObj"] = stack.enter_context(Programs(f"{directory}/pysyncobj", "_pysyncobj", "defaults"))
        for count in OUTSTANDING:
            measure = partial(measure_outstanding, outstanding=count, seconds=seconds, may_fail=True)
            for row in measure_in_rounds(clusters, rounds, measure):
                yield {"outstanding": count, **row}
