"""Snapshots, restores and digests of a state in short steps."""

from __future__ import annotations

import dataclasses
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.declared_types import KINDS_AND_VALUES, holder, record
from tests.kits.storage.snapshots import ignore
from tests.storage._helpers import describe, restored, states
from zlayer_consensus._encoding import cbor, plain
from zlayer_consensus._encoding.typed import _slices, codec_for
from zlayer_consensus.errors import ConversionError
from zlayer_consensus.storage import ApplyContext, FunctionStateMachine

MANY = 3 * _slices.MAX_STEP_VALUES


@dataclasses.dataclass
class Job:
    name: str
    tags: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class NewJob(Job):
    tries: int = 0
    cost: float = 1.0
    notes: dict[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class Team:
    jobs: dict[int, Job] = dataclasses.field(default_factory=dict)


def machine_with(state: Any, kind: Any = Any) -> FunctionStateMachine:
    """Return a machine whose state is a list with this one item."""
    machine = FunctionStateMachine([], ignore, state_type=None if kind is Any else list[kind])
    machine.state = [state]
    return machine


def digest(machine: FunctionStateMachine) -> bytes:
    *steps, last = machine.digest_steps()
    assert not any(steps)
    return last


@contextmanager
def steps_of(values: int) -> Iterator[None]:
    with mock.patch.object(_slices, "MAX_STEP_VALUES", values):
        yield


def jobs(count: int = MANY, kind: type[Job] = Job) -> list[Job]:
    return [kind(str(number)) for number in range(count)]


class SplittingTests(SynchronousTestCase):
    """With very short steps, small values are split at every possible position."""

    def check(self, value: Any, kind: Any) -> None:
        machine = machine_with(value, kind)
        whole = codec_for(list[kind], "state").encode(machine.state)
        self.assertEqual(digest(machine), sha256(whole).digest()[:16])
        again = restored(machine.fresh(), machine.snapshot())
        shown = describe if kind is Any else repr
        self.assertEqual(shown(again.state), shown([value]))
        self.assertEqual(digest(again), digest(machine))

    @pytest.mark.slow
    @settings(max_examples=50)
    @given(states, st.integers(1, 12))
    def test_plain_values_round_trip_with_any_step_size(self, value: Any, step_size: int) -> None:
        with steps_of(step_size):
            self.check(value, Any)

    @pytest.mark.slow
    def test_declared_types_round_trip_with_any_step_size(self) -> None:
        further = [
            (Any, [deque([1, [2, 3]], 7), Counter("abca"), {("a", "b", "c"): [1, 2, 3]}, "x" * 1000]),
            (Team | Job | None, Team({2: Job("b", ["x", "y"]), 1: Job("a")})),
            (tuple[Team | None, str], (Team({1: Job("a")}), "x" * 1000)),
        ]
        for step_size in (1, 2, 3, 5, 8):
            for kind, value in KINDS_AND_VALUES + further:
                with steps_of(step_size):
                    self.check(value, kind)
                    outer = holder(kind)
                    self.check(outer(value), outer)

    def test_floats_in_a_set_survive_a_snapshot_round_trip(self) -> None:
        """Canonical CBOR would shorten floats such as 0.5, but a set must encode the same whether split or whole."""
        with steps_of(1):
            self.check({None, 0.5, 0.1, 7}, Any)

    def test_small_value_under_a_large_key_round_trips_unless_it_has_the_wrong_type(self) -> None:
        key = "x" * 1000
        with steps_of(2):
            for value in ([], [1], None):
                self.check({key: value}, dict[str, list[int] | None])
            error = self.assertRaises(ConversionError, machine_with({key: (1,)}, dict[str, list[int]]).snapshot)
        self.assertIn("expected list, got tuple", str(error))

    def test_record_under_a_large_key_is_refused_if_it_has_more_than_its_fields(self) -> None:
        job = Job("a")
        vars(job)["note"] = "would be lost"
        with steps_of(2):
            error = self.assertRaises(ConversionError, machine_with({"x" * 1000: job}, dict[str, Job]).snapshot)
        self.assertIn("note: it is not a field of Job", str(error))

    def test_item_that_is_too_large_for_a_step_is_tried_only_once(self) -> None:
        state = [[str(number) + "é" * 1000 for number in range(30)] for _ in range(10)]
        with steps_of(100), mock.patch.object(plain, "_encodable", wraps=plain._encodable) as converted:
            machine_with(state).snapshot()
        self.assertLess(converted.call_count, 2.2 * 300)

    def test_deepest_allowed_value_round_trips_and_a_deeper_one_is_refused(self) -> None:
        deep: Any = (1, 2, 3)
        for _ in range(62):
            deep = (deep,)
        with steps_of(1):
            self.check(deep, Any)
            self.assertRaises(ConversionError, machine_with((deep,)).snapshot)

    @pytest.mark.slow
    def test_damaged_snapshot_is_refused_or_loads_completely(self) -> None:
        """Checksums normally detect damage first, but no input may raise another error or leave a partial state."""
        value = Team({1: Job("a", ["x", "y"]), 2: Job("b")})
        for machine in (machine_with(value, Team | Job), machine_with({1: ({2, 3}, deque("ab", 2))})):
            with steps_of(1):
                good = b"".join(machine.snapshot())
            for at in range(len(good)):
                for damaged in (
                    good[:at],
                    *(good[:at] + bytes([byte]) + good[at + 1 :] for byte in b"\x00(*)\x81\xa0"),
                ):
                    other = machine.fresh()
                    try:
                        other.start_from(damaged)
                    except ConversionError:
                        self.assertEqual(other.state, [])
                    else:
                        self.assertEqual(len(damaged), len(good))
                        other.snapshot()


class LargeSnapshotTests(SynchronousTestCase):
    """Snapshots of states that are too large for one step."""

    @pytest.mark.slow
    def test_large_container_is_processed_in_small_steps_wherever_it_is_nested(self) -> None:
        """Every value takes at least one byte, so the bytes of CBOR in a step are a bound on its work."""
        numbers = list(range(10 * MANY))
        for kind, value in (
            (Any, {"a": [({"b": numbers},)]}),
            (Any, {"a": set(numbers), "b": deque(numbers), "c": Counter(numbers)}),
            (Any, [numbers[:3000] for _ in range(50)]),
            (Any, [*numbers[:MANY], numbers[:], *numbers[:MANY]]),
            (Any, [bytes(10_000)] * 500),
            (tuple[int, Team | Job | None], (1, Team(dict(enumerate(jobs(2 * MANY)))))),
        ):
            machine = machine_with(value, kind)
            chunks = self.in_steps(machine.snapshot_steps())
            self.in_steps(machine.digest_steps())
            reader = machine._codec.reader()
            self.in_steps(reader.feed(chunk) for chunk in chunks)  # type: ignore[func-returns-value]
            self.assertEqual(reader.finish(), [value])

    def in_steps(self, steps: Iterator[Any]) -> list[Any]:
        sizes, output = [0], []

        def counting(function: Any, size: Any) -> Any:
            def call(argument: Any, **named: Any) -> Any:
                result = function(argument, **named)
                sizes[-1] += size(argument, result)
                return result

            return call

        with (
            mock.patch.object(_slices, "dumps", counting(plain.dumps, lambda _, data: len(data))),
            mock.patch.object(cbor, "loads", counting(cbor.loads, lambda data, _: len(data))),
        ):
            for each in steps:
                output.append(each)
                sizes.append(0)
        self.assertLess(max(sizes), sum(sizes) / 8)
        return output

    def refused(self, value: Any, kind: Any = Any) -> str:
        return str(self.assertRaises(ConversionError, machine_with(value, kind).snapshot))

    def test_snapshot_error_gives_the_path_of_an_invalid_value(self) -> None:
        self.assertIn(
            f"state[0]['a'][{MANY}][0]: a value of type object", self.refused({"a": [*range(MANY), [object()]]})
        )
        team = Team(dict(enumerate(jobs())))
        team.jobs[MANY - 5].tags = [*map(str, range(MANY)), 5]  # type: ignore[list-item]
        self.assertIn(f"state[0].jobs[{MANY - 5}].tags[{MANY}]: expected str, got int", self.refused(team, Team))

    def test_snapshot_error_gives_both_paths_of_a_shared_object(self) -> None:
        team = Team(dict(enumerate(jobs())))
        team.jobs[MANY - 1].tags = team.jobs[3].tags
        problem = f"state[0].jobs[{MANY - 1}].tags is the same object as state[0].jobs[3].tags"
        self.assertIn(problem, self.refused(team, Team))
        large = list(range(MANY))
        self.assertIn("state[0]['b'] is the same object as state[0]['a']", self.refused({"a": large, "b": large}))
        large.append(large)  # type: ignore[arg-type]
        self.assertIn(f"state[0][{MANY}] is the same object as state[0]", self.refused(large))

    def test_snapshot_accepts_shared_immutable_values(self) -> None:
        large = tuple(range(MANY))
        machine = machine_with([large, large])
        self.assertEqual(restored(machine.fresh(), machine.snapshot()).state, machine.state)

    @pytest.mark.slow
    def test_snapshot_error_names_an_attribute_that_is_not_a_dataclass_field(self) -> None:
        for count in (1, MANY):
            team: Any = Team(dict(enumerate(jobs(count))))
            team.next_id = 7
            self.assertIn("state[0].next_id: it is not a field of Team", self.refused(team, Team))


class DigestTests(SynchronousTestCase):
    """Which differences between two states change the digest of a ``FunctionStateMachine``."""

    @pytest.mark.slow
    def test_new_fields_with_default_values_do_not_change_the_digest(self) -> None:
        """Old and new code agree on the digest, although the new fields move the positions where the state is split."""
        old, new = machine_with(jobs(), list[Job]), machine_with(jobs(kind=NewJob), list[NewJob])
        self.assertNotEqual(list(old.snapshot()), list(new.snapshot()))
        self.assertEqual(digest(old), digest(new))
        new.state[0][MANY // 2].tries = 1
        self.assertNotEqual(digest(old), digest(new))

    def test_order_of_a_set_does_not_change_the_digest(self) -> None:
        for count in (10, MANY):
            colliding = [number << 32 for number in range(count)]
            one, other = set(colliding), set(colliding[::-1])  # noqa: C415
            self.assertNotEqual(list(one), list(other))
            self.assertEqual(digest(machine_with(one)), digest(machine_with(other)))

    def test_values_that_apply_can_distinguish_have_different_digests(self) -> None:
        """Values such as ``1`` and ``True`` are equal in Python, but replicas that hold them could diverge."""
        values = [1, 1.0, True, [1], (1,), {1}, {"a": 1, "b": 1}, {"b": 1, "a": 1}, deque(), deque(maxlen=1)]
        self.assertEqual(len({digest(machine_with(value)) for value in values}), len(values))


class StateVersionTests(SynchronousTestCase):
    """States that are exchanged between an older and a newer version of an application."""

    @pytest.mark.slow
    def test_snapshot_refuses_values_too_new_for_the_cluster_version(self) -> None:
        for count in (3, MANY):
            old, new = machine_with([], list[Job]), machine_with(jobs(count, NewJob), list[NewJob])
            new.cluster_shape = old.state_shape
            self.assertEqual(restored(old, new.snapshot()).state, [jobs(count)])
            new.state[0][-1].cost = 2.0
            problem = str(self.assertRaises(ConversionError, new.snapshot))
            self.assertIn(f"state[0][{count - 1}].cost is too new", problem)
            self.assertIn("apply has to guard it with context.version", problem)
            for shape in (None, new.state_shape):
                new.cluster_shape = shape
                self.assertEqual(restored(new.fresh(), new.snapshot()).state, new.state)

    def test_large_value_of_a_type_too_new_for_the_cluster_is_refused(self) -> None:
        other = record("Other")
        machine = machine_with(Team(dict(enumerate(jobs()))), Team | Job | other)
        machine.cluster_shape = machine_with(None, Job | other).state_shape
        self.assertIn("state[0] (Team) is too new", str(self.assertRaises(ConversionError, machine.snapshot)))

    def test_state_machine_can_start_from_initial_state_of_another_machine(self) -> None:
        first = FunctionStateMachine(Job("first", ["a"]), lambda state, tag: state.tags.append(tag))
        first.apply("b", ApplyContext(1, 0, 0))
        second = FunctionStateMachine(NewJob("second", tries=3), ignore)
        second.start_from(first.encode_initial_state())
        self.assertEqual(second.state, NewJob("first", ["a"]))
        self.assertRaises(ConversionError, first.start_from, second.encode_initial_state())
        self.assertEqual(first.state, Job("first", ["a", "b"]))
