"""Each subscriber of a class gets its own copy of a change, and no reader gets the state of an empty node."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster


@dataclass
class Names(replicated.Replicated):
    names: list[str] = field(default_factory=list)

    @replicated.command
    def replace(self, names: list[str]) -> list[str]:
        self.names = names
        return names


def test_changing_a_change_affects_no_state_or_other_subscriber() -> None:
    def spoil(change: Any) -> None:
        if isinstance(change, zc.CommandApplied):
            change.result.append("spoilt")

    with Cluster(Names) as cluster:
        node = cluster.node(cluster.wait_for_leader() % 3 + 1)
        changes: list[Any] = []
        node.on_state_change(spoil)
        node.on_state_change(changes.append)
        assert cluster.wait(node.propose(Names.replace(["a"]))) == ["a"]
        cluster.advance(1)
        assert (changes[-1].command, changes[-1].result) == (Names.replace(["a"]), ["a"])
        assert cluster.wait(node.read_state(lambda own: list(own.names))) == ["a"]


def test_node_without_data_answers_no_stale_read() -> None:
    with Cluster(Names) as cluster:
        cluster.crash(3, lose_disk=True)
        cluster.restart(3)
        with pytest.raises(zc.DeadlineExceeded):
            cluster.at(3).read_state(lambda own: list(own.names), stale=True, timeout=2)
