"""Tests for queries at a member whose release has failed, or lacks a non-additive migration of the leading one."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred

import zlayer_consensus as zc
from tests.kits.simulated_nodes.classes import spend
from tests.kits.simulated_nodes.deploys import Account, Database, DeployTestCase, release_of
from tests.kits.simulated_nodes.live_queries import Follower
from tests.kits.simulated_nodes.node_cluster import parts, problems_of
from tests.kits.storage.executor import HeldExecutor
from zlayer_consensus.errors import DeadlineExceeded, NodeStopped, Overloaded


class OtherEcho:
    @zc.query
    def echo(self) -> bytes:
        return b""


class SlowBalance:
    @zc.query
    def balance(self, heirs: int = 1) -> int:
        spend(0.01)
        return 0


class FieldsTests(DeployTestCase):
    def migrate(self, *traits: Any) -> zc.ConsensusNode:
        """Let node 2 run a migration, and return an old member, which has raised the balance to 15."""
        self.deploy(2, "cents", *traits)
        self.propose(Account.deposit(5), self.nodes[3])
        return self.nodes[3]

    def watch(self, node: zc.ConsensusNode, query: Any) -> Follower:
        follower = Follower(node.watch(query))
        self.addCleanup(follower.cancel)
        return follower

    def test_old_member_stays_ready_and_returns_what_it_has_acknowledged_unless_a_stale_result_will_do(self) -> None:
        old = self.migrate()
        for stale, balance in ((False, 15), (True, 10)):
            self.assertEqual(self.cluster.result(old.query(Account.balance(), stale=stale)), balance)
            self.assertEqual(self.cluster.result(self.client_query(old, {"balance": {}}, stale=stale)), balance)
        self.assertTrue(old.metrics().ready)

    def test_function_does_not_read_a_field_that_is_no_longer_written(self) -> None:
        self.cluster.error(self.migrate().read_state(lambda account: account.load(), timeout=1), DeadlineExceeded)

    def test_live_queries_follow_the_leading_release_promptly(self) -> None:
        followers = [self.watch(self.nodes[3], Account.balance(heirs)) for heirs in range(1, 41)]
        self.migrate()
        for call in (Account.pad(0), Account.deposit(985)):
            self.cluster.run(0.5)
            self.propose(call)
        self.cluster.until(lambda: all(each.results[-1] >= 25 for each in followers), 0.5)
        self.assertEqual(followers[0].results, [10, 15, 1000])

    def test_refusals_failures_and_unknown_calls_arrive_as_such(self) -> None:
        old = self.migrate(OtherEcho)
        self.assertEqual(self.cluster.error(old.query(Account.balance(-1)), zc.DomainError).reason, "no_heirs")
        failed = self.cluster.error(old.query(Account.balance(0)), zc.CallFailed)
        self.assertEqual(failed.exception, "ZeroDivisionError")
        self.cluster.error(old.query(Account.echo(b"")), zc.UnknownCall)

    def test_burst_of_small_and_large_queries_is_answered(self) -> None:
        old, data = self.migrate(), [bytes(30 * each) for each in range(150)]
        self.assertEqual(self.cluster.result(gatherResults([old.query(Account.echo(each)) for each in data])), data)

    def test_query_waits_while_the_leading_release_is_away_and_runs_here_after_a_rollback(self) -> None:
        self.migrate()
        self.cluster.stop(2)
        queries = [self.nodes[each].query(Account.balance()) for each in (1, 3)]
        self.cluster.error(self.nodes[3].query(Account.balance(), timeout=1), DeadlineExceeded)
        self.deploy(2)
        self.assertEqual(self.cluster.result(gatherResults(queries)), [10, 10])

    def test_query_goes_to_the_next_leader_if_the_first_never_replies(self) -> None:
        old = self.migrate()
        self.install(1, "cents")
        self.patch(parts(self.nodes[2]).processor, "answer", lambda call: Deferred())
        query = old.query(Account.balance())
        self.cluster.run(1)
        self.cluster.result(self.nodes[2].transfer_leadership(1))
        self.assertEqual(self.cluster.result(query, 1), 15)

    def test_leader_answers_only_when_it_has_applied_as_much_as_the_sender(self) -> None:
        old = self.migrate()
        let_through = self.hold_changes(self.nodes[2].machine)
        _ = self.nodes[2].propose(Account.deposit(1))
        self.cluster.run(0.5)
        query = old.query(Account.balance())
        self.cluster.run(0.5)
        let_through(9)
        self.assertEqual(self.cluster.result(query), 16)

    def test_query_is_forwarded_while_the_migrated_data_is_visible_and_its_record_is_not(self) -> None:
        old, recorded = self.nodes[3], Deferred[None]()
        apply = old.machine._apply
        self.patch(old.machine, "_apply", lambda *both: maybeDeferred(apply, *both).addCallback(lambda _: recorded))
        self.deploy(2, "rename", probation=0)
        self.cluster.run(0.5)
        self.assertEqual(release_of(old).leading, 1)
        self.assertEqual(self.cluster.result(old.serving.query_encoded(Account.balance(), 1, stale=False)), b"\x0a")
        recorded.callback(None)

    def test_failed_release_lets_the_leading_one_answer(self) -> None:
        failed = self.deploy_a_bug(2)
        self.assertEqual(self.query(Account.balance(), failed), 10)
        self.assertEqual(self.cluster.result(failed.wait_until(Account.balance())), 10)
        self.assertEqual(self.cluster.result(self.client_query(failed, {"balance": {}})), 10)

    def test_query_that_waits_for_the_leading_release_ends_with_its_node(self) -> None:
        old = self.migrate()
        self.cluster.stop(2)
        query = old.query(Account.balance())
        self.cluster.run(1)
        self.cluster.stop(3)
        self.failureResultOf(query, NodeStopped)


class FloodTests(DeployTestCase):
    def test_queries_that_cannot_have_their_turn_in_time_are_refused(self) -> None:
        self.deploy(2, "cents", SlowBalance)
        queries = [self.nodes[3].query(Account.balance(), timeout=2) for _ in range(300)]
        outcomes = [getattr(self.cluster.outcome(each), "type", None) for each in queries]
        self.assertEqual(set(outcomes), {None, Overloaded})
        self.assertGreater(outcomes.count(None), 99)
        self.assertIn("wait for the leading release", problems_of(self.nodes[3], "too_many_queries")[""])


class DatabaseTests(FieldsTests):
    base = Database

    def test_query_that_has_waited_for_a_thread_during_a_migration_is_forwarded(self) -> None:
        old, thread = self.nodes[3], HeldExecutor()
        old.machine._jobs._query_threads[:] = [thread]
        query = old.query(Account.balance())
        self.deploy(2, "rename")
        self.cluster.settle()
        thread.release_all()
        old.machine._jobs._query_threads.clear()
        self.assertEqual((self.cluster.result(query), old.metrics().problems), (10, ()))

    def test_operator_can_read_while_the_leading_release_is_away(self) -> None:
        old = self.migrate()
        self.cluster.stop(2)
        self.assertIn("1500", self.query(Database._zconsensus_read_sql("SELECT cents FROM amounts"), old))
