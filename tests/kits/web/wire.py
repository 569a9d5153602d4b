"""A client's connection to a site, without a network."""

from __future__ import annotations

import json
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.web.server import Site

from zlayer_consensus._calls.protocol import RESULT, Reply, decode_error, take_frames


class Wire(StringTransport):
    """A connection that carries one request, and records the response as it arrives."""

    producer: Any

    def __init__(self, site: Site, request: bytes) -> None:
        super().__init__(peerAddress=IPv4Address("TCP", "192.0.2.1", 1), lenient=True)
        self.aborted = self._is_closed = False
        self.reads = True
        """If False, the buffer is full after the next write."""
        self.channel: Any = site.buildProtocol(IPv4Address("TCP", "192.0.2.1", 1))
        self.channel.makeConnection(self)
        self.channel.dataReceived(request)

    def write(self, data: bytes) -> None:
        super().write(data)
        if not self.reads:
            self.producer.pauseProducing()

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))

    def abortConnection(self) -> None:
        self.aborted = True

    def read_again(self) -> None:
        self.reads = True
        self.producer.resumeProducing()

    def hang_up(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self.channel.connectionLost(Failure(ConnectionDone()))

    @property
    def head(self) -> bytes:
        return bytes(self.value().partition(b"\r\n\r\n")[0].lower())

    @property
    def status(self) -> int:
        return int(self.head.split()[1])

    @property
    def is_chunked(self) -> bool:
        return b"transfer-encoding: chunked" in self.head

    @property
    def chunks(self) -> list[bytes]:
        """The chunks of the body, with the empty one that ends it."""
        rest, chunks = self.value().partition(b"\r\n\r\n")[2], []
        while rest:
            size, _, rest = rest.partition(b"\r\n")
            chunks.append(rest[: int(size, 16)])
            rest = rest[int(size, 16) + 2 :]
        return chunks

    @property
    def is_complete(self) -> bool:
        return self.chunks[-1:] == [b""] if self.is_chunked else bool(self.head)

    @property
    def json(self) -> Any:
        return json.loads(b"".join(self.chunks) if self.is_chunked else self.value().partition(b"\r\n\r\n")[2])

    @property
    def messages(self) -> list[Any]:
        """The messages of a watch. Each must be one chunk, and one line."""
        chunks = [chunk for chunk in self.chunks if chunk]
        assert all(chunk.endswith(b"\n") and chunk.count(b"\n") == 1 for chunk in chunks), chunks
        return [json.loads(chunk) for chunk in chunks]


def replies_of(wire: Wire) -> list[Reply]:
    body = b"".join(wire.chunks) if wire.is_chunked else wire.value().partition(b"\r\n\r\n")[2]
    return sorted(take_frames(bytearray(body)), key=lambda reply: reply.position)


def codes_of(wire: Wire) -> list[str]:
    return ["" if each.status == RESULT else decode_error(each.data)["code"] for each in replies_of(wire)]
