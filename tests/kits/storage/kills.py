"""Processes that write to real files and are killed at random moments.

This module must not import a reactor at the top level, because the processes are forks of one that has none.
"""

from __future__ import annotations

import json
import os
import random
import select
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, NoReturn

from twisted.internet.defer import Deferred, gatherResults

from tests.kits.storage.crashes import make_log, make_machine_store
from tests.kits.storage.real_disk import RealDisk
from zlayer_consensus import ConsensusConfig
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import FileLogStore, FileStateMachine, IFileSystem, RealFileSystem
from zlayer_consensus.testing import MemoryNetwork, SimulatedFileSystem
from zlayer_consensus.testing.crashes import CrashSubject, CrashViolation
from zlayer_consensus.testing.crashes._explore import Workload
from zlayer_consensus.testing.crashes._logs import LogSubject, log_workload
from zlayer_consensus.testing.crashes._nodes import NodeScript, NodeSubject, node_workload
from zlayer_consensus.testing.crashes._scripts import random_script

__all__ = ["NodeKiller", "StoreKiller", "chain", "make_node"]

_TIMEOUT = 120.0
"""Seconds that a process may be silent, allowing for a busy machine."""


class Victim:
    """A forked process, and its output before it is killed.

    :param work: the function that the process runs. Its argument is a function that writes output.
    """

    def __init__(self, work: Callable[[Callable[[bytes], None]], None]) -> None:
        self.output = b""
        self._reader, writer = os.pipe()
        sys.stdout.flush()
        sys.stderr.flush()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(self._reader)
            _run(work, writer)
        os.close(writer)

    def read_until(self, wanted: Callable[[bytes], bool], seconds: float = _TIMEOUT) -> bool:
        """Read output until ``wanted`` accepts it, and return false on a timeout or if the process ends first."""
        end = time.monotonic() + seconds
        while not wanted(self.output):
            ready, _, _ = select.select([self._reader], [], [], max(0.0, end - time.monotonic()))
            data = os.read(self._reader, 1 << 16) if ready else b""
            if not data:
                return False
            self.output += data
        return True

    def kill(self) -> int:
        """Kill the process, read its remaining output, and return the signal that ended it, or 0."""
        os.kill(self.pid, signal.SIGKILL)
        _, status = os.waitpid(self.pid, 0)
        while data := os.read(self._reader, 1 << 16):
            self.output += data
        os.close(self._reader)
        if os.WIFEXITED(status) and os.WEXITSTATUS(status):
            raise CrashViolation(f"the process failed: {self.output.decode(errors='replace')}")
        return os.WTERMSIG(status) if os.WIFSIGNALED(status) else 0


def _run(work: Callable[[Callable[[bytes], None]], None], writer: int) -> NoReturn:
    # This process must never return into the parent's code.
    code = 1
    try:
        work(lambda message: _report(writer, message))
        code = 0
    except BaseException:
        _report(writer, traceback.format_exc().encode())
    finally:
        os._exit(code)


def _report(writer: int, message: bytes) -> None:
    while message:
        message = message[os.write(writer, message) :]


class StoreKiller:
    """Kills processes that write directly to the stores, each in its own directory.

    A process runs a workload on real files and reports each step. The recovered state must be one that is allowed
    at that step. Half of the recoveries are killed too.

    :param directory: an empty directory.
    """

    def __init__(self, directory: str, seed: object) -> None:
        self.kills = self.steps = self.finished = 0
        self._directory = directory
        self._random = random.Random(f"store killer {seed}")

    def round(self) -> None:
        """Let one process write, and kill it.

        :raises CrashViolation: if the recovered state is not one that the workload allows.
        """
        subject, workload = self._choose()
        expected = list(workload(SimulatedFileSystem()))
        directory = tempfile.mkdtemp(dir=self._directory)
        disk = RealDisk.make(directory)
        steps = self._run_workload(disk, workload, self._random.randrange(len(expected) + 1))
        self.steps += steps
        self.finished += steps == len(expected)
        # The process may have started the step after the last one that it reported.
        allowed = [each for possible in expected[max(0, steps - 1) : steps + 1] for each in possible]
        what = f"killed after step {steps} of {len(expected)}"
        if self._random.random() < 0.5:
            self._kill(Victim(lambda report: _recover(subject, disk)), 0.0, self._random.expovariate(200))
            what += ", and again during recovery"
        self._check(subject, disk, allowed, what)
        shutil.rmtree(directory)

    def _choose(self) -> tuple[CrashSubject, Workload]:
        seed = self._random.random()
        if self._random.random() < 0.5:
            return LogSubject(make_log), log_workload(make_log, random_script(seed, 25).steps)
        script = NodeScript(seed)
        for _ in range(self._random.randint(1, 4)):
            script.append(self._random.randint(1, 9), self._random.choice((30, 300, 900)), with_state=True)
            script.conflict(2, 3, 200) if self._random.random() < 0.4 else script.elect()
            script.snapshot(self._random.choice((None, 0, 3))) if self._random.random() < 0.6 else script.install(5)
        return NodeSubject(make_log, make_machine_store), node_workload(make_log, make_machine_store, script)

    def _run_workload(self, disk: RealDisk, workload: Workload, enough: int) -> int:
        """Run the workload in a process, kill it shortly after ``enough`` steps, and return how many it reported."""

        def work(report: Callable[[bytes], None]) -> None:
            for _ in workload(disk):
                report(b".")

        victim = Victim(work)
        victim.read_until(lambda output: len(output) >= enough)
        self._kill(victim, 0.0, self._random.choice((0.0, self._random.expovariate(1000))))
        return len(victim.output)

    def _kill(self, victim: Victim, least: float, more: float) -> None:
        victim.read_until(lambda output: False, least + more)
        self.kills += victim.kill() == signal.SIGKILL

    def _check(self, subject: CrashSubject, disk: RealDisk, allowed: Sequence[Any], what: str) -> None:
        try:
            found = subject.recover(disk)
        except Exception as error:
            raise CrashViolation(f"{disk.root}: {what}: recovery failed: {error}") from error
        if not any(subject.accepts(each, found) for each in allowed):
            shown = "\n  or ".join(map(str, allowed))
            raise CrashViolation(f"{disk.root}: {what}: found\n  {found}\ninstead of\n  {shown}")
        disk.die()
        wanted = subject.write_after_recovery(disk)
        disk.die()
        again = subject.recover(disk)
        disk.die()
        if again != wanted:
            raise CrashViolation(
                f"{disk.root}: {what}, then more was written: found\n  {again}\ninstead of\n  {wanted}"
            )


