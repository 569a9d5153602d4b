"""Tests for the gRPC transport: framing, rights, admission, flow control, floods and GOAWAY."""

from __future__ import annotations

import gc
import sys
import tempfile
import weakref
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from hpack import Encoder
from hyperframe import frame
from twisted.internet.defer import Deferred

from tests.contrib.kits.kv.etcd_wire import EtcdCase
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.turns import turn
from tests.kits.web.grpc import GrpcClient, framed, request_headers
from zlayer_consensus._access.admission import RequestKind, TimeBudget
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus.contrib.kv import _etcd as etcd
from zlayer_consensus.contrib.kv._etcd import grpc
from zlayer_consensus.contrib.kv._etcd.grpc import Call, GrpcError, GrpcServer, Method, _connection
from zlayer_consensus.daemon._api._web import _access
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.errors import NodeStopped


class Http2TestCase(EtcdCase):
    """Base class: a gRPC server whose methods exchange raw bytes."""

    def setUp(self) -> None:
        self.served: list[Call] = []
        self.gate: Deferred[None] = Deferred()
        self.produced = 0
        methods = {
            b"/t/Echo": Method(self.echo, "kv/put"),
            b"/t/Wait": Method(self.wait, "kv/put"),
            b"/t/Large": Method(self.large, "kv/range"),
            b"/t/Chat": Method(self.chat, "watch", endless=True),
            b"/t/Flow": Method(self.flow, "watch", endless=True),
            b"/t/Public": Method(self.echo, "auth/authenticate"),
        }
        self.patch(grpc, "GrpcServer", lambda site, host, _methods: GrpcServer(site, host, methods))
        super().setUp()
        self.cluster.until(lambda: self.node.metrics().ready)
        self.site = self.sites[self.node.node_id]
        self.free = self.site.admission.free_slots(RequestKind.DATA)
        self.lines = log_lines(self)
        self.client = self.connect()

    def connect(self) -> GrpcClient:
        client = GrpcClient(self.site)
        self.addCleanup(client.hang_up)
        return client

    def run_for(self, seconds: float) -> None:
        self.cluster.run(seconds, step=min(seconds, 0.1))
        self.client.pump()

    def assert_nothing_is_held(self) -> None:
        self.run_for(0.01)
        self.assertEqual((self.site.admission.free_slots(RequestKind.DATA), self.site.admission.kept), (self.free, 0))
        self.assertEqual(self.site.calls, 0)

    def logged(self, text: str) -> int:
        return sum(text in line for line in self.lines)

    async def echo(self, call: Call) -> bytes:
        self.served.append(call)
        message = await call.request()
        if message == b"refuse":
            raise GrpcError(9, "100 % wrong: é\n.")
        if message == b"bug":
            raise ZeroDivisionError
        return message

    async def wait(self, call: Call) -> bytes:
        self.served.append(call)
        await self.gate
        return await call.request()

    async def large(self, call: Call) -> None:
        await call.send(b"", length=64 << 16)
        for self.produced in range(1, 65):
            chunk: Any = memoryview(bytes([self.produced]) * (1 << 16))
            self.chunk = weakref.ref(chunk)
            await call.write(chunk)

    async def chat(self, call: Call) -> None:
        self.served.append(call)
        while (message := await call.receive()) is not None:
            if message == b"stopped":
                raise NodeStopped
            await call.send(message)

    async def flow(self, call: Call) -> None:
        for self.produced in range(1, 101):
            await call.send(bytes(65535 - 5))


