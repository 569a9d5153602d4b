"""Tests for the ``BaseKeyValueClient`` interface, in process and over HTTP, with real nodes and a fake clock."""

from __future__ import annotations

import itertools
import runpy
from typing import Any
from unittest.mock import Mock

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, gatherResults, succeed
from twisted.internet.task import deferLater

from tests import ROOT
from tests.contrib.kits.kv.store_clients import StoreTestCase
from tests.kits.simulated_nodes.node_cluster import log_lines, parts
from zlayer_consensus.client import _caller
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import (
    BaseKeyValueClient,
    Compare,
    Comparison,
    Delete,
    DeleteResult,
    HistoryResult,
    KeyValue,
    LeaseLost,
    Lock,
    LockLost,
    Put,
    PutResult,
    Range,
    RangeResult,
    ResizeHistory,
    Target,
    Txn,
    TxnResult,
)
from zlayer_consensus.contrib.kv._client import _backend, _lock_watch
from zlayer_consensus.contrib.kv._state import _machine
from zlayer_consensus.errors import (
    ClientClosed,
    DeadlineExceeded,
    DomainError,
    OutcomeUnknown,
    OutOfSpace,
    Overloaded,
    ProposalTooLarge,
    RequestRefused,
)
from zlayer_consensus.node._administration import Administration


def collect(items: Any) -> tuple[list[Any], Deferred[Any]]:
    """Iterate in the background; return the list that receives the items, and the error that ends it, if any."""
    found: list[Any] = []

    async def run() -> None:
        async for each in items:
            found.append(each)

    return found, Deferred.fromCoroutine(run()).addErrback(lambda failure: failure.value)


class KeyTests(StoreTestCase):
    @pytest.mark.slow
    def test_keys_can_be_put_read_and_deleted(self) -> None:
        client = self.client
        self.assertEqual(self.result(client.put(b"colour", b"red")), PutResult(2, 2, 1))
        self.assertEqual(self.result(client.put(b"colour", b"")), PutResult(3, 2, 2))
        self.assertEqual(self.result(client.get(b"colour")), KeyValue(b"colour", b"", 2, 3, 2))
        self.assertEqual(self.result(client.get(b"colour", revision=2, stale=True)), (b"colour", b"red", 2, 2, 1, 0))
        self.assertEqual(self.result(client.delete(b"colour")), DeleteResult(4, 1))
        self.assertEqual(self.result(client.delete(b"colour")), DeleteResult(4, 0))
        self.assertIsNone(self.result(client.get(b"colour")))
        keys = sorted((bytes(range(256)), b"\0", b"/", b"a//b", b"%2F", b"\xff", b"\xff\xff"))
        for key in keys:
            self.result(client.put(key, key[::-1]))
            self.assertEqual(self.result(client.range(key)).kvs[0].value, key[::-1])
        self.assertEqual((self.keys(), self.keys(b"\xff")), (keys, keys[-2:]))

    @pytest.mark.slow
    def test_range_scan_and_delete_prefix_cover_all_of_thousands_of_matching_keys(self) -> None:
        self.patch(_machine, "MAX_DELETED_KEYS", 2000)
        keys = self.fill(2100)
        self.result(self.client.put(b"l", b""))
        self.assertEqual(self.keys(b"k"), keys)
        page = self.result(self.client.range(b"k", start=b"k0005", end=b"z", limit=2))
        self.assertEqual(([each.key for each in page.kvs], page.more, page.count), (keys[5:7], True, 2095))
        self.assertEqual(self.result(self.client.range(b"k", end=b"\0")).kvs, ())
        scanned, scanning = collect(self.client.scan(b"k"))
        self.cluster.until(lambda: bool(scanned))
        self.result(self.other.delete(keys[-1]))
        self.assertIsNone(self.result(scanning))
        self.assertEqual([each.value for each in scanned], keys, "the scan reads one revision")
        self.assertEqual(self.result(self.client.delete_prefix(b"k")).deleted, 2099)
        self.assertEqual(self.keys(), [b"l"])

    def test_txn_and_execute_return_typed_results(self) -> None:
        new = Compare(b"a", Target.VERSION, Comparison.EQUAL, 0)
        nested = Txn((Compare(b"a", Target.VALUE, Comparison.LESS, b"2", b"b"),), (Delete(b"a", prev_kv=True),))
        one = KeyValue(b"a", b"1", 2, 2, 1)
        for expected in (
            TxnResult(2, True, (PutResult(2, 2, 1), RangeResult(2, (one,)))),
            TxnResult(3, False, (RangeResult(2, (one,)), TxnResult(3, True, (DeleteResult(3, 1, (one,)),)))),
        ):
            result = self.client.txn([new], [Put(b"a", b"1"), Range(b"a")], [Range(b"", kv.TO_THE_END), nested])
            self.assertEqual(self.result(result), expected)
        self.fill(3)
        last = self.result(self.client.execute(Range(b"k", b"l", limit=1, descending=True, keys_only=True)))
        self.assertEqual(last, RangeResult(4, (KeyValue(b"k0002", b"", 4, 4, 1),), True, 3))
        self.assertEqual(self.result(self.client.execute(kv.Grant(30, 77))), kv.LeaseResult(4, 77, 30, 30))
        client: Any = self.client  # the base class lacks this method
        self.assertEqual(self.result(client.leases()), [77])
        self.result(self.client.execute(Put(b"k0000", lease=77, ignore_value=True)))
        self.assertEqual(self.result(self.client.execute(kv.TimeToLive(77, True))).keys, (b"k0000",))
        self.assertEqual(self.result(self.client.execute(kv.Revoke(77))), DeleteResult(6, 1))
        for command in (kv.KeepAlive(77), kv.TimeToLive(77)):
            self.assertEqual(self.result(self.client.execute(command)), kv.LeaseResult(6, 77, 0, -1))

    @pytest.mark.slow
    def test_invalid_requests_fail_with_their_reason(self) -> None:
        error = self.error(DomainError, self.client.get(b"a", revision=9))
        self.assertEqual((error.reason, error.details), ("future_revision", {"revision": 1}))
        self.assertIn("revision 9 does not exist yet", str(error))
        self.fill(200)
        self.assertEqual(self.result(self.client.compact(3)), 3)
        calls: dict[str, Deferred[Any]] = {
            "compacted": self.client.get(b"a", revision=2),
            "empty_key": self.client.put(b"", b""),
            "lease_not_found": self.client.put(b"a", b"", lease=5),
            "duplicate_key": self.client.txn(success=[Put(b"a"), Put(b"a")]),
        }
        for reason, call in calls.items():
            refusal = self.error(DomainError, call)
            self.assertEqual((type(refusal), refusal.reason), (DomainError, reason))
            self.assertFalse(hasattr(refusal, "__notes__"), "the store has no classes to declare")
        self.error(ProposalTooLarge, self.client.put(b"a", bytes(3_000_000)))
        mutable: Any = bytearray(b"a")
        self.error(TypeError, self.client.put(mutable, b""))
        self.error(TypeError, self.client.range(mutable))

    def test_lock_and_watch_refuse_an_invalid_timeout(self) -> None:
        for timeout in (-1, float("inf"), float("nan")):
            self.assertRaises(ValueError, self.client.lock, b"a", timeout=timeout)
            self.error(ValueError, self.client.watch(b"a").read(timeout=timeout))

    def test_string_keys_and_values_are_encoded_as_utf_8(self) -> None:
        self.result(self.client.put("é/1", "ü"))
        operations = [Put("é/2", "ß")]
        txn = Txn([Compare("é/1", Target.VALUE, Comparison.EQUAL, "ü")], operations)
        operations.clear()
        self.result(self.client.execute(txn))
        found = self.result(self.client.range("é/", start="é/1", end="é/3")).kvs
        self.assertEqual([each[:2] for each in found], [(b"\xc3\xa9/1", b"\xc3\xbc"), (b"\xc3\xa9/2", b"\xc3\x9f")])
        self.result(self.client.lock("job", value="me").acquire())
        leader = self.result(self.client.election("job").leader())
        self.assertEqual(leader and leader.value, b"me")


