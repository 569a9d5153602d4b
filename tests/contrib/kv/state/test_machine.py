"""Tests for ``KeyValueMachine``: commands, transactions, invalid input, and snapshots."""

import random
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest.mock import patch

import pytest
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from zlayer_consensus._encoding import cbor
from zlayer_consensus.contrib.kv import (
    MAX_RANGE_KEYS,
    MAX_RESULT_BYTES,
    MAX_VISITED_KEYS,
    TO_THE_END,
    TYPES,
    Command,
    Compact,
    CompactResult,
    Compare,
    Comparison,
    Delete,
    DeleteResult,
    Grant,
    KeyValue,
    KeyValueMachine,
    Put,
    PutResult,
    Range,
    RangeResult,
    Result,
    Target,
    Txn,
    TxnResult,
    decode,
    decode_result,
    encode,
    prefix_end,
)
from zlayer_consensus.contrib.kv._commands import frees_space
from zlayer_consensus.contrib.kv._model import MAX_DELETED_KEYS, MAX_KEY_BYTES, MAX_TXN_OPERATIONS
from zlayer_consensus.contrib.kv._state._machine import Page
from zlayer_consensus.errors import DomainError
from zlayer_consensus.storage import ApplyContext, IStateMachine, IStopsIfDiverged
from zlayer_consensus.testing import StateMachineContract
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot
from zlayer_consensus.testing.crashes._logs import outcome


def restored_into(machine: Any, chunks: list[bytes]) -> Any:
    outcome(restore_snapshot(machine, chunks))
    return machine


class MachineTestCase(SynchronousTestCase):
    """Base class for tests of the state machine."""

    def setUp(self) -> None:
        self.machine: Any = KeyValueMachine()
        self.index = 0

    def restored(self, chunks: list[bytes]) -> Any:
        return restored_into(KeyValueMachine(), chunks)

    def snapshot_size(self) -> int:
        return sum(map(len, self.machine.snapshot()))

    def apply(self, command: Command | bytes) -> Result:
        self.index += 1
        data = command if isinstance(command, bytes) else encode(command)
        result = self.machine.apply(data, ApplyContext(self.index, 0, 0))
        # The result must survive the encoding that is used when the leader sends it to a follower.
        over_the_wire = TYPES.decode_response(TYPES.encode_response(result))
        self.assertEqual(over_the_wire, result)
        return decode_result(over_the_wire)

    def refusal(self, command: Command | bytes) -> str:
        """Return the reason why a command is refused, and check that only the applied index has changed."""
        before = (self.machine.digest(), self.machine.revision, len(self.machine._store.history))
        error = self.assertRaises(DomainError, self.apply, command)
        self.assertEqual((self.machine.digest(), self.machine.revision, len(self.machine._store.history)), before)
        self.assertEqual(self.machine.index, self.index)
        return str(error.reason)

    def value(self, key: bytes) -> bytes | None:
        kv = self.machine.get(key)
        return None if kv is None else kv.value


