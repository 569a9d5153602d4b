"""An HTTP/2 connection for gRPC. h2 implements the protocol; this module bounds what a client can cause with it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol
from urllib.parse import quote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings
from hpack import NeverIndexedHeaderTuple
from hyperframe.frame import ContinuationFrame, DataFrame, GoAwayFrame, HeadersFrame
from twisted.internet import protocol
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from ....._access.admission import in_turns
from ....._http import HTTP2_PREFACE, Connection
from .._errors import Code

_MAX_STREAMS: Final = 1000
_MAX_CALLS_WITHOUT_SLOT: Final = 32
"""Anybody may make these, and a connection's tables do not shrink."""
_FRAME_HEADER_BYTES: Final = 9
_END_HEADERS: Final = 0x4
_MAX_FRAME_BYTES: Final = 16 << 10
_MAX_HEADER_LIST_BYTES: Final = 8 << 10
"""The limit for a call's headers after decompression, where each header counts 32 bytes more."""
_MAX_HEADER_BLOCK_BYTES: Final = 16 << 10
"""The limit for headers as they arrive, beyond which the connection is closed. Even those of a refused call have to be
decoded, because later ones refer to them, and hpack needs up to 1.6 ms for each KiB."""
_MAX_DECODED_BYTES: Final = 64 << 10
"""The same after decompression."""
_MAX_SETTINGS: Final = 64
"""How often a client may change settings, other than those that gRPC tunes. h2 keeps each unknown one."""
_TUNED_SETTINGS: Final = (SettingCodes.INITIAL_WINDOW_SIZE, SettingCodes.MAX_FRAME_SIZE)
_STREAM_WINDOW: Final = 256 << 10
_CONNECTION_WINDOW: Final = 16 << 20
"""It limits nothing: the windows of the streams and the site's memory do."""
_READ_AHEAD_BYTES: Final = 32 << 10
_BURST_BYTES: Final = 4 << 20
"""How much of a message is given to the transport at once."""
_MAX_STATUS_BYTES: Final = 1000

# Each frame of the client costs one credit, unless it has room for a message. Responses earn them back, so only floods
# use them up.
_MAX_CREDIT: Final = 10_000
_CREDIT_PER_SECOND: Final = 100
_CREDIT_PER_RESPONSE: Final = 10
_SENT_BYTES_PER_CREDIT: Final = 256
_EMPTY_MESSAGE_BYTES: Final = 5

_CONFIG: Final = H2Configuration(
    client_side=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
    normalize_inbound_headers=False,
)
_SETTINGS: Final = {
    SettingCodes.MAX_CONCURRENT_STREAMS: _MAX_STREAMS,
    SettingCodes.MAX_HEADER_LIST_SIZE: _MAX_HEADER_LIST_BYTES,
    SettingCodes.INITIAL_WINDOW_SIZE: _STREAM_WINDOW,
}
_RESPONSE_HEADERS: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_INVALID: Final = "it has sent invalid HTTP/2, such as a line break in a token"
_UNQUOTED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")

_log = Logger()


class _Call(Protocol):
    """What a connection needs of a call."""

    needs_slot: bool

    def data_received(self, data: bytes, is_last: bool) -> None: ...

    def cancel(self) -> None: ...


class _OverLimit(ProtocolError):
    """The client has exceeded a limit of this module."""

    def __init__(self, reason: str, code: ErrorCodes = ErrorCodes.ENHANCE_YOUR_CALM) -> None:
        super().__init__(reason)
        self.error_code = code


class _H2(H2Connection):
    MAX_CLOSED_STREAMS = 100  # by default it remembers so many that they take 6 MB


