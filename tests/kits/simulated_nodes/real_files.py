"""Nodes on a manual clock whose data directories are real, so that the command line can read them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications import library
from tests.kits.cli import CliTestCase
from zlayer_consensus.node import Application, ConsensusNode
from zlayer_consensus.storage import FileLogStore, FileStateMachine, InlineExecutor

from .node_cluster import NodeCluster

_SMALL = 16 << 10


class RealFilesCluster(NodeCluster):
    """Node 1 has the directory ``node-1`` below ``root``, and so on. Segments are small, so that purges delete some."""

    def __init__(self, test: SynchronousTestCase, root: Path, application: Application, **settings: Any) -> None:
        super().__init__(test, **settings)
        self.application = application
        self.root = root
        self.snapshots: Path | None = None
        """The directory for the snapshots of a single node, if it is not that of the log."""

    def make(self, node_id: int, log: Any = None, machine: Any = None, **settings: Any) -> ConsensusNode:
        """Create and start a node on its directory."""
        directory = self.root / f"node-{node_id}"
        log = FileLogStore(directory, node_id, executor=InlineExecutor(), segment_bytes=_SMALL, reserve_bytes=_SMALL)
        machine = FileStateMachine(
            self.snapshots or directory, self.application.make_machine(), executor=InlineExecutor(), reserve=False
        )
        return super().make(node_id, log, machine, **settings)


class LibraryTestCase(CliTestCase):
    """Runs the lending library. ``data`` is the directory of node 1."""

    def start(self, application: Application = library.good, ids: tuple[int, ...] = (1,), **settings: Any) -> None:
        """Start a cluster; ``node`` is its leader."""
        self.cluster = RealFilesCluster(self, self.root, application, **settings)
        self.node = self.cluster.bootstrap(*ids)
        self.loans = 0
        self.addCleanup(library.CALLS.clear)

    def lend(self, count: int = 1) -> int:
        """Lend new books to anna; return the index of the last entry."""
        for _ in range(count):
            self.loans += 1
            self.cluster.result(self.node.propose(library.Lend(f"book-{self.loans}", "anna")))
        return self.node.metrics().last_applied

    def snapshot(self) -> int:
        """Take a snapshot at the leader; return its index."""
        self.cluster.result(self.node.snapshot())
        return self.node.metrics().last_applied

    def stop_with_bug(self) -> int:
        """Stop the single node of the buggy release with a command; return the index of that."""
        self.cluster.outcome(self.node.propose(library.Return("unknown")))
        index: int = self.cluster.result(self.node.when_stopped()).index  # type: ignore[union-attr]  # ApplyFailed
        self.flushLoggedErrors(KeyError)
        return index

    def backup(self) -> Path:
        """Make a backup of node 1's directory, with its log. The node is stopped first."""
        if 1 in self.cluster.nodes:
            self.cluster.stop(1)
        self.run_program("backup", self.root / "state.backup", "--directory", self.data)
        return self.root / "state.backup"


def release(name: str) -> str:
    """Return the name by which a command imports a release of the library."""
    return f"{library.__name__}:{name}"
