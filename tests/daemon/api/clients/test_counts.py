"""What only the daemon sees of a call is in the node's figures: results that no client takes, and ``check_client``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import cbor2

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.node_cluster import problems_of
from tests.kits.web.hosts import client_resource
from tests.kits.web.wire import Wire, codes_of, replies_of
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._calls.live_protocol import Changes, Wait, decode_results, encode_changes
from zlayer_consensus._calls.protocol import ANY_IN_JSON, RESULT, CallKind
from zlayer_consensus.daemon._api._clients import _calls, _json_calls, _live_queries
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site

LIMIT = 1000


@dataclass(frozen=True)
class Write(zc.Command[Any]):
    size: int


@dataclass(frozen=True)
class Read(zc.Query[Any]):
    size: int


def result_of(_state: object, call: Write | Read) -> object:
    """Return a text of about that size; for 0, a mapping that JSON cannot express."""
    return "x" * call.size or {1: "a", "1": "b"}


def check_client(_client: str, write: Write) -> None:
    if write.size == -1:
        raise zc.DomainError("closed")
    if write.size == -2:
        raise KeyError("bug")


TYPES = zc.declare_raft_types(Write, client_commands=Write, client_queries=Read)
APPLICATION = function_application([], result_of, types=TYPES, query=result_of, check_client=check_client)


class CountTests(ApplicationTestCase):
    def setUp(self) -> None:
        self.node = self.start(APPLICATION, 1)
        clock = self.cluster.clock
        budget = TimeBudget(clock)
        self.site = client_site(parse(BOOTSTRAP), clock, 40, budget)
        client_resource(self.node, APPLICATION, clock, Components(site=self.site), budget=budget).serve_at(self.site)
        for module in (_calls, _json_calls, _live_queries):
            self.patch(module, "MAX_REPLY_BYTES", LIMIT)

    def call(self, kind: CallKind, data: bytes, application: str = "*") -> Wire:
        body = cbor2.dumps([[int(kind), data, 5000, 0, 0]])
        head = (
            "POST /v1/calls HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/cbor\r\n"
            f"X-ZLayer-Application: {application}\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        wire = Wire(self.site, head.encode() + body)
        self.cluster.until(lambda: wire.is_complete)
        wire.hang_up()
        return wire

    def has_live_result(self, query: bytes, application: str = "*") -> bool:
        changes = encode_changes(Changes(b"", 0, [Wait(1, query, b"")], []))
        [reply] = replies_of(self.call(CallKind.WATCH, changes, application))
        _, [result] = decode_results(reply.data)
        return result.status == RESULT

    def failures(self) -> dict[str, int]:
        found = {name: each.failed for name, each in self.node.metrics().methods.items() if each.failed}
        self.assertEqual(problems_of(self.node, "calls_fail").keys(), found.keys())
        return found

    def test_result_that_is_too_large_for_a_client_is_counted(self) -> None:
        read = TYPES.client_query_codec.encode(Read(2 * LIMIT))
        write = TYPES.client_command_codec.encode(Write(2 * LIMIT))
        self.assertEqual(codes_of(self.call(CallKind.QUERY, read)), ["conversion"])
        self.assertEqual(codes_of(self.call(CallKind.COMMAND, write)), ["result_unavailable"])
        self.assertFalse(self.has_live_result(read))
        self.assertEqual(self.failures(), {"Read": 2, "Write": 1})

    def test_result_that_has_no_json_or_too_much_of_it_is_counted(self) -> None:
        for size in (0, LIMIT - 1):  # the quotes exceed the limit
            read = b'{"Read": {"size": %d}}' % size
            write = b'{"Write": {"size": %d}}' % size
            self.assertEqual(codes_of(self.call(CallKind.QUERY, read, ANY_IN_JSON)), ["conversion"])
            self.assertEqual(codes_of(self.call(CallKind.COMMAND, write, ANY_IN_JSON)), ["result_unavailable"])
            self.assertFalse(self.has_live_result(read, ANY_IN_JSON))
        self.assertEqual(self.failures(), {"Read": 4, "Write": 2})

    def test_live_query_has_the_same_limit_as_any_other(self) -> None:
        read = TYPES.client_query_codec.encode(Read(LIMIT - 3))
        self.assertEqual(codes_of(self.call(CallKind.QUERY, read)), [""])
        self.assertTrue(self.has_live_result(read))
        self.assertEqual(self.failures(), {})

    def test_mistake_of_a_client_is_no_failure_of_the_application(self) -> None:
        self.assertEqual(codes_of(self.call(CallKind.QUERY, b'{"Read": {"size": "a"}}', ANY_IN_JSON)), ["conversion"])
        self.assertEqual(self.failures(), {})

    def test_refusal_and_exception_of_check_client_are_counted(self) -> None:
        for size in (-1, -2):
            self.call(CallKind.COMMAND, TYPES.client_command_codec.encode(Write(size)))
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.assertEqual(self.failures(), {"Write": 1})
        self.assertEqual(self.node.metrics().methods["Write"].refused, 1)