class CommandTests(MachineTestCase):
    def test_put_creates_a_revision_and_increments_the_version(self) -> None:
        """A key keeps its create revision until it is deleted."""
        self.assertEqual(self.apply(Put(b"a", b"1")), PutResult(2, 2, 1))
        self.assertEqual(self.apply(Put(b"b", b"1")), PutResult(3, 3, 1))
        self.assertEqual(self.apply(Put(b"a", b"2")), PutResult(4, 2, 2))
        self.assertEqual(self.machine.get(b"a"), KeyValue(b"a", b"2", 2, 4, 2))
        self.apply(Delete(b"a"))
        self.assertEqual(self.apply(Put(b"a", b"3")), PutResult(6, 6, 1))

    def test_delete_creates_a_revision_only_if_the_key_exists(self) -> None:
        self.apply(Put(b"a", b"1"))
        self.assertEqual(self.apply(Delete(b"b")), DeleteResult(2, 0))
        self.assertEqual(self.apply(Delete(b"a")), DeleteResult(3, 1))
        self.assertEqual(self.machine.revision, 3)

    def test_range_delete_removes_only_keys_in_the_range(self) -> None:
        for key in (b"a", b"b", b"b/1", b"b/2", b"c", b"\xff"):
            self.apply(Put(key, b""))
        self.assertEqual(self.apply(Delete(b"b/", prefix_end(b"b/"))), DeleteResult(8, 2))
        self.assertEqual(self.apply(Delete(b"c", TO_THE_END)), DeleteResult(9, 2))
        self.assertEqual([kv.key for kv in self.machine.range().kvs], [b"a", b"b"])
        self.assertEqual(self.apply(Delete(b"", TO_THE_END)), DeleteResult(10, 2))
        self.assertEqual(self.machine.range().kvs, ())

    def test_range_returns_keys_in_order_up_to_the_limit(self) -> None:
        for key in (b"a", b"b", b"c"):
            self.apply(Put(key, b"v" + key))
        kvs = tuple(KeyValue(key, b"v" + key, n, n, 1) for n, key in enumerate((b"a", b"b", b"c"), 2))
        self.assertEqual(self.apply(Range(b"a", b"c")), RangeResult(4, kvs[:2]))
        self.assertEqual(self.apply(Range(b"b")), RangeResult(4, kvs[1:2]))
        self.assertEqual(self.apply(Range(b"x")), RangeResult(4, ()))
        self.assertEqual(self.apply(Range(b"", TO_THE_END, 2)), RangeResult(4, kvs[:2], True, 3))
        self.assertEqual(self.machine.range(b"b", limit=1), Page(4, kvs[1:2], b"c"))

    def test_put_sets_the_applied_index_to_its_log_index_but_raises_the_revision_by_one(self) -> None:
        self.assertEqual((self.machine.index, self.machine.revision, len(self.machine)), (0, 1, 0))
        self.machine.apply(encode(Put(b"a", b"")), ApplyContext(17, 0, 0))
        self.assertEqual((self.machine.index, self.machine.revision, len(self.machine)), (17, 2, 1))

    def test_compaction_shrinks_the_snapshot_without_creating_a_revision(self) -> None:
        for number in range(50):
            self.apply(Put(b"key", bytes([number]) * 1000))
        self.apply(Delete(b"key"))
        before = self.snapshot_size()
        self.assertEqual(self.apply(Compact(52)), CompactResult(52, 52))
        self.assertEqual((self.machine.revision, self.machine.compacted_revision), (52, 52))
        self.assertLess(self.snapshot_size(), before - 49_000)
        self.assertEqual("compacted", self.refusal(Compact(51)))
        self.assertEqual("future_revision", self.refusal(Compact(53)))
        chunks = self.machine.snapshot()
        self.assertEqual(52, self.restored(list(chunks)).compacted_revision)

    def test_frees_space_is_true_only_for_deletions_and_compactions(self) -> None:
        """Commands that free space are allowed on a full disk. A transaction must have a delete and no put (S-10)."""
        for command, frees in (
            (Put(b"k", b""), False),
            (Delete(b"k"), True),
            (Range(b"k"), False),
            (Compact(1), True),
            (Txn(), False),
            (Txn((), (Range(b"k"),)), False),
            (Txn((), (Delete(b"k"), Range(b"k"))), True),
            (Txn((), (Delete(b"k"),), (Put(b"k", b""),)), False),
        ):
            self.assertEqual(frees, frees_space(command), command)

    def test_prefix_end_is_the_first_key_after_the_prefix(self) -> None:
        for prefix, end in (
            (b"a", b"b"),
            (b"a\xff", b"b"),
            (b"\xff\xff", TO_THE_END),
            (b"", TO_THE_END),
            (b"\0", b"\1"),
        ):
            self.assertEqual(prefix_end(prefix), end)


