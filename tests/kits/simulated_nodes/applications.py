"""Clusters of any application on simulated disks."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.kits.simulated_nodes.node_cluster import DiskCluster, log_lines
from zlayer_consensus.node import ChunkSizes


def _application_of(kind: Any) -> zc.Application:
    return kind if isinstance(kind, zc.Application) else zc.Application(kind)


class ApplicationTestCase(SynchronousTestCase):
    """Nodes on simulated disks, each of which can run another release."""

    cluster: DiskCluster
    chunk_sizes = ChunkSizes()

    def start(self, kind: Any, *ids: int, **settings: Any) -> zc.ConsensusNode:
        """Create a cluster, and return its leader."""
        self.cluster = DiskCluster(self, application=lambda: (self.cluster.application.make_machine(),), **settings)
        self.cluster.application = _application_of(kind)
        self.cluster.node_options = self.node_options()
        self.lines = log_lines(self)
        self.addCleanup(self.flushLoggedErrors)
        leader = self.cluster.bootstrap(*ids)
        self.cluster.result(leader.wait.ready())
        return leader

    def node_options(self) -> dict[str, Any]:
        """Return further arguments for the nodes of ``self.cluster``."""
        return {"chunk_sizes": self.chunk_sizes}

    def restart(self, node_id: int, kind: Any = None, *, kill: bool = False, **settings: Any) -> zc.ConsensusNode:
        """Start a node again, possibly with another release. That has no probation, unless it is given one."""
        if node_id in self.cluster.nodes:
            self.kill(node_id) if kill else self.cluster.stop(node_id)
        if kind is not None:
            self.cluster.application = _application_of(kind)
        return self.cluster.make(node_id, **{"probation": 0} | settings)

    def kill(self, node_id: int) -> None:
        """Stop a node without a snapshot."""
        node = self.cluster.nodes[node_id]
        self.cluster.disks[node_id] = self.cluster.disks[node_id].crash()
        self.cluster.crash(node_id)
        if not node.metrics().stopped:
            node._lifecycle.abort()
        self.cluster.run(0.02)

    def propose(self, call: Any, at: zc.ConsensusNode | None = None) -> Any:
        return self.cluster.result((at or self.cluster.leader()).propose(call))

    def query(self, call: Any, at: zc.ConsensusNode | None = None) -> Any:
        return self.cluster.result((at or self.cluster.leader()).query(call))
