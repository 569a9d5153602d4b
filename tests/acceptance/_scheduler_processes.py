"""The processes of the scheduler's scenario: three nodes, a remote worker of each kind, and their jobs."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.kits.examples import example
from tests.kits.real_nodes.deployment import TIMEOUT, Deployment
from zlayer_consensus import blocking

from . import _slow_job

scheduler = example("scheduler")

NODES = {"node-1": 1, "node-2": 2, "node-3": 3}
REMOTE = ("twisted", "asyncio", "blocking")
WORKERS = (*NODES, *REMOTE)


class Processes:
    """Starts and ends the processes, by the names of their workers. Each leads a process group."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        self._cleanup = cleanup
        self.deployment = Deployment(directory, cleanup)
        for name in ("_slow_job.py", "_graceful_workers.py"):
            self.deployment.add_program(name, Path(__file__).with_name(name).read_text(encoding="utf-8"))
        self.release = "application"
        """What a node runs when it starts: a name in ``_graceful_workers``."""
        self.by_name: dict[str, subprocess.Popen[str]] = {}
        self.client = self.connect()

    def connect(self) -> Any:
        addresses = [f"127.0.0.1:{port}" for port in self.deployment.client_ports]
        client = blocking.ApplicationClient(scheduler.application, addresses, timeout=TIMEOUT)
        return self._cleanup.enter_context(client)

    def start(self, name: str) -> None:
        if name in REMOTE:
            process = self.deployment.run("_graceful_workers.py", stdout=subprocess.PIPE, process_group=0, WORKER=name)
            assert process.stdout.readline(), name
        else:
            imports = f"from _graceful_workers import {self.release}, zc"
            code = f"{imports}; zc.run_from_environment({self.release})"
            settings = self.deployment.settings(NODES[name])
            process = self.deployment.run("-c", code, process_group=0, WORKER=name, **settings)
        self.by_name[name] = process

    def stop(self, *names: str) -> None:
        for name in names:
            self.by_name[name].send_signal(signal.SIGTERM)
        for name in names:
            assert self.by_name[name].wait(TIMEOUT) == 0, name

    def command(self, *arguments: str) -> None:
        process = self.deployment.run("-m", "zlayer_consensus.cli", *arguments, stdout=subprocess.DEVNULL)
        assert process.wait(TIMEOUT) == 0, arguments

    # Jobs, by their names

    def submit(self, job: str) -> None:
        self.client.propose(scheduler.Submit("exec " + shlex.join([sys.executable, "-S", "_slow_job.py", job])))

    def claims(self) -> dict[str, str]:
        """Return the job of each worker that has claimed one."""
        return {run.worker: run.job.split()[-1] for run in self.client.query(scheduler.Running())}

    def results(self) -> list[tuple[str, int]]:
        """Return the jobs that have finished, with their exit codes."""
        return sorted((each.run.job.split()[-1], each.exit_code) for each in self.client.query(scheduler.History()))

    def starts(self, job: str) -> list[_slow_job.Start]:
        return _slow_job.starts(self.directory / job)
