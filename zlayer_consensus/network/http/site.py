"""A twisted.web site that limits connections, sizes and times before a request reaches its resource.

twisted.web itself reads a body of any size before it looks for the resource, restarts its time-out with every byte,
works off all pipelined requests in one turn of the event loop, and does not limit the number of connections. No other
module overrides methods of twisted.web that are not public; ``tests/network/http/test_site.py`` tests what this one
relies on.
"""

from __future__ import annotations

import io
import re
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv6Address
from itertools import chain, islice
from typing import Any, ClassVar

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IHalfCloseableProtocol, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web import http
from twisted.web.http import RESPONSES, HTTPChannel
from twisted.web.resource import IResource
from twisted.web.server import Request, Site
from zope.interface import implementer

from ..._histogram import Histogram
from ...admission import Admission, Kind, RefusalLog, Turns
from ...web import Head, HttpResponse, header_lines
from .._sending import send_now
from ._lean import HOST, KnownHeaders, parse_request, render_answer

__all__ = ["LeanRoute", "LimitedSite", "SiteLimits", "limited_site"]

LeanRoute = Callable[[Head, bytes], Deferred[HttpResponse]]
ShowError = Callable[[Head, BaseException | None], HttpResponse]

_TLS_HELLO = b"\x16\x03"
"""How a client begins that speaks TLS. No HTTP request does."""
_MAX_LENGTH_DIGITS = 15
_NEEDS_LENGTH = frozenset({b"POST", b"PUT", b"PATCH"})
_IN_MEMORY = 4 << 20
_MANY_CHUNKS = 1024
_SMALL_CHUNK = 16
_PIECE = 8 << 10
"""Bytes of a body in chunks that are decoded at a time. In the worst case that takes 2 ms."""
_LAST_ANSWERS = 10.0
"""Seconds that answers may take after the client has closed its side of the connection. It may be waiting for them, or
be gone; both look the same."""
_HOST_HEADER = re.compile(HOST)
_ABSOLUTE_FORM = re.compile(rb"https?://(?=[^:/?])(" + HOST + rb")(/[^?]*)?(\?.*)?", re.IGNORECASE)
_UNCOUNTED = 1 << 10
"""Most bytes that a connection may keep without being counted."""
_LOOKED_AT = 100
"""Most busy connections that are looked at to make room for a new one."""
_MAX_PARTS = 1000
"""Most options in a query and most cookies. twisted.web separates them at once, and needs 25 ms for 16 KB of them."""


@lru_cache(4096)
def _network_of(host: str) -> str:
    """Return what a caller cannot change at will: its IPv4 address, or the first half of its IPv6 address."""
    if ":" not in host:
        return host
    address = IPv6Address(host)
    return str(address.ipv4_mapped or address.packed[:8].hex())


def _has_many_parts(target: bytes, cookies: Sequence[bytes]) -> bool:
    return target.count(b"&") + target.count(b";") + b"".join(cookies).count(b";") > _MAX_PARTS


def _plain_refusal(status: int, message: str, _limits: Mapping[str, int]) -> tuple[bytes, bytes]:
    return b"text/plain; charset=utf-8", message.encode() + b"\n"


