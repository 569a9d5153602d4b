"""Tests of the linearizability checker on histories of the store, which have revisions."""

from __future__ import annotations

import random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.kv.histories import VERSIONED
from tests.kits.cases import linearizability as cases
from tests.kits.linearizability import generate
from zlayer_consensus.contrib.kv import PutResult
from zlayer_consensus.contrib.kv._simulation._versioned import VersionedRegister
from zlayer_consensus.testing.linearizability import (
    Operation,
    check,
    timeline,
)


class BruteForceTests(cases.BruteForceTestCase):
    @pytest.mark.slow
    def test_verdicts_on_versioned_keys_match_brute_force(self) -> None:
        for lost in (0.0, 0.15):
            self.compare(VERSIONED, 600, lost)


class LinearizableHistoryTests(cases.LinearizableHistoryCases):
    kinds = (VERSIONED,)


class ViolationTests(cases.ViolationCases):
    kinds = (VERSIONED,)


class SoundnessTests(cases.SoundnessCases):
    kinds = (VERSIONED,)


class MinimizedCounterexampleTests(cases.MinimizedCounterexampleCases):
    kinds = (VERSIONED,)


class CounterexampleTextTests(cases.CounterexampleTextCases):
    kinds = (VERSIONED,)

    def test_description_of_an_operation_does_not_contain_the_repr_of_its_result(self) -> None:
        do, choose, model = VERSIONED.setting()
        for each in generate(random.Random(5), do, choose, operations=60, lost=0.1).operations():
            self.assertNotIn("Result(", model.describe(each))
            self.assertNotIn("KeyValue(", model.describe(each))

    def test_long_value_is_abbreviated_in_the_description_of_an_operation(self) -> None:
        value = b"begins" + bytes(5000) + b"ends"
        text = VersionedRegister().describe(Operation(1, 0, 9, "cas", b"k", (None, value), True))
        self.assertRegex(text, r"^cas None to b'begins.{15,40}ends' \(5010 bytes\) → done$")


class TimelineTests(cases.TimelineTestCase):
    def test_counterexample_across_keys_shows_both_keys(self) -> None:
        one = Operation(1, 0, 1, "put", "x", b"a", PutResult(9, 9, 1))
        other = Operation(2, 2, 3, "put", "y", b"b", PutResult(8, 8, 1))
        counterexample = self.counterexample([one, other], VersionedRegister())
        self.assertEqual(counterexample.operations, (one, other))
        text = counterexample.text()
        self.assertIn("revision 8 came after a reply with revision 9", text)
        self.assertIn("'y': put b'b'", text)
        reader = self.read(timeline([("run", counterexample)]))
        self.assertTrue(any("'y': put b'b'" in each for each in reader.texts))


class ModelTests(SynchronousTestCase):
    def test_unknown_function_is_rejected(self) -> None:
        with self.assertRaisesRegex(ValueError, "no function 'increment'"):
            check([Operation(1, 0, 1, "increment", "x")], VersionedRegister())


class SearchEffortTests(SynchronousTestCase):
    def test_history_with_log_indexes_needs_little_search(self) -> None:
        """The log indexes order most operations, so few are left for the search."""
        for seed in range(1, 8):
            do, choose, _ = VERSIONED.setting()
            history = generate(random.Random(seed), do, choose, operations=300, processes=8, keys=5, lost=0.02)
            verdict = check(history, VersionedRegister())
            self.assertTrue(verdict.linearizable)
            self.assertLess(verdict.steps, 1000, seed)
