"""Tasks of a class, on real processes."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.contrib.kits.applications.receipts import Receipts
from tests.kits.real_nodes.forked_cluster import ForkedCluster
from tests.kits.real_nodes.processes import STEADY_LEADER, WAIT_TIMEOUT
from tests.kits.system import wait_for
from zlayer_consensus import blocking

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ForkedCluster]:
    cluster = ForkedCluster(str(tmp_path), None, raft=STEADY_LEADER, application=f"{Receipts.__module__}:Receipts")
    try:
        cluster.start(3)
        yield cluster
    finally:
        cluster.stop(timeout=0.0)


@contextmanager
def next_attempt(printer: socket.socket) -> Iterator[tuple[socket.socket, str]]:
    """Waits until the task connects to the printer, and yields its connection and its id."""
    connection, _ = printer.accept()
    with connection, connection.makefile() as request:
        yield connection, request.readline().strip()


def test_task_of_a_killed_leader_runs_again_with_the_same_id_and_its_result_is_stored_once(
    cluster: ForkedCluster,
) -> None:
    addresses = [node.client_address for node in cluster.nodes.values()]
    with (
        blocking.ApplicationClient(Receipts, addresses, timeout=WAIT_TIMEOUT) as client,
        socket.create_server(("127.0.0.1", 0)) as printer,
    ):
        printer.settimeout(WAIT_TIMEOUT)
        client.propose(Receipts.order(printer.getsockname()[1]))
        with next_attempt(printer) as (_, first_id):
            leader_id = client.wait_for_leader()
            status = client.at(cluster.nodes[leader_id].client_address).status()
            assert status.tasks["_print"].running == 1  # the task does not block its node
            cluster.kill(leader_id)
            with next_attempt(printer) as (connection, second_id):
                connection.sendall(b"receipt")
        assert first_id == second_id != ""
        # The status alone is not enough: a member that has not applied the order yet has no task either.
        wait_for("the receipt", lambda: client.query(Receipts.all()))
        wait_for("the task to end", lambda: not client.status().tasks)
        assert client.query(Receipts.all()) == ["receipt"]