class LocalWriteTests(StoreTestCase):
    """A local client leaves the repetition of its writes to the session of its node."""

    def lose_replies(self, share: float) -> None:
        self.cluster.network.link(self.home.peer_address, self.leader.peer_address).reply_loss = share

    def refuse(self, count: int) -> None:
        """Let the leader be overloaded for so many proposals."""
        errors = itertools.chain([Overloaded("proposals", 1)] * count, itertools.repeat(None))
        self.patch(parts(self.leader).proposals, "check_limits", Mock(side_effect=errors))

    def setUp(self) -> None:
        super().setUp()
        self.result(self.client.put(b"a", b""))  # registers the session

    def test_clients_of_one_node_share_its_session(self) -> None:
        self.result(gatherResults([self.make().put(b"a", b"") for _ in range(3)]))
        self.assertEqual(len(parts(self.leader).applied.sessions), 1)

    def test_write_is_applied_once_when_its_reply_is_lost(self) -> None:
        self.lose_replies(1)
        writing = self.client.put(b"a", b"")
        self.wait(0.1)
        self.lose_replies(0)
        self.assertEqual(self.result(writing).version, 2)

    def test_write_is_repeated_after_overloaded_until_its_timeout(self) -> None:
        self.refuse(3)
        self.assertEqual(self.result(self.client.put(b"a", b"")).version, 2)
        self.refuse(100)
        self.error(Overloaded, self.client.put(b"a", b"", timeout=2), 2)

    def test_overloaded_after_a_lost_reply_leaves_the_outcome_unknown(self) -> None:
        self.lose_replies(1)
        writing = self.client.put(b"a", b"", timeout=5)
        self.wait(0.1)
        self.lose_replies(0)
        self.refuse(1)
        self.error(OutcomeUnknown, writing)
        self.assertEqual(self.result(self.client.range(b"a")).kvs[0].version, 2)

    def test_closing_gives_an_unknown_outcome_only_to_a_write_in_progress(self) -> None:
        self.refuse(100)
        refused = self.client.put(b"a", b"")
        self.wait(0.6)
        writing = self.client.put(b"a", b"")
        self.result(self.client.close())
        self.failureResultOf(refused, ClientClosed)
        self.failureResultOf(writing, OutcomeUnknown)

    @pytest.mark.slow
    def test_keepalive_does_not_wait_for_a_whole_burst(self) -> None:
        self.result(self.client.execute(kv.Grant(60, 7)))
        self.cluster.network.default.delay = (0.01, 0.01)
        writes = [self.client.put(b"a", b"") for _ in range(1100)]
        self.result(self.client.execute(kv.KeepAlive(7)))
        self.assertNoResult(writes[-1])
        self.result(gatherResults(writes))

    def test_delete_succeeds_without_a_session_when_disks_are_full(self) -> None:
        self.patch(parts(self.leader).space, "refusal", lambda: OutOfSpace([1, 2]))
        self.error(OutOfSpace, self.other.put(b"c", b""))
        self.assertEqual(self.result(self.other.delete(b"a")).deleted, 1)


