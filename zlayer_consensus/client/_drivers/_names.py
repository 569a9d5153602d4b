"""Looks up host names for the drivers without Twisted. A lookup cannot be interrupted, so it runs in a thread."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias

from ..._calls.waiting import Event

Address: TypeAlias = tuple[int, tuple[Any, ...]]
"""A family, and a socket address without a port."""
Lookup: TypeAlias = Event[list[Address] | str]
"""Its value is the addresses, or why there are none."""

_CACHE_SECONDS: Final = 10.0
"""Seconds after which the next use of a name starts a new lookup. The cached result is used in the meantime."""
_RETRY_SECONDS: Final = 1.0
"""Seconds between a failed lookup and the next one."""


class Names:
    """Caches the addresses of names. While the lookup of a name is in progress, no other starts."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._latest: dict[str, Lookup] = {}
        self._found: dict[str, Lookup] = {}
        """The last lookups that have succeeded. Name servers fail more often than members move."""
        self._due: dict[str, float] = {}

    def find(self, host: str) -> Lookup:
        """Return the last successful lookup of a host, or else the latest, which may be in progress."""
        lookup: Lookup = Event()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with suppress(OSError):  # the host is a name, and not an IP address
            socket.inet_pton(family, host)
            lookup.set([(family, (host, 0))])
            return lookup

        latest = self._latest.get(host)
        if latest is None or (latest.is_set and self._seconds() >= self._due[host]):
            try:
                # A daemon thread, so that the process can exit.
                threading.Thread(target=self._look_up, args=(host, lookup), name="name lookup", daemon=True).start()
            except RuntimeError:  # no thread can be started, as in an atexit function of Python 3.12
                self._look_up(host, lookup)
            self._latest[host] = lookup
            latest = lookup
        return self._found.get(host, latest)

    def refresh_soon(self, host: str) -> None:
        """Look up a name again soon, because its addresses do not respond and may have changed."""
        if host in self._due:
            self._due[host] = min(self._due[host], self._seconds() + _RETRY_SECONDS)

    def _look_up(self, host: str, lookup: Lookup) -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except Exception as error:  # whatever happens, the lookup has to end, because callers wait for it
            self._due[host] = self._seconds() + _RETRY_SECONDS
            lookup.set(getattr(error, "strerror", None) or str(error))
        else:
            self._due[host] = self._seconds() + _CACHE_SECONDS
            lookup.set([(family, address) for family, _, _, _, address in found])
            self._found[host] = lookup
