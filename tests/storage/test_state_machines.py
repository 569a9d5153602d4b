"""``FunctionStateMachine``, and the arguments, cancellation and full-disk behavior of state machine stores."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from twisted.internet.defer import CancelledError
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.storage.executor import HeldExecutor
from tests.kits.storage.snapshots import ignore, save
from tests.storage._helpers import describe, restored, states
from zlayer_consensus.errors import ConfigError, ConversionError, StorageFull
from zlayer_consensus.raft import LogId, Membership, SnapshotPoint
from zlayer_consensus.storage import (
    ApplyContext,
    FileStateMachine,
    FunctionStateMachine,
    INewCluster,
    InlineExecutor,
    IStateMachine,
    IStateVersions,
    MemStateMachine,
)
from zlayer_consensus.testing import SimulatedFileSystem

POINT = SnapshotPoint(LogId(1, 5), Membership())


@dataclasses.dataclass
class Job:
    name: str
    tries: int = 0


@dataclasses.dataclass
class Board:
    jobs: dict[int, Job] = dataclasses.field(default_factory=dict)
    order: list[int] = dataclasses.field(default_factory=list)
    owner: str | None = None


def put(state: dict[str, Any], command: dict[str, Any]) -> int:
    state.update(command)
    return len(state)


def round_trip(machine: FunctionStateMachine) -> FunctionStateMachine:
    """Return a new machine that is restored from this machine's snapshot."""
    other = FunctionStateMachine([], ignore)
    return restored(other, machine.snapshot())


