"""Tests for etcd's JSON API, from request bytes to response bytes, on a simulated cluster."""

import gc
import json
import socket
import tempfile
import weakref
from pathlib import Path
from typing import Any

import pytest
from twisted.internet import tcp
from twisted.internet.address import IPv4Address
from twisted.internet.defer import fail
from twisted.internet.testing import MemoryReactor

from tests.contrib.kits.kv.etcd_wire import NATIVE, EtcdCase, b64
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.web.sessions import session_headers
from tests.kits.web.wire import Wire
from zlayer_consensus import errors
from zlayer_consensus._access.admission import ABORTS_PER_TURN, RequestKind
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus.contrib.kv import MAX_LEASES
from zlayer_consensus.contrib.kv._model import MAX_KEY_BYTES
from zlayer_consensus.daemon._api._web import _access

ALL = {"key": "AA==", "range_end": "AA=="}


def without_header(value: dict[str, Any]) -> dict[str, Any]:
    return {name: each for name, each in value.items() if name != "header"}


class KeyTests(EtcdCase):
    @pytest.mark.slow
    def test_put_range_and_delete_respond_in_etcd_format(self) -> None:
        first, second = str(self.put("a", "1")), str(self.put("a", "2"))
        kv = {"key": "YQ==", "create_revision": first, "mod_revision": second, "version": "2", "value": "Mg=="}
        header = {
            "cluster_id": str(int.from_bytes(self.node.cluster_id[:8])),
            "member_id": str(self.node.node_id),
            "revision": second,
            "raft_term": str(self.node.metrics().term),
        }
        for prefix in ("/v3", "/v3beta", "/v3alpha"):
            wire = self.request(f"{prefix}/kv/range", {"key": "YQ=="})
            self.assertEqual(wire.json, {"header": header, "kvs": [kv], "count": "1"})
            self.assertFalse(wire.is_chunked)
        deleted = self.call("kv/deleterange", {"key": "YQ==", "prevKv": True})
        self.assertEqual(without_header(deleted), {"deleted": "1", "prev_kvs": [kv]})
        for path in ("kv/deleterange", "kv/range"):
            self.assertEqual(without_header(self.call(path, {"key": "YQ=="})), {})

    @pytest.mark.slow
    def test_value_of_1536_kib_is_accepted_and_larger_ones_are_refused(self) -> None:
        key, value = "k" * MAX_KEY_BYTES, bytes(3 << 19)
        self.put(key, value)
        self.assertEqual(self.call("kv/range", {"key": b64(key)})["kvs"][0]["value"], b64(value))
        for size in (1600 << 10, 3 << 20):
            wire = self.request("kv/put", {"key": "YQ==", "value": b64(bytes(size))})
            self.assertEqual((wire.status, wire.json["message"]), (400, "etcdserver: request is too large"))

    def test_nested_transaction_returns_nested_responses(self) -> None:
        create = {
            "compare": [{"key": "YQ==", "target": "CREATE", "create_revision": "0"}],
            "success": [{"request_put": {"key": "YQ==", "value": "MQ=="}}],
        }
        txn = {"compare": [{"key": "YQ==", "target": "VALUE", "value": "MQ=="}], "failure": [{"request_txn": create}]}
        response = self.call("kv/txn", txn)
        put = {"response_put": {"header": {"revision": response["header"]["revision"]}}}
        nested = {"response_txn": {"header": {}, "succeeded": True, "responses": [put]}}
        self.assertEqual(without_header(response), {"responses": [nested]})
        self.assertEqual(without_header(self.call("kv/txn", txn)), {"succeeded": True})

    @pytest.mark.slow
    def test_large_range_is_streamed(self) -> None:
        for number in range(5):
            self.put(f"k{number}", bytes(600_000))
        for options, keys, more in (({}, 5, None), ({"limit": 4, "serializable": True}, 4, True)):
            wire = self.request("kv/range", ALL | options)
            self.assertTrue(wire.is_chunked)
            self.assertEqual([kv["key"] for kv in wire.json["kvs"]], [b64(f"k{each}") for each in range(keys)])
            self.assertEqual((wire.json["count"], wire.json.get("more")), ("5", more))

    @pytest.mark.slow
    def test_streamed_range_pauses_while_the_client_does_not_read(self) -> None:
        """The response is aborted if the reader stalls for too long, or if its revision is compacted meanwhile."""
        last = max(self.put(f"k{number}", bytes(600_000)) for number in range(7))
        resumed, stalled, compacted, disconnected = wires = [self.send("kv/range", ALL) for _ in range(4)]
        for wire in wires:
            wire.reads = False
        self.cluster.run(1)
        self.assertEqual([len(wire.chunks) for wire in wires], [1] * 4)
        disconnected.hang_up()
        resumed.read_again()
        self.cluster.until(lambda: resumed.is_complete)
        self.assertEqual(len(resumed.json["kvs"]), 7)
        self.call("kv/compaction", {"revision": self.put("k6")})
        self.cluster.run(0.5)
        compacted.read_again()
        self.cluster.until(lambda: compacted.aborted)
        self.assertEqual((int(resumed.json["header"]["revision"]), stalled.aborted), (last, False))
        self.cluster.run(60, step=0.1)
        self.assertEqual([(wire.aborted, len(wire.chunks)) for wire in (stalled, compacted)], [(True, 1)] * 2)

    @pytest.mark.slow
    def test_range_accepts_the_sort_options_and_field_spellings_that_etcd_accepts(self) -> None:
        for key, value in ("a3", "b1", "c2"):
            self.put(key, value)
        for fields, keys in (
            ({"sort_target": "VALUE"}, "bca"),
            ({"sortTarget": 4, "sortOrder": 2, "limit": "2"}, "ac"),
            ({"sort_order": "DESCEND", "limit": -1, "revision": None, "unknown": [{}]}, "cba"),
            ({"sort_order": 9, "sort_target": 9, "min_mod_revision": 3}, "bc"),
            ({"key": "Yg==", "range_end": "YQ=="}, ""),
            ({"key": "Y\ng==\n"}, "bc"),
        ):
            found = self.call("kv/range", ALL | fields).get("kvs", [])
            self.assertEqual([kv["key"] for kv in found], [b64(key) for key in keys], fields)

    def test_write_in_a_session_is_applied_once(self) -> None:
        session = self.call("/v1/sessions", {}, {"Content-Type": "application/json"})
        headers = NATIVE | session_headers(session)
        for node in self.cluster.nodes.values():
            response = self.call("kv/put?timeout=3", {"key": "YQ=="}, headers, node)
            self.assertEqual(response["header"]["revision"], "2")


