"""Which calls of the store's client share a request."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred, gatherResults

from tests.contrib.kits.kv.store_clients import StoreTestCase
from tests.kits.web.three_nodes import record_requests
from zlayer_consensus.errors import (
    DomainError,
)


class BatchTests(StoreTestCase):
    over_http = True

    def setUp(self) -> None:
        super().setUp()
        self.result(self.client.put(b"first", b""))
        self.requests = record_requests(self)

    def sizes(self) -> list[int]:
        return [len(each) for each in self.requests]

    @pytest.mark.slow
    def test_first_call_is_sent_at_once_and_later_calls_are_batched(self) -> None:
        calls: list[Deferred[Any]] = [self.client.get(b"first")]
        self.assertEqual(self.sizes(), [1])
        calls += [self.client.put(b"a", b""), self.client.get(b"none", stale=True), self.client.get(b"a", revision=99)]
        self.assertEqual(self.error(DomainError, calls.pop()).reason, "future_revision")
        found, put, missing = self.result(gatherResults(calls))
        self.assertEqual((found.key, put.version, missing, self.sizes()), (b"first", 1, None, [1, 3]))

    @pytest.mark.slow
    def test_large_calls_and_keepalives_are_not_batched(self) -> None:
        lease = self.result(self.client.lease(2).grant())
        self.frozen = {self.home.node_id}
        self.requests.clear()
        calls = [self.client.put(b"a", bytes(size)) for size in (1, 1, 100_000, 1)]
        self.assertEqual([len(each.data) > 100_000 for (each,) in self.requests], [False, True])
        self.wait(0.1)
        calls += [self.client.get(b"a") for _ in range(1000)]  # type: ignore[misc]
        self.wait(2.7)
        self.assertTrue(lease.alive)
        self.result(gatherResults(calls))
