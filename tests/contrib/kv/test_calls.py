"""Tests for the store's commands and queries at ``POST /v1/calls``."""

from __future__ import annotations

from typing import Any

import cbor2
import pytest
from twisted.internet.defer import Deferred

from tests.contrib.kits.kv.etcd_wire import EtcdCase
from tests.kits.web.wire import Wire, codes_of, replies_of
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._calls.protocol import PART, RESULT
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv._commands import load_result
from zlayer_consensus.daemon._api._clients import _calls
from zlayer_consensus.errors import DomainError

HEADERS = {"Content-Type": "application/cbor", "X-ZLayer-Application": "kv"}
COMMAND, QUERY, STALE_QUERY, WATCH = 0, 1, 2, 4


def call(kind: int, request: Any, timeout_ms: int = 5000) -> list[Any]:
    return [kind, request if isinstance(request, bytes) else kv.encode(request), timeout_ms, 0, 0]


class CallsTests(EtcdCase):
    def batch(self, *calls: list[Any]) -> Wire:
        return self.request("/v1/calls", cbor2.dumps(calls), HEADERS)

    def test_wait_is_refused_by_an_application_that_executes_its_calls_itself(self) -> None:
        self.assertEqual(codes_of(self.batch(call(WATCH, kv.Range(b"a")))), ["invalid_calls"])

    def test_invalid_call_is_not_proposed_and_does_not_fail_the_rest_of_its_batch(self) -> None:
        last = self.lead.metrics().last.index
        wire = self.batch(
            call(COMMAND, b"\2" + b"\x81" * 5000),
            call(COMMAND, kv.AsClient("alice", kv.Grant(5))),
            call(QUERY, kv.Put(b"a")),
            call(COMMAND, kv.Put(b"a")),
        )
        self.assertEqual(codes_of(wire), ["invalid_command", "invalid_command", "domain", ""])
        self.assertEqual(replies_of(wire)[3].log_index, last + 1)

    @pytest.mark.slow
    def test_command_with_too_many_values_is_refused(self) -> None:
        largest = kv.Range(b"a", b"b", 1, 1, kv.Target.VERSION, True, True, True, 1, 1, 1, 1)
        valid = kv.Txn(success=(kv.Txn(success=(largest,) * 127),) * 4)
        too_many = b"\2" + cbor2.dumps({"Txn": {"success": {b"t": [{"Txn": {}}] * 6000}}})
        self.assertEqual(kv.decode(kv.encode(valid)), valid)
        self.assertEqual(self.assertRaises(DomainError, kv.decode, too_many).reason, "invalid_command")

    def test_lease_keepalive_is_served_even_if_the_time_budget_is_used_up(self) -> None:
        """A keepalive that waited behind other batches could let its lease expire."""
        self.patch(TimeBudget, "may_start", lambda *_: True)
        self.patch(TimeBudget, "over", True)
        self.patch(TimeBudget, "wait", lambda *_: Deferred())
        self.assertEqual(codes_of(self.batch(call(COMMAND, kv.KeepAlive(1)))), [""])

    @pytest.mark.slow
    def test_batched_queries_pause_while_the_client_does_not_read(self) -> None:
        for key in "abc":
            self.put(key, bytes(600_000))
        calls = [call(QUERY, kv.Range(b"a", b"z")), *[call(QUERY, kv.Range(b"a"))] * 20]
        wire = self.send("/v1/calls", cbor2.dumps(calls), HEADERS)
        wire.reads = False
        self.cluster.run(0.5)
        self.assertLess(len(wire.value()) + self.sites[self.node.node_id].admission.kept, 3 << 20)
        wire.read_again()
        self.cluster.until(lambda: wire.is_complete)
        replies = replies_of(wire)
        self.assertEqual([each.status for each in replies], [PART, *[RESULT] * 21])
        results: list[Any] = [load_result(each.data, kv.Range(b"a", b"z")) for each in replies[:2]]
        self.assertEqual([each.key for result in results for each in result.kvs], [b"a", b"b", b"c"])

    @pytest.mark.slow
    def test_result_that_is_too_large_for_a_client_is_replaced_by_an_error(self) -> None:
        self.put("a", bytes(2000))
        self.patch(_calls, "MAX_REPLY_BYTES", 1000)
        large = call(QUERY, kv.Range(b"a")), call(COMMAND, kv.Txn(success=(kv.Range(b"a"),)))
        wire = self.batch(*large, call(QUERY, kv.Range(b"b")))
        self.assertEqual(codes_of(wire), ["conversion", "result_unavailable", ""])
