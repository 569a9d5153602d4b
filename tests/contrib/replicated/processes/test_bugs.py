"""Bugs, slow methods and endless loops in a class, on real processes with real threads."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.applications import buggy
from tests.contrib.kits.applications.buggy import Buggy
from tests.kits.real_nodes.forked_cluster import ForkedCluster
from tests.kits.real_nodes.processes import STEADY_LEADER, WAIT_TIMEOUT
from tests.kits.real_nodes.turns import check_turns
from tests.kits.system import wait_for
from zlayer_consensus import blocking

pytestmark = pytest.mark.slow


class Running:
    def __init__(self, cluster: ForkedCluster, kind: Any, client: Any) -> None:
        self.cluster, self.kind, self.client = cluster, kind, client
        client.propose(Buggy.add("first"))
        self.leader_id = client.wait_for_leader()
        self.term = self.request(self.leader_id, "status")["term"]

    def failure_of(self, call: Any) -> zc.CallFailed:
        with pytest.raises(zc.CallFailed) as raised:
            self.client.propose(call)
        return raised.value

    def request(self, node_id: int, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"{self.cluster.nodes[node_id].url}/v1/{path}", data, {"Content-Type": "application/json"})
        with urlopen(request, timeout=WAIT_TIMEOUT) as response:
            return json.load(response)

    def problems(self, kind: str) -> dict[str, str]:
        problems = self.request(self.leader_id, "status")["problems"]
        return {each["subject"]: each["text"] for each in problems if each["kind"] == kind}

    def log(self) -> str:
        return Path(self.cluster.nodes[self.leader_id].log_path).read_text()

    def assert_unharmed(self, *texts: str) -> None:
        self.client.propose(Buggy.add("last"))
        for node_id in self.cluster.nodes:
            assert self.request(node_id, "calls/all", {}) == {"result": ["first", *texts, "last"]}
            status = self.request(node_id, "status")
            assert status["term"] == self.term
            check_turns(status)
            self.request(node_id, "snapshot", {})


@pytest.fixture
def method_timeout() -> float:
    return zc.ConsensusConfig().method_timeout


@pytest.fixture(params=["InFields", "InDatabase"])
def running(request: pytest.FixtureRequest, tmp_path: Path, method_timeout: float) -> Iterator[Running]:
    kind, raft = request.param, {**STEADY_LEADER, "method_timeout": method_timeout}
    cluster = ForkedCluster(str(tmp_path), None, raft=raft, application=f"{buggy.__name__}:{kind}")
    try:
        cluster.start(3)
        addresses = [node.client_address for node in cluster.nodes.values()]
        with blocking.ApplicationClient(getattr(buggy, kind), addresses, timeout=WAIT_TIMEOUT) as client:
            yield Running(cluster, getattr(buggy, kind), client)
    finally:
        cluster.stop(timeout=0.0)


@pytest.mark.parametrize("method_timeout", [WAIT_TIMEOUT])
def test_bugs_fail_one_call_each_and_a_slow_command_and_timer_succeed_once(running: Running) -> None:
    for name in ("RecursionError", "MemoryError", "SystemExit"):
        assert running.failure_of(Buggy.add(name)).exception == name
        with pytest.raises(zc.CallFailed, match=name):
            running.client.query(Buggy.ask(name))
    with pytest.raises((zc.CallFailed, zc.DomainError)):  # SQLite takes a value that it cannot store for a refusal
        running.client.propose(Buggy.add("wrong type"))
    running.client.propose(Buggy.add("sleep"))
    running.client.propose(Buggy.later("sleep"))
    running.client.wait_until(running.kind.all(3), timeout=WAIT_TIMEOUT)
    running.assert_unharmed("sleep", "sleep")


def test_endless_command_timer_and_query_fail_and_are_named(running: Running) -> None:
    is_database = running.kind is buggy.InDatabase
    timeout = 6 if is_database else WAIT_TIMEOUT  # a query of a database runs until its caller gives up
    for what in ("loop", "SQL") if is_database else ("loop",):
        assert running.failure_of(Buggy.add(what)).exception == "TimeoutError"
        with pytest.raises(HTTPError):
            running.request(running.leader_id, f"calls/ask?timeout={timeout:g}", {"what": what})
    running.client.propose(Buggy.later("SQL" if is_database else "hang", count=20))
    while not running.problems("timers_fail"):
        running.client.query(running.kind.all())
    running.assert_unharmed()
    assert running.problems("timers_fail") == {"_timer": "has a timer of _timer that failed, last with TimeoutError"}
    assert set(running.problems("calls_fail")) == {"add", "ask", "_timer"}
    wait_for("the interrupted methods to end", lambda: not running.problems("method_hangs"))
    assert "in _do\n" in running.log()
