"""A caller may fire the Deferreds of the store's client itself."""

from twisted.python.failure import Failure

from tests.kits.cases import fired_by_caller
from tests.kits.cases.fired_by_caller import fire
from zlayer_consensus.contrib import kv
from zlayer_consensus.testing import Cluster


class TestLocalClient(fired_by_caller.WithoutLoggedFailures):
    def test_lock_that_was_given_up_is_not_acquired_later(self) -> None:
        with Cluster(kv.APPLICATION, 1) as cluster:
            client = kv.LocalClient(cluster.node(cluster.wait_for_leader()))
            first = cluster.wait(client.lock("a").acquire())
            waiting = client.lock("a").acquire()
            cluster.advance(1)
            fire(waiting, Failure(TimeoutError()))
            fire(first.when_ended(), None)
            fire(client.watch("b").read(), ())
            fire(client.put("b", "1"), None)

            cluster.wait(first.release())
            assert cluster.wait(client.lock("a", timeout=5).acquire()).held
            cluster.wait(client.close())
