"""Tests for the versioned store, mostly by comparison with a model that keeps the state of every revision."""

import gc
import hashlib
import os
import random
import struct
import subprocess
import sys
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from zlayer_consensus.contrib._ordered_map import OrderedMap
from zlayer_consensus.contrib.kv import MAX_RANGE_KEYS, KeyValue, KeyValueMachine
from zlayer_consensus.contrib.kv._state._store import Store
from zlayer_consensus.errors import DomainError
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot
from zlayer_consensus.testing.crashes._logs import outcome

CHUNK_BYTES = 256 << 10


class ModelEntry(NamedTuple):
    """The value and metadata of a key in the model."""

    value: bytes
    create: int
    mod: int
    version: int


class Model:
    """Every state that the store had, by revision."""

    def __init__(self) -> None:
        self.states: dict[int, dict[bytes, ModelEntry]] = {1: {}}
        self.revision = 1

    @property
    def now(self) -> dict[bytes, ModelEntry]:
        return self.states[self.revision]

    def change(self, puts: dict[bytes, bytes], deleted: set[bytes]) -> None:
        state = {key: known for key, known in self.now.items() if key not in deleted}
        revision = self.revision + 1
        for key, value in puts.items():
            old = self.now.get(key)
            state[key] = ModelEntry(value, old.create if old else revision, revision, old.version + 1 if old else 1)
        if puts or deleted & set(self.now):
            self.revision = revision
            self.states[revision] = state

    def range(self, revision: int, start: bytes, end: bytes | None) -> list[tuple[bytes, ModelEntry]]:
        state = self.states[revision]
        return [(key, state[key]) for key in sorted(state) if key >= start and (end is None or key < end)]


def value(machine: KeyValueMachine, key: bytes) -> bytes | None:
    found = machine.get(key)
    return None if found is None else found.value


def known(key: bytes, record: bytes) -> tuple[bytes, ModelEntry]:
    kv = KeyValue.of(key, record)
    return key, ModelEntry(kv.value, kv.create_revision, kv.mod_revision, kv.version)


def content(store: Store, revision: int = 0) -> dict[bytes, ModelEntry]:
    found: dict[bytes, ModelEntry] = {}
    start: bytes | None = b""
    while start is not None:
        pairs, start = store.page(start, None, 7, revision)
        found.update(known(*pair) for pair in pairs)
    return found


def digest(state: dict[bytes, ModelEntry]) -> bytes:
    """Compute the digest from the content alone, as it is specified."""
    total = 0
    for key, each in state.items():
        numbers = b"".join(n.to_bytes(8, "little") for n in (each.create, each.mod, each.version, 0))
        data = len(key).to_bytes(4, "little") + key + numbers + each.value
        total += int.from_bytes(hashlib.sha256(data).digest()[:16], "little")
    return (total % (1 << 128)).to_bytes(16, "little")


class Workload:
    """Random changes of few keys, applied to a store and a model alike."""

    def __init__(self, seed: int, store: Store) -> None:
        self.random = random.Random(seed)
        self.store = store
        self.model = Model()
        self.keys = [bytes([a]) * n for a in (0, 1, 97, 98, 254, 255) for n in (1, 2, 3)] + [
            b"k%d" % i for i in range(30)
        ]

    def value(self) -> bytes:
        return self.random.randbytes(self.random.choice((0, 1, 20, 200)))

    def step(self) -> None:
        store, model, draw = self.store, self.model, self.random
        puts = {draw.choice(self.keys): self.value() for _ in range(draw.choice((0, 1, 1, 3)))}
        deleted = {draw.choice(self.keys) for _ in range(draw.choice((0, 0, 1, 2)))} - set(puts)
        for key, value in puts.items():
            store.put(key, value)
        for key in deleted:
            store.delete(key)
        if draw.random() < 0.15:
            store.rollback()
            return
        if draw.random() < 0.1:
            start, end = sorted(draw.sample(self.keys, 2))
            covered = {key for key in model.now if start <= key < end} - set(puts)
            for key in sorted(covered):
                store.delete(key)
            deleted |= covered
        store.commit()
        model.change(puts, deleted)


def restored(chunks: Iterator[bytes]) -> KeyValueMachine:
    machine = KeyValueMachine(history_changes=100)
    outcome(restore_snapshot(machine, chunks))
    return machine


