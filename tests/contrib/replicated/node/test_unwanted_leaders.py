"""Tests for stale, failed and untried releases that have to lead, because better voters are silent or gone."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
from msgspec.structs import replace
from twisted.internet.defer import Deferred

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import processor_of
from tests.contrib.kits.simulated_nodes.deploys import BALANCE, Account, Database, DeployTestCase, release_of
from tests.kits.simulated_nodes.node_cluster import parts, problems_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import Trial
from zlayer_consensus.errors import DeadlineExceeded, MemberUnfit, TransferFailed


class Notes:
    @replicated.command
    def note(self) -> None:
        pass


class BalanceAsText:
    @replicated.query
    def balance(self, heirs: int = 1) -> str:
        return "ten"


class FieldsTests(DeployTestCase):
    def leave_alone(self, *traits: Any) -> zc.ConsensusNode:
        """Crash node 1, and start the others with a release; return their leader."""
        self.cluster.settle()
        self.kill(1)
        for node_id in (2, 3):
            self.install(node_id, *traits, kill=True)
        return self.cluster.leader()

    def assert_runs_commands_after_ten_seconds(self, leader: zc.ConsensusNode) -> None:
        call, before = leader.propose(Account.pad(0), timeout=20), parts(leader).core.elapsed_ms
        self.cluster.run(9, step=0.1)
        self.assertNoResult(call)
        self.cluster.result(call, 3)
        self.assertLess(parts(leader).core.elapsed_ms - before, 2000)  # nobody could renew a lease meanwhile

    def assert_does_not_migrate(self, leader: zc.ConsensusNode) -> None:
        self.cluster.run(11, step=0.1)  # longer than the 10 s for which commands are deferred
        self.cluster.error(leader.propose(Account.pad(0), timeout=1), DeadlineExceeded)
        self.assertIn("does not run cents, since node 1 may", problems_of(leader, "migration_awaited")[""])
        self.propose(Account.deposit(1), self.deploy(1))
        self.assertEqual((self.nodes[1].is_leader, release_of(leader).pending), (True, ("cents",)))

    def ready(self) -> list[int]:
        self.cluster.run(2, step=0.05)
        return sorted(node_id for node_id, node in self.nodes.items() if node.metrics().ready)

    @pytest.mark.slow
    def test_failed_release_waits_for_a_silent_voter_is_ready_without_it_and_hands_over_when_it_returns(self) -> None:
        self.deploy_a_bug(2)
        self.assert_runs_commands_after_ten_seconds(self.leave_alone("bug"))
        self.assertEqual((self.ready(), self.query(Account.echo(b"x"), self.cluster.followers()[0])), ([2, 3], b"x"))
        self.install(1)
        self.assertEqual(self.ready(), [1])
        self.propose(Account.deposit(1))

    @pytest.mark.slow
    def test_failed_release_waits_for_a_silent_voter_again_when_it_leads_in_a_later_term(self) -> None:
        self.deploy_a_bug(2)
        leader = self.leave_alone("bug")
        self.assert_runs_commands_after_ten_seconds(leader)
        self.install(1)
        self.assertEqual(self.ready(), [1])
        self.kill(1)
        if self.cluster.leader() is not leader:
            self.cluster.result(self.cluster.leader().transfer_leadership(leader.node_id))
        self.assert_runs_commands_after_ten_seconds(leader)

    def test_former_release_asks_the_others_again_before_it_takes_over_in_a_later_term(self) -> None:
        new = self.deploy(2, "good", probation=0)
        since = release_of(new).leading_since
        parts(new).core.rank_voters({})  # as if node 1 won an election
        self.cluster.result(new.transfer_leadership(1))
        self.cluster.until(lambda: new.is_leader)
        self.propose(Account.deposit(1))
        self.assertEqual(release_of(new).leading_since, since)

    def test_member_that_has_restarted_has_no_rank_until_it_has_reported_its_release(self) -> None:
        self.cluster.run(1)
        releases: Any = processor_of(self.nodes[1]).release
        for _ in range(2):
            self.assertEqual(releases.rank_voters().keys(), {1, 2, 3})
            releases.restarted(2)
            self.assertEqual(releases.rank_voters().keys(), {1, 3})
            self.cluster.run(0.1)

    def test_failed_release_is_ready_while_the_voters_with_a_better_one_cannot_lead(self) -> None:
        new = self.deploy(2, "bug")
        for node_id in (1, 3):
            releases: Any = processor_of(self.nodes[node_id]).release
            self.patch(releases, "status", lambda status=releases.status: replace(status(), can_lead=False))
        self.failures(new.propose(Account.deposit(1)) for _ in range(5))
        self.assertEqual((self.ready(), bool(release_of(new).failure), new.is_leader), ([1, 2, 3], True, True))

    @pytest.mark.slow
    def test_probation_starts_again_when_its_member_leads_in_a_later_term(self) -> None:
        new = self.deploy(2, "good")
        other = self.install(3, "good")
        self.cluster.run(20, step=0.2)
        self.cluster.result(new.transfer_leadership(3))
        self.cluster.result(other.transfer_leadership(2))
        self.cluster.run(2)
        self.assertGreater(release_of(new).probation_seconds or 0, 25)  # of 30 s; without a new start, 8 would be left

    def fail_transfers(self) -> list[float]:
        """Let the handovers of node 1 fail, and return a list that gets their times."""
        times: list[float] = []

        def transfer(token: Deferred[int], target: int) -> None:
            times.append(self.cluster.clock.seconds())
            token.errback(TransferFailed(target, "it is busy"))

        self.patch(parts(self.nodes[1]).driver, "transfer", transfer)
        return times

    @pytest.mark.slow
    def test_handover_that_fails_is_repeated_after_a_pause_and_each_one_counts(self) -> None:
        times, new = self.fail_transfers(), self.install(2, "good")
        self.cluster.until(lambda: "handed the lead 3 times" in release_of(new).failure)
        pause = 2 * zc.ConsensusConfig().election_timeout_max
        self.assertEqual([later - earlier >= pause for earlier, later in pairwise(times)], [True, True])

    @pytest.mark.slow
    def test_failed_release_runs_no_migration_while_a_voter_is_silent_and_forwards_queries(self) -> None:
        processor: Any = processor_of(self.nodes[1])
        processor.release.probation._decide(release_of(self.install(2, "cents")).id, Trial(3, "it has crashed"))
        self.cluster.run(0.5)
        self.assert_does_not_migrate(self.leave_alone("cents"))
        self.assertEqual(self.query(Account.balance(), self.nodes[2]), BALANCE + 1)

    @pytest.mark.slow
    def test_new_release_has_its_probation_while_a_voter_is_silent_and_passes_it(self) -> None:
        leader = self.leave_alone("good")
        self.propose(Account.deposit(1))
        self.assertTrue(release_of(leader).is_on_probation)
        self.cluster.run(30, step=0.2)
        self.assertEqual((self.ready(), release_of(leader).is_on_probation), ([2, 3], False))

    @pytest.mark.slow
    def test_release_does_not_fail_because_it_often_stands_in_for_a_later_one(self) -> None:
        middle = self.deploy(2, "second_host")
        for _ in range(3):
            self.install(3, "third_host", probation=0)
            self.cluster.until(lambda: self.nodes[3].is_leader)
            self.kill(2)
            self.propose(Account.deposit(1))  # so that node 1 wins the election
            self.kill(3)
            middle = self.install(2, "second_host")
            self.cluster.leader()
            self.cluster.run(2, step=0.05)
        self.assertEqual((release_of(middle).failure, middle.is_leader), ("", True))

    @pytest.mark.slow
    def test_failure_stays_when_all_voters_have_the_release_until_one_accepts_it(self) -> None:
        self.deploy_a_bug(2)
        self.install(3, "bug")
        self.assertEqual(self.ready(), [1])
        self.install(1, "bug")
        self.assertEqual(self.ready(), [1, 2, 3])
        self.assertTrue(all(problems_of(node, "release_failed") for node in self.nodes.values()))
        self.install(1, "bug", probation=0)
        self.assertEqual(self.ready(), [1, 2, 3])
        self.assertFalse(any(problems_of(node, "release_failed") for node in self.nodes.values()))

    @pytest.mark.slow
    def test_second_member_is_never_ready_while_its_release_fails_and_is_replaced(self) -> None:
        first = self.deploy(2, "bug")
        ready = self.install(3, "bug").wait.ready(timeout=3)
        self.cluster.run(1)
        self.failures(first.propose(Account.deposit(1)) for _ in range(5))
        self.cluster.error(ready, DeadlineExceeded)

    @pytest.mark.slow
    def test_failed_release_is_ready_after_its_migration_until_a_correction_leads(self) -> None:
        self.deploy_a_bug(2, "cents")
        self.assertEqual(self.ready(), [1, 2, 3])
        self.install(3, "cents")
        self.assertEqual(self.ready(), [1, 3])

    @pytest.mark.slow
    def test_newer_of_two_failed_releases_leads_until_the_older_one_is_accepted(self) -> None:
        self.deploy_a_bug(2, "cents")
        newer = self.deploy_a_bug(3, "cents", "second")
        self.cluster.run(6, step=0.1)
        self.assertTrue(newer.is_leader)
        older = self.install(2, "bug", "cents", probation=0)
        self.cluster.until(lambda: older.is_leader)

    @pytest.mark.slow
    def test_advice_is_to_go_forward_until_a_release_with_the_migration_has_passed(self) -> None:
        def remedy_after_bug(*traits: str) -> str:
            problems = self.deploy_a_bug(2, *traits).metrics().problems
            return next(each.remedy for each in problems if each.kind == "release_failed")

        for attempt in ("first", "second"):
            self.assertRegex(remedy_after_bug("cents", attempt), "^go forward.* migrations cents,")
        self.deploy(2, "cents", probation=0)
        self.assertIn("or with the former one", remedy_after_bug("cents", "third"))

    def test_release_that_cannot_use_the_migrated_data_is_an_error_once_it_leads(self) -> None:
        self.deploy(2, "rename")
        self.failures([self.nodes[1].query(Account.balance()), self.nodes[1].propose(Account.deposit(1))])
        self.assertEqual(self.nodes[1].metrics().problems, ())
        self.cluster.error(self.deploy(2).propose(Account.deposit(1)), zc.CallFailed)
        self.assertRegex(problems_of(self.cluster.leader(), "fields_unusable")[""], "cannot use (amounts|euros)$")

    @pytest.mark.slow
    def test_advice_for_unusable_data_brings_back_a_release_that_has_failed(self) -> None:
        self.deploy_a_bug(2, "rename")
        self.cluster.error(self.deploy(2).propose(Account.deposit(1)), zc.CallFailed)
        self.install(2, "bug", "rename")
        (problem,) = (each for each in self.cluster.leader().metrics().problems if each.kind == "fields_unusable")
        self.assertIn("probation = 0", problem.remedy)
        self.assertIs(self.deploy(2, "bug", "rename", probation=0), self.cluster.leader())

    @pytest.mark.slow
    def test_advice_is_still_to_go_forward_when_a_failed_release_returns_after_a_rollback(self) -> None:
        self.deploy_a_bug(2, "rename")
        self.propose(Account.pad(0), self.deploy(2))
        again = self.install(2, "bug", "rename")
        self.cluster.run(2, step=0.05)
        (problem,) = (each for each in again.metrics().problems if each.kind == "release_failed")
        self.assertRegex(problem.remedy, "^go forward.* migrations rename,")

    def test_result_that_an_old_member_cannot_decode_is_explained_by_the_releases(self) -> None:
        self.deploy(2, "rename", BalanceAsText)
        old = self.nodes[1]
        for query in (self.json_call(old, {"balance": {}}, is_query=True), old.query(Account.balance())):
            self.assertRegex(str(self.cluster.error(query, zc.ConversionError)), "got str; .*release.* node 1")

    @pytest.mark.slow
    def test_member_with_an_earlier_release_is_ready_and_names_the_methods_that_do_not_work(self) -> None:
        for node_id, traits in ((2, [Notes]), (2, []), (3, ["later"]), (2, [Notes])):
            self.deploy(node_id, *traits, probation=0)
            self.propose(Account.deposit(1))
        self.cluster.error(self.nodes[2].propose(Notes.note()), zc.UnknownCall)
        found = [problems_of(self.nodes[each], "methods_unknown") for each in (1, 2, 3)]
        self.assertEqual(found, [{}, {"": "has methods that the leading release lacks: note"}, {}])


class DatabaseTests(FieldsTests):
    """Only SQL has additive migrations, and without one a stale release waits for every voter."""

    base = Database

    @pytest.mark.slow
    def test_stale_release_waits_for_a_silent_voter_and_keeps_its_low_rank(self) -> None:
        self.deploy(1, "notes", probation=0)
        self.assert_runs_commands_after_ten_seconds(self.leave_alone("stale"))
        self.assertEqual(self.ready(), [2, 3])
        term, better = self.cluster.leader().term, self.install(1, "notes")
        self.assertEqual((self.ready(), better.is_leader, better.term), ([1, 2, 3], True, term + 1))

    @pytest.mark.slow
    def test_stale_release_is_an_ordinary_one_once_all_voters_have_it(self) -> None:
        self.deploy(1, "notes", probation=0)
        self.assert_runs_commands_after_ten_seconds(self.leave_alone("stale"))
        self.install(1, "stale")
        self.assertEqual((self.ready(), release_of(self.nodes[2]).is_stale), ([1, 2, 3], False))

    @pytest.mark.slow
    def test_stale_release_runs_no_migration_while_a_voter_is_silent(self) -> None:
        self.deploy(1, "notes", probation=0)
        leader = self.leave_alone("cents")
        self.cluster.run(11, step=0.1)  # longer than the 10 s for which commands are deferred
        self.cluster.error(leader.propose(Account.pad(0), timeout=1), MemberUnfit)

        self.propose(Account.deposit(1), self.deploy(1, "notes"))
        self.assertEqual((self.nodes[1].is_leader, release_of(leader).pending), (True, ("cents",)))
