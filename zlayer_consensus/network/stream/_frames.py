"""The frames of a stream: a header of 16 bytes, and the same encoded message that HTTP carries as a body.

Nothing here does I/O. Whoever reads a frame decides by its header whether the rest is kept.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from .._errors import MAX_ERROR_BYTES
from .._schema import ENDPOINTS

__all__ = [
    "ERROR",
    "HEADER_BYTES",
    "NUMBERS",
    "PING",
    "PONG",
    "PROGRESS",
    "REPLY",
    "REQUEST",
    "RPCS",
    "BadFrame",
    "Frame",
    "FrameReader",
    "Traffic",
    "frame_header",
    "reply_limits",
    "request_frame_limits",
]

_HEADER: Final = struct.Struct(">IBBHQ")
HEADER_BYTES: Final = _HEADER.size

REQUEST: Final = 1
REPLY: Final = 2
ERROR: Final = 3
PING: Final = 4
"""Asks for a :data:`PONG` at once, from a peer that has been silent."""
PONG: Final = 5
PROGRESS: Final = 6
"""Confirms the beginning of a request that is still arriving. Its status is the number of KiB so far."""

RPCS: Final = ("", *ENDPOINTS)
"""The name of each RPC by its number in a header. 0 is for frames that belong to none."""
NUMBERS: Final = {name: number for number, name in enumerate(RPCS)}

Limits = Mapping[tuple[int, int], int]
"""Maximum size of a body by kind and RPC. Other frames are not allowed."""


def request_frame_limits(limits: Mapping[str, int]) -> Limits:
    """Return the limits for the end that answers.

    :param limits: maximum size of each request in bytes, by the name of the RPC.
    """
    return {(PING, 0): 0} | {(REQUEST, NUMBERS[name]): limit for name, limit in limits.items()}


def reply_limits() -> Limits:
    """Return the limits for the end that calls."""
    limits = {(PONG, 0): 0, (PROGRESS, 0): 0}
    for name, endpoint in ENDPOINTS.items():
        limits[REPLY, NUMBERS[name]] = endpoint.reply_limit
        limits[ERROR, NUMBERS[name]] = MAX_ERROR_BYTES
    return limits


Frame = tuple[int, int, int, int, bytes]
"""The kind; the RPC as a place in :data:`RPCS`; the status of an error as in HTTP, or else 0; the caller's number for
the call, which the answer repeats; the body."""


class BadFrame(Exception):
    """A header that this end does not accept. Nothing after it can be read.

    :param status: the status that HTTP has for it.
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
    :param begin: called with kind, RPC and number of a frame whose body has not arrived completely. If it returns
        False, the body is dropped as it arrives.
    """

    def __init__(self, limits: Limits, begin: Callable[[int, int, int], bool]) -> None:
        self._limits = limits
        self._begin = begin
        self.kept = 0
        """The number of bytes that are kept at present."""
        self._data = b""
        """What has arrived last. The next frame begins ``kept`` bytes before its end."""
        self._partial = bytearray()
        """A frame that is not complete. Unlike a list of pieces, it takes no more memory if it comes byte by byte."""
        self._wanted = 0
        """The size of ``_partial`` from which on it is looked at again; 0 if there is none."""
        self._skip = 0
        self._begun = 0, 0
        """The number and the size of the last frame that did not arrive at once."""

    @property
    def arriving(self) -> tuple[int, int] | None:
        """The number of the frame whose body is incomplete, and how many of its bytes have arrived; or None."""
        number, size = self._begun
        if self._skip:
            return number, size - self._skip
        return (number, self.kept) if self._wanted > HEADER_BYTES else None

    def feed(self, data: bytes) -> None:
        """Take received bytes. Then call :meth:`next` until it returns None."""
        if self._skip:
            skipped = min(self._skip, len(data))
            self._skip -= skipped
            data = data[skipped:]
        if self._wanted:
            self._partial += data
            self.kept = len(self._partial)
            if self.kept < self._wanted:
                return
            data = bytes(self._partial)
            self._partial = bytearray()
            self._wanted = 0
        elif self.kept:
            data = self._data[-self.kept :] + data
        self._data = data
        self.kept = len(data)

    def next(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes have to arrive.

        :raises BadFrame: if a frame is not allowed. Do not use the reader any more.
        """
        if self._wanted or not self.kept:
            return None
        data = self._data
        at = len(data) - self.kept
        start = at + HEADER_BYTES
        if start > len(data):
            self._wait_for(HEADER_BYTES)
            return None
        size, kind, rpc, status, number = _HEADER.unpack_from(data, at)
        limit = self._limits.get((kind, rpc))
        if limit is None:
            raise BadFrame(404, "not_found", "there is no such RPC", rpc, number)
        if size > limit:
            raise BadFrame(413, "body_too_large", f"the body has {size} bytes, the limit is {limit}", rpc, number)
        end = start + size
        if end <= len(data):
            self.kept = len(data) - end
            return kind, rpc, status, number, data[start:end]
        self._begun = number, HEADER_BYTES + size
        if self._begin(kind, rpc, number):
            self._wait_for(HEADER_BYTES + size)
        else:
            self._skip = end - len(data)
            self._data, self.kept = b"", 0
        return None

    def _wait_for(self, size: int) -> None:
        self._partial += memoryview(self._data)[-self.kept :]
        self._wanted = size
        self._data = b""
