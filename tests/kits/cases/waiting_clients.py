"""``watch`` and ``wait_until`` of a client: over HTTP to the nodes' own listeners, on a manual clock."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.web.resource import Resource

import zlayer_consensus as zc
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.live_queries import Follower, next_of
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.web.connections import ConnectionsTestCase
from zlayer_consensus._access.admission import RequestKind
from zlayer_consensus._config.clients import Clients
from zlayer_consensus._http import SiteLimits, limited_site
from zlayer_consensus.client import ApplicationClient, _batches
from zlayer_consensus.client import _live_queries as of_client
from zlayer_consensus.client._caller import Caller
from zlayer_consensus.daemon import Components, Listener, Principal, Right, TimeBudget, client_resource, make_host
from zlayer_consensus.daemon._api._clients import _live_queries
from zlayer_consensus.errors import ClientClosed, ClusterUnreachable, RequestRefused

CALL = Caller.call


class WaitingCases(ApplicationTestCase, ConnectionsTestCase):
    application: Any
    calls: Any
    """Makes the calls of the queue."""

    def runs_at(self, node: zc.ConsensusNode) -> int:
        """Return how often a node has run the query for matching jobs."""
        raise NotImplementedError

    def setUp(self) -> None:
        self.leader = self.start(self.application, 1, 2, 3)
        super().setUp()
        self.cluster.step = 0.01
        self.home = self.cluster.followers()[0]
        self.clients = Clients()
        self.limits = SiteLimits()

    def make_site(self, node: zc.ConsensusNode) -> Any:
        clock, budget = self.clock, TimeBudget(self.clock)
        site = limited_site(Resource(), limits=self.limits, reactor=clock, budget=budget)
        listener = Listener(node, zc.ConsensusConfig(), Components(site=site), self.clients, (), clock)
        client_resource(make_host(self.cluster.application, node, budget, listener)).serve_at(site)
        return site

    def make(self, *, discover: bool = False, **options: Any) -> ApplicationClient:
        """Return a client that starts at ``self.home``. It is given the other addresses unless it can discover them."""
        node_ids = (self.home.node_id, *(() if discover else self.cluster.nodes))
        addresses = [f"http://client{each}:8000" for each in node_ids]  # so that a token needs no TLS
        client = ApplicationClient(
            self.clock, self.application, addresses, discover=discover, agent=self.make_agent(), **options
        )
        self.addCleanup(lambda: self.cluster.result(client.close()))
        return client

    def wait(self, client: ApplicationClient | None = None, timeout: float | None = None) -> Deferred[list[str]]:
        waiting = (client or self.make()).wait_until(self.calls.matching(), timeout=timeout)
        self.cluster.run(0.3)
        return waiting

    def waiters(self) -> int:
        return sum(each.metrics().waiting_queries for each in self.cluster.nodes.values())

    def put(self, *jobs: str) -> None:
        self.cluster.result(self.cluster.leader().propose(self.calls.put(list(jobs))))

    def token(self, name: str, *rights: Right) -> Path:
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), name)
        path.touch(0o600)
        path.write_text(name * 4)
        self.clients.add(Principal(name, dict.fromkeys(rights, (b"",))), str(path))
        return path

    @pytest.mark.slow
    def test_wait_outlasts_the_timeout_of_the_client_with_one_evaluation_and_two_connections(self) -> None:
        waiting = self.wait(self.make(timeout=1))
        self.cluster.run(62, step=0.05)
        self.assertNoResult(waiting)
        self.assertEqual((self.runs_at(self.home), len(self.connections)), (1, 2))
        self.put("job")
        self.assertEqual(self.cluster.result(waiting, 0.2), ["job"])

    @pytest.mark.slow
    def test_timeout_ends_the_wait_and_the_member_stays_in_use(self) -> None:
        client = self.make()
        for timeout in (0.2, 5.2, 5.4, 12):
            started = self.clock.seconds()
            self.cluster.error(client.wait_until(self.calls.matching(), timeout=timeout), zc.DeadlineExceeded)
            self.assertTrue(timeout - 0.7 < self.clock.seconds() - started <= timeout + 2 * self.cluster.step, timeout)
        self.cluster.run(0.1)
        self.assertEqual((self.waiters(), len(self.connections)), (0, 2))

    def test_short_timeout_is_enough_for_a_query_that_is_true(self) -> None:
        self.put("job")
        self.cluster.step = 0.001
        self.assertEqual(self.cluster.result(self.make().wait_until(self.calls.matching(), timeout=0.04)), ["job"])

    def test_member_that_is_cut_off_does_not_respond_with_its_stale_state(self) -> None:
        self.put("job")
        self.cluster.settle()
        self.cluster.isolate(self.home)
        self.put()
        waiting = self.wait()
        self.cluster.run(7)
        self.assertNoResult(waiting)
        self.put("new")
        self.assertEqual(self.cluster.result(waiting, 0.2), ["new"])

    @pytest.mark.slow
    def test_wait_leaves_a_member_that_is_cut_off_or_falls_silent_meanwhile(self) -> None:
        first, second = self.make(), self.make()
        for each in (first, second):  # a client's very first call allows a longer silence
            self.cluster.result(each.query(self.calls.matching()))
        waiting = self.wait(first)
        self.frozen = {self.home.node_id}
        self.put("a")
        self.assertEqual(self.cluster.result(waiting, 8.5), ["a"])
        self.frozen = set()
        self.put()
        waiting = self.wait(second)
        self.cluster.isolate(self.home)
        self.put("b")
        self.assertEqual(self.cluster.result(waiting, 8.5), ["b"])

    @pytest.mark.slow
    def test_first_wait_of_a_client_that_was_given_one_address_survives_that_member(self) -> None:
        waiting = self.wait(self.make(discover=True))
        self.cluster.crash(self.home.node_id)
        self.cut()
        self.put("job")
        self.assertEqual(self.cluster.result(waiting, 1), ["job"])

    @pytest.mark.slow
    def test_wait_goes_on_through_an_outage_and_logs_it_once(self) -> None:
        lines, waiting = log_lines(self), self.wait()
        self.frozen = {1, 2, 3}
        self.cluster.run(100, step=0.1)
        self.assertEqual(len([each for each in lines if "wait_until keeps failing" in each]), 1)
        self.frozen = set()
        self.put("job")
        self.assertEqual(self.cluster.result(waiting), ["job"])

    def test_timeout_during_an_outage_has_the_outage_as_its_cause(self) -> None:
        self.frozen = {1, 2, 3}
        error = self.cluster.error(self.make().wait_until(self.calls.matching(), timeout=4), zc.DeadlineExceeded, 4.1)
        self.assertIsInstance(error.__cause__, ClusterUnreachable)

    @pytest.mark.slow
    def test_many_waits_hold_up_no_other_call_of_their_client(self) -> None:
        client = self.make()
        waits = [client.wait_until(self.calls.matching()) for _ in range(300)]
        self.cluster.until(lambda: self.waiters() == 300)
        self.cluster.result(client.propose(self.calls.put(["job"])), 0.5)
        self.assertEqual([self.cluster.result(each) for each in waits], [["job"]] * 300)

    @pytest.mark.slow
    def test_waits_count_as_watches_and_leave_slots_for_other_calls(self) -> None:
        self.limits = SiteLimits(connections=24, reserved=8)
        client = self.make()
        waits = [self.wait(client.at(f"client{self.home.node_id}:8000")) for _ in range(14)]
        self.assertEqual(self.waiters(), self.limits.slots()[RequestKind.WATCH])
        self.cluster.result(client.propose(self.calls.put(["job"])), 0.5)
        self.assertEqual([self.cluster.result(each) for each in waits], [["job"]] * 14)

    @pytest.mark.slow
    def test_many_live_queries_of_a_client_share_two_connections(self) -> None:
        client = self.make()
        followers = [Follower(client.watch(self.calls.matching(f"{number}."))) for number in range(600)]
        self.cluster.until(lambda: all(each.results for each in followers) and self.waiters() == 600)
        self.put("7.")
        self.cluster.until(lambda: followers[7].results == [[], ["7."]])
        self.assertEqual(len(self.connections), 2)
        for each in followers:
            each.cancel()
        self.cluster.until(lambda: self.waiters() == 0, 0.5)

    @pytest.mark.slow
    def test_waits_beyond_the_limits_are_logged_and_go_on_when_there_is_room(self) -> None:
        for limit in ("_MAX_CLIENT_WAITS", "_MAX_WAITS"):
            with self.subTest(limit), patch.object(_live_queries, limit, 3):  # one is for the set
                lines, client = log_lines(self), self.make()
                self.put()
                waits = [self.wait(client) for _ in range(4)]
                self.assertEqual(self.waiters(), 2)
                self.assertIn("live queries", "".join(each for each in lines if "keeps failing" in each))
                self.put("job")
                self.assertEqual([self.cluster.result(each) for each in waits], [["job"]] * 4)
                self.cluster.run(21)

    @pytest.mark.slow
    def test_wait_counts_by_the_memory_of_its_decoded_arguments_until_it_ends(self) -> None:
        self.patch(_live_queries, "_MAX_CLIENT_WAITS", 500)
        client = self.make()
        # Each takes 5 kB on the wire, and 320 kB in memory.
        first, second = (client.wait_until(self.calls.is_none_of([[] for _ in range(5000)])) for _ in range(2))
        self.cluster.run(0.3)
        self.assertEqual(self.waiters(), 1)
        self.put("job")
        self.assertEqual([self.cluster.result(each) for each in (first, second)], [True, True])

    def test_loop_that_pauses_between_its_results_does_not_use_up_the_limit(self) -> None:
        self.patch(_live_queries, "_MAX_CLIENT_WAITS", 3)
        results = self.make().watch(self.calls.matching())
        for job in "abcde":
            self.put(job)
            self.assertEqual(self.cluster.result(Deferred.fromCoroutine(next_of(results)), 0.4), [job])
            self.cluster.run(0.1)

    def test_timeout_of_a_later_wait_has_the_outage_as_its_cause_too(self) -> None:
        client = self.make()
        self.put("job")
        self.cluster.result(self.wait(client))
        self.frozen = {1, 2, 3}
        error = self.cluster.error(client.wait_until(self.calls.matching(), timeout=10), zc.DeadlineExceeded, 11)
        self.assertIsInstance(error.__cause__, zc.ConsensusError)

    @pytest.mark.slow
    def test_results_that_a_client_does_not_collect_are_limited_and_none_is_lost(self) -> None:
        self.patch(_live_queries, "_MAX_CLIENT_BYTES", 10_000)
        client = self.make()
        waits = [self.wait(client) for _ in range(10)]
        self.frozen = {self.home.node_id}
        self.put(job := "j" * 5000)
        self.cluster.run(0.5)
        site: Any = self._sites[self.home.node_id]
        self.assertIn(site.admission.kept, range(10_000, 20_000))
        self.frozen = set()
        self.assertEqual([self.cluster.result(each) for each in waits], [[job]] * 10)

    @pytest.mark.slow
    def test_waits_of_a_client_that_has_vanished_end(self) -> None:
        _ = self.wait().addErrback(lambda _: None)
        self.frozen = {1, 2, 3}
        self.cluster.run(21, step=0.1)
        self.assertEqual(self.waiters(), 0)

    @pytest.mark.slow
    def test_clients_that_discover_the_members_spread_over_them(self) -> None:
        for _ in range(20):
            _ = self.wait(self.make(discover=True)).addErrback(lambda _: None)
        self.assertTrue(all(each.metrics().waiting_queries for each in self.cluster.nodes.values()))

    def balance(self, members: Iterator[int]) -> None:
        """Send each request to the next of some members, whatever its address."""
        self.patch(Caller, "call", lambda caller, _, *rest: CALL(caller, f"http://client{next(members)}:8000", *rest))

    @pytest.mark.slow
    def test_watches_get_every_result_soon_behind_any_balancer(self) -> None:
        lines = log_lines(self)
        for order in ([1, 2, 3], [1, 2], Random(1).choices([1, 2, 3], k=99)):
            self.balance(cycle(order))
            self.put()
            client = self.make()
            followers = [Follower(client.watch(self.calls.matching())) for _ in range(4)]
            for job, pause in (("a", 0.5), ("b", 6)):
                self.cluster.run(pause)
                self.put(job)
            self.cluster.run(0.3)
            self.assertEqual([each.results for each in followers], [[[], ["a"], ["b"]]] * 4)
            self.cluster.result(client.close())
        self.assertEqual([each for each in lines if "keeps failing" in each], [])

    def test_watch_works_behind_a_balancer_if_responses_do_not_name_their_member(self) -> None:
        self.patch(_batches, "NODE_HEADER", b"absent")
        self.balance(cycle([1, 2, 3]))
        follower = Follower(self.make().watch(self.calls.matching()))
        self.cluster.run(0.5)
        self.put("job")
        self.cluster.run(0.3)
        self.assertEqual(follower.results, [[], ["job"]])

    @pytest.mark.slow
    def test_sets_that_a_client_has_left_behind_a_balancer_do_not_use_up_its_room_for_results(self) -> None:
        self.patch(_live_queries, "_MAX_CLIENT_BYTES", 1000)
        self.balance(cycle([1, 2, 3]))
        waiting = self.wait(client := self.make())
        self.cluster.run(23, step=0.05)
        self.put(job := "x" * 1000)
        self.assertEqual(self.cluster.result(waiting, 0.3), [job])
        for _ in self.cluster.nodes:
            self.assertEqual(self.cluster.result(self.wait(client), 0.1), [job])

    @pytest.mark.slow
    def test_result_does_not_go_back_when_a_balancer_chooses_a_member_that_is_behind(self) -> None:
        self.balance(cycle([1, 2, 3]))
        follower = Follower(self.make().watch(self.calls.matching()))
        self.cluster.run(1)
        self.cluster.isolate(self.home)
        self.put("job")
        self.cluster.run(25, step=0.05)
        self.assertEqual(follower.results, [[], ["job"]])

    @pytest.mark.slow
    def test_many_waits_take_turns_behind_a_balancer_and_that_is_logged(self) -> None:
        self.patch(of_client, "_BALANCED_WAITS", 2)
        self.balance(cycle([1, 2, 3]))
        client, lines = self.make(), log_lines(self)
        waiting = [self.wait(client) for _ in range(5)]
        self.cluster.run(6)
        self.put("job")
        self.assertEqual([self.cluster.result(each, 1) for each in waiting], [["job"]] * 5)
        self.assertEqual(sum("only 2 wait at a time" in each for each in lines), 1)

    @pytest.mark.slow
    def test_closing_ends_all_waits_that_take_turns(self) -> None:
        self.patch(of_client, "_BALANCED_WAITS", 2)
        self.balance(cycle([1, 2, 3]))
        client = self.make()
        waiting = [self.wait(client), *(client.wait_until(self.calls.matching()) for _ in range(300))]
        self.cluster.result(client.close())
        for each in waiting:
            self.cluster.error(each, ClientClosed)

    @pytest.mark.slow
    def test_address_that_moves_to_another_member_once_is_not_taken_for_a_balancer(self) -> None:
        self.balance(cycle([1]))
        client = self.make()
        waiting = [self.wait(client) for _ in range(8)]
        self.balance(cycle([2]))
        self.cluster.run(6)
        self.put("job")
        self.assertEqual([self.cluster.result(each, 1) for each in waiting], [["job"]] * 8)
        self.assertLessEqual(len(self.connections), 4)

    @pytest.mark.slow
    def test_cancelling_or_closing_ends_the_wait_at_the_node(self) -> None:
        client = self.make()
        first, second = self.wait(client), self.wait(client)
        first.cancel()
        self.failureResultOf(first, CancelledError)
        self.cluster.until(lambda: self.waiters() == 1, 0.2)
        self.cluster.result(client.close())
        self.cluster.error(second, ClientClosed, 0.2)
        self.cluster.until(lambda: self.waiters() == 0, 0.2)

    def test_wait_needs_the_right_to_read_and_ends_when_its_token_is_revoked(self) -> None:
        path, _ = self.token("reader", Right.READ), self.token("writer", Right.WRITE)
        self.assertEqual(
            self.cluster.error(self.wait(self.make(token="writer" * 4)), RequestRefused).reason, "forbidden"
        )
        waiting = self.wait(self.make(token="reader" * 4))
        path.write_text("")
        self.clients.refresh()
        self.assertEqual(self.cluster.error(waiting, RequestRefused, 0.5).reason, "unauthorized")
        self.assertEqual(self.waiters(), 0)

    def make_without_loop(self) -> ApplicationClient:
        """Return a client that waits as a blocking one does."""
        client = self.make()
        self.patch(client._calls._live.driver, "loop", lambda: None)
        return client

    @pytest.mark.slow
    def test_wait_of_a_thread_leaves_nothing_at_the_member_after_its_timeout_or_its_result(self) -> None:
        self.patch(_live_queries, "_MAX_CLIENT_WAITS", 2)  # for one set with one wait
        client = self.make_without_loop()
        for timeout in (1, 7):
            self.cluster.error(self.wait(client, timeout), zc.DeadlineExceeded)
            self.assertEqual(self.waiters(), 0)
        waiting = self.wait(client)
        self.cluster.run(6)
        self.put("job")
        self.assertEqual(self.cluster.result(waiting, 0.2), ["job"])
        self.assertEqual(self.cluster.result(self.wait(client), 0.1), ["job"])

    @pytest.mark.slow
    def test_error_of_the_query_ends_the_wait(self) -> None:
        for job, kind in (("closed", zc.DomainError), ("", zc.CallFailed)):
            self.put()
            waiting = self.wait()
            self.put(job)
            self.cluster.error(waiting, kind, 0.2)
        self.flushLoggedErrors(IndexError)