class ErrorTests(EtcdCase):
    def test_invalid_requests_get_etcd_errors_and_do_not_change_the_store(self) -> None:
        put, too_deep = {"request_put": {"key": "Yg=="}}, dict[str, Any]()
        for _ in range(100):
            too_deep = {"success": [{"request_txn": too_deep}]}
        delete = {"request_txn": {"failure": [{"request_delete_range": {"key": "YQ==", "range_end": "AA=="}}]}}
        future = {"request_range": {"key": "YQ==", "revision": 9}}
        self.call("lease/grant", {"ID": 1, "TTL": 60})
        for path, body, status, code, text in (
            ("kv/put", b"", 400, 3, "etcdserver: key is not provided"),
            ("kv/deleterange", {"range_end": "AA=="}, 400, 3, "etcdserver: key is not provided"),
            ("kv/put", {"key": "YQ==", "ignore_value": True}, 400, 3, "etcdserver: key not found"),
            ("kv/put", {"key": "YQ==", "lease": 9}, 404, 5, "etcdserver: requested lease not found"),
            ("kv/put", {"key": b64(bytes(5000))}, 400, 3, "etcdserver: request is too large"),
            ("kv/put", {"key": "YQ"}, 400, 3, "key must be a string in base64"),
            ("kv/put", {"key": "ü"}, 400, 3, "key must be a string in base64"),
            ("kv/put", {"key": "YQ==", "lease": 5.0}, 400, 3, "lease must be an integer"),
            ("kv/put", {"key": "YQ==", "lease": str(1 << 63)}, 400, 3, "lease must be an integer"),
            ("kv/put", {"key": "YQ==", "prev_kv": 1}, 400, 3, "prev_kv must be true or false"),
            ("kv/put", b"[]", 400, 3, "the body must be an object"),
            ("kv/range", {"key": "YQ==", "sort_order": "UP"}, 400, 3, "sort_order must be one of"),
            ("kv/txn", b"[" * 10_000, 400, 3, "the body is not valid JSON"),
            ("kv/txn", b'{"a":%b}' % (b"1" * 4000), 400, 3, "the body is not valid JSON"),
            ("kv/txn", {"compare": [{}] * 100_000}, 400, 3, "etcdserver: request is too large"),
            ("kv/txn", {"success": [put, {}]}, 400, 3, "success[1] must have exactly one of"),
            ("kv/txn", {"success": [put, delete]}, 400, 3, "etcdserver: duplicate key given in txn request"),
            ("kv/txn", {"success": [delete, put]}, 400, 3, "etcdserver: duplicate key given in txn request"),
            ("kv/txn", {"failure": [future] * 129}, 400, 3, "etcdserver: too many operations in txn request"),
            ("kv/txn", too_deep, 400, 3, "etcdserver: too many operations in txn request"),
            ("kv/txn", {"success": [put, future]}, 400, 11, "etcdserver: mvcc: required revision is a future"),
            ("lease/grant", {"ID": 1}, 400, 9, "etcdserver: lease already exists"),
            ("lease/grant", {"TTL": 9_000_000_001}, 400, 11, "etcdserver: too large lease TTL"),
            ("auth/authenticate", {"name": "a"}, 400, 9, "etcdserver: authentication is not enabled"),
            ("kv/nothing", {}, 404, 5, "there is nothing"),
            ("kv/range", None, 405, 12, "this path does not support"),
        ):
            wire = self.request(path, body)
            self.assertEqual((wire.status, wire.json["code"], wire.json["error"][: len(text)]), (status, code, text))
        self.assertEqual(self.call("kv/range", ALL)["header"]["revision"], "1")

    def test_node_errors_map_to_etcd_errors_unless_native_ones_are_requested(self) -> None:
        for error, status, code, text in (
            (errors.OutcomeUnknown("lost"), 503, 14, "etcdserver: request timed out"),
            (errors.NodeStopped(), 503, 14, "etcdserver: no leader"),
            (errors.Overloaded("proposals", 1), 429, 8, "etcdserver: too many requests"),
            (errors.QuotaExceeded(2, 1), 429, 8, "etcdserver: mvcc: database space exceeded"),
            (
                errors.CommandTooNew("node 2 is old"),
                503,
                14,
                "the cluster cannot execute this command yet: node 2 is old",
            ),
        ):
            self.patch(self.node, "propose_with_index", lambda *_, error=error, **__: fail(error))
            wire = self.request("kv/put", {"key": "YQ=="})
            self.assertEqual((wire.status, wire.json["code"], wire.json["message"]), (status, code, text))
            wire = self.request("kv/put", {"key": "YQ=="}, NATIVE)
            self.assertEqual((wire.status, wire.json["code"]), (error.http_status, error.code))

    def test_isolated_node_serves_only_serializable_reads_and_members(self) -> None:
        self.call("kv/range", ALL | {"serializable": True})
        self.cluster.isolate(self.node)
        self.cluster.run(7, step=0.05)
        for path in ("kv/range", "kv/put", "kv/txn", "lease/grant", "lease/leases"):
            wire = self.request(f"{path}?timeout=0.2", {"key": "YQ=="})
            self.assertEqual((wire.status, wire.json["code"]), (503, 14), path)
        error = {"grpc_code": 14, "http_code": 503, "http_status": "Service Unavailable"}
        wire = self.request("lease/keepalive", {"ID": 1})
        self.assertEqual(wire.json["error"], error | {"message": "etcdserver: no leader"})
        self.call("kv/range", ALL | {"serializable": True})
        self.call("cluster/member/list")
        self.assertEqual(self.call("/health", None)["health"], "false")
        self.assertEqual(self.call("/health", None, node=self.lead)["health"], "true")

    def test_invalid_stream_request_bodies_are_refused(self) -> None:
        for path, body in (
            ("lease/keepalive", b'{"ID":1}\n{"ID":2}'),
            ("watch", b'{"create_request":{"key":"YQ=="}}garbage'),
            ("watch", {"cancel_request": {}}),
            ("watch", {"create_request": {"progress_seconds": 0.01}}),
        ):
            self.assertEqual(self.request(path, body).json["error"]["grpc_code"], 3, body)

    def test_text_plain_post_is_refused_only_from_browsers(self) -> None:
        form = {"Content-Type": "text/plain"}
        self.assertEqual(self.request("kv/put", {"key": "YQ=="}, form | {"User-Agent": "Mozilla/4.0"}).status, 400)
        self.assertEqual(self.request("kv/put", {"key": "YQ=="}, form | {"Origin": "http://evil.example"}).status, 403)
        self.assertEqual(self.call("kv/put", {"key": "YQ=="}, form)["header"]["revision"], "2")


