"""A node whose ``main`` has started a worker process, which outlives it."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.system import child_environment, free_ports
from zlayer_consensus.storage import RealFileSystem

PROGRAM = """
import multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
import zlayer_consensus as zc

def main(node):
    global pool
    pool = ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[1]))
    print(pool.submit(os.getpid).result(), flush=True)

if __name__ == "__main__":
    members = [zc.InitialMember(1, "127.0.0.1:{}", "127.0.0.1:{}")]
    application = zc.Application(lambda: zc.FunctionStateMachine([], list.append), main=main)
    zc.run(1, members, "data", application, log_level=None)
    os._exit(0)  # as twistd does after a signal, without waiting for the worker
"""

POOL = """
import multiprocessing, os, signal, time
from twisted.internet.threads import deferToThread
import zlayer_consensus as zc

def work():
    forking, codes = multiprocessing.get_context("fork"), []
    for number in (signal.SIGTERM, signal.SIGHUP):
        child = forking.Process(target=time.sleep, args=(20,))
        child.start()
        os.kill(child.pid, number)
        child.join()
        codes.append(-child.exitcode)
    if all(codes):
        with forking.Pool(2) as pool:
            print(codes, pool.map(abs, [-1, -2]), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

async def main(node):
    await deferToThread(work)

members = [zc.InitialMember(1, "127.0.0.1:{}", "127.0.0.1:{}")]
application = zc.Application(lambda: zc.FunctionStateMachine([], list.append), main=main)
zc.run(1, members, "data", application, log_level=None)
"""


class WorkerProcessTests(SynchronousTestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = Path(temporary.name)
        (self.directory / "program.py").write_text(PROGRAM.format(*free_ports(2)))

    def run_until(self, start_method: str, end: signal.Signals) -> int:
        """Start the program, and send it a signal once it has a worker; return its exit code."""
        with (
            (self.directory / "errors").open("w") as errors,
            subprocess.Popen(
                [sys.executable, "program.py", start_method],
                cwd=self.directory,
                env=child_environment(),
                stdout=subprocess.PIPE,
                stderr=errors,
            ) as process,
        ):
            assert process.stdout is not None
            if worker := process.stdout.readline():
                self.addCleanup(kill, int(worker))
                process.send_signal(end)
            return process.wait(60)

    @pytest.mark.slow
    def test_forked_worker_blocks_node_restart_only_after_a_crash(self) -> None:
        """After a crash the worker still holds the ports, and the error names forking as the cause."""
        self.assertEqual(self.run_until("fork", signal.SIGTERM), 0)
        self.assertEqual(self.run_until("fork", signal.SIGKILL), -signal.SIGKILL)
        self.assertEqual(self.run_until("fork", signal.SIGTERM), 3)
        self.assertRegex((self.directory / "errors").read_text(), "Address already in use.* fork")
        RealFileSystem().lock(str(self.directory / "data" / "LOCK")).release()  # the worker has only the ports

    @pytest.mark.slow
    def test_signals_end_the_forked_children_of_a_thread_so_that_a_pool_can_close(self) -> None:
        (self.directory / "pool.py").write_text(POOL.format(*free_ports(2)))
        command = [sys.executable, "pool.py"]
        done = subprocess.run(
            command, cwd=self.directory, env=child_environment(), capture_output=True, text=True, timeout=60, check=True
        )
        self.assertEqual(done.stdout, "[15, 1] [1, 2]\n", done.stderr)

    @pytest.mark.slow
    def test_spawn_and_forkserver_workers_do_not_block_restart(self) -> None:
        self.assertEqual(self.run_until("spawn", signal.SIGKILL), -signal.SIGKILL)
        self.assertEqual(self.run_until("forkserver", signal.SIGKILL), -signal.SIGKILL)
        self.assertEqual(self.run_until("spawn", signal.SIGTERM), 0)


class FileLockTests(SynchronousTestCase):
    def test_child_process_cannot_release_the_lock_of_its_parent(self) -> None:
        """A forked child may run the parent's cleanup code when it exits."""
        program = (
            "import os, sys; from zlayer_consensus.storage import RealFileSystem\n"
            "held = RealFileSystem().lock(sys.argv[1])\n"
            "if not os.fork(): held.release(); os._exit(0)\n"
            "os.wait(); RealFileSystem().lock(sys.argv[1])\n"
        )
        with tempfile.TemporaryDirectory() as directory:
            command = [sys.executable, "-c", program, f"{directory}/LOCK"]
            done = subprocess.run(command, env=child_environment(), capture_output=True, timeout=60, check=False)
        self.assertIn(b"StorageLocked", done.stderr)


def kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
