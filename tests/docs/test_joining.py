"""The example of docs/operate/members.rst on a simulated cluster; tests/processes/test_joining.py runs its program."""

from __future__ import annotations

import itertools
import json
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
from treq.testing import StubTreq
from twisted.internet.defer import Deferred, fail, gatherResults
from twisted.internet.task import deferLater
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.examples import example
from tests.kits.simulated_nodes.disasters import back_up, restore
from tests.kits.simulated_nodes.node_cluster import DiskCluster
from zlayer_consensus import ConsensusError, ConsensusNode, DomainError
from zlayer_consensus.errors import MembershipRefused
from zlayer_consensus.testing import Cluster

fleet = example("fleet")
SECRET = "the-secret-of-the-members"


class FleetTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(Cluster(fleet.application, 1))

    def add_token(self, token: str) -> None:
        self.cluster.propose(fleet.AddToken(fleet.hash_of(token)))

    def register(self, address: str) -> Any:
        self.add_token("token")
        return self.cluster.propose(fleet.Register(fleet.hash_of("token"), address))

    def grow(self, count: int) -> None:
        """Start and register further nodes, and give the leader time to act."""
        for _ in range(count):
            node = self.cluster.start_node()
            self.assertEqual(self.register(node.peer_address), node.node_id)
        self.cluster.advance(3)

    def assert_members(self, voters: set[int], learners: set[int]) -> None:
        members = self.cluster.members()
        self.assertEqual((members.voter_ids, members.learner_ids), (voters, learners))


class GrowthTests(FleetTestCase):
    def test_number_of_voters_is_odd_and_five_at_most(self) -> None:
        counts = []
        for _ in range(6):
            self.grow(1)
            members = self.cluster.members()
            counts.append((len(members.voter_ids), len(members.learner_ids)))
        self.assertEqual(counts, [(1, 1), (3, 0), (3, 1), (5, 0), (5, 1), (5, 2)])

    def test_silent_members_are_neither_demoted_nor_removed(self) -> None:
        self.grow(2)
        self.grow(1)
        self.cluster.crash(1)
        self.cluster.crash(4)
        self.cluster.wait_for_leader()
        self.cluster.skip(fleet.REGISTRATION_MS / 1000 + 60)
        self.assert_members({1, 2, 3}, {4})

    def test_dead_learner_gets_no_vote_and_does_not_keep_others_from_getting_one(self) -> None:
        self.grow(1)
        self.cluster.crash(2)
        self.grow(1)
        self.assert_members({1}, {2, 3})
        self.grow(1)
        self.assert_members({1, 3, 4}, {2})

    def test_learner_takes_the_place_of_a_dead_voter_that_an_operator_demotes(self) -> None:
        self.grow(2)
        self.grow(1)
        self.cluster.crash(3)
        self.cluster.remove_member(3, retain=True)
        self.cluster.advance(3)
        self.assert_members({1, 2, 4}, {3})

    def test_healthy_voter_that_an_operator_demotes_is_promoted_again(self) -> None:
        self.grow(2)
        self.cluster.remove_member(3, retain=True)
        self.cluster.advance(3)
        self.assert_members({1, 2, 3}, set())

    def test_removed_node_is_not_added_again_although_it_is_still_registered(self) -> None:
        self.grow(1)
        self.cluster.crash(2)
        self.cluster.remove_member(2)
        self.cluster.advance(3)
        self.assert_members({1}, set())

    def warnings_after_registration(self, seconds: float) -> int:
        with capturedLogs() as events:
            self.register("nowhere:7000")
            self.cluster.advance(seconds)
        return sum("Node 2 is registered, but cannot be added" in formatEvent(each) for each in events)

    def test_node_that_never_starts_is_logged_and_forgotten(self) -> None:
        self.assertEqual(self.warnings_after_registration(20), 1)

        self.cluster.skip(fleet.REGISTRATION_MS / 1000)
        self.assertEqual(self.cluster.read_state(lambda state: state), fleet.Fleet(next_id=3))

    def test_refusal_is_logged_once_a_minute_although_its_text_changes(self) -> None:
        """If a host is down, the text has the seconds that were left for the connection."""
        refusals = (fail(MembershipRefused("unreachable", f"attempt {each}")) for each in itertools.count())
        self.patch(self.cluster.node(), "add_member", lambda *_arguments, **_options: next(refusals))
        self.assertEqual(self.warnings_after_registration(90), 2)


