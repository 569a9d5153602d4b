"""A fuzz target for HTTP/2 and gRPC framing, with methods that echo their input."""

from __future__ import annotations

from collections.abc import Callable

from h2.connection import H2Connection
from hyperframe.frame import ContinuationFrame, HeadersFrame
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs
from twisted.python.failure import Failure
from twisted.web.resource import Resource

from tests.kits.web.grpc import framed, request_headers
from zlayer_consensus._access.admission import RequestKind
from zlayer_consensus._access.rights import NOBODY
from zlayer_consensus._http import HTTP2_PREFACE, Head, Route, SiteLimits, limited_site
from zlayer_consensus.contrib.kv._etcd._errors import EtcdError
from zlayer_consensus.contrib.kv._etcd.grpc import Call, GrpcServer, Method
from zlayer_consensus.daemon import HttpRequest
from zlayer_consensus.errors import Overloaded

_SLOTS = 4


class _Host:
    reason = ""

    def not_ready(self) -> str:
        return self.reason

    def admit(self, head: Head) -> tuple[HttpRequest, Route]:
        return HttpRequest(head, NOBODY, lambda error: error), Route(1000)

    def follow(self, request: HttpRequest, revoke: Callable[[], None]) -> Callable[[], object]:
        return lambda: None

    def explain(self, error: BaseException | None, head: Head) -> EtcdError:
        assert isinstance(error, Overloaded), error
        return EtcdError(503, 14, str(error))


async def _echo(call: Call) -> bytes:
    return await call.request() * 1000


async def _chat(call: Call) -> None:
    while (message := await call.receive()) is not None:
        await call.send(message * 1000)


_METHODS = {b"/E": Method(_echo, "kv/put"), b"/C": Method(_chat, "watch", endless=True)}


def serve_http2(data: bytes) -> None:
    """Check that frames after the preface log no error, and leak no slot, memory or timer."""
    clock, wire, host = Clock(), StringTransport(), _Host()
    site = limited_site(Resource(), limits=SiteLimits(connections=_SLOTS, memory=200_000), reactor=clock)
    GrpcServer(site, host, _METHODS)
    with capturedLogs() as logged:
        connection = site.buildProtocol(None)
        connection.makeConnection(wire)
        connection.dataReceived(HTTP2_PREFACE + data[: len(data) // 2])
        if len(data) % 3 == 0:
            host.reason = "it is cut off"
        clock.advance(1)
        connection.dataReceived(data[len(data) // 2 :])
        clock.advance(40)
        host.reason = "it is cut off"
        clock.pump([40.0] * 3)
        assert wire.disconnecting or wire.disconnected, "the connection stays open"
        connection.connectionLost(Failure(ConnectionDone()))
        clock.advance(0)
    for event in logged:
        if "log_failure" in event:
            event["log_failure"].raiseException()
    assert (site.admission.free_slots(RequestKind.DATA), site.admission.kept, site.connections) == (_SLOTS, 0, 0)
    assert not clock.getDelayedCalls(), clock.getDelayedCalls()


def http2_seeds() -> list[bytes]:
    """Return conversations of increasing length that cover each type of frame."""
    client = H2Connection()
    client.initiate_connection()
    steps: list[Callable[[], object]] = [
        lambda: client.send_headers(1, request_headers("/E", {"grpc-timeout": "5S"})),
        lambda: client.send_data(1, framed(bytes(70)), end_stream=True, pad_length=3),
        lambda: client.increment_flow_control_window(100_000),
        lambda: client.increment_flow_control_window(10, 1),
        lambda: client.send_headers(3, request_headers("/C"), priority_weight=3),
        lambda: client.send_data(3, framed(b"a") + framed(b"b") + b"\0\0"),
        lambda: client.update_settings({1: 0, 4: 100, 5: 20_000, 0xFE03: 1}),
        lambda: client.ping(bytes(8)),
        lambda: client.send_headers(3, [("a", "b")], end_stream=True),
        lambda: client.prioritize(3, 1),
        lambda: client.reset_stream(1),
        lambda: client.send_headers(5, request_headers("/unknown", {"content-length": "0"}), end_stream=True),
    ]
    seeds = [client.data_to_send()[len(HTTP2_PREFACE) :]]
    for step in steps:
        step()
        seeds.append(seeds[-1] + client.data_to_send())
    block = client.encoder.encode(request_headers("/E"), huffman=False)
    split = HeadersFrame(7, block[:3]).serialize() + ContinuationFrame(7, block[3:], flags=["END_HEADERS"]).serialize()
    client.close_connection()
    return [*seeds, seeds[-1] + split + client.data_to_send()]
