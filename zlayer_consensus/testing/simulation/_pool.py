"""Runs many seeds on several cores."""

from __future__ import annotations

import multiprocessing
import signal
import tempfile
import time
from collections.abc import Callable, Generator, Iterator
from multiprocessing.connection import Connection, wait

from ._run import Outcome

Run = Callable[[int], Outcome]

RUN_TIMEOUT = 300.0
"""Seconds of real time after which a run counts as hung. Most runs take less than one."""


def run_many(
    seeds: Iterator[int], run: Run, jobs: int, stop: Callable[[], bool], *, timeout: float = RUN_TIMEOUT
) -> Generator[Outcome, None, None]:
    """Run seeds, and yield their outcomes in the order in which they finish.

    :param run: runs a seed. With several jobs, it must be picklable.
    :param jobs: the number of processes. With one, the seeds run in the present process.
    :param stop: called before each seed; returns whether to start no more. Seeds that have started are finished.
    :param timeout: seconds after which a run counts as crashed, if there are several jobs.
    """
    if jobs == 1:
        for seed in seeds:
            if stop():
                return
            yield run(seed)
    else:
        pool = _Pool(run, jobs, timeout)
        try:
            yield from pool.run(seeds, stop)
        finally:
            pool.end()


class _Pool:
    # concurrent.futures will not do: when a worker dies, it does not report which task was running.
    def __init__(self, run: Run, jobs: int, timeout: float) -> None:
        # Forking a process with threads may hang, and would copy state that a run must not depend on.
        self._context = multiprocessing.get_context("spawn")
        self._run = run
        self._timeout = timeout
        self._jobs = jobs
        self._workers: list[_Worker] = []
        # Workers are killed, so they cannot remove their temporary files, such as the databases of crashed nodes.
        self._directory = tempfile.TemporaryDirectory(prefix="zconsensus-")

    def run(self, seeds: Iterator[int], stop: Callable[[], bool]) -> Iterator[Outcome]:
        while True:
            self._hand_out(seeds, stop)
            busy = {worker.connection: worker for worker in self._workers if worker.seed is not None}
            if not busy:
                return
            earliest = min(worker.deadline(self._timeout) for worker in busy.values())
            ready = wait(list(busy), timeout=max(0.0, earliest - time.monotonic()))
            for worker in busy.values():
                if worker.connection in ready:
                    outcome = self._outcome(worker)
                    if outcome is not None:
                        yield outcome
                elif time.monotonic() >= worker.deadline(self._timeout):
                    yield self._lost(worker, f"it took longer than {self._timeout:g} s of real time")

    def _hand_out(self, seeds: Iterator[int], stop: Callable[[], bool]) -> None:
        while not stop():
            idle = next((worker for worker in self._workers if worker.seed is None), None)
            if idle is None and len(self._workers) == self._jobs:
                return
            seed = next(seeds, None)
            if seed is None:
                return
            if idle is None:
                idle = _Worker(self._context, self._run, self._directory.name)
                self._workers.append(idle)
            idle.begin(seed)

    def _outcome(self, worker: _Worker) -> Outcome | None:
        """Return the outcome that a worker has sent, or None if it has only reported its start."""
        try:
            outcome: Outcome | None = worker.connection.recv()
        except (EOFError, OSError):
            worker.process.join(1.0)
            return self._lost(worker, f"its process ended with exit code {worker.process.exitcode}")
        if outcome is None:
            worker.started = True
            worker.since = time.monotonic()
        else:
            worker.seed = None
        return outcome

    def _lost(self, worker: _Worker, why: str) -> Outcome:
        seed = worker.seed
        assert seed is not None
        self._workers.remove(worker)
        worker.end()
        return Outcome(seed=seed, verdict="crash", invariant="process", text=why)

    def end(self) -> None:
        for worker in self._workers:
            worker.end()
        self._directory.cleanup()


class _Worker:
    """A process that runs seeds, one at a time."""

    def __init__(self, context: multiprocessing.context.SpawnContext, run: Run, directory: str) -> None:
        self.connection, theirs = context.Pipe()
        self.process = context.Process(target=_work, args=(theirs, run, directory), daemon=True)
        self.process.start()
        theirs.close()
        self.seed: int | None = None
        self.since = 0.0
        self.started = False

    def deadline(self, timeout: float) -> float:
        """Return the time at which its run counts as hung. A process may start slowly on a busy machine."""
        return self.since + (timeout if self.started else max(timeout, RUN_TIMEOUT))

    def begin(self, seed: int) -> None:
        self.seed = seed
        self.since = time.monotonic()
        try:
            self.connection.send(seed)
        except OSError:
            # The process is dead already; the next read will report it.
            return

    def end(self) -> None:
        self.connection.close()
        self.process.kill()
        self.process.join()


def _work(connection: Connection, run: Run, directory: str) -> None:
    tempfile.tempdir = directory
    # Ctrl-C is handled by the parent, which then ends this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    connection.send(None)
    while True:
        try:
            seed = connection.recv()
        except EOFError:
            return
        connection.send(run(seed))