class FunctionStateMachineTests(SynchronousTestCase):
    def test_apply_changes_the_state_and_returns_the_result(self) -> None:
        machine = FunctionStateMachine({}, put)
        self.assertEqual(machine.apply({"a": 1}, ApplyContext(1, 0, 0)), 1)
        self.assertEqual(machine.apply({"b": 2}, ApplyContext(2, 0, 0)), 2)
        self.assertEqual(machine.state, {"a": 1, "b": 2})

    def test_apply_function_may_take_a_context_argument(self) -> None:
        """The context is the only information that ``apply`` may use besides the command (H-80)."""
        seen: list[Any] = []

        def apply(state: Any, command: Any, context: ApplyContext) -> None:
            seen.append((command, context))

        FunctionStateMachine([], apply).apply("x", ApplyContext(7, 99, 99))
        self.assertEqual(seen, [("x", ApplyContext(7, 99, 99))])

    def test_state_machines_do_not_share_their_initial_state(self) -> None:
        """Replicas in one process each have their own state, even if they were given the same object."""
        initial: dict[str, Any] = {"list": []}
        one, other = FunctionStateMachine(initial, put), FunctionStateMachine(initial, put)
        one.apply({"a": 1}, ApplyContext(1, 0, 0))
        one.state["list"].append(1)
        self.assertEqual((initial, other.state), ({"list": []}, {"list": []}))

    @pytest.mark.slow
    @given(states)
    def test_any_plain_state_survives_a_snapshot_round_trip(self, value: Any) -> None:
        """The types of containers and the order of dictionaries are preserved (H-80)."""
        machine = FunctionStateMachine([], ignore)
        machine.state = [value]
        self.assertEqual(describe(round_trip(machine).state), describe([value]))

    def test_dataclass_state_survives_a_snapshot_round_trip(self) -> None:
        machine = FunctionStateMachine(Board(), ignore)
        machine.state = Board({9: Job("b", 2), 1: Job("a")}, [1, 9], "me")
        again = restored(FunctionStateMachine(Board(), ignore), machine.snapshot())
        self.assertEqual(again.state, machine.state)
        self.assertEqual(list(again.state.jobs), [9, 1])

    def test_typed_dictionary_keeps_its_order_in_a_snapshot(self) -> None:
        machine = FunctionStateMachine({}, ignore, state_type=dict[str, Job])
        machine.state = {"z": Job("z"), "a": Job("a")}
        again = restored(FunctionStateMachine({}, ignore, state_type=dict[str, Job]), machine.snapshot())
        self.assertEqual(list(again.state.items()), [("z", Job("z")), ("a", Job("a"))])

    def test_snapshot_of_a_large_state_is_split_into_small_chunks(self) -> None:
        machine = FunctionStateMachine({"blob": b"x" * 3_000_000}, put)
        chunks = list(machine.snapshot())
        self.assertLessEqual(max(map(len, chunks)), 256 << 10)
        self.assertEqual(restored(FunctionStateMachine({}, put), iter(chunks)).state, machine.state)

    def test_snapshot_of_a_state_that_cannot_be_restored_is_refused(self) -> None:
        """A snapshot that would lose data is not written, and the error gives the path of the offending value."""
        for value, path in (
            ({"jobs": [Job("x")]}, "state['jobs'][0]: a value of type Job"),
            ({"d": {1: defaultdict(int)}}, "state['d'][1]"),
            ({"t": (1, object())}, "state['t'][1]"),
        ):
            machine = FunctionStateMachine({}, put)
            machine.state = value
            error = self.assertRaises(ConversionError, machine.snapshot)
            self.assertIn(path, str(error))
        machine = FunctionStateMachine(Board(), ignore)
        machine.state.jobs["text"] = Job("x")
        error = self.assertRaises(ConversionError, machine.snapshot)
        self.assertIn("state.jobs", str(error))

    def test_snapshot_of_a_shared_mutable_object_is_refused(self) -> None:
        """A shared object would be restored as two objects, so nodes that loaded the snapshot would diverge."""
        job = {"done": False}
        machine = FunctionStateMachine({"jobs": {"a": job}, "queue": []}, ignore)
        again = restored(FunctionStateMachine({}, ignore), machine.snapshot())
        self.assertEqual(again.state, machine.state)
        machine.state["queue"].append((1, machine.state["jobs"]["a"]))
        problem = str(self.assertRaises(ConversionError, machine.snapshot))
        self.assertIn("state['queue'][0][1] is the same object as state['jobs']['a']", problem)
        board = FunctionStateMachine(Board(), ignore)
        board.state.jobs = {1: Job("b"), 2: Job("b")}
        self.assertEqual(restored(FunctionStateMachine(Board(), ignore), board.snapshot()).state, board.state)
        board.state.jobs[2] = board.state.jobs[1]
        self.assertIn("state.jobs[2] is the same", str(self.assertRaises(ConversionError, board.snapshot)))
        self.assertRaises(ConversionError, FunctionStateMachine, [job, job], ignore)

    def test_snapshot_of_a_state_that_contains_itself_is_refused(self) -> None:
        machine = FunctionStateMachine([], ignore)
        machine.state.append(machine.state)
        self.assertIn("in itself", str(self.assertRaises(ConversionError, machine.snapshot)))

    def test_restoring_a_damaged_snapshot_fails_and_keeps_the_old_state(self) -> None:
        """A failed restore must never leave an empty or partial state (J-89)."""
        good = b"".join(FunctionStateMachine({"a": [1, 2, (3,)], 5: {6}}, put).snapshot())
        machine = FunctionStateMachine({"old": 1}, put)
        for damaged in [b"", good[:7], b"x" + good, *(good[:end] for end in range(8, len(good))), good + b"\x00"] + [
            good[:8] + bytes([byte]) for byte in (0xC1, 0xFF, 0x9F)
        ]:
            self.assertRaises(ConversionError, restored, machine, iter([damaged]))
            self.assertEqual(machine.state, {"old": 1})

    def test_constructor_refuses_an_invalid_state_or_apply_function(self) -> None:
        async def coroutine(state: Any, command: Any) -> None:
            pass

        for initial, apply, text in (
            (5, put, "in place"),
            (None, put, "in place"),
            (("a",), put, "in place"),
            (dict, put, "instance"),
            ({}, "put", "not a function"),
            ({}, lambda state: None, "(state, command)"),
            ({}, lambda a, b, c, d: None, "(state, command)"),
            ({}, coroutine, "coroutine"),
        ):
            error = self.assertRaises(TypeError, FunctionStateMachine, initial, apply)
            self.assertIn(text, str(error))
        self.assertRaises(ConversionError, FunctionStateMachine, {"x": object()}, put)


