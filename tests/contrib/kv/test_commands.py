"""Tests for the store's commands: agreement with a simple model, and limits."""

from __future__ import annotations

from collections import Counter
from itertools import islice

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.kv.kv_model import Model, Replica, Requests
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import TO_THE_END, Compare, Comparison, Delete, Put, Range, Target, Txn
from zlayer_consensus.errors import DomainError, QuotaExceeded
from zlayer_consensus.storage import ApplyContext


class ModelTests(SynchronousTestCase):
    """The state machine is compared with a simple reference model of the store."""

    @pytest.mark.slow
    def test_random_commands_give_the_same_results_as_the_model(self) -> None:
        """Two replicas are compared, also after restoring a snapshot that was written while the state changed."""
        outcomes: Counter[str] = Counter()
        for seed in range(6):
            self.run_seed(seed, outcomes)
        for expected in ("TxnResult", "CompactResult", "LeaseResult", "compacted", "key_not_found", "lease_not_found"):
            self.assertGreater(outcomes[expected], 10, expected)

    def run_seed(self, seed: int, outcomes: Counter[str]) -> None:
        model = Model()
        draw = Requests(seed, model)
        replicas = [Replica(history_changes=(3, 40)[seed % 2]) for _ in range(2)]
        for round_ in range(8):
            digest, snapshots = replicas[0].machine.state_digest(), []
            for replica in replicas:
                replica.machine.block_items = 2
                snapshots.append((replica.machine.snapshot(), list[bytes]()))
            for _ in range(45):
                result = self.step(model, draw, replicas)
                outcomes[result if isinstance(result, str) else type(result).__name__] += 1
                for chunks, taken in snapshots:
                    taken.extend(islice(chunks, 1))
            for replica, (chunks, taken) in zip(replicas, snapshots, strict=True):
                self.assertEqual(replica.restored([*taken, *chunks]).state_digest(), digest)
                chunks.close()
            replicas[round_ % 2].reload()

    def step(self, model: Model, draw: Requests, replicas: list[Replica]) -> object:
        command, has_timer = draw.command(), draw.flag()
        now_ms = replicas[0].now_ms + draw.choice((0, 1, 250))
        expected = model.apply(command, now_ms)
        if has_timer:
            model.expire(now_ms)
        for replica in replicas:
            replica.now_ms = now_ms
            self.assertEqual(replica.apply(command), expected, command)
            if has_timer:
                replica.timer()
            self.assertEqual((replica.machine.revision, replica.machine.leases), (model.revision, len(model.leases)))
        self.assertEqual(replicas[0].machine.state_digest(), replicas[1].machine.state_digest())
        history = replicas[0].machine.store.history
        model.compacted, model.compacted_automatically = history.compacted, history.compacted == history.dropped
        return expected


def nested(operation: kv.Operation, depth: int) -> Txn:
    return Txn((), (operation if depth == 1 else nested(operation, depth - 1),))


class ValidationTests(SynchronousTestCase):
    def refusal(self, command: kv.Command) -> str:
        return str(self.assertRaises(DomainError, kv.validate, command).reason)

    def test_transaction_that_is_too_wide_or_too_deep_is_refused(self) -> None:
        wide = Txn((), (Txn((), (Range(b"k"),) * 127),) * 4)
        kv.validate(wide)
        self.assertEqual(self.refusal(Txn((), (*wide.success, Range(b"k")))), "too_many_operations")
        self.assertEqual(self.refusal(nested(Put(b"k"), kv.MAX_TXN_DEPTH + 1)), "too_many_operations")

    def test_transaction_that_could_change_a_key_twice_is_refused(self) -> None:
        put, delete = Put(b"b"), Delete(b"a", b"c")
        for other in (put, delete):
            kv.validate(nested(Txn((), (put,), (other,)), 2))
            for operations in ((put, Txn((), (), (other,))), (nested(other, 2), Txn((), (put,), (other,)))):
                self.assertEqual(self.refusal(Txn((), (), operations)), "duplicate_key")
        kv.validate(Txn((), (put, nested(Delete(b"a", b"b"), 1), Delete(b"c", b"a"))))


