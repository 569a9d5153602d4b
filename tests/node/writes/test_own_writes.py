"""A follower applies a write that it has forwarded before it responds."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from zlayer_consensus import ConsensusConfig
from zlayer_consensus.errors import DomainError
from zlayer_consensus.testing._node_internals import NodeInternals

ADDED = 7
"""What ``waiting_write`` adds, and so its result."""


class OwnWriteTests(NodeTestCase):
    def waiting_write(self, **options: Any) -> Deferred[Any]:
        """Return a write whose result has reached the follower, but whose entry is too large for the link."""
        self.cluster.network.link(self.leader.peer_address, self.follower.peer_address).max_bytes = 1400
        write = self.follower.propose(["add", "n" * 2000, ADDED], retry=False, **options)
        self.cluster.run(0.04, step=0.001)
        self.assertEqual(list(self.leader.machine.state.values()), [ADDED])
        self.assertNoResult(write)
        return write

    @pytest.mark.slow
    def test_follower_applies_forwarded_write_before_returning_its_result(self) -> None:
        """No further message is needed, whether the entry or the leader's reply reaches the follower first."""
        node, cluster = self.follower, self.cluster
        cluster.step = 0.001
        cluster.network.link(self.leader.peer_address, node.peer_address).delay = (0.0, 0.01)
        cluster.network.default.delay = (0.0, 0.001)
        for number in range(1, 31):
            started = cluster.clock.seconds()
            write = node.propose(["add", "n", 1]).addCallback(lambda _: node.machine.state.get("n"))
            self.assertEqual(cluster.result(write), number)
            self.assertLess(cluster.clock.seconds() - started, 0.03)  # far below a heartbeat interval

    def test_refused_command_is_applied_before_its_error_is_returned(self) -> None:
        node = self.follower
        self.cluster.settle()
        before = node.metrics().last_applied
        write = node.propose(["fail", "no"], retry=False).addErrback(
            lambda each: (each.type, node.metrics().last_applied)
        )
        self.assertEqual(self.cluster.result(write), (DomainError, before + 1))

    def test_follower_lacking_the_entry_returns_result_after_heartbeat_interval(self) -> None:
        """A follower waits only briefly to apply a write that it forwarded, because the result is already known."""
        write = self.waiting_write()
        self.cluster.run(ConsensusConfig().heartbeat_interval)
        self.assertEqual(self.successResultOf(write), ADDED)
        self.assertEqual((self.follower.machine.state, self.follower.metrics().pending_proposals), ({}, 0))

    def test_follower_lacking_the_entry_returns_result_at_deadline(self) -> None:
        """The write has succeeded on the leader, so the caller gets its result and not a timeout."""
        write = self.waiting_write(timeout=0.05)
        self.cluster.run(0.02)
        self.assertEqual(self.successResultOf(write), ADDED)
        self.assertEqual(self.follower.metrics().failed_proposals, 0)

    def test_follower_lacking_the_entry_returns_result_when_it_stops(self) -> None:
        """The write has succeeded on the leader, so the caller gets its result and not an error."""
        write = self.waiting_write()
        NodeInternals(self.follower).abort()
        self.cluster.clock.advance(0)
        self.assertEqual(self.successResultOf(write), ADDED)
