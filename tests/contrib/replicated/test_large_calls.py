"""Calls whose conversion takes long. The tests count the constructors that run outside a worker."""

from __future__ import annotations

import gc
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from math import inf
from typing import Annotated, Any
from unittest.mock import patch

import cbor2
import pytest
from pydantic import AfterValidator, BaseModel
from twisted.internet.defer import CancelledError, Deferred, gatherResults

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, TimedWorker, processor_of, spend
from tests.kits.simulated_nodes.node_cluster import parts
from tests.kits.turns import turn
from zlayer_consensus._access.rights import ANYBODY, Principal
from zlayer_consensus._encoding.plain import make_container
from zlayer_consensus._encoding.raft_types import EncodedCommand
from zlayer_consensus._encoding.typed import Record
from zlayer_consensus.contrib import replicated
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.daemon._api._clients._json_calls import JsonCalls
from zlayer_consensus.node._execution import _large_calls
from zlayer_consensus.node._execution._runner import Runner

MANY = 1100
constructed: list[Any] = []


@dataclass
class Item:
    amount: Decimal | int = 0
    note: str = ""

    def __post_init__(self) -> None:
        constructed.append(self.amount)
        if self.note in ("slow", "costly"):
            spend(inf if self.note == "slow" else 0.05)


def recorded(amount: int) -> int:
    constructed.append(amount)
    return amount


class Line(BaseModel):
    amount: Annotated[int, AfterValidator(recorded)]


@dataclass
class Basket(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self, items: list[Item]) -> list[Item]:
        self.count += len(items)
        return items

    @replicated.command
    def add_later(self) -> None:
        for amount in range(6):
            self.timers.set(Basket.add([Item(amount, "a" * 350)] * 50), after=1)

    @replicated.command
    def add_lines(self, items: list[Line]) -> None:
        self.count += len(items)

    @replicated.command
    def add_amounts(self, items: list[Annotated[int, AfterValidator(recorded)]]) -> None:
        self.count += len(items)

    @replicated.command
    def make(self) -> Item:
        return Item()

    @replicated.command
    def block(self, items: list[Item]) -> None:
        spend(inf, can_be_interrupted=False)

    @replicated.query
    def count_lines(self, items: list[Line]) -> int:
        return len(items)

    @replicated.query
    def hang(self) -> None:
        spend(inf)

    @replicated.query
    def echo(self, items: list[Item]) -> list[Item]:
        return items


def encoded(method: str, items: list[Any]) -> bytes:
    return cbor2.dumps({method: {"items": items}})


class LargeCallCase(ClassTestCase):
    def serve(self, **options: Any) -> None:
        """Start a node. From now on, ``constructed`` has only the items that were made in the event loop."""
        take = TimedWorker._take

        def in_worker(worker: TimedWorker, steps: Iterator[None]) -> None:
            def unrecorded() -> Iterator[None]:
                while True:
                    before, is_over = len(constructed), next(steps, True)
                    del constructed[before:]
                    if is_over:
                        return
                    yield

            take(worker, unrecorded())

        self.patch(TimedWorker, "_take", in_worker)
        application = zc.Application(Basket, **options)
        self.node = self.start(application, 1)
        self.calls = ApplicationCalls(self.node, application)
        self.json = JsonCalls(self.node, self.calls, application.types, 5)
        constructed.clear()

    def send(self, method: str, items: list[Any], timeout: float = 60) -> Deferred[Any]:
        if method == "wait":
            return self.calls.next_result(ANYBODY, encoded("echo", items), b"", lambda _size: None, True).addCallback(
                lambda result: result.data
            )
        if method == "echo":
            return self.calls.query(ANYBODY, encoded(method, items), timeout=timeout)
        proposing = self.calls.propose(ANYBODY, encoded(method, items), session=0, sequence=0, timeout=timeout)
        return proposing.addCallback(lambda applied: applied.result)

    def send_json(self, method: str, items: list[Any]) -> Any:
        data = json.dumps({method: {"items": items}}).encode()
        if method == "echo":
            return self.cluster.result(Deferred.fromCoroutine(self.json.query(ANYBODY, data, timeout=5)))
        proposing = self.json.propose(ANYBODY, data, session=0, sequence=0, timeout=5)
        return self.cluster.result(Deferred.fromCoroutine(proposing)).result


