"""Tests for watches on nodes: a watch reports the committed history or fails, and leaks nothing."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.python.failure import Failure

from tests.contrib.kits.kv.kv_model import Model, Requests, ServiceTestCase
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import (
    TO_THE_END,
    Changes,
    Compact,
    Delete,
    Event,
    Grant,
    Put,
    Txn,
    Watch,
    Watcher,
    _watches,
)
from zlayer_consensus.errors import ConsensusError, DomainError, NodeStopped


class WatchReader:
    """Reads from a watch on demand, and records the results."""

    def __init__(self, watcher: Watcher, request: Watch) -> None:
        self.watcher, self.request = watcher, request
        self.start = request.start_revision or watcher.revision + 1
        self.changes: list[Changes] = []
        self.error: Any = None
        self.is_waiting = False

    @property
    def events(self) -> list[Event]:
        return [event for changes in self.changes for event in changes.events]

    def read(self) -> bool:
        """Start a read, if that is possible."""
        if self.is_waiting or self.error:
            return False
        self.is_waiting = True
        _ = self.watcher.read().addBoth(self._done)
        return True

    def _done(self, result: Changes | Failure) -> None:
        self.is_waiting = False
        if isinstance(result, Failure):
            self.error = result.value
        else:
            self.changes.append(result)


class WatchTests(ServiceTestCase):
    def watch(self, request: Watch, at: int | None = None) -> Watcher:
        return self.cluster.wait(self.at(at).watch(ANYBODY, request))

    def idle(self, request: Watch, at: int | None = None) -> Deferred[Changes]:
        """Open a watch, and return its first read once that waits."""
        reading = self.watch(request, at).read()
        self.cluster.advance(0)
        self.assertNoResult(reading)
        return reading

    def revisions(self, reading: Deferred[Changes]) -> list[int]:
        return [event.kv.mod_revision for event in self.cluster.wait(reading).events]

    def oldest(self, reading: Deferred[Changes]) -> Any:
        error = self.assertRaises(DomainError, self.cluster.wait, reading)
        self.assertEqual(error.reason, "compacted")
        return error.details["oldest"]

    def assert_nothing_left(self) -> None:
        self.cluster.advance(0)
        observers = self.cluster.node()._observers
        # The three subscribers are those of the test cluster.
        self.assertEqual((self.service.watches, len(observers.subscribers), observers._state_waits), (0, 3, {}))
        self.assertEqual((self.service._watches.idle._filed, self.service._watches.idle._lengths), ({}, {}))
        self.assertEqual([call for call in self.cluster.clock.getDelayedCalls() if call.getTime() > 9000], [])

    @pytest.mark.slow
    def test_random_watches_report_the_same_events_as_the_model(self) -> None:
        """Fast and slow readers use all options, with small slices and fragments, while old history is dropped."""
        limits = {"_SCANNED": 3, "_FRAGMENT_BYTES": 250, "MAX_RESULT_BYTES": 200, "_WOKEN_PER_STEP": 2}
        for name, value in {**limits, "_LONGEST_PREFIX": 2}.items():
            self.patch(_watches, name, value)
        self.start(history_changes=25)
        model, readers, compactions = Model(), list[WatchReader](), set[int]()
        draw = Requests(2, model)
        for _ in range(400):
            key, end = draw.bounds()
            if draw.flag(0.3) and (end in (b"", TO_THE_END) or key < end):
                start = draw.choice((0, draw.revision(), model.revision + 5))
                request = Watch(key, end, start, draw.flag(0.5), draw.flag(0.9), draw.flag(0.9), draw.sometimes(0.05))
                readers.append(WatchReader(self.watch(request), request))
            for number, reader in enumerate(readers):
                if draw.flag((0.9, 0.3, 0.03)[number % 3]):
                    reader.read()
            command = draw.command(leases=False)
            model.apply(command)
            self.execute(command)
            model.compacted = self.cluster.node().machine.compacted_revision
            compactions.add(command.revision if isinstance(command, Compact) else 0)
        for _ in range(40):
            for reader in readers:
                reader.read()
            self.cluster.advance(0)
        for reader in readers:
            self.check(reader, model.watched(reader.request, reader.start), compactions)
            reader.watcher.close()
        self.assertTrue(10 < self.service.compacted_watches < len(readers) - 10)
        self.assertTrue(any(changes.fragment for reader in readers for changes in reader.changes))
        self.assert_nothing_left()

    def check(self, reader: WatchReader, expected: list[Event], compactions: set[int]) -> None:
        events = reader.events
        if reader.error:
            self.assertEqual(reader.error.reason, "compacted")
        self.assertEqual(
            [event.kv for event in events],
            [event.kv for event in expected[: len(events) if reader.error else None]],
            reader.request,
        )
        for event, wanted in zip(events, expected, strict=False):
            self.assertTrue(event == wanted or (event.prev_kv is None and event.kv.mod_revision in compactions))
        revision, count = reader.start - 1, 0
        for changes in reader.changes:
            self.assertGreaterEqual(changes.revision, revision, reader.request)
            revision, count = changes.revision, count + len(changes.events)
            complete = sum(event.kv.mod_revision <= revision for event in expected)
            self.assertTrue(count > complete if changes.fragment else count == complete, reader.request)

    def test_writes_to_other_keys_do_not_make_a_watch_fall_behind_the_history(self) -> None:
        self.start(history_changes=2)
        watcher = self.watch(Watch(b"a/", b"a0"))
        self.execute(Put(b"a/"))
        self.assertEqual(self.revisions(watcher.read()), [2])
        for key in (b"a", b"a0", b"a.", b"b", b"a/1"):
            self.execute(Put(key))
        self.assertEqual(self.revisions(watcher.read()), [7])

    def test_watch_can_start_at_the_compacted_revision_but_not_before(self) -> None:
        self.start()
        for command in (Put(b"k"), Delete(b"k"), Compact(3)):
            self.execute(command)
        self.cluster.wait(self.cluster.node().snapshot())
        self.cluster.restart(1)
        self.assertEqual(self.oldest(self.watch(Watch(b"k", start_revision=2)).read()), 3)
        [event] = self.cluster.wait(self.watch(Watch(b"k", start_revision=3, prev_kv=True)).read()).events
        self.assertEqual((event.deleted, event.kv.mod_revision, event.prev_kv), (True, 3, None))

    def test_watch_gets_all_events_of_a_lease_expiry_larger_than_the_history(self) -> None:
        self.start(history_changes=2)
        self.execute(Grant(2, 1))
        keys = [b"k%d" % number for number in range(9)]
        self.execute(Txn((), tuple(Put(key, key, 1) for key in reversed(keys))))
        changes = self.cluster.wait(self.idle(Watch(b"k", b"l", prev_kv=True)))
        self.assertEqual([event.prev_kv and event.prev_kv.value for event in changes.events], keys)
        self.assertEqual({(event.deleted, event.kv.mod_revision) for event in changes.events}, {(True, 3)})

    def test_progress_notification_has_the_current_revision(self) -> None:
        """If a watch starts at a future revision, its notification has the revision just before that one instead."""
        self.start()
        for _ in range(3):
            self.execute(Put(b"k"))
        for start, revision in ((1, 4), (0, 4), (100, 99)):
            request = Watch(b"k", start_revision=start, puts=False, progress_seconds=1)
            self.assertEqual(self.cluster.wait(self.idle(request)), Changes(revision))

    def test_progress_that_is_due_for_many_watches_at_once_waits_for_turns(self) -> None:
        self.start()
        for _ in range(20):
            _ = self.idle(Watch(b"k", progress_seconds=1, require_leader=True)).addErrback(lambda _: None)
        node, queued, asked = self.cluster.node(), list[Any](), list[Deferred[int]]()
        self.patch(self.service._reader._budget, "later", lambda work, caller: queued.append(work))

        def ask() -> Deferred[int]:
            asked.append(Deferred())
            return asked[-1]

        self.patch(node, "ensure_linearizable", ask)
        self.cluster.advance(1.1)
        self.assertEqual((len(queued), len(asked)), (20, 0))
        queued.pop()()
        self.assertEqual(len(asked), 1)

    def test_node_with_many_watches_reports_progress_less_often_but_every_second(self) -> None:
        self.patch(_watches, "_PROGRESS_PER_SECOND", 10)
        self.start()
        for count, seconds in ((0, 0.1), (3, 0.5), (20, 1.0)):
            for _ in range(count):
                self.watch(Watch(b"other"))
            reading = self.idle(Watch(b"k", progress_seconds=0.1))
            self.cluster.advance(seconds - 0.01)
            self.assertNoResult(reading)
            self.cluster.advance(0.02)
            self.successResultOf(reading)

    def test_watch_on_partitioned_node_fails_only_if_it_requires_a_leader(self) -> None:
        self.start(3)
        follower = self.follower()
        silent = self.idle(Watch(b"k"), follower)
        checked = self.idle(Watch(b"k", progress_seconds=1, require_leader=True), follower)
        self.cluster.partition([follower])
        self.execute(Put(b"k"))
        self.assertRaises(ConsensusError, self.cluster.wait, checked)
        self.cluster.heal()
        self.assertEqual((self.revisions(silent), self.at(follower).watches), ([2], 1))

    def miss_log(self, history_changes: int, *requests: Watch) -> list[Deferred[Changes]]:
        """Open watches at a follower, which then gets revisions 2 to 7 as a snapshot."""
        self.start(3, history_changes, max_in_snapshot_log_to_keep=0)
        follower = self.follower()
        readings = [self.idle(request, follower) for request in requests]
        self.cluster.partition([follower])
        for key in (b"a", b"b", b"a", b"b", b"b", b"b"):
            self.execute(Put(key))
        self.cluster.advance(5)
        self.cluster.wait(self.cluster.node().snapshot())
        self.cluster.wait(self.cluster.node().trigger("purge"))
        changes: list[object] = []
        self.cluster.node(follower).on_state_change(changes.append)
        self.cluster.heal()
        self.assertEqual(type(self.cluster.advance_until(lambda: changes)[0]).__name__, "SnapshotRestored")
        return readings

    def test_watch_gets_missed_events_from_an_installed_snapshot(self) -> None:
        key, everything = self.miss_log(100, Watch(b"a"), Watch(b"", TO_THE_END))
        self.assertEqual((self.revisions(key), self.revisions(everything)), ([2, 4], [2, 3, 4, 5, 6, 7]))

    def test_watch_fails_as_compacted_if_installed_snapshot_lacks_its_events(self) -> None:
        key, future = self.miss_log(2, Watch(b"a"), Watch(b"b", start_revision=9))
        self.assertEqual(self.oldest(key), 6)
        for _ in range(2):
            self.execute(Put(b"b"))
        self.assertEqual(self.revisions(future), [9])

    def test_watches_fail_when_the_node_stops(self) -> None:
        self.start()
        waiting, unread = self.idle(Watch(b"k", progress_seconds=10_000)), self.watch(Watch(b"k"))
        self.cluster.wait(self.cluster.node().shutdown())
        for reading in (waiting, unread.read(), self.service.watch(ANYBODY, Watch(b"k"))):
            self.assertRaises(NodeStopped, self.cluster.wait, reading)
        self.assertEqual((self.service.watches, self.cluster.clock.getDelayedCalls()), (0, []))

    def test_watch_reports_progress_only_when_it_has_no_pending_events(self) -> None:
        self.start()
        watcher, ahead = self.watch(Watch(b"k")), self.watch(Watch(b"k", start_revision=4))
        reading, _ = watcher.read(), ahead.read().addErrback(lambda _: None)
        self.cluster.advance(0)
        self.execute(Put(b"other"))
        self.assertEqual((watcher.progress, ahead.progress), (2, None))
        self.execute(Put(b"k"))
        self.assertEqual(self.revisions(reading), [3])
        self.cluster.advance(0)
        self.assertEqual((watcher.progress, ahead.progress), (3, 3))
        self.execute(Put(b"k"))
        self.execute(Put(b"other"))
        self.assertIsNone(watcher.progress)
        self.assertEqual((self.revisions(watcher.read()), watcher.progress), ([4], 5))

    def test_fragments_of_a_revision_are_not_interleaved_with_other_watches(self) -> None:
        self.patch(_watches, "_FRAGMENT_BYTES", 1)
        self.start()
        self.execute(Txn((), (Put(b"a"), Put(b"b"), Put(b"c"))))
        lock, sent = DeferredLock(), list[Changes]()

        async def send(changes: Changes) -> None:
            sent.append(changes)

        for _ in range(2):
            _ = self.watch(Watch(b"a", b"z", start_revision=2)).forward(send, lock).addErrback(lambda _: None)
        self.cluster.advance(0.1)
        self.assertEqual([each.fragment for each in sent], [True, True, False] * 2)

    def test_closed_or_cancelled_watch_leaves_no_subscription_or_timer_behind(self) -> None:
        """A watch is cleaned up whether its read is still queued, is waiting, or has been woken by a write."""
        self.start()
        self.execute(Put(b"k"))
        queued: list[Any] = []
        self.patch(self.service._reader._budget, "later", lambda work, caller: queued.append(work))
        steps = [lambda: queued.pop()(), lambda: self.execute(Put(b"k"))]
        for count in range(3):  # queued, idle, woken
            for cancels in (False, True):
                watcher = self.watch(Watch(b"k", b"kk", progress_seconds=10_000))
                reading = watcher.read()
                for step in steps[:count]:
                    step()
                self.assertRaises(RuntimeError, watcher.read)
                (reading.cancel if cancels else watcher.close)()
                self.failureResultOf(reading, CancelledError)
                self.assert_nothing_left()
                watcher.close()
                self.assertRaises(RuntimeError, watcher.read)
                while queued:
                    queued.pop()()
        self.watch(Watch(b"k")).close()
        self.assert_nothing_left()

    def test_closing_a_watch_does_not_cancel_a_running_event_callback(self) -> None:
        self.start()
        self.execute(Put(b"k"))
        watcher = self.watch(Watch(b"k", start_revision=2))
        handling: Deferred[None] = watcher.read().addCallback(lambda _: Deferred())
        self.cluster.advance(0)
        watcher.close()
        self.assertNoResult(handling)
        self.assert_nothing_left()

    def test_write_wakes_waiting_watches_in_bounded_batches(self) -> None:
        self.patch(_watches, "_WOKEN_PER_STEP", 2)
        self.start()
        readings = [self.idle(Watch(b"k")) for _ in range(20)]
        queued: list[Any] = []
        self.patch(self.service._reader._budget, "later", lambda work, caller: queued.append(work))
        self.execute(Put(b"k"))
        self.assertEqual(len(queued), 2 + 9)
        while queued:
            queued.pop()()
        self.assertEqual([self.revisions(each) for each in readings], [[2]] * 20)
