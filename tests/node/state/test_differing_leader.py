"""A leader that knows that its state differs from a majority's hands over, and no handover prefers such a member."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.node_cluster import log_lines, parts, propose_all
from tests.node._helpers import UpgradeTestCase
from zlayer_consensus import Application, ConsensusConfig
from zlayer_consensus.raft import TimeoutNowReply, _election

DEFAULTS = ConsensusConfig()


def add(factor: int, state: dict[str, int], amount: int) -> int:
    state["total"] += factor * amount
    return state["total"]


GOOD: Application = function_application({"total": 0}, partial(add, 1))
BAD: Application = function_application({"total": 0}, partial(add, 2))


class DifferingTestCase(UpgradeTestCase):
    def start(self, *ids: int) -> None:
        """Start a cluster in which node 1 leads."""
        self.lines = log_lines(self)
        self.install(GOOD)
        self.nodes = self.cluster.nodes
        self.cluster.step = 0.02
        self.cluster.result(self.cluster.bootstrap(*ids).transfer_leadership(1))
        self.compare()

    def compare(self) -> None:
        """Change the state, and let the members compare it."""
        self.cluster.result(self.cluster.leader().propose(1))
        self.run_for(DEFAULTS.digest_interval + 3)

    def run_for(self, seconds: float) -> None:
        self.cluster.run(seconds, step=0.05)

    def corrupt(self, node_id: int, amount: int = 100) -> None:
        self.nodes[node_id].machine.state["total"] += amount

    def leader_id(self) -> int:
        return self.cluster.leader().node_id

    def attempts(self) -> list[int]:
        """Return the targets of the handovers so far."""
        return [int(line.split()[-1]) for line in self.lines if "and hands over to node" in line]

    def ignore_transfers(self, *ids: int) -> set[int]:
        """Let these nodes confirm a TimeoutNow, and do nothing; return their ids, which the test may change."""
        ignoring = set(ids)
        original = _election.on_timeout_now

        def on_timeout_now(state: Any, token: Any, sender: int, message: Any) -> None:
            if state.node_id in ignoring:
                state.reply(token, TimeoutNowReply(state.term))
            else:
                original(state, token, sender, message)

        self.patch(_election, "on_timeout_now", on_timeout_now)
        return ignoring


class HandoverTests(DifferingTestCase):
    def test_leader_that_finds_that_it_differs_hands_over_once_and_says_why(self) -> None:
        self.start(1, 2, 3)
        term = self.nodes[1].metrics().term
        self.corrupt(1)
        self.compare()

        self.assertEqual((self.leader_id(), self.nodes[2].metrics().term), (2, term + 1))
        self.assertEqual(self.cluster.result(self.nodes[3].propose(1)), 3)
        self.assertRegex(
            "\n".join(self.lines),
            r"warn node 1 differs from a majority of the voters after entry \d+, and hands over to node 2",
        )
        self.compare()
        self.assertEqual(self.attempts(), [2])

    def test_member_that_differs_is_elected_for_its_log_and_hands_over_while_the_old_leader_is_silent(self) -> None:
        self.start(1, 2, 3)
        self.replace(3, BAD)
        self.compare()
        self.cluster.network.partition([self.cluster.address(1)], [self.cluster.address(2)])
        self.assertEqual(self.cluster.result(self.nodes[1].propose(1)), 3)  # so node 3 counts for the quorum

        self.cluster.isolate(self.nodes[1])
        self.cluster.until(lambda: self.nodes[3].is_leader)
        self.cluster.until(lambda: self.nodes[2].is_leader, seconds=DEFAULTS.control_timeout)
        self.assertEqual(self.cluster.result(self.nodes[2].propose(1)), 4)


@pytest.mark.slow
class ConditionTests(DifferingTestCase):
    def test_member_that_differs_still_votes(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        self.cluster.network.partition([self.cluster.address(1)], [self.cluster.address(3)])
        self.cluster.result(self.nodes[1].propose(1))

        self.cluster.crash(1)
        self.assertEqual((self.leader_id(), self.attempts()), (2, []))

    def test_commands_that_are_proposed_during_the_handover_are_applied_once(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(1)
        calls: list[Deferred[int]] = []
        while not self.nodes[2].is_leader and not self.nodes[3].is_leader:
            self.assertLess(len(calls), 1000)
            calls.append(self.nodes[3].propose(1))
            self.cluster.run(0.02)

        for call in calls:
            self.cluster.result(call)
        self.assertEqual(self.cluster.result(self.nodes[3].propose(0)), 1 + len(calls))

    def test_target_has_the_digest_of_the_majority(self) -> None:
        self.start(1, 2, 3, 4, 5)
        self.corrupt(1)
        self.corrupt(2)
        self.compare()
        self.assertEqual((self.leader_id(), self.attempts()), (3, [3]))

    def test_voter_that_has_restarted_since_the_comparison_is_no_target(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        self.cluster.result(self.nodes[2].shutdown())
        _ = self.nodes[1].transfer_leadership(3).addErrback(lambda _unconfirmed: None)
        self.cluster.until(lambda: self.nodes[3].is_leader)
        self.cluster.crash(1)

        self.replace(2, GOOD)
        self.compare()
        self.assertEqual((self.leader_id(), self.attempts()), (3, []))

    def test_leader_goes_on_until_a_voter_has_disk_space(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        for node_id in (1, 2):
            self.patch(parts(self.nodes[node_id]).driver, "disk_full", lambda full: None)  # the monitor sees space
            parts(self.nodes[node_id]).core.space(True, self.cluster.clock.seconds())
        self.run_for(30)
        self.assertEqual((self.leader_id(), self.attempts()), (3, []))

        parts(self.nodes[2]).core.space(False, self.cluster.clock.seconds())
        self.run_for(3)
        self.assertEqual((self.leader_id(), self.attempts()), (2, [2]))

    def test_leader_goes_on_until_a_voter_has_applied_its_log(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        resume = parts(self.nodes[2]).pauses.pause()
        self.cluster.result(propose_all(self.nodes[1], [1] * (DEFAULTS.replication_lag_threshold + 1)))
        self.cluster.result(self.nodes[1].transfer_leadership(3))
        self.cluster.isolate(self.nodes[1])

        self.run_for(5)
        self.cluster.result(self.nodes[3].propose(1))
        self.assertEqual((self.leader_id(), self.attempts()), (3, []))

        resume()
        self.run_for(2)
        self.assertEqual(self.leader_id(), 2)

    def test_nothing_happens_with_two_voters_even_if_a_learner_takes_a_side(self) -> None:
        self.start(1, 2)
        self.cluster.result(self.nodes[1].add_learner(3, self.cluster.make(3).peer_address))
        self.corrupt(1)
        self.compare()
        self.compare()
        self.assertIn("differs from", "\n".join(self.lines))
        self.assertEqual((self.leader_id(), self.attempts()), (1, []))

    def test_nothing_happens_if_all_three_voters_differ(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(1, 100)
        self.corrupt(2, 200)
        self.compare()
        self.assertIn("3 different digests", "\n".join(self.lines))
        self.assertEqual((self.leader_id(), self.attempts()), (1, []))

    def test_member_that_agrees_again_keeps_the_leadership(self) -> None:
        self.start(1, 2, 3)
        self.corrupt(3)
        self.compare()
        self.corrupt(3, -100)
        self.compare()

        self.cluster.result(self.nodes[1].transfer_leadership(3))
        self.compare()
        self.assertEqual((self.leader_id(), self.attempts()), (3, []))

    def test_correct_member_hands_over_to_a_bad_majority_unless_it_does_not_compare(self) -> None:
        self.start(1, 2, 3)
        for node_id in (2, 3):
            self.replace(node_id, BAD)
        self.compare()
        self.assertEqual(self.leader_id(), 2)
        self.cluster.result(self.nodes[2].transfer_leadership(1))
        self.run_for(5)
        self.assertEqual(self.leader_id(), 2)

        self.replace(1, GOOD, digest_interval=0)
        self.cluster.settle()
        self.cluster.result(self.nodes[2].transfer_leadership(1))
        self.compare()
        self.compare()
        self.assertEqual((self.leader_id(), self.cluster.result(self.nodes[2].propose(0))), (1, 4))


@pytest.mark.slow
class FailedTransferTests(DifferingTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(1, 2, 3)
        self.corrupt(1)
        self.cluster.result(self.nodes[1].propose(1))

    def next_attempt(self) -> float:
        """Wait for another attempt; return its time on the manual clock, in maximum election timeouts."""
        count = len(self.attempts())
        self.cluster.until(lambda: len(self.attempts()) > count, seconds=200)
        return float(self.cluster.clock.seconds() / DEFAULTS.election_timeout_max)

    def test_pause_grows_up_to_a_limit(self) -> None:
        self.ignore_transfers(2, 3)
        self.cluster.step = 0.1
        times = [self.next_attempt() for _ in range(7)]
        pauses = [round(later - earlier) - 1 for earlier, later in pairwise(times)]  # a transfer lasts one timeout
        self.assertEqual(pauses, [3, 6, 12, 24, 48, 48])

    def test_commands_are_applied_during_the_pause_and_the_next_attempt_has_another_target(self) -> None:
        self.ignore_transfers(2)
        self.next_attempt()
        self.cluster.result(self.nodes[3].propose(1))
        self.assertEqual((self.leader_id(), self.attempts()), (1, [2]))
        self.assertIn("node 1 could not hand over, and tries again in 9 s", "\n".join(self.lines))

        self.next_attempt()
        self.run_for(1)
        self.assertEqual((self.leader_id(), self.attempts()), (3, [2, 3]))

    def test_pause_outlasts_the_term(self) -> None:
        ignoring = self.ignore_transfers(2)
        first = self.next_attempt()
        self.run_for(DEFAULTS.election_timeout_max + 0.5)
        ignoring.clear()
        for node_id in (2, 1):
            self.cluster.result(self.cluster.leader().transfer_leadership(node_id))
        self.assertGreaterEqual(self.next_attempt() - first, 4)

    def test_leader_that_gets_the_leadership_back_takes_commands_before_it_hands_over_again(self) -> None:
        first = self.next_attempt()
        self.cluster.until(lambda: self.nodes[2].is_leader)
        self.cluster.result(self.cluster.leader().transfer_leadership(1))
        self.assertGreaterEqual(self.next_attempt() - first, 1)

    def test_node_can_stop_during_the_transfer(self) -> None:
        self.ignore_transfers(2, 3)
        self.next_attempt()
        self.cluster.stop(1)
        self.assertIn(self.leader_id(), (2, 3))


@pytest.mark.slow
class OtherHandoverTests(DifferingTestCase):
    """Node 2 would be the target, because it has the lower id."""

    def setUp(self) -> None:
        super().setUp()
        self.start(1, 2, 3)
        self.corrupt(2)
        self.compare()

    def test_leader_that_stops_avoids_the_member_that_differs(self) -> None:
        self.cluster.stop(1)
        self.assertEqual((self.leader_id(), self.attempts()), (3, []))

    def test_member_that_has_missed_a_comparison_is_still_avoided(self) -> None:
        self.cluster.isolate(self.nodes[2])
        self.compare()
        self.cluster.network.heal()
        self.cluster.settle()
        self.assertEqual(self.cluster.result(self.nodes[1].transfer_leadership()), 3)

    def test_member_that_agrees_again_is_no_longer_avoided(self) -> None:
        self.corrupt(2, -100)
        self.compare()
        self.assertEqual(self.cluster.result(self.nodes[1].transfer_leadership()), 2)