class LeaseTests(EtcdCase):
    def test_lease_can_be_granted_renewed_listed_and_revoked(self) -> None:
        lease = {"ID": "77"}
        self.assertEqual(without_header(self.call("lease/grant", {"TTL": 20, "ID": 77})), lease | {"TTL": "20"})
        self.put("a", lease="77")
        self.assertEqual(without_header(self.call("lease/keepalive", lease)["result"]), lease | {"TTL": "20"})
        for prefix in ("lease", "kv/lease"):
            left = self.call(f"{prefix}/timetolive", lease | {"keys": True})
            self.assertEqual(without_header(left), lease | {"TTL": "19", "grantedTTL": "20", "keys": ["YQ=="]})
            self.assertEqual(self.call(f"{prefix}/leases")["leases"], [lease])
        self.assertEqual(without_header(self.call("kv/lease/revoke", lease)), {})
        self.assertEqual(without_header(self.call("lease/keepalive", lease)["result"]), lease)
        self.assertEqual(without_header(self.call("lease/timetolive", lease)), lease | {"TTL": "-1"})
        self.assertEqual(without_header(self.call("lease/leases")), {})
        text = "etcdserver: requested lease not found"
        wire = self.request("lease/revoke", lease)
        self.assertEqual((wire.status, wire.json), (404, {"error": text, "code": 5, "message": text}))
        wire = self.request("lease/revoke", lease, NATIVE)
        self.assertEqual((wire.status, wire.json["code"]), (404, "lease_not_found"))
        self.assertIsInstance(wire.json["attributes"]["lease"], str)

    @pytest.mark.slow
    def test_maximum_number_of_leases_is_listed(self) -> None:
        ids = list(range(1, MAX_LEASES + 1))
        self.patch(self.node.machine.store.leases, "ids", ids.copy)
        wire = self.request("lease/leases")
        self.assertEqual([int(each["ID"]) for each in wire.json["leases"]], ids)


