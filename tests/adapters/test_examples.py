"""The examples for programs without Twisted, as real processes. In each test, the leader is killed under load."""

from __future__ import annotations

import itertools
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path

import pytest

from tests.kits.real_nodes.deployment import TIMEOUT, Deployment, request, wait_for

pytestmark = pytest.mark.slow

NODE = """
import sys
import zlayer_consensus as zc
from stock_v2 import application
members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
zc.run(int(sys.argv[1]), members, f"node{sys.argv[1]}", application)
"""


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as cleanup:
        yield Deployment(tmp_path, cleanup)


def test_fastapi_with_an_embedded_node_loses_no_acknowledged_write_despite_leader_failure(
    deployment: Deployment,
) -> None:
    for n, port in enumerate(deployment.web_ports, 1):
        command = "-m", "uvicorn", "fastapi_stock:app", "--port", port, "--no-access-log"
        deployment.nodes.append(deployment.run(*command, stdout=None, **deployment.settings(n)))
    deployment.wait_until_ready()
    wait_for(lambda: all(request(port, path="/tea") == (200, 0) for port in deployment.web_ports))
    ports, unknown = itertools.cycle(deployment.web_ports), []

    def add(_thread: int) -> int | None:
        try:
            status, count = request(next(ports), "POST", "/tea/1")
        except ConnectionRefusedError:
            return None
        except (ConnectionError, HTTPException):  # the server was killed during the request
            status, count = 504, None
        assert status in (200, 503, 504)
        if status == 504:
            unknown.append(status)
        return int(count) if status == 200 else None

    counts = deployment.kill_leader_under_load(add, 4)
    assert len(set(counts)) == len(counts)
    survivors = {
        port: node for port, node in zip(deployment.web_ports, deployment.nodes, strict=True) if node.poll() is None
    }
    for port in survivors:
        assert max(counts) <= request(port, path="/tea")[1] <= len(counts) + len(unknown)
    for node in survivors.values():
        node.send_signal(signal.SIGINT)
    assert [node.wait(TIMEOUT) for node in survivors.values()] == [0, 0]


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["plain", "preload"])
def test_flask_under_gunicorn_applies_each_request_once_despite_leader_failure(
    deployment: Deployment, options: list[str]
) -> None:
    deployment.add_program("node.py", NODE)
    deployment.nodes, port = [deployment.run("node.py", n) for n in (1, 2, 3)], deployment.web_ports[0]
    server = deployment.run(
        "-m", "gunicorn", "--workers", 4, "--bind", f"127.0.0.1:{port}", *options, "flask_stock:app"
    )
    deployment.wait_until_ready()
    wait_for(lambda: request(port, path="/tea") == (200, {"count": 0}))

    def add(_thread: int) -> int:
        status, body = request(port, "POST", "/tea/1")
        assert status == 200
        return int(body["count"])

    counts = deployment.kill_leader_under_load(add, 4)
    assert sorted(counts) == list(range(1, len(counts) + 1))
    assert request(port, path="/tea") == (200, {"count": len(counts)})
    assert request(port, "POST", "/coffee/-1")[0] == 409
    server.terminate()
    assert server.wait(TIMEOUT) == 0


def test_processes_without_an_application_get_a_new_leader_when_theirs_is_killed(deployment: Deployment) -> None:
    processes = {n: deployment.run("leader.py", n, stdout=subprocess.PIPE) for n in (1, 2, 3)}

    def agreed_leader() -> int:
        named = {n: each.stdout.readline().split()[0] for n, each in processes.items() if each.stdout}
        leader, *others = {n if word == "I" else int(word) for n, word in named.items()}
        return leader if not others and leader in processes else 0

    for _ in range(2):
        processes.pop(next(filter(None, (agreed_leader() for _ in range(round(TIMEOUT)))))).kill()