class WatchTests(StoreTestCase):
    def test_watch_delivers_only_events_after_its_start(self) -> None:
        self.result(self.other.put(b"a/1", b"old"))
        watch = self.result(self.client.watch(b"a/", prefix=True, prev_kv=True).start())
        self.result(self.other.txn(success=[Put(b"a/2", b"new"), Put(b"b"), Delete(b"a/1")]))
        put, deletion = self.result(watch.read())
        self.assertEqual((put, watch.revision), (kv.Event(KeyValue(b"a/2", b"new", 3, 3, 1)), 3))
        self.assertEqual((deletion.deleted, deletion.prev_kv), (True, KeyValue(b"a/1", b"old", 2, 2, 1)))
        _, iterating = collect(watch)
        self.error(RuntimeError, watch.read())
        watch.close()
        self.assertIsNone(self.successResultOf(iterating))

    def test_watch_delivers_each_event_once_across_reconnects(self) -> None:
        """Connections are cut at various moments, also before the first event, and the leader crashes."""
        events, _ = collect(self.result(self.client.watch(b"a", progress_seconds=0.1).start()))
        later, _ = collect(self.client.watch(b"a", start_revision=12, progress_seconds=0.1))
        for number in range(20):
            self.wait(0.02 * (number % 7))
            self.cut()
            if number == 14:
                self.cluster.crash(self.leader.node_id)
            self.result(self.other.put(b"a", b""))
        self.wait(2)
        self.assertEqual([each.kv.version for each in events], list(range(1, 21)))
        self.assertEqual(later, events[10:])

    def test_cancelled_read_or_abandoned_iteration_loses_no_event(self) -> None:
        watch = self.result(self.client.watch(b"k", prefix=True).start())
        reading = watch.read()
        reading.cancel()
        self.failureResultOf(reading, CancelledError)
        keys = self.fill(100)

        async def first() -> bytes:
            async for event in watch:
                return event.kv.key
            raise AssertionError

        self.assertEqual([self.result(first()) for _ in range(3)], keys[:3])
        self.assertEqual(watch.revision, 1, "the revision is not complete")
        self.assertEqual([each.kv.key for each in self.result(watch.read())], keys[3:])

    def test_closing_a_watch_does_not_advance_its_revision_past_unread_events(self) -> None:
        """A caller resumes from ``watch.revision``, and would miss the unread events if it had moved past them."""
        for _ in range(3):
            self.result(self.other.put(b"k", b""))
        watches = [self.result(self.client.watch(b"k", start_revision=2).start()) for _ in range(2)]
        self.wait(0.5)
        watches[0].close()
        self.result(self.client.close())
        self.assertEqual([each.revision for each in watches], [1, 1])

    @pytest.mark.slow
    def test_large_revision_is_delivered_whole_after_a_broken_connection(self) -> None:
        for number in range(7):
            self.result(self.other.put(b"k%d" % number, bytes(900_000)))
        watch = self.result(self.client.watch(b"k", prefix=True, prev_kv=True).start())
        self.wait(0.1)
        for each in self.connections:
            each.limit = 5_000_000 if each.is_watch else each.limit  # after the first fragment
        self.result(self.other.delete_prefix(b"k"))
        self.assertEqual([each.kv.key for each in self.result(watch.read())], [b"k%d" % each for each in range(7)])

    def test_resize_history_returns_the_new_history_limits(self) -> None:
        result = self.result(self.client.execute(ResizeHistory(2000, 1 << 20)))
        self.assertEqual(result, HistoryResult(1, 2000, 1 << 20, 1))

    def test_watch_from_compacted_revision_fails_but_idle_watch_resumes(self) -> None:
        quiet, _ = collect(self.result(self.client.watch(b"quiet", progress_seconds=0.2).start()))
        self.fill(300)
        self.wait(0.5)
        self.result(self.other.compact(4))
        self.wait(0.3)
        watch = self.client.watch(b"k", prefix=True, start_revision=2)
        for _ in range(2):
            error = self.error(DomainError, watch.read())
            self.assertEqual((error.reason, error.details), ("compacted", {"oldest": 4}))
        self.cut()
        self.result(self.other.put(b"quiet", b""))
        self.cluster.until(lambda: bool(quiet))  # it has resumed at its progress

    def test_watch_loses_no_event_when_its_node_is_partitioned(self) -> None:
        events, _ = collect(self.result(self.client.watch(b"a", progress_seconds=0.5).start()))
        self.wait(0.1)
        self.cluster.isolate(self.home)
        self.result(self.other.put(b"a", b""))
        self.wait(5)
        self.assertEqual(len(events), int(self.over_http), "only a client over HTTP has another node")
        self.cluster.network.heal()
        self.result(self.other.put(b"a", b""))
        self.wait(3)
        self.assertEqual([each.kv.version for each in events], [1, 2])