class ConversionTests(LargeCallCase):
    def setUp(self) -> None:
        self.serve()

    def test_large_calls_of_clients_are_converted_in_a_worker(self) -> None:
        for method in ("add", "echo", "wait"):
            result = self.cluster.result(self.send(method, [{}] * MANY))
            self.assertEqual((len(cbor2.loads(result)), len(constructed)), (MANY, 0), method)

    def test_large_calls_and_results_in_json_are_converted_in_a_worker(self) -> None:
        for method in ("add", "echo"):
            self.assertEqual((len(json.loads(self.send_json(method, [{}] * MANY))), len(constructed)), (MANY, 0))

    def test_validators_and_constructors_of_a_small_call_in_json_run_in_a_worker(self) -> None:
        for method, item in (("add_lines", {"amount": 1}), ("add_amounts", 1), ("add", {}), ("echo", {})):
            self.send_json(method, [item])
            self.assertEqual(constructed, [], method)

    def test_constructors_of_a_small_call_run_in_a_worker_however_it_is_encoded(self) -> None:
        for method in ("add", "echo", "wait"):
            self.cluster.result(self.send(method, [{}]))
        with_long_head = b"\xb8\x01" + encoded("echo", [{}])[1:]
        self.cluster.result(self.calls.query(ANYBODY, with_long_head, timeout=5, stale=True))
        self.assertEqual(constructed, [])

    def test_constructors_of_a_query_that_is_to_be_forwarded_run_in_a_worker(self) -> None:
        with patch.object(type(processor_of(self.node).release), "is_superseded", True):
            query = self.send("echo", [{}])
            self.cluster.run(0.2)
            self.assertNoResult(query)
        self.cluster.result(query)
        self.assertEqual(constructed, [])

    def assert_no_item_is_in_memory(self) -> None:
        self.cluster.run(0.2)
        gc.collect()
        self.assertEqual(sum(type(each) is Item and each.note == "waits" for each in gc.get_objects()), 0)

    def test_queries_wait_without_their_decoded_arguments(self) -> None:
        hanging = self.node.query(Basket.hang(), timeout=60)
        self.cluster.run(0.1)
        queries = [self.send("echo", [{"note": "waits"}] * count) for count in (10, MANY)]
        self.assert_no_item_is_in_memory()
        self.assertNoResult(queries[0])
        self.assertRaises(zc.CallFailed, self.cluster.result, hanging)
        self.assertEqual([len(cbor2.loads(self.cluster.result(each))) for each in queries], [10, MANY])

    def test_query_that_was_decoded_in_the_event_loop_also_waits_without_its_arguments(self) -> None:
        hanging = self.node.query(Basket.hang(), timeout=60)
        self.cluster.run(0.1)
        query = self.calls.query(ANYBODY, encoded("count_lines", [{"amount": -7}] * 100), timeout=60)
        self.assertEqual(sum(type(each) is Line and each.amount == -7 for each in gc.get_objects()), 0)
        self.assertRaises(zc.CallFailed, self.cluster.result, hanging)
        self.assertEqual(cbor2.loads(self.cluster.result(query)), 100)

    def test_command_waits_for_the_check_of_its_session_without_its_decoded_arguments(self) -> None:
        session, data = self.cluster.result(self.node.register_session()), encoded("add", [{"note": "waits"}] * 10)
        checked: Deferred[float] = Deferred()
        self.patch(self.node.serving, "check_session", lambda *_args, **_options: checked)
        with patch.object(Principal, "may", return_value=True):
            proposing = self.calls.propose(Principal("web", {}), data, session=session, sequence=1, timeout=5)
        self.assert_no_item_is_in_memory()
        checked.callback(5)
        self.assertEqual((len(cbor2.loads(self.cluster.result(proposing).result)), constructed), (10, []))

    def test_other_threads_can_run_while_a_large_set_is_built(self) -> None:
        """They can whenever Python code runs. One call of C code takes seconds if all items have the same hash."""
        events: list[str] = []
        former = sys.getprofile()
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            made = make_container(set, list(range(MANY)))
        finally:
            sys.setprofile(former)
        self.assertEqual(made, set(range(MANY)))
        self.assertGreaterEqual(events.count("call"), MANY)

    def test_large_call_gets_the_same_error_as_a_small_one(self) -> None:
        for method in ("add", "echo", "wait"):
            for count in (1, MANY):
                self.assertRaises(zc.UnknownCall, self.cluster.result, self.send(method, [{"price": 1}] * count))

    def test_conversion_that_hangs_delays_only_other_conversions_until_method_timeout(self) -> None:
        hanging = self.send("add", [{"note": "slow"}] + [{}] * MANY)
        late, cancelled, patient = (self.send("add", [{}] * MANY, seconds) for seconds in (1, 60, 60))
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        self.cluster.result(self.send("add_lines", [{"amount": 1}]), 1)
        self.cluster.run(2)
        self.failureResultOf(late, zc.DeadlineExceeded)
        self.assertRaises(zc.ConversionError, self.cluster.result, hanging)
        self.cluster.result(patient)
        self.assertEqual(self.cluster.result(self.node.read_state(lambda basket: basket.count)), 1 + MANY)

    def test_conversions_share_a_batch_and_one_that_hangs_fails_alone(self) -> None:
        spend(0.1)  # so that the others gather behind the first
        with patch.object(Runner, "start", autospec=True, side_effect=Runner.start) as start:
            calls = [self.send("add", [{"note": note}]) for note in ("a", "b", "c", "slow", "d", "e")]
            self.assertRaises(zc.ConversionError, self.cluster.result, calls.pop(3))
            self.assertEqual([cbor2.loads(self.cluster.result(each))[0]["note"] for each in calls], [*"abcde"])
        self.assertEqual(sum(each.args[1].method == "a constructor" for each in start.call_args_list), 3)

    def test_calls_that_wait_for_their_conversion_have_a_limit_and_end_with_the_node(self) -> None:
        self.patch(_large_calls, "_MAX_BYTES", 2 * MANY)
        waiting = [self.send("echo", [{"note": "slow"}] + [{}] * MANY) for _ in range(3)]
        self.failureResultOf(self.send("echo", [{}] * MANY), zc.Overloaded)
        self.assertIn("too_many_queries", [each.kind for each in self.node.metrics().problems])
        self.cluster.stop(1)
        for each in waiting:
            self.failureResultOf(each, zc.NodeStopped)


