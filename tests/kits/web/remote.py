"""A base class for tests of the commands that call a cluster, against a fake node."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import patch

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.kits.cli import CliTestCase
from tests.kits.web.fake_cluster import ONE, TUNNEL, FakeCluster
from tests.kits.web.fake_node import FakeNode, member
from tests.kits.web.hosts import PLAIN
from zlayer_consensus import Application
from zlayer_consensus._util.version import VERSION
from zlayer_consensus.cli._cluster import _remote
from zlayer_consensus.status import LogPosition, Status


class AutoFlushingCluster(FakeCluster):
    """Delivers each response in the next iteration of the event loop."""

    reactor: Any = None

    def request(self, *arguments: Any, **options: Any) -> Deferred[Any]:
        """See :meth:`FakeCluster.request`."""
        self.reactor.callLater(0, self.flush)
        return super().request(*arguments, **options)


class RemoteTestCase(CliTestCase):
    application: Application = PLAIN

    def setUp(self) -> None:
        super().setUp()
        self.node = FakeNode(self.application)
        self.cluster = AutoFlushingCluster(self.node, Clock())
        self.remotes: list[_remote.Remote] = []

        def connect(remote: _remote.Remote, kind: Any, reactor: Any) -> Any:
            self.remotes.append(remote)
            self.cluster.reactor = reactor
            options: dict[str, Any] = {"discover": remote.discover, "cluster_id": remote.cluster_id}
            addresses = remote.addresses if TUNNEL in remote.addresses else [ONE]
            timeout = remote.timeout or _remote._TIMEOUT
            return kind(reactor, addresses, timeout=timeout, agent=self.cluster, **options)

        patcher = patch.object(_remote.Remote, "_connect", connect)
        patcher.start()
        self.addCleanup(patcher.stop)

    def members_report(self, leader: int) -> None:
        """Makes every member report its status to the others."""
        self.node.leader_id = leader
        for node_id in (1, 2, 3):
            self.node.statuses[node_id] = Status(
                node_id=node_id,
                version=VERSION,
                incarnation=member(node_id).incarnation.hex(),
                ready=True,
                role="leader" if node_id == leader else "follower",
                term=3,
                last=LogPosition(3, 9),
            )

    def simulate_time(self) -> None:
        """Run the commands on a manual clock, so that no timeout ends before the responses that are due."""

        def run(action: Any) -> Any:
            clock = Clock()
            running = Deferred.fromCoroutine(action(clock))
            while not running.called:
                clock.advance(min(call.getTime() for call in clock.getDelayedCalls()) - clock.seconds())
            results: list[Any] = []
            _ = running.addBoth(results.append)
            if isinstance(results[0], Failure):
                results[0].raiseException()
            return results[0]

        self.patch(_remote, "run", run)

    def give_up_soon(self) -> None:
        """Make the commands call the first node with a short timeout, in simulated time."""
        self.simulate_time()

        def connect(_remote: object, kind: Any, reactor: Any) -> Any:
            self.cluster.reactor = reactor
            return kind(reactor, [ONE], timeout=0.05, agent=self.cluster)

        self.patch(_remote.Remote, "_connect", connect)

    def run_json(self, *arguments: object, **options: Any) -> list[dict[str, Any]]:
        lines = self.run_program(*arguments, "--json", **options).stdout.splitlines()
        return [json.loads(line) for line in lines]
