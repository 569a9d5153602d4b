"""The contract of a log store, as tests that any backend can run."""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.trial.unittest import SkipTest, TestCase
from zope.interface.verify import verifyObject

from ...errors import LogCompacted, StorageLocked
from ...raft import NO_LOG, Entry, EntryKind, HardState, LogId, LogWrite, Member, Membership, RecoveredState, RunId
from ...storage import ILogStore

if TYPE_CHECKING:
    from twisted.trial.unittest import SynchronousTestCase

    Base = SynchronousTestCase
else:
    # Mixed into a TestCase or a SynchronousTestCase, so that nothing runs where the suite itself is imported.
    Base = object

_C = TypeVar("_C", bound=Base)

ROOMY = 1 << 30
"""More bytes than any test here writes."""


def contract_test(method: Callable[[_C], Coroutine[Deferred[Any], Any, None]]) -> Callable[[_C], Any]:
    """Turn a coroutine into a test for both kinds of test cases. In a ``SynchronousTestCase``, which has no reactor,
    the stores must complete every call at once.
    """

    @functools.wraps(method)
    def run(self: _C) -> Any:
        done = Deferred.fromCoroutine(method(self))
        if isinstance(self, TestCase):
            return done
        results: list[Any] = []
        done.addBoth(results.append)  # type: ignore[unused-awaitable]
        if not results:
            self.fail("the test waits for the reactor: use twisted.trial.unittest.TestCase")
        if results[0] is not None:
            results[0].raiseException()
        return None

    return run


async def refused(case: Base, kind: type[Exception], waiting: Deferred[Any]) -> Any:
    """Wait for a Deferred that must fail, and return its error."""
    try:
        result = await waiting
    except kind as error:
        return error
    case.fail(f"{kind.__name__} was expected, got {result!r}")
    return None


def _note(_result: None, order: list[int], index: int) -> None:
    order.append(index)


def membership(*ids: int) -> Membership:
    """Return a configuration with the voters ``ids``."""
    return Membership.initial(Member(each, bytes([each]) * 16, f"node-{each}:1") for each in ids)


