"""Clusters of programs that embed a Raft library, and take their orders from standard input."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
from typing import Any, Final

from tests.kits.real_nodes.clusters import MeasuredCluster, wait_for
from tests.kits.system import child_environment, free_ports

__all__ = ["Programs"]

_RESPONSE_SECONDS: Final = 60
"""How long a program may take to respond, beyond the time for which it was asked to propose."""


class Programs(MeasuredCluster):
    """Three processes that run ``python -m benchmarks.MODULE SETUP PATH ADDRESS OTHER_ADDRESS ...``.

    A program keeps its data at ``PATH``, and responds to each line of JSON with another one. For
    ``[outstanding, seconds]``, it proposes for this time, and responds with the summary. For ``[]``, it responds with
    ``"leader"`` or ``"follower"``, or with ``"starting"`` if it is not ready.

    :param setup: the name under which the module knows the settings.
    """

    nodes = 3

    def __init__(self, directory: str, module: str, setup: str) -> None:
        os.makedirs(directory)
        self._processes: list[subprocess.Popen[str]] = []
        self._suspended: set[int] = set()

        # PySyncObj connects to the members with lower addresses, and waits for 5 s if one does not listen yet.
        addresses = sorted(f"127.0.0.1:{port}" for port in free_ports(self.nodes))
        try:
            for node, address in enumerate(addresses):
                path = os.path.join(directory, f"node{node}")
                others = [each for each in addresses if each != address]
                self._start(["-m", f"{__package__}.{module}", setup, path, address, *others])
                self._call(node, [])
        except BaseException:
            self.stop()
            raise

    def _start(self, arguments: list[str]) -> None:
        command = [sys.executable, *arguments]
        pipe = subprocess.PIPE
        self._processes.append(subprocess.Popen(command, env=child_environment(), stdin=pipe, stdout=pipe, text=True))

    def pid(self, node: int) -> int:
        return self._processes[node].pid

    def leader(self) -> int:
        def roles_if_ready() -> list[str]:
            roles = [self._role(node) for node in range(self.nodes)]
            is_ready = roles.count("leader") == 1 and "starting" not in roles
            return roles if is_ready else []

        return wait_for(roles_if_ready).index("leader")

    def _role(self, node: int) -> str:
        if self._processes[node].returncode is not None:
            return "killed"
        if node in self._suspended:
            return "suspended"
        return str(self._call(node, []))

    def propose(self, node: int, outstanding: int, seconds: float) -> Any:
        """Let a node's program propose for this time, but at least once for each caller; return the summary."""
        return self._call(node, [outstanding, seconds], seconds)

    def _call(self, node: int, request: list[Any], seconds: float = 0) -> Any:
        process = self._processes[node]
        assert process.stdin is not None and process.stdout is not None
        print(json.dumps(request), file=process.stdin, flush=True)

        readable, _, _ = select.select([process.stdout], [], [], seconds + _RESPONSE_SECONDS)
        line = process.stdout.readline() if readable else ""
        if not line:
            raise ConnectionError(f"{process.args!r} has not responded to {request}")
        return json.loads(line)

    def kill(self, node: int) -> None:
        """Send SIGKILL to a node's process, and wait until it has ended."""
        self._processes[node].kill()
        self._processes[node].wait()

    def suspend(self, node: int) -> None:
        """Send SIGSTOP to a node's process. To the others, it is like a machine that has fallen silent."""
        self._suspended.add(node)
        self._processes[node].send_signal(signal.SIGSTOP)

    def resume(self, node: int) -> None:
        """Let a suspended process continue."""
        self._suspended.remove(node)
        self._processes[node].send_signal(signal.SIGCONT)

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()
