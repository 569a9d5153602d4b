"""The frames of a stream: a header of 16 bytes, and the same encoded message that HTTP carries as a body.

Nothing here does I/O. The reader's owner decides from a frame's header whether its body is buffered.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from .._endpoints import ENDPOINTS
from .._errors import MAX_ERROR_BYTES

_HEADER: Final = struct.Struct(">IBBHQ")
HEADER_BYTES: Final = _HEADER.size

REQUEST: Final = 1
REPLY: Final = 2
ERROR: Final = 3
PING: Final = 4
"""Sent to a silent peer, which must respond with a :data:`PONG` immediately."""
PONG: Final = 5
PROGRESS: Final = 6
"""Acknowledges part of a request that is still arriving. The status field holds the KiB received so far."""

RPCS: Final = ("", *ENDPOINTS)
"""The name of each RPC by its number in a header. 0 is for frames that belong to none."""
NUMBERS: Final = {name: number for number, name in enumerate(RPCS)}

Limits = Mapping[tuple[int, int], int]
"""Maximum size of a body by kind and RPC. Other frames are not allowed."""


def request_frame_limits(limits: Mapping[str, int]) -> Limits:
    """Return the limits for the server side.

    :param limits: maximum size of each request in bytes, by the name of the RPC.
    """
    return {(PING, 0): 0} | {(REQUEST, NUMBERS[name]): limit for name, limit in limits.items()}


def reply_limits() -> Limits:
    """Return the limits for the client side."""
    limits = {(PONG, 0): 0, (PROGRESS, 0): 0}
    for name, endpoint in ENDPOINTS.items():
        limits[REPLY, NUMBERS[name]] = endpoint.reply_limit
        limits[ERROR, NUMBERS[name]] = MAX_ERROR_BYTES
    return limits


Frame = tuple[int, int, int, int, bytes]
"""The kind; the RPC as an index into :data:`RPCS`; the HTTP status of an error, or 0; the caller's number for the call,
which the reply repeats; the body."""


class BadFrame(Exception):
    """A header that this end does not accept. Nothing after it can be read.

    :param status: the equivalent HTTP status.
    """

    def __init__(self, status: int, code: str, message: str, rpc: int, number: int) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.rpc = rpc
        self.number = number


class Traffic:
    """Counts the bytes of the messages to and from each peer, by its node id, without HTTP headers and TLS."""

    def __init__(self) -> None:
        self.sent: Counter[int] = Counter()
        self.received: Counter[int] = Counter()


def frame_header(kind: int, rpc: int, status: int, number: int, size: int) -> bytes:
    """Return the header of a frame whose body has ``size`` bytes."""
    return _HEADER.pack(size, kind, rpc, status, number)


class FrameReader:
    """Divides received bytes into frames.

    :param limits: the frames that are allowed.
    :param wants_body: called with kind, RPC and number of a frame whose body has not arrived completely. If it returns
        False, the body is dropped as it arrives.
    """

    def __init__(self, limits: Limits, wants_body: Callable[[int, int, int], bool]) -> None:
        self._limits = limits
        self._wants_body = wants_body
        self.buffered = 0
        """The number of bytes currently buffered."""
        self._data = b""
        """The most recent data. The next frame starts ``buffered`` bytes before its end."""
        self._partial = bytearray()
        """An incomplete frame. Unlike a list of chunks, this needs no extra memory if data arrives byte by byte."""
        self._wanted = 0
        """The size that ``_partial`` must reach before it is parsed again; 0 if there is no incomplete frame."""
        self._skip = 0
        """The bytes of an unwanted body that have yet to arrive, and will be dropped."""
        self._incomplete = (0, 0)
        """The number and the size of the last frame that did not arrive at once."""

    @property
    def arriving(self) -> tuple[int, int] | None:
        """The number of the frame whose body is incomplete, and how many of its bytes have arrived; or None."""
        number, size = self._incomplete
        if self._skip:
            return number, size - self._skip
        if self._wanted > HEADER_BYTES:
            return number, self.buffered
        return None

    def feed(self, data: bytes) -> None:
        """Add received bytes. Then call :meth:`next` until it returns None."""
        if self._skip:
            skipped = min(self._skip, len(data))
            self._skip -= skipped
            data = data[skipped:]

        if self._wanted:
            self._partial += data
            self.buffered = len(self._partial)
            if self.buffered < self._wanted:
                return
            data = bytes(self._partial)
            self._partial = bytearray()
            self._wanted = 0
        elif self.buffered:
            data = self._data[-self.buffered :] + data

        self._data = data
        self.buffered = len(data)

    def next(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes have to arrive.

        :raises BadFrame: if a frame is not allowed. Do not use the reader any more.
        """
        if self._wanted or not self.buffered:
            return None

        data = self._data
        header_start = len(data) - self.buffered
        body_start = header_start + HEADER_BYTES
        if body_start > len(data):
            self._wait_for(HEADER_BYTES)
            return None

        size, kind, rpc, status, number = _HEADER.unpack_from(data, header_start)
        limit = self._limits.get((kind, rpc))
        if limit is None:
            raise BadFrame(404, "not_found", "there is no such RPC", rpc, number)
        if size > limit:
            raise BadFrame(413, "body_too_large", f"the body has {size} bytes, the limit is {limit}", rpc, number)

        end = body_start + size
        if end <= len(data):
            self.buffered = len(data) - end
            return kind, rpc, status, number, data[body_start:end]

        self._incomplete = (number, HEADER_BYTES + size)
        if self._wants_body(kind, rpc, number):
            self._wait_for(HEADER_BYTES + size)
        else:
            self._skip = end - len(data)
            self._data = b""
            self.buffered = 0
        return None

    def close(self) -> None:
        """Forget ``wants_body``. If it is a method of the reader's owner, the two are a reference cycle."""
        self._wants_body = lambda _kind, _rpc, _number: False

    def _wait_for(self, size: int) -> None:
        """Keep the start of an incomplete frame until ``size`` bytes of it have arrived."""
        self._partial += memoryview(self._data)[-self.buffered :]
        self._wanted = size
        self._data = b""
