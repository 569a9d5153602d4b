"""File descriptors: the process's limit, and how many connections clients and peers may have within it.

Without limits for connections, idle clients could leave no descriptors for the log.
"""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Any, Final, NamedTuple

from twisted.internet.selectreactor import SelectReactor

_MAX_DESCRIPTORS: Final = 65_536
"""More than a node can use. Some programs loop over all descriptors up to the limit, so it should not be huge."""
_SELECT: Final = 1024
"""FD_SETSIZE: ``select`` cannot watch higher descriptors, whatever the limit is."""
_FILES: Final = 64
"""Descriptors for log, snapshots, values, backups, standard streams and the event loop. About 20 are used."""
_PEERS: Final = 1000
"""Maximum connections from peers, and also to them. A member keeps at most 54 idle ones to each other member."""


class ConnectionLimits(NamedTuple):
    """The maximum number of connections that clients and peers may have open at a time.

    :param peers: connections from peers. The same number is reserved for connections to them.
    """

    clients: int
    peers: int


def descriptor_limit(reactor: Any) -> int:
    """Return the number of descriptors that the process can use."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(_finite(soft), _most(reactor))


def raise_descriptor_limit(reactor: Any) -> int:
    """Raise the soft limit of open files to the hard limit; return the number of usable descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(_finite(hard), _most(reactor))
    if wanted > _finite(soft):
        # macOS has a second, lower limit, which getrlimit does not show.
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return descriptor_limit(reactor)


def _most(reactor: Any) -> int:
    return _SELECT if isinstance(reactor, SelectReactor) else _MAX_DESCRIPTORS


def _finite(limit: int) -> int:
    return _MAX_DESCRIPTORS if limit == resource.RLIM_INFINITY else limit


def connection_limits(limit: int) -> ConnectionLimits:
    """Divide the descriptors among files, clients and peers.

    :param limit: the number of descriptors that the process can use.
    """
    connections = max(limit - _FILES, 4)
    peers = min(connections // 4, _PEERS)
    return ConnectionLimits(connections - 2 * peers, peers)
