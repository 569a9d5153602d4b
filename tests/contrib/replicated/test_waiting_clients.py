"""``watch`` and ``wait_until`` of the client of a class, over HTTP and on a manual clock."""

from __future__ import annotations

from itertools import cycle
from math import inf

import zlayer_consensus as zc
from tests.contrib.kits.applications.queue_class import Queue
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from tests.kits.applications.queue_machine import DURING_EVALUATION
from tests.kits.cases import waiting_clients


class WaitingTests(waiting_clients.WaitingCases, ClassTestCase):
    application = calls = Queue

    def runs_at(self, node: zc.ConsensusNode) -> int:
        return node.metrics().methods["matching"].calls

    def test_query_that_never_returns_ends_the_wait_of_a_thread(self) -> None:
        DURING_EVALUATION.append(lambda: spend(inf))
        self.addCleanup(DURING_EVALUATION.clear)
        error = self.cluster.error(self.wait(self.make_without_loop()), zc.CallFailed, 6)
        self.assertEqual(error.exception, "TimeoutError")

    def test_query_that_never_returns_ends_the_wait_behind_a_balancer(self) -> None:
        self.balance(cycle([1, 2, 3]))
        self.put("job")
        self.cluster.result(self.wait(client := self.make()))
        self.put()
        DURING_EVALUATION.append(lambda: spend(inf))
        self.addCleanup(DURING_EVALUATION.clear)
        self.assertEqual(self.cluster.error(self.wait(client), zc.CallFailed, 30).exception, "TimeoutError")
