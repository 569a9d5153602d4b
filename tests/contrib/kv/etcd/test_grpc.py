"""Tests for etcd's gRPC methods on a simulated cluster. ``tests/contrib/differential`` compares them with etcd."""

import gc
import tempfile
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.contrib.kits.kv.etcd_messages import RPCS
from tests.contrib.kits.kv.etcd_wire import EtcdCase
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.web.grpc import ClientCall, GrpcClient, framed
from zlayer_consensus import Status
from zlayer_consensus._access.admission import RequestKind
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus.contrib.kv._etcd import streams
from zlayer_consensus.contrib.kv._etcd.grpc._protobuf import message_class
from zlayer_consensus.contrib.kv._model import MAX_TXN_TOTAL

ALL = {"key": b"\0", "range_end": b"\0"}
WATCH = RPCS["Watch"]
PROGRESS: dict[str, Any] = {"progress_request": {}}


class GrpcTestCase(EtcdCase):
    def setUp(self) -> None:
        super().setUp()
        self.headers: dict[str, str] = {}
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()))
        self.client = GrpcClient(self.sites[self.node.node_id])
        self.addCleanup(self.client.hang_up)

    def until(self, condition: Callable[[], object]) -> None:
        def pump() -> bool:
            self.client.pump()
            return bool(condition())

        self.cluster.until(pump)

    def wait(self, seconds: float) -> None:
        end = self.cluster.clock.seconds() + seconds
        self.until(lambda: self.cluster.clock.seconds() >= end)

    def start(self, method: str, /, **fields: Any) -> ClientCall:
        return self.client.call(RPCS[method].path, RPCS[method].encode(fields), headers=self.headers)

    def finish(self, call: ClientCall) -> tuple[int | None, str]:
        self.until(lambda: call.status is not None)
        return call.status, call.message

    def rpc(self, method: str, /, **fields: Any) -> Any:
        call = self.start(method, **fields)
        self.assertEqual(self.finish(call), (0, ""))
        [message] = call.messages
        self.assertEqual(call.partial, b"")
        return RPCS[method].decode(message)

    def open_stream(self) -> ClientCall:
        return self.client.call(WATCH.path, end=False, headers=self.headers)

    def exchange(self, stream: ClientCall, *requests: dict[str, Any]) -> list[Any]:
        """Send requests to a watch stream; return the new messages, each with its revision instead of its header."""
        stream.send_raw(b"".join(framed(WATCH.encode(request)) for request in requests))
        self.wait(0.5)
        messages = [WATCH.decode(each) for each in stream.messages]
        stream.messages.clear()
        return [{"revision": each.pop("header").get("revision", 0), **each} for each in messages]


def create(key: bytes, **fields: Any) -> dict[str, Any]:
    return {"create_request": {"key": key, **fields}}


def cancel(watch_id: int) -> dict[str, Any]:
    return {"cancel_request": {"watch_id": watch_id}}