class WatchTests(EtcdCase):
    @pytest.mark.slow
    def test_watch_sends_created_put_and_delete_messages(self) -> None:
        first = self.put("a/x", "1")
        wire = self.watch("a/", range_end=b64("a0"), start_revision=first, prev_kv=True, watch_id=7)
        self.cluster.run(0.1)
        self.put("b")
        self.call("kv/deleterange", {"key": b64("a/x")})
        self.cluster.run(0.5)
        kv = {"key": b64("a/x"), "create_revision": str(first), "mod_revision": str(first), "version": "1"}
        kv["value"] = "MQ=="
        deletion = {"type": "DELETE", "kv": {"key": b64("a/x"), "mod_revision": str(first + 2)}, "prev_kv": kv}
        self.assertEqual(
            [without_header(each["result"]) for each in wire.messages],
            [
                {"watch_id": "7", **each}
                for each in ({"created": True}, {"events": [{"kv": kv}]}, {"events": [deletion]})
            ],
        )
        self.assertEqual((wire.is_complete, self.stores[self.node.node_id].watches), (False, 1))
        wire.hang_up()
        self.assertEqual(self.stores[self.node.node_id].watches, 0)

    @pytest.mark.slow
    def test_idle_watch_does_not_time_out(self) -> None:
        wire = self.watch("a")
        self.cluster.run(80, step=0.2)
        self.put("a", bytes(3 << 19))
        self.cluster.until(lambda: len(wire.chunks) == 2)
        self.assertEqual(wire.messages[1]["result"]["events"][0]["kv"]["value"], b64(bytes(3 << 19)))

    @pytest.mark.slow
    def test_watch_pauses_while_the_client_does_not_read(self) -> None:
        """A client that resumes reading gets every event, or learns that the events were compacted."""
        early, late = wires = self.watch("a"), self.watch("a")
        early.reads = late.reads = False
        first = self.put("a")
        self.cluster.run(0.5)
        revisions = [first, *(self.put("a") for _ in range(3))]
        self.cluster.run(0.5)
        self.assertEqual([len(wire.messages) for wire in wires], [2, 2])
        early.read_again()
        self.cluster.run(0.1)
        events = [event for each in early.messages[1:] for event in each["result"]["events"]]
        self.assertEqual([int(event["kv"]["mod_revision"]) for event in events], revisions)
        self.call("kv/compaction", {"revision": revisions[-1]})
        self.cluster.run(0.5)
        late.read_again()
        self.cluster.until(lambda: late.is_complete)
        last = {"canceled": True, "compact_revision": str(revisions[-1])}
        self.assertEqual([without_header(each["result"]) for each in late.messages[2:]], [last])

    def test_watch_on_an_empty_range_is_cancelled(self) -> None:
        wire = self.watch("b", range_end="YQ==")
        self.cluster.until(lambda: wire.is_complete)
        [message] = wire.messages
        self.assertEqual([message["result"][name] for name in ("watch_id", "created", "canceled")], ["-1", True, True])

    @pytest.mark.slow
    def test_watch_reports_progress_until_the_node_is_isolated(self) -> None:
        wire = self.watch("a", NATIVE, progress_seconds=0.5, filters=["NOPUT"])
        revision = self.put("a")
        self.cluster.until(lambda: len(wire.chunks) == 2)
        progress = wire.messages[1]["result"]
        self.assertEqual((list(progress), progress["header"]["revision"]), (["header"], str(revision)))
        self.cluster.isolate(self.node)
        self.cluster.until(lambda: wire.is_complete)
        self.assertIn(wire.messages[-1]["error"]["code"], ("no_leader", "deadline_exceeded"))

    def test_watch_ends_when_the_node_stops(self) -> None:
        plain, native = self.watch("a"), self.watch("a", NATIVE)
        self.cluster.stop(self.node.node_id)
        self.cluster.until(lambda: plain.is_complete and native.is_complete)
        self.assertEqual((len(plain.messages), native.messages[1]["error"]["code"]), (1, "node_stopped"))


