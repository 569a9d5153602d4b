"""Clusters of real ``twistd`` processes on this machine."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Mapping
from typing import Any, ClassVar

from twisted.trial.unittest import TestCase

from tests.kits.applications import counter
from tests.kits.real_nodes.forked_cluster import ForkedCluster
from zlayer_consensus.tls import PeerTls

from .local_cluster import LocalCluster

__all__ = ["STEADY_LEADER", "WAIT_TIMEOUT", "ProcessesTestCase", "peer_tls"]

WAIT_TIMEOUT = 60.0
"""A timeout in seconds for anything that takes a few seconds on an idle machine."""
STEADY_LEADER = {"election_timeout_min_ms": 3500, "election_timeout_max_ms": 4000, "heartbeat_interval_ms": 100}
"""Settings with which a leader stays although a process or a disk stalls for 3 s, as they do on a busy machine.

The first election, and the one after a leader's process has ended, do not wait for these timeouts.
"""


class ProcessesTestCase(TestCase):
    timeout = 240
    cluster_type: ClassVar[type[LocalCluster]] = ForkedCluster
    application = counter.NAME
    """What the nodes run, unless :meth:`new_cluster` is given another application."""

    def new_cluster(self, raft: Mapping[str, Any] | None = None, **options: Any) -> LocalCluster:
        """Make an empty cluster with small segments. Its nodes are stopped at the end of the test."""
        from twisted.internet import reactor

        directory = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, directory)
        settings = {**STEADY_LEADER, **(raft or {})}
        storage = {"segment_bytes": 1 << 20}
        options.setdefault("application", self.application)
        cluster = self.cluster_type(directory, reactor, raft=settings, storage=storage, **options)
        self.addCleanup(cluster.close)
        self.addCleanup(cluster.stop, timeout=0.0)
        return cluster


def peer_tls(cluster: LocalCluster, node_id: int) -> PeerTls:
    """Return a node's certificate and key, so that a test can call other nodes under its identity."""
    return PeerTls(*cluster._certificate_files(node_id).values())