def _recover(subject: CrashSubject, disk: RealDisk) -> None:
    subject.recover(disk)


def chain(state: dict[str, Any], command: Any) -> int:
    """Add a command to a hash chain, so that any lost, repeated or reordered command changes the final hash."""
    count: int = state.get("count", 0) + 1
    state["count"] = count
    state["hash"] = sha256(state.get("hash", b"") + command.encode()).digest()
    return count


def make_node(directory: str, reactor: Any, files: IFileSystem | None = None) -> ConsensusNode:
    """Create a single-node cluster on real files, with the hash chain as its application.

    Segments are small and snapshots are frequent, so that a kill is likely to interrupt one of them.
    """
    files = files or RealFileSystem()
    network = MemoryNetwork(reactor, random.Random(1))
    node = ConsensusNode(
        node_id=1,
        peer_address="node1:7000",
        config=ConsensusConfig(
            election_timeout_min_ms=20,
            election_timeout_max_ms=40,
            heartbeat_interval_ms=5,
            snapshot_logs_since_last=40,
            max_in_snapshot_log_to_keep=7,
        ),
        log_store=FileLogStore(
            directory,
            1,
            reactor=reactor,
            file_system=files,
            segment_bytes=16 << 10,
            reserve_bytes=16 << 10,
            idle_seconds=0.002,
            tail_bytes=1000,
        ),
        state_machine=FileStateMachine(directory, {}, chain, reactor=reactor, file_system=files, part_bytes=200),
        network=network.endpoint("node1:7000"),
        clock=reactor,
    )
    network.attach("node1:7000", node)
    return node


class NodeKiller:
    """Repeatedly kills a node, with its reactor, threads and snapshots, on the same directory.

    Each process first reports the state that it has recovered, and then each acknowledged command.

    :param directory: the node's data directory, whose parent must exist.
    """

    def __init__(self, directory: str, seed: object) -> None:
        self.kills = self.acknowledged = 0
        self._directory = directory
        self._random = random.Random(f"node killer {seed}")
        self._state: dict[str, Any] = {}
        self._last_acknowledged = 0

    def round(self) -> None:
        """Let one process write, and kill it.

        :raises CrashViolation: if the recovered state is wrong or lacks an acknowledged command.
        """
        victim = Victim(lambda report: _write_as_node(self._directory, report))
        enough = 1 + self._random.choice((0, 1, self._random.randrange(200)))
        if not victim.read_until(lambda output: output.count(b"\n") >= enough):
            victim.kill()
            raise CrashViolation(f"{self._directory}: the node stopped: {victim.output.decode(errors='replace')}")
        victim.read_until(lambda output: False, self._random.choice((0.0, self._random.expovariate(500))))
        self.kills += victim.kill() == signal.SIGKILL
        first, *later = victim.output.split(b"\n")[:-1]
        self._check(json.loads(first))
        # They are acknowledged in order.
        numbers = [int(line) for line in later]
        if numbers != list(range(self._count + 1, self._count + 1 + len(numbers))):
            raise CrashViolation(f"{self._directory}: commands {numbers} were acknowledged after {self._count}")
        self._last_acknowledged = self._count + len(numbers)
        self.acknowledged += len(numbers)

    @property
    def _count(self) -> int:
        return int(self._state.get("count", 0))

    def _check(self, found: dict[str, Any]) -> None:
        """Check that the recovered commands are a prefix of those proposed, and include all acknowledged ones."""
        while self._count < found["count"]:
            chain(self._state, f"command {self._count + 1}")
        if found["count"] < self._last_acknowledged or found["hash"] != self._state.get("hash", b"").hex():
            raise CrashViolation(
                f"{self._directory}: {self._last_acknowledged} commands were acknowledged, but found {found}"
            )


def _write_as_node(directory: str, report: Callable[[bytes], None]) -> None:
    from twisted.internet import reactor

    async def work() -> None:
        node = make_node(directory, reactor)
        await node.start()
        await node.bootstrap()
        state = await node.read_state(lambda state: dict(state), timeout=60.0)
        count = state.get("count", 0)
        report(json.dumps({"count": count, "hash": state.get("hash", b"").hex()}).encode() + b"\n")

        async def write(number: int) -> None:
            result = await node.propose(f"command {number}", retry=False)
            if result != number:
                raise AssertionError(f"command {number} was applied as number {result}")
            report(b"%d\n" % number)

        rng = random.Random(count)
        while True:
            group = rng.choice((1, 2, 30))
            writing = [Deferred.fromCoroutine(write(count + each)) for each in range(1, group + 1)]
            await gatherResults(writing, consumeErrors=True)
            count += group

    def failed(failure: Any) -> None:
        report(failure.getTraceback().encode())
        os._exit(1)

    reactor.callWhenRunning(lambda: Deferred.fromCoroutine(work()).addErrback(failed))
    reactor.run()