class StoreTests(SynchronousTestCase):
    def check_now(self, work: Workload) -> None:
        store, model, draw = work.store, work.model, work.random
        self.assertEqual(store.revision, model.revision)
        self.assertEqual(len(store), len(model.now))
        self.assertEqual(store.digest(), digest(model.now))
        key = draw.choice(work.keys)
        record = store.get(key)
        self.assertEqual(known(key, record)[1] if record is not None else None, model.now.get(key))
        start, end = sorted(draw.sample(work.keys, 2))
        pairs, next_key = store.page(start, end)
        self.assertEqual([known(*pair) for pair in pairs], model.range(model.revision, start, end))
        self.assertIsNone(next_key)

    def check_past(self, work: Workload) -> None:
        store, model, draw = work.store, work.model, work.random
        revision = draw.randint(store.compacted, store.revision)
        self.assertEqual(content(store, revision), model.states[revision])
        start = draw.choice(work.keys)
        pairs, next_key = store.page(start, None, 3, revision)
        expected = model.range(revision, start, None)
        self.assertEqual([known(*pair) for pair in pairs], expected[:3])
        if len(expected) > 3:
            self.assertEqual(next_key, expected[3][0])
        record = store.get(start, revision)
        self.assertEqual(known(start, record)[1] if record is not None else None, model.states[revision].get(start))

    @pytest.mark.slow
    def test_store_matches_the_model_under_random_changes(self) -> None:
        """Content, ranges, history and digest are compared, also after rollbacks."""
        for seed in range(8):
            work = Workload(seed, Store(history_changes=60, history_bytes=1 << 20))
            for _ in range(400):
                work.step()
                self.check_now(work)
                self.check_past(work)
            self.assertGreater(work.store.compacted, 1)

    def test_history_drops_old_events_when_it_exceeds_its_byte_limit(self) -> None:
        store = Store(history_changes=10_000, history_bytes=10_000)
        for number in range(300):
            store.put(b"key", b"%d" % number * 100)
            store.commit()
        self.assertLess(len(store.history), 60)
        self.assertEqual(store.compacted, store.revision - len(store.history))

    def test_history_drops_old_events_when_it_exceeds_its_limit_on_changes(self) -> None:
        store = Store(history_changes=10)
        for number in range(1000):
            store.put(b"%d" % (number % 17), b"")
            store.commit()
        self.assertLess(len(store.history), 200)

    def test_read_of_compacted_or_future_revision_is_refused(self) -> None:
        store = Store(history_changes=0, history_bytes=0)
        for value in (b"1", b"2", b"3"):
            store.put(b"key", value)
            store.commit()
        for revision, reason in ((2, "compacted"), (5, "future_revision")):
            error = self.assertRaises(DomainError, store.get, b"key", revision)
            self.assertEqual(error.reason, reason)
            error = self.assertRaises(DomainError, store.page, b"", None, 0, revision)
            self.assertEqual(error.reason, reason)
        self.assertIsNotNone(store.get(b"key", 4))

    @pytest.mark.slow
    def test_compaction_drops_older_events_and_keeps_later_revisions_readable(self) -> None:
        for seed in range(4):
            work = Workload(seed, Store())
            for step in range(300):
                work.step()
                if step % 40 == 20:
                    revision = work.random.randint(work.store.compacted + 1, work.store.revision)
                    before = (work.store.revision, work.store.digest())
                    work.store.compact(revision)
                    self.assertEqual((revision, *before), (work.store.compacted, work.store.revision, before[1]))
                    self.assertFalse([event for event in work.store.history.all() if event[0] < revision])
                self.check_now(work)
                self.check_past(work)
            store = work.store
            store.compact(store.revision)
            # A watch can still start at that revision, but the values that it has replaced are gone.
            self.assertEqual({(store.revision, None)}, {(event[0], event[2]) for event in store.history.all()})
            self.check_now(work)

    def test_replaying_events_from_a_past_revision_gives_the_current_state(self) -> None:
        work = Workload(11, Store(history_changes=50))
        for _ in range(200):
            work.step()
        store, model = work.store, work.model
        for start in range(store.compacted + 1, store.revision + 2):
            state = {key: each.value for key, each in model.states[start - 1].items()}
            last = start
            for revision, key, before, after in [event for event in store.history.all() if event[0] >= start]:
                self.assertGreaterEqual(revision, last)
                last = revision
                self.assertEqual(state.get(key), before and KeyValue.of(key, before).value)
                if after is None:
                    del state[key]
                else:
                    state[key] = KeyValue.of(key, after).value
            self.assertEqual(state, {key: each.value for key, each in model.now.items()})

    def test_page_ends_at_the_key_or_byte_limit_and_returns_the_next_key(self) -> None:
        store = Store()
        for number in range(MAX_RANGE_KEYS + 10):
            store.put(b"%06d" % number, bytes(100))
        store.commit()
        for limit in (0, MAX_RANGE_KEYS, 10 * MAX_RANGE_KEYS):
            pairs, next_key = store.page(b"", None, limit)
            self.assertEqual((len(pairs), next_key), (MAX_RANGE_KEYS, b"%06d" % MAX_RANGE_KEYS))
        pairs, next_key = store.page(b"000005", b"000015", 10)
        self.assertEqual((len(pairs), next_key), (10, None))
        pairs, next_key = store.page(b"", None, max_bytes=1000)
        self.assertTrue(3 < len(pairs) < 10)
        self.assertEqual(next_key, b"%06d" % len(pairs))
        pairs, next_key = store.page(b"", None, max_bytes=1)
        self.assertEqual((len(pairs), next_key), (1, b"000001"))

    def test_page_of_a_past_revision_scans_a_bounded_number_of_keys(self) -> None:
        """If all scanned keys are newer than the revision, the page is empty and returns the next key."""
        store = Store(history_changes=100_000)
        store.put(b"\xff", b"old")
        store.commit()
        for number in range(12_000):
            store.put(b"%06d" % number, b"")
        store.commit()
        pairs, next_key = store.page(b"", None, revision=2)
        self.assertEqual(pairs, [])
        assert next_key is not None
        pairs, next_key = store.page(next_key, None, revision=2)
        self.assertEqual(([key for key, _ in pairs], next_key), ([b"\xff"], None))

    def test_keys_are_not_tracked_by_the_garbage_collector(self) -> None:
        """If each key added a tracked object, a full garbage collection would take longer as the store grows."""
        store = Store(history_changes=0, history_bytes=0)
        tracked = []
        for end in (1000, 20_000):
            for number in range(len(store), end):
                store.put(b"%d" % number, b"value")
                store.commit()
            gc.collect()
            tracked.append(len(gc.get_objects()))
            self.assertEqual(len(store), end)
        self.assertLess(tracked[1] - tracked[0], 100)

    def test_digest_differs_if_a_key_value_version_or_revision_differs(self) -> None:

        def after(*changes: tuple[bytes, bytes | None]) -> bytes:
            store = Store()
            for key, value in changes:
                if value is None:
                    store.delete(key)
                else:
                    store.put(key, value)
                store.commit()
            return store.digest()

        digests = {
            after(),
            after((b"a", b"b")),
            after((b"ab", b"")),
            after((b"a", b"c")),
            after((b"a", b"c"), (b"a", b"b")),
            after((b"x", b""), (b"x", None), (b"a", b"b")),
        }
        self.assertEqual(len(digests), 6)
        self.assertEqual(after((b"a", b"b"), (b"a", None)), after())


