"""The machine: what calls cost and return, how they are revoked, and snapshots."""

from __future__ import annotations

import decimal
import heapq
import os
import subprocess
import sys
from collections import Counter, deque
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Any
from uuid import uuid4

import pytest
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import providedBy
from zope.interface.verify import verifyObject

import zlayer_consensus as zc
from tests import ROOT
from tests.kits.storage.executor import HeldExecutor
from zlayer_consensus._util.threads import Interrupted
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import ChangesTooLarge
from zlayer_consensus.contrib.replicated._fields import describe_changes

from ._kit import CONTEXT, Member, Scripted, outcome, restore

HOOKS: list[Any] = []
"""What scripts call in their middle."""


@dataclass
class Order:
    n: int = 0
    tags: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Key:
    n: int


@dataclass
class Report:
    orders: dict[int, Order]
    log: list[int] | None

    def __post_init__(self) -> None:
        """With this, an encoded report is also decoded and compared."""


@dataclass
class Shop(Scripted):
    n: int = 0
    orders: dict[int, Order] = field(default_factory=dict)
    by_key: dict[Key, int] = field(default_factory=dict)
    counts: Counter[int] = field(default_factory=Counter)
    names: set[str] = field(default_factory=set)
    log: list[int] = field(default_factory=list)
    queue: deque[int] = field(default_factory=deque)
    blob: bytes = b""

    @replicated.command
    def report(self) -> Report:
        return Report(self.orders, self.log)

    @replicated.command
    def plain(self) -> Any:
        return {"log": self.log, "names": self.names}

    @replicated.query
    def whole(self) -> Shop:
        return self

    @replicated.command
    def later(self, log: list[int], name: str = "") -> None:
        pass

    @replicated.command
    def push(self) -> None:
        self.timers.set(Shop.later([], str(uuid4())), after=1)
        heapq.heappush(self.log, 0)


def filled(size: int) -> Member:
    member = Member(Shop)
    member.run(
        f"numbers = range({size}); self.orders = {{n: Order(n) for n in numbers}}; self.counts.update(numbers); "
        "self.by_key = {Key(n): n for n in numbers}; self.names = set(map(str, numbers)); "
        "self.log += numbers; self.queue += numbers"
    )
    return member