class TxnTests(MachineTestCase):
    def compare(self, key: bytes, target: Target, comparison: Comparison, operand: bytes | int) -> bool:
        result = self.apply(Txn((Compare(key, target, comparison, operand),)))
        assert isinstance(result, TxnResult)
        return result.succeeded

    def test_all_changes_of_a_transaction_share_one_revision(self) -> None:
        self.apply(Put(b"old", b""))
        result = self.apply(Txn((), (Put(b"a", b"1"), Put(b"b", b"2"), Delete(b"old")), (Put(b"never", b""),)))
        self.assertEqual(result, TxnResult(3, True, (PutResult(3, 3, 1), PutResult(3, 3, 1), DeleteResult(3, 1))))
        self.assertEqual(self.machine.revision, 3)
        events = [(event[0], event[1]) for event in self.machine._store.history.all() if event[0] >= 3]
        self.assertEqual(events, [(3, b"a"), (3, b"b"), (3, b"old")])

    def test_read_in_a_transaction_sees_the_changes_of_its_earlier_operations(self) -> None:
        self.apply(Put(b"a", b"1"))
        get = Range(b"", TO_THE_END)
        result = self.apply(Txn((), (get, Put(b"b", b"2"), get, Delete(b"a"), get)))
        assert isinstance(result, TxnResult)
        seen = [[kv.key for kv in each.kvs] for each in result.results if isinstance(each, RangeResult)]
        self.assertEqual(seen, [[b"a"], [b"a", b"b"], [b"b"]])

    def test_failure_branch_runs_if_a_comparison_is_false(self) -> None:
        condition = Compare(b"a", Target.VERSION, Comparison.GREATER, 0)
        result = self.apply(Txn((condition,), (Put(b"x", b""),), (Put(b"a", b""),)))
        self.assertEqual(result, TxnResult(2, False, (PutResult(2, 2, 1),)))
        self.assertIsNone(self.value(b"x"))

    def test_transaction_succeeds_only_if_all_comparisons_are_true(self) -> None:
        self.apply(Put(b"a", b"1"))
        true = Compare(b"a", Target.VERSION, Comparison.EQUAL, 1)
        false = Compare(b"a", Target.VERSION, Comparison.EQUAL, 2)
        for conditions, holds in (((), True), ((true, true), True), ((true, false), False), ((false, true), False)):
            result = self.apply(Txn(conditions))
            assert isinstance(result, TxnResult)
            self.assertEqual(result.succeeded, holds)
        self.assertEqual(self.machine.revision, 2)

    def test_missing_key_compares_as_version_zero_and_matches_no_value(self) -> None:
        """As in etcd, the version and revisions of a missing key are 0, and every comparison of its value is false."""
        for target in (Target.VERSION, Target.CREATE_REVISION, Target.MOD_REVISION):
            self.assertTrue(self.compare(b"a", target, Comparison.EQUAL, 0))
            self.assertTrue(self.compare(b"a", target, Comparison.LESS, 1))
            self.assertFalse(self.compare(b"a", target, Comparison.GREATER, 0))
        for comparison in Comparison:
            self.assertFalse(self.compare(b"a", Target.VALUE, comparison, b"x"))

    def test_value_comparison_uses_lexicographic_byte_order(self) -> None:
        self.apply(Put(b"a", b"m"))
        for operand, expected in ((b"", 3), (b"a", 3), (b"m", 0), (b"m\0", 2), (b"\xff", 2)):
            true_comparisons = {each for each in Comparison if self.compare(b"a", Target.VALUE, each, operand)}
            wanted = {Comparison.EQUAL} if expected == 0 else {Comparison(expected), Comparison.NOT_EQUAL}
            self.assertEqual(true_comparisons, wanted)

    def test_transaction_refused_in_its_last_operation_changes_nothing(self) -> None:
        for number in range(MAX_VISITED_KEYS + 1):
            self.apply(Put(b"many/%05d" % number, b""))
        self.apply(Put(b"a", b"1"))
        everything = Delete(b"many/", prefix_end(b"many/"))
        self.assertEqual(self.refusal(Txn((), (Put(b"b", b"2"), Delete(b"a"), everything))), "too_many_keys")
        self.assertEqual((self.value(b"a"), self.value(b"b")), (b"1", None))
        self.assertEqual(self.apply(Put(b"c", b"")), PutResult(self.machine.revision, self.machine.revision, 1))

    @pytest.mark.slow
    def test_delete_has_a_higher_key_limit_if_it_is_the_only_operation_of_a_transaction(self) -> None:
        """A delete on its own is limited by ``MAX_DELETED_KEYS``, not by the lower ``MAX_VISITED_KEYS``."""
        for number in range(MAX_DELETED_KEYS + 1):
            self.apply(Put(b"%05d" % number, b""))
        self.assertEqual(self.refusal(Delete(b"0", TO_THE_END)), "too_many_keys")
        most = Delete(b"00001", TO_THE_END)
        self.assertEqual(self.refusal(Txn((), (most, Range(b"0")))), "too_many_keys")
        self.apply(Txn((), (most,)))
        self.assertEqual(len(self.machine), 1)

    @pytest.mark.slow
    def test_range_delete_of_very_long_keys_is_refused_above_max_visited_keys(self) -> None:
        """A delete on its own may normally remove more keys than that, but not if they have the maximum length."""
        for number in range(MAX_VISITED_KEYS + 1):
            self.apply(Put((b"%05d" % number).ljust(MAX_KEY_BYTES), b""))
        self.assertEqual(self.refusal(Delete(b"0", TO_THE_END)), "too_many_keys")
        self.apply(Delete(b"00001", TO_THE_END))
        self.assertEqual(len(self.machine), 1)

    def test_rolled_back_changes_do_not_appear_in_a_running_snapshot(self) -> None:
        self.apply(Put(b"other", b""))
        for number in range(MAX_VISITED_KEYS + 1):
            self.apply(Put(b"many/%05d" % number, b"x"))
        digest = self.machine.digest()
        snapshot = self.machine.snapshot()
        chunks = [next(snapshot), next(snapshot)]
        everything = Delete(b"many/", prefix_end(b"many/"))
        changes = (Delete(b"many/01999"), Put(b"other", b"changed"), Put(b"a", b""), Put(b"z", b""), everything)
        self.assertEqual(self.refusal(Txn((), changes)), "too_many_keys")
        chunks += snapshot
        self.assertEqual((self.restored(chunks).digest(), self.machine.digest()), (digest, digest))

    def test_transaction_with_too_large_result_is_refused(self) -> None:
        """A result with only one value may exceed the size limit, because that value could otherwise never be read."""
        self.apply(Put(b"a", bytes(MAX_RESULT_BYTES + 5)))
        self.apply(Put(b"b", b"small"))
        self.apply(Txn((), (Range(b"a"),)))
        self.assertEqual(self.refusal(Txn((), (Put(b"c", b""), Range(b"a"), Range(b"b")))), "result_too_large")
        self.assertIsNone(self.value(b"c"))

    def test_transaction_that_reads_too_many_keys_is_refused(self) -> None:
        """The number of keys in a result is limited so that other nodes can decode it."""
        for number in range(MAX_RANGE_KEYS - 5):  # the second range itself counts as 10 keys
            self.apply(Put(b"%x" % number, b""))
        times = MAX_VISITED_KEYS // MAX_RANGE_KEYS
        everything = Range(b"0", TO_THE_END)
        self.apply(Txn((), (everything,) * times + (Range(b"0"),) * (MAX_TXN_OPERATIONS - times)))
        self.assertEqual(self.refusal(Txn((), (everything,) * (times + 1))), "too_many_keys")


