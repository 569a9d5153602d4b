"""A capture is encoded like the state at the moment at which it was taken, whatever happens to the state later."""

from __future__ import annotations

import dataclasses
import gc
import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from unittest import mock

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.declared_types import KINDS_AND_VALUES, holder
from tests.kits.applications.random_states import RandomStates, mutable_values
from zlayer_consensus._encoding.plain import make_container
from zlayer_consensus._encoding.typed import Capture, Container, StateCodec, _capture, _slices
from zlayer_consensus.errors import ConversionError

MANY = 2 * _capture.MAX_CAPTURE_VALUES


def outcome(steps: Iterator[bytes], between: Any = lambda: None) -> list[bytes] | str:
    """Return the chunks, or the text of the refusal. ``between`` is called before each step."""
    chunks = []
    try:
        between()
        for chunk in steps:
            chunks += [chunk] if chunk else []
            between()
    except ConversionError as error:
        return str(error)
    return chunks


def taken(codec: StateCodec, state: Any, *, checks: bool = True) -> Capture:
    capture = codec.capture(state, checks=checks)
    assert not any(capture.take())
    return capture


def fuzz(seed: int) -> str:
    """Encode a random state while it is changed; return ``wrong``, or else what has become of it."""
    states = RandomStates(seed)
    kind, state = states.state()
    codec, random = StateCodec(kind), states.random
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(_slices, "MAX_STEP_VALUES", random.choice((3, 20, 100, 4000))))
        stack.enter_context(mock.patch.object(_capture, "MAX_CAPTURE_VALUES", random.choice((5, 20, 100, 16_000))))
        expected = outcome(codec.chunks(state)), outcome(codec.digest(state))
        snapshot, digest = taken(codec, state), taken(codec, state, checks=False)
        has_given_up = bool(snapshot.obstacle or digest.obstacle)
        values = [] if has_given_up else mutable_values(state)
        random.shuffle(values)
        share = random.choice((1, len(values)))

        def change() -> None:
            for value in values[-share:]:
                states.change(value)
            del values[-share:]

        found = outcome(codec.chunks(snapshot), change), outcome(codec.digest(digest), change)
    if found != expected:
        return "wrong"
    if isinstance(refusal := expected[0], str):
        return "refused as shared" if "the same object" in refusal and not has_given_up else "refused"
    return "given up" if has_given_up else "saved"


class FuzzTests(SynchronousTestCase):
    def check(self, seeds: range) -> None:
        results = {seed: fuzz(seed) for seed in seeds}
        self.assertEqual([seed for seed, result in results.items() if result == "wrong"], [])
        counts = list(results.values())
        self.assertGreater(counts.count("saved"), len(seeds) / 2)
        self.assertIn("refused as shared", counts)

    @pytest.mark.slow
    def test_changes_during_encoding_affect_neither_bytes_nor_refusals(self) -> None:
        self.check(range(100))

    @pytest.mark.slow
    def test_changes_during_encoding_affect_neither_bytes_nor_refusals_in_many_states(self) -> None:
        self.check(range(100, 1000))

    @pytest.mark.slow
    def test_fuzzer_finds_planted_bugs(self) -> None:
        is_constant, is_mutable, part = _capture._is_constant, _capture._is_mutable, _capture._Part
        parts_of_instances = _capture._parts_of_instances

        def ignoring_attributes(form: Any, *rest: Any) -> Any:
            with mock.patch.object(form, "check_attributes"):
                return parts_of_instances(form, *rest)

        bugs: dict[str, tuple[Any, str, Any]] = {
            "frozen instances are shared, whatever they hold": (
                _capture,
                "_is_constant",
                lambda form: is_constant(form) or not getattr(form, "mutable", True),
            ),
            "sets are shared": (
                _capture,
                "_is_mutable",
                lambda form: is_mutable(form) and not (isinstance(form, Container) and form.kind is set),
            ),
            "defaults are copied": (_capture, "_Part", lambda *each, default=None, **rest: part(*each, **rest)),
            "deques lose their limit": (_capture, "make_container", lambda *each: make_container(*each[:2])),
            "further attributes are dropped": (_capture, "_parts_of_instances", ignoring_attributes),
            "an object that is there twice is copied twice": (Capture, "_one_copy", lambda _self, _id, copy: copy),
        }
        for bug, patch in bugs.items():
            with mock.patch.object(*patch):
                self.assertIn("wrong", map(fuzz, range(1000)), bug)


@dataclasses.dataclass
class Job:
    name: str
    tags: list[str] = dataclasses.field(default_factory=list)


