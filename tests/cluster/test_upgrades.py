"""Bugs and upgrades of a class on real processes, while a client writes."""

from __future__ import annotations

import itertools
import runpy
import signal
import site
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.kits.forked_cluster import ForkedNode
from tests.kits.local_cluster import LocalCluster, LocalNode
from tests.kits.processes import WAIT_TIMEOUT
from zlayer_consensus import CallFailed, blocking
from zlayer_consensus.errors import ExitCode

HEAD = """
import os
from dataclasses import dataclass, field
import zlayer_consensus as zc
from zlayer_consensus.sqlite import ReplicatedDatabase
"""
FIRST = """
    @zc.command
    def add(self, number: int) -> int:
        if os.path.exists("fault"):
            raise LookupError("only here")
        {add}
        return number

    @zc.command
    def drop(self, number: int) -> None:
        {drop}

    @zc.command
    def typo(self) -> str:
        return fixd

    @zc.query
    def all(self) -> list[int]:
        return {all}
"""
SECOND = FIRST.replace("return number", "return -number").replace("fixd", "'fixed'")
OBJECTS = """
@dataclass
class Numbers(zc.Replicated{keywords}):
    {name}: list[int] = field(default_factory=list)

    @classmethod
    def from_previous(cls, old):
        assert len(set(old.numbers)) == len(old.numbers), "it is not UNIQUE"
        return cls(old.numbers)
"""
DATABASE = """
class Numbers(ReplicatedDatabase{keywords}):
    migrations = {{1: "CREATE TABLE t (numbers)"}}
"""
MIGRATION = """
    migrations[2] = "ALTER TABLE t RENAME numbers TO renamed; CREATE UNIQUE INDEX i ON t (renamed)"
"""


def source(kind: str, version: int) -> str:
    """Version 2 renames a field, needs unique values, returns other results, and fixes a typo."""
    name, methods = ("numbers", FIRST) if version == 1 else ("renamed", SECOND)
    head, keywords = (HEAD, "") if version == 1 else (f"{HEAD}import app_1", ", version=2, previous=app_1.Numbers")
    if kind == "objects":
        declaration = OBJECTS.partition("    @classmethod")[0] if version == 1 else OBJECTS
        add, drop, everything = f"self.{name}.append(number)", f"self.{name}.remove(number)", f"self.{name}"
    else:
        declaration = DATABASE + MIGRATION * (version - 1)
        add = "self.db.execute('INSERT INTO t VALUES (?)', [number])"
        drop = f"self.db.execute('DELETE FROM t WHERE {name} = ? AND rowid = 1', [number])"
        everything = f"[each for (each,) in self.db.execute('SELECT {name} FROM t ORDER BY rowid')]"
    return head + declaration.format(keywords=keywords, name=name) + methods.format(add=add, drop=drop, all=everything)


class Machines(LocalCluster):
    """Each node imports from its own directory."""

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        prepare = partial(site.addsitedir, node.directory)
        return ForkedNode(node.directory, arguments, node.log_path, node.log_path, prepare)


