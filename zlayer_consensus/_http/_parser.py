"""Parses HTTP/1 requests with httptools (llhttp), one part at a time and without I/O.

httptools parses all that it is given. It cannot pause, does not report where a request ends, and has no limits. It also
drops the body of a request with an ``Upgrade`` header, and reports trailers as headers. So each head and each chunked
body gets a parser of its own, which is fed nothing else.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import unquote_to_bytes

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from ._headers import Head, HttpRefusal

MAX_HEAD_BYTES: Final = 16 << 10
"""The limit for a request line and its headers together."""
_MAX_HEADERS: Final = 500
_MAX_NAME_BYTES: Final = 256
"""The limit for a header's name. twisted.web keeps the first 10 000 names that it sees forever."""
_MAX_PARTS: Final = 1000
"""The limit for query options and cookies together. twisted.web needs 25 ms to separate 16 KB of them."""
_MAX_LENGTH_DIGITS: Final = 15
_PART_MEMORY: Final = 384
"""Bytes for the Python objects of a header, a path segment, a query option or a cookie, besides its text."""
_SLICE_BYTES: Final = 8 << 10
"""Bytes of a chunked body that are decoded at a time. In the worst case that takes about 4 ms."""

_SMALL_HEAD_BYTES: Final = 512
"""Heads up to this size are cached, so that a recent one is not parsed again."""

_END_OF_HEAD: Final = b"\r\n\r\n"
_TLS_HELLO: Final = b"\x16\x03"
_HOST: Final = re.compile(rb"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._~!$&'()*+,;=%-]*)(?::[0-9]*)?")
_ABSOLUTE_FORM: Final = re.compile(rb"https?://(?=[^:/?])(" + _HOST.pattern + rb")(/[^?]*)?(\?.*)?", re.IGNORECASE)
_CHUNKED_HEAD: Final = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
"""Prepares a parser for chunks. With ``close``, the parser refuses to continue into the next request."""


class RequestParser:
    """Parses a connection's requests from :attr:`buffer`. Call ``read_head`` and ``read_body`` alternately.

    Both raise :exc:`HttpRefusal`, after which the parser must not be used.

    :param transport, address: for each :class:`Head`.
    """

    def __init__(self, transport: Any, address: Any) -> None:
        self.buffer = bytearray()
        """Received bytes that have not been parsed yet."""
        self.version = b"HTTP/1.1"
        """The version of the last head. The attributes below also refer to that head."""
        self.keep_alive = True
        self.length: int | None = 0
        """The declared length of the body; None if it is chunked."""
        self.head_memory = 0
        """An estimate of the bytes that the parsed head takes."""
        self._transport = transport
        self._address = address
        self._chunks: _ChunkDecoder | None = None

    @property
    def size(self) -> int:
        """The bytes in the buffer, and those of an incomplete chunked body."""
        size = len(self.buffer)
        if self._chunks is not None:
            size += len(self._chunks.body.data)
        return size

    @property
    def has_chunks(self) -> bool:
        """Whether another call of :meth:`read_body` would decode more of an incomplete body."""
        return self._chunks is not None and bool(self.buffer)

    def clear(self) -> None:
        """Drop all input."""
        self.buffer.clear()
        self._chunks = None

    def read_head(self) -> Head | None:
        """Return the next head, or None if it is incomplete."""
        if self.buffer.startswith((b"\r", b"\n")):  # some clients send an empty line after a body
            self.buffer = self.buffer.lstrip(b"\r\n")

        end = self.buffer.find(_END_OF_HEAD, 0, MAX_HEAD_BYTES)
        if end >= 0:
            text = self._take(end + len(_END_OF_HEAD))
            if len(text) <= _SMALL_HEAD_BYTES:
                parsed = _parse_small_head(text)
            else:
                parsed = _parse_head(text)
            self.version = parsed.version
            self.keep_alive = parsed.keep_alive
            self.length = parsed.length
            self.head_memory = parsed.memory
            return Head(*parsed.fields, self._transport, self._address)

        if self.buffer.startswith(_TLS_HELLO):  # each side would wait for the other until the timeout
            raise HttpRefusal(400, "the client speaks TLS, and this port does not")
        if len(self.buffer) >= MAX_HEAD_BYTES:
            raise HttpRefusal(431, f"the request line and the headers have more than {MAX_HEAD_BYTES} bytes")
        return None

    def read_body(self, limit: int) -> bytes | None:
        """Return the body, or None if it is incomplete. For a chunked body, each call decodes one slice.

        :param limit: for a chunked body, in bytes.
        """
        if self.length == 0:
            return b""
        if self.length is not None:
            if len(self.buffer) < self.length:
                return None
            return self._take(self.length)

        if self._chunks is None:
            self._chunks = _ChunkDecoder()
        chunks = self._chunks
        consumed = chunks.decode(self.buffer[:_SLICE_BYTES])
        del self.buffer[:consumed]

        if len(chunks.body.data) > limit:
            raise HttpRefusal(413, f"the body is larger than the limit of {limit} bytes", limit=limit)
        if not chunks.body.complete:
            return None
        self._chunks = None
        return bytes(chunks.body.data)

    def _take(self, size: int) -> bytes:
        taken = bytes(self.buffer[:size])
        del self.buffer[:size]
        return taken


