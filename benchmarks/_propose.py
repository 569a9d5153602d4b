"""Measures commands that are proposed in the leader's process, compared with PySyncObj."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

from tests.kits.real_nodes.clusters import ZLayer, request_json

from ._measure import OURS, Meter, Row, measure_in_rounds
from ._programs import Programs

__all__ = ["OUTSTANDING", "Embedded", "measure_outstanding", "measure_proposals", "missing_pysyncobj"]

OUTSTANDING: Final = (1, 16, 256, 1000, 4000)


class Embedded(ZLayer):
    """Nodes of this project whose application proposes."""

    def __init__(
        self,
        directory: str,
        source: str | None = None,
        *,
        module: str = "_application",
        application: str = "application",
        transport: str = "",
    ) -> None:
        name = f"{__package__}.{module}:{application}"  # the nodes import it from their own checkout
        super().__init__(directory, source=source, application=name, transport=transport)

    def propose(self, node: int, outstanding: int, seconds: float) -> Any:
        return request_json(self.address(node), "/app", [outstanding, seconds], timeout=seconds + 60)


def missing_pysyncobj() -> str:
    """Return installation advice if PySyncObj is not installed, and otherwise an empty string."""
    return "" if find_spec("pysyncobj") else "PySyncObj is not installed; `make venv` does it"


def measure_proposals(directory: str, rounds: int, seconds: float, against: str | None = None) -> Iterator[Row]:
    """Measure each number of outstanding proposals several times, alternating between the clusters; yield the medians.

    :param directory: for the data of all clusters.
    :param against: another checkout, whose nodes are measured as well.
    """
    clusters: dict[str, Embedded | Programs] = {}
    with ExitStack() as stack:
        clusters[OURS] = stack.enter_context(Embedded(f"{directory}/here"))
        clusters[OURS].leader()  # wait, or the next cluster may pick the same ports
        if against:
            other = stack.enter_context(Embedded(f"{directory}/against", against))
            clusters[f"version {other.status(other.leader())['version']}"] = other
        if not missing_pysyncobj():
            clusters["PySyncObj"] = stack.enter_context(Programs(f"{directory}/pysyncobj", "_pysyncobj", "defaults"))
        for count in OUTSTANDING:
            measure = partial(measure_outstanding, outstanding=count, seconds=seconds, may_fail=True)
            for row in measure_in_rounds(clusters, rounds, measure):
                yield {"outstanding": count, **row}


def measure_outstanding(
    cluster: Embedded | Programs, outstanding: int, seconds: float, may_fail: bool = False, at_follower: bool = False
) -> dict[str, float]:
    """Measure one round, after a warm-up.

    :param may_fail: whether the caller reports failed commands. Otherwise they end the benchmark.
    """
    leader = cluster.leader()
    node = (leader + at_follower) % cluster.nodes
    cluster.propose(node, outstanding, seconds / 5)
    meter = Meter(cluster)
    found = cluster.propose(node, outstanding, seconds)
    if not isinstance(found, dict) or (found.get("failed") and not may_fail):
        raise RuntimeError(f"{type(cluster).__name__} has not proposed: {found}")
    return {**found, **meter.per_request(leader, found["count"])}