class CaptureTests(SynchronousTestCase):
    def check(self, kind: Any, state: Any) -> list[bytes] | str:
        """Assert that a state is captured, and that emptying all of it afterwards changes nothing."""
        codec = StateCodec(kind)
        expected, capture = outcome(codec.chunks(state)), taken(codec, state)
        self.assertEqual(capture.obstacle, "")
        for value in mutable_values(state):
            (vars(value) if dataclasses.is_dataclass(value) else value).clear()
        self.assertEqual(outcome(codec.chunks(capture)), expected)
        return expected

    def test_every_kind_of_declared_type_is_captured(self) -> None:
        for kind, value in KINDS_AND_VALUES:
            outer = holder(kind)
            codec = StateCodec(outer)
            capture = taken(codec, outer(value))
            self.assertEqual(capture.obstacle, "")
            self.assertEqual(outcome(codec.chunks(capture)), outcome(codec.chunks(outer(value))))

    def test_default_beside_mutable_values_does_not_move_the_ends_of_chunks(self) -> None:
        outer = holder(tuple[Any, ...], default=tuple(range(20)))
        self.check(list[outer], [outer(([],)) if number % 50 == 0 else outer() for number in range(1000)])  # type: ignore[valid-type]

    @pytest.mark.slow
    def test_refusal_names_both_paths_of_an_object_in_a_large_state(self) -> None:
        jobs = {number: Job(str(number)) for number in range(MANY // 2)}
        jobs[MANY // 2 - 1].tags = jobs[3].tags
        expected = f"state[{MANY // 2 - 1}].tags is the same object as state[3].tags"
        self.assertIn(expected, self.check(dict[int, Job], jobs))

    def test_large_container_is_captured_and_freed_in_steps_wherever_it_is_nested(self) -> None:
        numbers = range(10 * MANY)
        for state in ({"a": [(list(numbers),)]}, [set(numbers)], [dict.fromkeys(numbers)], [deque(numbers)]):
            capture = StateCodec(Any).capture(state, checks=True)
            self.assertGreater(len(list(capture.take())), len(numbers) / _capture.MAX_CAPTURE_VALUES)
            self.assertGreater(len(list(capture.free())), 5)

    def test_number_of_steps_does_not_depend_on_the_addresses_of_the_objects(self) -> None:
        """Each step takes time in the simulator, where a seed has to give the same run every time."""
        codec, state = StateCodec(list[Job]), [Job(str(number)) for number in range(20)]
        counts = set()
        for bits in (4, 64):  # each object is in a region of its own, or all are in the same
            self.patch(_capture, "_REGION_BITS", bits)
            counts.add(len(list(codec.chunks(taken(codec, state)))))
        self.assertEqual(len(counts), 1)

    def test_freed_capture_keeps_nothing_alive_without_the_garbage_collector(self) -> None:
        """A node's process freezes its objects, so a reference cycle would stay for a long time."""
        gc.disable()
        self.addCleanup(gc.enable)
        codec, state = StateCodec(list[Job]), [Job("a", ["b"])]
        capture = taken(codec, state)
        references: list[Any] = [weakref.ref(state.pop()), weakref.ref(capture)]
        outcome(codec.chunks(capture))
        outcome(capture.free())
        del capture
        self.assertEqual([each() for each in references], [None, None])


class ObstacleTests(SynchronousTestCase):
    """Some states can be saved, but not captured. The obstacle has the path and the remedy."""

    def obstacle(self, kind: Any, value: Any) -> str:
        outer = holder(kind)
        codec, state = StateCodec(dict[str, outer]), {"a": outer(value)}  # type: ignore[valid-type]
        capture, chunks = taken(codec, state), outcome(codec.chunks(state))
        self.assertIsInstance(chunks, list)
        self.assertEqual(outcome(codec.chunks(capture)), chunks)
        return capture.obstacle

    def test_mutable_key_is_an_obstacle(self) -> None:
        key: Any = dataclasses.make_dataclass("Key", [("number", int)], unsafe_hash=True)
        expected = r"^state\[...\].x: it has a key or a member that can be changed.*; use a frozen class"
        self.assertRegex(self.obstacle(dict[key, int], {key(1): 1}), expected)
        self.assertRegex(self.obstacle(set[key], {key(1)}), expected)

    def test_finalizer_is_an_obstacle_and_is_never_run_for_a_copy(self) -> None:
        finalized: list[int] = []
        namespace = {"__del__": lambda self: finalized.append(self.number)}
        kind = dataclasses.make_dataclass("Handle", [("number", int)], namespace=namespace)
        handle = kind(1)
        self.assertIn("state[...].x: Handle has __del__, so it cannot be copied", self.obstacle(kind, handle))
        self.assertEqual(finalized, [])