@attrs.frozen(kw_only=True)
class SiteLimits:
    """The limits of one site. Times are in seconds, sizes in bytes.

    :param body: maximum size of a body: a number, or a function of the method and the raw path with its query.
    :param connections: maximum number of connections. Beyond it, a new connection replaces the oldest one that never
        brought a complete request, or else the one that has been idle the longest. If all are busy, it is refused.
    :param reserved: how many of these connections requests for data leave free, if all of them wait. Others are
        refused with 503.
    :param kind: returns what a request is for, by its raw path with its query.
    :param operation: returns what a request does, by its method and raw path, as one of a few words for the metrics.
    :param memory: maximum number of bytes that are kept for all connections together: incomplete requests, and answers
        that nobody reads. Beyond it, whoever has kept some for the longest is refused or disconnected. A connection
        that keeps up to 1 KiB is not counted.
    :param visitors: a plural noun for those who connect, for the log.
    :param headers_timeout: time for the request line and headers, from the start of the connection, or from the first
        byte if the connection was kept alive.
    :param body_timeout: time for a body, from the end of its headers. A long body gets more, by ``body_rate``.
    :param body_rate: a body gets one more second for every so many bytes of its declared length. With 0, it may take
        any time, as long as it does not pause for ``body_timeout``.
    :param idle_timeout: a kept-alive connection without a request is closed after this time. Clients have to close
        theirs sooner, otherwise a request may be lost when the site closes first.
    :param linger_timeout: how long the rest of a refused body is read and dropped. Closing at once would reset the
        connection, and the client would lose the answer.
    :param require_length: whether POST, PUT and PATCH without a length or chunks are refused with 411. Otherwise their
        body counts as empty.
    :param refusal: returns the content type and body of a refusal. Its arguments are the status, a sentence, and a
        mapping that may have ``limit`` and ``size`` of a body that is too large.
    """

    body: int | Callable[[bytes, bytes], int]
    connections: int = 1000
    reserved: int = 0
    kind: Callable[[bytes], Kind] = lambda _path: Kind.DATA
    operation: Callable[[bytes, bytes], str] = lambda _method, _path: "any"
    memory: int = 64 << 20
    visitors: str = "clients"
    headers_timeout: float = 10.0
    body_timeout: float = 30.0
    body_rate: int = 64 << 10
    idle_timeout: float = 75.0
    linger_timeout: float = 2.0
    require_length: bool = True
    refusal: Callable[[int, str, Mapping[str, int]], tuple[bytes, bytes]] = _plain_refusal

    def places(self) -> dict[Kind, int]:
        """Return how many requests of each kind may be under way at a time."""
        return {Kind.DATA: self.connections - self.reserved, Kind.ADMINISTRATION: max(1, self.reserved // 2)}

    def body_limit(self, method: bytes, path: bytes) -> int:
        """Return the maximum size of a request's body."""
        return self.body if isinstance(self.body, int) else self.body(method, path)


class _Request(Request):
    """Counts the bytes of a body as they arrive, because a body in chunks declares no length."""

    channel: Any
    received = 0
    _chunks = 0
    _limit = 0

    def gotLength(self, length: int | None) -> None:
        """Prepare for the body; the channel has accepted its declared length."""
        self._limit = self.channel.body_limit
        super().gotLength(length)

    def handleContentChunk(self, data: bytes) -> None:
        """Take a part of the body, or refuse the request if the body is too large."""
        self.received += len(data)
        self._chunks += 1
        if self.received > self._limit:
            self.channel.refuse(413, f"the body is larger than the limit of {self._limit} bytes", limit=self._limit)
        elif (
            self.channel.length is None and self._chunks > _MANY_CHUNKS and self.received < _SMALL_CHUNK * self._chunks
        ):
            # twisted.web needs 6 µs for a chunk, so that 1 MB in single bytes would take 6 s.
            self.channel.refuse(400, "the body comes in too many small chunks")
        elif not self.channel.refused:
            try:
                super().handleContentChunk(data)
            except OSError as error:
                # A large body is kept in a temporary file, and the process may be out of descriptors or disk space.
                self.channel.refuse(503, f"there is no room for the body now: {error.strerror}")

    def processingFailed(self, reason: Failure) -> Failure:
        """Answer after an exception in the resource."""
        show = self.channel.site.show_error
        if show is None or self.startedWriting:
            failure: Failure = super().processingFailed(reason)
            return failure
        self.write(show(Head.of(self), reason.value).set_up(self))
        self.finish()
        return reason


@implementer(IHalfCloseableProtocol)
class _Channel(HTTPChannel):
    """One connection. After a refusal it parses nothing more."""

    requestFactory = _Request
    limits: SiteLimits
    site: LimitedSite
    transport: Any
    network = ""
    """Where the client is; see :func:`_network_of`."""
    refused = False
    queued = False
    """Whether the connection waits for its turn."""
    body_limit = 0
    _used = False
    _in_body = False
    _input_ended = False
    _drained = 0
    _unsent = 0
    """Bytes that wait until the client reads; 0 if they fit into the transport's buffer."""
    _stopped = False
    """Whether nothing is read from the connection until the next request has its turn."""
    _kept = 0
    """Bytes that the site counts for this connection."""
    _begun = 0.0
    """When the present request took its place."""
    _last_answer = 0.0
    """When the last lean request was answered."""
    _asked: Head | None = None
    """The head of the lean request that is being answered."""
    _answering: Deferred[HttpResponse] | None = None
    _lean_begun = False
    """Whether the buffer has the head of a lean request, whose small body should be in the next packet."""
    _place: Kind | None = None
    """The place that this connection's request has."""
    _lost = False
    _deadline: IDelayedCall | None = None
    _closing: IDelayedCall | None = None

    @property
    def busy(self) -> bool:
        """Whether a request waits for its turn, or is being handled."""
        return self._place is not None

    def connectionMade(self) -> None:
        """Start the time-out of the first request."""
        super().connectionMade()
        self._address = self.transport.getPeer()
        self._known: KnownHeaders = {}
        self.site.opened(self)
        self._set_deadline()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Remove the connection from the site, and stop its timers."""
        self._lost = True
        self._leave()
        self.site.forget(self)
        self.site.admission.keep(self, 0)
        self._stop_deadline()
        if self._asked is not None and self._answering is not None:
            self._answering.cancel()
        if self._closing is not None and self._closing.active():
            self._closing.cancel()
        super().connectionLost(reason)

    def make_room(self) -> None:
        """Close the connection for a new one. If a request waits for its turn, nothing has happened yet."""
        self._lost = True
        self._leave()
        self.site.forget(self)
        self.transport.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        """Parse data, if there is time in this turn of the event loop; drop it after a refusal."""
        if self.refused:
            self._drain(len(data))
            return
        self.site.received += len(data)
        turns = self.site.admission.turns
        if not (self.paused or self._handlingRequest or turns.may_begin()):
            kind = self._kind_of(data)
            if kind is Kind.DATA or not turns.may_begin(urgent=True):
                self._wait_for_turn(kind)
                if self.refused:
                    return
        if self.paused:
            self._buffer += data
            self._parsed()
            return
        if self._lean_begun:
            data, self._buffer = self._buffer + data, b""
        if not self._serve_lean(data):
            if data[:2] == _TLS_HELLO and not (self._buffer or self.requests or self._in_body):
                # Both sides would wait for each other until the request is too late.
                self.refuse(400, "the client speaks TLS, and this port does not")
                return
            super().dataReceived(data)
            self._parsed()

    def _serve_lean(self, data: bytes) -> bool:
        """Serve the request with which ``data`` begins without twisted.web, if it is one for that."""
        if self._buffer or self.requests or not data.startswith(self.site.lean):
            return False
        request = parse_request(data, self._known)
        if request is None:
            return False
        method, target, headers, begin, end = request
        if begin < end > begin + self.limits.body_limit(method, target):
            return False
        if begin > _MAX_PARTS and _has_many_parts(target, headers.all(b"cookie")):
            return False
        path = target.partition(b"?")[0]
        head = Head(method, target, path, headers.get, headers.all, self.transport, self._address)
        if end > len(data):
            return self._await_lean_body(head, data, end)
        self._lean_begun = False
        if not self._enter(Kind.DATA):
            return True
        if self._deadline is not None:
            self._stop_deadline()
        self._used = True
        self.paused = True
        self._buffer = data[end:]
        if self._buffer or self._kept:
            self._parsed()
        self._asked = head
        serve = self.site.serve_lean
        assert serve is not None
        try:
            answering = serve(head, data[begin:end])
        except Exception as error:  # a refusal, or a defect: show_error knows
            self._answer_lean(Failure(error))
        else:
            self._answering = answering
            _ = answering.addBoth(self._answer_lean)
        return True

    def _answer_lean(self, result: Any) -> None:
        head, self._asked, self._answering = self._asked, None, None
        if self._lost or head is None:
            return
        if isinstance(result, Failure):
            assert self.site.show_error is not None
            result = self.site.show_error(head, result.value)
        self.write(render_answer(result))
        self._last_answer = self.site.answered(head.method, head.path, result.status, self._begun)
        self._leave()
        if self._buffer or self._waitingForTransport or self._input_ended:
            self._go_on()
            self._parsed()
        else:
            self.paused = False

    def _await_lean_body(self, head: Head, data: bytes, end: int) -> bool:
        """Keep the head of a request for the next packet: many clients send even a small body on its own."""
        if self._lean_begun or end > self._optimisticEagerReadSize:
            self._lean_begun = False
            return False
        if refusal := self.site.check(head):
            self._answer_and_close(refusal)
        else:
            self._lean_begun = True
            self._buffer = data
            self._parsed()
        return True

    def _parsed(self) -> None:
        """Start the time-out of what is incomplete, and tell how much memory it takes."""
        if (self.queued or self._asked) and len(self._buffer) > self._optimisticEagerReadSize:
            self._stopped = True  # most clients wait for their answer, and need not be stopped
            self._networkProducer.pauseProducing()
        if self._input_ended:
            self._end_if_done()
        else:
            self._set_deadline()
        self._count_bytes()

    def _kind_of(self, data: bytes) -> Kind:
        """Return what a request is for that has not been parsed yet."""
        if data.startswith(self.site.lean) and not self._buffer:
            return Kind.DATA
        if self._in_body or self.requests:
            return self.limits.kind(self._path)
        target = (self._buffer + data).split(b"\r\n", 1)[0].split(b" ", 2)
        return self.limits.kind(target[1]) if len(target) == 3 else Kind.DATA

    def _wait_for_turn(self, kind: Kind) -> None:
        """Parse nothing more before a later turn."""
        self.paused = True
        if self._enter(kind):
            self.queued = True
            self.site.admission.turns.later(self._take_turn, kind is not Kind.DATA, self.network)

    def _take_turn(self) -> None:
        self.queued = False
        if self.refused or self._lost:
            return
        self.paused = False
        if self._stopped:
            self._stopped = False
            self._networkProducer.resumeProducing()
        data, self._buffer = self._buffer, b""
        lean = self._serve_lean(data)
        if not lean:
            super().dataReceived(data)
        if not (self._asked or self._handlingRequest or self.queued):
            self._leave()
        if not lean or self._kept:
            self._parsed()

    def _enter(self, kind: Kind) -> bool:
        """Take a place for a request, or refuse it."""
        if self._place is None:
            if not self.site.admission.enter(kind):
                self.refuse(503, "too many requests wait here already")
                return False
            self._place = kind
            site = self.site
            self._begun = site.admission.turns.asked
            site.fresh.pop(self, None)
            site.used.pop(self, None)
            site.busy[self] = None
        return True

    def _leave(self) -> None:
        kind, self._place = self._place, None
        if kind is not None:
            site = self.site
            site.admission.leave(kind)
            del site.busy[self]
            (site.used if self._used else site.fresh)[self] = None

    def _count_bytes(self) -> None:
        """Tell how many bytes are kept for this connection."""
        size = self._unsent + len(self._buffer)
        if self._dataBuffer:
            size += sum(map(len, self._dataBuffer))
        if self._in_body and self.requests:
            size += self.requests[-1].received
        if size != self._kept and (size > _UNCOUNTED or self._kept):
            self._keep(size)

    def forfeit(self) -> None:
        """Refuse an incomplete request, or close the connection of a client that does not read its answer."""
        if self._unsent or self._asked or self._handlingRequest:  # also if another protocol has the connection
            self.transport.abortConnection()
        else:
            self.refuse(503, "there is no memory for the request now")

    def lineReceived(self, line: bytes) -> None:
        """Parse a header line, but none after a refusal, as twisted.web would."""
        if not self.refused:
            super().lineReceived(line)

    def rawDataReceived(self, data: bytes) -> None:
        """Take a part of the body, but nothing after a refusal."""
        while self.length is None and self._in_body and len(data) > _PIECE:
            if self.site.admission.turns.over:
                self._wait_for_turn(self.limits.kind(self._path))
                break
            super().rawDataReceived(data[:_PIECE])
            data = data[_PIECE:]
        if self.refused:
            return
        if self.paused or self.line_mode:
            self._buffer += data  # for a later turn, or the next request
        else:
            super().rawDataReceived(data)

    def lineLengthExceeded(self, line: bytes) -> None:
        """Refuse the request. twisted.web would close the connection without an answer."""
        self.refuse(431, "the request line or a header is too long")

    def headerReceived(self, line: bytes) -> bool:
        """Parse a header. Refuse a length of thousands of digits, which ``int`` cannot convert (A-13)."""
        name, _, value = line.partition(b":")
        if name.lower() == b"content-length" and len(value.strip()) > _MAX_LENGTH_DIGITS:
            self._respondToBadRequestAndDisconnect()
            return False
        return bool(super().headerReceived(line))

    def allHeadersReceived(self) -> None:
        """Refuse a body by its declared length, before any of it is read or ``Expect: 100-continue`` is answered."""
        if self.refused:
            return
        self._stop_deadline()
        if not self._take_target():
            return
        if _has_many_parts(self._path, self.requests[-1].requestHeaders.getRawHeaders(b"cookie", ())):
            self.refuse(400, f"the query and the cookies have more than {_MAX_PARTS} parts")
            return
        self._in_body = True
        self.body_limit = self.limits.body_limit(self._command, self._path)
        if self.length is not None and self.length > self.body_limit:
            message = f"the body has {self.length} bytes, the limit is {self.body_limit}"
            self.refuse(413, message, size=self.length, limit=self.body_limit)
        elif self._transferDecoder is None and self.limits.require_length and self._command in _NEEDS_LENGTH:
            self.refuse(411, "the request has neither a length nor chunks")
        elif refusal := self._refusal_by_head():
            self._answer_and_close(refusal)
        else:
            super().allHeadersReceived()

    def _refusal_by_head(self) -> HttpResponse | None:
        """Ask whether the body is worth reading. If it is here already, the resource is asked just as soon."""
        request = self.requests[-1]
        here = self.length is not None and self.length <= len(self._buffer)
        if here and not request.requestHeaders.hasHeader(b"expect"):
            return None
        return self.site.check(Head.of(request, self._command, self._path))

    def _take_target(self) -> bool:
        """Convert the request's target to origin form, and set the Host header from it (RFC 9112, section 3.2)."""
        headers = self.requests[-1].requestHeaders
        hosts = headers.getRawHeaders(b"host", [])
        if len(hosts) != 1 and (hosts or self._version != b"HTTP/1.0"):
            self.refuse(400, "the request must have one header Host")
        elif not all(map(_HOST_HEADER.fullmatch, hosts)):
            self.refuse(400, "the header Host is not a host name")
        elif absolute := _ABSOLUTE_FORM.fullmatch(self._path):
            host, path, query = absolute.groups(b"")
            whole_server = self._command == b"OPTIONS" and not path + query
            self._path = b"*" if whole_server else (path or b"/") + query
            headers.setRawHeaders(b"host", [host])
        elif not self._path.startswith(b"/") and (self._command, self._path) != (b"OPTIONS", b"*"):
            self.refuse(400, "the target of the request is neither a path nor an http URL")
        return not self.refused

    def checkPersistence(self, request: Request, version: bytes) -> bool:
        """Find ``close`` anywhere in the Connection headers. twisted.web looks at the first value only, as a whole."""
        headers = request.requestHeaders
        options = b",".join(headers.getRawHeaders(b"connection", [])).lower().split(b",")
        if self.site.leaving or b"close" in (option.strip() for option in options):
            headers.setRawHeaders(b"connection", [b"close"])
        return bool(super().checkPersistence(request, version))

    def allContentReceived(self) -> None:
        """Pass a complete request on, if there is a place for it."""
        if not self.refused and self._enter(self.limits.kind(self._path)):
            self._in_body = False
            self._stop_deadline()
            self._used = True
            super().allContentReceived()

    def _protocolUpgradeForWebsockets(self, protocol: Any) -> None:
        """Give the connection to another protocol. The site still counts it, and the bytes that are kept for it.

        :param protocol: has an attribute ``keep``, a function that it calls with this number of bytes.
        """
        self._leave()
        super()._protocolUpgradeForWebsockets(protocol)
        protocol.keep = self._keep

        def received(data: bytes) -> None:
            self.site.refresh(self)
            protocol.dataReceived(data)

        def lost(reason: Failure = connectionDone) -> None:
            _Channel.connectionLost(self, reason)
            protocol.connectionLost(reason)

        def too_early(data: bytes) -> None:
            self.transport.abortConnection()

        self.dataReceived, self.connectionLost = received, lost  # type: ignore[method-assign]
        self.rawDataReceived = too_early  # type: ignore[method-assign]  # gets what came behind the request

    def _keep(self, size: int) -> None:
        self._kept = size
        self.site.admission.keep(self, size)

    def requestDone(self, request: Request) -> None:
        """Wait for the next request, or close.

        If the next one has arrived already, it waits for a later turn, and until the client reads this answer.
        """
        self.site.answered(request.method, request.uri, request.code, self._begun)
        self._leave()
        self.paused = True
        super().requestDone(request)
        if self.persistent:
            self._go_on()
        elif self._unsent:
            self._close_later(self.limits.idle_timeout)
        self._parsed()

    def _go_on(self) -> None:
        """Parse the next request when its time has come."""
        if self._waitingForTransport:
            self._networkProducer.pauseProducing()
        elif self._buffer:
            self._wait_for_turn(self._kind_of(b""))
        else:
            self.paused = False

    def resumeProducing(self) -> None:
        """The client has read what it was sent."""
        super().resumeProducing()
        self._unsent = 0
        if self.paused and not self.queued:
            self._go_on()
        self._count_bytes()

    def write(self, data: bytes) -> None:
        """Write a part of an answer."""
        self.site.sent += len(data)
        send_now(self.transport, data)
        if self._waitingForTransport:
            self._unsent += len(data)

    def readConnectionLost(self) -> None:
        """The client has closed its side. It still gets the answers to its requests, except endless ones."""
        if self._input_ended:
            return
        self._input_ended = True
        self._stop_deadline()
        self._close_later(_LAST_ANSWERS)
        self._end_if_done()
        self._end_stream()

    def writeConnectionLost(self) -> None:
        """Do nothing: the site never closes its side only."""

    def writeHeaders(self, version: bytes, code: bytes, reason: bytes, headers: Any) -> None:
        """Begin an answer. If the client has closed its side, an answer without a length must be complete at once."""
        super().writeHeaders(version, code, reason, headers)
        if self._input_ended and not headers.hasHeader(b"content-length"):
            self.callLater(0, self._end_stream)

    def _end_if_done(self) -> None:
        """Close the connection, unless a request waits or is being handled, or data is being parsed."""
        waits = self.busy or (self.paused and self._buffer)
        if not (waits or self._busyReceiving or self.transport.disconnecting):
            self.loseConnection()

    def _end_stream(self) -> None:
        """Abort the connection if the current answer has no declared length."""
        answered = self.requests[0] if self._handlingRequest and self.requests else None
        if (
            answered is not None
            and answered.startedWriting
            and not answered.responseHeaders.hasHeader("content-length")
        ):
            self.transport.abortConnection()

    def refuse(self, status: int, message: str, **limits: int) -> None:
        """Answer with an error and close the connection. Later requests on it are ignored."""
        if self.refused:
            return
        self.site.told(self, status, message)
        content_type, body = self.limits.refusal(status, message, limits)
        headers = {b"Content-Type": content_type} | ({b"Retry-After": b"1"} if status == 503 else {})
        self._answer_and_close(HttpResponse(status, header_lines(headers), body))

    def _answer_and_close(self, refusal: HttpResponse) -> None:
        self.refused = True
        self._buffer = b""
        if self._in_body and self.requests[-1].content is not None:
            self.requests[-1].content.close()
        self._in_body = False
        self._stop_deadline()
        self.setTimeout(None)
        self._leave()
        status, headers, body = refusal
        line = b"HTTP/1.1 %d %b\r\n" % (status, RESPONSES.get(status, b"Refused"))
        length = b"Content-Length: %d\r\n" % len(body)
        self.transport.writeSequence([line, b"Connection: close\r\n", length, headers, b"\r\n", body])
        if self.paused:
            # If what the client still sends were not read, it would lose the answer.
            self._networkProducer.resumeProducing()
        if not self._input_ended:
            self._closing = self.callLater(self.limits.linger_timeout, self._end)

    def timeoutConnection(self) -> None:
        """Close a kept-alive connection that has been idle for too long."""
        # Lean requests neither stop nor restart this timer, which would cost more than all else here.
        idle = 0.0 if self.busy else self.site.reactor.seconds() - self._last_answer
        if idle < self.limits.idle_timeout:
            self.setTimeout(self.limits.idle_timeout - idle)
            self.timeOut = self.limits.idle_timeout  # type: ignore[assignment]  # twisted.web calls it an int
        else:
            self._end()

    def _respondToBadRequestAndDisconnect(self) -> None:
        """Refuse a request that is not valid HTTP. twisted.web calls this whenever parsing fails."""
        self.refuse(400, "the request is not valid HTTP")

    def _drain(self, size: int) -> None:
        """Drop incoming data, and close the connection if there is too much."""
        self._drained += size
        if self._drained > _IN_MEMORY:
            self._end()

    def _end(self) -> None:
        """Close the connection, and abort it if the client does not read the rest."""
        self.setTimeout(None)
        self._close_later(self.abortTimeout)
        self.loseConnection()

    def forceAbortClient(self) -> None:
        """Abort the connection. twisted.web would log a line for each, and so anybody could fill the disk."""
        self.transport.abortConnection()

    def _close_later(self, seconds: float) -> None:
        """Abort the connection after a time, if it still exists."""
        if self._closing is not None and self._closing.active():
            self._closing.cancel()
        self._closing = self.callLater(seconds, self.forceAbortClient)

    def _set_deadline(self) -> None:
        """Start the time-out for the rest of a request. Most requests arrive in one piece and need none."""
        if self.refused or self._handlingRequest:
            self._stop_deadline()
            return
        if self.paused:
            return
        rate = self.limits.body_rate
        if self._in_body and not rate:
            self._stop_deadline()
        begun = self._in_body or self.requests or self._buffer or not self._used
        if not begun or self._deadline is not None:
            return
        seconds = self.limits.headers_timeout
        if self._in_body:
            seconds = self.limits.body_timeout + ((self.length or 0) / rate if rate else 0)
        self._deadline = self.callLater(seconds, self._too_late)

    def _stop_deadline(self) -> None:
        deadline, self._deadline = self._deadline, None
        if deadline is not None and deadline.active():
            deadline.cancel()

    def _too_late(self) -> None:
        self._deadline = None
        if self.queued:
            # The rest of the request may be here already.
            self._deadline = self.callLater(1.0, self._too_late)
        elif self._lean_begun:
            self._lean_begun = False
            super().dataReceived(b"")  # as any other request, it has more time for its body
            self._parsed()
        elif self.requests or self._buffer:
            self.refuse(408, "the request took too long to arrive")
        else:
            self._end()  # nothing was asked: browsers open connections in reserve


class LimitedSite(Site):
    """A site with limits; see :func:`limited_site`."""

    protocol = _Channel  # type: ignore[assignment]  # declared as the switch between HTTP/1.1 and HTTP/2
    requestFactory = _Request
    displayTracebacks = False
    noisy = False
    in_memory: ClassVar[int] = _IN_MEMORY
    """Maximum size of a body that is kept in memory. A larger one is kept in a file, which takes a file descriptor."""
    _log: ClassVar[Logger] = Logger()

    def __init__(
        self, resource: IResource, limits: SiteLimits, reactor: IReactorTime, turns: Turns | None = None
    ) -> None:
        super().__init__(resource, parsePOSTFormSubmission=False, timeout=limits.idle_timeout, reactor=reactor)
        self.limits = limits
        self.fresh: dict[_Channel, None] = {}
        """Idle connections that never brought a complete request, oldest first."""
        self.used: dict[_Channel, None] = {}
        """The other idle connections, longest idle first."""
        self.busy: dict[_Channel, None] = {}
        """Connections whose request waits or is being handled."""
        self._networks: Counter[str] = Counter()
        """The number of connections from each network."""
        self.admission = Admission(turns or Turns(reactor), limits.places(), limits.memory)
        self.check: Callable[[Head], HttpResponse | None] = lambda _head: None
        self.show_error: ShowError | None = None
        self.lean: tuple[bytes, ...] = ()
        """How the requests begin that :attr:`serve_lean` serves."""
        self.serve_lean: LeanRoute | None = None
        self.requests: dict[tuple[str, ...], Histogram] = {}
        """How long answers took, by operation and outcome: ``ok``, ``refused`` or ``failed``."""
        self.received = 0
        """Bytes that clients have sent."""
        self.sent = 0
        """Bytes of answers."""
        self._seconds = reactor.seconds
        self.leaving = False
        """Whether the site no longer listens. Then it closes each connection with the next answer, so that clients go
        elsewhere, and none of them sends a request while the process ends."""
        self._refusals = RefusalLog(self._log, reactor.seconds)
        self._crowded = False

    def serve(
        self,
        resource: IResource,
        check: Callable[[Head], HttpResponse | None],
        show_error: ShowError | None = None,
        serve_lean: LeanRoute | None = None,
        lean: tuple[bytes, ...] = (),
    ) -> None:
        """Serve another resource from now on.

        :param check: decides by the head of a request whether its body is read: returns None, or the answer, after
            which the connection is closed. It is not asked if the body has arrived with the head, so the resource has
            to check all requests, too.
        :param show_error: returns the answer after an exception in a resource. Without it, twisted.web logs a traceback
            and answers 500.
        :param serve_lean: serves what is asked for most, instead of the resource and without most of the work that
            twisted.web does, if a request has arrived in one piece and uses nothing unusual of HTTP. The function gets
            head and body, and must answer as the resource does. Needs ``show_error``.
        :param lean: how these requests begin, such as ``b"GET /v1/kv/"``. They must be for data.
        """
        self.resource = resource
        self.check = check
        self.show_error = show_error
        self.serve_lean, self.lean = serve_lean, lean

    def startFactory(self) -> None:
        """Do nothing: there is no request log to open."""

    def stopFactory(self) -> None:
        """Announce in all answers from now on that the connection will be closed."""
        self.leaving, self.lean = True, ()

    def buildProtocol(self, addr: IAddress | None) -> Any:
        """Return a channel for a new connection, or None to refuse it."""
        network = _network_of(getattr(addr, "host", ""))
        if self.connections >= self.limits.connections:
            self._tell_crowded()
            if not self._make_room(network):
                return None
        channel: Any = super().buildProtocol(addr)
        channel.limits = self.limits
        channel.network = network
        return channel

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self.fresh) + len(self.used) + len(self.busy)

    def _tell_crowded(self) -> None:
        """Log that the limit is reached, and not again before a quarter of the connections is free."""
        if not self._crowded:
            self._crowded = True
            self._log.warn(
                "The limit of {limit} connections of {visitors} is reached: a new connection now replaces an idle one, "
                "or is refused if none is idle",
                limit=self.limits.connections,
                visitors=self.limits.visitors,
            )

    def _make_room(self, network: str) -> bool:
        """Close the connection that least likely belongs to a peer; return whether there was one (A-15).

        If all are busy, one goes whose request has not begun, and whose network has more connections than that of the
        new one. Otherwise one client could lock out health checks with thousands of its own.
        """
        victim = next(iter(self.fresh), None) or next(iter(self.used), None)
        if victim is None:
            few = self._networks[network] + 1
            crowd = (each for each in islice(self.busy, _LOOKED_AT) if self._networks[each.network] > few)
            victim = next((each for each in crowd if each.queued), None)
        if victim is None:
            return False
        victim.make_room()
        return True

    def abort_connections(self, most: int) -> None:
        """Abort up to ``most`` connections, busy or not."""
        for channel in list(islice(chain(self.fresh, self.used, self.busy), most)):
            channel.make_room()

    def opened(self, channel: _Channel) -> None:
        """Add a new connection."""
        self.fresh[channel] = None
        self._networks[channel.network] += 1

    def refresh(self, channel: _Channel) -> None:
        """Note that an idle connection is in use, so that it is the last one to be closed for a new one."""
        if channel in self.used:
            del self.used[channel]
            self.used[channel] = None

    def forget(self, channel: _Channel) -> None:
        """Remove a connection that is closed, if it is still there."""
        for connections in (self.fresh, self.used, self.busy):
            if channel in connections:
                del connections[channel]
                self._networks[channel.network] -= 1
                if not self._networks[channel.network]:
                    del self._networks[channel.network]
        if self._crowded and self.connections < self.limits.connections * 3 // 4:
            self._crowded = False

    def acceptableProtocols(self) -> list[bytes]:
        """Offer HTTP/1.1 only, because the limits depend on its parser."""
        return [b"http/1.1"]

    def getContentFile(self, length: int | None) -> Any:
        """Return a file object for a body, in memory if the body is small."""
        if length is not None and length <= self.in_memory:
            return io.BytesIO()
        return tempfile.SpooledTemporaryFile(max_size=self.in_memory)

    def answered(self, method: bytes, path: bytes, status: int, begun: float) -> float:
        """Count a request that was answered, and return the present time.

        404 is an answer like any other: most of them say that there is no such key.
        """
        now: float = self._seconds()
        outcome = "ok" if status < 400 or status == 404 else "refused" if status < 500 else "failed"
        key = self.limits.operation(method, path), outcome
        times = self.requests.get(key)
        if times is None:
            times = self.requests[key] = Histogram()
        times.add(now - begun)
        return now

    def log(self, request: http.Request) -> None:
        """Do nothing: requests are not logged."""

    def told(self, channel: _Channel, status: int, message: str) -> None:
        """Log a refusal."""
        client = getattr(channel.getPeer(), "host", "unknown")
        text = "Refused a request from {client} with {status}: {reason}"
        self._refusals.tell(text, client=client, status=status, reason=message)


def limited_site(
    resource: IResource, *, limits: SiteLimits, reactor: IReactorTime, turns: Turns | None = None
) -> LimitedSite:
    """Return a site that serves ``resource`` and enforces ``limits`` while requests arrive.

    A body whose declared length is too large is refused with 413 as soon as its headers are complete; a body in chunks,
    as soon as too much of it has arrived. Requests that arrive too slowly get 408, and invalid HTTP gets 400. Each of
    these refusals closes the connection. The site parses no forms, shows no tracebacks and logs no requests.

    Requests are parsed and answered for 10 ms in a turn of the event loop, and the rest in later turns. A connection
    has one request in a turn, and the next one only when the client reads the answer.

    :param turns: shares this time with others; by default the site has its own.
    """
    return LimitedSite(resource, limits, reactor, turns)
