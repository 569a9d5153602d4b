"""The head of a request, and a complete response. Both are independent of the server implementation."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from twisted.web.http_headers import Headers
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource

BROWSER_HEADERS: Final = {b"X-Content-Type-Options": b"nosniff", b"Cross-Origin-Resource-Policy": b"same-origin"}
"""Sent with every response. Otherwise a foreign web page could load one as a script or an image, and learn about it."""
WITHOUT_BODY: Final = (204, 304)
"""A response with such a status ends with its head. A client would take a body for the start of the next response."""


class Head(NamedTuple):
    """A request line and headers. They are enough to decide whether the body is worth reading.

    :param target: the path and query as the client has sent them.
    :param segments: the path, split at its slashes and then percent-decoded: ``/a/b%2Fc`` is ``(b"a", b"b/c")``. Base
        decisions on these, never on ``target``, in which one path has many spellings.
    :param headers: the values of each header, by its name in lower case.
    :param transport: the connection's transport, which knows the client's certificate.
    :param address: the client's address, for the log.
    """

    method: bytes
    target: bytes
    segments: tuple[bytes, ...]
    headers: Mapping[bytes, Sequence[bytes]]
    transport: Any
    address: Any

    @classmethod
    def of(cls, request: Any) -> Head:
        """Return the head of a twisted.web request, with the segments by which twisted.web finds its resource."""
        headers = {name.lower(): values for name, values in request.requestHeaders.getAllRawHeaders()}
        segments = (*request.prepath, *request.postpath)
        transport = getattr(request, "transport", None)
        return cls(request.method, request.uri, segments, headers, transport, request.getClientAddress())

    def header(self, name: bytes) -> bytes | None:
        """Return the last value of a header by its name in lower case, or None if it is missing."""
        values = self.headers.get(name)
        return values[-1] if values else None

    def values(self, name: bytes) -> Sequence[bytes]:
        """Return all values of a header by its name in any case."""
        return self.headers.get(name.lower(), ())

    @property
    def raw_path(self) -> bytes:
        """The target without its query."""
        return self.target.partition(b"?")[0]

    @property
    def caller(self) -> str:
        """The client's host."""
        return getattr(self.address, "host", "unknown")


class HttpRefusal(Exception):
    """A request is not valid HTTP, or exceeds a limit of the site. Nothing was executed.

    :param status: the status of the response: 400, 408, 413, 431 or 503.
    :param details: for a body that is too large, the ``limit``, and its ``size`` if that is known.
    """

    def __init__(self, status: int, message: str, **details: int) -> None:
        super().__init__(message)
        self.status = status
        self.details = details


class HttpResponse(NamedTuple):
    """A complete response. Create it with :meth:`of` or :meth:`of_json`."""

    status: int
    headers: bytes  # complete lines, without Content-Length; see header_lines
    body: bytes

    @classmethod
    def of(
        cls, body: bytes, content_type: str, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> HttpResponse:
        """Return a response with a body. Proxies and browsers do not cache it, unless ``headers`` says otherwise.

        With the status 204 or 304, the body is not sent.
        """
        if not isinstance(body, bytes):
            raise TypeError(f"the body must be bytes, not {type(body).__qualname__}")
        lines = Headers({"Content-Type": [content_type], "Cache-Control": ["no-store"]})
        for name, value in (headers or {}).items():
            if name.lower() in ("connection", "content-length", "transfer-encoding"):
                raise ValueError(f"the header {name} is set by the server")
            lines.setRawHeaders(name, [value])
        return cls(status, header_lines(lines), body)

    @classmethod
    def of_json(cls, value: object, status: int = 200) -> HttpResponse:
        """Return a response with a value as JSON.

        :raises TypeError, ValueError: if JSON cannot represent it.
        """
        return cls.of(json.dumps(value, allow_nan=False).encode() + b"\n", "application/json", status)

    def set_up(self, request: IRequest) -> bytes:
        """Set status and headers of the response to a twisted.web request, and return its body.

        :meta private:
        """
        request.setResponseCode(self.status)
        if self.status not in WITHOUT_BODY:
            # Without a length the response is sent in chunks, which is slower on both sides.
            request.setHeader(b"Content-Length", b"%d" % len(self.body))
        for line in self.headers.splitlines():
            name, _, value = line.partition(b": ")
            request.setHeader(name, value)

        if request.method == b"HEAD" or self.status in WITHOUT_BODY:
            return b""
        return self.body


Response = HttpResponse | Resource
"""A complete response, or a resource that renders one in parts."""


def header_lines(headers: Headers | Mapping[bytes, bytes]) -> bytes:
    """Return headers as twisted.web sends them, each ending in CRLF. Line breaks in values become spaces."""
    if not isinstance(headers, Headers):
        headers = Headers({name: [value] for name, value in headers.items()})

    lines = []
    for name, values in headers.getAllRawHeaders():
        for value in values:
            lines.append(b"%b: %b\r\n" % (name, value))
    return b"".join(lines)