class SeveralWatchesTests(EtcdCase):
    def open(self, *requests: dict[str, Any]) -> Wire:
        wire = self.send("watch", "\n".join(json.dumps({"create_request": each}) for each in requests).encode())
        self.cluster.run(0.5)
        return wire

    def summary(self, wire: Wire) -> list[tuple[int, str]]:
        """Return the id and the last field of each message."""
        return [(int(each["result"].get("watch_id", 0)), list(each["result"])[-1]) for each in wire.messages]

    def test_each_create_request_in_one_body_opens_a_watch(self) -> None:
        wire = self.open({"key": b64("a"), "watch_id": 1}, {"key": b64("b")}, {"key": b64("c")})
        for key in "cab":
            self.put(key)
            self.cluster.run(0.5)
        created = [(number, "created") for number in (1, 0, 2)]
        self.assertEqual(self.summary(wire), [*created, (2, "events"), (1, "events"), (0, "events")])
        wire.hang_up()
        self.assertEqual(self.stores[self.node.node_id].watches, 0)

    def test_cancelled_watch_does_not_end_the_others(self) -> None:
        self.call("kv/compaction", {"revision": [self.put("a"), self.put("a")][1]})
        empty = {"key": b64("b"), "range_end": b64("a")}
        wire = self.open({"key": b64("a"), "start_revision": 1}, {"key": b64("b")}, empty)
        self.put("b")
        self.cluster.run(0.5)
        self.assertEqual(self.summary(wire)[2:], [(-1, "cancel_reason"), (0, "compact_revision"), (1, "events")])
        self.assertFalse(wire.is_complete)

    def test_all_watches_of_a_response_pause_while_the_client_does_not_read(self) -> None:
        store, wire = self.stores[self.node.node_id], self.open(*[{"key": b64("a")}] * 3)
        wire.reads = False
        self.put("a")
        self.cluster.run(0.5)
        self.assertEqual(store.watch_events, 1)
        wire.read_again()
        self.cluster.run(0.5)
        self.assertEqual(self.summary(wire)[3:], [(number, "events") for number in range(3)])
        wire.reads = False
        self.put("a")
        self.cluster.run(0.5)
        wire.hang_up()
        self.assertEqual(store.watches, 0)

    def test_response_with_several_watches_ends_when_the_node_stops(self) -> None:
        wire = self.open({"key": b64("a")}, {"key": b64("b")})
        self.cluster.stop(self.node.node_id)
        self.cluster.until(lambda: wire.is_complete)
        self.assertEqual(len(wire.messages), 2)

    def test_no_watch_is_opened_if_any_create_request_in_the_body_is_refused(self) -> None:
        admission = self.hosts[self.node.node_id].admission
        while admission.free_slots(RequestKind.WATCH) > 2:
            admission.enter(RequestKind.WATCH, "another")
        first = {"key": b64("a")}
        for others, status in (
            ([{"watch_id": 1}] * 2, 400),
            ([{"key": b64(bytes(5000))}], 400),
            ([first] * 128, 400),
            ([first] * 3, 429),
        ):
            self.assertEqual(self.open(first, *others).status, status)
            self.assertEqual(self.stores[self.node.node_id].watches, 0)


