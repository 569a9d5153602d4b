"""Tests for the failures that count against a release on probation, and for how many are too many."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.deploys import Account, Database, DeployTestCase, release_of
from tests.kits.storage.executor import HeldExecutor
from zlayer_consensus._encoding.typed import TypedCodec
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import Sample
from zlayer_consensus.contrib.replicated._node._failure_shares import AT_ONE_MEMBER, fails_too_often, updated_shares
from zlayer_consensus.errors import ConversionError, is_too_large
from zlayer_consensus.status import ReleaseStatus


@pytest.mark.parametrize(
    ("calls", "tolerated", "share"),
    [(5, 4, 0), (5, 4, 0.29), (11, 9, 0), (110, 12, 0), (105, 40, 0.1), (31, 30, 0.4), (350, 271, 0.5)],
)
def test_release_fails_at_one_failure_more_than_is_tolerated(calls: int, tolerated: int, share: float) -> None:
    """The tolerated failures are ``9 + 3 * share * calls``, where the former ``share`` counts as 0.01 at least.

    ``3 * share`` is limited to halfway between ``share`` and 1. The first five calls must not all fail, unless
    ``share`` is 0.3 or more.
    """
    assert [fails_too_often(calls, tolerated + more, Sample(share, 100)) for more in (0, 1)] == [False, True]


@pytest.mark.parametrize(("calls", "share"), [(4, 0), (5, 0.3), (1000, 1)])
def test_all_calls_may_fail_if_they_are_few_or_have_failed_before(calls: int, share: float) -> None:
    assert not fails_too_often(calls, calls, Sample(share, 100))


@pytest.mark.parametrize(("share", "calls", "expected"), [(0.5, 2, True), (1, 4, True), (0.333, 15, False)])
def test_first_calls_may_all_fail_only_after_five_former_failures(share: float, calls: int, expected: bool) -> None:
    assert fails_too_often(5, 5, Sample(share, calls)) == expected


def test_lucky_sample_does_not_fail_a_release_that_meets_the_old_bug_as_often_as_ever() -> None:
    # The one failure in 31 calls counts as 2 in 32. So 9 + 3 * 2 / 32 * 169 = 40.7 failures are tolerated.
    assert [fails_too_often(169, failures, Sample(0.032, 31)) for failures in (25, 40, 41)] == [False, False, True]


@pytest.mark.parametrize(("former_calls", "tolerated"), [(5, 100), (50, 900)])
def test_few_calls_that_have_all_failed_excuse_only_so_many_more(former_calls: int, tolerated: int) -> None:
    verdicts = [fails_too_often(calls, calls, Sample(1, former_calls)) for calls in (tolerated, tolerated + 20)]
    assert verdicts == [False, True]


@pytest.mark.parametrize(
    ("recorded", "reported", "is_complete", "expected"),
    [
        pytest.param((1, 1), [(1, 1), (0, 9)], False, 0.1, id="few calls are added up"),
        pytest.param((1, 100), [(1, 100), (0, 900)], True, 0.1, id="one member counts as much as its calls"),
        pytest.param((0.1, 1000), [(1, 100)], True, 0.1, id="the other has restarted"),
        pytest.param((0.5, 1800), [(1, 900)], False, 0.5, id="the other has the next release"),
        pytest.param((0.5, 100), [(0, 450)], False, 0.1, id="the one with the failures is missing"),
        pytest.param((0.5, 100), [(0, 900)], True, 0, id="the bug is fixed"),
        pytest.param((1, 600), [(0, 100)], True, 0, id="an outage is over"),
        pytest.param((1, 600), [(0, 100)], False, 0.857, id="an outage may go on at the one that is missing"),
        pytest.param((0.1, 1000), [(1, 500)], True, 1, id="the method has ceased to work"),
        pytest.param((0.5, 100), [(0, 3)], True, 0.5, id="all have restarted"),
        pytest.param((0.1, 100), [(1, 5)], True, 0.1, id="a few failures after a restart"),
        pytest.param((0.1, 100), [(1, 30)], True, 0.25, id="more of them than before"),
        pytest.param((0.1, 600), [(0.11, 900)], True, 0.1, id="noise"),
    ],
)
def test_recorded_share_changes_only_with_enough_evidence(
    recorded: Any, reported: Any, is_complete: bool, expected: float
) -> None:
    reports = [ReleaseStatus("a", failure_shares={"m": share}, recent_calls={"m": calls}) for share, calls in reported]
    assert updated_shares({"m": Sample(*recorded)}, reports, is_complete)["m"].share == expected


def test_highest_share_of_a_member_is_kept_until_all_voters_contradict_it() -> None:
    def highest(recorded: Any, is_complete: bool, *reported: tuple[float, int]) -> tuple[Any, float]:
        reports = [ReleaseStatus("a", failure_shares={"m": part}, recent_calls={"m": n}) for part, n in reported]
        found = updated_shares(recorded, reports, is_complete)
        assert updated_shares(found, reports, is_complete) == found
        return found, found.get("m" + AT_ONE_MEMBER, Sample()).share

    assert highest({}, True, (0.1, 200), (0.1, 900), (1, 3))[1] == 0
    recorded, share = highest({}, True, (0.4, 200), (0, 900))
    assert [share, *(highest(recorded, each, (0, 900))[1] for each in (False, True))] == [0.4, 0.4, 0]


@pytest.mark.parametrize(("value", "expected"), [([b""] * 11, True), ([bytes(1 << 20)] * 9, True), ([1], False)])
def test_value_is_too_large_by_its_items_or_bytes_but_not_by_its_type(value: Any, expected: bool) -> None:
    codec = TypedCodec(list[bytes], "result", max_items=10, max_depth=5, conversions=None, max_bytes=100)
    with pytest.raises(ConversionError) as raised:
        codec.encode(value)
    assert is_too_large(raised.value) == expected


def test_value_is_not_too_large_because_a_constructor_says_so() -> None:
    @dataclass
    class Order:
        count: int

        def __post_init__(self) -> None:
            if self.count > 5:
                raise ValueError("an order has at most 5 items")

    order = Order(5)
    order.count += 1
    with pytest.raises(ConversionError, match="at most 5 items") as raised:
        zc.declare_raft_types(Order).encode_request(order)
    assert not is_too_large(raised.value)


class OtherParameters:
    @replicated.command
    def deposit(self, amount: int) -> None:
        pass

    @replicated.query
    def balance(self, currency: str) -> int:
        return 0


class BrokenSchedule:
    @replicated.command(every=1)
    def sweep(self) -> None:
        raise KeyError


@dataclass
class Offer:
    euros: int

    def __post_init__(self) -> None:
        pass


class Offers:
    @replicated.query
    def is_fair(self, offer: Offer) -> bool:
        return offer.euros > 0


class Bids:
    @replicated.command
    def bid(self, offers: list[Offer], day: date) -> None:
        pass


class BidsWithNote:
    @replicated.command
    def bid(self, offers: list[Offer], day: date, note: str = "") -> None:
        pass


class BidsByWeek:
    @replicated.command
    def bid(self, offers: list[Offer], day: int) -> None:
        pass


BID: dict[str, Any] = {"offers": [{"euros": 1}], "day": "2030-01-01"}


class Reminders:
    @replicated.command
    def remind(self: Any, number: int) -> None:
        self.timers.set(Reminders.remind(number), after=5)


class FieldsTests(DeployTestCase):
    def failure_of(self, node: zc.ConsensusNode) -> str:
        self.cluster.run(0.3)
        return release_of(node).failure

    @pytest.mark.slow
    def test_nine_calls_that_meet_an_old_bug_do_not_fail_a_release_and_ten_do(self) -> None:
        new = self.deploy(2, "good")
        self.assertEqual(self.failures([new.propose(Account.deposit(each)) for each in [0] * 4 + [1] + [0] * 5]), 9)
        self.assertEqual(self.failure_of(new), "")
        self.failures([new.propose(Account.deposit(0))])
        self.assertIn("deposit has failed in 10 of 11 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_share_of_a_query_outlives_all_members(self) -> None:
        queries = [Account.balance(each % 5) for each in range(100)]
        self.failures([self.nodes[1].query(each) for each in queries])
        self.cluster.run(0.5)
        for node_id in (1, 2, 3):
            self.install(node_id, kill=True)
        new = self.deploy(1, "good")
        self.assertEqual(self.failures([new.query(each) for each in queries]), len(queries) // 5)
        self.assertEqual((self.failure_of(new), release_of(new).is_on_probation), ("", True))

    def assert_old_failures_at_node_2_excuse_nothing(self, first: int, restarted: int = 0) -> None:
        self.assertEqual(self.failures([self.nodes[2].query(Account.balance(0)) for _ in range(100)]), 100)
        for _ in range(6):
            self.assertEqual(self.failures([self.nodes[1].query(Account.balance()) for _ in range(200)]), 0)
        self.cluster.run(12, step=0.05)
        if restarted:
            self.deploy(restarted)
            self.cluster.run(12, step=0.05)
        new = self.deploy(first, "bug")
        self.failures([new.query(Account.balance()) for _ in range(10)])
        self.assertIn("balance has failed in 5 of 5 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_old_failures_at_a_follower_excuse_nothing_if_the_leader_is_deployed_first(self) -> None:
        self.assert_old_failures_at_node_2_excuse_nothing(first=1)

    @pytest.mark.slow
    def test_old_failures_at_a_follower_excuse_nothing_if_it_is_deployed_first(self) -> None:
        self.assert_old_failures_at_node_2_excuse_nothing(first=2)

    @pytest.mark.slow
    def test_old_failures_at_a_follower_excuse_nothing_if_the_leader_has_restarted_since(self) -> None:
        self.assert_old_failures_at_node_2_excuse_nothing(first=3, restarted=1)

    @pytest.mark.slow
    def test_good_release_passes_at_the_one_member_whose_callers_meet_an_old_bug(self) -> None:
        queries = [Account.balance(int(each % 5 >= 2)) for each in range(200)]
        self.assertEqual(self.failures([self.nodes[2].query(each) for each in queries]), len(queries) * 2 // 5)
        for node_id in (1, 3) * 4:
            self.failures([self.nodes[node_id].query(Account.balance()) for _ in range(200)])
        self.cluster.run(12, step=0.05)
        new = self.deploy(2, "good")
        self.assertEqual(self.failures([new.query(each) for each in queries]), len(queries) * 2 // 5)
        self.assertEqual((self.failure_of(new), release_of(new).is_on_probation), ("", True))

    @pytest.mark.slow
    def test_method_that_has_often_failed_may_not_fail_always(self) -> None:
        self.failures([self.nodes[1].propose(Account.deposit(each)) for each in [0, 0, 1, 1, 1] * 20])
        new = self.deploy(2, "bug")
        self.failures([new.propose(Account.deposit(1)) for _ in range(40)])
        self.assertIn("in 31 of 31 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_outage_that_good_releases_have_ended_excuses_no_broken_one(self) -> None:
        for _ in range(6):
            self.assertEqual(self.failures([self.nodes[1].propose(Account.deposit(0)) for _ in range(100)]), 100)
        for good in ("first", "second"):
            for node_id in (2, 3, 1):
                self.deploy(node_id, good)
                self.cluster.run(1)
            self.assertEqual(self.failures([self.nodes[1].propose(Account.deposit(1)) for _ in range(150)]), 0)
            self.cluster.run(12, step=0.05)
        new = self.deploy(2, "bug")
        self.failures([new.propose(Account.deposit(1)) for _ in range(45)])
        self.assertIn("deposit has failed in 5 of 5 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_single_former_failure_does_not_excuse_a_method_that_always_fails(self) -> None:
        self.assertEqual(self.failures([self.nodes[1].propose(Account.deposit(0))]), 1)
        new = self.deploy(2, "bug")
        self.failures([new.propose(Account.deposit(1)) for _ in range(10)])
        self.assertIn("in 5 of 5 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_single_former_failure_does_not_excuse_a_method_that_has_worked_only_once(self) -> None:
        self.assertEqual(self.failures([self.nodes[1].propose(Account.deposit(0))]), 1)
        new = self.deploy(2, "good")
        self.failures([new.propose(Account.deposit(each)) for each in [1] + [0] * 50])
        self.assertIn("in 40 of 41 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_timer_counts_once_however_often_it_is_tried(self) -> None:
        new = self.deploy(2, "good")
        self.propose(Account.deposit_soon(0))
        self.cluster.run(17, step=0.1)  # long enough for five attempts
        self.assertEqual((new.metrics().methods["deposit"].failed, self.failure_of(new)), (5, ""))

    def deploy_after_timers(self, *releases: str) -> str:
        """Set timers of a method that these releases lack; return the failure of the last, which meets them."""
        new = self.deploy(2, Reminders)
        self.failures([new.propose(Reminders.remind(each)) for each in range(5)])
        for node_id, each in zip((3, 1), releases, strict=False):
            new = self.deploy(node_id, each)
        self.cluster.run(6, step=0.1)
        return self.failure_of(new)

    @pytest.mark.slow
    def test_timers_of_a_method_that_the_release_has_removed_count(self) -> None:
        self.assertIn("remind has failed in 5 of 5 calls", self.deploy_after_timers("good"))

    @pytest.mark.slow
    def test_timers_that_the_former_release_could_not_run_either_do_not_count(self) -> None:
        self.assertEqual(self.deploy_after_timers("former", "good"), "")

    @pytest.mark.slow
    def test_each_run_of_a_schedule_counts(self) -> None:
        new = self.deploy(2, BrokenSchedule)
        self.cluster.run(7, step=0.1)
        self.assertIn("sweep has failed in 5 of 5 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_changes_that_are_too_large_do_not_count(self) -> None:
        new = self.deploy(2, "good")
        self.assertEqual(self.failures([new.propose(Account.pad(9 << 20)) for _ in range(5)]), 5)
        self.assertEqual(self.failure_of(new), "")

    def test_only_undecodable_calls_that_the_former_release_would_have_accepted_count(self) -> None:
        new = self.deploy(2, OtherParameters)
        wrong: list[dict[str, Any]] = [{"deposit": {"euros": 1}}, {"balance": {"heirs": "x"}}, {"typo": {}}]
        self.assertEqual(self.failures(self.client_query(new, each) for each in wrong * 5), len(wrong) * 5)
        self.assertEqual(self.failure_of(new), "")
        self.failures(self.client_query(new, {"balance": {}}) for _ in range(5))
        self.assertIn("balance has failed in 5 of 5 calls, last with UnknownCall", self.failure_of(new))

    def assert_only_valid_bids_count(self, trait: Any) -> None:
        self.deploy(2, Bids)
        new = self.deploy(3, trait)
        wrong = [{}, BID | {"day": "never"}, BID | {"offers": [{"euros": "1"}]}, BID | {"offers": [1]}, BID | {"x": 1}]
        self.assertEqual(self.failures([self.json_call(new, {"bid": each}) for each in wrong * 5]), len(wrong) * 5)
        self.assertEqual(self.failure_of(new), "")
        self.failures([self.json_call(new, {"bid": BID}) for _ in range(5)])
        self.assertIn("bid has failed in 5 of 5 calls", self.failure_of(new))

    @pytest.mark.slow
    def test_json_for_a_changed_method_counts_only_if_it_has_the_former_types(self) -> None:
        self.assert_only_valid_bids_count(BidsByWeek)

    @pytest.mark.slow
    def test_json_for_a_removed_method_counts_only_if_it_has_the_former_types(self) -> None:
        self.assert_only_valid_bids_count("without_bids")

    @pytest.mark.slow
    def test_json_that_a_validator_refuses_does_not_count(self) -> None:
        self.deploy(2, Bids)
        new = self.deploy(3, BidsWithNote)
        self.patch(Offer, "__post_init__", lambda offer: int("too low"))
        self.assertEqual(self.failures([self.json_call(new, {"bid": BID}) for _ in range(5)]), 5)
        self.assertEqual(self.failure_of(new), "")

    @pytest.mark.slow
    def test_large_malformed_calls_of_a_changed_method_do_not_count(self) -> None:
        new = self.deploy(2, OtherParameters)
        self.assertEqual(self.failures(self.client_query(new, {"balance": {"x": bytes(20_000)}}) for _ in range(5)), 5)
        self.assertEqual(self.failure_of(new), "")

    @pytest.mark.slow
    def test_bug_in_the_constructor_of_an_argument_counts(self) -> None:
        self.deploy(2, Offers)
        new = self.deploy(3, Offers, "later")
        self.patch(Offer, "__post_init__", lambda offer: offer.typo)
        for euros, has_failed in (("malformed", False), (1, True)):
            calls = (self.client_query(new, {"is_fair": {"offer": {"euros": euros}}}) for _ in range(5))
            self.assertEqual((self.failures(calls), bool(self.failure_of(new))), (5, has_failed))

    @pytest.mark.slow
    def test_calls_that_fail_because_another_one_hangs_count_only_if_none_has_worked(self) -> None:
        for node_id, first, has_failed in ((2, 1, False), (3, -1, True)):
            new = self.deploy(node_id, f"release{node_id}")
            # Five failures would fail the release, if they counted.
            self.assertGreater(self.failures(new.propose(Account.pad(each)) for each in [first, -1] + [1] * 11), 4)
            self.assertEqual(bool(self.failure_of(new)), has_failed)


class DatabaseTests(FieldsTests):
    base = Database

    @pytest.mark.slow
    def test_results_that_are_too_large_do_not_count(self) -> None:
        new = self.deploy(2, "good")
        self.assertEqual(self.failures([new.query(Account.echo(b"x", 9 << 20)) for _ in range(5)]), 5)
        self.assertEqual(self.failure_of(new), "")

    @pytest.mark.slow
    def test_queries_that_time_out_while_they_wait_for_a_thread_do_not_count(self) -> None:
        new, thread = self.deploy(2, "good"), HeldExecutor()
        new.machine._jobs._query_threads[:] = [thread]
        self.assertEqual(self.failures([new.query(Account.balance(), timeout=6) for _ in range(20)]), 20)
        thread.release_all()
        new.machine._jobs._query_threads.clear()
        self.assertEqual((self.failure_of(new), new.metrics().methods["balance"].failed), ("", 0))