class CallTests(Http2TestCase):
    def test_empty_small_and_large_messages_are_echoed_and_appear_in_the_metrics(self) -> None:
        for message in (b"", b"small", bytes(range(256)) * 6000):
            call = self.client.call("/t/Echo", message)
            self.assertEqual((call.messages, call.status, call.reset_code), ([message], 0, None))
        self.assertEqual(sum(self.site.requests["put", "ok"].counts), 3)
        self.assertGreater(min(self.site.received, self.site.sent), 256 * 6000)
        self.assert_nothing_is_held()

    def test_grpc_messages_are_parsed_regardless_of_frame_boundaries(self) -> None:
        call = self.client.call("/t/Chat", end=False)
        for byte in framed(b"a") + framed(b""):
            call.send_raw(bytes([byte]))
        call.send_raw(framed(b"b") + framed(b"c"))
        self.assertEqual((call.messages, call.status), ([b"a", b"", b"b", b"c"], None))
        call.close()
        self.assertEqual(call.status, 0)

    def test_failed_calls_get_an_error_status_and_leave_the_connection_usable(self) -> None:
        for path, data, headers, code, text in (
            ("/t/Nothing", b"", {}, 12, "unknown method Nothing for service t"),
            ("/t/Echo", framed(b"refuse"), {}, 9, "100 % wrong: é\n."),
            ("/t/Echo", b"\1\0\0\0\0", {}, 12, "compressed"),
            ("/t/Echo", b"\0\1\0\0\0", {}, 8, "larger than max (16777216 vs."),
            ("/t/Echo", b"", {}, 13, "no request message"),
            ("/t/Echo", framed(b"abc")[:-1], {}, 13, "within a message"),
            ("/t/Echo", framed(b""), {"grpc-timeout": "1x"}, 13, "grpc-timeout"),
        ):
            call = self.client.call(path, end=False, headers=headers)
            call.send_raw(data)
            call.close()
            self.assertEqual(call.status, code, text)
            self.assertIn(text, call.message)
        self.assertEqual(self.client.call("/t/Echo", b"bug").status, 13)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(self.client.call("/t/Echo", headers={":method": "GET"}).headers[b":status"], b"415")
        self.assert_nothing_is_held()

    @pytest.mark.slow
    def test_call_with_too_much_metadata_fails_alone(self) -> None:
        chat = self.client.call("/t/Chat", b"", end=False)
        for size, code in ((6000, 0), (12_000, 8), (10, 0)):
            call = self.client.call("/t/Echo", b"", headers={"trace": Random(size).randbytes(size // 2).hex()})
            self.assertEqual((call.status, chat.status, self.client.goaway), (code, None, None))

    def test_frames_of_extensions_are_ignored(self) -> None:
        chat = self.client.call("/t/Chat", end=False)
        for kind in range(frame.ContinuationFrame.type + 1, 256):
            for stream_id, payload in ((0, b"\0\0\0\1u=3"), (0, b""), (1, b"\xff")):
                self.client.protocol.dataReceived(raw_frame(kind, stream_id, payload))
        chat.send(b"a")
        self.assertEqual((chat.messages, self.client.goaway), ([b"a"], None))

    def test_incomplete_headers_count_towards_the_limit_for_memory(self) -> None:
        self.client.protocol.dataReceived(frame.HeadersFrame(1, bytes(10_000)).serialize())
        self.assertGreater(self.site.admission.kept, 10_000)

    def test_expired_deadline_cancels_the_grpc_method(self) -> None:
        call = self.client.call("/t/Wait", b"", headers={"grpc-timeout": "1500m"})
        self.run_for(1)
        self.assertAlmostEqual(self.served[0].timeout, 0.5, delta=0.11)
        self.run_for(0.7)
        self.assertEqual((call.status, call.message, self.gate.called), (4, "context deadline exceeded", True))
        self.assert_nothing_is_held()

    def test_reset_call_keeps_its_slot_until_its_method_has_ended(self) -> None:
        self.client.takes_turns = False
        self.client.call("/t/Wait", b"").reset()
        self.assertEqual(self.site.admission.free_slots(RequestKind.DATA), self.free - 1)
        self.assertEqual(self.site.calls, 1)
        self.assert_nothing_is_held()

    @pytest.mark.slow
    def test_incomplete_message_times_out_but_an_idle_stream_does_not(self) -> None:
        unary, partial, silent = (self.client.call(path, end=False) for path in ("/t/Echo", "/t/Chat", "/t/Chat"))
        partial.send_raw(framed(bytes(100))[:5])
        for _ in range(10):
            self.run_for(10)
            partial.send_raw(b"x")
        self.assertEqual((unary.status, partial.status, silent.status), (4, 4, None))

    def test_frame_processing_is_deferred_when_the_time_budget_is_used_up(self) -> None:
        self.client.takes_turns = False
        self.assertFalse(self.site.admission.budget.over)
        self.cluster.clock.rightNow += 0.02
        call = self.client.call("/t/Echo", b"later")
        self.assertEqual(self.served, [])
        turn(self.cluster.clock)
        self.client.pump()
        self.assertEqual(call.messages, [b"later"])

    def test_responses_and_cancellations_are_deferred_when_the_time_budget_is_used_up(self) -> None:
        other = self.connect()
        other.call("/t/Chat", b"", end=False)
        calls = [self.client.call("/t/Wait", b"later"), self.client.call("/t/Chat", b"", end=False)]
        self.client.takes_turns = False
        self.assertFalse(self.site.admission.budget.over)
        self.cluster.clock.rightNow += 0.02
        self.gate.callback(None)
        self.served[2].finish(9)
        other.hang_up()
        self.client.pump()
        self.assertEqual((calls[0].messages, calls[1].status, self.served[0].ended), ([], None, False))
        self.assert_nothing_is_held()
        self.assertEqual((calls[0].messages, calls[1].status, self.served[0].ended), ([b"later"], 9, True))

    def test_missing_grpc_extra_is_logged_with_what_to_install(self) -> None:
        self.addCleanup(sys.modules.__setitem__, grpc.__name__, grpc)
        self.addCleanup(setattr, etcd, "grpc", grpc)
        del etcd.grpc
        sys.modules[grpc.__name__] = None  # type: ignore[assignment]
        self.serve(self.node)
        self.site = self.sites[self.node.node_id]
        self.assertEqual([self.connect().is_connected for _ in range(3)], [False] * 3)
        self.assertEqual(self.logged("install this package with its extra grpc"), 1)
        self.put("json", "works")


class FlowControlTests(Http2TestCase):
    @pytest.mark.slow
    def test_large_message_is_produced_as_the_client_reads(self) -> None:
        self.client.opens_windows = False
        call = self.client.call("/t/Large", b"")
        self.assertEqual(self.produced, 1)
        self.client.opens_windows = True
        self.client.h2.acknowledge_received_data(65535, call.stream_id)
        self.client.pump()
        self.assertEqual(call.messages, [b"".join(bytes([each]) * (1 << 16) for each in range(1, 65))])
        self.assert_nothing_is_held()

    @pytest.mark.slow
    def test_streaming_call_pauses_while_the_flow_control_window_is_closed(self) -> None:
        self.client.opens_windows = False
        call = self.client.call("/t/Flow")
        self.run_for(100)
        self.assertEqual((self.produced, self.site.admission.kept, call.status), (1, 0, None))
        self.client.h2.increment_flow_control_window(1 << 30)
        self.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 3 * 65535})  # as Go's client does
        self.client.pump()
        self.assertEqual(len(call.messages), 3)

    @pytest.mark.slow
    def test_response_is_held_back_while_the_transport_is_paused(self) -> None:
        self.client.transport.producer.pauseProducing()
        call = self.client.call("/t/Echo", b"waits")
        self.assertEqual(call.messages, [])
        self.client.transport.producer.resumeProducing()
        self.client.pump()
        self.assertEqual((call.messages, call.status), ([b"waits"], 0))

    @pytest.mark.slow
    def test_tiny_window_updates_do_not_extend_the_response_deadline(self) -> None:
        self.client.opens_windows = False
        call = self.client.call("/t/Echo", bytes(100_000))
        for _ in range(4):
            self.client.h2.increment_flow_control_window(1)
            self.client.h2.increment_flow_control_window(1, call.stream_id)
            self.run_for(10)
        self.assertEqual((call.status, call.message), (4, "the client reads the response too slowly"))
        self.assert_nothing_is_held()

    @pytest.mark.slow
    def test_response_of_a_cancelled_call_is_freed_without_the_garbage_collector(self) -> None:
        """The response of a cancelled call no longer counts towards the memory limit, so it must be freed at once."""
        gc.disable()
        self.addCleanup(gc.enable)
        self.client.opens_windows = False
        call = self.client.call("/t/Large", b"", headers={"grpc-timeout": "1S"})
        self.run_for(1.2)
        self.assertEqual((call.status, self.chunk()), (4, None))

    def test_closed_connection_is_freed_without_the_garbage_collector(self) -> None:
        gc.disable()
        self.addCleanup(gc.enable)
        client = self.connect()
        client.call("/t/Chat", end=False)
        client.hang_up()
        self.run_for(0.01)
        transport = weakref.ref(client.transport)
        client.transport = client.protocol = None
        self.assertIsNone(transport())

    @pytest.mark.slow
    def test_server_buffers_at_most_one_window_for_a_method_that_does_not_read(self) -> None:
        call = self.client.call("/t/Wait", end=False)
        call.send_raw(framed(bytes(1000)) * 2000)
        self.assertLessEqual(self.site.admission.kept, 256 << 10)

    @pytest.mark.slow
    def test_oldest_calls_are_aborted_at_the_memory_limit(self) -> None:
        self.site.admission.memory = 1 << 20
        self.client.opens_windows = False
        calls = [self.client.call("/t/Echo", bytes(400_000)) for _ in range(3)]
        self.assertEqual([call.status for call in calls], [14, None, None])
        clients = [self.connect() for _ in range(5)]
        public = [client.call("/t/Public", end=False) for client in clients for _ in range(30)]
        clients[0].pump()
        self.assertEqual((public[0].status, public[-1].status), (14, None))


class AdmissionTests(Http2TestCase):
    connections = 8

    def test_each_call_takes_a_slot_and_an_endless_one_that_of_a_watch(self) -> None:
        self.assertEqual([self.client.call("/t/Chat", b"", end=False).messages for _ in range(4)], [[b""]] * 4)
        calls = [self.client.call(path, b"", end=False) for path in ("/t/Chat", "/t/Wait", "/t/Wait", "/t/Wait")]
        refused = ErrorCodes.REFUSED_STREAM
        self.assertEqual([call.reset_code for call in calls], [refused, None, None, refused])
        self.assertEqual(self.client.call("/t/Public", b"").status, 0)
        self.client.hang_up()
        self.assert_nothing_is_held()

    @pytest.mark.slow
    def test_connection_with_an_idle_watch_is_not_evicted(self) -> None:
        self.client.call("/t/Chat", b"", end=False)
        idle = self.connect()
        idle.call("/t/Echo", b"")
        idle.call("/t/Public", end=False)
        for _ in range(8):
            self.connect().call("/t/Echo", b"")
        self.assertEqual((self.client.transport.disconnecting, idle.transport.disconnecting), (False, True))


class RightsTests(Http2TestCase):
    def setUp(self) -> None:
        super().setUp()
        self.file = Path(self.enterContext(tempfile.TemporaryDirectory()), "token")
        self.file.touch(0o600)
        self.file.write_text("reader" * 4)
        self.clients.add(Principal("reader", {Right.READ: (b"",)}), str(self.file))
        self.token = {"token": "reader" * 4}

    def test_calls_need_the_same_rights_as_their_json_paths(self) -> None:
        for headers, code, text in (
            ({}, 3, "user name is empty"),
            ({"token": "wrong"}, 16, "invalid auth token"),
            (self.token, 7, "permission denied"),
        ):
            call = self.client.call("/t/Echo", b"", headers=headers)
            self.assertEqual((call.status, call.message), (code, f"etcdserver: {text}"))
        self.assertEqual(self.served, [])
        self.assertEqual(self.client.call("/t/Chat", b"", headers=self.token).status, 0)
        self.assertEqual(self.served[0].client.name, "reader")

    def test_revoking_a_token_ends_its_calls(self) -> None:
        call = self.client.call("/t/Chat", end=False, headers=self.token)
        self.file.write_text("")
        self.clients.refresh()
        self.assert_nothing_is_held()
        self.assertEqual(call.status, 16)

    def test_revoked_call_gets_no_messages_while_it_waits_to_be_aborted(self) -> None:
        self.patch(_access, "abort_all", lambda *_arguments: None)  # thousands of others are ended first
        call = self.client.call("/t/Chat", end=False, headers=self.token)
        self.file.write_text("")
        self.clients.refresh()
        call.send(b"secret")
        self.assertEqual((call.messages, call.status), ([], 16))


class GoAwayTests(Http2TestCase):
    def test_node_that_stops_finishes_open_calls_and_refuses_later_ones(self) -> None:
        waiting, chat = self.client.call("/t/Wait", b"open"), self.client.call("/t/Chat", end=False)
        self.site.stopFactory()
        drained = Deferred.fromCoroutine(self.site.drain())
        self.run_for(0.1)
        assert self.client.goaway is not None
        self.assertEqual((self.client.goaway.error_code, self.client.goaway.last_stream_id), (0, chat.stream_id))
        self.assertEqual((chat.status, chat.message), (14, "this node cannot continue the call: the node is stopping"))
        self.assertEqual(self.client.call("/t/Echo", b"late").reset_code, ErrorCodes.REFUSED_STREAM)
        self.assertFalse(self.connect().is_connected)
        self.assertNoResult(drained)
        self.gate.callback(None)
        self.run_for(0.1)
        self.assertEqual((waiting.messages, waiting.status), ([b"open"], 0))
        self.successResultOf(drained)
        self.run_for(2.1)
        self.assertFalse(self.client.is_connected)

    def test_recovering_node_closes_new_connections_without_a_response(self) -> None:
        self.site = client_site(parse(BOOTSTRAP), self.cluster.clock, 10, TimeBudget(self.cluster.clock))
        self.assertEqual((self.connect().is_connected, self.site.sent), (False, 0))
        self.assertEqual(self.logged("Refused the gRPC client 127.0.0.1: the node is recovering"), 1)

    @pytest.mark.slow
    def test_drain_finishes_within_three_seconds_even_if_a_call_hangs(self) -> None:
        self.client.call("/t/Wait", b"")
        self.cluster.result(Deferred.fromCoroutine(self.site.drain()), seconds=3)

    def test_node_stopped_error_ends_a_streaming_call_with_a_status_that_go_clients_retry(self) -> None:
        """etcd's Go client does not resume a watch after the error "etcdserver: no leader"."""
        call = self.client.call("/t/Chat", b"stopped")
        self.assertEqual(call.status, 14)
        self.assertTrue(call.message.startswith("this node cannot continue"))

    @pytest.mark.slow
    def test_election_does_not_disconnect_clients(self) -> None:
        chat = self.client.call("/t/Chat", end=False)
        self.cluster.crash(self.lead.node_id)
        self.run_for(20)
        self.assertEqual((self.client.goaway, chat.status), (None, None))

    @pytest.mark.slow
    def test_isolated_node_disconnects_and_refuses_clients_until_it_is_ready(self) -> None:
        chat = self.client.call("/t/Chat", end=False)
        self.cluster.isolate(self.node)
        self.run_for(10)
        self.assertEqual((chat.status, self.client.is_connected, self.connect().is_connected), (14, False, False))
        self.assertEqual(self.logged("Sending the gRPC clients on 1 connections to other nodes"), 1)
        self.assertEqual(self.logged("Refused the gRPC client 127.0.0.1: no leader is known"), 1)
        self.cluster.network.heal()
        self.cluster.until(lambda: self.node.metrics().ready)
        self.assertEqual(self.connect().call("/t/Echo", b"").status, 0)


BLOCK = Encoder().encode(request_headers("/t/Chat"), huffman=False)


def raw_frame(kind: int, stream_id: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, 0]) + stream_id.to_bytes(4) + payload


