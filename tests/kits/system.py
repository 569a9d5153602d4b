"""Free ports, and starting and awaiting processes."""

from __future__ import annotations

import fcntl
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from typing import TypeVar

from .. import ROOT

_T = TypeVar("_T")
_HOST = "127.0.0.1"
_PORT_COUNTER = Path(tempfile.gettempdir(), f"zconsensus-tests-next-port-{os.getuid()}")
_TIMEOUT = 60.0
"""Seconds for each step: an election on a busy machine may take several attempts."""
TWISTD = [sys.executable, "-c", "from twisted.scripts.twistd import run; run()"]
"""Runs ``twistd`` without depending on an installed script."""


class ClusterFailed(Exception):
    """A node did not behave as expected. The text names the node and the problem."""


def wait_for(what: str, check: Callable[[], _T | None]) -> _T:
    """Call ``check`` until its result is true, and return that.

    :raises ClusterFailed: if it takes too long.
    """
    deadline = time.monotonic() + _TIMEOUT
    while not (result := check()):
        if time.monotonic() > deadline:
            raise ClusterFailed(f"waited {_TIMEOUT:g} s for {what}")
        time.sleep(0.1)
    return result


def last_log_line(path: str | Path) -> str:
    """Return the last critical line of a node's output, or else the last line."""
    written = Path(path).read_text("utf-8", "replace").strip().split("\n")
    reasons = [line for line in written if "#critical]" in line]
    return (reasons or written)[-1]


def child_environment() -> dict[str, str]:
    """Return an environment in which a child process imports this copy of the package, and so finds the plugin."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))}


def free_ports(count: int) -> list[int]:
    """Return consecutive ports that nothing listens on, and that no other test is about to use.

    A port also looks free while its node is starting or restarting. So all threads and processes of a user take their
    ports in turn, by a counter in a locked file, and a port is used again only after all others.
    """
    candidates = _candidate_ports()
    with open(os.open(_PORT_COUNTER, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as counter:
        fcntl.flock(counter, fcntl.LOCK_EX)
        # A random start keeps the tests of different users apart.
        start = int.from_bytes(counter.read() or os.urandom(2)) % len(candidates)
        for first in chain(range(start, len(candidates)), range(start)):
            ports = candidates[first : first + count]
            if len(ports) == count and all(map(_is_free, ports)):
                counter.seek(0)
                counter.write((first + count).to_bytes(2))
                return list(ports)
    raise ClusterFailed(f"no {count} free ports on {_HOST}")


def _candidate_ports() -> range:
    """Return ports below the ephemeral range, where an outgoing connection might take that of a restarting node."""
    try:
        below = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text("ascii").split()[0])
    except OSError:
        below = 0
    if below <= 2048:  # the range is unknown, or leaves no room
        below = 32768
    return range(max(1024, below - 12_000), below)


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((_HOST, port))
        except OSError:
            return False
        return True