class RefusedCommandTests(MachineTestCase):
    def test_invalid_command_is_refused_with_the_same_reason_by_encode_and_apply(self) -> None:
        """A faulty client may skip the check in :func:`encode`, so the state machine has to repeat it."""
        long = b"k" * (MAX_KEY_BYTES + 1)
        many = (Range(b"k"),) * (MAX_TXN_OPERATIONS + 1)
        compare = Compare(b"k", Target.VERSION, Comparison.EQUAL, 1)
        cases: tuple[tuple[Command, str], ...] = (
            (Put(b"", b"v"), "empty_key"),
            (Put(long, b"v"), "key_too_long"),
            (Delete(b""), "empty_key"),
            (Delete(b"a", long + b"k"), "key_too_long"),
            (Range(b"b", b"", 1 << 63), "invalid_limit"),
            (Txn((), many), "too_many_operations"),
            (Txn((compare,) * 129), "too_many_operations"),
            (Txn((), (), (Put(b"", b""),)), "empty_key"),
            (Txn((), (Put(b"k", b"1"), Put(b"k", b"2"))), "duplicate_key"),
            (Txn((), (Put(b"k", b""), Delete(b"k"))), "duplicate_key"),
            (Txn((), (), (Delete(b"a", TO_THE_END), Put(b"k", b""))), "duplicate_key"),
            (Txn((Compare(b"k", Target.VALUE, Comparison.LESS, 1),)), "invalid_compare"),
            (Txn((Compare(b"k", Target.VERSION, Comparison.LESS, b""),)), "invalid_compare"),
            (Compact(0), "invalid_revision"),
        )
        for command, reason in cases:
            self.assertEqual(self.assertRaises(DomainError, encode, command).reason, reason)
            with patch("zlayer_consensus.contrib.kv._commands.validate"):  # as a faulty client might
                unchecked = encode(command)
            self.assertEqual(self.refusal(unchecked), reason)
        for limit in (-1, 1.5):
            self.assertEqual(
                self.assertRaises(DomainError, encode, Range(b"k", b"", limit)).reason,  # type: ignore[arg-type]
                "invalid_limit",
            )

    def test_transaction_may_delete_overlapping_ranges(self) -> None:
        self.apply(Put(b"k", b""))
        result = self.apply(Txn((), (Delete(b"k"), Delete(b"a", TO_THE_END))))
        self.assertEqual(result, TxnResult(3, True, (DeleteResult(3, 1), DeleteResult(3, 0))))

    def test_undecodable_command_is_refused_as_invalid(self) -> None:
        """Arbitrary bytes in the log must not stop the node."""
        put, many = encode(Put(b"key", b"value")), encode(Range(b"k"))
        for data in (
            b"",
            b"\0" + put[1:],
            put[:1],
            b"\x4d" + put[1:],
            put[:6],
            many[:-1],
            encode(Compact(1))[:-1],
            encode(Compact(1)) + b"\0",
        ):
            self.assertEqual(self.refusal(data), "invalid_command", data)
        valid = encode(Txn((), (Put(b"key", b"value"),)))
        form = valid[:1]
        cases: tuple[Any, ...] = (
            None,
            {},
            [],
            {"Watch": {"key": b"k"}},
            {"Delete": {}},
            {"Delete": {"key": "text"}},
            {"Delete": {"key": b"k", "unknown": 1}},
            {"Txn": {"success": [1]}},
            {"Txn": {"success": [{"Compact": {"revision": 1}}]}},
            {"Txn": {"compare": [{"key": b"k", "target": 9, "comparison": 0, "operand": 1}]}},
            {"Txn": {"compare": [{"key": b"k", "target": 1, "comparison": 0, "operand": None}]}},
        )
        self.assertEqual(decode(form + cbor.dumps({"Delete": {"key": b"k"}})), Delete(b"k"))
        for plain in cases:
            self.assertEqual(self.refusal(form + cbor.dumps(plain)), "invalid_command", plain)
        values = form + b"\x9a\x00\x10\x00\x00" + b"\x80" * (1 << 20)
        for data in (valid[:-1], valid + b"\0", form, form + b"\xc1\1", values):
            self.assertEqual(self.refusal(data), "invalid_command", data[:20])


