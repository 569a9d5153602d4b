"""A frozen refusal passes code that sets the attributes of exceptions, as ``contextmanager`` does."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import FrozenInstanceError, dataclass
from typing import Any

import attrs
import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus.testing import Cluster


@dataclass(frozen=True)
class SoldOut(zc.DomainError):
    item: str


@dataclass(frozen=True, slots=True)
class WithSlots(zc.DomainError):
    item: str


@attrs.frozen
class WithAttrs(zc.DomainError):
    item: str


@contextmanager
def transaction() -> Iterator[None]:
    yield


@pytest.mark.parametrize("kind", [SoldOut, WithSlots, WithAttrs])
def test_members_go_on_and_callers_get_the_refusal(kind: Any) -> None:
    def apply(_state: Any, item: str) -> None:
        with transaction():
            raise kind(item)

    types = zc.declare_raft_types(str, client_commands=str, refusals=kind)
    with Cluster(function_application({}, apply, types)) as cluster:
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            with pytest.raises(kind) as raised, transaction():
                caller.propose("apple")
            assert raised.value.item == "apple"


def test_refusal_that_is_not_declared_passes_and_its_fields_stay_frozen() -> None:
    @dataclass(frozen=True)
    class Closed(zc.DomainError):
        until: int

    with pytest.raises(Closed) as raised, transaction():
        raise Closed(9)
    raised.value.add_note("a note")
    with pytest.raises(FrozenInstanceError):
        raised.value.until = 10  # type: ignore[misc]
