"""Looks up host names for the drivers without Twisted. A lookup cannot be interrupted, so it runs in a thread."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from ..._calls.synchronization import Event
from ..._util.name_lookups import CACHE_SECONDS, RETRY_SECONDS, start_lookup

Address: TypeAlias = tuple[int, tuple[Any, ...]]
"""A family, and a socket address without a port."""
Lookup: TypeAlias = Event[list[Address] | str]
"""Its value is the addresses, or why there are none."""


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
                start_lookup(partial(self._look_up, host, lookup))
            except RuntimeError:  # no thread can be started, as in an atexit function of Python 3.12
                self._look_up(host, lookup)
            self._latest[host] = lookup
            latest = lookup
        return self._found.get(host, latest)

    def refresh_soon(self, host: str) -> None:
        """Look up a name again soon, because its addresses do not respond and may have changed."""
        if host in self._due:
            self._due[host] = min(self._due[host], self._seconds() + RETRY_SECONDS)

    def _look_up(self, host: str, lookup: Lookup) -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except Exception as error:  # whatever happens, the lookup has to end, because callers wait for it
            self._due[host] = self._seconds() + RETRY_SECONDS
            lookup.set(getattr(error, "strerror", None) or str(error))
        else:
            self._due[host] = self._seconds() + CACHE_SECONDS
            lookup.set([(family, address) for family, _, _, _, address in found])
            self._found[host] = lookup
