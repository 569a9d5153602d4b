"""Tests of the linearizability checker and its counterexamples, for any kind of history."""

from __future__ import annotations

import html.parser
import random
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.histories import Kind, without_index
from tests.kits.linearizability import generate, proves
from zlayer_consensus.testing.linearizability import (
    Counterexample,
    Model,
    Operation,
    Outcome,
    check,
)
from zlayer_consensus.testing.linearizability._closure import Closure, settle_unknown
from zlayer_consensus.testing.linearizability._minimize import _after, _until


class BruteForceTestCase(SynchronousTestCase):
    def compare(self, kind: Kind, rounds: int, lost: float) -> None:
        verdicts = {True: 0, False: 0}
        for seed in range(rounds):
            rng = random.Random(f"{kind.name} {lost} {seed}")
            do, choose, model = kind.setting(values=rng.choice([0, 2]))
            history = generate(
                rng, do, choose, operations=rng.randrange(4, 8), processes=rng.randrange(2, 4), lost=lost
            )
            operations = history.operations()
            if not any(not each.unknown for each in operations):
                continue
            for _ in range(rng.randrange(6)):
                kind.distort(rng, operations)
            if rng.random() < 0.7:
                without_index(operations)
            expected = kind.brute_force(operations)
            verdict = check(operations, model)
            self.assertEqual(verdict.linearizable, expected, f"seed {seed}: {operations}\n{verdict.text()}")
            self.assertIsNot(verdict.outcome, Outcome.UNKNOWN)
            verdicts[expected] += 1
            for key, order in verdict.orders.items():
                of_key = [each for each in operations if each.key == key]
                self.assertTrue(proves(order, of_key, model), f"seed {seed}")
        self.assertGreater(min(verdicts.values()), rounds // 10, verdicts)


class LinearizableHistoryCases(SynchronousTestCase):
    kinds: tuple[Kind, ...]

    def test_generated_histories_pass_in_log_order_without_search(self) -> None:
        """If every outcome is known, the log indexes alone give a valid order."""
        for kind in self.kinds:
            for seed in range(20):
                do, choose, model = kind.setting()
                history = generate(random.Random(seed), do, choose, operations=150, processes=6, keys=4)
                verdict = check(history, model)
                self.assertIs(verdict.outcome, Outcome.LINEARIZABLE, verdict.text())
                self.assertEqual((len(verdict.witnessed), verdict.steps), (verdict.keys, 0))

    def test_generated_histories_without_log_indexes_pass_by_search(self) -> None:
        for kind in self.kinds:
            for seed in range(20):
                do, choose, model = kind.setting()
                history = generate(random.Random(seed), do, choose, operations=100, processes=4, keys=3, lost=0.03)
                operations = without_index(history.operations())
                verdict = check(operations, model)
                self.assertIs(verdict.outcome, Outcome.LINEARIZABLE, f"{kind.name} {seed} {verdict.text()}")
                for key, order in verdict.orders.items():
                    self.assertTrue(proves(order, [each for each in operations if each.key == key], model))


class ViolationCases(SynchronousTestCase):
    kinds: tuple[Kind, ...]

    def is_violation(self, operations: list[Operation], model: Model) -> bool:
        """Check the history with and without log indexes, and return whether it is not linearizable."""
        verdict = check(operations, model)
        self.assertIsNot(verdict.outcome, Outcome.UNKNOWN)
        for key, order in verdict.orders.items():
            self.assertTrue(proves(order, [each for each in operations if each.key == key], model))
        again = check(without_index(operations), model, minimize=False)
        self.assertIs(verdict.outcome, again.outcome)
        return not verdict.linearizable

    def check_corrupted(self, kind: Kind, corrupt: Any, rounds: int = 60) -> list[bool]:
        found = []
        for seed in range(rounds):
            rng = random.Random(seed)
            do, choose, model = kind.setting()
            operations = generate(rng, do, choose, operations=40, processes=3).operations()
            if corrupt(rng, operations):
                found.append(self.is_violation(operations, model))
        self.assertGreater(len(found), rounds // 3)
        return found

    @pytest.mark.slow
    def test_stale_reads_are_detected(self) -> None:
        """A read must not return the result of an earlier read if two writes completed between them."""

        def corrupt(rng: random.Random, operations: list[Operation]) -> bool:
            reads = [each for each in operations if each.function in ("read", "get")]
            for read in reversed(reads):
                old = next((each for each in reads if each.return_time < read.call_time), None)
                # Skip reads of a missing key, because the key may be missing again later.
                if old is None or old.result in (None, read.result):
                    continue
                between = [
                    each
                    for each in operations
                    if each.function in ("write", "append", "put")
                    and each.call_time > old.return_time
                    and each.return_time < read.call_time
                ]
                if len(between) > 1:
                    read.result = old.result
                    return True
            return False

        for kind in self.kinds:
            self.assertNotIn(False, self.check_corrupted(kind, corrupt), kind.name)


class SoundnessCases(SynchronousTestCase):
    kinds: tuple[Kind, ...]

    def histories(self, kind: Kind, rounds: int = 150) -> Any:
        for seed in range(rounds):
            rng = random.Random(f"sound {kind.name} {seed}")
            do, choose, model = kind.setting(values=rng.choice([0, 2]))
            history = generate(rng, do, choose, operations=7, processes=3, lost=rng.choice([0.0, 0.15]))
            yield f"seed {seed}", rng, without_index(history.operations()), model

    def test_closed_subsets_of_linearizable_histories_are_linearizable(self) -> None:
        """
        A subset is closed if it contains the writes that its operations depend on. The minimizer tries such subsets, so
        they must not introduce a violation.
        """
        for kind in self.kinds:
            smaller = 0
            for seed, rng, operations, model in self.histories(kind):
                closure = Closure(operations, model)
                for _ in range(4):
                    some = [i for i in range(len(operations)) if rng.random() < 0.7]
                    part = [operations[i] for i in closure.largest(some)]
                    smaller += 0 < len(part) < len(operations)
                    self.assertTrue(kind.brute_force(part), f"{kind.name} {seed} {part}")
            self.assertGreater(smaller, 100)

    @pytest.mark.slow
    def test_prefixes_of_linearizable_histories_are_linearizable(self) -> None:
        for kind in self.kinds:
            for seed, _, operations, model in self.histories(kind):
                for each in operations:
                    if not each.unknown:
                        part = _until(operations, each.return_time, model)
                        self.assertTrue(kind.brute_force(part), f"{kind.name} {seed} {part}")

    @pytest.mark.slow
    def test_suffixes_of_linearizable_histories_are_linearizable(self) -> None:
        for kind in self.kinds:
            tried = 0
            for seed, _, operations, model in self.histories(kind):
                for start in operations:
                    state = None if start.unknown else model.leaves(start)
                    if state is not None:
                        part = _after(operations, start, model)
                        tried += len(part) > 1
                        good = kind.brute_force(part, state)
                        self.assertTrue(good, f"{kind.name} {seed} {start} {part}")
            self.assertGreater(tried, 200)

    @pytest.mark.slow
    def test_settle_unknown_drops_operations_without_changing_the_verdict(self) -> None:
        """``settle_unknown`` may drop an operation with unknown outcome only if the verdict does not depend on it."""
        for kind in self.kinds:
            settled, bounded = 0, 0
            for seed in range(200):
                rng = random.Random(seed)
                do, choose, model = kind.setting()
                operations = generate(rng, do, choose, operations=6, lost=0.3).operations()
                if all(each.unknown for each in operations):
                    continue
                kind.distort(rng, operations)
                rest, bounds = settle_unknown(operations, model, model.initial)
                self.assertEqual(kind.brute_force(rest), kind.brute_force(operations), f"{kind.name} {seed}")
                settled += len(rest) < len(operations)
                bounded += len(bounds)
            self.assertGreater(settled, 5)
            self.assertGreater(bounded, 5)


class MinimizedCounterexampleCases(SynchronousTestCase):
    kinds: tuple[Kind, ...]

    def counterexamples(self, kind: Kind, size: int, rounds: int, across_keys: bool = False) -> Any:
        """Yield counterexamples of corrupted histories. With ``across_keys``, also check the rules between keys."""
        for seed in range(rounds):
            rng = random.Random(f"minimal {kind.name} {seed}")
            do, choose, model = kind.setting()
            if across_keys:
                model = kind.model_across_keys()
            operations = generate(rng, do, choose, operations=size, processes=4, keys=2, lost=0.02).operations()
            kind.distort(rng, operations)
            verdict = check(without_index(operations), model)
            if verdict.counterexample is not None:
                yield f"{kind.name} {seed}", operations, model, verdict.counterexample

    def test_counterexamples_are_confirmed_by_brute_force(self) -> None:
        """No order of a counterexample's operations is valid from its starting state."""
        for kind in self.kinds:
            small = 0
            for name, operations, _, counterexample in self.counterexamples(kind, 40, 40):
                whole = {id(each) for each in operations}
                if counterexample.start is not None:
                    self.assertIn(id(counterexample.start), whole)
                if len(counterexample.operations) <= 8:
                    small += 1
                    self.assertFalse(kind.brute_force(counterexample.operations, counterexample.state), name)
            self.assertGreater(small, 5, kind.name)

    def test_counterexamples_from_histories_of_120_operations_have_fewer_than_15(self) -> None:
        for kind in self.kinds:
            sizes = sorted(
                len(each.operations) for _, _, _, each in self.counterexamples(kind, 120, 25, across_keys=True)
            )
            self.assertLess(sizes[len(sizes) // 2], 5)
            self.assertLess(sizes[-1], 15)

    def test_partial_order_in_a_counterexample_is_valid_and_excludes_the_stuck_operations(self) -> None:
        for kind in self.kinds:
            for name, _, model, counterexample in self.counterexamples(kind, 40, 15):
                order = counterexample.order
                self.assertTrue(proves(order, order, model, counterexample.state), name)
                self.assertTrue(counterexample.stuck, name)
                self.assertFalse({id(each) for each in order} & {id(each) for each in counterexample.stuck})


class CounterexampleTextCases(SynchronousTestCase):
    kinds: tuple[Kind, ...]

    def test_description_of_an_operation_names_its_function_and_marks_unknown_outcome(self) -> None:
        for kind in self.kinds:
            do, choose, model = kind.setting()
            operations = generate(random.Random(5), do, choose, operations=60, lost=0.1).operations()
            for each in operations:
                text = model.describe(each)
                self.assertIn(each.function, text)
                self.assertEqual("unknown" in text, each.unknown)


class PageReader(html.parser.HTMLParser):
    """Collects the text, the CSS classes and the external references of an HTML page."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.texts: list[str] = []
        self.classes: list[str] = []
        self.addresses: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in ("meta", "line", "rect", "path", "circle"):
            self.open.append(tag)
        for name, value in attrs:
            if name == "class":
                self.classes += (value or "").split()
            if name in ("src", "href", "xlink:href"):
                self.addresses.append(value or "")

    def handle_endtag(self, tag: str) -> None:
        if tag not in ("line", "rect", "path", "circle"):
            assert self.open.pop() == tag, tag

    def handle_data(self, data: str) -> None:
        self.texts.append(data)


class TimelineTestCase(SynchronousTestCase):
    def read(self, page: str) -> PageReader:
        reader = PageReader()
        reader.feed(page)
        reader.close()
        self.assertEqual(reader.open, [])
        return reader

    def counterexample(self, operations: list[Operation], model: Model) -> Counterexample:
        counterexample = check(operations, model).counterexample
        assert counterexample is not None
        return counterexample
