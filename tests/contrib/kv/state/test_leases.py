"""Tests for leases in the state machine and in a cluster. ``test_commands`` compares them with a model."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.kv.kv_model import Replica, ServiceTestCase
from tests.kits.simulated_nodes.node_cluster import parts
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import APPLICATION, Delete, Grant, KeepAlive, Put, Range, Revoke, TimeToLive, Txn
from zlayer_consensus.contrib.kv._state import _machine
from zlayer_consensus.errors import ConsensusError, DomainError, QuotaExceeded


class LeaseStateMachineTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.replica = Replica(history_changes=10)
        self.apply = self.replica.apply

    def attach(self, lease: int, count: int) -> None:
        puts = [Put(b"%d/%04d" % (lease, number), lease=lease) for number in range(count)]
        for first in range(0, count, 100):
            self.assertTrue(self.apply(Txn((), tuple(puts[first : first + 100]))).succeeded)

    def test_lease_does_not_expire_before_its_ttl(self) -> None:
        """Cluster time is rounded, so a lease lasts a millisecond longer."""
        self.apply(Grant(5, 1))
        self.replica.now_ms = 5000
        self.assertEqual((self.replica.timer(), self.apply(TimeToLive(1)).ttl), ([], 0))
        self.replica.now_ms = 5001
        self.assertEqual((self.replica.timer(), self.apply(TimeToLive(1)).ttl), ([1], -1))
        self.assertIsNone(self.replica.machine.next_timer())

    def test_largest_lease_id_and_ttl_are_accepted_and_out_of_range_values_are_refused(self) -> None:
        for grant in (Grant(5, -1), Grant(5, -(1 << 63)), Grant(5, 1 << 63), Grant(kv.MAX_TTL + 1)):
            self.assertRaises(DomainError, kv.encode, grant)
        greatest = (1 << 63) - 1
        self.apply(Grant(kv.MAX_TTL, greatest))
        self.attach(greatest, 1)
        self.replica.reload()
        self.assertEqual(self.apply(TimeToLive(greatest)).ttl, kv.MAX_TTL)
        self.assertEqual((self.apply(Revoke(greatest)).deleted, self.apply(Revoke(-1))), (1, "lease_not_found"))

    def test_generated_lease_ids_are_unique(self) -> None:
        first = self.apply(Grant(5)).lease
        self.apply(Revoke(first))
        taken = self.apply(Grant(5, first + 3)).lease  # the id that the next entry would get
        self.assertNotIn(self.apply(Grant(5)).lease, (0, first, taken))

    def test_grant_beyond_the_maximum_number_of_leases_is_refused(self) -> None:
        self.patch(_machine, "MAX_LEASES", 1)
        self.apply(Grant(5, 1))
        self.assertEqual((self.apply(Grant(5)), self.apply(KeepAlive(1)).ttl), ("too_many_leases", 5))

    def test_put_beyond_the_maximum_number_of_keys_per_lease_is_refused(self) -> None:
        self.apply(Grant(5, 1))
        self.attach(1, kv.MAX_LEASE_KEYS - 1)
        last, beyond = Put(b"last", lease=1), Put(b"beyond", lease=1)
        self.assertEqual(self.apply(Txn((), (last, Txn((), (beyond,))))), "too_many_lease_keys")
        self.assertEqual([self.apply(last).version, self.apply(last).version], [1, 2])
        self.assertEqual(self.apply(beyond), "too_many_lease_keys")
        revision = self.replica.machine.revision
        self.assertEqual(self.apply(Revoke(1)), kv.DeleteResult(revision + 1, kv.MAX_LEASE_KEYS))
        self.assertEqual(self.replica.machine.memory_bytes, 0)

    def test_refused_transaction_does_not_change_which_keys_are_attached_to_a_lease(self) -> None:
        for lease in (1, 2):
            self.apply(Grant(5, lease))
        self.attach(1, 3)
        changes = Put(b"1/0000", lease=2), Put(b"1/0001"), Delete(b"1/0002"), Put(b"new", lease=1)
        self.assertEqual(self.apply(Txn((), (*changes, Put(b"k", lease=3)))), "lease_not_found")
        self.assertEqual(self.apply(TimeToLive(1, keys=True)).keys, (b"1/0000", b"1/0001", b"1/0002"))
        self.apply(Txn((), changes))
        self.replica.reload()
        self.assertEqual(self.apply(TimeToLive(1, keys=True)).keys, (b"new",))
        self.assertEqual([self.apply(Revoke(lease)).deleted for lease in (1, 2)], [1, 1])

    def test_one_timer_entry_expires_a_bounded_number_of_leases_and_keys(self) -> None:
        for lease in range(1, 401):
            self.apply(Grant(2, lease))
        for lease in (1, 2):
            self.attach(lease, kv.MAX_VISITED_KEYS // 2 + 1)
        self.replica.now_ms = 9000
        self.assertEqual([self.replica.timer(), self.replica.timer()], [[1], list(range(2, 258))])
        # A lease that is overdue but not yet removed reports a TTL of 0, and can still be renewed.
        self.assertEqual([self.apply(each).ttl for each in (KeepAlive(2), TimeToLive(400), KeepAlive(400))], [-1, 0, 2])
        self.assertEqual([self.replica.timer(), self.replica.timer()], [list(range(258, 400)), []])

    def test_snapshot_keeps_all_history_events_even_above_the_history_limit(self) -> None:
        """Leases that expire together can overfill the history. A replica that restored only a part would diverge."""
        for lease in (1, 2, 3):
            self.apply(Grant(2, lease))
            self.attach(lease, 8)
        revision, self.replica.now_ms = self.replica.machine.revision, 9000
        self.replica.timer()
        digest = self.replica.machine.state_digest()
        self.replica.reload()
        self.assertEqual(self.replica.machine.state_digest(), digest)
        self.assertEqual(self.apply(Range(b"", b"\0", revision=revision)).count, 24)


class LeaseClusterTests(ServiceTestCase):
    def grant_with_key(self, ttl: int, lease: int = 1) -> float:
        """Grant a lease with one key; return the time before that."""
        now = self.cluster.clock.seconds()
        self.execute(Grant(ttl, lease))
        self.execute(Put(b"%d" % lease, b"value", lease))
        return now

    @pytest.mark.slow
    def test_lease_expires_on_time_in_an_idle_cluster(self) -> None:
        self.start(3)
        started = self.grant_with_key(3)
        self.cluster.advance_until(lambda: not self.cluster.node().machine.leases)
        self.assertTrue(3 <= self.cluster.clock.seconds() - started < 3.2)
        self.assertEqual([self.keys(at) for at in (1, 2, 3)], [[], [], []])
        self.assertEqual(self.execute(KeepAlive(1), at=self.follower()).ttl, -1)

    @pytest.mark.slow
    def test_partitioned_old_leader_does_not_expire_a_lease_that_is_renewed_at_the_new_leader(self) -> None:
        self.start(3)
        self.grant_with_key(4)
        old = self.cluster.wait_for_leader()
        self.cluster.partition([old])
        for _ in range(6):
            self.assertEqual(self.execute(KeepAlive(1)).ttl, 4)
            self.cluster.advance(2)
        self.assertRaises(ConsensusError, self.execute, TimeToLive(1), at=old, timeout=0.5)
        self.cluster.heal()
        self.assertEqual(self.keys(old), [b"1"])
        self.cluster.wait(self.cluster.node().transfer_leadership(old))
        self.cluster.advance(5)
        self.assertEqual(self.keys(), [])

    @pytest.mark.slow
    def test_lease_expires_even_if_the_cluster_restarts_more_often_than_its_ttl(self) -> None:
        self.start(3)
        self.grant_with_key(6)
        self.cluster.wait(self.cluster.node().snapshot())
        alive = []
        for _ in range(5):
            self.cluster.advance(2)
            alive.append(self.cluster.node().machine.leases)
            for action in (self.cluster.crash, self.cluster.restart):
                for node_id in (1, 2, 3):
                    action(node_id)
            self.cluster.wait_for_leader()
        self.assertEqual((alive[:3], self.keys()), ([1, 1, 1], []))

    def test_leases_can_be_renewed_revoked_and_expired_while_the_store_is_over_its_quota(self) -> None:
        quota = 1 << 20
        limited = APPLICATION.replace(check_command=lambda machine, data, _quota: machine.check_quota(data, quota))
        self.patch(kv, "APPLICATION", limited)
        self.start()
        for lease in (1, 2):
            self.grant_with_key(2, lease)
        self.execute(Put(b"stays"))
        quota = 1
        for command in (Grant(5), Put(b"k", lease=1), Txn((), (), (Txn((), (Put(b"k"),)),))):
            self.assertRaises(QuotaExceeded, self.execute, command)
        self.assertEqual([self.execute(KeepAlive(1)).ttl, self.execute(TimeToLive(1)).granted_ttl], [2, 2])
        self.assertEqual(self.execute(Revoke(1)).deleted, 1)
        self.cluster.advance(3)
        self.assertEqual(self.keys(), [b"stays"])

    def test_lease_does_not_expire_while_disks_are_full_but_can_be_revoked(self) -> None:
        """The holder cannot renew the lease, so cluster time stands still."""
        self.start()
        self.grant_with_key(2)
        node = parts(self.cluster.node())
        self.patch(node.space, "_is_short", lambda *_: True)
        node.driver.disk_full(True)
        self.cluster.advance(5)
        self.assertEqual(self.assertRaises(ConsensusError, self.execute, KeepAlive(1)).code, "out_of_space")
        self.assertEqual(self.execute(Revoke(1)).deleted, 1)