def keys_of(block: bytes) -> Iterator[bytes]:
    """Read a block of keys as docs/contrib/formats.rst describes it."""
    at = 1
    while at < len(block):
        key_size, record_size = struct.unpack_from("<II", block, at)
        yield block[at + 8 : at + 8 + key_size]
        at += 8 + key_size + record_size


class SnapshotTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_snapshot_contains_the_state_as_of_the_revision_at_which_it_started(self) -> None:
        """Changes that are applied or rolled back while the snapshot is read do not affect it."""
        for seed in range(30):
            machine = KeyValueMachine(history_changes=100)
            work = Workload(seed, machine._store)
            for _ in range(100):
                work.step()
            model = work.model
            revision = model.revision
            compacted = work.store.compacted
            snapshot = machine.snapshot()
            chunks = []
            for chunk in snapshot:
                chunks.append(chunk)
                for _ in range(work.random.choice((0, 1, 40))):
                    work.step()
            copy = restored(iter(chunks))
            self.assertEqual((copy.revision, len(copy)), (revision, len(model.states[revision])))
            self.assertEqual(copy.digest(), digest(model.states[revision]))
            self.assertEqual(copy.compacted_revision, compacted)
            for past in range(compacted, revision + 1):
                self.assertEqual(content(copy._store, past), model.states[past])
            self.assertEqual(content(work.store), model.now)

    @pytest.mark.slow
    def test_snapshot_ignores_changes_between_chunks_and_stays_sorted(self) -> None:
        """Keys are changed, created and deleted before, at and after the snapshot's current position."""
        machine = KeyValueMachine(history_changes=10)
        store = machine._store
        for number in range(3000):
            store.put(b"%05d" % (2 * number), b"old %d" % number)
            store.commit()
        expected, expected_digest = content(store), machine.digest()
        snapshot = machine.snapshot()
        draw = random.Random(5)
        chunks = []
        for chunk in snapshot:
            chunks.append(chunk)
            for _ in range(300):
                number = draw.randrange(6000)
                if draw.random() < 0.3:
                    store.delete(b"%05d" % number)
                else:
                    store.put(b"%05d" % number, b"new")
                store.commit()
        self.assertGreater(len(chunks), 6)
        keys = [key for chunk in chunks if chunk[:1] == b"K" for key in keys_of(chunk)]
        self.assertEqual(keys, sorted(expected), "unsorted keys take many times as long to load")
        copy = restored(iter(chunks))
        self.assertEqual(content(copy._store), expected)
        self.assertEqual(copy.digest(), expected_digest)

    def test_snapshot_splits_large_values_across_chunks(self) -> None:
        """No chunk is oversized, whether the large value is the current one or is in the history."""
        machine = KeyValueMachine()
        store = machine._store
        for size in (CHUNK_BYTES - 100, CHUNK_BYTES, 3 * CHUNK_BYTES + 1, 1 << 20):
            for _ in range(2):
                store.put(b"%d" % size, random.Random(size).randbytes(size))
                store.commit()
        chunks = list(machine.snapshot())
        self.assertLessEqual(max(map(len, chunks)), CHUNK_BYTES + 1)
        copy = restored(iter(chunks))
        self.assertEqual(content(copy._store), content(store))
        self.assertEqual(content(copy._store, 2), content(store, 2))

    def test_concurrent_snapshots_each_keep_their_own_revision(self) -> None:
        machine = KeyValueMachine()
        store = machine._store
        copies = []
        for value in (b"1", b"2"):
            store.put(b"key", value)
            store.commit()
            copies.append((value, machine.snapshot()))
        store.put(b"key", b"3")
        store.commit()
        for value, chunks in copies:
            kv = restored(chunks).get(b"key")
            self.assertEqual(kv and kv.value, value)

    def test_finished_or_closed_snapshot_stops_observing_changes(self) -> None:
        machine = KeyValueMachine()
        machine._store.put(b"key", b"1")
        machine._store.commit()
        abandoned = machine.snapshot()
        next(abandoned)
        abandoned.close()  # type: ignore[attr-defined]
        abandoned.close()  # type: ignore[attr-defined]
        self.assertRaises(StopIteration, next, abandoned)
        list(machine.snapshot())
        self.assertEqual(machine._store._observers, [])


