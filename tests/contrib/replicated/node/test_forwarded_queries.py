"""Tests for queries at a member whose release has failed, or lacks a non-additive migration of the leading one."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import attrs
import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, gatherResults, maybeDeferred
from twisted.internet.task import deferLater

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import processor_of, spend
from tests.contrib.kits.simulated_nodes.deploys import BALANCE, Account, Database, DeployTestCase, release_of
from tests.kits.simulated_nodes.live_queries import Follower
from tests.kits.simulated_nodes.node_cluster import envelope_from, problems_of
from tests.kits.storage.executor import HeldExecutor
from zlayer_consensus._encoding import cbor
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._node import _forwarded_queries
from zlayer_consensus.contrib.replicated._node._forwarded_queries import ForwardedQueries
from zlayer_consensus.errors import DeadlineExceeded, NodeStopped, NotLeader, Overloaded, PeerRefused, PeerUnreachable
from zlayer_consensus.network import AbandonReply, AbandonRequest, QueryReply, QueryRequest
from zlayer_consensus.node import ConversionStep
from zlayer_consensus.node._members._peers import Peers

MIGRATED = BALANCE + 5
"""The balance after ``migrate``."""
FIRST_WINDOW, LARGEST_WINDOW = 8, 64
"""How many queries may be under way: at first or over HTTP, and once many small ones have had replies."""


class OtherEcho:
    @replicated.query
    def echo(self) -> bytes:
        return b""


class SlowBalance:
    @replicated.query
    def balance(self, heirs: int = 1) -> int:
        spend(0.01)
        return 0


class NoEntry(zc.DomainError):
    pass


class Faults(replicated.Replicated, refusals=NoEntry):
    @replicated.query
    def refuse(self, size: int) -> None:
        raise NoEntry(details={"data": bytes(size)})

    @replicated.query
    def crawl(self, number: int) -> int:
        spend(4)
        return number


class FieldsTests(DeployTestCase):
    def migrate(self, *traits: Any) -> zc.ConsensusNode:
        """Let node 2 run a migration, and return an old member, which has raised the balance to ``MIGRATED``."""
        self.deploy(2, "cents", *traits)
        self.propose(Account.deposit(5), self.nodes[3])
        return self.nodes[3]

    def watch(self, node: zc.ConsensusNode, query: Any) -> Follower:
        follower = Follower(node.watch(query))
        self.addCleanup(follower.cancel)
        return follower

    @pytest.mark.slow
    def test_old_member_stays_ready_and_returns_what_it_has_acknowledged_unless_a_stale_result_will_do(self) -> None:
        old = self.migrate()
        for stale, balance in ((False, 15), (True, 10)):
            self.assertEqual(self.cluster.result(old.query(Account.balance(), stale=stale)), balance)
            self.assertEqual(self.cluster.result(self.client_query(old, {"balance": {}}, stale=stale)), balance)
        self.assertTrue(old.metrics().ready)

    @pytest.mark.slow
    def test_function_does_not_read_a_field_that_is_no_longer_written(self) -> None:
        self.cluster.error(self.migrate().read_state(lambda account: account.load(), timeout=1), DeadlineExceeded)

    @pytest.mark.slow
    def test_live_queries_follow_the_leading_release_promptly(self) -> None:
        followers = [self.watch(self.nodes[3], Account.balance(heirs)) for heirs in range(1, 41)]
        self.migrate()
        for call in (Account.pad(0), Account.deposit(1000 - MIGRATED)):
            self.cluster.run(0.5)
            self.propose(call)
        self.cluster.until(lambda: all(each.results[-1] >= 1000 // len(followers) for each in followers), 0.5)
        self.assertEqual(followers[0].results, [BALANCE, MIGRATED, 1000])

    @pytest.mark.slow
    def test_live_result_waits_until_its_member_has_applied_as_much_so_that_the_next_one_is_no_older(self) -> None:
        old = self.migrate()
        follower = self.watch(old, Account.balance())
        self.cluster.run(0.5)
        let_through = self.hold_changes(old.machine)
        for before in (MIGRATED, MIGRATED + 2):
            for _ in range(2):
                self.propose(Account.deposit(1))
                self.cluster.run(0.5)
            for expected in (before, before + 2):
                let_through(1)
                self.cluster.run(0.5)
                self.assertEqual(follower.results[-1], expected)

    @pytest.mark.slow
    def test_refusals_failures_and_unknown_calls_arrive_as_such(self) -> None:
        old = self.migrate(OtherEcho)
        self.assertEqual(self.cluster.error(old.query(Account.balance(-1)), zc.DomainError).reason, "no_heirs")
        failed = self.cluster.error(old.query(Account.balance(0)), zc.CallFailed)
        self.assertEqual(failed.exception, "ZeroDivisionError")
        self.cluster.error(old.query(Account.echo(b"")), zc.UnknownCall)

    @pytest.mark.slow
    def test_burst_of_small_and_large_queries_is_answered(self) -> None:
        old, data = self.migrate(), [bytes(30 * each) for each in range(150)]
        self.assertEqual(self.cluster.result(gatherResults([old.query(Account.echo(each)) for each in data])), data)

    @pytest.mark.slow
    def test_query_waits_while_the_leading_release_is_away_and_runs_here_after_a_rollback(self) -> None:
        self.migrate()
        self.cluster.stop(2)
        queries = [self.nodes[each].query(Account.balance()) for each in (1, 3)]
        self.cluster.error(self.nodes[3].query(Account.balance(), timeout=1), DeadlineExceeded)
        self.deploy(2)
        self.assertEqual(self.cluster.result(gatherResults(queries)), [BALANCE, BALANCE])

    @pytest.mark.slow
    def test_query_goes_to_the_next_leader_if_the_first_never_replies(self) -> None:
        old = self.migrate()
        self.install(1, "cents")
        self.patch(processor_of(self.nodes[2])._forwarded, "_answer_here", lambda call: Deferred())
        query = old.query(Account.balance())
        self.cluster.run(1)
        self.cluster.result(self.nodes[2].transfer_leadership(1))
        self.assertEqual(self.cluster.result(query, 1), MIGRATED)

    @pytest.mark.slow
    def test_leader_answers_only_when_it_has_applied_as_much_as_the_sender(self) -> None:
        old = self.migrate()
        let_through = self.hold_changes(self.nodes[2].machine)
        _ = self.nodes[2].propose(Account.deposit(1))
        self.cluster.run(0.5)
        query = old.query(Account.balance())
        self.cluster.run(0.5)
        let_through(9)
        self.assertEqual(self.cluster.result(query), MIGRATED + 1)

    @pytest.mark.slow
    def test_query_is_forwarded_while_the_migrated_data_is_visible_and_its_record_is_not(self) -> None:
        old, recorded = self.nodes[3], Deferred[None]()
        apply = old.machine._apply
        self.patch(old.machine, "_apply", lambda *both: maybeDeferred(apply, *both).addCallback(lambda _: recorded))
        self.deploy(2, "rename", probation=0)
        self.cluster.run(0.5)
        self.assertEqual(release_of(old).leading, 1)
        self.assertEqual(self.cluster.result(old.serving.query_encoded(Account.balance(), 1, stale=False)), b"\x0a")
        recorded.callback(None)

    @pytest.mark.slow
    def test_failed_release_lets_the_leading_one_answer(self) -> None:
        failed = self.deploy_a_bug(2)
        self.assertEqual(self.query(Account.balance(), failed), BALANCE)
        self.assertEqual(self.cluster.result(failed.wait_until(Account.balance())), BALANCE)
        self.assertEqual(self.cluster.result(self.client_query(failed, {"balance": {}})), BALANCE)

    @pytest.mark.slow
    def test_query_that_waits_for_the_leading_release_ends_with_its_node(self) -> None:
        old = self.migrate()
        self.cluster.stop(2)
        query = old.query(Account.balance())
        self.cluster.run(1)
        self.cluster.stop(3)
        self.failureResultOf(query, NodeStopped)


class TrafficTestCase(DeployTestCase):
    """Node 3 forwards its queries to node 2."""

    def setUp(self) -> None:
        super().setUp()
        self.install(3, Faults, probation=0)
        self.cluster.run(2)
        self.leader, self.old = self.deploy(2, "cents", Faults), self.nodes[3]
        self.cluster.settle()
        self.requests: Counter[type] = Counter()
        self.open = self.most_open = 0
        self.cluster.network.watch = self.count

    def count(self, kind: str, _source: str, _target: str, message: object) -> None:
        if kind == "request":
            self.requests[type(message)] += 1
        self.open += (kind == "request" and isinstance(message, QueryRequest)) - isinstance(message, QueryReply)
        self.most_open = max(self.most_open, self.open)

    def burst(self, count: int, size: int) -> None:
        self.most_open = 0
        queries = [self.old.query(Account.echo(b"x", size)).addCallback(len) for _ in range(count)]
        self.assertEqual(self.cluster.result(gatherResults(queries)), [size] * count)


class WindowTests(TrafficTestCase):
    @pytest.mark.slow
    def test_many_small_queries_are_under_way_at_once_but_only_few_large_ones_that_follow(self) -> None:
        for _ in range(2):
            self.burst(300, 1)
            self.assertEqual(self.most_open, LARGEST_WINDOW)
            self.burst(20, 4_000_000)
            self.assertEqual(self.most_open, FIRST_WINDOW)
        self.assertEqual(self.requests[QueryRequest], 2 * (300 + 20))

    @pytest.mark.slow
    def test_results_that_wait_to_be_decoded_hold_further_queries_back(self) -> None:
        _ = self.old.serving.convert(lambda: spend(1), 1, 5, ConversionStep(is_query=True))
        queries = [self.old.query(Account.echo(b"x", 4_000_000)).addCallback(len) for _ in range(12)]
        self.cluster.run(0.5)
        self.assertEqual(self.requests[QueryRequest], FIRST_WINDOW)
        self.cluster.result(gatherResults(queries))

    def test_queries_are_sent_again_two_at_a_time_after_their_connection_was_closed(self) -> None:
        self.patch(_forwarded_queries, "MAX_OUTCOME_BYTES", 1000)
        call, failures = Peers.call, [PeerUnreachable("the leader", "reset", sent=True)] * 8

        def reset(peers: Peers, peer: int, request: Any, *arguments: Any) -> Deferred[Any]:
            is_lost = failures and isinstance(request, QueryRequest)
            return (
                deferLater(peers._clock.host, 0.01, fail, failures.pop())
                if is_lost
                else call(peers, peer, request, *arguments)
            )

        self.patch(Peers, "call", reset)
        self.burst(20, 900)
        self.assertEqual(self.most_open, 2)

    def hold_crawls(self, node: zc.ConsensusNode) -> None:
        """Let ``crawl`` go on for ever, in a thread of its own."""
        processor = processor_of(node)
        answer = processor._answer_here
        self.patch(
            processor._forwarded,
            "_answer_here",
            lambda call: Deferred() if "crawl" in repr(call.query) else answer(call),
        )

    @pytest.mark.slow
    def test_slow_queries_that_go_to_the_next_leader_hold_no_others_back(self) -> None:
        self.hold_crawls(self.leader)
        self.hold_crawls(self.install(1, "cents", Faults))
        self.cluster.run(2)
        slow = [self.old.query(Faults.crawl(each)) for each in range(3)]
        for source, target in ((2, 1), (1, 2)):
            self.cluster.run(0.2)
            self.cluster.result(self.nodes[source].transfer_leadership(target))
            self.cluster.until(lambda: self.old.metrics().leader_id == self.cluster.leader().node_id)
            self.assertEqual(self.cluster.result(self.old.query(Account.balance(), timeout=1)), BALANCE)
        self.assertEqual(self.failures(slow), 3)

    @pytest.mark.slow
    def test_slow_query_that_is_sent_again_holds_no_other_back(self) -> None:
        self.hold_crawls(self.leader)
        slow = self.old.query(Faults.crawl(1))
        self.cluster.run(0.2)
        [sent] = processor_of(self.old)._forwarded._sent.values()
        quick = self.old.query(Account.balance(), timeout=1)
        sent.rpc.cancel()
        self.assertEqual((self.cluster.result(quick), self.failures([slow])), (BALANCE, 1))

    def test_only_few_queries_are_under_way_if_each_takes_a_connection(self) -> None:
        self.patch(Peers, "transport", lambda *_: "http")
        self.burst(100, 1)
        self.assertEqual(self.most_open, FIRST_WINDOW)

    @pytest.mark.slow
    def test_result_or_refusal_above_the_limit_fails_once(self) -> None:
        for query, what in ((Account.echo(b"x", 40_000_000), "result"), (Faults.refuse(40_000_000), "refusal")):
            error = self.cluster.error(self.old.query(query), zc.ConversionError)
            self.assertEqual((error.what, "at most 33,554,432" in str(error)), (what, True))
        self.assertEqual(self.requests[QueryRequest], 2)


class SenderTests(TrafficTestCase):
    @pytest.mark.slow
    def test_refusal_has_the_class_of_the_application(self) -> None:
        self.cluster.error(self.old.query(Faults.refuse(1)), NoEntry)

    @pytest.mark.slow
    def test_query_that_may_not_be_forwarded_is_refused(self) -> None:
        asking = self.old.serving._reads.ask(Account.balance(), 1, False, False, False, has_read_index=True)
        self.cluster.error(asking, NotLeader)

    @pytest.mark.slow
    def test_number_and_size_of_waiting_queries_are_limited(self) -> None:
        queries = processor_of(self.old)._forwarded
        self.patch(queries, "_config", attrs.evolve(queries._config, _max_pending_reads=3))
        *accepted, refused = (self.old.serving.query_encoded(Account.balance(), 1, stale=False) for _ in range(4))
        self.failureResultOf(refused, Overloaded)
        self.cluster.result(gatherResults(accepted))
        self.patch(_forwarded_queries, "MAX_PROPOSAL_BYTES", 100)
        self.cluster.error(self.old.query(Account.echo(bytes(100))), zc.ConversionError)

    @pytest.mark.slow
    def test_queries_that_have_waited_for_their_member_to_catch_up_are_not_refused(self) -> None:
        let_through = self.hold_changes(self.old.machine)
        self.propose(Account.deposit(1))
        queries = [self.old.query(Account.balance(), timeout=2) for _ in range(20)]
        self.cluster.run(1.5)
        let_through(9)
        self.assertEqual(self.cluster.result(gatherResults(queries)), [BALANCE + 1] * 20)

    @pytest.mark.slow
    def test_only_an_overload_or_a_timeout_at_the_leader_ends_a_query(self) -> None:
        processor = processor_of(self.leader)
        answer, errors = processor._answer_here, [Overloaded("queries", 1), NodeStopped(), DeadlineExceeded("query", 1)]
        self.patch(processor._forwarded, "_answer_here", lambda call: fail(errors.pop()) if errors else answer(call))
        for kind in (DeadlineExceeded, Overloaded):
            self.cluster.error(self.old.query(Account.balance()), kind, 0.5)
        self.assertEqual(self.requests[QueryRequest], 3)

    def test_member_that_leads_without_the_migration_sends_itself_no_query(self) -> None:
        self.kill(1)
        self.install(1, Faults)  # so that it is behind
        self.cluster.stop(2)
        self.cluster.error(self.cluster.leader().query(Account.balance(), timeout=1), DeadlineExceeded)
        self.assertEqual(self.requests[QueryRequest], 0)

    @pytest.mark.slow
    def test_live_query_is_forwarded_at_most_twenty_times_a_second(self) -> None:
        self.addCleanup(Follower(self.old.watch(Account.balance())).cancel)
        for _ in range(20):
            self.propose(Account.deposit(1), self.leader)
        self.assertLess(self.requests[QueryRequest], 9)  # without the limit, there would be one for each command


class LeaderTests(TrafficTestCase):
    def ask(self, node: zc.ConsensusNode, index: int = 0, method: str = "balance", **sender: Any) -> Deferred[Any]:
        envelope = replace(envelope_from(self.old, node), **sender)
        return node.raft_service.handle(envelope, QueryRequest(cbor.dumps({method: {}}), index, 1000))

    @pytest.mark.slow
    def test_only_the_leading_release_answers_and_only_from_committed_entries(self) -> None:
        index = self.leader.metrics().commit_index
        asked = [self.ask(self.leader, index), self.ask(self.leader, index + 9), self.ask(self.nodes[1])]
        self.assertEqual([self.cluster.result(each).error for each in asked], ["", "not_leader", "not_leader"])
        self.deploy(1, "cents", Faults, "later")
        self.cluster.settle()
        self.assertEqual(self.cluster.result(self.ask(self.leader)).error, "not_leader")

    @pytest.mark.slow
    def test_query_is_not_forwarded_again_if_a_migration_overtakes_it_at_the_leader(self) -> None:
        processor, answered = processor_of(self.leader), Deferred[bytes]()
        self.patch(processor._forwarded, "_answer_here", lambda call: answered)
        asked = self.ask(self.leader)
        self.deploy(1, "cents", "notes", Faults)
        self.cluster.settle()
        answered.callback(b"\x00")
        self.assertEqual(self.successResultOf(asked).error, "not_leader")

    @pytest.mark.slow
    def test_node_that_is_no_member_gets_no_result(self) -> None:
        self.cluster.error(self.ask(self.leader, sender_id=9, sender_incarnation=bytes(16)), PeerRefused)

    @pytest.mark.slow
    def test_release_fails_if_it_does_not_know_the_forwarded_queries_of_the_former_one(self) -> None:
        self.deploy(2, "cents", Faults, probation=0)
        leader = self.deploy(2, "cents", Faults, OtherEcho)
        self.assertEqual(self.failures(self.old.query(Account.echo(b"")) for _ in range(5)), 5)
        self.cluster.until(lambda: release_of(leader).failed_method == "echo", 2)


class AbandonedQueryTests(TrafficTestCase):
    def crawl(self, *numbers: int) -> list[Deferred[int]]:
        queries = [self.old.query(Faults.crawl(each), timeout=60) for each in numbers]
        self.cluster.run(0.1)
        return queries

    def cancel(self, queries: list[Deferred[int]]) -> None:
        for each in queries:
            each.cancel()
            self.failureResultOf(each, CancelledError)
        self.cluster.run(0.2)

    @pytest.mark.slow
    def test_leader_ends_the_queries_whose_callers_have_left_and_no_others(self) -> None:
        for _ in range(2):
            *abandoned, wanted = self.crawl(1, 2, 3, 4)
            self.cancel(abandoned)
            self.assertEqual(self.open, 1)
            self.assertEqual(self.cluster.result(wanted, seconds=8), 4)  # crawl returns its argument
        self.assertEqual((self.requests[QueryRequest], self.requests[AbandonRequest]), (2 * 4, 2))

    @pytest.mark.slow
    def test_query_ends_although_another_caller_or_member_still_waits_for_an_equal_one(self) -> None:
        abandoned, wanted = self.crawl(1, 1)
        self.cancel([abandoned])
        self.assertEqual(self.open, 1)
        self.assertEqual(self.cluster.result(wanted), 1)
        [wanted] = self.crawl(2)
        [(_, digest)] = processor_of(self.leader)._forwarded._served.values()
        processor_of(self.leader)._forwarded.abandon(1, AbandonRequest(digest))
        self.assertEqual((self.cluster.result(wanted), self.requests[QueryRequest]), (2, 3))

    def test_request_to_end_a_query_is_repeated_if_it_has_overtaken_that(self) -> None:
        abandon, early = ForwardedQueries.abandon, [AbandonReply()]
        self.patch(ForwardedQueries, "abandon", lambda *given: early.pop() if early else abandon(*given))
        self.cancel(self.crawl(1))
        self.assertEqual(self.open, 0)


class SoftDeletion:
    @replicated.query
    def balance(self, heirs: int = 1) -> int:
        return 0


class AdditiveChangeTests(DeployTestCase):
    def test_old_member_answers_with_its_own_code(self) -> None:
        self.deploy(2, SoftDeletion)
        self.assertEqual([self.query(Account.balance(), self.nodes[each]) for each in (1, 2)], [BALANCE, 0])


class FloodTests(DeployTestCase):
    @pytest.mark.slow
    def test_queries_that_cannot_have_their_turn_in_time_are_refused(self) -> None:
        self.deploy(2, "cents", SlowBalance)
        queries = [self.nodes[3].query(Account.balance(), timeout=2) for _ in range(300)]
        outcomes = [getattr(self.cluster.outcome(each), "type", None) for each in queries]
        self.assertEqual(set(outcomes), {None, Overloaded})
        self.assertGreater(outcomes.count(None), 99)  # half of what the leader can run in 2 s
        self.assertIn("wait for the leading release", problems_of(self.nodes[3], "too_many_queries")[""])


class DatabaseTests(FieldsTests):
    base = Database

    @pytest.mark.slow
    def test_query_that_is_cancelled_during_a_migration_is_not_forwarded(self) -> None:
        old, thread = self.nodes[3], HeldExecutor()
        old.machine._jobs._query_threads[:] = [thread]
        query = old.query(Account.balance())
        self.deploy(2, "rename")
        self.cluster.settle()
        query.cancel()
        self.failureResultOf(query, CancelledError)
        thread.release_all()
        old.machine._jobs._query_threads.clear()

    @pytest.mark.slow
    def test_query_that_has_waited_for_a_thread_during_a_migration_is_forwarded(self) -> None:
        old, thread = self.nodes[3], HeldExecutor()
        old.machine._jobs._query_threads[:] = [thread]
        query = old.query(Account.balance())
        self.deploy(2, "rename")
        self.cluster.settle()
        thread.release_all()
        old.machine._jobs._query_threads.clear()
        self.assertEqual((self.cluster.result(query), old.metrics().problems), (BALANCE, ()))

    @pytest.mark.slow
    def test_operator_can_read_while_the_leading_release_is_away(self) -> None:
        old = self.migrate()
        self.cluster.stop(2)
        self.assertIn("1500", self.query(Database._zconsensus_read_sql("SELECT cents FROM amounts"), old))