@implementer(IStateMachine)
class Counter:
    def __init__(self) -> None:
        self.value = 0

    def apply(self, command: Any, context: ApplyContext) -> Any:
        self.value += command
        return self.value

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        return iter([b"%d" % self.value])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        raise NotImplementedError


class Undeclared:
    """Has no interface."""


@implementer(IStateMachine)
class Incomplete:  # type: ignore[misc]
    def apply(self, command: Any) -> Any:  # type: ignore[override]
        return None


def file_store(*application: Any, **named: Any) -> FileStateMachine:
    executor = named.pop("executor", None) or InlineExecutor()
    files = named.pop("file_system", None) or SimulatedFileSystem()
    return FileStateMachine("/data", *application, executor=executor, file_system=files, **named)


class StoreArgumentTests(SynchronousTestCase):
    """The memory and file stores accept either a state machine, or an initial state and a function."""

    makers: tuple[Callable[..., Any], ...] = (MemStateMachine, file_store)

    def test_store_accepts_a_machine_or_a_state_with_a_function(self) -> None:
        machine = Counter()
        for make in self.makers:
            self.assertIs(make(machine).machine, machine)
            self.assertIs(make(machine=machine).machine, machine)
            for store in (make({"a": 1}, put), make({"a": 1}, apply=put)):
                self.assertEqual(store.machine.state, {"a": 1})

    def test_invalid_machine_arguments_are_refused_with_an_explanation(self) -> None:
        for make in self.makers:
            for arguments, named, text in (
                ((Undeclared(),), {}, "Undeclared does not provide IStateMachine"),
                ((Counter,), {}, "an instance of Counter"),
                ((Incomplete(),), {}, "Incomplete does not implement IStateMachine"),
                ((Counter(), put), {}, "Counter is a state machine"),
                (({},), {}, "does not provide IStateMachine"),
            ):
                error = self.assertRaises(TypeError, make, *arguments, **named)
                self.assertIn(text, str(error))

    def test_misspelt_method_of_a_declared_contract_is_refused(self) -> None:
        for contract, method in ((IStateVersions, "on_version"), (INewCluster, "on_new_cluster")):
            misspelt = implementer(contract)(type("Misspelt", (Counter,), {f"{method}s": lambda self, context: None}))
            error = self.assertRaises(TypeError, MemStateMachine, misspelt())
            self.assertRegex(str(error), rf"Misspelt does not implement {contract.__name__}.*{method}\(context\)")
            self.assertIn(f"Is {method}s meant to be {method}?", str(error))

    def test_methods_of_a_contract_that_is_not_declared_are_refused(self) -> None:
        for contract, members in (
            ("IStateVersions", {"on_version": lambda self, context: None}),
            ("INewCluster", {"on_new_cluster": lambda self, context: None}),
            ("IStateDigest", {"state_digest": lambda self: b"1", "digest_kind": "one"}),
            ("IWorkingDirectory", {"open": lambda self, directory: None, "close": lambda self: None}),
        ):
            error = self.assertRaises(TypeError, MemStateMachine, type("Silent", (Counter,), members)())
            self.assertIn(f"add {contract} to @implementer", str(error))

    def test_undeclared_method_is_refused_even_if_its_parameters_are_wrong(self) -> None:
        for name in ("on_version", "on_new_cluster", "next_timer", "on_timer", "state_digest"):
            members = dict.fromkeys(["apply", "snapshot", "restore", name], lambda self, *_: None)
            machine = implementer(IStateMachine)(type("Machine", (), members))()
            with self.assertRaisesRegex(TypeError, f"{name} of Machine would never be used"):
                MemStateMachine(machine)

    def test_helper_whose_name_is_similar_to_that_of_a_contracts_method_is_accepted(self) -> None:
        for name in ("next_time", "_on_timer", "on_time", "on_timers", "_state_digest", "on_verison"):
            machine = type("Scheduler", (Counter,), {name: lambda self: None})()
            self.assertIs(MemStateMachine(machine).machine, machine)

    def test_methods_that_only_share_the_names_of_a_contract_are_accepted(self) -> None:
        bank = type("Bank", (Counter,), {"open": lambda self, account: None, "close": lambda self, account: None})()
        self.assertIs(MemStateMachine(bank).machine, bank)

    def test_coroutine_function_as_apply_of_a_class_is_refused(self) -> None:
        async def apply(self: object, command: object, context: object) -> None:
            pass

        error = self.assertRaises(TypeError, MemStateMachine, type("Waiting", (Counter,), {"apply": apply})())
        self.assertIn("apply must not be a coroutine function", str(error))

    def test_subclass_of_function_machine_cannot_override_snapshot_which_no_node_would_call(self) -> None:
        self.assertRaises(TypeError, type, "Own", (FunctionStateMachine,), {"snapshot": lambda self, version: iter(())})

    def test_state_machine_store_refuses_invalid_settings(self) -> None:
        self.assertRaises(ConfigError, MemStateMachine, Counter(), keep=0)
        self.assertRaises(ConfigError, file_store, Counter(), keep=0)
        self.assertRaises(ConfigError, file_store, Counter(), part_bytes=0)
        self.assertRaises(ConfigError, FileStateMachine, "/data", Counter())

    def test_reopened_memory_store_keeps_snapshots_but_resets_the_state(self) -> None:
        """The state is the initial one until a snapshot is loaded."""
        store = MemStateMachine({"a": 1}, put)
        self.successResultOf(store.open())
        store.machine.apply({"b": 2}, ApplyContext(1, 0, 0))
        manifest = self.successResultOf(store.writer(POINT).publish())
        self.successResultOf(store.close())
        again = store.reopened()
        self.assertEqual(self.successResultOf(again.open()), manifest)
        assert isinstance(again.machine, FunctionStateMachine)
        self.assertEqual(again.machine.state, {"a": 1})
        self.assertRaises(TypeError, MemStateMachine(Counter()).reopened)
        machine = Counter()
        self.assertIs(MemStateMachine(Counter()).reopened(machine).machine, machine)