class DamagedSnapshotTests(SynchronousTestCase):
    def setUp(self) -> None:
        machine = KeyValueMachine()
        for number in range(20):
            machine._store.put(b"key %d" % (number % 7), b"value %d" % number)
            machine._store.commit()
        self.chunks = list(machine.snapshot())

    def load(self, chunks: list[bytes]) -> None:
        restored(iter(chunks))

    def test_undamaged_snapshot_is_loaded(self) -> None:
        self.assertEqual([chunk[:1] for chunk in self.chunks], [b"H", b"K", b"V", b"E"])
        self.load(self.chunks)

    def test_snapshot_with_missing_repeated_or_reordered_chunk_is_refused(self) -> None:
        for number in range(len(self.chunks)):
            self.assertRaises(ValueError, self.load, self.chunks[:number] + self.chunks[number + 1 :])
            self.assertRaises(
                ValueError, self.load, self.chunks[:number] + self.chunks[number:] + [self.chunks[number]]
            )
        self.assertRaises(ValueError, self.load, self.chunks[::-1])
        self.assertRaises(ValueError, self.load, [self.chunks[0], self.chunks[1], *self.chunks[1:]])

    def test_snapshot_with_any_changed_byte_in_its_keys_is_refused(self) -> None:
        block = self.chunks[1]
        for at in range(len(block)):
            damaged = block[:at] + bytes([block[at] ^ 1]) + block[at + 1 :]
            self.assertRaises(ValueError, self.load, [self.chunks[0], damaged, *self.chunks[2:]])

    @pytest.mark.slow
    def test_snapshot_with_truncated_block_is_refused(self) -> None:
        for number, block in enumerate(self.chunks):
            for size in range(1, len(block)):
                chunks = [*self.chunks[:number], block[:size], *self.chunks[number + 1 :]]
                self.assertRaises(ValueError, self.load, chunks)

    def test_snapshot_in_a_newer_format_is_refused(self) -> None:
        header = self.chunks[0].replace(b"format\x01", b"format\x03")
        self.assertNotEqual(header, self.chunks[0])
        error = self.assertRaises(ValueError, self.load, [header, *self.chunks[1:]])
        self.assertIn("format 3", str(error))


class OrderedMapTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_map_matches_a_sorted_dict_under_random_changes(self) -> None:
        """There are thousands of keys, so that leaves are split, merged and removed."""
        for seed in range(3):
            draw = random.Random(seed)
            ordered = OrderedMap()
            expected: dict[bytes, bytes] = {}
            for target in (4500, 100, 3000, 0):
                while len(expected) != target:
                    key, value = b"%d" % draw.randrange(9000), draw.randbytes(2)
                    self.assertEqual(ordered.get(key), expected.get(key))
                    if key in expected and (len(expected) > target or draw.random() < 0.1):
                        ordered.remove(key)
                        del expected[key]
                    elif key in expected or len(expected) < target:
                        ordered.set(key, value)
                        expected[key] = value
                    self.assertEqual(len(ordered), len(expected))
                self.assertEqual(list(ordered.items()), sorted(expected.items()))
                for _ in range(50):
                    start, end = sorted((b"%d" % draw.randrange(9000), b"%d" % draw.randrange(9000)))
                    inside = sorted(item for item in expected.items() if start <= item[0] < end)
                    self.assertEqual(list(ordered.items(start, end)), inside)
                    after_start = [item for item in inside if item[0] != start]
                    self.assertEqual(list(ordered.items(start, end, after=True)), after_start)
            self.assertRaises(LookupError, ordered.remove, b"1")

    def test_descending_keys_after_a_full_leaf_do_not_get_a_leaf_each(self) -> None:
        ordered = OrderedMap()
        for number in (*range(340), *range(2000, 1000, -1)):
            ordered.set(b"%05d" % number, b"")
        self.assertLess(len(ordered._leaves), 10)

    def test_map_returns_keys_sorted_after_ascending_or_descending_insertion(self) -> None:
        """Loading a snapshot inserts keys in ascending order."""
        for keys in (range(5000), range(5000, 0, -1)):
            ordered = OrderedMap()
            for number in keys:
                ordered.set(b"%05d" % number, b"")
            self.assertEqual([key for key, _ in ordered.items()], [b"%05d" % number for number in sorted(keys)])


DETERMINISM = """
import random
from zlayer_consensus.contrib.kv import *
from zlayer_consensus.contrib.kv import KeyValueMachine, encode
from zlayer_consensus.storage._interfaces import ApplyContext
machine = KeyValueMachine(history_changes=50)
draw = random.Random(9)
results = []
for index in range(1, 400):
    key, other = b"%d" % draw.randrange(90), b"%d" % draw.randrange(90)
    command = draw.choice((
        Put(key, draw.randbytes(5)), Delete(key), Delete(b"1", b"2"), Range(b"", TO_THE_END, 3),
        Txn(
            (Compare(key, Target.VERSION, Comparison.GREATER, 1),),
            (Put(key, b"x"), Range(b"", b"5")),
            (Delete(other),),
        ),
    ))
    results.append(machine.apply(encode(command), ApplyContext(index, 1000 + index, index)))
print(machine.digest().hex(), machine.revision, machine.compacted_revision)
print(results)
print([chunk.hex() for chunk in machine.snapshot()])
"""


class DeterminismTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_results_digest_and_snapshot_do_not_depend_on_the_hash_seed(self) -> None:
        """Replicas run in processes with different values of PYTHONHASHSEED (H-80)."""
        outputs = {
            subprocess.run(
                [sys.executable, "-c", DETERMINISM],
                env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(ROOT)},
                capture_output=True,
                check=True,
                timeout=60,
            ).stdout
            for seed in ("0", "1", "4711")
        }
        self.assertEqual(len(outputs), 1)
        self.assertGreater(len(outputs.pop()), 10_000)
