"""Free ports, and starting and awaiting processes."""

from __future__ import annotations

import os
import random
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from .. import ROOT

_T = TypeVar("_T")
_HOST = "127.0.0.1"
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
    """Return ports that nothing listens on.

    They are below the kernel's ephemeral port range. Otherwise a node that is killed and restarted would sometimes find
    its port taken by an outgoing connection.
    """
    try:
        with open("/proc/sys/net/ipv4/ip_local_port_range", encoding="ascii") as file:
            below = int(file.read().split()[0])
    except OSError:
        below = 32768
    candidates = range(max(1024, below - 12_000), below) if below > 2048 else range(1)
    found: list[int] = []
    sockets = []
    try:
        for _ in range(1000):
            if len(found) == count:
                return found
            port = random.choice(candidates)
            sockets.append(probe := socket.socket())
            try:
                probe.bind((_HOST, port))
            except OSError:
                continue
            found.append(probe.getsockname()[1])
    finally:
        for probe in sockets:
            probe.close()
    raise ClusterFailed(f"no {count} free ports on {_HOST}")