class PendingOperationTests(SynchronousTestCase):
    """Operations of a ``FileStateMachine`` that are cancelled or overlap while they wait for the disk."""

    def setUp(self) -> None:
        self.executor = HeldExecutor()
        self.files = SimulatedFileSystem()
        self.store = file_store({}, put, executor=self.executor, file_system=self.files)
        opened = self.store.open()
        self.executor.release_all()
        self.assertIsNone(self.successResultOf(opened))

    def test_cancelled_publish_still_publishes_the_snapshot(self) -> None:
        writer = self.store.writer(POINT)
        self.successResultOf(writer.write(b"state"))
        published = writer.publish()
        published.cancel()
        self.failureResultOf(published, CancelledError)
        self.executor.release_all()
        newest = self.store.newest()
        assert newest is not None
        self.assertEqual(newest.point, POINT)
        self.store.writer(SnapshotPoint(LogId(1, 6), Membership()))

    def test_cancelled_write_and_abort_still_complete(self) -> None:
        writer = self.store.writer(POINT)
        for waiting in (writer.write(b"x" * (1 << 20)), writer.abort()):
            waiting.cancel()
            self.failureResultOf(waiting, CancelledError)
        self.executor.release_all()
        self.assertEqual(self.files.list("/data/snap"), ["LOCK"])
        self.store.writer(POINT)

    def test_large_snapshot_write_completes_only_when_the_disk_has_taken_it(self) -> None:
        """A writer that ran ahead of the disk would hold the whole state in memory."""
        writer = self.store.writer(POINT)
        waiting = writer.write(b"x" * (1 << 20))
        self.assertNoResult(waiting)
        self.executor.release_all()
        self.successResultOf(waiting)

    def test_close_waits_for_a_pending_write_and_discards_its_snapshot(self) -> None:
        writer = self.store.writer(POINT)
        writing = writer.write(b"x" * (1 << 20))
        closed = self.store.close()
        self.assertNoResult(closed)
        self.executor.release_all()
        self.successResultOf(writing)
        self.successResultOf(closed)
        self.assertEqual(self.files.list("/data/snap"), ["LOCK"])
        self.failureResultOf(writer.publish(), RuntimeError)

    def test_close_during_open_leaves_the_store_closed(self) -> None:
        store = file_store({}, put, executor=self.executor, file_system=SimulatedFileSystem())
        opened, closed = store.open(), store.close()
        self.executor.release_all()
        self.assertIsNone(self.successResultOf(opened))
        self.successResultOf(closed)
        self.assertRaises(RuntimeError, store.writer, POINT)

    def test_snapshot_receiver_refuses_a_write_while_another_is_pending(self) -> None:
        """A retry that arrives during its first attempt is refused, so that the data is not written twice."""
        source = MemStateMachine({}, put)
        self.successResultOf(source.open())
        manifest = save(source, POINT, [b"state"])
        data = self.successResultOf(source.reader().read(0, 0, 100))
        receiver = self.store.receiver(manifest)
        first = receiver.write(0, 0, data)
        self.failureResultOf(receiver.write(0, 0, data), ValueError)
        self.executor.release_all()
        self.successResultOf(first)
        self.assertTrue(receiver.complete)


