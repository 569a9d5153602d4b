"""The limit for a silent member is no limit for work: a query may take the whole timeout of its call."""

from __future__ import annotations

from typing import Any, NoReturn

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater

from tests.kits.web.three_nodes import KeysTestCase
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.errors import DeadlineExceeded


class LongQueryTests(KeysTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.result(self.client.put(b"key", b"value"))
        self.seconds, self.runs = 0.0, 0
        query: Any = ApplicationCalls.query

        def late(_result: object, seconds: float) -> NoReturn:
            raise DeadlineExceeded("query", seconds)

        def slowly(*arguments: Any, timeout: float, **options: Any) -> Deferred[bytes]:
            """Work, and give up at the timeout, as a query in SQLite does."""
            self.runs += 1
            working: Deferred[Any] = deferLater(
                self.clock, self.seconds, lambda: query(*arguments, timeout=timeout, **options)
            )
            return working.addTimeout(timeout, self.clock, late)

        self.patch(ApplicationCalls, "query", slowly)

    @pytest.mark.slow
    def test_query_that_fits_into_its_timeout_runs_once(self) -> None:
        self.seconds = 8
        reads = [self.client.get(b"key", stale=stale, timeout=10) for stale in (False, True, False)]
        found = self.result(gatherResults(reads))
        self.assertEqual(([each and each.value for each in found], self.runs), ([b"value"] * 3, 3))

    @pytest.mark.slow
    def test_query_that_takes_too_long_runs_once_and_fails_with_the_error_of_the_node(self) -> None:
        self.seconds = 20
        self.assertEqual(self.error(DeadlineExceeded, self.client.get(b"key", timeout=10), 10).operation, "query")
        self.assertEqual(self.runs, 1)

    @pytest.mark.slow
    def test_member_that_falls_silent_during_or_after_a_long_query_is_left_as_soon_as_any(self) -> None:
        self.seconds = 8
        self.result(self.client.get(b"key"))
        reading = self.client.get(b"key", timeout=60)
        self.wait(5)
        self.seconds, self.frozen = 0, {self.home.node_id}
        self.result(reading, 3.5)

    @pytest.mark.slow
    def test_query_with_a_long_timeout_leaves_a_member_that_is_cut_off_from_the_leader(self) -> None:
        self.cluster.isolate(self.home)
        self.assertIsNotNone(self.result(self.client.get(b"key", timeout=60), 3.5))
