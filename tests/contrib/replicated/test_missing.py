"""``dataclasses.MISSING`` is a value of the wrong type, and does not stand for a default."""

from __future__ import annotations

from dataclasses import MISSING, dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster

NOT_A_VALUE: Any = MISSING


@dataclass
class Note:
    text: str
    tags: list[str] = field(default_factory=list)


@dataclass
class Notes(replicated.Replicated):
    notes: dict[str, Note] = field(default_factory=dict)

    @replicated.command
    def put(self, note: Note) -> None:
        self.notes["a"] = note

    @replicated.command
    def spoil(self, name: str) -> None:
        self.notes["a"] = Note("text", ["tag"])
        setattr(self.notes["a"], name, MISSING)


@pytest.mark.parametrize("name", ["text", "tags"])
def test_command_that_stores_missing_in_an_item_fails_and_changes_nothing(name: str) -> None:
    with Cluster(Notes, 1) as cluster:
        with pytest.raises(zc.CallFailed, match="_MISSING_TYPE"):
            cluster.propose(Notes.spoil(name))
        assert cluster.read_state(lambda state: len(state.notes)) == 0


def test_argument_with_missing_in_a_field_is_refused() -> None:
    with Cluster(Notes, 1) as cluster, pytest.raises(zc.ConversionError, match="_MISSING_TYPE"):
        cluster.propose(Notes.put(Note(NOT_A_VALUE)))
