"""Partitions between real processes on loopback, without privileges. This needs the ``/proc`` of Linux."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from subprocess import Popen

from tests.kits.threads import in_thread


class Network:
    """Has a relay in front of each listener. Across a partition, data waits, as it does while TCP retransmits.

    :param processes: by their names. A relay finds out which of them has connected.
    """

    def __init__(self, processes: Mapping[str, Popen[str]], cleanup: ExitStack) -> None:
        self._processes = processes
        self._cleanup = cleanup
        self._side: set[str] = set()
        self._changed = threading.Condition()
        cleanup.callback(self.heal)

    def relay(self, name: str, port: int) -> str:
        """Return an address that leads to a port of a process."""
        listener = self._cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._cleanup.callback(listener.shutdown, socket.SHUT_RDWR)

        def accept() -> None:
            while True:
                in_thread(partial(self._serve, listener.accept()[0], name, port))

        in_thread(accept)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def cut_off(self, *names: str) -> None:
        """Let these processes reach each other, and no others."""
        with self._changed:
            self._side = set(names)
            self._changed.notify_all()

    def heal(self) -> None:
        self.cut_off()

    def _serve(self, near: socket.socket, target: str, port: int) -> None:
        owner = cache(partial(self._owner_of, near))

        def wait_for_route() -> None:
            if not self._side:  # finding the owner is slow
                return
            source = owner()
            with self._changed:
                self._changed.wait_for(lambda: (source in self._side) == (target in self._side))

        with near, suppress(OSError):
            wait_for_route()
            with socket.create_connection(("127.0.0.1", port)) as far:
                in_thread(partial(_copy, far, near, wait_for_route))
                _copy(near, far, wait_for_route)

    def _owner_of(self, near: socket.socket) -> str | None:
        """Return the name of the process at the other end of a connection, if it is one of ours and still there."""
        try:
            theirs, ours = near.getpeername()[1], near.getsockname()[1]
        except OSError:  # the connection has ended
            return None
        table = Path("/proc/net/tcp").read_text(encoding="ascii")
        inodes = re.findall(rf":{theirs:04X} \w+:{ours:04X}(?: +\S+){{6}} +(\d+)", table)
        links = {f"socket:[{inode}]" for inode in inodes}

        for name, process in list(self._processes.items()):
            for descriptor in Path(f"/proc/{process.pid}/fd").glob("*"):
                with suppress(OSError):  # it has just been closed
                    if str(descriptor.readlink()) in links:
                        return name
        return None


def _copy(source: socket.socket, target: socket.socket, wait_for_route: Callable[[], None]) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        while data := source.recv(1 << 16):
            wait_for_route()
            target.sendall(data)

    wait_for_route()
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
