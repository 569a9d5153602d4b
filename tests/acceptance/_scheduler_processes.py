"""The processes of the scheduler's scenario: three nodes, a remote worker of each kind, and their jobs."""

from __future__ import annotations

import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.kits.examples import example

from ._named_processes import NODES, NamedProcesses

scheduler = example("scheduler")

REMOTE = ("twisted", "asyncio", "blocking")
WORKERS = (*NODES, *REMOTE)


class Processes(NamedProcesses):
    """Each process has a worker, whose name it bears."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        super().__init__(directory, cleanup, scheduler.application)
        self.add_program("_graceful_workers.py")
        self.release = "application"
        """What a node runs when it starts: a name in ``_graceful_workers``."""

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

    # Jobs, by their names

    def submit(self, job: str) -> None:
        self.client.propose(scheduler.Submit("exec " + shlex.join([sys.executable, "-S", "_slow_job.py", job])))

    def claims(self) -> dict[str, str]:
        """Return the job of each worker that has claimed one."""
        return {run.worker: run.job.split()[-1] for run in self.client.query(scheduler.Running())}

    def results(self) -> list[tuple[str, int]]:
        """Return the jobs that have finished, with their exit codes."""
        return sorted((each.run.job.split()[-1], each.exit_code) for each in self.client.query(scheduler.History()))
