"""Measures commands that are proposed in the leader's process."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from tests.kits.real_nodes.clusters import ZLayer, request_json

from ._measure import Meter
from ._programs import Programs

__all__ = ["Embedded", "measure_outstanding", "missing_pysyncobj"]


class Embedded(ZLayer):
    """Nodes of this project whose application proposes.

    :param application: as in a configuration file. The nodes import it from their own checkout.
    """

    def __init__(self, directory: str, application: str, source: str | None = None, *, transport: str = "") -> None:
        super().__init__(directory, source=source, application=application, transport=transport)

    def propose(self, node: int, outstanding: int, seconds: float) -> Any:
        return request_json(self.address(node), "/app", [outstanding, seconds], timeout=seconds + 60)


def missing_pysyncobj() -> str:
    """Return installation advice if PySyncObj is not installed, and otherwise an empty string."""
    return "" if find_spec("pysyncobj") else "PySyncObj is not installed; `make venv` does it"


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