class CodecTests(SynchronousTestCase):
    def test_commands_survive_encoding_and_decoding(self) -> None:
        compare = tuple(
            Compare(b"k%d" % n, target, comparison, b"v" if target is Target.VALUE else n)
            for n, target in enumerate(Target)
            for comparison in Comparison
        )
        for command in (
            Put(b"k", b""),
            Put(bytes(range(256)), bytes(10_000)),
            Delete(b"k"),
            Delete(b"", TO_THE_END),
            Range(b"k"),
            Range(b"a", b"b", 12),
            Compact(1),
            Compact((1 << 63) - 1),
            Txn(),
            Txn(compare, (Put(b"a", b"b"), Delete(b"k", b"l")), (Range(b"", b"z", 1),)),
        ):
            self.assertEqual(decode(encode(command)), command)

    def test_mutable_keys_and_values_are_refused(self) -> None:
        mutable: Any = bytearray(b"k")
        wrong: tuple[Any, ...] = (
            Put(mutable, b""),
            Put(b"k", mutable),
            Delete(mutable),
            Range(b"k", mutable),
        )
        for command in (*wrong, Txn((), (wrong[0],))):
            self.assertRaises(TypeError, encode, command)

    def test_encoded_put_has_at_most_six_bytes_of_overhead(self) -> None:
        self.assertLessEqual(len(encode(Put(b"k" * 20, b"v" * 100))), 126)

    def test_request_codec_passes_already_encoded_commands_through_unchanged(self) -> None:
        data = encode(Put(b"k", b"v"))
        self.assertIs(TYPES.encode_request(data), data)
        self.assertEqual(TYPES.decode_request(data), data)


