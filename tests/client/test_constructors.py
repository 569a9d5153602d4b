"""How often a member runs the constructors in a client's call."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus.testing import Cluster

RUNS: list[object] = []


@dataclass
class Checked:
    values: list[int]

    def __post_init__(self) -> None:
        RUNS.append(self)


@dataclass
class Plain:
    value: int


TYPES = zc.declare_raft_types(Checked | Plain, client_commands=Checked | Plain)


@pytest.mark.parametrize("count", [1, 5000], ids=["in the event loop", "in a thread"])
def test_client_and_leader_each_check_a_command_once(count: int) -> None:
    command = Checked([0] * count)
    application = function_application([], list.append, types=TYPES)
    with Cluster(application, 1, config=zc.ConsensusConfig(digest_interval=0)) as cluster, cluster.client() as client:
        RUNS.clear()
        client.propose(command)
        assert len(RUNS) == 2


def test_json_needs_a_thread_only_for_the_class_that_has_a_constructor() -> None:
    assert TYPES.has_validators("Checked")
    assert not TYPES.has_validators("Plain")
