"""The examples that are classes with timers, as real processes. In each test, a node is killed."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.contrib.kits.real_nodes.deployment import ContribDeployment
from tests.kits.examples import example
from tests.kits.real_nodes.deployment import TIMEOUT, Deployment, wait_for
from zlayer_consensus import blocking

pytestmark = pytest.mark.slow

CONTAINER = """
import fcntl, os, time
with open("starts", "a") as starts:
    try:
        fcntl.flock(starts, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print("twice", file=starts, flush=True)
    else:
        print(os.environ["FENCING_TOKEN"], file=starts, flush=True)
    time.sleep(600)
"""
"""A container that records its token, or that another copy is still running."""


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as cleanup:
        yield ContribDeployment(tmp_path, cleanup)


def client_of(deployment: Deployment, kind: Any) -> Any:
    deployment.wait_until_ready()
    return blocking.ApplicationClient(kind, [f"127.0.0.1:{port}" for port in deployment.client_ports], timeout=TIMEOUT)


def test_seat_that_was_held_under_a_killed_leader_is_released_unless_it_was_bought(deployment: Deployment) -> None:
    program = example("seats")
    seats = program.Seats
    deployment.nodes = [deployment.run("node.py", n, "seats") for n in (1, 2, 3)]
    with client_of(deployment, seats) as client:
        client.propose(seats.hold("A1", "anna"))
        client.propose(seats.buy("A1", "anna"))
        client.propose(seats.hold("A2", "anna", seconds=3))
        deployment.kill_leader()
        wait_for(lambda: client.query(seats.customer("A2")) is None)
        client.propose(seats.hold("A2", "bert"))
        with pytest.raises(program.SeatTaken):
            client.propose(seats.hold("A1", "bert"))


@pytest.mark.skipif(not shutil.which("setpriv"), reason="needs Linux and setpriv")
def test_scheduler_moves_the_container_of_a_killed_machine_and_runs_it_only_once(
    deployment: Deployment, tmp_path: Path
) -> None:
    schedule, starts = example("containers").Schedule, tmp_path / "starts"
    starts.touch()
    deployment.nodes = [deployment.run("containers.py", n) for n in (1, 2, 3)]
    with client_of(deployment, schedule) as client:
        client.propose(schedule.run("web", [sys.executable, "-c", CONTAINER]))
        wait_for(starts.read_text)
        machine = client.query(schedule.assignments())["web"]
        deployment.nodes[int(machine.partition("-")[0]) - 1].kill()
        wait_for(lambda: len(starts.read_text().split()) > 1)
        first, second = map(int, starts.read_text().split())
        assert first < second
        assert client.query(schedule.assignments())["web"] not in ("", machine)
        client.propose(schedule.stop("web"))
        wait_for(lambda: not client.query(schedule.assignments()))