class KeyTests(GrpcTestCase):
    def fill(self, count: int, size: int) -> None:
        for number in range(count):
            self.put(f"k{number}", b"%d" % number * size)

    @pytest.mark.slow
    def test_large_range_is_streamed_at_one_revision_in_bounded_memory(self) -> None:
        self.fill(8, 600_000)
        self.client.opens_windows = False
        call = self.start("Range", **ALL)
        self.wait(1)
        self.assertLess(0, self.sites[self.node.node_id].admission.kept)
        self.assertLess(self.sites[self.node.node_id].admission.kept, 2 << 20)
        self.put("k7", "changed")
        self.put("k65", "new")
        self.client.opens_windows = True
        self.client.h2.acknowledge_received_data(len(call.partial), call.stream_id)
        self.assertEqual(self.finish(call), (0, ""))
        response = RPCS["Range"].decode(call.messages[0])
        self.assertEqual((response["header"]["revision"], response["count"], "more" in response), (9, 8, False))
        self.assertTrue([kv["value"] for kv in response["kvs"]] == [b"%d" % number * 600_000 for number in range(8)])

    @pytest.mark.slow
    def test_range_that_is_compacted_while_it_is_streamed_fails(self) -> None:
        self.fill(4, 600_000)
        self.client.opens_windows = False
        call = self.start("Range", **ALL)
        self.wait(1)
        self.call("kv/compaction", {"revision": self.put("a")})
        self.client.opens_windows = True
        self.client.h2.acknowledge_received_data(len(call.partial), call.stream_id)
        self.assertEqual(self.finish(call), (11, "etcdserver: mvcc: required revision has been compacted"))
        self.assertEqual(call.messages, [])

    @pytest.mark.slow
    def test_range_of_large_values_has_as_many_keys_as_its_limit_allows(self) -> None:
        """Programs take a page with fewer keys than their limit for the last one."""
        self.fill(8, 600_000)
        for limit, expected in ((10, (8, False)), (7, (7, True))):
            page = self.rpc("Range", **ALL, limit=limit)
            self.assertEqual((len(page["kvs"]), "more" in page, page["count"]), (*expected, 8))

    def test_write_waits_until_a_leader_is_elected(self) -> None:
        self.cluster.isolate(self.lead)
        self.cluster.isolate(self.node)
        self.until(lambda: self.node.leader_id is None)
        self.headers = {"grpc-timeout": "99999999H"}
        call = self.start("Put", key=b"a")
        self.wait(0.1)
        self.assertIsNone(call.status)
        self.cluster.network.heal()
        self.assertEqual(self.finish(call), (0, ""))

    def test_invalid_requests_get_the_codes_and_texts_of_etcd(self) -> None:
        operations: list[Any] = [{"request_txn": {}}] * (MAX_TXN_TOTAL + 1)
        for call, code, text in (
            (self.start("Put", key=b"a", value=b"x" * 1_600_000), 3, "etcdserver: request is too large"),
            (self.start("Txn", success=operations), 3, "etcdserver: too many operations in txn request"),
            (
                self.start("Txn", compare=[{"key": b"a", "result": 9}]),
                3,
                "result must be one of EQUAL, GREATER, LESS, NOT_EQUAL",
            ),
            (self.start("Snapshot"), 12, "Snapshot is not implemented: use zconsensus backup"),
        ):
            self.assertEqual(self.finish(call), (code, text))
        self.assertEqual(self.finish(self.client.call(RPCS["Put"].path, b"\x0a\x05a"))[0], 13)
        self.assertEqual(self.finish(self.start("Alarm", action=1))[0], 12)

    def test_error_for_a_long_key_explains_the_limit(self) -> None:
        code, text = self.finish(self.start("Put", key=b"k" * 5000))
        self.assertEqual(code, 3)
        self.assertEqual(text, "etcdserver: request is too large: the key has 5000 bytes, the limit is 4096")

    def test_deeply_nested_transactions_are_refused(self) -> None:
        for depth, code in ((17, 3), (45, 3), (200, 13)):
            txn = inner = message_class(RPCS["Txn"].request)()
            for _ in range(depth):
                inner = getattr(inner, "success").add().request_txn  # noqa: B009
                inner.SetInParent()
            self.assertEqual(self.finish(self.client.call(RPCS["Txn"].path, txn.SerializeToString()))[0], code)

    def test_status_names_a_leader_that_is_in_the_member_list(self) -> None:
        status, members = self.rpc("Status"), self.rpc("MemberList")["members"]
        self.assertEqual((status["version"], status["leader"]), ("3.5.13", self.lead.node_id))
        self.assertEqual([member["ID"] for member in members], [1, 2, 3])
        for method in ("Alarm", "Defragment"):
            self.assertEqual(self.rpc(method), {"header": status["header"]})
        self.assertEqual(self.rpc("Alarm", action=2), {"header": status["header"]}, "no alarm was cleared")


class HealthTests(GrpcTestCase):
    def test_health_check_needs_no_token_and_knows_only_the_whole_server(self) -> None:
        self.clients.add(Principal("alice", {}), certificate="alice")
        whole, other = (self.client.call("/grpc.health.v1.Health/Check", each) for each in (b"", b"\x0a\x01x"))
        self.assertEqual((self.finish(whole), whole.messages), ((0, ""), [b"\x08\x01"]))
        self.assertEqual(self.finish(other), (5, "unknown service"))

    def test_health_check_says_not_serving_as_soon_as_the_node_is_not_ready(self) -> None:
        self.patch(self.node, "metrics", lambda: Status(node_id=1, not_ready="no leader is known"))
        call = self.client.call("/grpc.health.v1.Health/Check", b"")
        self.assertEqual((call.status, call.messages), (0, [b"\x08\x02"]))


class LeaseTests(GrpcTestCase):
    @pytest.mark.slow
    def test_keepalives_are_concurrent_and_all_answered_before_the_call_ends(self) -> None:
        rpc, lease = RPCS["LeaseKeepAlive"], self.rpc("LeaseGrant", TTL=60)["ID"]
        call, started = self.client.call(rpc.path, end=False), self.cluster.clock.seconds()
        for number in range(300):
            call.send(rpc.encode({"ID": lease + number % 2}))
        call.close()
        self.assertEqual(self.finish(call), (0, ""))
        self.assertEqual([rpc.decode(each).get("TTL") for each in call.messages], [60, None] * 150)
        self.assertLess(self.cluster.clock.seconds() - started, 1)