class FullDiskTests(SynchronousTestCase):
    """On a full disk, the new snapshot fails and nothing else is affected (S-11)."""

    def setUp(self) -> None:
        self.files = SimulatedFileSystem()
        self.store = file_store({}, put, file_system=self.files)
        self.successResultOf(self.store.open())
        save(self.store, POINT, [b"state"])
        self.before = self.files.list("/data/snap")
        self.files.capacity = self.files.used() + 1000

    def assert_untouched(self) -> None:
        self.assertEqual(self.files.list("/data/snap"), self.before)
        newest = self.store.newest()
        assert newest is not None
        self.assertEqual(newest.point, POINT)
        self.assertEqual(self.successResultOf(self.store.reader().next_chunk()), b"state")

    def test_full_disk_fails_a_new_snapshot_and_keeps_the_previous_one(self) -> None:
        for size in (990, 2000, 1 << 20):
            writer = self.store.writer(SnapshotPoint(LogId(1, 6), Membership()))
            written = writer.write(b"x" * size)
            if size < 1 << 18:
                self.successResultOf(written)
            else:
                self.failureResultOf(written, StorageFull)
                self.failureResultOf(writer.write(b"x"), StorageFull)
            self.failureResultOf(writer.publish(), StorageFull)
            self.successResultOf(writer.abort())
            self.assert_untouched()
        self.files.capacity = None
        save(self.store, SnapshotPoint(LogId(1, 6), Membership()), [])

    def test_full_disk_fails_a_received_snapshot_and_keeps_the_previous_one(self) -> None:
        source = MemStateMachine({}, put)
        self.successResultOf(source.open())
        manifest = save(source, SnapshotPoint(LogId(1, 6), Membership()), [b"x" * 5000])
        data = self.successResultOf(source.reader().read(0, 0, 10_000))
        receiver = self.store.receiver(manifest)
        self.successResultOf(receiver.write(0, 0, data[:500]))
        self.failureResultOf(receiver.write(0, 500, data[500:]), StorageFull)
        self.failureResultOf(receiver.write(0, 500, data[500:]), ValueError)
        self.successResultOf(receiver.abort())
        self.assert_untouched()
        self.files.capacity = None
        receiver = self.store.receiver(manifest)
        self.assertEqual(receiver.position, (0, 0))
        self.successResultOf(receiver.write(0, 0, data))
        self.assertTrue(self.successResultOf(receiver.publish()).installed)
