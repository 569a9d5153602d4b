"""Tests that a call which repeats one large value fails before its encoding has filled the memory."""

from __future__ import annotations

import json
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus._http import ApiError
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.daemon._api._clients._json_calls import JsonCalls
from zlayer_consensus.daemon._api._web._errors import _native
from zlayer_consensus.testing import Cluster

from .fields._kit import Member, execute

__all__ = ["suppress"]  # scripts use it

TEXT = "x" * 1_000_000
MANY = 400


class Methods(replicated.Replicated):
    @replicated.command
    def do(self, script: str) -> Any:
        return execute(script, self)

    @replicated.query
    def ask(self, script: str) -> Any:
        return execute(script, self)

    @replicated.task
    @staticmethod
    def _mail(text: Any) -> None:
        pass


@dataclass
class Fields(Methods):
    blobs: dict[int, str] = field(default_factory=dict)
    texts: list[str] = field(default_factory=list)
    pairs: set[tuple[int, str]] = field(default_factory=set)
    groups: set[frozenset[tuple[int, str]]] = field(default_factory=set)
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
        (Fields, "r = [1 << 4_000_000] * MANY"),
        (Fields, "r = {(user, TEXT) for user in range(MANY)}"),
        (Fields, "self.one = {(user, TEXT) for user in range(MANY)}"),
        (Fields, "self.pairs = {(user, TEXT) for user in range(MANY)}"),
        (Fields, "for user in range(MANY): self.pairs.add((user, TEXT))"),
        (Fields, "self.groups.add(frozenset((user, TEXT) for user in range(MANY)))"),
        (Fields, "self._mail.enqueue({(user, TEXT) for user in range(MANY)})"),
        (Fields, "self._mail.enqueue([TEXT] * MANY)"),
        (Fields, "for _ in range(MANY):\n  with suppress(Exception): self._mail.enqueue(TEXT)"),
        (Tables, "for user in range(MANY): self.timers.set(Methods.do(f'{user}{TEXT}'[:500_000]), after=9)"),
        (Tables, "self.db.execute('INSERT INTO t VALUES (?)' + ', (?)' * (MANY - 1), [TEXT] * MANY)"),
    ],
)
def test_command_that_repeats_a_large_text_fails_early(kind: Any, script: str) -> None:
    with Cluster(kind, 1) as cluster, little_memory(), pytest.raises(zc.CallFailed, match=r"more than [\d,]+ bytes"):
        cluster.propose(Methods.do(script))


def test_command_whose_result_repeats_a_long_list_fails_early() -> None:
    with Cluster(Fields, 1) as cluster, little_memory(), pytest.raises(zc.CallFailed, match="more than 65536 items"):
        cluster.propose(Methods.do("r = [[0] * 5000] * 5000"))


@pytest.mark.parametrize("kind", [Fields, Tables])
@pytest.mark.parametrize("script", ["r = [TEXT] * MANY", "r = {(user, TEXT) for user in range(MANY)}"])
def test_query_that_repeats_a_large_text_fails_early(kind: Any, script: str) -> None:
    with Cluster(kind, 1) as cluster, little_memory(), pytest.raises(zc.CallFailed, match=r"more than [\d,]+ bytes"):
        cluster.client().query(Methods.ask(script))


def test_refusal_that_repeats_a_large_text_loses_its_details() -> None:
    with Cluster(Fields, 1) as cluster, little_memory(), pytest.raises(zc.DomainError) as raised:
        cluster.propose(Methods.do("raise zc.DomainError('refused', 'why', {'texts': [TEXT] * MANY})"))
    assert (raised.value.message, raised.value.details) == ("why", {"not sent": "the details are too large"})


