"""Workers of two versions that compete for two jobs, while the members of their cluster are replaced.

The former worker has to keep the job ``kept`` from the start to the end. The job ``moved`` changes its worker whenever
the scenario lets a lease run out. Neither job may run twice at once.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.kits.system import ClusterFailed

from ._harness import Harness
from ._ledger_job import OVERLAP
from ._monitor import Violation

_TTLS = {"kept": 30, "moved": 5}
"""In seconds. The first outlasts an election on a busy machine, and the scenario waits for the second many times."""


class RivalWorkers:
    """Runs the workers of ``_ledger_leases``.

    :param checkouts: those of the workers ``former`` and ``current``.
    :param spawn: runs a module with the code of a checkout, and its output in a file.
    """

    def __init__(
        self, harness: Harness, checkouts: dict[str, Path], spawn: Callable[..., subprocess.Popen[bytes]]
    ) -> None:
        self._harness = harness
        self._checkouts = checkouts
        self._spawn = spawn
        self._processes: dict[tuple[str, str], subprocess.Popen[bytes]] = {}
        """By the job and the worker."""

    async def start(self, addresses: list[str]) -> None:
        """Let the former workers take both jobs, and then start their rivals."""
        for job in _TTLS:
            self._runs_path(job).touch()
            self._start(job, "former", addresses)
        for job in _TTLS:
            await self._wait_for_run(job, "former")
            self._start(job, "current", addresses)

    async def move_job(self) -> None:
        """Suspend each worker of the job ``moved`` until its lease has run out, and its rival runs the job."""
        for holder, rival in ("former", "current"), ("current", "former"):
            process = self._processes["moved", holder]
            process.send_signal(signal.SIGSTOP)
            await self._wait_for_run("moved", rival)
            process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Check the runs, and kill the workers, whose watchdogs then end the jobs."""
        self._check()
        for process in self._processes.values():
            process.kill()
            process.wait()

        for job, worker in self._processes:
            package = self._output_path(job, worker).read_text("utf-8").splitlines()[0]
            if Path(package).parents[1] != self._checkouts[worker]:
                raise ClusterFailed(f"the {worker} worker has imported {package}")
        self._harness.report(f"leases, runs of the jobs: { {job: len(self._runs(job)) for job in _TTLS} }")

    def _start(self, job: str, worker: str, addresses: list[str]) -> None:
        command = ["_ledger_leases", job, worker, str(_TTLS[job]), *addresses]
        self._processes[job, worker] = self._spawn(self._checkouts[worker], self._output_path(job, worker), *command)

    async def _wait_for_run(self, job: str, worker: str) -> None:
        def is_running() -> bool:
            self._check()
            return self._runs(job)[-1:] == [worker]

        await self._harness.until(is_running, f"the {worker} worker to run the job {job}")

    def _check(self) -> None:
        for job in _TTLS:
            if OVERLAP in self._runs(job):
                raise Violation(f"the job {job} has run twice at once: {self._runs(job)}")
        if len(self._runs("kept")) > 1:
            raise Violation(f"the former worker has lost its lease; the job kept has run at {self._runs('kept')}")
        for (job, worker), process in self._processes.items():
            if process.poll() is not None:
                raise Violation(f"a worker has ended; see {self._output_path(job, worker)}")

    def _runs(self, job: str) -> list[str]:
        """Return the worker of each run of a job."""
        return self._runs_path(job).read_text("utf-8").splitlines()

    def _runs_path(self, job: str) -> Path:
        return Path(self._harness.cluster.directory, f"{job}.runs")

    def _output_path(self, job: str, worker: str) -> Path:
        return Path(self._harness.cluster.directory, f"{worker}-worker-of-{job}.txt")
