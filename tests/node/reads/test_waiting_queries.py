"""Tests for ``watch``, and for ``wait_until`` with a query."""

from __future__ import annotations

import zlayer_consensus as zc
from tests.kits.applications.queue_machine import CALLS, QUEUE
from tests.kits.cases import waiting_queries


class WaitingTests(waiting_queries.WaitingCases):
    application = QUEUE
    calls = CALLS

    def runs_at(self, node: zc.ConsensusNode) -> int:
        return node.metrics().methods["Matching"].evaluations