class LeaseTests(StoreTestCase):
    def test_reading_lease_id_before_the_grant_raises_runtime_error(self) -> None:
        """If the id were 0 before the grant, a put with that id would create a key that never expires."""
        self.assertRaises(RuntimeError, lambda: self.client.lease(2).id)

    def test_lease_is_renewed_until_its_block_ends(self) -> None:
        async def run() -> None:
            async with self.client.lease(2) as lease:
                await self.client.put(b"a", b"", lease=lease.id)
                await deferLater(self.clock, 5)
                self.assertTrue(lease.alive and await self.client.get(b"a"))
            self.assertEqual((lease.alive, await lease.when_ended(), await self.client.get(b"a")), (False, None, None))

        self.result(run())
        self.assertRaises(ValueError, self.client.lease, 1)

    def test_lease_revoked_by_another_client_raises_lease_lost(self) -> None:
        async def run() -> None:
            async with self.client.lease(3) as lease:
                await self.other.execute(kv.Revoke(lease.id))
                await lease.when_ended()

        self.assertIn("was revoked", str(self.error(LeaseLost, run(), 1.5)))

    @pytest.mark.slow
    def test_retried_keepalive_extends_the_lease_from_the_time_of_its_first_attempt(self) -> None:
        """The cluster may have applied the first attempt, so measuring from a retry would overstate the time left."""
        lease = self.result(self.client.lease(9).grant())
        self.delay_results(kv.KeepAlive, None, count=5)
        self.wait(2.5)
        before = lease.remaining
        self.cluster.until(lambda: lease.remaining > before)
        self.assertLess(lease.remaining, 0.9 * 9 - 0.1)

    def test_lease_that_expires_while_the_event_loop_is_blocked_is_lost_at_once(self) -> None:
        """``alive`` must be false before any timer has fired, and a late keepalive reply must not revive the lease."""
        lease = self.result(self.client.lease(9).grant())
        self.delay_results(kv.KeepAlive, 0.5)
        self.wait(3.2)
        self.clock.rightNow += 5
        self.assertFalse(lease.alive)
        self.wait(1)
        self.assertFalse(lease.alive)
        self.assertIsInstance(self.successResultOf(lease.when_ended()), LeaseLost)

    def test_lease_has_most_of_its_ttl_left_even_after_a_slow_grant(self) -> None:
        self.delay_results(kv.Grant, 1.9, count=1)
        self.assertGreater(self.result(self.client.lease(2).grant()).remaining, 1.5)


