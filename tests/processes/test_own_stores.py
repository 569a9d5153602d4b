"""``twistd zconsensus`` on the log store of ``examples/toolkit/sqlite_log.py``, and what the tools say about it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kits.examples import EXAMPLES, example
from tests.kits.real_nodes.deployment import TIMEOUT, wait_for
from tests.kits.system import TWISTD, child_environment, free_ports
from zlayer_consensus import blocking
from zlayer_consensus.errors import ExitCode

pytestmark = pytest.mark.slow

STORE = "sqlite_log:SqliteLogStore"
NODES = (1, 2, 3)
stock = example("stock")


class Operator:
    """Runs commands in a directory, for a cluster in one of its folders."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory, self._cleanup = directory, cleanup
        self.folder = "cluster"
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._environment = child_environment()
        self._environment["PYTHONPATH"] += os.pathsep + str(EXAMPLES / "toolkit")
        first = free_ports(6)[0]
        self.setup = ["--application", "stock:application", f"--peer-port={first}", f"--client-port={first + 3}"]
        self.run("init", "cluster", "node-1", "node-2", "node-3", *self.setup)

    def config(self, n: int) -> Path:
        return self.directory / self.folder / f"node-{n}" / "node.toml"

    def name_store(self, n: int) -> None:
        with self.config(n).open("a") as file:
            file.write(f'\n[storage]\nlog_store = "{STORE}"\n')

    def execute(self, *command: object) -> subprocess.CompletedProcess[str]:
        environment = {**self._environment, "ZCONSENSUS_CONFIG": str(self.config(1))}
        return subprocess.run(
            [*map(str, command)],
            cwd=self.directory,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def run(self, *arguments: object, code: int | None = 0) -> str:
        ended = self.execute(sys.executable, "-m", "zlayer_consensus.cli", *arguments)
        assert code in (None, ended.returncode), ended.stdout
        return ended.stdout

    def start(self, *numbers: int) -> None:
        for n in numbers:
            with open(self.directory / f"{n}.log", "ab") as log:
                command = [*TWISTD, "-n", "--pidfile=", "zconsensus", "--config", str(self.config(n))]
                self.nodes[n] = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)
            self._cleanup.enter_context(self.nodes[n])
            self._cleanup.callback(self.nodes[n].kill)

    def kill(self, *numbers: int) -> None:
        for n in numbers:
            self.nodes[n].kill()
        for n in numbers:
            self.nodes[n].wait()

    def add(self, count: int) -> int:
        return int(self.run("propose", "Add", f'{{"item": "apple", "count": {count}}}', "--timeout", 60).split()[-1])


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    with ExitStack() as cleanup:
        operator = Operator(tmp_path, cleanup)
        for n in NODES:
            operator.name_store(n)
        operator.start(*NODES)
        operator.run("status", "--wait")
        yield operator


def test_nodes_on_the_example_store_survive_kills(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCONSENSUS_CONFIG", str(operator.config(1)))
    total = 0
    with blocking.ApplicationClient(stock.application, timeout=TIMEOUT) as client:
        for killed in ([1], [2], NODES):
            for step in range(40):
                if step == 20:
                    operator.kill(*killed)
                    operator.start(*killed)
                total += 1
                assert client.propose(stock.Add("apple", 1)) == total
            operator.run("status", "--wait")
            client.snapshot()
    data = operator.config(1).with_name("data")
    assert (data / "log.sqlite").exists()
    assert not (data / "wal").exists()


def test_tools_name_the_store_and_a_backup_is_restored_as_the_manual_says(operator: Operator) -> None:
    operator.add(5)
    operator.run("snapshot")
    operator.add(100)
    operator.run("backup", "state.backup")
    examined = operator.run("doctor", "--config", operator.config(1), code=None)
    assert f"The log store {STORE} was not checked" in examined
    assert not re.search("(?m)^nothing is wrong$", examined)
    operator.kill(*NODES)

    data = operator.config(1).with_name("data")
    for arguments in (
        ["backup", "--directory", data, "partial.backup"],
        ["log", "verify", data],
        ["log", "dump", data],
    ):
        assert STORE in operator.run(*arguments, code=ExitCode.DATA_DIRECTORY)
    assert not (operator.directory / "partial.backup").exists()
    checked = operator.execute(*TWISTD, "zconsensus", "--check", "--config", operator.config(1)).stdout
    assert f"not checked: the data in the log store {STORE}" in checked
    assert "creates a cluster" not in checked

    operator.run(
        "restore", "state.backup", "--out", "new", *(f"--node=node-{n}" for n in NODES), *operator.setup, "--yes"
    )
    operator.folder = "new"
    operator.start(*NODES)
    operator.run("status", "--wait")
    for n in NODES:
        operator.kill(n)
        operator.config(n).with_name("data").rename(operator.directory / f"former{n}")
        operator.name_store(n)
        operator.start(n)
        command = sys.executable, "-m", "zlayer_consensus.cli", "member", "replace", f"node-{n}"
        wait_for(lambda command=command: operator.execute(*command).returncode == 0)  # type: ignore[misc]
        operator.run("status", "--wait")
    operator.kill(*NODES)
    operator.start(*NODES)
    assert operator.add(0) == 105
