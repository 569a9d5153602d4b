"""A query whose result is too large, on a real process with the default settings."""

from __future__ import annotations

from pathlib import Path

import pytest

import zlayer_consensus as zc
from tests.kits.applications import leases
from tests.kits.applications.leases import Grant, Leases
from tests.kits.real_nodes.forked_cluster import ForkedCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from zlayer_consensus import blocking

pytestmark = pytest.mark.slow


def test_too_large_result_is_refused_and_the_node_goes_on_serving(tmp_path: Path) -> None:
    cluster = ForkedCluster(str(tmp_path), None, application=f"{leases.__name__}:application")
    try:
        cluster.start(1)
        addresses = [cluster.nodes[1].client_address]
        with blocking.ApplicationClient(leases.application, addresses, timeout=WAIT_TIMEOUT) as client:
            for _ in range(100):
                client.propose(Grant(2000))

            with pytest.raises(zc.ConversionError, match=r"more than 65536 items; .* page by page"):
                client.query(Leases())

            assert len(client.query(Leases(limit=100))) == 100
            assert client.propose(Grant(1)) == 200_001
    finally:
        cluster.stop(timeout=0.0)