class LockTests(StoreTestCase):
    def acquire(self, client: BaseKeyValueClient, name: bytes = b"x", **options: Any) -> Lock:
        return self.result(client.lock(name, **options).acquire())

    def enqueue(self, client: BaseKeyValueClient, **options: Any) -> tuple[Lock, Deferred[Lock]]:
        lock = client.lock(b"x", **options)
        acquiring = lock.acquire()
        self.wait(0.4)
        self.assertNoResult(acquiring)
        return lock, acquiring

    @pytest.mark.slow
    def test_lock_is_exclusive_and_granted_in_order_of_arrival(self) -> None:
        first = self.acquire(self.client)
        self.assertEqual(self.keys(), [b"x/%x" % first.lease.id])
        waiters = [self.enqueue(each) for each in (self.client, self.other, self.client, self.other)]
        leaving, cancelled = waiters.pop(1)
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        self.wait(0.3)
        self.assertNotIn(leaving.key, self.keys())
        locks = [first, *(lock for lock, _ in waiters)]
        for lock in locks:
            self.assertEqual([each for each in locks if each.held], [lock])
            self.assertTrue(self.result(self.other.txn([lock.guard])).succeeded)
            self.result(lock.release())
            self.assertFalse(self.result(self.other.txn([lock.guard])).succeeded)
            self.wait(0.2)
        tokens = [each.token for each in locks]
        self.assertEqual((tokens, self.keys()), (sorted(set(tokens)), []))
        self.error(RuntimeError, first.acquire())

    @pytest.mark.slow
    def test_lock_protects_concurrent_increments_of_a_counter(self) -> None:
        async def count(client: BaseKeyValueClient) -> None:
            for _ in range(3):
                async with client.lock(b"x"):
                    last = await client.get(b"count")
                    await client.put(b"count", (last.value if last else b"") + b"|")

        self.result(gatherResults([Deferred.fromCoroutine(count(each)) for each in (self.client, self.other) * 2]))
        self.assertEqual(self.result(self.client.range(b"count")).kvs[0].value, b"|" * 12)

    def test_acquire_times_out_and_leaves_no_key(self) -> None:
        holder = self.acquire(self.other, timeout=0)
        self.error(DeadlineExceeded, self.client.lock(b"x", timeout=0).acquire(), 0.5)
        self.error(DeadlineExceeded, self.client.lock(b"x", timeout=1).acquire(), 1.1)
        self.result(self.client.close())
        self.assertEqual(self.keys(), [holder.key])

    def test_acquire_that_times_out_during_its_put_does_not_block_others(self) -> None:
        self.delay_results(Txn, 2, count=1)
        self.error(DeadlineExceeded, self.client.lock(b"x", timeout=1).acquire())
        self.result(self.other.lock(b"x").acquire(), 0.5)

    @pytest.mark.slow
    def test_lock_released_during_a_partition_becomes_free_once_the_partition_heals(self) -> None:
        """The client keeps retrying the release, so others need not wait for the lease to expire."""
        lock = self.acquire(self.make(alone=True), ttl=600)
        self.cluster.isolate(self.home)
        self.result(lock.release(), 11)
        self.cluster.network.heal()
        self.result(self.other.lock(b"x").acquire(), 10)

    @pytest.mark.slow
    def test_locks_whose_names_share_a_prefix_are_independent(self) -> None:
        self.fill(2001, b"a/data/")
        locks = [self.acquire(self.client, name, timeout=0) for name in (b"a/b", b"a", b"ab", b"a/", b"a/b/c")]
        for lock in locks:
            self.error(DeadlineExceeded, self.other.lock(lock.name, timeout=0).acquire())
        self.assertEqual(self.error(DomainError, self.client.lock(b"a/data").acquire()).reason, "not_a_lock")

    def test_waiter_fails_with_lock_lost_if_its_key_is_deleted(self) -> None:
        holder = self.acquire(self.other)
        lock, acquiring = self.enqueue(self.client)
        self.result(self.other.execute(kv.Revoke(lock.lease.id)))
        self.error(LockLost, acquiring, 0.3)
        # The key is deleted before the waiter starts to watch it.
        lock = self.client.lock(b"x")
        acquiring = lock.acquire()
        self.cluster.until(lambda: len(self.leader.machine) == 2)
        self.result(self.other.txn(success=[Delete(holder.key), Delete(lock.key)]))
        self.error(LockLost, acquiring, 0.3)

    def test_holder_loses_the_lock_even_if_its_deleted_key_is_recreated(self) -> None:
        async def block(seconds: float) -> None:
            async with self.client.lock(b"x") as lock:
                await self.other.delete(lock.key)
                await self.other.put(lock.key, b"", lease=lock.lease.id if seconds else 0)
                self.cut()
                await deferLater(self.clock, seconds)
                self.assertFalse((await self.client.txn([lock.guard])).succeeded)
                self.assertFalse(seconds and lock.held)

        self.error(LockLost, block(1))
        self.error(LockLost, block(0))

    @pytest.mark.slow
    def test_work_under_a_lost_lock_is_cancelled_before_next_holder_acquires_it(self) -> None:
        work: Deferred[None] = Deferred()
        lock = self.acquire(self.make(alone=True), ttl=3)
        running = lock.run(lambda _: work)
        _, rival = self.enqueue(self.other)
        self.cluster.isolate(self.home)
        self.cluster.until(lambda: work.called)
        self.assertIn("not renewed within 2.7 s", str(self.failureResultOf(running, LockLost).value))
        self.assertEqual((lock.held, len(self.leader.machine)), (False, 2))
        self.assertGreater(self.result(rival, 2).token, lock.token)

    def test_lock_lost_through_late_keepalive_replies_can_be_acquired_by_another_client(self) -> None:
        """The client must stop renewing the lease of a lost lock, or the lock would never become free."""
        lock = self.acquire(self.client, ttl=2)
        self.delay_results(kv.KeepAlive, 5)
        self.assertIsInstance(self.result(lock.when_ended()), LockLost)
        self.result(self.other.lock(b"x").acquire(), 2.2)

    @pytest.mark.slow
    def test_holder_keeps_the_lock_when_the_leader_crashes(self) -> None:
        lock = self.acquire(self.client, ttl=5)
        _, rival = self.enqueue(self.other, ttl=5)
        self.wait(1.1)  # a keepalive is due
        self.frozen.add(self.leader.node_id)
        self.cluster.crash(self.leader.node_id)
        self.wait(6)
        self.assertTrue(lock.held)
        self.assertNoResult(rival)
        self.result(lock.release())
        self.result(rival, 1)

    def test_lock_waiter_survives_compaction_between_its_read_and_its_watch(self) -> None:
        holder = self.acquire(self.other)
        self.delay_results(Txn, 1, count=1)
        lock, acquiring = self.enqueue(self.client)
        revisions = [self.result(self.other.put(b"other", b"")).revision for _ in range(3)]
        self.result(self.other.compact(revisions[-1]))
        self.wait(1.5)
        self.assertNoResult(acquiring)
        self.result(holder.release())
        self.assertEqual(self.result(acquiring, 1).token, holder.token + 1)
        self.result(self.other.delete(lock.key))
        self.assertIsInstance(self.result(lock.when_ended(), 1), LockLost)

    def test_lock_waiter_gets_lock_lost_if_its_key_is_deleted_before_it_joins_the_shared_watch(self) -> None:
        """Waiters of one client share a watch, which may report a deletion before the affected waiter listens to it."""
        holder = self.acquire(self.other)
        _, first = self.enqueue(self.client)
        for remembered in (1000, 0):
            self.patch(_lock_watch, "_REMEMBERED", remembered)
            self.delay_results(Txn, 1, count=1)
            lock, acquiring = self.enqueue(self.client)
            self.result(self.other.delete(lock.key))
            self.error(LockLost, acquiring, 1.5)
        self.result(holder.release())
        self.result(first, 1)

    def test_close_fails_waiters_and_watches_and_lets_held_locks_expire(self) -> None:
        holder = self.acquire(self.client, ttl=3)
        _, waiting = self.enqueue(self.client)
        _, watching = collect(self.client.watch(b"a"))
        _, observing = collect(self.client.election(b"x").observe())
        self.wait(0.2)
        self.result(self.client.close())
        for each in (waiting, self.client.get(b"a"), self.client.lock(b"y").acquire()):
            self.failureResultOf(each, ClientClosed)
        for ending in (watching, observing):
            self.assertIsInstance(self.successResultOf(ending), ClientClosed)
        self.assertIn("the client was closed", str(self.successResultOf(holder.when_ended())))
        self.assertEqual(self.keys(), [holder.key], "its work may still be running")
        self.wait(3)
        self.assertEqual(self.keys(), [])

    @pytest.mark.slow
    def test_election_observer_sees_each_leader_and_proclaimed_value_in_order(self) -> None:
        anna, bert = self.client.election(b"x"), self.other.election(b"x")
        seen, observing = collect(self.make().election(b"x").observe())
        self.wait(0.2)
        self.acquire(self.client, b"x/other")
        leadership = self.result(anna.campaign(b"anna"))
        campaign = bert.campaign(b"bert")
        self.wait(0.3)
        self.error(LockLost, bert.proclaim(b"me"))
        self.result(anna.proclaim(b"anna 2"))
        self.assertEqual(self.result(bert.leader()), (leadership.key, b"anna 2", 3, 5, 2, leadership.lease.id))
        self.assertEqual((anna.is_leader, bert.is_leader), (True, False))
        self.wait(0.2)
        self.result(anna.resign())
        self.result(campaign)
        self.wait(0.2)
        self.result(bert.resign())
        self.wait(0.2)
        self.assertEqual([each and each.value for each in seen], [None, b"anna", b"anna 2", b"bert", None])
        observing.cancel()
        self.assertIsInstance(self.successResultOf(observing), CancelledError)