@pytest.mark.slow
@pytest.mark.parametrize("result", ["[chr(1) * 10**6] * 20", "chr(1) * 20 * 10**6", "{(chr(1) * 20 * 10**6,): 0}"])
def test_result_that_is_too_large_in_json_is_refused_before_that_is_made(result: str) -> None:
    application, call = zc.Application(Fields), json.dumps({"ask": {"script": f"r = {result}"}}).encode()
    with Cluster(application, 1) as cluster:
        calls = JsonCalls(cluster.node(), ApplicationCalls(cluster.node(), application), application.types, 5)
        with little_memory(120), pytest.raises(zc.ConversionError, match=r"JSON: it takes more than [\d,]+ bytes"):
            cluster.wait(calls.query(ANYBODY, call, timeout=5, stale=True))


def test_refusal_that_is_too_large_in_json_is_shortened() -> None:
    refusal = ApiError(409, "refused", "why", texts=[chr(1) * 10**6] * 20)
    refusal.kind = "domain"
    with little_memory(5):
        sent = json.loads(_native(refusal).body)
    assert (sent["code"], sent["message"][:13], sent["attributes"]) == ("refused", "why (the rest", {})


class Refused(zc.DomainError):
    pass


@dataclass
class Rejected(zc.DomainError):
    texts: Any


@pytest.mark.parametrize(
    "refusal",
    [
        "Refused([TEXT] * MANY)",
        "Refused(dict.fromkeys(range(MANY), TEXT).values())",
        "Rejected([TEXT] * MANY)",
        "Rejected(Rejected([[TEXT] * 5000] * 5000))",
        "zc.DomainError('refused', [TEXT] * MANY)",
    ],
)
def test_refusal_that_holds_a_large_list_does_not_make_a_text_of_it(refusal: str) -> None:
    call = Methods.do(f"raise {refusal}")
    with Cluster(Fields, 1) as cluster, little_memory():
        with suppress(AssertionError, zc.DomainError):  # the cluster fails once for a class that is not declared
            cluster.propose(call)
        with pytest.raises(zc.DomainError, match="too large to be shown"):
            cluster.propose(call)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Fields, Tables])
def test_refusal_with_a_huge_message_fails_the_call_and_does_not_stop_the_leader(kind: Any) -> None:
    with Cluster(kind, 1) as cluster:
        with pytest.raises(zc.CallFailed, match="its refusal takes"):
            cluster.propose(Methods.do("raise zc.DomainError('refused', TEXT * 68)"))
        assert cluster.propose(Methods.do("r = 1")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Fields, Tables])
@pytest.mark.parametrize(
    "script",
    [
        "raise ValueError([TEXT] * 30)",
        "raise ValueError from KeyError([TEXT] * 30)",
        "try: {}[(TEXT,) * 30]\nfinally: raise ValueError",
        "raise ValueError from ExceptionGroup('all', [KeyError([TEXT] * 30)])",
    ],
)
def test_exception_that_holds_a_large_list_does_not_make_a_text_of_it(kind: Any, script: str) -> None:
    with Cluster(kind, 1) as cluster, little_memory(20):
        with pytest.raises(zc.CallFailed, match="ValueError"):
            cluster.client().propose(Methods.do(script))
        with pytest.raises(zc.CallFailed, match="ValueError"):
            cluster.client().query(Methods.ask(script))


def test_set_with_large_tuples_can_be_assigned_with_a_small_change() -> None:
    member = Member(Fields)
    for first in (0, 6):
        member.call(Methods.do(f"self.pairs.update((user, TEXT) for user in range({first}, {first + 6}))"))
    member.call(Methods.do("self.pairs = {*self.pairs, (0, '')}"))
    assert member.changes() == ["pairs.add((0, ''))"]


@pytest.mark.slow
def test_large_field_can_be_assigned_with_a_small_change_and_overwriting_it_fails_early() -> None:
    member = Member(Fields)
    for first in range(0, 60, 6):
        member.call(Methods.do(f"self.blobs.update(dict.fromkeys(range({first}, {first + 6}), TEXT))"))
    member.call(Methods.do("self.blobs = {**self.blobs, 0: ''}"))
    assert member.changes() == ["blobs[0] = ''"]
    with little_memory(30):
        assert member.evaluate(Methods.do("self.blobs.update(dict.fromkeys(self.blobs, TEXT.upper()))")).error
