"""Nodes of the journal, whose logs and snapshots are on simulated disks, and whose databases are real files."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.journals import Write, release
from tests.kits.applications.kept_journals import KeptJournal
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import FileStateMachine, InlineExecutor

from .node_cluster import DiskCluster, log_lines, parts


class KeptCluster(DiskCluster):
    """The working directory of node 1 is ``1`` below ``root``, and so on."""

    def __init__(self, test: SynchronousTestCase, root: Path, **settings: Any) -> None:
        super().__init__(test, **settings)
        self.root = root
        self.step = 0.01

    def state_machine(self, node_id: int) -> FileStateMachine:
        return FileStateMachine(
            "/data",
            self.application.make_machine(),
            executor=InlineExecutor(),
            file_system=self.disks[node_id],
            reserve=False,
            _working_directory=str(self.root / str(node_id)),
        )


class KeptTestCase(SynchronousTestCase):
    """Most methods concern node 1, unless they are given another id. ``lines`` has the log since the last start."""

    def start(self, machine: type = KeptJournal, ids: tuple[int, ...] = (1,), **settings: Any) -> None:
        """Start a cluster in which node 1 leads."""
        self.lines = log_lines(self)
        self.cluster = KeptCluster(self, Path(self.enterContext(TemporaryDirectory())), **settings)
        self.cluster.application = release(machine)
        self.cluster.result(self.cluster.bootstrap(*ids).transfer_leadership(1))
        self.cluster.settle()

    @property
    def node(self) -> ConsensusNode:
        return self.cluster.nodes[1]

    def machine(self, node_id: int = 1) -> Any:
        return self.cluster.nodes[node_id].machine

    def work(self, node_id: int = 1) -> Path:
        return self.cluster.root / str(node_id)

    def write(self, *keys: str, **fields: Any) -> None:
        """Add rows, and wait until all running members have them."""
        for key in keys:
            self.cluster.result(self.cluster.leader().propose(Write(key, **fields)))
        self.cluster.settle()

    def write_and_wait(self, *keys: str, **fields: Any) -> None:
        """Add rows, and wait for their checkpoint."""
        self.write(*keys, **fields)
        self.wait(1.1)

    def wait(self, seconds: float) -> None:
        self.cluster.run(seconds, step=0.05)

    def kill(self, node_id: int = 1) -> None:
        """Cut the power of a node. Its database keeps what it has committed."""
        node = self.cluster.nodes[node_id]
        self.cluster.power_failure(node_id)
        if node._lifecycle.running:
            node._lifecycle.abort()
        self.cluster.result(node.when_stopped())

    def restart(self, machine: type | None = None, version: int = 1, node_id: int = 1, **settings: Any) -> None:
        """Start a node, after killing it if it has not been stopped."""
        if node_id in self.cluster.nodes:
            self.kill(node_id)
        if machine is not None:
            self.cluster.application = release(machine, version)
        self.lines.clear()
        self.cluster.make(node_id, **settings)

    def keys(self, node_id: int = 1) -> str:
        """Read the keys of all rows at a node."""
        keys = self.cluster.result(self.cluster.nodes[node_id].read_state(lambda journal: journal.keys()))
        return " ".join(keys)

    def cause(self, node_id: int = 1) -> Any:
        """Wait until a node stops by itself, and return why."""
        return self.cluster.result(self.cluster.nodes[node_id].when_stopped())

    def snapshot_index(self, node_id: int = 1) -> int:
        return parts(self.cluster.nodes[node_id]).store.newest().point.last.index

    def sql(self, statement: str, *values: object, node_id: int = 1) -> list[Any]:
        """Run a statement on a connection of its own."""
        with closing(sqlite3.connect(self.work(node_id) / "journal.sqlite")) as db, db:
            return db.execute(statement, values).fetchall()

    def logged(self, text: str) -> list[str]:
        return [line for line in self.lines if text in line]

    def assert_resumed(self, keys: str, node_id: int = 1) -> None:
        self.assertEqual((len(self.logged("resumes from its checkpoint")), self.logged("rebuilds")), (1, []))
        self.assertEqual(self.keys(node_id), keys)

    def assert_rebuilt(self, reason: str, keys: str, node_id: int = 1) -> None:
        self.assertEqual(self.logged("resumes from"), [])
        self.assertRegex("\n".join(self.lines), f"warn node {node_id} rebuilds its state, because .*{reason}")
        self.assertEqual(self.keys(node_id), keys)