class _ParsedHead(NamedTuple):
    """What the text of a head says. Requests with the same text may share it, so nothing may change the headers.

    :param fields: the method, target, segments and headers of a :class:`Head`.
    :param version, keep_alive, length, memory: see the attributes of :class:`RequestParser`.
    """

    fields: tuple[bytes, bytes, tuple[bytes, ...], Mapping[bytes, Sequence[bytes]]]
    version: bytes
    keep_alive: bool
    length: int | None
    memory: int


def _parse_head(text: bytes) -> _ParsedHead:
    header_count = text.count(b"\n") - 2  # without the request line and the empty line
    if header_count > _MAX_HEADERS:
        raise HttpRefusal(400, f"the request has more than {_MAX_HEADERS} headers")

    fields = _HeadFields()
    parser = HttpRequestParser(fields)
    _feed(parser, text)
    method = parser.get_method()
    target = fields.target
    headers = fields.headers
    if len(text) > _MAX_NAME_BYTES and any(len(name) > _MAX_NAME_BYTES for name in headers):
        raise HttpRefusal(431, f"the name of a header has more than {_MAX_NAME_BYTES} bytes")

    # llhttp also accepts HTTP/0.9, HTTP/2.0 and RTSP, and does not distinguish RTSP from HTTP.
    request_line = text[: text.index(b"\n")]
    version = request_line.rpartition(b" ")[2]
    if version not in (b"HTTP/1.1\r", b"HTTP/1.0\r"):
        raise HttpRefusal(400, "the request is neither HTTP/1.1 nor HTTP/1.0")
    version = version.removesuffix(b"\r")

    keep_alive = version == b"HTTP/1.1" and not _asks_to_close(headers)
    length = _body_length(version, headers)
    _check_host(version, headers)
    if not target.startswith(b"/"):
        target = _origin_form(method, target, headers)

    path, _, query = target.partition(b"?")
    segments = path[1:].split(b"/")
    if b"%" in path:
        segments = [unquote_to_bytes(segment) for segment in segments]

    parts = 0
    if query:
        parts += query.count(b"&") + query.count(b";")
    if b"cookie" in headers:
        parts += b"".join(headers[b"cookie"]).count(b";")
    if parts > _MAX_PARTS:
        raise HttpRefusal(400, f"the query and the cookies have more than {_MAX_PARTS} parts")

    # The text may be kept three times: as the target, as segments, and in twisted.web's request.
    memory = 3 * len(text) + _PART_MEMORY * (header_count + len(segments) + parts)
    return _ParsedHead((method, target, tuple(segments), headers), version, keep_alive, length, memory)


_parse_small_head: Final = lru_cache(256)(_parse_head)
"""The cache often has the head, because those of one client's calls differ at most in the length of the body."""


