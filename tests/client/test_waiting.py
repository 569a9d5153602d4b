"""``wait_until`` of a client: over HTTP to the nodes' own listeners, on a manual clock."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.web.resource import Resource

import zlayer_consensus as zc
from tests.kits.classes import ClassTestCase
from tests.kits.node_cluster import log_lines
from tests.kits.store_clients import ConnectionsTestCase
from tests.node.commands.test_waiting_queries import Queue
from zlayer_consensus._config.clients import Clients
from zlayer_consensus._http import SiteLimits, limited_site
from zlayer_consensus._util.admission import RequestKind
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.daemon import Components, Listener, Principal, Right, TimeBudget, client_resource, make_host
from zlayer_consensus.errors import ClientClosed, ClusterUnreachable, RequestRefused


class WaitingTests(ClassTestCase, ConnectionsTestCase):
    def setUp(self) -> None:
        self.leader = self.start(Queue, 1, 2, 3)
        super().setUp()
        self.cluster.step = 0.01
        self.home = self.cluster.followers()[0]
        self.clients = Clients()
        self.limits = SiteLimits()

    def make_site(self, node: zc.ConsensusNode) -> Any:
        clock, budget = self.clock, TimeBudget(self.clock)
        site = limited_site(Resource(), limits=self.limits, reactor=clock, budget=budget)
        listener = Listener(node, zc.ConsensusConfig(), Components(site=site), self.clients, (), clock)
        client_resource(make_host(zc.Application(Queue), node, budget, listener)).serve_at(site)
        return site

    def make(self, *, discover: bool = False, **options: Any) -> ApplicationClient[Queue]:
        """Return a client that starts at ``self.home``. It is given the other addresses unless it can discover them."""
        addresses = [f"client{each}:8000" for each in (self.home.node_id, *(() if discover else self.cluster.nodes))]
        client = ApplicationClient(self.clock, Queue, addresses, discover=discover, agent=self.make_agent(), **options)
        self.addCleanup(lambda: self.cluster.result(client.close()))
        return client

    def wait(self, client: ApplicationClient[Queue] | None = None, timeout: float | None = None) -> Deferred[list[str]]:
        waiting = (client or self.make()).wait_until(Queue.matching(), timeout=timeout)
        self.cluster.run(0.3)
        return waiting

    def waiters(self) -> int:
        return sum(each.metrics().waiting_queries for each in self.cluster.nodes.values())

    def put(self, *jobs: str) -> None:
        self.cluster.result(self.cluster.leader().propose(Queue.put(list(jobs))))

    def token(self, name: str, *rights: Right) -> Path:
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), name)
        path.touch(0o600)
        path.write_text(name * 4)
        self.clients.add(Principal(name, dict.fromkeys(rights, (b"",))), str(path))
        return path

    def test_wait_outlasts_the_timeout_of_the_client_with_one_evaluation_and_one_connection(self) -> None:
        waiting = self.wait(self.make(timeout=1))
        self.cluster.run(62, step=0.05)
        self.assertNoResult(waiting)
        self.assertEqual((self.home.metrics().methods["matching"].calls, len(self.connections)), (1, 1))
        self.put("job")
        self.assertEqual(self.cluster.result(waiting, 0.2), ["job"])

    def test_timeout_ends_the_wait_and_the_member_stays_in_use(self) -> None:
        client = self.make()
        for timeout in (0.2, 5.2, 5.4, 12):
            started = self.clock.seconds()
            self.cluster.error(client.wait_until(Queue.matching(), timeout=timeout), zc.DeadlineExceeded)
            self.assertTrue(timeout - 0.7 < self.clock.seconds() - started <= timeout, timeout)
        self.assertEqual((self.waiters(), len(self.connections)), (0, 1))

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

    def test_wait_leaves_a_member_that_is_cut_off_or_falls_silent_meanwhile(self) -> None:
        first, second = self.make(), self.make()
        for each in (first, second):  # a client's very first call allows a longer silence
            self.cluster.result(each.query(Queue.matching()))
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

    def test_first_wait_of_a_client_that_was_given_one_address_survives_that_member(self) -> None:
        waiting = self.wait(self.make(discover=True))
        self.cluster.crash(self.home.node_id)
        self.cut()
        self.put("job")
        self.assertEqual(self.cluster.result(waiting, 1), ["job"])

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
        error = self.cluster.error(self.make().wait_until(Queue.matching(), timeout=4), zc.DeadlineExceeded, 4.1)
        self.assertIsInstance(error.__cause__, ClusterUnreachable)

    def test_many_waits_hold_up_no_other_call_of_their_client(self) -> None:
        client = self.make()
        waits = [client.wait_until(Queue.matching()) for _ in range(300)]
        self.cluster.until(lambda: self.waiters() == 300)
        self.cluster.result(client.propose(Queue.put(["job"])), 0.5)
        self.assertEqual([self.cluster.result(each) for each in waits], [["job"]] * 300)

    def test_waits_count_as_watches_and_leave_slots_for_other_calls(self) -> None:
        self.limits = SiteLimits(connections=24, reserved=8)
        client = self.make().at(f"client{self.home.node_id}:8000")
        waits = [self.wait(client) for _ in range(14)]
        self.assertEqual(self.waiters(), self.limits.slots()[RequestKind.WATCH])
        self.cluster.result(client.propose(Queue.put(["job"])), 0.5)
        self.assertEqual([self.cluster.result(each) for each in waits], [["job"]] * 14)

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

    def test_error_of_the_query_ends_the_wait(self) -> None:
        for job, kind in (("closed", zc.DomainError), ("", zc.CallFailed)):
            self.put()
            waiting = self.wait()
            self.put(job)
            self.cluster.error(waiting, kind, 0.2)
        self.flushLoggedErrors(IndexError)
