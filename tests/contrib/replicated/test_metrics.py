"""The metrics that only a node with a class has.

``python -m tests.contrib.replicated.test_metrics`` writes their list into ``docs/contrib/class-reference.rst``.
"""

from __future__ import annotations

from typing import Any

from msgspec import structs
from prometheus_client import Metric
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.applications.keys import KEYS
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.metrics import table, write_table
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._api._monitoring._metrics import NodeCollector
from zlayer_consensus.status import ReleaseStatus, Status, TaskStatus

PAGE = DOCS / "contrib" / "class-reference.rst"


def collected(status: Status) -> list[Metric]:
    """Return the metrics of a node that has this status."""
    node: Any = FakeNode(KEYS)
    node.metrics = lambda: status
    return list(NodeCollector(node, Components()).collect())


def families() -> list[Metric]:
    """Return the metrics that the status of a class adds."""
    plain = FakeNode(KEYS).metrics()
    of_class = structs.replace(
        plain,
        tasks={"_ship": TaskStatus(1, failing=1)},
        pending_timers=0,
        state_bytes=0,
        release=ReleaseStatus("id", pending=("first",)),
    )
    common = {family.name for family in collected(plain) if family.samples}
    return [family for family in collected(of_class) if family.samples and family.name not in common]


class DocumentationTests(SynchronousTestCase):
    def test_documented_metrics_are_up_to_date(self) -> None:
        self.assertTrue(
            PAGE.read_text(encoding="utf-8").endswith(table(families())),
            "docs/contrib/class-reference.rst is out of date: run python -m tests.contrib.replicated.test_metrics",
        )


if __name__ == "__main__":
    write_table(PAGE, families())