class InProcessClientTests(StoreTestCase):
    @pytest.mark.slow
    def test_thread_example_holds_the_lock_until_the_thread_has_ended(self) -> None:
        in_thread = runpy.run_path(str(ROOT / "examples" / "contrib" / "store" / "lock_thread.py"))["in_thread"]
        thread, events = Deferred[None](), list[Any]()

        def start(_function: object, stop: object) -> Deferred[None]:
            events.append(stop)
            return thread

        in_thread.__globals__["deferToThread"] = start
        running = self.client.lock(b"x").run(lambda _: in_thread(print))
        self.cluster.until(lambda: bool(events))
        rival = self.other.lock(b"x").acquire()
        for _ in range(2):
            running.cancel()
            self.wait(0.3)
        self.assertTrue(events[0].is_set())
        self.assertNoResult(rival)
        thread.callback(None)
        self.error(CancelledError, running)
        self.result(rival, 1)

    @pytest.mark.slow
    def test_watch_that_keeps_failing_is_logged(self) -> None:
        lines = log_lines(self)
        collect(self.result(self.client.watch(b"a", progress_seconds=1).start()))
        self.cluster.isolate(self.home)
        self.wait(40)
        self.assertEqual(sum("the watch of b'a' keeps failing" in each for each in lines), 1)

    def test_local_client_is_closed_when_its_node_stops(self) -> None:
        lock = self.result(self.client.lock(b"x").acquire())
        _, watching = collect(self.client.watch(b"a"))
        self.wait(0.2)
        self.cluster.stop(self.home.node_id)
        self.assertIsInstance(self.successResultOf(watching), ClientClosed)
        self.assertFalse(lock.held)


