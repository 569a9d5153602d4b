"""Releases of an account, with fields and with SQL, and a cluster to which tests deploy them."""

from __future__ import annotations

import json
from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass, field
from functools import cache
from math import inf
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus._encoding import cbor
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.daemon._api._clients._json_calls import JsonCalls
from zlayer_consensus.status import ReleaseStatus

from .classes import spend

BALANCE = 10
"""The balance when a test of :class:`DeployTestCase` starts."""


class Account:
    """The methods of all releases. An argument of 0 meets an old bug."""

    COLUMN, FACTOR, HAS_BUG = "euros", 1, False

    @replicated.command
    def deposit(self: Any, euros: int) -> None:
        self.store(self.load() + self.FACTOR * euros * euros // (0 if self.HAS_BUG else euros))

    @replicated.command
    def deposit_soon(self: Any, euros: int) -> None:
        self.timers.set(Account.deposit(euros), after=0)

    @replicated.command
    def pad(self, size: int) -> bytes:
        if size < 0:
            spend(inf, can_be_interrupted=False)
        return bytes(abs(size))

    @replicated.query
    def balance(self: Any, heirs: int = 1) -> int:
        if heirs < 0:
            raise zc.DomainError("no_heirs")
        return int(self.load() // self.FACTOR // (0 if self.HAS_BUG else heirs))

    @replicated.query
    def echo(self, data: bytes, times: int = 1) -> bytes:
        return data * times


@dataclass
class Fields(Account, replicated.Replicated, name="account"):
    amounts: dict[str, int] = field(default_factory=lambda: {"euros": 0})

    def load(self) -> int:
        return self.amounts[self.COLUMN]

    def store(self, amount: int) -> None:
        self.amounts[self.COLUMN] = amount


class Database(Account, ReplicatedDatabase, name="account"):
    migrations = {"amounts": "CREATE TABLE amounts (euros INT); INSERT INTO amounts VALUES (0)"}

    def load(self) -> Any:
        return self.db.execute(f"SELECT {self.COLUMN} FROM amounts").fetchall()[0][0]

    def store(self, amount: int) -> None:
        self.db.execute(f"UPDATE amounts SET {self.COLUMN} = ?", [amount])


_MIGRATIONS: dict[str, tuple[Any, str]] = {
    "notes": (lambda data: None, "CREATE TABLE notes (body)"),
    "cents": (
        lambda data: data["amounts"].update(cents=100 * data["amounts"]["euros"]),
        "ALTER TABLE amounts ADD cents INT; UPDATE amounts SET cents = 100 * euros",
    ),
    "drop": (lambda data: None, "ALTER TABLE amounts DROP euros"),
    "rename": (
        lambda data: data.update(amounts={"cents": 100.0 * data["amounts"]["euros"]}),
        "ALTER TABLE amounts RENAME euros TO cents; UPDATE amounts SET cents = 100 * cents",
    ),
}


@cache
def release(base: type, *traits: Any) -> Any:
    """Return a subclass. A trait is ``bug``, the name of a migration, a class with methods, or any other word."""
    members: dict[str, Any] = {"HAS_BUG": "bug" in traits, "__module__": __name__}
    members["migrations"] = {name: both[base is Database] for name, both in _MIGRATIONS.items() if name in traits}
    if "cents" in traits or "rename" in traits:
        members |= {"COLUMN": "cents", "FACTOR": 100}
    if "rename" in traits and base is Fields:
        members |= {"__annotations__": {"amounts": dict[str, float]}, "amounts": field(default_factory=dict)}
    title = "_".join(getattr(each, "__name__", each) for each in (base, *traits))
    bases = (*(each for each in traits if isinstance(each, type)), base)
    for trait in bases[:-1]:  # the class has to say which of two unrelated methods it means
        members |= {name: copy(each) for name, each in vars(trait).items() if name[0] != "_" and hasattr(base, name)}
    made: Any = type(title, bases, members, name="account")
    return dataclass(made) if base is Fields else made


def release_of(node: zc.ConsensusNode) -> ReleaseStatus:
    found = node.metrics().release
    assert found is not None
    return found


class DeployTestCase(ClassTestCase):
    """Three voters with default settings, and :data:`BALANCE` in the account. Node 1 leads."""

    base: type = Fields

    def setUp(self) -> None:
        leader = self.start(release(self.base), 1, 2, 3)
        self.nodes = self.cluster.nodes
        self.propose(Account.deposit(BALANCE))
        if leader.node_id != 1:
            self.cluster.result(leader.transfer_leadership(1))

    def install(self, node_id: int, *traits: Any, **settings: Any) -> zc.ConsensusNode:
        settings = {"probation": zc.ConsensusConfig().probation} | settings
        return self.restart(node_id, release(self.base, *traits), **settings)

    def deploy(self, node_id: int, *traits: Any, **settings: Any) -> zc.ConsensusNode:
        node = self.install(node_id, *traits, **settings)
        self.cluster.result(node.wait.ready())
        return node

    def deploy_a_bug(self, node_id: int, *traits: Any) -> zc.ConsensusNode:
        node = self.deploy(node_id, "bug", *traits)
        self.assertEqual(self.failures(node.propose(Account.deposit(1)) for _ in range(5)), 5)
        self.cluster.run(1)
        return node

    def failures(self, calls: Iterable[Deferred[Any]]) -> int:
        return sum(isinstance(self.cluster.outcome(call), Failure) for call in calls)

    def client_query(self, node: zc.ConsensusNode, call: dict[str, Any], **options: Any) -> Deferred[Any]:
        """Send a query as the daemon does, after its read index."""
        calls = ApplicationCalls(node, zc.Application(node.machine.definition.cls))
        self.cluster.result(node.ensure_linearizable())
        return calls.query(ANYBODY, cbor.dumps(call), timeout=5, **options).addCallback(cbor.loads)

    def json_call(self, node: zc.ConsensusNode, call: dict[str, Any], is_query: bool = False) -> Deferred[Any]:
        application, data = zc.Application(node.machine.definition.cls), json.dumps(call).encode()
        calls = JsonCalls(node, ApplicationCalls(node, application), application.types, 5)
        self.cluster.result(node.ensure_linearizable())
        if is_query:
            return Deferred.fromCoroutine(calls.query(ANYBODY, data, timeout=5))
        return Deferred.fromCoroutine(calls.propose(ANYBODY, data, session=0, sequence=0, timeout=5))