def headers_frame(stream_id: int) -> frame.Frame:
    return frame.HeadersFrame(stream_id, BLOCK, flags=["END_HEADERS"])


class FloodTests(Http2TestCase):
    connections = 2000

    def setUp(self) -> None:
        self.patch(_connection, "_MAX_CREDIT", 1100)
        super().setUp()

    def assert_flood_is_stopped(
        self, frames: Iterable[Any], code: int = ErrorCodes.ENHANCE_YOUR_CALM, max_frames: int = 1200
    ) -> None:
        """Send frames or bytes, and assert that the server disconnects with ``code`` and logs it."""
        transport = self.client.transport
        for number, each in enumerate(frames):
            self.assertLess(number, max_frames)
            self.client.protocol.dataReceived(each if isinstance(each, bytes) else each.serialize())
            if number % 100 == 0:
                turn(self.cluster.clock)
            if transport.disconnecting:
                break
        data, last = memoryview(transport.value()), None
        while data:
            last, length = frame.Frame.parse_frame_header(data[:9])
            last.parse_body(data[9 : 9 + length])
            data = data[9 + length :]
        assert isinstance(last, frame.GoAwayFrame)
        self.assertEqual(last.error_code, code)
        self.assertEqual(self.logged("Disconnected the HTTP/2 client 127.0.0.1"), 1)
        self.client.hang_up()
        self.assert_nothing_is_held()

    @pytest.mark.slow
    def test_rapid_reset_attack_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(
            each for id_ in count(1, 2) for each in (headers_frame(id_), frame.RstStreamFrame(id_, 8))
        )

    @pytest.mark.slow
    def test_made_you_reset_attack_closes_the_connection(self) -> None:
        """In the MadeYouReset attack, the client overflows each stream's window to make the server reset it."""
        overflow = (1 << 31) - 1
        self.assert_flood_is_stopped(
            each for id_ in count(1, 2) for each in (headers_frame(id_), frame.WindowUpdateFrame(id_, overflow))
        )

    @pytest.mark.slow
    def test_exceeding_the_stream_limit_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(
            (headers_frame(id_) for id_ in count(1, 2)), ErrorCodes.PROTOCOL_ERROR, max_frames=1001
        )

    def test_unauthenticated_calls_per_connection_are_limited(self) -> None:
        calls = [self.client.call("/t/Public", end=False) for _ in range(33)]
        self.assertEqual([call.reset_code for call in calls], [None] * 32 + [ErrorCodes.REFUSED_STREAM])

    @pytest.mark.slow
    def test_continuation_flood_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(
            [frame.HeadersFrame(1), *[frame.ContinuationFrame(1, b"\x82" * 4000)] * 10], max_frames=6
        )

    def test_empty_continuation_flood_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(
            [frame.HeadersFrame(1), *[frame.ContinuationFrame(1)] * 100], ErrorCodes.PROTOCOL_ERROR
        )

    def test_flood_of_extension_frames_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(raw_frame(0x10, 0, b"\0\0\0\1u=3") for _ in count())

    def test_extension_frame_within_headers_closes_the_connection(self) -> None:
        frames = [frame.HeadersFrame(1), raw_frame(0x10, 0, b"\0\0\0\1\xff")]
        self.assert_flood_is_stopped(frames, ErrorCodes.PROTOCOL_ERROR)

    def test_hpack_bomb_closes_the_connection(self) -> None:
        block = Encoder().encode([*request_headers("/t/Echo"), *[("bomb", "x" * 2000)] * 1000])
        self.assertLess(len(block), 4000)
        self.assert_flood_is_stopped([frame.HeadersFrame(1, block, flags=["END_HEADERS"])])

    def test_oversized_frame_closes_the_connection_before_its_payload_arrives(self) -> None:
        self.assert_flood_is_stopped([b"\xff\xff\xff\0\0\0\0\0\1"], ErrorCodes.FRAME_SIZE_ERROR)

    def test_ping_flood_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(frame.PingFrame(0) for _ in count())

    def test_settings_flood_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(
            frame.SettingsFrame(0, {SettingCodes.INITIAL_WINDOW_SIZE: each}) for each in count()
        )

    def test_flood_of_unknown_settings_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped((frame.SettingsFrame(0, {each: 1}) for each in count(100)), max_frames=100)

    def test_flood_of_empty_data_frames_closes_the_connection(self) -> None:
        self.assert_flood_is_stopped(frame.DataFrame(1) if each else headers_frame(1) for each in count())

    @pytest.mark.slow
    def test_flood_of_tiny_window_updates_closes_the_connection(self) -> None:
        self.client.opens_windows = False
        self.client.h2.increment_flow_control_window(1 << 30)
        call = self.client.call("/t/Large", b"")
        self.assert_flood_is_stopped(frame.WindowUpdateFrame(call.stream_id, 1) for _ in count())

    def test_connection_is_closed_when_unread_ping_responses_exceed_the_memory_limit(self) -> None:
        self.site.admission.memory = 10_000
        self.client.transport.producer.pauseProducing()
        self.client.protocol.dataReceived(frame.PingFrame(0).serialize() * 1000)
        self.assertTrue(self.client.transport.disconnecting)

    def test_burst_of_small_messages_is_not_treated_as_a_flood(self) -> None:
        """Go's client renews all its leases at once."""
        call = self.client.call("/t/Wait", end=False)
        self.client.protocol.dataReceived(frame.DataFrame(call.stream_id, framed(b"id")).serialize() * 1200)
        self.assertFalse(self.client.transport.disconnecting)

    @pytest.mark.slow
    def test_ping_and_window_update_per_call_are_not_treated_as_a_flood(self) -> None:
        self.client.protocol.dataReceived(frame.PingFrame(0).serialize() * 1000)
        for _ in range(100):
            self.client.h2.ping(bytes(8))
            self.client.h2.increment_flow_control_window(10)
            self.assertEqual(self.client.call("/t/Echo", b"").status, 0)
