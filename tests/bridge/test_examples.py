"""The examples for programs without Twisted, as real processes. In each test, the leader is killed under load."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from http.client import HTTPException
from pathlib import Path
from queue import SimpleQueue

import pytest

from tests.kits.examples import example
from tests.kits.kv.drivers import in_thread
from tests.kits.real_nodes.deployment import TIMEOUT, Deployment, request, wait_for
from tests.kits.web import browser
from zlayer_consensus import blocking

pytestmark = pytest.mark.slow


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def deployment(tmp_path: Path, cleanup: ExitStack) -> Deployment:
    return Deployment(tmp_path, cleanup)


def test_invoice_scripts_issue_unique_numbers_despite_leader_failure(deployment: Deployment) -> None:
    deployment.nodes = [deployment.run("node.py", n, "kv") for n in (1, 2, 3)]
    scripts = [deployment.run("invoices.py", stdout=subprocess.PIPE) for _ in range(2)]
    deployment.wait_until_ready()

    def invoice(thread: int) -> int:
        script = scripts[thread]
        assert script.stdin is not None and script.stdout is not None
        print("anna", file=script.stdin, flush=True)
        return int(script.stdout.readline().removesuffix(" anna\n"))

    numbers = deployment.kill_leader_under_load(invoice, len(scripts))
    assert sorted(numbers) == list(range(1, len(numbers) + 1))
    for script in scripts:
        assert (script.communicate(timeout=TIMEOUT)[0], script.returncode) == ("", 0)


def test_fastapi_with_an_embedded_node_loses_no_acknowledged_write_despite_leader_failure(
    deployment: Deployment,
) -> None:
    for n, port in enumerate(deployment.web_ports, 1):
        command = "-m", "uvicorn", "fastapi_counter:app", "--port", port, "--no-access-log"
        deployment.nodes.append(deployment.run(*command, stdout=None, **deployment.settings(n)))
    deployment.wait_until_ready()
    wait_for(lambda: all(request(port) == (200, 0) for port in deployment.web_ports))
    ports, unknown = itertools.cycle(deployment.web_ports), []

    def add(_thread: int) -> int | None:
        try:
            status, count = request(next(ports), "POST")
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
        assert max(counts) <= request(port)[1] <= len(counts) + len(unknown)
    for node in survivors.values():
        node.send_signal(signal.SIGINT)
    assert [node.wait(TIMEOUT) for node in survivors.values()] == [0, 0]


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["plain", "preload"])
def test_flask_under_gunicorn_applies_each_request_once_despite_leader_failure(
    deployment: Deployment, options: list[str]
) -> None:
    """Each request holds a different seat, so one that was applied twice would find its seat taken and fail."""
    deployment.nodes, port = [deployment.run("node.py", n, "seats") for n in (1, 2, 3)], deployment.web_ports[0]
    server = deployment.run(
        "-m", "gunicorn", "--workers", 4, "--bind", f"127.0.0.1:{port}", *options, "flask_seats:app"
    )
    deployment.wait_until_ready()
    wait_for(lambda: request(port, path="/0") == (200, {"customer": None}))
    numbers = itertools.count()

    def hold(_thread: int) -> int:
        seat = next(numbers)
        assert request(port, "POST", f"/{seat}/hold/guest{seat}")[0] == 200
        return seat

    for seat in deployment.kill_leader_under_load(hold, 4):
        assert request(port, path=f"/{seat}") == (200, {"customer": f"guest{seat}"})
    assert request(port, "POST", "/0/hold/other")[0] == 409
    server.terminate()
    assert server.wait(TIMEOUT) == 0


def test_waiting_workers_do_each_job_once_despite_leader_failure(deployment: Deployment) -> None:
    deployment.nodes, jobs = [deployment.run("node.py", n, "jobs") for n in (1, 2, 3)], example("jobs").Jobs
    done, numbers = SimpleQueue[str](), itertools.count()
    for _ in range(3):
        output = deployment.run("worker.py", stdout=subprocess.PIPE).stdout
        in_thread(partial(list, map(done.put, output or ())))
    deployment.wait_until_ready()
    addresses = [f"127.0.0.1:{port}" for port in deployment.client_ports]
    with blocking.ApplicationClient(jobs, addresses, timeout=TIMEOUT) as client:

        def add(_thread: int) -> str:
            body = str(next(numbers))
            client.propose(jobs.add(body))
            return body

        added = deployment.kill_leader_under_load(add, 2)
    assert sorted(done.get(timeout=TIMEOUT).split()[-1] for _ in added) == sorted(added)
    ports = [at for at, node in zip(deployment.client_ports, deployment.nodes, strict=True) if node.poll() is None]
    wait_for(lambda: sum(request(at, path="/v1/status")[1]["waiting_queries"] for at in ports) == 3)
    assert done.empty()


@pytest.mark.skipif(None in browser.PROGRAMS, reason=browser.MISSING)
def test_chat_page_and_query_command_show_each_message_despite_leader_failure(
    deployment: Deployment, cleanup: ExitStack
) -> None:
    deployment.nodes, port = [deployment.run("node.py", n, "chat") for n in (1, 2, 3)], deployment.web_ports[0]
    deployment.run("-m", "uvicorn", "chat:app", "--port", port, "--no-access-log")
    page = browser.start_browser(cleanup.callback)
    deployment.wait_until_ready()
    command = "-m", "zlayer_consensus.cli", "query", "--watch", "latest", '{"room": "lobby"}'
    printed = deployment.run(*command, stdout=subprocess.PIPE).stdout
    assert printed is not None and printed.readline() == "[]\n"
    wait_for(lambda: request(port)[0] == 200)
    for _ in range(2):
        page.switch_to.new_window("tab")
        page.get(f"http://127.0.0.1:{port}/")
    reader, writer = page.window_handles[-2:]

    def say(*messages: str) -> None:
        page.switch_to.window(writer)
        page.find_element("id", "text").send_keys(messages[-1] + "\n")
        page.switch_to.window(reader)
        wait_for(lambda: page.find_element("id", "messages").text == "\n".join(messages))
        assert json.loads(printed.readline()) == list(messages)

    say("before")
    deployment.kill_leader()
    say("before", "<b>after</b>")

    def live_queries(at: int) -> int:
        return int(request(at, path="/v1/status")[1]["methods"].get("latest", {}).get("live_queries", 0))

    ports = [at for at, node in zip(deployment.client_ports, deployment.nodes, strict=True) if node.poll() is None]
    wait_for(lambda: sum(map(live_queries, ports)) == 3)
    page.close()
    wait_for(lambda: sum(map(live_queries, ports)) == 2)
    page.switch_to.window(writer)
    page.get(f"http://127.0.0.1:{max(ports, key=live_queries)}/ui/")
    wait_for(lambda: "latest" in page.find_element("id", "live-queries").text)


def test_processes_without_an_application_get_a_new_leader_when_theirs_is_killed(deployment: Deployment) -> None:
    processes = {n: deployment.run("leader.py", n, stdout=subprocess.PIPE) for n in (1, 2, 3)}

    def agreed_leader() -> int:
        named = {n: each.stdout.readline().split()[0] for n, each in processes.items() if each.stdout}
        leader, *others = {n if word == "I" else int(word) for n, word in named.items()}
        return leader if not others and leader in processes else 0

    for _ in range(2):
        processes.pop(next(filter(None, (agreed_leader() for _ in range(round(TIMEOUT)))))).kill()
