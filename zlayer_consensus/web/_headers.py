"""The head of a request, and a complete response. Neither depends on who parses or sends it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from twisted.web.http_headers import Headers
from twisted.web.iweb import IRequest

__all__ = ["Head", "HttpResponse", "header_lines"]


class HttpResponse(NamedTuple):
    """An answer that is complete. Any server of HTTP can send it."""

    status: int
    headers: bytes
    """Complete lines; see :func:`header_lines`. The length of the body is not among them."""
    body: bytes

    def set_up(self, request: IRequest) -> bytes:
        """Set status and headers of the answer to a twisted.web request, and return its body."""
        request.setResponseCode(self.status)
        # Without a length the answer is sent in chunks, which is slower on both sides.
        request.setHeader(b"Content-Length", b"%d" % len(self.body))
        for line in self.headers.splitlines():
            name, _, value = line.partition(b": ")
            request.setHeader(name, value)
        return b"" if request.method == b"HEAD" else self.body


def header_lines(headers: Mapping[bytes, bytes]) -> bytes:
    """Return headers as they are sent, each with the end of its line, and its name in twisted.web's capitals.

    :raises ValueError: if the value of a header has more than one line.
    """
    lines = _lines_of(tuple(headers)) % tuple(headers.values())
    if not lines.count(b"\r") == lines.count(b"\n") == len(headers):
        raise ValueError("the value of a header has more than one line")
    return lines


@lru_cache(256)
def _lines_of(names: tuple[bytes, ...]) -> bytes:
    """Return the lines of these headers, to be formatted with the values."""
    return b"".join(b"%b: %%b\r\n" % name for name, _ in Headers({each: [b""] for each in names}).getAllRawHeaders())


class Head(NamedTuple):
    """A request line and headers. From these alone it can be decided whether the body is worth reading.

    :param target: the raw path with its query.
    :param path: the raw path.
    :param header: returns the last value of a header by its name in lower case, or None if it is missing.
    :param values: returns all values of a header by its name, or an empty sequence.
    :param transport: the connection's transport, which knows the caller's certificate.
    :param address: the caller's address, for the log.
    """

    method: bytes
    target: bytes
    path: bytes
    header: Callable[[bytes], bytes | None]
    values: Callable[[bytes], Sequence[bytes]]
    transport: Any
    address: Any

    @classmethod
    def of(cls, request: IRequest, method: bytes = b"", target: bytes = b"") -> Head:
        """Return the head of a twisted.web request, which has no method and target yet while it arrives."""
        headers: Any = request.requestHeaders

        def values(name: bytes) -> Sequence[bytes]:
            found: Sequence[bytes] = headers.getRawHeaders(name, ())
            return found

        def header(name: bytes) -> bytes | None:
            found = values(name)
            return found[-1] if found else None

        transport = getattr(request, "transport", None)
        target = target or request.uri
        path = target.partition(b"?")[0]
        return cls(method or request.method, target, path, header, values, transport, request.getClientAddress())

    @property
    def caller(self) -> str:
        """The caller's host."""
        return getattr(self.address, "host", "unknown")