def _body_length(version: bytes, headers: dict[bytes, list[bytes]]) -> int | None:
    """Return the declared length of the body, or None if the body is chunked.

    llhttp has already checked that there is at most one ``Content-Length``, that it is a number, and that it does not
    come together with chunked encoding.
    """
    if b"transfer-encoding" in headers:
        # A proxy might interpret any other combination differently (RFC 9112, section 6.1).
        encodings = b",".join(headers[b"transfer-encoding"]).lower()
        if encodings != b"chunked" or version != b"HTTP/1.1":
            raise HttpRefusal(400, "the only transfer encoding is chunked, in HTTP/1.1")
        return None

    if b"content-length" not in headers:
        return 0
    [digits] = headers[b"content-length"]
    if len(digits) > _MAX_LENGTH_DIGITS:
        raise HttpRefusal(400, f"the header Content-Length has more than {_MAX_LENGTH_DIGITS} digits")
    return int(digits)


def _check_host(version: bytes, headers: dict[bytes, list[bytes]]) -> None:
    hosts = headers.get(b"host", ())
    if not hosts and version == b"HTTP/1.0":
        return
    if len(hosts) != 1:
        raise HttpRefusal(400, "the request must have one header Host")
    if not _HOST.fullmatch(hosts[0]):
        raise HttpRefusal(400, "the header Host is not a host name")


def _asks_to_close(headers: dict[bytes, list[bytes]]) -> bool:
    """Return whether the request has ``Connection: close``.

    llhttp's ``should_keep_alive`` cannot be used for this, because llhttp resets it at the end of a request.
    """
    values = headers.get(b"connection")
    if values is None:
        return False
    options = b",".join(values).lower().split(b",")
    return b"close" in map(bytes.strip, options)


def _origin_form(method: bytes, target: bytes, headers: dict[bytes, list[bytes]]) -> bytes:
    """Return the path and query of an absolute URL, whose host replaces the header Host (RFC 9112, section 3.2)."""
    if (method, target) == (b"OPTIONS", b"*"):
        return target
    url = _ABSOLUTE_FORM.fullmatch(target)
    if url is None:
        raise HttpRefusal(400, "the target of the request is neither a path nor an http URL")
    host, path, query = url.groups(b"")
    headers[b"host"] = [host]

    if method == b"OPTIONS" and not path and not query:
        return b"*"
    return (path or b"/") + query


def _feed(parser: HttpRequestParser, data: bytes | bytearray) -> None:
    try:
        parser.feed_data(data)
    except HttpParserUpgrade:
        pass  # the resource decides whether to upgrade; until then this is an ordinary request
    except HttpParserError:
        # The refusal is logged, so it leaves out the parser's own message, which might quote the input.
        raise HttpRefusal(400, "the request is not valid HTTP") from None


class _HeadFields:
    """Collects what httptools finds in a head."""

    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[bytes, list[bytes]] = {}

    def on_url(self, part: bytes) -> None:
        self.target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.setdefault(name.lower(), []).append(value.rstrip(b" \t"))


class _ChunkedBody:
    """Collects what httptools finds in a chunked body. Trailers are dropped."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.complete = False
        self.on_body = self.data.extend

    def on_message_complete(self) -> None:
        self.complete = True


class _ChunkDecoder:
    """Decodes one chunked body."""

    def __init__(self) -> None:
        self.body = _ChunkedBody()
        self._parser = HttpRequestParser(self.body)
        self._parser.feed_data(_CHUNKED_HEAD)
        self._decoded = 0
        self._tail = b"\r\n"
        """The last two bytes that were decoded."""

    def decode(self, new: bytearray) -> int:
        """Decode input up to the end of the body, and return the number of bytes consumed."""
        # The tail goes in front, so that an empty line is also found if it began in the previous input.
        data = self._tail + new
        start = 2

        # Only an empty line can end the body, so the parser is given the input up to each of them.
        while start < len(data) and not self.body.complete:
            empty_line = data.find(b"\n\r\n", start - 2)
            end = len(data) if empty_line < 0 else empty_line + 3
            _feed(self._parser, data[start:end])
            start = end
        self._tail = data[start - 2 : start]
        consumed = start - 2
        self._decoded += consumed

        # Sizes, extensions and trailers take time, and the limit for the body does not count them.
        if self._decoded > _SLICE_BYTES + len(self.body.data) * 3 // 2:
            raise HttpRefusal(400, "the body has too many small chunks, or too long extensions or trailers")
        return consumed