class MemoryTests(EtcdCase):
    @pytest.mark.slow
    def test_closed_watch_is_freed_despite_gc_freeze(self) -> None:
        """The garbage collector skips frozen objects, so a reference cycle would keep the connection in memory."""
        request = b'POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 21\r\n\r\n{"create_request":{}}'
        wire = Wire(self.sites[self.node.node_id], request)
        self.cluster.run(1)
        self.assertEqual(wire.status, 200)
        gc.freeze()
        wire.hang_up()
        self.cluster.run(1)
        wire.channel = wire.producer = None
        transport = weakref.ref(wire)
        del wire
        gc.collect()
        self.assertIsNone(transport())


class FastSocket(socket.socket):
    """A socket whose peer reads everything at once."""

    sent = 0

    def send(self, data: Any, flags: int = 0) -> int:
        self.sent += len(data)
        return len(data)


class WatchThroughputTests(EtcdCase):
    def test_watch_sends_a_large_message_in_one_reactor_turn(self) -> None:
        """If a message took many turns, a few writers could outpace a fast reader until its events are compacted."""
        fast = FastSocket()
        self.addCleanup(fast.close)
        protocol = self.sites[self.node.node_id].buildProtocol(IPv4Address("TCP", "192.0.2.1", 1))
        arguments: Any = (fast, protocol, ("192.0.2.1", 1), None, 0, MemoryReactor())
        transport: Any = tcp.Server(*arguments)
        protocol.makeConnection(transport)
        self.addCleanup(protocol.connectionLost)
        body = b'{"create_request":{"key":"YQ=="}}'
        head = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(body)
        protocol.dataReceived(head + body)
        self.cluster.run(0.1)
        self.put("a", bytes(1 << 20))
        self.cluster.run(0.5)
        transport.doWrite()
        self.assertGreater(fast.sent, 1 << 20)


class WatchLimitTests(EtcdCase):
    connections = 16

    def test_watches_cannot_take_all_request_slots(self) -> None:
        for _ in range(2):  # slots are released, even if the client disconnects before the response
            self.send("watch", {"create_request": {}}).hang_up()
            wires = [self.watch("a") for _ in range(10)]
            self.assertEqual([wire.status for wire in wires], [200] * 9 + [503])
            self.assertEqual(wires[-1].json["error"]["grpc_code"], 14)
            self.put("a")
            for wire in wires:
                wire.hang_up()
            self.assertEqual(self.stores[self.node.node_id].watches, 0)


class StaleNodeTests(EtcdCase):
    @pytest.mark.slow
    def test_serializable_read_reports_the_old_term_until_the_node_has_caught_up(self) -> None:
        """Patroni would trust stale data with a new term, and demote the primary that was elected in the meantime."""
        cluster, old_term = self.cluster, self.node.term
        self.put("leader", "old")
        self.call("kv/range", ALL | {"serializable": True})
        cluster.isolate(self.node)
        cluster.result(self.lead.transfer_leadership(cluster.followers()[1].node_id))
        self.call("kv/put", {"key": b64("leader"), "value": b64("new")}, node=self.lead)
        cluster.network.heal()
        while self.node.term == old_term:
            cluster.clock.advance(0.0001)
        response = self.request("kv/range", {"key": b64("leader"), "serializable": True}).json
        self.assertEqual((response["kvs"][0]["value"], response["header"]["raft_term"]), (b64("old"), str(old_term)))
        cluster.settle()
        response = self.call("kv/range", {"key": b64("leader"), "serializable": True})
        self.assertEqual(
            (response["kvs"][0]["value"], response["header"]["raft_term"]), (b64("new"), str(self.lead.term))
        )

    def test_restarted_node_refuses_serializable_reads_and_watches_while_isolated(self) -> None:
        self.put("a")
        self.cluster.isolate(self.node)
        self.cluster.crash(self.node.node_id)
        self.node = self.cluster.make(self.node.node_id)
        self.cluster.isolate(self.node)
        self.serve(self.node)
        self.assertEqual(self.request("kv/range?timeout=0.5", ALL | {"serializable": True}).json["code"], 14)
        self.assertEqual(self.request("watch?timeout=0.5", {"create_request": {}}).json["error"]["grpc_code"], 14)


