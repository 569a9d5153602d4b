"""The examples that use classes without Twisted, as real processes. In each test, the leader is killed."""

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
from typing import Any

import pytest

from tests.contrib.kits.real_nodes.deployment import ContribDeployment
from tests.kits.examples import example
from tests.kits.real_nodes.deployment import TIMEOUT, Deployment, request, wait_for
from tests.kits.real_nodes.own_user import own_header
from tests.kits.threads import in_thread
from tests.kits.web import browser
from zlayer_consensus import blocking

pytestmark = pytest.mark.slow


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def deployment(tmp_path: Path, cleanup: ExitStack) -> Deployment:
    return ContribDeployment(tmp_path, cleanup)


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
def test_board_stays_live_through_leader_failure_and_site_restart_until_access_ends(
    deployment: Deployment, cleanup: ExitStack
) -> None:
    deployment.nodes, port = [deployment.run("node.py", n, "board") for n in (1, 2, 3)], deployment.web_ports[0]
    start_site = partial(deployment.run, "-m", "uvicorn", "board_site:app", "--port", port, "--no-access-log")
    site, page = start_site(), browser.start_browser(cleanup.callback)
    deployment.wait_until_ready()
    command = "-m", "zlayer_consensus.cli", "query", "--watch", "page", '{"room": "plans"}'
    printed = deployment.run(*command, stdout=subprocess.PIPE).stdout
    assert printed is not None and printed.readline() == "[]\n"
    wait_for(lambda: request(port)[0] == 200)
    anna, bert = (_Tab(page, f"http://{host}:{port}/?room=plans") for host in ("127.0.0.1", "localhost"))  # two cookies
    for tab, user in ((anna, "anna"), (bert, "bert")):
        tab.shows("Please log in.").submit(user=user, password=user).shows("no access")
    bert.submit(user="anna", password="guess").shows("The password is wrong.")
    anna.submit(room="plans").shows("Invite").submit(text="secret").shows("anna: secret")
    bert.submit(room="plans").shows("no access", but_not="secret")
    anna.submit(guest="bert")
    wait_for(lambda: not page.find_element("name", "guest").get_property("value"))
    bert.submit(room="plans").shows("anna: secret")

    deployment.kill_leader()
    anna.submit(text="<b>after</b>")
    bert.shows("anna: <b>after</b>\nanna: secret")
    assert [json.loads(printed.readline())[0][1]["text"] for _ in range(2)] == ["secret", "<b>after</b>"]
    site.terminate()
    site.wait(TIMEOUT)
    bert.shows("Reconnecting")
    start_site()
    wait_for(lambda: request(port)[0] == 200)  # a tab that was hidden has not yet noticed the restart
    anna.shows("secret", but_not="Reconnecting")
    for number in range(9):
        anna.submit(text=f"card {number}")
        wait_for(lambda: not page.find_element("name", "text").get_property("value"))
    bert.shows("card 8", but_not="secret").click("#older").shows("secret", but_not="after")

    def live_queries(at: int) -> int:
        return sum(each.get("live_queries", 0) for each in request(at, path="/v1/status")[1]["methods"].values())

    anna.shows("card 8")
    page.find_element("name", "guest").send_keys("bert")
    anna.click("[value=false]")
    bert.shows("no access", but_not="secret")
    ports = [at for at, node in zip(deployment.client_ports, deployment.nodes, strict=True) if node.poll() is None]
    anna.shows("card 8")
    wait_for(lambda: sum(map(live_queries, ports)) == 3)  # two for anna, and that of the command line
    tabs = [_Tab(page, page.current_url).shows("card 8") for _ in range(6)]  # a browser has six connections to a site
    tabs[-1].submit(text="in the seventh tab")
    anna.shows("in the seventh tab")
    page.get("about:blank")
    wait_for(lambda: sum(map(live_queries, ports)) == 1)
    busiest = f"127.0.0.1:{max(ports, key=live_queries)}"
    page.get(f"http://{busiest}/ui/#token={own_header(busiest)['Authorization'].removeprefix('Bearer ')}")
    wait_for(lambda: "page" in page.find_element("id", "live-queries").text)


class _Tab:
    """A tab of a browser. Each method switches to it."""

    def __init__(self, page: Any, url: str) -> None:
        page.switch_to.new_window("tab")
        page.get(url)
        self._page, self._handle = page, page.current_window_handle

    def submit(self, **inputs: str) -> _Tab:
        self._page.switch_to.window(self._handle)
        for name, text in inputs.items():
            element = self._page.find_element("name", name)
            element.clear()
            element.send_keys(text)
        self._page.switch_to.active_element.send_keys("\n")
        return self

    def click(self, selector: str) -> _Tab:
        self._page.switch_to.window(self._handle)
        self._page.find_element("css selector", selector).click()
        return self

    def shows(self, text: str, but_not: str = "undefined") -> _Tab:
        self._page.switch_to.window(self._handle)
        script = "return document.body?.innerText ?? ''"
        wait_for(lambda: text in (shown := self._page.execute_script(script)) and but_not not in shown)
        return self
