"""Tests for ``KeyValueService``: permissions, lease owners, sessions, and reads in slices."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred

from tests.contrib.kits.kv.kv_model import KEYS, Model, Requests, ServiceTestCase
from zlayer_consensus._access.rights import ANYBODY, Principal, Right
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import (
    TO_THE_END,
    Compact,
    Compare,
    Comparison,
    Delete,
    Grant,
    KeepAlive,
    Put,
    Range,
    Revoke,
    Target,
    TimeToLive,
    Txn,
    Watch,
    _reads,
)
from zlayer_consensus.contrib.kv._state import _store
from zlayer_consensus.errors import ConsensusError, Overloaded, SessionExpired

ALICE = Principal("alice", {Right.READ: (b"a/", b"r/"), Right.WRITE: (b"a/", b"w/")})
BOB = Principal("bob", ALICE.rights)
READER = Principal("reader", {Right.READ: (b"r/",)})
ADMIN = Principal("admin", {Right.ADMINISTER: (b"",)})
EVERYTHING = Range(b"", TO_THE_END)


class RightsTests(ServiceTestCase):
    """Permissions, lease owners, sessions and invalid requests in ``KeyValueService``."""

    def setUp(self) -> None:
        self.start()

    def test_request_outside_the_clients_permissions_is_refused_before_it_is_proposed(self) -> None:
        forbidden: list[kv.Operation] = [
            Put(b"r/k"),
            Put(b"w/k", prev_kv=True),
            Delete(b"w/", b"w0", prev_kv=True),
            Delete(b"a/", b"a0\0"),
            Delete(b"a/", TO_THE_END),
            Range(b"w/k", count_only=True),
            Txn((Compare(b"w/k", Target.VERSION, Comparison.EQUAL, 0),)),
            Txn((Compare(b"r/", Target.VERSION, Comparison.EQUAL, 0, b"s"),)),
        ]
        index = self.cluster.node().machine.index
        for operation in forbidden:
            for command in (operation, Txn((), (), (Txn((), (), (operation,)),))):
                self.assertEqual(self.execute(command, ALICE), "forbidden", command)
        self.assertEqual(self.execute(Compact(1), ALICE), "forbidden")
        self.assertEqual(self.execute(kv.ResizeHistory(2000), ALICE), "forbidden")
        self.assertEqual(self.result(self.service.range(ALICE, Range(b"a/", b"b"))), "forbidden")
        self.assertEqual(self.result(self.service.watch(ALICE, Watch(b"r/", TO_THE_END))), "forbidden")
        self.assertEqual((self.cluster.node().machine.index, self.service.watches), (index, 0))
        allowed = Txn((), (Put(b"w/k"), Delete(b"a/", b"a0", prev_kv=True), Range(b"r/", b"r0")))
        self.assertEqual(self.execute(Compact(self.execute(allowed, ALICE).revision), ADMIN).compacted, 2)

    def test_client_that_may_write_all_keys_may_compact_but_not_resize_the_history(self) -> None:
        writer = Principal("kubernetes", {Right.WRITE: (b"",)})
        self.assertEqual(self.execute(Compact(self.execute(Put(b"k")).revision), writer).compacted, 2)
        self.assertEqual(self.execute(kv.ResizeHistory(2000), writer), "forbidden")

    def test_client_without_permissions_cannot_append_to_the_log(self) -> None:
        for command in (Txn(), kv.TimeToLive(1)):
            self.assertEqual(self.execute(command, Principal("monitor", {})), "forbidden", command)

    def test_lease_can_be_used_only_by_its_owner_or_an_administrator(self) -> None:
        lease = self.execute(Grant(60), ALICE).lease
        self.cluster.wait(self.cluster.node().snapshot())
        self.cluster.restart(1)
        attach = Put(b"w/k", lease=lease)
        for command in (KeepAlive(lease), Revoke(lease), attach, Txn((), (Txn((), (attach,)),))):
            self.assertEqual([self.execute(command, each) for each in (BOB, READER)], ["forbidden"] * 2, command)
        self.assertEqual(self.execute(Grant(60), READER), "forbidden")
        self.execute(Txn((), (attach, Put(b"a/k", lease=lease))), ALICE)
        self.assertEqual(
            self.execute(TimeToLive(lease, keys=True), BOB).keys, (b"a/k",), "only the keys that the client may read"
        )
        self.assertEqual([self.execute(KeepAlive(lease), each).ttl for each in (ALICE, ADMIN)], [60, 60])
        self.assertEqual(self.result(self.at().leases(ALICE)), (2, [lease]))
        self.assertEqual(self.execute(Revoke(lease), ADMIN).deleted, 2)

    def test_leases_of_others_are_listed_only_for_a_client_that_may_administer_or_read_all_keys(self) -> None:
        for lease, owner in enumerate((ANYBODY, ALICE, BOB), 1):
            self.execute(Grant(60, lease), owner)
        backup = Principal("backup", {Right.READ: (b"",)})
        for client, expected in (
            (READER, [1]),
            (ALICE, [1, 2]),
            (BOB, [1, 3]),
            (ADMIN, [1, 2, 3]),
            (backup, [1, 2, 3]),
        ):
            _, listed = self.result(self.service.leases(client))
            self.assertEqual(sorted(listed), expected, client.name)

    def test_lease_without_an_owner_can_be_revoked_by_any_writer(self) -> None:
        lease = self.execute(Grant(60)).lease
        self.assertEqual(self.execute(Revoke(lease), READER), "forbidden")
        self.assertEqual(self.execute(Revoke(lease), BOB).deleted, 0)

    def test_session_deduplicates_lease_grants_but_not_keepalives(self) -> None:
        session = self.cluster.wait(self.cluster.node().register_session(owner="alice"))
        first, again = (self.execute(Grant(60), ALICE, session=session, sequence=1) for _ in range(2))
        self.assertEqual((again, self.cluster.node().machine.leases), (first, 1))
        self.assertRaises(SessionExpired, self.execute, Grant(60), BOB, session=session, sequence=1)
        # A repeated keepalive must not get the earlier reply.
        self.assertEqual(self.execute(KeepAlive(first.lease), ALICE, session=session, sequence=2).ttl, 60)
        self.execute(Revoke(first.lease), ALICE)
        self.assertEqual(self.execute(KeepAlive(first.lease), ALICE, session=session, sequence=2).ttl, -1)

    def test_invalid_request_returns_a_failed_deferred_with_the_reason(self) -> None:
        self.assertEqual(self.execute(Put(b"")), "empty_key")
        self.assertEqual(self.result(self.service.range(ANYBODY, Range(b"k", limit=-1))), "invalid_limit")
        self.assertEqual(self.result(self.service.watch(ANYBODY, Watch(b"b", b"a"))), "invalid_range")
        self.assertEqual(self.result(self.service.watch(ANYBODY, Watch(b"k", start_revision=-1))), "invalid_revision")


class ReadTests(ServiceTestCase):
    def small_slices(self) -> None:
        for module in (_reads, _store):
            self.patch(module, "MAX_RANGE_KEYS", 2)
        self.patch(_store, "_MAX_SCANNED", 3)

    def fill(self) -> None:
        self.small_slices()
        self.start()
        self.execute(Txn((), tuple(Put(key, key) for key in KEYS)))

    @pytest.mark.slow
    def test_range_read_in_several_steps_is_consistent_despite_concurrent_writes(self) -> None:
        """A read returns the model's keys as of the revision at which it started."""
        self.small_slices()
        self.start()
        model = Model()
        draw = Requests(1, model)
        queued: list[Any] = []
        self.patch(self.service._reader._budget, "later", lambda work, caller: queued.append(work))
        sliced = 0
        for _ in range(400):
            request = draw.range()
            expected, parts = model.apply(request), list[kv.RangeResult]()
            reading = self.service.range(ANYBODY, request, stale=True, on_part=draw.choice((None, parts.append)))
            sliced += bool(queued)
            while queued:
                if draw.flag(0.4):
                    self.write(model, draw)
                queued.pop()()
            found = self.result(reading)
            if not isinstance(found, str):
                last = found.result
                kvs = tuple(each for part in (*parts, last) for each in part.kvs)
                found = kv.RangeResult(last.revision, kvs, last.more, last.count)
            self.assertEqual(found, expected, request)
            self.write(model, draw)
        self.assertGreater(sliced, 50)
        self.assertEqual(self.service._reader.sort_bytes, 0)

    def write(self, model: Model, draw: Requests) -> None:
        command = draw.command(leases=False)
        if not isinstance(command, Compact):
            self.assertEqual(self.execute(command), model.apply(command))

    def test_compaction_succeeds_for_a_revision_that_was_dropped_automatically(self) -> None:
        self.start(history_changes=2)
        for _ in range(6):
            self.execute(Put(b"k"))
        self.assertEqual(self.execute(Compact(3)), kv.CompactResult(7, 5))
        self.assertEqual(self.execute(Compact(7)).compacted, 7)
        self.assertEqual(self.execute(Compact(3)), "compacted")

    def test_paused_read_fails_if_its_revision_is_compacted(self) -> None:
        """The consumer controls the pace of a read, and must never get keys from different revisions."""
        self.fill()
        written: Deferred[None] = Deferred()
        reading = self.service.range(ANYBODY, EVERYTHING, on_part=lambda _: written)
        self.execute(Compact(self.execute(Delete(b"c")).revision))
        self.assertNoResult(reading)
        written.callback(None)
        self.assertEqual(self.result(reading), "compacted")

    def test_sorted_read_is_refused_while_the_memory_for_sorting_is_used_up(self) -> None:
        self.fill()
        self.patch(_reads, "SORT_BYTES", 2000)
        self.patch(_reads, "_SMALL_SORT_BYTES", 0)
        request = Range(b"", TO_THE_END, sort=Target.VALUE)
        stalled = self.service.range(ANYBODY, request, on_part=lambda _: Deferred())
        self.cluster.advance(0.1)
        self.assertRaises(Overloaded, self.result, self.service.range(ANYBODY, request))
        first = self.result(self.service.range(ANYBODY, Range(b"", TO_THE_END, 1, descending=True)))
        self.assertEqual([each.key for each in first.result.kvs], KEYS[-1:])
        stalled.cancel()
        self.failureResultOf(stalled, CancelledError)
        self.assertEqual([each.key for each in self.result(self.service.range(ANYBODY, request)).result.kvs], KEYS)

    def test_small_sorted_read_succeeds_when_the_memory_for_sorting_is_used_up(self) -> None:
        """Clients that wait for a lock use small sorted reads, which large reads must not block."""
        self.small_slices()
        self.start()
        self.execute(Txn((), tuple(Put(b"%4096d" % number) for number in range(20))))
        request = Range(b"", TO_THE_END, descending=True)
        stalled = self.service.range(ANYBODY, request, on_part=lambda _: Deferred())
        self.cluster.advance(0.1)
        self.patch(_reads, "SORT_BYTES", self.service._reader.sort_bytes)
        self.patch(_reads, "MAX_RANGE_KEYS", kv.MAX_RANGE_KEYS)
        self.assertRaises(Overloaded, self.result, self.service.range(ANYBODY, request))
        last_two = Range(b"", TO_THE_END, 2, sort=Target.CREATE_REVISION, descending=True)
        self.assertEqual(len(self.result(self.service.range(ANYBODY, last_two)).result.kvs), 2)
        stalled.cancel()
        self.failureResultOf(stalled, CancelledError)

    def test_restarted_node_needs_a_leader_to_catch_up_the_first_time_but_not_again(self) -> None:
        """A restarted node that is cut off refuses watches. Once it has caught up, ``catch_up`` succeeds at once."""
        self.start(3)
        follower = self.follower()
        self.execute(Put(b"k"))
        self.cluster.partition([follower])
        self.cluster.restart(follower)
        service = self.at(follower)
        self.assertRaises(ConsensusError, self.result, service.watch(ANYBODY, Watch(b"k"), timeout=0.5))
        self.cluster.heal()
        self.result(service.catch_up())
        self.cluster.partition([follower])
        self.result(service.catch_up())
        self.assertEqual(self.result(service.range(ANYBODY, Range(b"k"), stale=True)).result.count, 1)
        self.assertRaises(ConsensusError, self.result, service.range(ANYBODY, Range(b"k"), timeout=0.5))

    def test_catch_up_succeeds_without_a_leader_if_the_node_has_been_ready_before(self) -> None:
        """A watch waits for ``catch_up``, and must be able to start on a node that has since lost its leader."""
        self.start(3)
        follower = self.follower()
        node = self.cluster.node(follower)
        self.cluster.wait(node.wait.ready())
        self.cluster.partition([follower])
        self.cluster.wait(node.wait.metrics(lambda metrics: not metrics.ready))
        self.successResultOf(self.at(follower).catch_up())