class RightsTests(EtcdCase):
    def setUp(self) -> None:
        super().setUp()
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.alice, self.bob = self.add("alice"), self.add("bob")

    def add(self, name: str) -> dict[str, str]:
        """Add a client with rights for the keys that start with its name; return its headers."""
        path = self.directory / name
        path.touch(0o600)
        path.write_text(name * 8)
        self.clients.add(Principal(name, dict.fromkeys((Right.READ, Right.WRITE), (name.encode(),))), str(path))
        return {"Authorization": name * 8}

    def assert_refused(self, wire: Wire, status: int, text: str) -> None:
        self.assertEqual(wire.status, status)
        self.assertIn(f'"etcdserver: {text}"', json.dumps(wire.json))

    @pytest.mark.slow
    def test_authenticate_returns_a_token_that_works_on_every_node(self) -> None:
        token = self.call("auth/authenticate", {"name": "alice", "password": "alice" * 8})["token"]
        for node in self.cluster.nodes.values():
            self.call("kv/put", {"key": b64("alice")}, {"Authorization": token}, node)
        for name, password in (("bob", "alice" * 8), ("alice", "wrong"), ("alice", "\ud800"), ("", "")):
            wire = self.request("auth/authenticate", {"name": name, "password": password})
            self.assert_refused(wire, 400, "authentication failed, invalid user ID or password")
        for path in ("kv/range", "kv/txn", "watch", "lease/keepalive", "lease/leases", "maintenance/status"):
            self.assert_refused(self.request(path), 400, "user name is empty")
            self.assert_refused(self.request(path, {}, {"Authorization": "old" * 8}), 401, "invalid auth token")

    def test_unauthenticated_member_list_has_only_client_urls(self) -> None:
        members = [{"clientURLs": [f"http://client{each}:8000"]} for each in (1, 2, 3)]
        self.assertEqual(self.call("cluster/member/list"), {"header": {}, "members": members})
        self.assertIn("peerURLs", self.call("cluster/member/list", {}, self.alice)["members"][0])
        self.call("/version", None)

    def test_access_to_keys_of_another_client_is_denied(self) -> None:
        lines, foreign = log_lines(self), {"key": b64("bob")}
        for path in ("kv/range", "kv/put", "kv/deleterange"):
            self.assert_refused(self.request(path, foreign, self.alice), 403, "permission denied")
        self.assert_refused(self.watch("bob", self.alice), 403, "permission denied")
        self.assert_refused(self.request("kv/compaction", {"revision": 1}, self.alice), 403, "permission denied")
        operations = ("request_range", "request_put", "request_delete_range")
        for hidden in ({"compare": [foreign]}, *({"failure": [{name: foreign}]} for name in operations)):
            txn = {"success": [{"request_txn": {"failure": [{"request_txn": hidden}]}}]}
            self.assert_refused(self.request("kv/txn", txn, self.alice), 403, "permission denied")
        self.assertTrue(any("403: the client alice may not read these keys" in line for line in lines), lines)

    def test_lease_of_another_client_is_not_listed(self) -> None:
        lease = {"ID": self.call("lease/grant", {"TTL": 60}, self.alice)["ID"]}
        self.assertEqual(self.call("lease/leases", {}, self.alice)["leases"], [lease])
        self.assertNotIn("leases", self.call("lease/leases", {}, self.bob))

    @pytest.mark.slow
    def test_use_of_a_lease_of_another_client_is_denied(self) -> None:
        lease = {"ID": self.call("lease/grant", {"TTL": 60}, self.alice)["ID"]}
        self.call("kv/put", {"key": b64("alice"), "lease": lease["ID"]}, self.alice)
        put = {"key": b64("bob"), "lease": lease["ID"]}
        for path, body in (
            ("lease/revoke", lease),
            ("lease/keepalive", lease),
            ("kv/put", put),
            ("kv/txn", {"success": [{"request_txn": {"success": [{"request_put": put}]}}]}),
        ):
            self.assert_refused(self.request(path, body, self.bob), 403, "permission denied")
        self.assertNotIn("keys", self.call("lease/timetolive", lease | {"keys": True}, self.bob))
        self.call("lease/revoke", lease, self.alice)

    def test_revoked_token_ends_its_watches(self) -> None:
        wires = self.watch("alice", self.alice), self.watch("bob", self.bob)
        (self.directory / "alice").write_text("")
        self.clients.refresh()
        self.assertEqual([wire.aborted for wire in wires], [True, False])

    @pytest.mark.slow
    def test_watches_of_a_revoked_token_are_aborted_in_batches_and_logged_once(self) -> None:
        wires = [self.watch("alice", self.alice) for _ in range(ABORTS_PER_TURN + 2)]
        other, lines = self.watch("bob", self.bob), log_lines(self)
        (self.directory / "alice").write_text("")
        self.clients.refresh()
        self.assertEqual(sum(wire.aborted for wire in wires), ABORTS_PER_TURN)
        wires.pop().hang_up()
        self.cluster.until(lambda: all(wire.aborted for wire in wires))
        self.assertFalse(other.aborted)
        [line] = [line for line in lines if "Abort" in line]
        self.assertIn(f"{ABORTS_PER_TURN + 2} open requests of client alice", line)

    @pytest.mark.slow
    def test_watch_of_a_revoked_token_gets_no_events_before_it_is_aborted(self) -> None:
        self.patch(_access, "abort_all", lambda *_arguments: None)  # thousands of others are aborted first
        wire, writer = self.watch("alice", self.alice), self.add("alic")
        (self.directory / "alice").write_text("")
        self.clients.refresh()
        self.call("kv/put", {"key": b64("alice")}, writer)
        self.cluster.run(0.5)
        self.assertEqual(len(wire.messages), 1, "only the creation message")
        wire.hang_up()
        self.assertEqual(self.stores[self.node.node_id].watches, 0)

    def test_token_that_moves_to_another_client_ends_its_watches(self) -> None:
        wires = self.watch("alice", self.alice), self.watch("bob", self.bob)
        (self.directory / "alice").write_text("")
        (self.directory / "bob").write_text(f"{'bob' * 8}\n{'alice' * 8}")
        self.clients.refresh()
        self.assert_refused(self.watch("alice", self.alice), 403, "permission denied")
        self.assertEqual([wire.aborted for wire in wires], [True, False])