class WatchTests(GrpcTestCase):
    def test_watch_requests_are_answered_in_order_and_get_unused_ids(self) -> None:
        stream = self.open_stream()
        requests = create(b"a"), create(b"b", watch_id=1), create(b"c", watch_id=1), create(b"b", range_end=b"a")
        refused = {"revision": 1, "watch_id": -1, "created": True, "canceled": True}
        self.assertEqual(
            self.exchange(stream, *requests, cancel(9), cancel(0), create(b"a")),
            [
                {"revision": 1, "created": True},
                {"revision": 1, "watch_id": 1, "created": True},
                {**refused, "cancel_reason": "mvcc: duplicate watch ID provided on the WatchStream"},
                {**refused, "cancel_reason": "mvcc: watcher range is empty"},
                {"revision": 0, "canceled": True},
                {"revision": 1, "watch_id": 2, "created": True},
            ],
        )
        stream.close()  # the watches stay open
        self.put("a")
        self.assertEqual([(each["watch_id"], len(each["events"])) for each in self.exchange(stream)], [(2, 1)])

    @pytest.mark.slow
    def test_cancelled_watch_sends_no_further_events(self) -> None:
        for _ in range(3):
            self.put("a", b"x" * 1_100_000)
        stream = self.open_stream()
        messages = self.exchange(stream, create(b"a", start_revision=1), cancel(0))
        self.put("a")
        self.assertEqual((messages + self.exchange(stream))[-1], {"revision": 0, "canceled": True})
        self.assertEqual(self.stores[self.node.node_id].watches, 0)

    def test_unsent_events_of_a_cancelled_call_are_freed_without_the_garbage_collector(self) -> None:
        revision = self.put("a", b"x" * 1_000_000)
        self.wait(0.5)  # until every node has stored the value
        self.client.opens_windows = False
        gc.disable()
        self.addCleanup(gc.enable)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        stream = self.open_stream()
        self.exchange(stream, create(b"a", start_revision=revision))
        stream.reset()
        self.wait(0.1)
        self.assertLess(max(trace.size for trace in tracemalloc.take_snapshot().traces), 1_000_000)

    @pytest.mark.slow
    def test_progress_is_reported_only_when_every_watch_has_caught_up(self) -> None:
        revision = max(self.put("a", b"x" * 1_100_000) for _ in range(3))
        stream = self.open_stream()
        messages = self.exchange(stream, create(b"b"), create(b"a", start_revision=1), PROGRESS)
        self.assertEqual([each for each in messages if each.get("watch_id") == -1], [])
        self.assertEqual(messages[-1]["revision"], revision)
        revision = self.put("other")
        self.assertEqual(self.exchange(stream, PROGRESS), [{"revision": revision, "watch_id": -1}])
        self.assertEqual(len(self.exchange(stream, create(b"c", start_revision=revision + 2), PROGRESS)), 1)

    def test_watch_with_progress_notify_gets_the_revision_every_five_seconds(self) -> None:
        stream = self.open_stream()
        self.exchange(stream, create(b"a"), create(b"a", progress_notify=True))
        revision = self.put("other")
        self.wait(10)
        self.assertEqual(self.exchange(stream), [{"revision": revision, "watch_id": 1}] * 2)

    @pytest.mark.slow
    def test_cancelling_many_compacted_watches_keeps_another_watch_open(self) -> None:
        self.put("a")
        revision = self.put("a")
        self.rpc("Compact", revision=revision)
        stream = self.open_stream()
        messages = self.exchange(stream, create(b"a"), *[create(b"a", start_revision=1)] * 200)
        ended = {each["watch_id"]: each["compact_revision"] for each in messages if "canceled" in each}
        self.assertEqual(ended, dict.fromkeys(range(1, 201), revision))
        self.assertEqual(self.exchange(stream, PROGRESS), [{"revision": revision, "watch_id": -1}])

    def test_each_watch_takes_a_slot_until_it_ends(self) -> None:
        admission, store = self.sites[self.node.node_id].admission, self.stores[self.node.node_id]
        slots, stream = admission.free_slots(RequestKind.WATCH), self.open_stream()
        while admission.free_slots(RequestKind.WATCH) > 3:
            admission.enter(RequestKind.WATCH, "another")
            slots -= 1
        messages = self.exchange(stream, *[create(b"a")] * 4, cancel(1), create(b"a"))
        reasons = [each.get("cancel_reason") for each in messages]
        self.assertEqual(reasons, [None, None, None, "etcdserver: too many requests", None, None])
        self.assertEqual(store.watches, 3)
        stream.reset()
        self.wait(0.1)
        self.assertEqual((admission.free_slots(RequestKind.WATCH), store.watches), (slots, 0))

    def test_no_message_follows_one_that_the_failure_of_the_call_has_cut_off(self) -> None:
        stream = self.open_stream()
        self.exchange(stream, create(b"a"), create(b"a"))
        self.client.opens_windows = False
        self.put("a", b"x" * 100_000)
        self.wait(0.5)
        cleanups, paused = list[Any](), Deferred[None]()

        def in_turns(_budget: object, items: Any, *_arguments: object) -> Deferred[None]:
            cleanups.extend(items)
            return paused

        self.patch(streams, "in_turns", in_turns)
        stream.send(b"\xff")
        cleanups[0]()  # the watch that is sending; the other one is cancelled in a later turn
        received = len(stream.partial)
        self.client.h2.acknowledge_received_data(received, stream.stream_id)
        self.wait(0.5)
        self.assertEqual((stream.messages, len(stream.partial)), ([], received))
        paused.callback(None)
        self.assertEqual(self.finish(stream)[0], 13)

    def test_stopping_node_ends_watches_with_an_error_that_go_clients_retry(self) -> None:
        """etcd's Go client does not resume a watch after the error "etcdserver: no leader"."""
        stream = self.open_stream()
        self.exchange(stream, create(b"a"), create(b"b"))
        self.cluster.stop(self.node.node_id)
        code, text = self.finish(stream)
        self.assertEqual(code, 14)
        self.assertNotIn("etcdserver: no leader", text)

    def test_stopping_node_sends_its_current_revision_to_an_idle_watch(self) -> None:
        """Without a progress message, the client would resume the watch at a revision that has been compacted."""
        stream = self.open_stream()
        self.exchange(stream, create(b"idle"), create(b"busy"))
        self.put("other")
        self.rpc("Compact", revision=self.put("busy"))
        revision = self.put("other")
        self.exchange(stream)
        drained = Deferred.fromCoroutine(self.sites[self.node.node_id].drain())
        self.assertEqual(self.finish(stream)[0], 14)
        [message] = map(WATCH.decode, stream.messages)
        self.assertEqual((message.pop("header")["revision"], message), (revision, {}))
        self.cluster.result(drained)

    def test_stopping_node_ends_a_watch_whose_client_does_not_read(self) -> None:
        self.client.opens_windows = False
        stream = self.open_stream()
        self.exchange(stream, create(b"a", start_revision=self.put("a", b"x" * 100_000)))
        self.cluster.result(Deferred.fromCoroutine(self.sites[self.node.node_id].drain()))
        self.client.pump()
        self.assertEqual(stream.status, 14)


