"""The live queries of a client whose member has another release than the one that leads."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import cycle
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.deploys import Account, DeployTestCase, Fields, release
from tests.kits.simulated_nodes.live_queries import Follower
from tests.kits.web.connections import ConnectionsTestCase
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.client._caller import Caller
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import DeadlineExceeded
from zlayer_consensus.testing._sites import client_site

CALL = Caller.call


class Doubled:
    """An additive change, by which a result shows which release has computed it."""

    @replicated.query
    def balance(self: Any, heirs: int = 1) -> int:
        return int(2 * self.load() // heirs)

    @replicated.query
    def is_new(self) -> bool:
        return True


class DeployTests(DeployTestCase, ConnectionsTestCase):
    def setUp(self) -> None:
        DeployTestCase.setUp(self)
        ConnectionsTestCase.setUp(self)
        self.cluster.step = 0.01

    def install(self, node_id: int, *traits: Any, **settings: Any) -> zc.ConsensusNode:
        node = super().install(node_id, *traits, **settings)
        if self._sites.pop(node_id, None):
            self.cut()
        return node

    def make_site(self, node: zc.ConsensusNode) -> Any:
        return client_site(node, zc.Application(node.machine.definition.cls), zc.ConsensusConfig(), self.clock)

    def client(self, *node_ids: int, discover: bool = False) -> ApplicationClient[Any]:
        addresses, kind = [f"client{each}:8000" for each in node_ids], release(Fields, Doubled)
        client = ApplicationClient[Any](self.clock, kind, addresses, discover=discover, agent=self.make_agent())
        self.addCleanup(lambda: self.cluster.result(client.close()))
        return client

    def watch(self, client: ApplicationClient[Any]) -> Follower:
        follower = Follower(client.watch(Account.balance()))
        self.cluster.run(0.5)
        return follower

    def deposit(self, *amounts: int, pause: float = 0.5) -> None:
        for each in amounts:
            self.propose(Account.deposit(each))
            self.cluster.run(pause)

    @pytest.mark.slow
    def test_pinned_client_gets_the_results_of_its_member_after_an_additive_change(self) -> None:
        follower = self.watch(client := self.client(3))
        self.deploy(2, Doubled)
        self.deposit(1, 1, 1, pause=16)
        self.assertEqual((follower.results, follower.error), ([10, 11, 12, 13], None))
        self.assertEqual(self.cluster.result(client.query(Account.balance())), 13)
        self.assertEqual(self.cluster.result(self.client(3).wait_until(Account.balance(), timeout=1)), 13)
        self.assertEqual([each for each in self.lines if "keeps failing" in each], [])

    @pytest.mark.slow
    def test_pinned_thread_gets_them_too(self) -> None:
        self.deploy(2, Doubled)
        client = self.client(3)
        self.patch(client._calls._live.driver, "loop", lambda: None)
        follower = self.watch(client)
        self.deposit(1, 1)
        self.assertEqual(follower.results, [10, 11, 12])

    @pytest.mark.slow
    def test_pinned_client_gets_forwarded_results_after_a_migration(self) -> None:
        follower = self.watch(self.client(3))
        self.deploy(2, "cents")
        self.cluster.run(1)
        self.deposit(1, 1)
        self.assertEqual(follower.results, [10, 11, 12])

    @pytest.mark.slow
    def test_pinned_client_gets_forwarded_results_from_a_member_whose_release_has_failed(self) -> None:
        self.deploy_a_bug(2)
        follower = self.watch(self.client(2))
        self.deposit(1)
        self.assertEqual(follower.results, [10, 11])

    @pytest.mark.slow
    def test_query_that_the_pinned_member_does_not_know_waits_and_holds_up_no_other(self) -> None:
        self.deploy(2, Doubled)
        client = self.client(3)
        unknown, follower = client.wait_until(Doubled.is_new(), timeout=3), self.watch(client)
        self.deposit(1, 1, 1, pause=0.1)
        self.assertEqual(follower.results, [10, 11, 12, 13])
        self.assertIsInstance(self.cluster.error(unknown, DeadlineExceeded).__cause__, zc.NotLeader)

    @pytest.mark.slow
    def test_client_that_can_reach_the_leading_release_moves_there_in_each_deploy(self) -> None:
        followers = [self.watch(self.client(3, 1, 2)), self.watch(self.client(3, discover=True))]
        self.deploy(2, Doubled)
        self.cluster.run(1)
        self.deposit(1)
        self.deploy(1, "third")
        self.cluster.run(1)
        self.assertEqual([each.results for each in followers], [[10, 20, 22, 11]] * 2)

    @pytest.mark.slow
    def test_client_stays_while_the_leading_release_is_out_of_its_reach_and_then_moves(self) -> None:
        self.deploy(2, Doubled)
        self.frozen = {1, 2}
        follower = self.watch(self.client(3, 1, 2))
        self.cluster.run(1)
        self.deposit(1)
        self.frozen = set()
        self.cluster.run(11, step=0.05)
        self.assertEqual(follower.results, [10, 11, 22])

    @pytest.mark.slow
    def test_client_stays_for_half_a_minute_at_most_and_briefly_again_in_the_next_deploy(self) -> None:
        self.deploy(2, Doubled)
        self.frozen = {2}
        follower = self.watch(client := self.client(3, 2))
        self.cluster.run(170, step=0.1)
        self.frozen = set()
        self.cluster.until(lambda: follower.results[-1] == 20, 36)
        self.deploy(1, "third")
        self.cluster.run(3)
        self.assertLess(client._calls._live._fallback_until, self.clock.seconds() + 5)

    def test_client_returns_to_the_leading_release_after_a_lost_connection_without_an_older_result(self) -> None:
        self.deploy(2, Doubled)
        follower = self.watch(self.client(3, 1, 2))
        for _ in range(2):
            self.cut()
            self.deposit(1)
        self.assertEqual(follower.results, [20, 22, 24])

    @pytest.mark.slow
    def test_member_that_is_cut_off_and_believes_that_its_release_leads_keeps_no_client_from_that(self) -> None:
        self.cluster.isolate(self.nodes[1])
        self.deploy(2, Doubled)
        follower = self.watch(self.client(3, 1, 2))
        self.cluster.run(40, step=0.05)
        self.assertEqual(follower.results, [20])

    def balance(self, members: Iterator[int]) -> None:
        self.patch(Caller, "call", lambda caller, _, *rest: CALL(caller, f"http://client{next(members)}:8000", *rest))

    @pytest.mark.slow
    def test_client_behind_a_balancer_gets_only_the_results_of_the_leading_release(self) -> None:
        self.deploy(2, Doubled)
        self.balance(cycle([1, 3, 2]))
        follower = self.watch(self.client(3))
        self.deposit(1, 1, pause=6)
        self.assertEqual(follower.results, [20, 22, 24])

    @pytest.mark.slow
    def test_results_of_two_releases_do_not_alternate_when_a_balancer_gets_the_leading_one_back(self) -> None:
        self.deploy(2, Doubled)
        self.balance(cycle([1, 3]))
        follower = self.watch(self.client(3))
        self.cluster.run(2)
        self.deposit(1, 1, pause=1)
        self.assertEqual(follower.results, [10, 11, 12])
        self.balance(cycle([1, 3, 2]))
        self.cluster.run(12)
        self.assertEqual(follower.results, [10, 11, 12, 24])
