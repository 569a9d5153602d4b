"""Runs a twisted.web ``Request``, and with it any resource, on a connection of ours."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from io import BytesIO
from typing import Any, Protocol

from twisted.internet.interfaces import IAddress, IProtocol, ISSLTransport
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web import server
from twisted.web.http import datetimeToString
from twisted.web.http_headers import Headers
from twisted.web.resource import Resource
from twisted.web.server import Request

from ._headers import BROWSER_HEADERS, WITHOUT_BODY, Head, header_lines
from ._site import LimitedSite

_log = Logger()


class _Connection(Protocol):
    """What a channel needs of its connection."""

    site: LimitedSite
    network: str
    blocked: bool
    on_close: Callable[[], object] | None

    def start_response(self, status: int, reason: bytes, headers: bytes, *, is_stream: bool) -> None: ...
    def write(self, data: bytes) -> None: ...
    def finish_response(self, status: int) -> None: ...
    def upgrade(self, headers: bytes, protocol: IProtocol) -> None: ...
    def hold(self, size: int) -> None: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...


class Channel:
    """The ``channel`` of one twisted.web request. The methods in camel case are called by the request."""

    def __init__(self, connection: _Connection, head: Head) -> None:
        self.connection = connection
        self.head = head
        self.site = connection.site
        self.transport = head.transport
        self._request = _Request(self, parsePOSTFormSubmission=False)
        self._producer: Any = None
        self._is_push_producer = True
        self._pull_queued = False
        """Whether a call of :meth:`_pull` waits for a later turn of the event loop."""

    def serve(self, body: bytes, version: bytes, resource: Resource | None = None) -> None:
        """Pass the request to a resource, by default to that of the site."""
        request = self._request
        request.chosen_resource = resource
        for name, values in self.head.headers.items():
            request.requestHeaders.setRawHeaders(name, values)
        for name, value in BROWSER_HEADERS.items():
            request.setHeader(name, value)
        request.parseCookies()
        request.content = BytesIO(body)
        request.content.seek(len(body))

        request.requestReceived(self.head.method, self.head.target, version)

    def pause(self) -> None:
        """Pause the resource's producer, because the client is not reading."""
        if self._producer is not None and self._is_push_producer:
            self._producer.pauseProducing()

    def resume(self) -> None:
        """Resume the resource's producer."""
        if self._producer is None:
            return
        if self._is_push_producer:
            self._producer.resumeProducing()
        elif not self._pull_queued:
            self._pull_queued = True
            self.site.admission.budget.later(self._pull, caller=self.connection.network)

    def disconnected(self, reason: Failure) -> None:
        """Notify the resource that the connection has ended before the response."""
        producer = self._producer
        self._producer = None
        if producer is not None:
            producer.stopProducing()
        self._request.producer = None  # it refers to the request, and the cycle would keep the connection
        self._request.connectionLost(reason)

    def _pull(self) -> None:
        """Ask a pull producer, such as that of a static file, for one slice."""
        self._pull_queued = False
        if self._producer is None or self._is_push_producer or self.connection.blocked:
            return
        try:
            self._producer.resumeProducing()
        except Exception:  # a function that was passed to TimeBudget.later must not raise
            self._request.processingFailed(Failure())
        else:
            self.resume()

    def getPeer(self) -> IAddress:
        """Return the client's address."""
        return IAddress(self.head.address)

    def getHost(self) -> IAddress:
        """Return the listener's address."""
        return IAddress(self.transport.getHost())

    def isSecure(self) -> bool:
        """Return whether the connection uses TLS."""
        return bool(ISSLTransport.providedBy(self.transport))

    def writeHeaders(self, _version: bytes, code: bytes, reason: bytes, headers: Headers) -> None:
        """Start the response."""
        if int(code) in WITHOUT_BODY:  # twisted.web drops the body, but not its length
            headers.removeHeader(b"content-length")
            is_stream = False
        else:
            is_stream = not headers.hasHeader(b"content-length")
        self.connection.start_response(int(code), reason, header_lines(headers), is_stream=is_stream)

    def write(self, data: bytes) -> None:
        """Write a part of the response."""
        self.connection.write(data)

    def writeSequence(self, parts: Iterable[bytes]) -> None:
        """Write a chunk of the response."""
        self.connection.write(b"".join(parts))

    def requestDone(self, request: Request) -> None:
        """Finish the response."""
        self.connection.finish_response(request.code)

    def loseConnection(self) -> None:
        """Close the connection after what was written."""
        self.connection.close()

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Let a producer write the response at the client's pace."""
        self._producer = producer
        self._is_push_producer = streaming
        if not streaming:
            self.resume()
        elif self.connection.blocked:
            self.pause()

    def unregisterProducer(self) -> None:
        """Forget the producer."""
        self._producer = None


class _Request(Request):
    """A request whose errors have the form that the site chooses."""

    channel: Any
    chosen_resource: Resource | None = None
    """The resource that renders the response, if the route has chosen one."""

    def process(self) -> None:
        """Render the resource that the route has chosen, or else the one that twisted.web finds for the path."""
        if self.chosen_resource is None:
            super().process()
            return

        # twisted.web sets these in ``process``, too.
        self.setHeader(b"server", server.version)
        self.setHeader(b"date", datetimeToString())
        try:
            self.render(self.chosen_resource)
        except Exception:
            self.processingFailed(Failure())

    def processingFailed(self, reason: Failure) -> Failure:
        """Respond to an exception in the resource."""
        channel = getattr(self, "channel", None)  # gone when the request has ended
        if channel is not None and not self.startedWriting:
            self.unregisterProducer()
            response = channel.site.render_error(reason.value, channel.head)
            self.write(response.set_up(self))
            self.finish()
            return reason

        _log.failure("A request has failed after its response had started", reason)
        if channel is not None:  # otherwise the client would mistake the partial response for a complete one
            channel.connection.abort()
        return reason