def entries(first: int, *terms: int, size: int = 10, elapsed_ms: int = 0) -> tuple[Entry, ...]:
    """Return entries from index ``first`` on, with these terms."""
    return tuple(
        Entry.make(first + i, term, EntryKind.COMMAND, bytes([term, i % 256]) * (size // 2), elapsed_ms=elapsed_ms + i)
        for i, term in enumerate(terms)
    )


class LogStoreContract(Base):
    """Tests for every :class:`~zlayer_consensus.storage.ILogStore`.

    Mix the class into a test case, and define how to make a store::

        class MyLogStoreTests(LogStoreContract, twisted.trial.unittest.TestCase):
            def make_store(self):
                return MyLogStore(self.mktemp(), node_id=self.node_id)

            def reopen(self, store):
                return MyLogStore(store.path, node_id=self.node_id)

    With ``SynchronousTestCase`` the store must complete every call at once. For a store that is not persistent, set
    ``durable = False``, which skips the tests that reopen the store.

    **Passing does not show that a write is durable when it completes**, because these tests close a store before they
    reopen it. The test of a power failure is skipped, with the message ``NOT TESTED``, unless you define :meth:`crash`.
    Killing a real node shows that writes leave the process, but only a power failure shows that they are synced. The
    lock is tested only within one process. A skipped test says what was not tested; pytest shows that with ``-rs``.
    """

    durable = True
    """Whether a closed store keeps its content, and can be opened again."""
    node_id = 7
    """The node id for the stores."""

    def make_store(self) -> ILogStore:
        """Return a new, empty store that is not open."""
        raise NotImplementedError

    def reopen(self, store: ILogStore) -> ILogStore:
        """Return a store, not open, with the content of ``store``. That one may be closed, or still be open."""
        raise NotImplementedError

    def crash(self, store: ILogStore) -> ILogStore:
        """Return a store, not open, with the content that ``store``, which is open, has after a power failure.

        By default, the tests that need it are skipped, since not every backend can simulate a power failure.
        """
        raise SkipTest("NOT TESTED: whether the store syncs each write, and survives a kill or a power failure")

    def failing_write(self, store: ILogStore) -> Deferred[None]:
        """Start a write that fails, to an open and empty ``store``. By default its entry has no bytes to store."""
        return maybeDeferred(store.write, LogWrite(entries=(Entry(1, 1, EntryKind.COMMAND, cast(bytes, None)),)))

    # Helpers

    async def opened(self) -> ILogStore:
        """Return a new, open store, which is closed at the end of the test.

        :meta private:
        """
        store = self.make_store()
        await store.open()
        self.addCleanup(store.close)
        return store

    async def store_with(self, *batches: Iterable[Entry], hard_state: HardState | None = None) -> ILogStore:
        """Return an open store with these entries, one write for each batch.

        :meta private:
        """
        store = await self.opened()
        for batch in batches:
            await store.write(LogWrite(entries=tuple(batch)))
        if hard_state is not None:
            await store.write(LogWrite(hard_state=hard_state))
        return store

    async def reopened(self, store: ILogStore) -> tuple[ILogStore, RecoveredState]:
        """Close a store and open it again; return it with its recovered state. Skips if the backend is not durable.

        :meta private:
        """
        self._require_durable()
        await store.close()
        again = self.reopen(store)
        start = await again.open()
        self.addCleanup(again.close)
        return again, start

    def _require_durable(self) -> None:
        if not self.durable:
            raise SkipTest("this backend does not outlive its process")

    async def assert_log(self, store: ILogStore, expected: Iterable[Entry]) -> None:
        """Check that these entries, and no others, can be read, at once and one by one.

        :meta private:
        """
        wanted = list(expected)
        first = wanted[0].index
        last = wanted[-1].index
        self.assertEqual(await store.read(first, last, ROOMY), wanted)
        one_by_one: list[Entry] = []
        while len(one_by_one) < len(wanted):
            some = await store.read(first + len(one_by_one), last, 1)
            self.assertTrue(some, "a read returned no entry")
            one_by_one += some
        self.assertEqual(one_by_one, wanted)

    # A new store

    @contract_test
    async def test_new_store_is_empty(self) -> None:
        """A new store has term 0, no vote and no log."""
        store = self.make_store()
        start = await store.open()
        self.assertTrue(verifyObject(ILogStore, store))
        self.addCleanup(store.close)
        self.assertEqual(
            (start.hard_state, start.purged, start.last, start.terms, start.configs, start.tail),
            (HardState(), NO_LOG, NO_LOG, (), (), ()),
        )

    @contract_test
    async def test_store_has_node_id_and_unique_incarnation(self) -> None:
        """A store belongs to one node, and has a unique incarnation, which reveals a wiped disk."""
        one = await self.opened()
        other = self.make_separate_store()
        await other.open()
        self.addCleanup(other.close)
        self.assertEqual(one.identity.node_id, self.node_id)
        self.assertEqual((len(one.identity.incarnation), one.identity.cluster_id), (16, b""))
        self.assertNotEqual(one.identity.incarnation, other.identity.incarnation)

    def make_separate_store(self) -> ILogStore:
        """Return a second new store beside the first one; by default from ``make_store``."""
        return self.make_store()

    @contract_test
    async def test_identity_survives_restart(self) -> None:
        """Node id, incarnation, cluster and origin survive a restart."""
        store = await self.opened()
        await store.adopt(type(store.identity)(1234, b"", cluster_id=b"c" * 16, origin=b"members"))
        identity = store.identity
        self.assertEqual((identity.node_id, identity.cluster_id, identity.origin), (1234, b"c" * 16, b"members"))
        again, _ = await self.reopened(store)
        self.assertEqual(again.identity, identity)

    @contract_test
    async def test_each_open_gets_new_run_id(self) -> None:
        """Each opening has a higher start count than the last run that was saved, and a new random run id."""
        store = await self.opened()
        await store.save_run_ids({})
        first = store.run_id
        again, _ = await self.reopened(store)
        self.assertGreater(again.run_id.count, first.count)
        self.assertTrue(again.run_id.continues(first))
        self.assertNotIn(again.run_id.ids[:8], (first.ids, bytes(8)))

    @contract_test
    async def test_known_run_ids_survive_restart(self) -> None:
        """The latest known run ids of other nodes survive a restart."""
        store = await self.opened()
        await store.save_run_ids({b"a" * 16: RunId(3, b"3" * 8), b"b" * 16: RunId(1, b"1" * 8)})
        await store.save_run_ids({b"a" * 16: RunId(4, b"4" * 8)})
        again, _ = await self.reopened(store)
        self.assertEqual({b"a" * 16: RunId(4, b"4" * 8)}, dict(again.known_run_ids))

    @contract_test
    async def test_store_opens_nothing_before_open(self) -> None:
        """Creating a store starts no thread, and opens no file or connection, because twistd forks afterwards."""
        self._require_durable()
        store = await self.opened()
        await store.close()
        threads = set(threading.enumerate())
        descriptors = len(os.listdir("/dev/fd"))
        again = self.reopen(store)
        self.assertEqual(set(threading.enumerate()) - threads, set())
        self.assertLessEqual(len(os.listdir("/dev/fd")), descriptors, "it has opened a file or a connection")
        await again.close()

    @contract_test
    async def test_open_store_cannot_be_opened_again(self) -> None:
        """A second store on the same data is refused, and does no harm. Two nodes with one log could vote twice."""
        self._require_durable()
        store = await self.store_with(entries(1, 1))
        second = self.reopen(store)
        self.addCleanup(second.close)
        await refused(self, StorageLocked, second.open())
        await second.close()
        await store.write(LogWrite(entries=entries(2, 1)))
        _, start = await self.reopened(store)
        self.assertEqual(start.last, LogId(1, 2))

    # Errors

    @contract_test
    async def test_store_accepts_nothing_after_a_failed_write(self) -> None:
        """After a write has failed, later calls fail, too. A later entry must not be durable without an earlier one."""
        store = await self.opened()
        try:
            await self.failing_write(store)
        except Exception:
            await refused(self, Exception, maybeDeferred(store.write, LogWrite(hard_state=HardState(1, 2, 0))))
            await refused(self, Exception, maybeDeferred(store.write, LogWrite(entries=entries(1, 1))))
        else:
            raise SkipTest("NOT TESTED: whether the store stops after an error; define failing_write()")

    # Reading and appending

    @contract_test
    async def test_entries_are_read_as_written(self) -> None:
        """Entries are read as they were written: every field, and any payload, also of zeros."""
        payloads = [b"", b"\0" * 5000, b"\xff" * 5000, b"x", bytes(range(256)) * 4096]
        written = [
            Entry.make(i, 3, EntryKind.COMMAND, payload, time_ms=i, elapsed_ms=i * 3, session=i * 7, sequence=i * 11)
            for i, payload in enumerate(payloads, 1)
        ]
        store = await self.store_with(written[:2], written[2:])
        await self.assert_log(store, written)
        again, start = await self.reopened(store)
        self.assertEqual(start.last, LogId(3, len(payloads)))
        await self.assert_log(again, written)

    @contract_test
    async def test_read_returns_requested_range(self) -> None:
        """A read returns exactly the requested range."""
        log = entries(1, *[1] * 10)
        store = await self.store_with(log)
        self.assertEqual(await store.read(4, 6, ROOMY), list(log[3:6]))
        self.assertEqual(await store.read(7, 7, ROOMY), [log[6]])

    @contract_test
    async def test_read_is_bounded_in_bytes(self) -> None:
        """A read returns as many entries as fit, but at least one: an empty result would stop replication."""
        log = entries(1, *[1] * 10, size=1000)
        store = await self.store_with(log)
        self.assertEqual(await store.read(2, 10, 1), [log[1]])
        some = await store.read(2, 10, 4 * len(log[0].raw))
        self.assertEqual(some, list(log[1 : 1 + len(some)]))
        self.assertTrue(1 <= len(some) <= 4, f"{len(some)} entries")

    @contract_test
    async def test_concurrent_writes_complete_in_order(self) -> None:
        """Writes that overlap take effect, and complete, in their order."""
        store = await self.opened()
        log = entries(1, *[1] * 50)
        order: list[int] = []
        waiting = []
        for entry in log:
            done = store.write(LogWrite(entries=(entry,), hard_state=HardState(1, 2, entry.index - 1)))
            waiting.append(done.addCallback(_note, order, entry.index))
        for each in waiting:
            await each
        self.assertEqual(order, [entry.index for entry in log])
        await self.assert_log(store, log)
        again, start = await self.reopened(store)
        self.assertEqual((start.last, start.hard_state), (LogId(1, 50), HardState(1, 2, 49)))
        await self.assert_log(again, log)

    @contract_test
    async def test_close_finishes_writes(self) -> None:
        """Closing a store finishes the pending writes, and closing it twice is allowed."""
        store = await self.opened()
        log = entries(1, 1, 1, 1)
        done = store.write(LogWrite(entries=log))
        again, start = await self.reopened(store)
        await done
        await store.close()
        self.assertEqual(start.last, LogId(1, 3))
        await self.assert_log(again, log)

    # Term, vote, commit

    @contract_test
    async def test_hard_state_survives_restart(self) -> None:
        """The latest term, vote and commit survive a restart, and so does the log."""
        log = entries(1, 1, 2)
        store = await self.store_with(log, hard_state=HardState(2, 5, 1))
        await store.write(LogWrite(hard_state=HardState(3, 0, 1)))
        await store.write(LogWrite(hard_state=HardState(3, 9, 2)))
        again, start = await self.reopened(store)
        self.assertEqual((start.hard_state, start.last), (HardState(3, 9, 2), LogId(2, 2)))
        await self.assert_log(again, log)

    @contract_test
    async def test_vote_is_kept_without_log(self) -> None:
        """A vote is kept even without a log."""
        store = await self.store_with(hard_state=HardState(4, 1, 0))
        _, start = await self.reopened(store)
        self.assertEqual((start.hard_state, start.last), (HardState(4, 1, 0), NO_LOG))

    # Truncation

    @contract_test
    async def test_one_write_truncates_and_appends(self) -> None:
        """A truncated suffix never comes back, and one write can truncate it and append other entries."""
        store = await self.store_with(entries(1, *[1] * 10))
        other = entries(6, 2, 2)
        await store.write(LogWrite(truncate_after=5, entries=other, hard_state=HardState(2)))
        expected = (*entries(1, *[1] * 5), *other)
        await self.assert_log(store, expected)
        again, start = await self.reopened(store)
        self.assertEqual((start.last, start.hard_state.term), (LogId(2, 7), 2))
        self.assertEqual(start.terms, ((1, 1), (6, 2)))
        await self.assert_log(again, expected)

    @contract_test
    async def test_truncation_survives_restart(self) -> None:
        """A truncation without further entries survives a restart."""
        store = await self.store_with(entries(1, *[1] * 10))
        await store.write(LogWrite(truncate_after=3))
        await self.assert_log(store, entries(1, 1, 1, 1))
        again, start = await self.reopened(store)
        self.assertEqual(start.last, LogId(1, 3))
        await again.write(LogWrite(entries=entries(4, 3)))
        await self.assert_log(again, (*entries(1, 1, 1, 1), *entries(4, 3)))

    @contract_test
    async def test_log_can_be_truncated_completely(self) -> None:
        """A log can be truncated completely, and begins again at index 1."""
        store = await self.store_with(entries(1, *[1] * 10))
        await store.write(LogWrite(truncate_after=0))
        await store.write(LogWrite(entries=entries(1, 2)))
        again, start = await self.reopened(store)
        self.assertEqual((start.purged, start.last, start.terms), (NO_LOG, LogId(2, 1), ((1, 2),)))
        await self.assert_log(again, entries(1, 2))

    # Purging and resetting

    @contract_test
    async def test_purge_before_first_entry_changes_nothing(self) -> None:
        """Purging up to a position before the first entry changes nothing."""
        log = entries(1, 1, 1, 1)
        store = await self.store_with(log)
        await store.purge(NO_LOG)
        await self.assert_log(store, log)
        await store.purge(LogId(1, 2))
        await store.purge(LogId(1, 1))
        await self.assert_log(store, log[2:])

    @contract_test
    async def test_purge_removes_only_the_prefix(self) -> None:
        """Purged entries cannot be read, the error names the first remaining index, and other entries stay."""
        log = entries(1, 1, 1, 1, 2, 2, 2, 3, 3)
        store = await self.store_with(log[:4], log[4:])
        await store.purge(LogId(2, 5))
        error = await refused(self, LogCompacted, store.read(5, 8, ROOMY))
        self.assertEqual(error.first_index, 6)
        await self.assert_log(store, log[5:])
        again, start = await self.reopened(store)
        self.assertLessEqual(start.purged.index, 5)
        self.assertEqual(start.last, LogId(3, 8))
        left = log[start.purged.index :]
        self.assertEqual(start.terms[0], (left[0].index, left[0].term))
        await self.assert_log(again, left)

    @contract_test
    async def test_fully_purged_log_accepts_appends(self) -> None:
        """A log that was purged completely keeps its last position, and continues from there."""
        log = entries(1, 1, 1, 2)
        store = await self.store_with(log, hard_state=HardState(2, 1, 3))
        await store.purge(LogId(2, 3))
        error = await refused(self, LogCompacted, store.read(3, 3, ROOMY))
        self.assertEqual(error.first_index, 4)
        more = entries(4, 2, 2)
        await store.write(LogWrite(entries=more))
        await self.assert_log(store, more)
        again, start = await self.reopened(store)
        self.assertEqual((start.last, start.hard_state), (LogId(2, 5), HardState(2, 1, 3)))
        await self.assert_log(again, more)

    @contract_test
    async def test_fully_purged_log_reports_last_position(self) -> None:
        """A log that was purged completely reports the purged position as its last one."""
        store = await self.store_with(entries(1, 1, 1, 2))
        await store.purge(LogId(2, 3))
        _, start = await self.reopened(store)
        self.assertEqual(start.last, LogId(2, 3))
        self.assertLessEqual(start.purged.index, 3)

    @contract_test
    async def test_reset_empties_log_and_keeps_vote(self) -> None:
        """After a reset, the log is empty, begins after the given position, and keeps term and vote."""
        store = await self.store_with(entries(1, *[1] * 10), hard_state=HardState(4, 2, 10))
        await store.write(LogWrite(reset=LogId(3, 100)))
        error = await refused(self, LogCompacted, store.read(10, 10, ROOMY))
        self.assertEqual(error.first_index, 101)
        again, start = await self.reopened(store)
        self.assertEqual((start.purged, start.last, start.terms), (LogId(3, 100), LogId(3, 100), ()))
        self.assertEqual((start.hard_state.term, start.hard_state.voted_for), (4, 2))
        more = entries(101, 4, 4)
        await again.write(LogWrite(entries=more))
        await self.assert_log(again, more)

    @contract_test
    async def test_one_write_resets_and_appends(self) -> None:
        """One write can reset the log, truncate it, append entries and set the hard state, in this order."""
        store = await self.store_with(entries(1, 1, 1))
        more = entries(51, 5)
        await store.write(LogWrite(LogId(4, 50), truncate_after=50, entries=more, hard_state=HardState(5, 0, 50)))
        await self.assert_log(store, more)
        again, start = await self.reopened(store)
        self.assertEqual((start.purged, start.last), (LogId(4, 50), LogId(5, 51)))
        self.assertEqual(start.hard_state, HardState(5, 0, 50))
        await self.assert_log(again, more)

    # The recovered state

    @contract_test
    async def test_open_reports_terms(self) -> None:
        """The first index of each term is reported, however the entries were written."""
        store = await self.store_with(entries(1, 1, 1, 2), entries(4, 2, 5), entries(6, 5, 5, 6))
        _, start = await self.reopened(store)
        self.assertEqual(start.terms, ((1, 1), (3, 2), (5, 5), (8, 6)))

    @contract_test
    async def test_open_reports_configurations(self) -> None:
        """All configurations in the log are reported in order, without truncated ones."""
        configs = [
            Entry.make(index, 1, EntryKind.CONFIG, membership(*range(1, count + 1)).encode())
            for index, count in ((2, 1), (4, 2), (6, 3))
        ]
        log = list(entries(1, *[1] * 6))
        for each in configs:
            log[each.index - 1] = each
        store = await self.store_with(log[:3], log[3:])
        store, start = await self.reopened(store)
        self.assertEqual(list(start.configs), configs)
        await store.write(LogWrite(truncate_after=5))
        _, start = await self.reopened(store)
        self.assertEqual(list(start.configs), configs[:2])

    @contract_test
    async def test_open_reports_no_configuration_if_log_has_none(self) -> None:
        """A log without a configuration reports none."""
        store = await self.store_with(entries(1, 1, 1))
        _, start = await self.reopened(store)
        self.assertEqual(start.configs, ())

    @contract_test
    async def test_open_reports_contiguous_tail(self) -> None:
        """The reported tail, if there is one, ends with the last entry, and has no gap."""
        log = entries(1, *[1] * 20)
        store = await self.store_with(log[:10], log[10:])
        _, start = await self.reopened(store)
        self.assertEqual(list(start.tail), list(log[len(log) - len(start.tail) :]))

    # Crashes

    @contract_test
    async def test_acknowledged_writes_survive_a_crash(self) -> None:
        """Acknowledged writes survive repeated power failures, and the log can continue afterwards."""
        log = entries(1, 1, 1, 2, 2)
        store = await self.store_with(log[:2], log[2:], hard_state=HardState(2, 3, 3))
        for _ in range(2):
            store = self.crash(store)
            start = await store.open()
            self.addCleanup(store.close)
            self.assertEqual((start.last, start.hard_state), (LogId(2, 4), HardState(2, 3, 3)))
            await self.assert_log(store, log)
        await store.write(LogWrite(truncate_after=3, entries=entries(4, 3)))
        store = self.crash(store)
        await store.open()
        self.addCleanup(store.close)
        await self.assert_log(store, (*log[:3], *entries(4, 3)))