class ClusterInformationTests(EtcdCase):
    @pytest.mark.slow
    def test_version_endpoint_ignores_a_request_body(self) -> None:
        """Patroni sends a body with its GET request, and does not start without the version."""
        wire = Wire(
            self.sites[self.node.node_id], b"GET /version HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}"
        )
        self.cluster.until(lambda: wire.is_complete)
        wire.hang_up()
        self.assertEqual((wire.status, wire.json), (200, self.call("/version", None)))

    def test_version_member_list_and_status_respond_in_etcd_format(self) -> None:
        self.assertEqual(self.call("/version", None), {"etcdserver": "3.5.13", "etcdcluster": "3.5.0"})
        members = self.call("cluster/member/list", {})
        self.assertNotIn("revision", members["header"])
        urls = {"peerURLs": [f"http://{self.cluster.address(2)}"], "clientURLs": ["http://client2:8000"]}
        self.assertEqual(members["members"][1], {"ID": "2", "name": "node-2", **urls})
        status = self.call("maintenance/status")
        self.assertEqual((status["leader"], status["version"]), (str(self.lead.node_id), "3.5.13"))


class MountedKeyTests(KeyTests):
    mounted = True


class MountedErrorTests(ErrorTests):
    mounted = True


class MountedRightsTests(RightsTests):
    mounted = True


class MountedWatchTests(WatchTests):
    mounted = True