class RestoreTests(MachineTestCase):
    def test_machine_provides_the_state_machine_interface(self) -> None:
        self.assertTrue(verifyObject(IStateMachine, self.machine))

    @pytest.mark.slow
    def test_state_replaced_by_a_snapshot_is_freed_gradually(self) -> None:
        """Freeing a large state at once would block the reactor, so each command frees a part."""
        for number in range(5000):
            self.apply(Put(b"%d" % number, b""))
        old = self.machine._store
        restored_into(self.machine, list(KeyValueMachine().snapshot()))
        self.assertEqual((self.machine.index, self.machine.revision, len(self.machine)), (0, 1, 0))
        self.assertEqual(len(list(old.items())), 5000)
        for number in range(1000):
            self.apply(Put(b"new %d" % number, b""))
        self.assertEqual(list(old.items()), [])
        self.assertEqual(len(self.machine), 1000)

    def test_memory_estimate_depends_only_on_the_current_keys(self) -> None:
        """Overwrites, deletions, rollbacks and restores leave no trace in ``memory_bytes``."""
        self.apply(Put(b"a", b"x" * 1000))
        one = self.machine.memory_bytes
        self.apply(Put(b"a", b"y"))
        self.apply(Put(b"b", b"z" * MAX_RESULT_BYTES))
        self.assertRaises(DomainError, self.apply, Txn(success=(Put(b"c", b""), Range(b"b"), Range(b"b"))))
        self.apply(Put(b"a", b"y" * 1000))
        self.apply(Delete(b"b"))
        chunks = self.machine.snapshot()
        self.assertEqual([self.machine.memory_bytes, self.restored(list(chunks)).memory_bytes], [one, one])
        self.apply(Delete(b"a"))
        self.assertEqual(self.machine.memory_bytes, 0)

    def test_snapshot_contains_the_applied_index(self) -> None:
        self.machine.apply(encode(Put(b"a", b"")), ApplyContext(41, 0, 0))
        chunks = self.machine.snapshot()
        copy = self.restored(list(chunks))
        self.assertEqual((copy.index, copy.revision, copy.digest()), (41, 2, self.machine.digest()))


class ReplacedStateTests(SynchronousTestCase):
    """Tests for freeing a state of several thousand keys when a snapshot replaces it."""

    def filled(self, mark: bytes) -> KeyValueMachine:
        machine = KeyValueMachine()
        for index in range(40):
            puts = tuple(Put(b"key %06d" % (100 * index + number), mark) for number in range(100))
            machine.apply(encode(Txn((), puts)), ApplyContext(index + 1, 0, 0))
        return machine

    def steps(self, cleanup: Iterator[None]) -> int:
        """Return the number of steps in which old states are freed."""
        return sum(1 for _ in cleanup)

    @pytest.mark.slow
    def test_old_state_is_still_freed_gradually_after_a_second_restore(self) -> None:
        """Freeing a million keys in one step would block the reactor for 0.1 s."""
        machine, nothing = self.filled(b"old"), list(KeyValueMachine().snapshot())
        expected = self.steps(self.filled(b"old")._store.free_in_steps())
        self.assertGreater(expected, 2 * len(nothing))
        for _ in range(2):
            restored_into(machine, nothing)
        self.assertGreaterEqual(self.steps(machine._cleanup_steps), expected - 2 * len(nothing))

    @pytest.mark.slow
    def test_old_state_and_history_are_freed_while_the_snapshot_loads(self) -> None:
        machine, chunks = self.filled(b"old"), list(self.filled(b"new").snapshot())
        history = machine._store.history
        self.assertEqual(len(history), 4000)

        async def stream() -> AsyncIterator[bytes]:
            for chunk in chunks:
                self.assertEqual(len(machine), 0)
                yield chunk

        self.successResultOf(restore_snapshot(machine, stream()))
        self.assertEqual(len(machine), 4000)
        self.assertEqual(machine.get(b"key 000000").value, b"new")  # type: ignore[union-attr]
        self.assertEqual(self.steps(machine._cleanup_steps), 0)
        self.assertEqual((len(history), list(history.gone(b"", None))), (0, []))


class ContractTests(StateMachineContract, SynchronousTestCase):
    """The public contract of every state machine."""

    def make_machine(self) -> IStateMachine:
        machine: IStateMachine = KeyValueMachine()
        return machine

    def commands(self) -> list[Any]:
        draw = random.Random(2)
        puts = [encode(Put(b"key %d" % draw.randrange(40), draw.randbytes(50))) for _ in range(200)]
        rest: list[Command] = [
            Put(b"big", bytes(3 << 20)),
            Grant(5, 77),
            Put(b"leased", b"", 77),
            Put(b"doomed", b""),
            Delete(b"doomed"),
            Txn((Compare(b"big", Target.VERSION, Comparison.EQUAL, 1),), (Put(b"a", b"1"), Put(b"b", b"2"))),
            Delete(b"key 1", b"key 2"),
        ]
        return [*puts, *map(encode, rest)]


class DigestSupportTests(SynchronousTestCase):
    def test_key_value_store_provides_digests_and_stops_if_diverged(self) -> None:
        self.assertTrue(verifyObject(IStopsIfDiverged, KeyValueMachine()))
