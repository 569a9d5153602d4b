"""A gRPC client that talks to a site in memory."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from hyperframe.frame import Frame, GoAwayFrame
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure


def framed(message: bytes) -> bytes:
    """Return a message with gRPC's prefix."""
    return b"\0" + len(message).to_bytes(4) + message


def request_headers(path: str, headers: Mapping[str, str] | None = None) -> list[tuple[str, str]]:
    """Return the headers of a call."""
    usual = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost"}
    return list({**usual, "content-type": "application/grpc", "te": "trailers", **(headers or {})}.items())


class ClientCall:
    """One call. Its attributes show what :meth:`GrpcClient.pump` has received so far."""

    def __init__(self, client: GrpcClient, stream_id: int) -> None:
        self.stream_id = stream_id
        self.messages: list[bytes] = []
        self.headers: dict[bytes, bytes] = {}
        """Headers and trailers."""
        self.reset_code: int | None = None
        self.partial = bytearray()
        """The start of the next message."""
        self.unsent = bytearray()
        """Data that is waiting for the server's flow control window."""
        self.closing = False
        self._client = client

    @property
    def status(self) -> int | None:
        """The gRPC status code, or None until it has arrived."""
        return int(self.headers[b"grpc-status"]) if b"grpc-status" in self.headers else None

    @property
    def message(self) -> str:
        """The text of the status."""
        return unquote(self.headers.get(b"grpc-message", b""))

    def send(self, message: bytes) -> None:
        """Send a message."""
        self.send_raw(framed(message))

    def send_raw(self, data: bytes) -> None:
        """Send bytes without a prefix."""
        self.unsent += data
        self._client.pump()

    def close(self) -> None:
        """Close the sending side of the call."""
        self.closing = True
        self._client.pump()

    def reset(self) -> None:
        """Cancel the call."""
        self._client.h2.reset_stream(self.stream_id, ErrorCodes.CANCEL)
        self._client.pump()


class GrpcClient:
    """One connection to a site. Call :meth:`pump` after time has passed."""

    def __init__(self, site: Any, host: str = "127.0.0.1") -> None:
        address = IPv4Address("TCP", host, 50000)
        self.transport: Any = StringTransport(peerAddress=address)
        """The server's end."""
        self.protocol = site.buildProtocol(address)
        self.h2 = H2Connection(H2Configuration(client_side=True))
        self.calls: dict[int, ClientCall] = {}
        self.opens_windows = True
        """Whether the client lets the server send more when it has received data."""
        self.takes_turns = True
        """Whether :meth:`pump` also runs the work that waits for the next turn of the event loop."""
        self.goaway: GoAwayFrame | None = None
        self.is_connected = True
        self._clock = site.reactor
        self.protocol.makeConnection(self.transport)
        self.h2.initiate_connection()
        self.pump()

    def call(
        self, path: str, message: bytes | None = None, *, end: bool = True, headers: Mapping[str, str] | None = None
    ) -> ClientCall:
        """Start a call, with a first message unless that is None. With ``end``, the client sends nothing more."""
        stream_id = self.h2.get_next_available_stream_id()
        call = self.calls[stream_id] = ClientCall(self, stream_id)
        self.h2.send_headers(stream_id, request_headers(path, headers))
        call.closing = end
        call.send_raw(b"" if message is None else framed(message))
        return call

    def pump(self) -> None:
        """Exchange data until neither side has more."""
        while self.is_connected:
            for call in self.calls.values():
                self._upload(call)
            sent = self.h2.data_to_send()
            if sent:
                self.protocol.dataReceived(sent)
            if self.takes_turns:
                self._clock.advance(0)
            received = self.transport.value()
            self.transport.clear()
            self._receive(memoryview(received))
            if self.transport.disconnecting:
                self.hang_up()
            if not (sent or received):
                return

    def hang_up(self) -> None:
        """Close the connection."""
        if self.is_connected:
            self.is_connected = False
            self.protocol.connectionLost(Failure(ConnectionDone()))

    def _upload(self, call: ClientCall) -> None:
        if not (call.unsent or call.closing) or call.reset_code is not None or call.status is not None:
            return
        while size := min(len(call.unsent), self.h2.local_flow_control_window(call.stream_id), 16 << 10):
            self.h2.send_data(call.stream_id, bytes(call.unsent[:size]))
            del call.unsent[:size]
        if call.closing and not call.unsent:
            call.closing = False
            self.h2.end_stream(call.stream_id)

    def _receive(self, data: memoryview) -> None:
        while data:
            frame, length = Frame.parse_frame_header(data[:9])
            if isinstance(frame, GoAwayFrame):  # h2 would accept nothing after it
                frame.parse_body(data[9 : 9 + length])
                self.goaway = frame
            else:
                for event in self.h2.receive_data(data[: 9 + length]):
                    self._handle(event)
            data = data[9 + length :]

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            self.calls[event.stream_id].headers.update(event.headers)
        elif isinstance(event, events.StreamReset):
            self.calls[event.stream_id].reset_code = event.error_code
        elif isinstance(event, events.DataReceived):
            call = self.calls[event.stream_id]
            call.partial += event.data
            while (end := 5 + int.from_bytes(call.partial[1:5])) <= len(call.partial):
                call.messages.append(bytes(call.partial[5:end]))
                del call.partial[:end]
            if self.opens_windows:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