def slowly(amount: int) -> int:
    spend(0.1)
    return amount


class Order(BaseModel):
    amount: Annotated[int, AfterValidator(slowly)]


@dataclass
class Till(replicated.Replicated):
    """Because of the constructor of an item, each call is converted once more, and so is its result."""

    count: int = 0

    @replicated.command
    def buy(self, order: Order, item: Item) -> Item:
        self.count += 1
        return item

    @replicated.query
    def quote(self, order: Order, item: Item) -> Item:
        return item


class FloodTests(ClassTestCase):
    """Twenty calls arrive each second, and ten can be validated."""

    def flood(self, method: str, note: str = "", least: int = 80) -> Counter[str]:
        application = zc.Application(Till)
        self.node = node = self.start(application, 1)
        calls = JsonCalls(node, ApplicationCalls(node, application), application.types, 10)
        send: Any = calls.query if method == "quote" else partial(calls.propose, session=0, sequence=0)
        data = json.dumps({method: {"order": {"amount": 1}, "item": {"note": note}}}).encode()
        return self.outcomes(lambda: Deferred.fromCoroutine(send(ANYBODY, data, timeout=3)), least)

    def outcomes(self, call: Callable[[], Deferred[Any]], least: int) -> Counter[str]:
        """Make calls for 15 s, of which more than ``least`` have to succeed in the last 10 s."""
        outcomes: list[Deferred[str]] = []
        for _ in range(300):
            outcomes.append(call().addCallbacks(lambda _: "ok", lambda failure: failure.type.__name__))
            self.cluster.run(0.05)
        names = self.cluster.result(gatherResults(outcomes))
        self.assertEqual(set(names), {"ok", "Overloaded"})
        self.assertGreater(names[100:].count("ok"), least)
        return Counter(names)

    @pytest.mark.slow
    def test_half_of_the_commands_succeed_and_the_others_are_refused_and_reported(self) -> None:
        succeeded = self.flood("buy")["ok"]
        self.assertEqual(self.cluster.result(self.node.read_state(lambda till: till.count)), succeeded)
        self.assertEqual([each.kind for each in self.node.metrics().problems], ["too_many_commands"])

    def test_queries_go_on_if_their_later_conversions_are_slow_too(self) -> None:
        self.flood("quote", "costly", least=30)
        [costs] = parts(self.node).large_calls._first._samples.values()
        self.assertLess(max(costs), 1)  # the time of a later step is counted once

    @pytest.mark.slow
    def test_calls_go_on_if_the_bytes_that_wait_reach_their_limit(self) -> None:
        self.patch(_large_calls, "_MAX_BYTES", 16_000)
        self.flood("buy", "x" * 1000)

    def test_commands_go_on_if_decoding_them_for_check_command_is_slow(self) -> None:
        node = self.start(zc.Application(Basket, check_command=lambda *_: None), 1)
        command = EncodedCommand(Basket.add([]), encoded("add", [{"note": "costly"}]))
        self.outcomes(lambda: node.serving.propose_encoded(command, timeout=3), least=70)

    def test_half_of_the_queries_succeed_and_the_others_are_refused_and_reported(self) -> None:
        self.flood("quote")
        self.assertEqual([each.kind for each in self.node.metrics().problems], ["too_many_queries"])


