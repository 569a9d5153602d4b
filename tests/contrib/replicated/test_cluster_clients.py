"""The clients of a ``Cluster`` during a deploy of a class."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.contrib.kits.simulated_nodes.classes import Counter
from zlayer_consensus import errors
from zlayer_consensus.testing import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster[Counter]]:
    with Cluster(Counter) as cluster:
        yield cluster


class Migrated(Counter, name="Counter"):
    migrations = {"nothing": lambda data: None}


@pytest.mark.parametrize("caller", ["follower", "client"])
def test_repeated_call_that_times_out_names_its_timeout_and_not_that_of_its_last_attempt(
    cluster: Cluster[Counter], caller: str
) -> None:
    cluster.restart(1, Migrated)
    cluster.advance(5)
    cluster.crash(1)  # commands now wait for the only member that has the migration
    follower = 2 if cluster.wait_for_leader() == 3 else 3
    calls = cluster.client() if caller == "client" else cluster.at(follower)
    with pytest.raises(errors.DeadlineExceeded) as raised:
        calls.propose(Counter.add(), timeout=10)
    assert raised.value.seconds == pytest.approx(10, abs=0.1)
