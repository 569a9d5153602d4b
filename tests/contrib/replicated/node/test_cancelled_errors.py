"""A ``CancelledError`` that a method raises counts like any other exception."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import CancelledError

from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from zlayer_consensus.contrib.replicated import Replicated, query
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import CallFailed


@dataclass
class InFields(Replicated):
    @query
    def ask(self) -> int:
        raise CancelledError


class InDatabase(ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE numbers (n INTEGER PRIMARY KEY)"}

    @query
    def ask(self) -> int:
        raise CancelledError


class ClassTests(ClassTestCase):
    def test_query_fails_its_callers(self) -> None:
        cls: Any
        for cls in (InFields, InDatabase):
            node = self.start(cls, 1)
            self.cluster.error(node.query(cls.ask()), CallFailed)
            self.cluster.error(node.wait_until(cls.ask()), CallFailed)