class JoinRouteTests(FleetTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.program = example("fleet_node")
        secret = Path(self.mktemp())
        secret.write_text(SECRET)
        self.patch(self.program, "SECRET", secret)

    def send(self, token: bytes, address: bytes = b"new:7000", at: int = 1) -> Deferred[tuple[int, str]]:
        """Send a request to join; the Deferred fires with the status and the body."""
        client: Any = StubTreq(self.program.join_resource(self.cluster.node(at)))
        responses: list[Any] = []
        headers = {b"Authorization": b"Bearer " + token}
        _ = client.post("http://member/", address, headers=headers).addBoth(responses.append)

        async def read() -> tuple[int, str]:
            while not responses:
                await deferLater(self.cluster.clock, 0.01)
                client.flush()
            [response] = responses
            return response.code, await response.text()

        return Deferred.fromCoroutine(read())

    def status_for(self, token: bytes, address: bytes = b"new:7000", at: int = 1) -> int:
        status, body = self.cluster.wait(self.send(token, address, at))
        self.assertEqual(SECRET in body, status == 200)
        return status

    def test_used_token_is_refused_even_if_the_same_node_repeats_its_request(self) -> None:
        self.add_token("a")
        self.assertEqual([self.status_for(b"a"), self.status_for(b"a")], [200, 403])

    def test_only_one_of_two_nodes_that_race_with_a_token_gets_the_secret(self) -> None:
        self.grow(2)
        self.add_token("a")
        changes: list[Any] = []
        self.cluster.node().on_state_change(changes.append)

        racing = [self.send(b"a", b"x:7000", at=2), self.send(b"a", b"y:7000", at=3)]
        responses = self.cluster.wait(gatherResults(racing))
        self.assertEqual(sorted((status, SECRET in body) for status, body in responses), [(200, True), (403, False)])
        self.assertEqual(len(changes), 2, "both requests have to pass the first check")

    def test_wrong_token_or_address_writes_nothing_to_the_log(self) -> None:
        self.add_token("a")
        last = self.cluster.node().metrics().last
        for token in (b"", b"b", b"\xff", fleet.hash_of("a").encode()):
            self.assertEqual(self.status_for(token), 403)
        for address in (b"", b"new", b"http://new:7000", b"new:7000\n", b"\xff:7000", b"new:65536"):
            self.assertEqual(self.status_for(b"a", address), 400)
        self.assertEqual(self.cluster.node().metrics().last, last)

    def test_token_expires(self) -> None:
        self.add_token("a")
        self.add_token("b")
        self.cluster.skip(fleet.TOKEN_MS / 1000 - 5)
        self.assertEqual(self.status_for(b"a"), 200)
        self.cluster.skip(10)
        self.assertEqual(self.status_for(b"b"), 403)

    def test_member_that_is_cut_off_does_not_accept_a_token(self) -> None:
        self.grow(2)
        self.add_token("a")
        self.cluster.advance(1)
        self.cluster.partition([1, 2], [3])
        self.assertEqual(self.status_for(b"a", at=3), 503)
        self.assertEqual(self.status_for(b"a", at=2), 200)

    @pytest.mark.slow
    def test_node_becomes_a_voter_whenever_the_leader_crashes_during_its_join(self) -> None:
        """The leader crashes after each step of a join in turn, from the request to the promotion."""
        for steps in itertools.count():
            with Cluster(fleet.application, 1) as self.cluster:
                self.grow(2)
                self.grow(1)
                self.add_token("a")
                response = self.send(b"a", self.cluster.start_node().peer_address.encode(), at=2)

                leader = self.cluster.node(1)
                was_complete = self.advance_by_steps(leader, steps)
                self.cluster.crash(1)

                status, body = self.cluster.wait(response)
                self.assertEqual((status, json.loads(body)["id"]), (200, 5))
                self.cluster.advance(5)
                self.assert_members({1, 2, 3, 4, 5}, set())
                self.assertEqual(self.status_for(b"a", at=3), 403)
            if was_complete:
                break
        self.assertGreater(steps, 6)

    def advance_by_steps(self, leader: ConsensusNode[Any, Any, Any], steps: int) -> bool:
        """Let the leader append or commit ``steps`` times; return whether the join was complete before that."""

        def progress() -> tuple[int, int]:
            status = leader.metrics()
            return status.last.index, status.commit_index

        for _ in range(steps):
            before = progress()
            if len(leader.voter_ids) == 5 and before[0] == before[1] and not leader.metrics().joint:
                return True
            self.cluster.advance_until(lambda: progress() != before)  # noqa: B023
        return False


class NewNodeTests(SynchronousTestCase):
    def test_crash_while_the_files_are_written_leaves_no_state_and_the_node_can_join_again(self) -> None:
        program = example("fleet_node")
        self.enterContext(chdir(self.enterContext(TemporaryDirectory())))
        with patch("os.fsync", side_effect=OSError):
            self.assertRaises(OSError, program.save_new_node, 2, "new:7000", SECRET)
        self.assertRaises(SystemExit, program.load_node)

        program.check_new_node("new:7000")
        program.save_new_node(3, "new:7000", SECRET)
        self.assertEqual(program.load_node(), (3, "new:7000"))
        self.assertRaises(SystemExit, program.check_new_node, "new:7000")

    def test_command_token_uses_the_first_line_of_an_operators_token_that_was_replaced(self) -> None:
        program = example("fleet_node")
        self.enterContext(chdir(self.enterContext(TemporaryDirectory())))
        program.save_new_node(2, "new:7000", SECRET)
        program.OPERATOR.write_text("first\nsecond\n")
        with patch.object(program, "ClientTls"), patch.object(program, "ApplicationClient") as client:
            program.print_token()
        self.assertEqual(client.call_args.kwargs["token"], "first")


class RightsTests(FleetTestCase):
    def test_client_other_than_the_operator_can_neither_add_a_token_nor_register(self) -> None:
        self.add_token("a")
        client = self.cluster.client()
        self.assertRaises(ConsensusError, client.propose, fleet.AddToken(fleet.hash_of("b")))
        self.assertRaises(ConsensusError, client.propose, fleet.Register(fleet.hash_of("a"), "new:7000"))
        self.assertEqual(self.cluster.read_state(lambda state: list(state.tokens)), [fleet.hash_of("a")])


class RestoreTests(SynchronousTestCase):
    def test_restored_cluster_repeats_no_token_and_no_id_that_was_used_after_the_backup(self) -> None:
        cluster = DiskCluster(self, application=lambda: (fleet.make_machine(),))
        cluster.application = fleet.application
        register = fleet.Register(fleet.hash_of("a"), "new:7000")

        leader = cluster.bootstrap(1)
        cluster.result(leader.propose(fleet.AddToken(fleet.hash_of("a"))))
        backup = back_up(cluster, leader)
        node_id = cluster.result(leader.propose(register))

        restore(cluster, backup, 1, time_ms=1_800_000_000_000)
        restored = cluster.make(1)
        cluster.error(restored.propose(register), DomainError)
        cluster.result(restored.propose(fleet.AddToken(fleet.hash_of("b"))))
        self.assertGreater(cluster.result(restored.propose(fleet.Register(fleet.hash_of("b"), "new:7000"))), node_id)