class RightsTests(GrpcTestCase):
    def test_member_list_without_a_token_has_only_client_urls(self) -> None:
        """With ``--cluster``, etcdctl asks for them before it authenticates."""
        self.clients.add(Principal("alice", {}), certificate="alice")
        members = [{"clientURLs": [f"http://client{each}:8000"]} for each in (1, 2, 3)]
        self.assertEqual(self.rpc("MemberList"), {"header": {}, "members": members})

    @pytest.mark.slow
    def test_token_from_authenticate_gives_the_rights_of_its_client(self) -> None:
        disabled = self.finish(self.start("Authenticate", name="alice", password="x"))
        self.assertEqual(disabled, (9, "etcdserver: authentication is not enabled"))
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "token"
        path.touch(0o600)
        path.write_text("alice" * 8)
        self.clients.add(Principal("alice", dict.fromkeys((Right.READ, Right.WRITE), (b"alice",))), str(path))
        self.assertEqual(self.finish(self.start("Status")), (3, "etcdserver: user name is empty"))
        self.assertEqual(self.finish(self.start("Authenticate", name="bob", password="alice" * 8))[0], 3)
        self.headers = {"token": self.rpc("Authenticate", name="alice", password="alice" * 8)["token"]}
        self.assertIn("peerURLs", self.rpc("MemberList")["members"][0])
        self.rpc("Put", key=b"alice")
        self.wait(11)  # so that the next refusal is logged
        lines = log_lines(self)
        refused, created = self.exchange(self.open_stream(), create(b"bob"), create(b"alice"))
        self.assertEqual((refused["cancel_reason"], "canceled" in created), ("etcdserver: permission denied", False))
        self.assertIn("alice may not read", str(lines))
        for method in ("Put", "Range", "DeleteRange"):
            self.assertEqual(self.finish(self.start(method, key=b"bob")), (7, "etcdserver: permission denied"))