class Deployment:
    """Three nodes, each with its own copy of the application, and a client of version 1."""

    def __init__(self, cluster: LocalCluster, kind: str) -> None:
        self.cluster, self.kind = cluster, kind
        cluster.prepare(3)
        for node_id in cluster.nodes:
            self.start(node_id, 1)
        self.addresses = [node.client_address for node in cluster.nodes.values()]
        self.calls = runpy.run_path(str(self.path(1, "app.py")))["Numbers"]
        self.results: list[object] = []

    def path(self, node_id: int, name: str) -> Path:
        return Path(self.cluster.nodes[node_id].directory, name)

    def start(self, node_id: int, version: int, *edit: str) -> None:
        self.path(node_id, "app_1.py").write_text(source(self.kind, 1))
        self.path(node_id, "app.py").write_text(source(self.kind, version).replace(*(edit or ("", ""))))  # type: ignore[arg-type]
        for cached in self.path(node_id, "__pycache__").glob("*"):  # the file may have changed within a second
            cached.unlink()
        self.cluster.restart(node_id)

    def exit_code(self, node_id: int) -> int:
        process = self.cluster.nodes[node_id].process
        assert process is not None
        return process.wait(WAIT_TIMEOUT)

    def restart(self, node_id: int, version: int, *edit: str) -> None:
        self.cluster.kill(node_id, signal.SIGTERM)
        assert self.exit_code(node_id) in (0, -signal.SIGTERM)
        self.start(node_id, version, *edit)

    def status(self, *options: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "zlayer_consensus.cli", "status", "--endpoints", ",".join(self.addresses)]
        done = subprocess.run([*command, *options], capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False)
        return done.returncode, " ".join(done.stdout.split())

    def deploy(self, version: int, *node_ids: int) -> None:
        for node_id in node_ids:
            self.restart(node_id, version)
            code, shown = self.status("--wait")
            assert code == 0, shown

    def wait_for_status(self, text: str) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while text not in (shown := self.status()[1]):
            assert time.monotonic() < deadline, shown

    @contextmanager
    def load(self, client: Any) -> Iterator[None]:
        """Add the numbers from 1 on, and keep each result or error."""

        def write() -> None:
            for number in itertools.takewhile(lambda _: not done.wait(0.01), itertools.count(1)):
                try:
                    self.results.append(client.propose(self.calls.add(number)))
                except Exception as error:
                    self.results.append(error)

        done, thread = threading.Event(), threading.Thread(target=write)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()


@pytest.fixture(params=["objects", "sqlite"])
def deployment(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Deployment]:
    raft = {"election_timeout_min_ms": 1000, "election_timeout_max_ms": 1500, "heartbeat_interval_ms": 100}
    cluster = Machines(str(tmp_path), None, raft=raft, application="app:Numbers")
    try:
        yield Deployment(cluster, request.param)
    finally:
        cluster.stop(timeout=0.0)


@pytest.mark.slow
def test_no_write_fails_or_is_lost_through_bugs_a_rollback_a_failing_conversion_and_an_upgrade(
    deployment: Deployment,
) -> None:
    calls = deployment.calls
    with blocking.ApplicationClient(calls, deployment.addresses, timeout=WAIT_TIMEOUT) as client:
        for _ in range(2):
            client.propose(calls.add(0))
        with deployment.load(client):
            with pytest.raises(CallFailed, match="NameError"):
                client.propose(calls.typo())
            deployment.wait_for_status("typo fail once, last with NameError")

            deployment.path(2, "fault").touch()
            assert deployment.exit_code(2) == ExitCode.APPLICATION_FAILED
            deployment.wait_for_status("node-2 has stopped because of the application: LookupError")
            deployment.path(2, "fault").unlink()
            deployment.start(2, 1, "fixd", "'fixed without a new version'")
            assert deployment.exit_code(2) == ExitCode.OUTDATED
            assert "typo had other code" in deployment.cluster.nodes[2].last_log_line()
            deployment.start(2, 1)
            assert deployment.status("--wait")[0] == 0

            deployment.deploy(2, 1, 2)
            deployment.deploy(1, 1)
            deployment.deploy(2, 1)
            deployment.restart(3, 2)
            code, shown = deployment.status("--wait")
            assert (code, "UNIQUE" in shown) == (ExitCode.APPLICATION_FAILED, True), shown

            before = len(deployment.results)
            client.propose(calls.drop(0))
            deployment.wait_for_status("no longer need the class of version 1")
            assert client.propose(calls.typo()) == "fixed"
            for node_id in (1, 2, 3):
                deployment.restart(node_id, 2, ", previous=app_1.Numbers", "")
                assert deployment.status("--wait")[0] == 0

        results: list[Any] = deployment.results
        rise = next(at for at, result in enumerate(results) if result != at + 1)
        assert (rise >= before, results[rise:]) == (True, list(range(-rise - 1, -len(results) - 1, -1)))
        assert client.query(calls.all()) == list(range(len(results) + 1))