class CallTests(SynchronousTestCase):
    def test_the_machine_has_what_its_interfaces_declare(self) -> None:
        machine = Member(Shop).machine
        self.assertEqual([verifyObject(each, machine) for each in providedBy(machine)], [True])

    def test_one_item_or_an_end_is_changed_without_decoding_or_logging_others(self) -> None:
        member = filled(100)
        for script, changes in {
            "self.orders[5].n = 0; len(self.orders); 7 in self.orders": ["orders[5] = {}"],
            "del self.orders[6]; self.orders.popitem()": ["del orders[6]", "del orders[99]"],
            "self.by_key[Key(5)] += 1; self.by_key.get(None)": ["by_key[{'n': 5}] = 6"],
            "self.counts[5] += 1": ["counts[5] = 2"],
            "self.names.add('new'); self.names -= {'5'}": ["del names['5']", "names.add('new')"],
            "self.log.append(7); self.log.pop(0)": ["log[100:100] = [7]", "del log[0:1]"],
            "self.log[50] = 0; del self.log[-2:]": ["log[50:51] = [0]", "del log[98:100]"],
            "self.queue.rotate()": ["del queue[99:100]", "queue[0:0] = [99]"],
            "self.orders[7].n; self.n = 0; self.log[3] = self.log[3]": [],
            "self.orders.clear(); self.log.clear()": ["orders.clear()", "log.clear()"],
            "self.names = set(); self.queue = deque()": ["names.clear()", "queue.clear()"],
        }.items():
            member.run(script)
            self.assertEqual((member.changes(), member.draft.progress()), (changes, ""), script)

    def test_a_collection_that_is_rebuilt_logs_what_differs(self) -> None:
        member = filled(1000)
        for script, most in {
            "self.orders = {n: each for n, each in self.orders.items() if n % 400}": 3,
            "self.names = self.names - {'1', '2'}": 2,
            "self.log = [n for n in self.log if n % 400]": 3,
            "self.log.insert(500, self.log[499])": 1,
            "heapq.heappop(self.log)": 12,
        }.items():
            member.run(script)
            self.assertLessEqual(len(member.changes()), most, script)
            self.assertLess(len(member.latest), 150, script)

    def test_changes_that_are_too_large_are_not_kept(self) -> None:
        member = Member(Shop)
        self.assertIsInstance(member.evaluate(Shop.run("self.blob = bytes(100)"), 100).error, ChangesTooLarge)
        self.assertEqual(member.run("r = self.blob"), "b''")

    def test_a_collection_can_be_a_result(self) -> None:
        member = filled(1)
        self.assertEqual(member.call(Shop.report()), Report({0: Order()}, [0]))
        self.assertEqual(member.call(Shop.plain()), {"log": [0], "names": {"0"}})
        copy = member.definition.types.result_codec(Shop.whole()).copy
        self.assertEqual(member.machine.answer(Shop.whole()).run(copy), member.state())

    def test_a_collection_can_be_the_argument_of_a_timer(self) -> None:
        member = filled(2)
        member.run("self.timers.set(Shop.later(self.log), after=1)")
        self.assertEqual(member.run("r = self.timers.cancel(Shop.later([0, 1]))"), "True")

    def test_an_exception_keeps_a_copy_of_a_collection(self) -> None:
        member = filled(2)
        refusal = self.assertRaises(zc.DomainError, member.run, "raise zc.DomainError('no', '', {'log': self.log})")
        self.assertEqual((refusal.details, type(refusal.details["log"])), ({"log": [0, 1]}, list))
        self.assertEqual(str(self.assertRaises(ValueError, member.ask, "raise ValueError(self.log)")), "[0, 1]")

    def test_an_exception_that_cannot_be_shown_is_kept(self) -> None:
        kind = type("Faulty", (TypeError,), {"__str__": lambda _: 1 / 0})
        HOOKS[:] = [kind]
        self.assertIsInstance(Member(Shop).evaluate(Shop.run("self.log; raise HOOKS[0]")).error, kind)

    def test_a_call_that_is_repeated_with_a_real_list_takes_effect_once(self) -> None:
        member = Member(Shop)
        member.call(Shop.push())
        self.assertEqual((member.state().log, member.machine.measure()[0]), ([0], 1))

    def test_progress_names_the_field_of_which_most_was_decoded(self) -> None:
        member, script = filled(1200), "self.log[:5], list(self.orders.values()); r = HOOKS[0]()"
        query = member.machine.answer(Shop.ask(script))
        for progress, run in (
            (member.draft.progress, lambda: member.run(script)),
            (query.progress, lambda: query.run(str)),
        ):
            HOOKS[:] = [progress]
            self.assertEqual(run(), "'it has decoded 1,200 items of orders'")

    def test_a_command_whose_draft_is_closed_is_interrupted(self) -> None:
        for use in ("self.n", "log.append(1)", "pass"):
            member = Member(Shop)
            HOOKS[:] = [member.draft.close]
            evaluation = member.evaluate(Shop.run(f"self.n += 1; log = self.log; HOOKS[0](); {use}"))
            self.assertEqual((type(evaluation.error), evaluation.changes), (Interrupted, b""))

    def test_a_revoked_query_is_interrupted_and_later_ones_work(self) -> None:
        member = filled(2)
        query = member.machine.answer(Shop.ask("for n in self.orders: HOOKS[0]()"))
        HOOKS[:] = [query.revoke]
        self.assertRaises(Interrupted, query.run, str)
        self.assertEqual(member.ask("r = self.log"), "[0, 1]")

    def test_an_item_is_checked_in_the_decimal_context_of_its_class(self) -> None:
        with decimal.localcontext(prec=5):
            member = Member(Prices)
            member.run("self.prices.append(Price(Decimal(1) / 3))")
        self.assertEqual(member.state().prices[0].amount, Decimal(1) / 3)

    def test_a_constructor_that_sets_other_attributes_is_refused(self) -> None:
        cls: Any = dataclass(type("Indexed", (Shop,), {"__post_init__": lambda self: setattr(self, "index", {})}))
        self.assertIn("the constructor of Indexed sets index", str(self.assertRaises(TypeError, Member, cls)))


@dataclass
class Price:
    amount: Decimal

    def __post_init__(self) -> None:
        self.amount = +self.amount


@dataclass
class Prices(Scripted):
    prices: list[Price] = field(default_factory=list)


class ReadTests(SynchronousTestCase):
    def test_a_read_returns_a_plain_copy(self) -> None:
        member = filled(1)
        state, orders = member.machine.read(lambda shop: (shop, [shop.orders]))
        self.assertEqual(
            [type(each) for each in (state, orders[0], state.counts, state.names, state.log, state.queue)],
            [Shop, dict, Counter, set, list, deque],
        )
        orders[0][0].tags.append("changed")
        self.assertEqual(member.state().orders, {0: Order()})

    def test_a_result_that_cannot_be_copied_is_refused(self) -> None:
        error = self.assertRaises(TypeError, filled(1).machine.read, lambda shop: (n for n in shop.log))
        self.assertIn("cannot be copied", str(error))

    def test_a_read_during_a_query_sees_nothing_of_it(self) -> None:
        member = filled(1)
        HOOKS[:] = [lambda: member.state().orders]
        script = "self.orders[0].n = 5; r = HOOKS[0](), self.orders[0].n"
        self.assertEqual(member.ask(script), "({0: Order(n=0, tags=[])}, 5)")

    def test_many_changes_are_applied_in_a_thread_and_appear_at_once(self) -> None:
        member, executor = Member(Shop), HeldExecutor()
        member.machine.use_threads(lambda _name: executor)
        scripts = ["self.n = 1", "self.log += range(20_000)"]
        applying = member.machine.apply([member.evaluate(Shop.run(each)).changes for each in scripts], CONTEXT)
        executor.work()
        self.assertEqual(member.ask("r = self.n, len(self.log)"), "(0, 0)")
        executor.release_all()
        assert applying is not None
        self.successResultOf(applying)
        self.assertEqual(member.ask("r = self.n, len(self.log)"), "(1, 20000)")


