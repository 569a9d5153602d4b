"""A query whose result is too large, on real processes with the default settings."""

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


def test_too_large_result_is_refused_by_one_member_and_causes_no_election(tmp_path: Path) -> None:
    cluster = ForkedCluster(str(tmp_path), None, application=f"{leases.__name__}:application")
    try:
        cluster.start(3)
        addresses = [node.client_address for node in cluster.nodes.values()]
        with blocking.ApplicationClient(leases.application, addresses, timeout=WAIT_TIMEOUT) as client:
            for _ in range(100):
                client.propose(Grant(2000))
            term = client.status().term

            with pytest.raises(zc.ConversionError, match=r"more than 65536 items; .* page by page"):
                client.query(Leases())

            output = "".join(Path(node.log_path).read_text() for node in cluster.nodes.values())
            assert output.count(leases.MARK) == 1
            assert len(client.query(Leases(limit=100))) == 100
            assert client.propose(Grant(1)) == 200_001
            assert client.status().term == term
    finally:
        cluster.stop(timeout=0.0)
