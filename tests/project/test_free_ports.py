"""Tests that run at the same time get different ports, although their nodes do not listen yet."""

from __future__ import annotations

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from tests.kits.system import child_environment, free_ports


def test_threads_and_processes_get_different_ports() -> None:
    program = "from tests.kits.system import free_ports\nfor _ in range(40): print(*free_ports(6))"
    with ThreadPoolExecutor(4) as threads:
        printed = threads.submit(subprocess.check_output, [sys.executable, "-c", program], env=child_environment())
        ports = [port for found in threads.map(free_ports, [6] * 40) for port in found]
    ports += map(int, printed.result().split())
    assert len(set(ports)) == 480


def test_ports_are_consecutive_and_can_be_listened_on() -> None:
    ports = free_ports(6)
    assert ports == list(range(ports[0], ports[0] + 6))
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()