class LimitTests(SynchronousTestCase):
    """The limits on how many keys one command may visit, and on the size of its result."""

    def setUp(self) -> None:
        self.replica = Replica(history_changes=100)
        self.apply = self.replica.apply

    def test_transaction_of_maximum_depth_is_executed(self) -> None:
        result = self.apply(nested(Put(b"k", prev_kv=True), kv.MAX_TXN_DEPTH))
        for _ in range(kv.MAX_TXN_DEPTH):
            [result] = result.results
        self.assertEqual(result, kv.PutResult(2, 2, 1))

    def test_transaction_is_refused_if_its_compares_reads_and_deletes_together_visit_too_many_keys(self) -> None:
        for first in range(0, 2100, 100):
            self.apply(Txn((), tuple(Put(b"%04d" % number) for number in range(first, first + 100))))
        compare = Compare(b"0000", Target.VERSION, Comparison.EQUAL, 1, b"0700")
        count = nested(Range(b"0700", b"1400", count_only=True), 1)
        self.assertEqual(self.apply(Txn((compare,), (count, Delete(b"1400", b"1981")))), "too_many_keys")
        self.assertEqual(self.apply(Txn((compare,), (count, Delete(b"1400", b"1980")))).results[1].deleted, 580)
        self.assertEqual(len(self.replica.machine.store.history), 580, "the newest revision exceeds the window")

    def test_transaction_with_too_many_ranges_is_refused_even_if_they_are_empty(self) -> None:
        """Finding the start of a range is work, so a range without keys still uses up part of the key limit."""
        for operation in (Delete(b"a", b"b"), Range(b"a", b"b")):
            hundred = Txn((), (operation,) * 100)
            self.assertTrue(self.apply(Txn((), (hundred, hundred, operation))).succeeded)
            self.assertEqual(self.apply(Txn((), (hundred, hundred, operation, operation))), "too_many_keys")
        compares = Txn((Compare(b"a", Target.VERSION, Comparison.EQUAL, 0, b"b"),) * 101)
        self.assertEqual(self.apply(Txn((), (compares, compares))), "too_many_keys")

    def test_listing_the_keys_of_a_lease_is_refused_if_the_result_is_too_large(self) -> None:
        self.apply(kv.Grant(60, 1))
        for number in range(256):
            self.apply(Put(b"%4096d" % number, lease=1))
        self.assertEqual(len(self.apply(kv.TimeToLive(1, keys=True)).keys), 256)
        self.apply(Put(b"one more", lease=1))
        self.assertEqual(self.apply(kv.TimeToLive(1, keys=True)), "result_too_large")
        self.assertEqual(self.apply(kv.TimeToLive(1)).granted_ttl, 60)

    def test_encoded_range_result_omits_the_keys_beyond_the_requested_limit(self) -> None:
        self.apply(Txn((), (Put(b"a"), Put(b"b" * 4096))))
        result = self.replica.machine.apply(kv.encode(Range(b"a", b"c", limit=1)), ApplyContext(9, 0, 0))
        self.assertLess(len(kv.TYPES.encode_response(result)), 100)

    def test_delete_is_refused_if_the_previous_values_that_it_would_return_are_too_large(self) -> None:
        """A single previous value may exceed the size limit of a result, but several together may not."""
        self.apply(Txn((), (Put(b"large", bytes(3 << 19)), Put(b"small"))))
        self.assertEqual(len(self.apply(Put(b"large", prev_kv=True, ignore_value=True)).prev_kv.value), 3 << 19)
        self.assertEqual(self.apply(Delete(b"", TO_THE_END, prev_kv=True)), "result_too_large")
        self.assertEqual(self.apply(Delete(b"", TO_THE_END)).deleted, 2)


class QuotaTests(SynchronousTestCase):
    CLEANUP: tuple[kv.Command | kv.AsClient, ...] = (
        kv.Grant(60),
        kv.AsClient("job", kv.Grant(60)),
        kv.AsClient("job", Txn((), (Put(b"lock/1", bytes(1024), lease=1), Range(b"lock/", b"lock0")))),
        Put(b"large", b"shorter"),
        Put(b"large", bytes(100_000)),
        Put(b"large", ignore_value=True),
    )

    def setUp(self) -> None:
        replica = Replica()
        replica.apply(Put(b"large", bytes(100_000)))
        self.machine = replica.machine

    def test_locks_and_shrinking_puts_are_allowed_up_to_one_percent_above_the_quota(self) -> None:
        """A job that cleans up a full store must still be able to take a lock and to make values smaller."""
        size = self.machine.memory_bytes
        for command in self.CLEANUP:
            for limit in (size, size - 900):
                self.machine.check_quota(kv.encode(command), limit)
            self.assertRaises(QuotaExceeded, self.machine.check_quota, kv.encode(command), size - 1100)

    def test_puts_that_grow_the_store_are_refused_at_the_quota(self) -> None:
        size = self.machine.memory_bytes
        for command in (
            Put(b"new"),
            Put(b"large", bytes(100_001)),
            Put(b"new", bytes(1025), lease=1),
            Txn((), (Put(b"large"),), (Put(b"new"),)),
        ):
            self.machine.check_quota(kv.encode(command), size + 1)
            self.assertRaises(QuotaExceeded, self.machine.check_quota, kv.encode(command), size)
