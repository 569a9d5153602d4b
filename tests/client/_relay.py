"""A proxy on threads, for clients with any driver."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from tests.kits.threads import in_thread


class Relay:
    """Passes connections on to a node, and does with them what networks and proxies do."""

    def __init__(self, target: str) -> None:
        self._target = "127.0.0.1", int(target.rpartition(":")[2])
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self.port = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self.accepted = 0
        self.requests = bytearray()
        self.dropped: set[socket.socket] = set()
        """The sockets from which something was dropped after :meth:`forget`."""
        self.on_request: Callable[[bytes], bytes] = lambda data: data
        self.on_response: Callable[[bytes, socket.socket], bytes] = lambda data, _: data
        """Gets data and the client's socket, and returns what to pass on. An ``OSError`` ends the connection."""
        self._sockets: list[socket.socket] = []
        self._forgotten: set[socket.socket] = set()
        in_thread(self._accept)

    def _accept(self) -> None:
        while True:
            near = self._listener.accept()[0]
            far = socket.create_connection(self._target)
            self.accepted += 1
            self._sockets += near, far
            in_thread(partial(self._pass, near, far, self._requested))
            in_thread(partial(self._pass, far, near, partial(self._responded, near)))

    def _requested(self, data: bytes) -> bytes:
        self.requests += data
        return self.on_request(data)

    def _responded(self, client: socket.socket, data: bytes) -> bytes:
        return self.on_response(data, client)

    def _pass(self, source: socket.socket, target: socket.socket, change: Callable[[bytes], bytes]) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if source in self._forgotten:
                    self.dropped.add(source)
                else:
                    target.sendall(change(data))
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def hold_next_response(self, keep: int = 0) -> tuple[threading.Event, threading.Event]:
        """Hold up the next response after some bytes. Return events for its arrival, and to pass the rest on."""
        arrived, resume = threading.Event(), threading.Event()

        def hold(data: bytes, client: socket.socket) -> bytes:
            self.on_response = lambda data, _: data
            client.sendall(data[:keep])
            arrived.set()
            resume.wait(120)
            return data[keep:]

        self.on_response = hold
        return arrived, resume

    def forget(self) -> None:
        """Drop whatever is sent over the connections that are open now, as a NAT does. New ones work."""
        self._forgotten.update(self._sockets)

    def disconnect(self) -> None:
        """End the connections that are open now."""
        for each in list(self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self.disconnect()
        for each in (self._listener, *self._sockets):
            each.close()