class SnapshotTests(SynchronousTestCase):
    def test_a_snapshot_and_a_digest_ignore_later_changes(self) -> None:
        member, executor = filled(3), HeldExecutor()
        member.call(Shop.push())
        state, digest = member.state(), member.digest()
        member.machine.use_threads(lambda _name: executor)
        chunks, hashing = member.machine.snapshot(), member.machine.state_digest()
        member.run("self.orders[1].n = 9; self.log.pop(0); self.timers.set(Shop.push(), after=1)")
        executor.release_all()
        other = Member(Shop, leads=False)
        restore(other.machine, chunks)
        self.assertEqual((other.state(), other.digest(), outcome(hashing)), (state, digest, digest))
        self.assertEqual(other.machine.measure()[0], 1)

    @pytest.mark.slow
    def test_chunks_are_small_also_for_a_large_value(self) -> None:
        member = filled(2500)
        member.run("self.blob = bytes(1 << 20)")
        chunks = list(member.machine.snapshot())
        self.assertEqual(max(map(len, chunks)), 256 << 10)
        self.assertEqual(Member(Shop, member).state(), member.state())
        self.assertRaises(ValueError, restore, member.machine, chunks[: list(map(len, chunks)).index(256 << 10) + 1])

    def test_the_snapshot_of_another_machine_is_refused(self) -> None:
        error = self.assertRaises(ValueError, restore, Member(Shop).machine, [b"zstate"])
        self.assertIn("another kind of state machine", str(error))

    def test_a_digest_covers_items_their_order_and_timers(self) -> None:
        scripts = ["pass", "self.orders[0].n = 1", "self.orders[0] = self.orders.pop(0)", "self.queue.rotate()"]
        digests = set()
        for script in [*scripts, "self.timers.set(Shop.push(), after=1)"]:
            member = filled(2)
            member.run(script)
            digests.add(member.digest())
        self.assertEqual(len(digests), 5)

    @pytest.mark.slow
    def test_changes_and_digests_do_not_depend_on_the_hash_seed(self) -> None:
        program = f"from {__name__} import filled; print(filled(20).digest())"
        environment = {**os.environ, "PYTHONHASHSEED": "1"}
        printed = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=environment, text=True)
        self.assertEqual(printed.strip(), str(filled(20).digest()))

    def test_data_that_are_no_changes_cannot_be_described(self) -> None:
        for data in (b"\x05\x00\x00\x00\x01", b"\x01\x00\x00\x00\x01"):
            self.assertRaises(ValueError, describe_changes, data)


@dataclass(unsafe_hash=True)
class Visitor:
    name: str
    visits: int = field(default=0, compare=False)


@dataclass
class Heap(replicated.Replicated):
    numbers: list[int] = field(default_factory=list)

    @replicated.command
    def push(self, numbers: list[int]) -> list[int]:
        while numbers:
            heapq.heappush(self.numbers, numbers.pop())
        return sorted(self.numbers)

    @replicated.query
    def length(self) -> int:
        if type(self.numbers) is not list:
            raise TypeError("wrong argument")
        return len(self.numbers)

    @replicated.query
    def with_others(self, numbers: list[int]) -> list[int]:
        return Heap.push.__wrapped__(self, numbers)  # type: ignore[attr-defined, no-any-return]


class LostChangeTests(SynchronousTestCase):
    def test_a_second_run_with_real_lists_gets_the_original_arguments(self) -> None:
        member = Member(Heap)
        self.assertEqual(member.call(Heap.push([1, 2])), [1, 2])
        self.assertEqual(member.machine.answer(Heap.with_others([3, 4])).run(str), "[1, 2, 3, 4]")

    def test_a_second_run_does_not_depend_on_the_wording_of_the_type_error(self) -> None:
        member = Member(Heap)
        member.call(Heap.push([1, 2]))
        self.assertEqual(member.machine.answer(Heap.length()).run(str), "2")

    def test_a_mutable_class_is_refused_as_a_key_or_a_member_of_a_set(self) -> None:
        for kind, factory in [(set[Visitor], set), (dict[tuple[Visitor, int], str], dict)]:
            cls = make_dataclass(
                "Site", [("seen", kind, field(default_factory=factory))], bases=(replicated.Replicated,)
            )
            self.assertIn(
                "Visitor must be frozen to be used in Site.seen", str(self.assertRaises(TypeError, Member, cls))
            )
