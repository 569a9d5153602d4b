"""Methods do not depend on the context variables of the code that happens to drive the node."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster

TENANT = ContextVar("tenant", default="nobody")


@dataclass
class Tenants(replicated.Replicated):
    @replicated.command
    def write(self) -> str:
        return TENANT.get()

    @replicated.query
    def read(self) -> str:
        return TENANT.get()


class OwnContextTests(SynchronousTestCase):
    def test_methods_of_a_class_see_no_context_variables(self) -> None:
        self.addCleanup(TENANT.reset, TENANT.set("anna"))
        with Cluster(Tenants) as cluster:
            self.assertEqual((cluster.propose(Tenants.write()), cluster.query(Tenants.read())), ("nobody", "nobody"))