class DecodingTests(LargeCallCase):
    """A check and a subscriber need the call in the event loop."""

    def most_in_one_turn(self, seconds: float) -> int:
        counts = []
        for _ in range(round(seconds / 0.005)):
            constructed.clear()
            self.cluster.clock.rightNow += 0.005
            turn(self.cluster.clock)
            counts.append(len(constructed))
        return max(counts)

    def test_large_timers_that_are_due_together_are_decoded_in_a_worker(self) -> None:
        self.record_decoding()
        self.serve()
        self.propose(Basket.add_later())
        self.assertEqual(self.most_in_one_turn(1.5), 0)
        self.assertEqual(self.cluster.result(self.node.read_state(lambda basket: basket.count)), 300)

    def test_subscriber_gets_arguments_and_results_without_a_constructor_in_the_event_loop(self) -> None:
        self.serve()
        changes: list[Any] = []
        self.node.on_state_change(changes.append)
        for each in [self.send("add", [{"amount": amount}]) for amount in range(5)]:
            self.cluster.result(each)
        self.cluster.result(self.node.serving.propose_encoded(Basket.make()))
        self.assertEqual(constructed, [])
        expected = [(Basket.add([Item(amount)]), [Item(amount)]) for amount in range(5)]
        self.assertEqual([(each.command, each.result) for each in changes], [*expected, (Basket.make(), Item())])

    def test_constructors_for_a_check_run_in_a_worker_and_commands_keep_their_order(self) -> None:
        seen: list[int] = []
        self.serve(check_command=lambda _state, call, _quota: seen.append(call.arguments["items"][0].amount))
        calls = [self.submit("add" if amount % 3 else "add_lines", {"amount": amount}) for amount in range(9)]
        for each in calls:
            self.cluster.result(each)
        self.assertEqual((seen, constructed), (list(range(9)), []))

    def test_call_that_cannot_be_decoded_or_whose_constructor_hangs_fails_alone(self) -> None:
        self.serve(check_command=lambda _state, _call, _quota: None)
        items: list[dict[str, Any]] = [{}, {"note": "slow"}, {"price": 1}, {}]
        first, hanging, unknown, last = (self.submit("add", each) for each in items)
        self.assertIn("method_timeout", str(self.assertRaises(zc.DomainError, self.cluster.result, hanging)))
        self.assertRaises(zc.UnknownCall, self.cluster.result, unknown)
        self.assertLess(self.cluster.result(first).index, self.cluster.result(last).index)

    def test_calls_of_a_method_that_hangs_fail_as_they_do_without_a_check(self) -> None:
        self.serve(check_command=lambda _state, _call, _quota: None)
        for text in ("more than method_timeout", "still running"):
            proposing = self.node.propose(Basket.block([]), timeout=60)
            self.assertIn(text, str(self.assertRaises(zc.CallFailed, self.cluster.result, proposing)))

    def submit(self, method: str, item: dict[str, Any]) -> Deferred[Any]:
        """Propose a call that this node has not decoded, like one from a follower."""
        call = EncodedCommand(getattr(Basket, method)([]), encoded(method, [item]))
        return self.node.serving.propose_encoded(call, timeout=60)

    def record_decoding(self) -> None:
        """Let ``constructed`` also have the items that are decoded in the event loop, which runs no constructor."""
        build = Record.build

        def recording(form: Record, fields: dict[str, Any]) -> Any:
            if form.kind is Item:
                constructed.append(fields)
            return build(form, fields)

        self.patch(Record, "build", recording)

    def test_subscriber_gets_one_large_call_in_a_turn(self) -> None:
        self.record_decoding()
        self.serve()
        self.propose(Basket.add_later())
        changes: list[Any] = []
        self.node.on_state_change(changes.append)
        self.assertEqual((self.most_in_one_turn(1.5), len(changes)), (100, 6))  # its arguments and its result

    def test_check_gets_few_large_calls_in_a_turn_even_if_it_refuses(self) -> None:
        def check(_state: Any, command: Any, _quota: int) -> None:
            if command.arguments["items"][0].amount:
                raise zc.DomainError("refused", "it is refused")

        self.record_decoding()
        self.serve(check_command=check)
        calls = [Basket.add([Item(amount, "a" * 1500)] * 50) for amount in (1, 1, 1, 0, 0, 0)]
        proposals = [self.node.propose(each, retry=False) for each in calls]
        self.assertLessEqual(self.most_in_one_turn(0.5), 100)  # new proposals start a batch, and so does a timer
        for each in proposals[:3]:
            self.failureResultOf(each, zc.DomainError)
        for each in proposals[3:]:
            self.successResultOf(each)


