"""Tests that a call which repeats one large value fails before its encoding has filled the memory."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster

from .fields._kit import Member, execute

__all__ = ["suppress"]  # scripts use it

TEXT = "x" * 1_000_000
MANY = 400


class Methods(zc.Replicated):
    @zc.command
    def do(self, script: str) -> Any:
        return execute(script, self)

    @zc.query
    def ask(self, script: str) -> Any:
        return execute(script, self)

    @zc.task
    @staticmethod
    def _mail(text: Any) -> None:
        pass


@dataclass
class Fields(Methods):
    blobs: dict[int, str] = field(default_factory=dict)
    texts: list[str] = field(default_factory=list)
    one: Any = None


class Tables(Methods, ReplicatedDatabase):
    migrations = {"t": "CREATE TABLE t (text)"}


@contextmanager
def little_memory(megabytes: int = 150) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < megabytes * len(TEXT)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("kind", "script"),
    [
        (Fields, "for user in range(MANY): self.blobs[user] = TEXT"),
        (Fields, "self.blobs = dict.fromkeys(range(MANY), TEXT)"),
        (Fields, "self.texts += [TEXT] * MANY"),
        (Fields, "self.one = [TEXT] * MANY"),
        (Fields, "r = [TEXT] * MANY"),
        (Fields, "self._mail.enqueue([TEXT] * MANY)"),
        (Fields, "for _ in range(MANY):\n  with suppress(Exception): self._mail.enqueue(TEXT)"),
        (Tables, "for user in range(MANY): self.timers.set(Methods.do(f'{user}{TEXT}'[:500_000]), after=9)"),
        (Tables, "self.db.execute('INSERT INTO t VALUES (?)' + ', (?)' * (MANY - 1), [TEXT] * MANY)"),
    ],
)
def test_command_that_repeats_a_large_text_fails_early(kind: Any, script: str) -> None:
    with Cluster(kind, 1) as cluster, little_memory(), pytest.raises(zc.CallFailed, match=r"more than [\d,]+ bytes"):
        cluster.propose(Methods.do(script))


@pytest.mark.parametrize("kind", [Fields, Tables])
def test_query_that_repeats_a_large_text_fails_early(kind: Any) -> None:
    with Cluster(kind, 1) as cluster, little_memory(), pytest.raises(zc.CallFailed, match=r"more than [\d,]+ bytes"):
        cluster.client().query(Methods.ask("r = [TEXT] * MANY"))


def test_refusal_that_repeats_a_large_text_loses_its_details() -> None:
    with Cluster(Fields, 1) as cluster, little_memory(), pytest.raises(zc.DomainError) as raised:
        cluster.propose(Methods.do("raise zc.DomainError('refused', 'why', {'texts': [TEXT] * MANY})"))
    assert (raised.value.message, raised.value.details) == ("why", {})


def test_large_field_can_be_assigned_with_a_small_change_and_overwriting_it_fails_early() -> None:
    member = Member(Fields)
    for first in range(0, 60, 6):
        member.call(Methods.do(f"self.blobs.update(dict.fromkeys(range({first}, {first + 6}), TEXT))"))
    member.call(Methods.do("self.blobs = {**self.blobs, 0: ''}"))
    assert member.changes() == ["blobs[0] = ''"]
    with little_memory(30):
        assert member.evaluate(Methods.do("self.blobs.update(dict.fromkeys(self.blobs, TEXT.upper()))")).error