class HttpKeyTests(KeyTests):
    over_http = True

    @pytest.mark.slow
    def test_delete_succeeds_without_a_session_when_disks_are_full(self) -> None:
        for key in (b"a", b"b"):
            self.result(self.other.put(key, b""))
        self.patch(Administration, "register_session", lambda _node, **_: fail(OutOfSpace([1, 2])))
        for node in self.cluster.nodes.values():

            def only_freeing(data: bytes, propose: Any = node._writes.propose, **options: Any) -> Any:
                return propose(data, **options) if options["frees_space"] else fail(OutOfSpace([1, 2]))

            self.patch(node._writes, "propose", only_freeing)
        self.error(OutOfSpace, self.client.put(b"c", b""))
        self.assertEqual(self.result(self.client.delete(b"a")).deleted, 1)
        self.assertEqual(self.result(self.client.compact(4)), 4)
        self.delay_results(Delete, None, count=1)
        self.error(OutcomeUnknown, self.client.delete(b"b"))

    @pytest.mark.slow
    def test_refused_write_raises_outcome_unknown_only_if_it_was_a_retry(self) -> None:
        """When a retry is refused, the first attempt may be in the leader's log and be applied later."""
        client = self.make(self.leader, alone=True)
        self.result(client.put(b"a", b"old"))
        checks = itertools.count()

        def check(_node_id: int, _command: bytes) -> None:
            if next(checks):
                raise DomainError("frozen", "no writes for now")

        propose = self.leader._writes.propose

        def time_out_once(data: bytes, **options: Any) -> Deferred[Any]:
            self.patch(self.leader._writes, "propose", propose)
            return propose(data, **{**options, "timeout": 0.01})

        self.patch(self.cluster, "check_command", check)
        self.patch(self.leader._writes, "propose", time_out_once)
        self.cluster.network.default.delay = (0.1, 0.1)
        self.assertIn("no writes for now", str(self.error(OutcomeUnknown, client.put(b"a", b"new"))))
        self.wait(1)
        self.assertEqual(self.result(self.other.range(b"a")).kvs[0].value, b"new")
        self.assertEqual(self.error(DomainError, self.client.put(b"a", b"")).reason, "frozen")

    @pytest.mark.slow
    def test_write_is_applied_once_when_its_results_are_lost(self) -> None:
        self.delay_results(Put, None, count=2)
        self.assertEqual(self.result(self.client.put(b"a", b"")).version, 1)
        self.delay_results(Put, None, count=1)
        self.assertEqual(self.error(DomainError, self.client.put(b"a", b"", lease=5)).reason, "lease_not_found")
        self.delay_results(Put, None)
        self.error(OutcomeUnknown, self.client.put(b"a", b"", timeout=2), 2.1)
        self.assertEqual(self.result(self.client.range(b"a")).kvs[0].version, 2)


class HttpWatchTests(WatchTests):
    over_http = True

    def test_watch_moves_to_another_node_if_its_node_hangs_or_stops(self) -> None:
        events, _ = collect(self.result(self.client.watch(b"a", progress_seconds=0.5).start()))
        self.wait(0.1)
        self.frozen.add(self.home.node_id)
        self.result(self.other.put(b"a", b""))
        self.cluster.until(lambda: len(events) == 1, 4)
        self.frozen.clear()
        events, _ = collect(self.result(self.make().watch(b"a").start()))
        self.wait(0.1)
        self.cluster.stop(self.home.node_id)
        self.result(self.other.put(b"a", b""))
        self.cluster.until(lambda: len(events) == 1, 1)

    def test_watch_reconnects_after_error_or_malformed_or_ended_response(self) -> None:
        events, _ = collect(self.result(self.make(alone=True).watch(b"a").start()))
        ends = (b'{"error":{"code":"x","message":"y"}}\n', b'{"result":{"header"', b"<html>\n", b"")
        for number, data in enumerate(ends, 1):
            self.wait(1)
            connection = [each for each in self.connections if each.is_watch][-1]
            connection.protocol.dataReceived((b"%x\r\n%b\r\n" % (len(data), data) if data else b"") + b"0\r\n\r\n")
            connection.loseConnection()
            self.result(self.other.put(b"a", b""))
            self.wait(1)
            self.assertEqual(len(events), number)

    @pytest.mark.slow
    def test_unread_watch_events_pause_the_connection(self) -> None:
        watch = self.result(self.client.watch(b"a").start())
        for _ in range(20):
            self.result(self.other.put(b"a", bytes(100_000)))
        self.wait(10)
        self.assertLess(sum(each.received for each in self.connections), 700_000)
        events, _ = collect(watch)
        self.cluster.until(lambda: len(events) == 20, 1)