@implementer(IPushProducer)
class Http2Connection(protocol.Protocol):
    """A client's connection, from the end of HTTP/2's preface on.

    :param link: the site's connection, which counts towards its limits.
    :param on_request: gets this connection, a new stream's id and its headers. It has to call :meth:`add`,
        :meth:`send_status` or :meth:`refuse`.
    """

    transport: Any

    def __init__(
        self, link: Connection, on_request: Callable[[Http2Connection, int, dict[bytes, list[bytes]]], None]
    ) -> None:
        self.site = link.site
        self.network = link.network
        self.calls: dict[int, _Call] = {}
        """The open calls, by the ids of their streams."""
        self.closed = False
        """Whether nothing more can be sent. The calls are cancelled within the next turns."""
        self._link = link
        self._on_request = on_request
        self._budget = self.site.admission.budget
        self._clock = self.site.reactor
        self._h2 = _H2(_CONFIG)
        self._h2.local_settings = Settings(client=False, initial_values=_SETTINGS)
        self._h2.decoder.max_header_list_size = _MAX_DECODED_BYTES
        self._input = bytearray()
        self._queued = False
        self._reading_paused = False
        self._blocked = False
        """Whether the transport's buffer is full."""
        self._unsent = 0
        self._uploading: set[int] = set()
        """The streams on which the client may send more."""
        self._responding: set[int] = set()
        """The streams whose response has started."""
        self._senders: dict[int, Deferred[None]] = {}
        """The streams that wait for room, longest first."""
        self._calls_without_slot = 0
        """How many calls will never have a slot."""
        self._busy: set[int] = set()
        """The streams whose calls have one."""
        self._header_bytes = 0
        """The size of the incomplete headers that h2 keeps."""
        self._settings = 0
        self._credit = float(_MAX_CREDIT)
        self._credited_at = self._clock.seconds()
        self._last_stream_id: int | None = None
        """What GOAWAY has named, if it was sent."""
        self._linger: IDelayedCall | None = None
        self._anonymous = self._clock.callLater(self.site.limits.idle_timeout, self.go_away, "no call has had a token")

    # Events of the transport

    def connectionMade(self) -> None:
        """Send the settings."""
        self.transport.registerProducer(self, True)
        self._h2.initiate_connection()
        self._h2.receive_data(HTTP2_PREFACE)
        self._flush()

    def dataReceived(self, data: bytes) -> None:
        """Process frames, now or in a later turn of the event loop."""
        self._input += data
        if not self._queued:
            self._work(self._budget.may_start())
        self._account()

    def pauseProducing(self) -> None:
        """Make senders wait, because the client is not reading."""
        self._blocked = True

    def resumeProducing(self) -> None:
        """Let senders go on."""
        self._blocked = False
        self._unsent = 0
        self._account()
        self._wake_senders()

    def stopProducing(self) -> None:
        """Do nothing: the transport calls :meth:`connectionLost`, too."""

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Cancel all calls, and free what is large. Cancelled coroutines leave cycles that refer to this object."""
        self._stop()
        vars(self._h2).clear()  # it refers to its own methods
        del self._h2, self._link, self.transport

    def _stop(self) -> None:
        self.closed = True
        self._input.clear()
        self._uploading.clear()
        if self._linger is not None and self._linger.active():
            self._linger.cancel()
        if self._anonymous.active():
            self._anonymous.cancel()
        if self.calls:
            # Not from here: a call may be running, and have caused this by its write.
            self._budget.later(self._cancel_all, caller=self.network)

    def _cancel_all(self) -> None:
        _ = in_turns(self._budget, list(self.calls), self._cancel, self.network)

    # Receiving

    def _take_turn(self) -> None:
        self._queued = False
        if not self.closed:
            self._work(True)
            self._account()

    def _work(self, has_time: bool) -> None:
        """Process frames while there is time. h2 gets one at a time, since it would process all that it is given."""
        try:
            while size := self._next_frame():
                if not has_time:
                    self._queued = True
                    self._budget.later(self._take_turn, caller=self.network)
                    break
                frame = self._input[:size]
                del self._input[:size]
                self._receive(frame)
                has_time = not self._budget.over
            self._flush()
            self._wake_senders()
        except ProtocolError as error:
            # The texts of h2 quote the client's input, which may be a token.
            reason = str(error) if isinstance(error, _OverLimit) else _INVALID
            host = getattr(self.transport.getPeer(), "host", "unknown")
            self.site.refusals.log("Disconnected the HTTP/2 client {client}: {reason}", client=host, reason=reason)
            self._h2.clear_outbound_data_buffer()  # it may have a GOAWAY of its own
            self._send_goaway(error.error_code, reason)
            self._stop()
            self._link.close()
        except Exception:  # a bug; work in a turn must not raise
            _log.failure("A frame of HTTP/2 could not be handled; its client is disconnected")
            self._stop()
            self._link.abort()

    def _next_frame(self) -> int:
        """Return the size of the first frame in the input, or 0 if it is incomplete."""
        if len(self._input) < _FRAME_HEADER_BYTES:
            return 0
        length = int.from_bytes(self._input[:3])
        if length > _MAX_FRAME_BYTES:  # h2 would buffer it first
            raise _OverLimit(f"a frame has more than {_MAX_FRAME_BYTES} bytes", ErrorCodes.FRAME_SIZE_ERROR)
        size = _FRAME_HEADER_BYTES + length
        return size if size <= len(self._input) else 0

    def _receive(self, frame: bytearray) -> None:
        kind = frame[3]
        if kind in (HeadersFrame.type, ContinuationFrame.type):
            self._header_bytes += len(frame)
            if self._header_bytes > _MAX_HEADER_BLOCK_BYTES:
                raise _OverLimit(f"the headers of a call have more than {_MAX_HEADER_BLOCK_BYTES} bytes")
            if frame[4] & _END_HEADERS:
                self._header_bytes = 0
        now = self._clock.seconds()
        self._credit = min(_MAX_CREDIT, self._credit + (now - self._credited_at) * _CREDIT_PER_SECOND)
        self._credited_at = now
        if kind != DataFrame.type or len(frame) < _FRAME_HEADER_BYTES + _EMPTY_MESSAGE_BYTES:
            self._credit -= 1
        if self._credit < 0:
            raise _OverLimit("it sends many frames that lead to no response")
        # After GOAWAY, h2 would refuse to finish the open calls. Frames of extensions have to be ignored (RFC 9113,
        # section 5.5), but h2 raises KeyError for those that only hyperframe knows, such as PRIORITY_UPDATE.
        if kind == GoAwayFrame.type or kind > ContinuationFrame.type:
            if self._header_bytes:
                raise ProtocolError("a frame interrupts the headers of a call")
            return
        for event in self._h2.receive_data(frame):
            self._handle(event)
        if (window := self._h2.inbound_flow_control_window) < _CONNECTION_WINDOW // 2:
            self._h2.increment_flow_control_window(_CONNECTION_WINDOW - window)

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.RequestReceived):
            self._request_received(event)
        elif isinstance(event, events.DataReceived):
            self._data_received(event.stream_id, event.data, event.stream_ended is not None)
        elif isinstance(event, events.TrailersReceived):
            self._data_received(event.stream_id, b"", True)
        elif isinstance(event, events.StreamReset):
            self._cancel(event.stream_id)
        elif isinstance(event, events.RemoteSettingsChanged):
            changes = (each for each in event.changed_settings.values() if each.new_value != each.original_value)
            self._settings += sum(each.setting not in _TUNED_SETTINGS for each in changes)
            if self._settings > _MAX_SETTINGS:
                raise _OverLimit(f"it has changed more than {_MAX_SETTINGS} settings")

    def _request_received(self, event: events.RequestReceived) -> None:
        if self._last_stream_id is not None or self._calls_without_slot >= _MAX_CALLS_WITHOUT_SLOT:
            self.refuse(event.stream_id)
            return
        headers: dict[bytes, list[bytes]] = {}
        for name, value in event.headers:
            headers.setdefault(name, []).append(value)
        if event.stream_ended is None:
            self._uploading.add(event.stream_id)
        content_type = headers.get(b"content-type", [b""])[0]
        if headers[b":method"] != [b"POST"] or not content_type.startswith(b"application/grpc"):
            reason = (b"grpc-message", b"HTTP/2 serves only gRPC here; use HTTP/1.1")
            self._end_stream(event.stream_id, [(b":status", b"415"), reason])
            return
        if sum(len(name) + len(value) + 32 for name, value in event.headers) > _MAX_HEADER_LIST_BYTES:
            text = f"the metadata of the call has more than {_MAX_HEADER_LIST_BYTES} bytes"
            self.send_status(event.stream_id, Code.RESOURCE_EXHAUSTED, text)
            return
        self._on_request(self, event.stream_id, headers)
        if event.stream_ended is not None:
            self._data_received(event.stream_id, b"", True)

    def _data_received(self, stream_id: int, data: bytes, is_last: bool) -> None:
        if is_last:
            self._uploading.discard(stream_id)
        if (call := self.calls.get(stream_id)) is not None:
            call.data_received(data, is_last)

    def open_window(self, stream_id: int) -> None:
        """Let the client send more on a stream."""
        if stream_id in self._uploading:
            window = self._h2.streams[stream_id].inbound_flow_control_window
            if window < _STREAM_WINDOW // 2:
                self._h2.increment_flow_control_window(_STREAM_WINDOW - window, stream_id)
                self._flush()

    # Sending

    def _room(self, stream_id: int) -> int:
        return 0 if self._blocked or self.closed else max(0, self._h2.local_flow_control_window(stream_id))

    async def wait_for_room(self, stream_id: int) -> None:
        """Wait until the client accepts data on an open stream. If the stream ends first, this waits for ever."""
        if not self._room(stream_id):
            self._senders[stream_id] = waiting = Deferred[None]()
            await waiting

    def _wake_senders(self) -> None:
        for stream_id in list(self._senders):
            if stream_id in self._senders and self._room(stream_id):
                waiting = self._senders.pop(stream_id)
                if not waiting.called:  # else it was cancelled
                    waiting.callback(None)

    def send_data(self, stream_id: int, data: memoryview) -> memoryview:
        """Send as much on an open stream as the client accepts now, and return the rest."""
        if stream_id not in self._responding:
            self._responding.add(stream_id)
            self._h2.send_headers(stream_id, _RESPONSE_HEADERS)
        size = min(len(data), self._room(stream_id), _BURST_BYTES)
        for start in range(0, size, _MAX_FRAME_BYTES):
            self._h2.send_data(stream_id, data[start : min(size, start + _MAX_FRAME_BYTES)])
        self._credit += size / _SENT_BYTES_PER_CREDIT + (_CREDIT_PER_RESPONSE if size == len(data) else 0)
        self._flush()
        return data[size:]

    def end_call(self, stream_id: int, code: int, message: str, has_time: bool = False) -> None:
        """Send a call's status when the event loop has time for it. Thousands of calls may fail at once."""
        if self.closed or stream_id not in self.calls:
            return
        if has_time or not self._budget.over:
            self.send_status(stream_id, code, message)
        else:
            self._budget.later(partial(self.end_call, stream_id, code, message, True), caller=self.network)

    def send_status(self, stream_id: int, code: int, message: str) -> None:
        """End an open stream with a status of gRPC."""
        headers = [*(() if stream_id in self._responding else _RESPONSE_HEADERS), (b"grpc-status", b"%d" % code)]
        if message:
            # Not indexed: the client chooses the size of the table.
            text = quote(message.strip().encode(errors="replace")[:_MAX_STATUS_BYTES], _UNQUOTED)
            headers.append(NeverIndexedHeaderTuple(b"grpc-message", text.encode()))
        self._end_stream(stream_id, headers)

    def _end_stream(self, stream_id: int, headers: list[tuple[bytes, bytes]]) -> None:
        self._h2.send_headers(stream_id, headers, end_stream=True)
        if stream_id in self._uploading:
            self._h2.reset_stream(stream_id)
        self._credit += _CREDIT_PER_RESPONSE
        self._remove(stream_id)
        self._flush()

    def refuse(self, stream_id: int) -> None:
        """Tell the client that nothing of a call was executed. gRPC then repeats it once, even if it is a write."""
        self._h2.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
        self._credit += _CREDIT_PER_RESPONSE
        self._remove(stream_id)
        self._flush()

    def _flush(self) -> None:
        self._write(self._h2.data_to_send())

    def _write(self, data: bytes) -> None:
        if data and not self.closed:
            self._link.write(data)
            if self._blocked:
                self._unsent += len(data)
                self._account()

    def _account(self) -> None:
        """Report the memory that the connection takes, and read only a little ahead."""
        if self.closed:
            return
        pause = len(self._input) > _READ_AHEAD_BYTES
        if pause != self._reading_paused:
            self._reading_paused = pause
            if pause:
                self.transport.pauseProducing()
            else:
                self.transport.resumeProducing()
        self._link.hold(len(self._input) + self._header_bytes + self._unsent)

    # The open calls

    def add(self, stream_id: int, call: _Call) -> None:
        """Pass a stream's input to a call."""
        self.calls[stream_id] = call
        self._calls_without_slot += not call.needs_slot

    def keep_open(self) -> None:
        """Let the client stay for any time, because it is authenticated."""
        if self._anonymous.active():
            self._anonymous.cancel()

    def mark_busy(self, stream_id: int) -> None:
        """Note that a call has taken a slot. Until it ends, no new connection can replace this one."""
        self._busy.add(stream_id)
        self._link.set_busy(True)

    def _cancel(self, stream_id: int) -> None:
        if (call := self._remove(stream_id)) is not None:
            call.cancel()

    def _remove(self, stream_id: int) -> _Call | None:
        self._uploading.discard(stream_id)
        self._responding.discard(stream_id)
        self._senders.pop(stream_id, None)
        call = self.calls.pop(stream_id, None)
        if self.closed:
            return call
        if call is not None and not call.needs_slot:
            self._calls_without_slot -= 1
        if stream_id in self._busy:
            self._busy.remove(stream_id)
            self._link.set_busy(bool(self._busy))
        if len(self._h2.streams) > 2 * len(self.calls) + _MAX_CALLS_WITHOUT_SLOT:
            _ = self._h2.open_inbound_streams  # h2 drops closed streams only when it counts the open ones
        self._close_when_done()
        return call

    def go_away(self, reason: str) -> None:
        """Tell the client to make its next calls elsewhere. Open calls go on."""
        if self._last_stream_id is None and not self.closed:
            self._send_goaway(ErrorCodes.NO_ERROR, reason)
            self._close_when_done()

    @property
    def is_drained(self) -> bool:
        """Whether the client was sent away, and its calls have ended."""
        return self._last_stream_id is not None and not self.calls

    def _send_goaway(self, code: int, reason: str) -> None:
        """h2 could send it, but then nothing more."""
        if self._last_stream_id is None:
            self._last_stream_id = self._h2.highest_inbound_stream_id
        text = reason.encode(errors="replace")[:_MAX_STATUS_BYTES]
        self._write(GoAwayFrame(0, self._last_stream_id, code, text).serialize())

    def _close_when_done(self) -> None:
        """Give the client time to close first. Its late frames would reset the connection, and it could lose data."""
        if self._last_stream_id is not None and not (self.calls or self._linger):
            self._linger = self._clock.callLater(self.site.limits.linger_timeout, self._link.close)
