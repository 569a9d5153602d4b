"""A snapshot of a database has exactly the entries up to its index."""

from typing import Any, ClassVar

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster


class Rows(ReplicatedDatabase):
    migrations: ClassVar = {"table": "CREATE TABLE t (id INTEGER PRIMARY KEY)"}

    @replicated.command
    def add(self) -> None:
        self.db.execute("INSERT INTO t DEFAULT VALUES")

    @replicated.query
    def count(self) -> int:
        return int(self.db.execute("SELECT count(*) FROM t").fetchone()[0])


class SnapshotTests(SynchronousTestCase):
    def test_snapshot_that_a_subscriber_requests_waits_for_the_rest_of_the_batch(self) -> None:
        """A follower that catches up writes several entries to its database before it reports the first of them."""
        requests: list[Deferred[Any]] = []
        with Cluster(Rows) as cluster:
            leader = cluster.wait_for_leader()
            follower = leader % 3 + 1
            node = cluster.node(follower)
            cluster.advance(1)
            cluster.partition([follower])
            for _ in range(5):
                cluster.at(leader).propose(Rows.add())

            def request_once(_change: object) -> None:
                if not requests:
                    requests.append(node.snapshot())

            node.on_state_change(request_once)
            cluster.heal()
            cluster.advance_until(lambda: requests)
            cluster.wait(requests[0])

            cluster.crash(follower)
            cluster.restart(follower)
            cluster.advance(3)
            self.assertEqual(cluster.at(follower).query(Rows.count(), stale=True), 5)