class NumberTests(LargeCallCase):
    """Arithmetic with such numbers takes seconds, during which no other thread runs."""

    DECIMALS = ("1e300000", "1e-300000", "0e300000", "0." + "1" * 2000)

    def setUp(self) -> None:
        self.serve()

    def test_huge_number_of_a_client_is_refused_before_a_constructor_gets_it(self) -> None:
        for amount in (*({b"N": each} for each in self.DECIMALS), {b"i": hex(1 << 70_000)}):
            for method in ("add", "echo", "wait"):
                self.failureResultOf(self.send(method, [{"amount": amount}]), zc.ConversionError)
        unusual = encoded("echo", [{"amount": {b"N": "1e300000"}}]).replace(b"\x41N", b"\x59\x00\x01N")
        self.failureResultOf(self.calls.query(ANYBODY, unusual, timeout=5), zc.ConversionError)
        for text in self.DECIMALS:
            self.assertRaises(zc.ConversionError, self.send_json, "add", [{"amount": text}])
        self.assertEqual(constructed, [])

    def test_huge_number_of_the_own_program_is_refused(self) -> None:
        amounts: list[Decimal | int] = [*map(Decimal, self.DECIMALS), 1 << 70_000]
        for amount in amounts:
            self.assertRaises(zc.ConversionError, self.propose, Basket.add([Item(amount)]))
            self.assertRaises(zc.ConversionError, self.query, Basket.echo([Item(amount)]))

    def test_every_float_fits_and_the_log_may_have_any_number(self) -> None:
        items = [
            Item(each) for each in (Decimal.from_float(5e-324), Decimal("1e1000"), Decimal("-Infinity"), 1 << 9999)
        ]
        self.assertEqual(self.propose(Basket.add(items)), items)
        logged: Any = zc.Application(Basket).types.decode_request(encoded("add", [{"amount": {b"N": "1e300000"}}]))
        self.assertEqual(logged.arguments["items"], [Item(Decimal("1e300000"))])