class HttpLeaseTests(LeaseTests):
    over_http = True

    @pytest.mark.slow
    def test_short_lease_survives_a_hung_or_partitioned_node(self) -> None:
        lease = self.result(self.client.lease(2).grant())
        self.frozen.add(self.home.node_id)
        self.wait(7)
        self.assertTrue(lease.alive)
        self.frozen.clear()
        lease = self.result(self.make().lease(2).grant())
        self.cluster.isolate(self.home)
        self.wait(4)
        self.assertTrue(lease.alive)


class HttpLockTests(LockTests):
    over_http = True


class ConnectionLimitTests(StoreTestCase):
    over_http = True

    def open_watches(self) -> int:
        return sum(each.is_watch and each.is_open for each in self.connections)

    @pytest.mark.slow
    def test_holder_and_waiters_of_one_lock_share_a_single_watch_connection(self) -> None:
        holder = self.result(self.client.lock(b"x").acquire())
        waiters = [self.client.lock(b"x").run(lambda lock: succeed(lock.token)) for _ in range(20)]
        self.wait(1)
        self.assertEqual(self.open_watches(), 1)
        self.result(holder.release())
        tokens = self.result(gatherResults(waiters), 5)
        self.assertEqual(len(set(tokens)), 20)
        self.wait(0.1)
        self.assertEqual(self.open_watches(), 0)

    def test_locks_fall_back_to_polling_when_the_watch_limit_is_reached(self) -> None:
        self.client._backend.max_lock_watches = 1
        watched, polled = (self.result(self.client.lock(name, ttl=5).acquire()) for name in (b"a", b"b"))
        waiter = self.client.lock(b"b", ttl=5).acquire()
        self.wait(1.5)
        self.assertEqual((self.open_watches(), polled.held), (1, True))
        self.assertNoResult(waiter)
        self.result(self.other.delete(polled.key))
        self.assertIsInstance(self.result(polled.when_ended(), 1.2), LockLost)
        successor = self.result(waiter, 0.2)
        self.result(watched.release())
        self.wait(1.2)
        self.assertEqual(self.open_watches(), 1, "the connection that has become free is used")
        self.result(self.other.delete(successor.key))
        self.assertIsInstance(self.result(successor.when_ended(), 0.2), LockLost)

    def test_new_watch_is_refused_when_the_watch_limit_is_reached(self) -> None:
        self.client._backend.max_watches = 2
        watches = [self.result(self.client.watch(b"a").start()) for _ in range(2)]
        self.assertEqual(self.error(RequestRefused, self.client.watch(b"a").start()).reason, "too_many_watches")
        self.result(self.client.lock(b"x").run(lambda _: deferLater(self.clock, 0.5)))
        watches[0].close()
        self.result(self.client.watch(b"a").start())

    @pytest.mark.slow
    def test_calls_wait_for_a_connection_but_keepalives_do_not(self) -> None:
        self.patch(_caller, "_CALLS", 2)
        client = self.make(alone=True)
        lease = self.result(client.lease(2).grant())
        self.delay_results(Put, 2.5)
        writes = [client.put(b"a", b"") for _ in range(2)]
        reads = [client.get(b"a") for _ in range(10)]
        self.error(DeadlineExceeded, client.put(b"b", b"", timeout=1), 1.1)
        reads.pop(0).addErrback(lambda failure: failure.trap(CancelledError)).cancel()
        self.result(gatherResults(writes))
        self.result(gatherResults(reads))
        self.assertEqual((lease.alive, len(self.connections)), (True, 3))
        self.assertEqual(self.keys(), [b"a"])

    @pytest.mark.slow
    def test_keepalives_of_lock_waiters_do_not_starve_the_lock_holder(self) -> None:
        self.patch(_caller, "_KEEPALIVES", 2)
        self.patch(_backend, "_WAITER_KEEPALIVES", 1)
        client = self.make(alone=True)
        self.delay_results(kv.KeepAlive, 0.2)
        holder = self.result(client.lock(b"x", ttl=2).acquire())
        for _ in range(30):
            _ = client.lock(b"x", ttl=2).acquire().addErrback(lambda failure: failure.trap(LockLost, ClientClosed))
        self.wait(4)
        self.assertTrue(holder.held)

    def test_hung_keepalives_of_long_leases_do_not_delay_renewal_of_a_short_lease(self) -> None:
        self.patch(_caller, "_KEEPALIVES", 2)
        client = self.make()
        leases = [self.result(client.lease(24).grant()) for _ in range(2)]
        self.wait(7.2)
        holder = self.result(client.lock(b"x", ttl=3).acquire())
        self.frozen.add(self.home.node_id)
        self.wait(4.5)
        self.assertEqual([holder.held, *(lease.alive for lease in leases)], [True] * 3)

    @pytest.mark.slow
    def test_close_fails_all_calls_that_wait_for_a_connection(self) -> None:
        """More calls are waiting than Python's recursion limit, so ``close`` must not fail them recursively."""
        reads = [self.client.get(b"a") for _ in range(1100)]
        self.result(self.client.close())
        for each in reads:
            self.failureResultOf(each, ClientClosed)
