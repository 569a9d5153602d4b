"""While disks are full, a deletion has a session like any other call, which does not keep the deleted data."""

from __future__ import annotations

import pytest

from tests.kits.simulated_nodes.node_cluster import envelope_from, parts
from tests.kits.simulated_nodes.small_disks import NoFreeSpaceTestCase, SmallDiskCluster
from zlayer_consensus.errors import OutOfSpace, PeerUnreachable
from zlayer_consensus.raft import EntryKind

from .._helpers import ForwardSpy

VALUE = "v" * 1000


@pytest.mark.slow
class SessionTests(NoFreeSpaceTestCase):
    def setUp(self):
        self.cluster = cluster = self.filled(SmallDiskCluster, len(VALUE))
        writer = cluster.leader()
        cluster.run(4.0)
        self.leader = cluster.leader()
        self.follower = next(each for each in cluster.followers() if each is not writer)

    def kept_values(self):
        return b"".join(parts(self.leader).applied.sessions.snapshot()).count(VALUE.encode())

    def pop(self, node, number):
        self.assertEqual(self.cluster.result(node.propose(["pop", f"k{number}"], frees_space=True)), VALUE)

    def test_other_calls_register_no_session(self):
        sessions = len(parts(self.leader).applied.sessions)
        self.cluster.error(self.follower.propose(self.cluster.put(999)), OutOfSpace)
        self.assertEqual(len(parts(self.leader).applied.sessions), sessions)

    def test_deletion_whose_reply_is_lost_is_repeated_and_applied_once(self):
        spy = ForwardSpy(self.cluster, self.leader)

        def lose(_reply):
            spy.respond = None
            raise PeerUnreachable(self.leader.peer_address, "the connection was reset", True)

        def respond(request):
            reply = self.leader.raft_service.handle(envelope_from(self.follower, self.leader), request)
            return reply.addCallback(lose) if request.proposals[0].kind == EntryKind.COMMAND else reply

        spy.respond = respond
        self.pop(self.follower, 1)
        self.assertIsNone(spy.respond)

    def test_deleted_values_leave_the_session_within_a_second(self):
        for number, node in enumerate((self.leader, self.follower)):
            self.pop(node, number)
            self.assertEqual(self.kept_values(), 1)
            self.cluster.run(1.2)
            self.assertEqual(self.kept_values(), 0)

    def test_that_holds_for_a_deletion_that_is_cancelled_after_it_was_applied(self):
        self.pop(self.follower, 1)
        self.cluster.run(1.2)
        call = self.follower.propose(["pop", "k2"], frees_space=True)
        while not self.kept_values():
            self.cluster.clock.advance(0.0002)
        call.cancel()
        self.failureResultOf(call)
        self.cluster.run(1.2)
        self.assertEqual(self.kept_values(), 0)

    def test_that_holds_for_a_node_whose_own_disk_has_space(self):
        learner = self.cluster.make(4)
        for disk in self.cluster.disks.values():
            disk.capacity = None
        self.cluster.run(7.0)
        self.cluster.result(self.cluster.leader().add_learner(4, learner.peer_address))
        self.cluster.limit(1, 2, 3, free=0)
        self.cluster.run(4.0)
        self.leader = self.cluster.leader()

        self.cluster.error(learner.propose(self.cluster.put(999)), OutOfSpace)
        self.pop(learner, 1)
        self.cluster.run(1.2)
        self.assertEqual((learner.metrics().full, self.kept_values()), (False, 0))

    def test_acknowledgement_that_is_lost_is_repeated(self):
        self.pop(self.follower, 1)
        self.cluster.isolate(self.follower)
        self.cluster.run(15.0)
        self.cluster.network.heal()
        self.cluster.run(15.0)
        self.assertEqual(self.kept_values(), 0)
