"""Programs with a class that fork or exit, as real processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.cases import programs
from tests.kits.system import child_environment, free_ports

pytestmark = pytest.mark.slow

POOL = """
import dataclasses, multiprocessing, os, signal, time
import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated

@dataclasses.dataclass
class Workers(replicated.Replicated):
    @replicated.command
    def start(self) -> None:
        self.work.enqueue()

    @replicated.task
    @staticmethod
    def work() -> None:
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
    await node.propose(Workers.start(), timeout=60)

members = [zc.InitialMember(1, "127.0.0.1:{}", "127.0.0.1:{}")]
zc.run(1, members, "data", zc.Application(Workers, main=main), log_level=None)
"""

START = """
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

class Rows(ReplicatedDatabase):
    migrations = {"table": "CREATE TABLE t (n)"}

    @replicated.command
    def add(self) -> int:
        self.db.execute("INSERT INTO t VALUES (1)")
        return self.db.execute("SELECT count(*) FROM t").fetchone()[0]

config = zc.ConsensusConfig(release_label="1")  # python -c leaves no source
node = blocking.Node(1, members, "data", Rows, config=config)
add = Rows.add()
"""


class TestProgramsWithDatabase(programs.ProgramCases):
    start = START


def test_signals_end_the_forked_children_of_a_task_so_that_a_pool_can_close(tmp_path: Path) -> None:
    (tmp_path / "pool.py").write_text(POOL.format(*free_ports(2)))
    command = [sys.executable, "pool.py"]
    done = subprocess.run(
        command, cwd=tmp_path, env=child_environment(), capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout == "[15, 1] [1, 2]\n", done.stderr
