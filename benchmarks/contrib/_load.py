"""
Sends HTTP requests as fast as the responses arrive, using little processor time, because it shares the machine with the
servers that it measures.

Requests are built in advance. Only the status and the length of a response are parsed.
"""

from __future__ import annotations

import gc
import re
import select
import socket
import time
from collections import Counter
from collections.abc import Sequence
from itertools import cycle

import attrs

__all__ = ["Load", "send"]

_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_RECEIVE = 1 << 18
_CHUNKED = -1
"""The value of ``missing`` for a chunked response, whose length is not known in advance."""
_TIMEOUT = 30.0
"""Seconds without any response after which the load stops."""


@attrs.frozen
class Load:
    """What was measured.

    :ivar seconds: how long it took.
    :ivar latencies: seconds from each request to its complete response; only for responses with status 200.
    :ivar refused: how many responses had each other status; 0 counts requests without a response.
    :ivar cpu: processor seconds of the load generator itself.
    """

    seconds: float
    latencies: list[float]
    refused: Counter[int]
    cpu: float


class _Connection:
    """One connection, with one request at a time."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.socket = socket.create_connection(address, timeout=5)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self.started = 0.0
        self.unsent = memoryview(b"")
        self.received = b""
        """The response so far until its head is complete, and after that its last bytes."""
        self.missing: int | None = None
        """How many bytes of the response are missing, once its head is complete."""
        self.status = 0


def send(
    address: tuple[str, int], requests: Sequence[bytes], connections: int, seconds: float, most: int = 1 << 60
) -> Load:
    """Send requests on several connections, each of which sends its next request as soon as it has a response.

    :param requests: they are sent in this order, again and again, each on whichever connection is free.
    :param seconds: how long requests are sent.
    :param most: how many requests are sent at the most.
    """
    poll = select.epoll()
    open_connections: dict[int, _Connection] = {}
    latencies: list[float] = []
    refused: Counter[int] = Counter()
    now = time.perf_counter
    following = cycle(requests)
    try:
        for _ in range(connections):
            connection = _Connection(address)
            open_connections[connection.socket.fileno()] = connection
            poll.register(connection.socket, select.EPOLLIN)
        gc.disable()
        cpu, start = time.process_time(), now()
        end = start + seconds
        left = most

        def start_request(connection: _Connection, at: float) -> None:
            """Start the next request."""
            request = next(following)
            connection.started = at
            connection.missing = None
            connection.received = b""
            sent = connection.socket.send(request)
            if sent < len(request):
                connection.unsent = memoryview(request)[sent:]
                poll.modify(connection.socket, select.EPOLLIN | select.EPOLLOUT)

        busy = 0
        for connection in open_connections.values():
            if left:
                start_request(connection, now())
                left -= 1
                busy += 1
        while busy:
            events = poll.poll(_TIMEOUT)
            if not events:
                refused[0] += busy
                break
            for descriptor, event in events:
                connection = open_connections[descriptor]
                try:
                    if connection.unsent:
                        _send_more(connection, poll)
                        if not event & ~select.EPOLLOUT:
                            continue
                    if not _receive(connection):
                        continue
                    at = now()
                    if connection.status == 200:
                        latencies.append(at - connection.started)
                    else:
                        refused[connection.status] += 1
                    # A server that responds before it has the whole request will not accept another one.
                    if at < end and left and not connection.unsent:
                        left -= 1
                        start_request(connection, at)
                        continue
                except ConnectionError:
                    refused[0] += 1
                poll.unregister(connection.socket)
                busy -= 1
        took = now() - start
        cpu = time.process_time() - cpu
    finally:
        gc.enable()
        poll.close()
        for connection in open_connections.values():
            connection.socket.close()
    return Load(took, latencies, refused, cpu)


def _send_more(connection: _Connection, poll: select.epoll) -> None:
    """Send what the socket takes of the rest of a large request."""
    try:
        connection.unsent = connection.unsent[connection.socket.send(connection.unsent) :]
    except BlockingIOError:
        return
    if not connection.unsent:
        poll.modify(connection.socket, select.EPOLLIN)


def _receive(connection: _Connection) -> bool:
    """Read the available data, and return whether the response is complete.

    :raises ConnectionError: if the server has closed the connection.
    """
    try:
        data = connection.socket.recv(_RECEIVE)
    except BlockingIOError:
        return False
    if not data:
        raise ConnectionResetError
    if connection.missing is None:
        data = connection.received + data
        head = data.find(b"\r\n\r\n")
        if head < 0:
            connection.received = data
            return False
        connection.status = int(data[9:12])
        length = _LENGTH.search(data, 0, head + 2)
        connection.missing = head + 4 + int(length[1]) if length else _CHUNKED
    if connection.missing == _CHUNKED:
        connection.received = (connection.received + data)[-5:]
        return connection.received == b"0\r\n\r\n"
    connection.missing -= len(data)
    return connection.missing <= 0
