"""``watch`` and ``wait_until`` of a client: over HTTP to the nodes' own listeners, on a manual clock."""

from __future__ import annotations

import zlayer_consensus as zc
from tests.kits.applications.queue_machine import CALLS, QUEUE
from tests.kits.cases import waiting_clients


class WaitingTests(waiting_clients.WaitingCases):
    application = QUEUE
    calls = CALLS

    def runs_at(self, node: zc.ConsensusNode) -> int:
        return node.metrics().methods["Matching"].evaluations
