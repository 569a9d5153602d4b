"""A treq client without the parts that neither nodes nor their clients need.

For each request treq parses the URL and looks for cookies, which takes as long as the rest of a call over an open
connection. The overrides here avoid both. They rely on undocumented behaviour; see ``docs/internals/twisted.rst``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hyperlink import EncodedURL
from treq.client import HTTPClient
from treq.cookies import IndexableCookieJar
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IConsumer
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IBodyProducer, IResponse
from zope.interface import implementer

_CHUNK = 64 << 10


class ReadyUrl(EncodedURL):
    """A URL whose text is encoded for the wire already."""

    def __init__(self, text: str) -> None:
        self._ready = text

    def to_uri(self) -> ReadyUrl:
        """Return this URL."""
        return self

    def to_text(self, with_password: bool = False) -> str:
        """Return the text; it has no password."""
        return self._ready


@implementer(IBodyProducer)
class BytesProducer:
    """The body of a request, written as fast as the connection takes it.

    :param progressed: called with the number of bytes written so far: at the start, and when the connection has room
        again.
    """

    def __init__(self, body: bytes, progressed: Callable[[int], object]) -> None:
        self.length = len(body)
        self.is_written = False
        """Whether the other side may have received all of it. Until then it cannot have executed the request."""
        self._rest = memoryview(body)
        self._progressed = progressed
        self._consumer: IConsumer | None = None
        self._paused = False
        self._done: Deferred[None] = Deferred(lambda _: self.stopProducing())

    def startProducing(self, consumer: IConsumer) -> Deferred[None]:
        """Start to write; the result fires after the last chunk."""
        self._consumer = consumer
        self._write()
        return self._done

    def pauseProducing(self) -> None:
        """Wait until the connection has room."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Write more."""
        self._paused = False
        self._write()

    def stopProducing(self) -> None:
        """Drop the body: finished requests are in reference cycles until the garbage collector runs."""
        self._consumer = None
        self._rest = memoryview(b"")

    def _write(self) -> None:
        self._progressed(self.length - len(self._rest))
        while self._consumer is not None and not self._paused:
            consumer = self._consumer
            chunk = bytes(self._rest[:_CHUNK])
            self._rest = self._rest[_CHUNK:]
            if self._rest:
                consumer.write(chunk)
            else:
                self.is_written = True
                self.stopProducing()
                consumer.write(chunk)
                self._done.callback(None)


class _NoCookies(IndexableCookieJar):
    """A cookie jar that stays empty."""

    def add_cookie_header(self, request: Any) -> None:
        """Send no cookies."""

    def extract_cookies(self, response: Any, request: Any) -> None:
        """Keep no cookies."""


NO_COOKIES = _NoCookies()
"""For requests without cookies."""


@implementer(IAgent)
class _PlainAgent:
    """Refuses compressed responses: treq would unpack a small one to any size."""

    def __init__(self, agent: IAgent) -> None:
        self._agent = agent

    def request(
        self, method: bytes, uri: bytes, headers: Headers | None = None, bodyProducer: IBodyProducer | None = None
    ) -> Deferred[IResponse]:
        """Send a request. ``headers`` is a copy that treq made, so it may be changed."""
        if headers is not None:
            headers.removeHeader(b"Accept-Encoding")
        return self._agent.request(method, uri, headers, bodyProducer).addCallback(_without_encoding)


def _without_encoding(response: IResponse) -> IResponse:
    response.headers.removeHeader(b"Content-Encoding")
    return response


def make_client(agent: IAgent) -> HTTPClient:
    """Return a treq client whose requests take a :class:`BytesProducer` as ``data``."""
    return HTTPClient(_PlainAgent(agent), cookiejar=NO_COOKIES, data_to_body_producer=lambda producer: producer)
