"""The first test that anybody writes with ``Cluster`` finds ordinary mistakes, and lets correct programs pass."""

from __future__ import annotations

import asyncio
import copy
import cProfile
import functools
import gc
import importlib
import io
import json
import logging
import os
import random
import re
import secrets
import socket
import sys
import time
import uuid
import warnings
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, ClassVar, cast
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python import log as legacy_log

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.applications.order_book import Buy, Note, Order, Restock, Ship, Shop, shop_with, take_items
from zlayer_consensus.testing import Cluster, NondeterminismWarning

_NoteFunction = Callable[[Shop, Order], object]


def first_test(application: zc.Application, **options: Any) -> None:
    """Run the happy path, and one refusal."""
    with Cluster(application, **options) as cluster:
        cluster.propose(Restock("apple", 2))
        cluster.propose(Restock("pear", 1))
        cluster.propose(Buy("ann", ["apple", "pear"]))
        cluster.query(Note(1))
        with pytest.raises(zc.DomainError):
            cluster.propose(Buy("bob", ["apple", "pear"]))
        cluster.propose(Ship(1))


def failure_of(application: zc.Application) -> str:
    with pytest.raises(AssertionError) as raised:
        first_test(application)
    return str(raised.value)


def warnings_of(application: zc.Application, **options: Any) -> list[warnings.WarningMessage]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        first_test(application, **options)
    return [each for each in caught if each.category is NondeterminismWarning]


def place_of(function: Any, lines_down: int = 0) -> str:
    """Return a line of a function as a traceback names it."""
    return f'File "{__file__}", line {function.__code__.co_firstlineno + lines_down},'


def discarding(function: Callable[[], object]) -> zc.Application:
    """Return a shop that calls a function for each order. The members cannot differ, because the result is dropped."""

    def note(_shop: Shop, _order: Order) -> None:
        function()

    return shop_with(note=note)


def take_number_first(shop: Shop, command: Buy) -> None:
    shop.last += 1
    if not all(shop.stock.get(item) for item in command.items):
        raise zc.DomainError("sold_out")
    shop.last -= 1
    take_items(shop, command)


def sort_items(shop: Shop) -> None:
    for order in shop.orders.values():
        order.items.sort(reverse=True)


class TestRefusals:
    def test_refusal_that_has_changed_the_state_fails_with_the_field_and_the_line(self) -> None:
        text = failure_of(shop_with(take=take_number_first))
        assert "Buy(customer='bob', items=['apple', 'pear']) has changed state.last from 1 to 2" in text
        assert f"refused at {__file__}:{take_number_first.__code__.co_firstlineno + 3}." in text
        assert "return a result" in text

    def test_counting_refusals_on_purpose_fails_too(self) -> None:
        def take(shop: Shop, command: Buy) -> None:
            try:
                take_items(shop, command)
            except zc.DomainError:
                shop.stock["refusals"] = shop.stock.get("refusals", 0) + 1
                raise

        assert "has changed state.stock['refusals'] from missing to 1" in failure_of(shop_with(take=take))

    def test_refusal_that_undoes_its_changes_passes(self) -> None:
        def take(shop: Shop, command: Buy) -> None:
            for count, item in enumerate(command.items):
                if not shop.stock[item]:
                    for taken in command.items[:count]:
                        shop.stock[taken] += 1
                    raise zc.DomainError("sold_out")
                shop.stock[item] -= 1

        first_test(shop_with(take=take))

    def test_refusal_is_checked_after_many_commands_of_another_class(self) -> None:
        with Cluster(shop_with(take=take_number_first)) as cluster:
            for _ in range(25):
                cluster.propose(Restock("apple", 1))
            with pytest.raises(AssertionError, match=r"state\.last from 0 to 1"):
                cluster.propose(Buy("ann", ["pear"]))

    def test_refusal_is_checked_after_many_commands_and_other_refusals_of_its_class(self) -> None:
        def take(shop: Shop, command: Buy) -> None:
            if not command.customer:
                raise zc.DomainError("anonymous")
            take_number_first(shop, command)

        with (
            pytest.raises(AssertionError, match=r"state\.last from 25 to 26"),
            Cluster(shop_with(take=take)) as cluster,
        ):
            for _ in range(25):
                cluster.propose(Buy("ann", []))
            for command in [*[Buy("", [])] * 25, Buy("ann", ["pear"])]:
                with suppress(zc.DomainError):
                    cluster.propose(command)

    @pytest.mark.slow
    def test_field_is_named_in_a_state_that_is_captured_in_several_steps(self) -> None:
        def apply(state: dict[str, int], key: str) -> None:
            state[key] += 1
            raise zc.DomainError("no")

        state = {str(number): 0 for number in range(9000)}
        with Cluster(function_application(state, apply), 1) as cluster:
            with pytest.raises(AssertionError, match=r"state\['8000'\] from 0 to 1"):
                cluster.propose("8000")
            assert cluster.read_state(lambda counts: counts["8000"]) == 1

    def test_exception_that_stops_the_node_is_not_hidden_by_a_check(self) -> None:
        def note(shop: Shop, order: Order) -> None:
            shop.unshipped[1] = order
            raise KeyError(time.time())

        with pytest.raises(KeyError):
            first_test(shop_with(note=note))


class TestReaders:
    def check_blames_no_command(self, text: str, change: str) -> None:
        assert f"something other than a command has changed {change}" in text
        assert "Buy" not in text
        assert "Restock" not in text

    def test_query_that_sorts_in_place_fails_with_the_field(self) -> None:
        def query(shop: Shop, _query: Note) -> str:
            sort_items(shop)
            return ""

        text = failure_of(shop_with(query=query))
        assert "the query Note(number=1) has changed state.orders[1].items[0] from 'apple' to 'pear'" in text

    @pytest.mark.parametrize("node_id", [1, 2, 3])
    @pytest.mark.parametrize("then", ["command", "crash", "end"])
    def test_read_state_that_sorts_in_place_fails_at_any_node(self, node_id: int, then: str) -> None:
        with pytest.raises(AssertionError) as raised, Cluster(shop_with()) as cluster:
            cluster.propose(Restock("apple", 1))
            cluster.propose(Restock("pear", 1))
            cluster.propose(Buy("ann", ["apple", "pear"]))
            cluster.at(node_id).read_state(sort_items)
            if then == "command":
                cluster.propose(Restock("pear", 1))
            elif then == "crash":
                cluster.crash(node_id)
        self.check_blames_no_command(str(raised.value), "state.orders[1].items[0] from 'apple' to 'pear'")

    def test_subscriber_may_empty_its_copy_of_a_result(self) -> None:
        def pack(change: Any) -> None:
            if isinstance(change, zc.CommandApplied) and isinstance(change.command, Ship):
                cast("list[str]", change.result).clear()

        with Cluster(shop_with(main=lambda node: node.on_state_change(pack))) as cluster:
            cluster.propose(Restock("apple", 1))
            cluster.propose(Buy("ann", ["apple"]))
            assert [cluster.propose(Ship(1)) for _ in range(2)] == [["apple"], ["apple"]]

    def test_check_command_that_counts_fails_at_the_first_command(self) -> None:
        def check(shop: Shop, _command: object, _quota: int) -> None:
            shop.last += 1

        self.check_blames_no_command(failure_of(shop_with(check_command=check)), "state.last from 0 to")

    def send_snapshot(self, cluster: Cluster) -> int:
        """Let a follower miss a command, so that it is sent a snapshot; return its id."""
        follower = cluster.wait_for_leader() % 3 + 1
        cluster.propose(Restock("apple", 1))
        cluster.partition([follower])
        cluster.propose(Restock("apple", 1))
        cluster.snapshot()
        cluster.wait(cluster.node().trigger("purge"))
        cluster.heal()
        return follower

    def test_snapshot_that_replaces_the_state_is_no_change(self) -> None:
        with Cluster(shop_with()) as cluster:
            follower = self.send_snapshot(cluster)
            assert cluster.at(follower).propose(Restock("apple", 1)) == 3

    def test_snapshot_is_no_change_while_it_is_still_being_installed(self, monkeypatch: pytest.MonkeyPatch) -> None:
        restore = zc.FunctionStateMachine.restore
        restored = []

        async def restore_and_hang(machine: Any, chunks: Any) -> None:
            await restore(machine, chunks)
            restored.append(machine)
            await Deferred[None]()

        monkeypatch.setattr(zc.FunctionStateMachine, "restore", restore_and_hang)
        with Cluster(shop_with()) as cluster:
            follower = self.send_snapshot(cluster)
            cluster.advance_until(lambda: restored)
            cluster.crash(follower)


def test_difference_is_not_blamed_on_a_command_if_an_earlier_one_was_not_examined() -> None:
    cluster: Cluster = Cluster(function_application([], list.append))
    with pytest.raises(AssertionError, match="differ after 'text', or since an earlier point"), cluster:
        for number in range(21):
            cluster.propose(number)
        cluster.read_state(lambda numbers: numbers.append(-1))
        cluster.propose("text")


class TestSnapshots:
    def test_attribute_that_is_no_field_fails_at_its_command(self) -> None:
        text = failure_of(shop_with(note=lambda shop, order: setattr(shop, "newest", order.customer)))
        assert "after the command Buy(customer='ann'" in text
        assert "newest" in text

    def test_object_that_is_in_the_state_twice_fails_although_a_later_command_removes_it(self) -> None:
        text = failure_of(shop_with(note=lambda shop, order: shop.unshipped.update({shop.last: order})))
        assert "after the command Buy(customer='ann'" in text
        assert "state.unshipped[1] is the same object as state.orders[1]" in text

    def test_comparison_of_a_stored_constant_by_identity_fails(self) -> None:
        nobody = ("nobody",)

        def apply(desks: dict[str, object], desk: str) -> bool:
            return desks.setdefault(desk, nobody) is nobody

        cluster = Cluster(function_application({}, apply))
        with pytest.raises(AssertionError, match="compare with ==, not with is"), cluster:
            cluster.propose("window")
            cluster.propose("window")


def _divide(_shop: Shop, _order: Order) -> float:
    return 1 / 0


class TestSwallowedFindings:
    """The code under test is a view that answers every exception with an error page."""

    @pytest.mark.parametrize("kind", ["blocking", "aio"])
    @pytest.mark.parametrize(
        ("options", "items", "expected"),
        [({"take": take_number_first}, ["pear"], AssertionError), ({"note": _divide}, [], ZeroDivisionError)],
    )
    def test_close_raises_it_again_once(self, kind: str, options: Any, items: list[str], expected: Any) -> None:
        async def view() -> None:
            await cluster.aio_client().propose(Buy("ann", items))

        cluster = Cluster(shop_with(**options))
        with pytest.raises(expected):
            if kind == "aio":
                asyncio.run(view())
            else:
                cluster.client().propose(Buy("ann", items))
        with pytest.raises(expected):
            cluster.close()
        cluster.close()

    def test_it_does_not_hide_the_exception_of_the_test(self) -> None:
        with pytest.raises(KeyError), Cluster(shop_with(take=take_number_first)) as cluster:
            with suppress(Exception):
                cluster.client().propose(Buy("ann", ["pear"]))
            raise KeyError

    def test_ordinary_errors_of_a_client_are_no_findings(self) -> None:
        with Cluster(shop_with()) as cluster:
            with pytest.raises(zc.DomainError):
                cluster.client().propose(Buy("ann", ["pear"]))
            cluster.partition([1], [2], [3])
            with pytest.raises(zc.ConsensusError):
                cluster.client().query(Note(1), timeout=1)


_OUTSIDE_CALLS: dict[str, tuple[str, Callable[[], object]]] = {
    "time": ("read the clock", lambda: int(time.time())),
    "time_ns": ("read the clock", lambda: time.time_ns()),
    "today": ("read the clock", lambda: date.today()),
    "datetime.today": ("read the clock", lambda: datetime.today()),
    "now": ("read the clock", lambda: datetime.now(UTC)),
    "random": ("drawn a random number", lambda: random.random()),
    "choice": ("drawn a random number", lambda: random.choice("ab")),
    "secrets": ("drawn a random number", lambda: secrets.token_hex()),
    "uuid4": ("drawn a random number", lambda: uuid.uuid4()),
    "environ": ("read the environment", lambda: os.environ.get("REGION", "eu")),
    "getenv": ("read the environment", lambda: os.getenv("REGION")),
    "getpid": ("read the environment", lambda: os.getpid()),
    "gethostname": ("read the environment", lambda: socket.gethostname()),
    "open": ("used a file", lambda: open(__file__, "rb").close()),
    "os.open": ("used a file", lambda: os.close(os.open(__file__, os.O_RDONLY))),
    "pathlib": ("used a file", lambda: Path(__file__).read_bytes()),
    "listdir": ("used a file", lambda: os.listdir(os.path.dirname(__file__))),
    "scandir": ("used a file", lambda: os.scandir(os.path.dirname(__file__)).close()),
    "socket": ("used the network", lambda: socket.socket().close()),
    "getaddrinfo": ("used the network", lambda: socket.getaddrinfo("127.0.0.1", 1)),
}


class TestOutsideCalls:
    @pytest.mark.parametrize("name", _OUTSIDE_CALLS)
    def test_call_causes_one_warning_with_the_line_of_the_application(self, name: str) -> None:
        action, function = _OUTSIDE_CALLS[name]
        [warning] = warnings_of(discarding(function))

        text = str(warning.message)
        assert text.startswith(f"the command Buy(customer='ann', items=['apple', 'pear']) has {action}:")
        assert place_of(function) in text
        assert "_state_guard" not in text
        assert (warning.filename, warning.lineno) == (__file__, function.__code__.co_firstlineno)

    def test_failure_for_members_that_differ_names_the_line_instead(self) -> None:
        def note(_shop: Shop, _order: Order) -> object:
            return uuid.uuid4()

        text = failure_of(shop_with(note=note))
        assert "differ after Buy(customer='ann'" in text
        assert place_of(note, 1) in text

    def test_each_line_of_a_command_is_reported(self) -> None:
        def read() -> None:
            time.time()
            os.getenv("REGION")

        assert len(warnings_of(discarding(read))) == 2

    def test_timer_is_watched(self) -> None:
        def ring(state: dict[str, int], _context: object) -> None:
            state.clear()
            time.time()

        application: zc.Application = function_application(
            {}, lambda state, due: state.update(due=due), next_timer=lambda state: state.get("due"), on_timer=ring
        )
        with pytest.warns(NondeterminismWarning, match="a timer has read the clock"), Cluster(application) as cluster:
            cluster.propose(0)
            cluster.advance(1)

    def test_migration_is_watched(self) -> None:
        def migrate(old: Shop, _context: object) -> Shop:
            os.getenv("REGION")
            return old

        old = shop_with()
        expected = "the migration to version 2 has read the environment"
        with pytest.warns(NondeterminismWarning, match=expected), Cluster(old, 1) as cluster:
            cluster.restart(1, shop_with(version=2, previous=old, migrate=migrate))
            cluster.advance_until(lambda: cluster.status().applied_version == 2)

    def test_warning_can_be_made_an_error_or_be_filtered_by_its_module(self) -> None:
        application = discarding(time.time)
        with warnings.catch_warnings():
            warnings.simplefilter("error", NondeterminismWarning)
            with pytest.raises(NondeterminismWarning):
                first_test(application)
            warnings.filterwarnings("ignore", category=NondeterminismWarning, module=re.escape(__name__))
            first_test(application)

    def test_warning_that_is_an_error_does_not_hide_the_exception_of_the_test(self) -> None:
        with pytest.raises(ZeroDivisionError), Cluster(discarding(time.time)) as cluster:
            cluster.propose(Buy("ann", []))
            raise ZeroDivisionError

    def test_profiler_keeps_running_and_nothing_is_watched(self) -> None:
        def marker() -> None:
            pass

        with cProfile.Profile() as profile:
            found = warnings_of(discarding(time.time))
            marker()
        assert found == []
        assert marker.__code__ in [each.code for each in profile.getstats()]

    def test_finalizer_of_another_object_is_not_blamed_and_the_collector_runs_again(self) -> None:
        class Garbage:
            def __init__(self) -> None:
                self.cycle = self

            def __del__(self) -> None:
                time.time()

        def allocate() -> object:
            Garbage()
            return [[] for _ in range(5000)]

        assert warnings_of(discarding(allocate)) == []
        assert gc.isenabled()
        assert sys.getprofile() is None


_SEEN: list[str] = []
_NAMES: set[object] = set()
_LATEST: deque[object] = deque([None], maxlen=1)
_COUNTS = {"orders": 1000}


class _Register:
    names: ClassVar[list[str]] = []

    def add(self) -> None:
        self.names.append("ann")


def _count_twice() -> None:
    _COUNTS["orders"] += 1  # the second number may get the address of the one that the first has replaced
    _COUNTS["orders"] += 1


def _note_and_refuse(_shop: Shop, _command: Buy) -> None:
    _SEEN.append("ann")
    raise zc.DomainError("closed")


class TestContainers:
    @pytest.mark.parametrize(
        ("name", "function"),
        [
            ("_SEEN", lambda: _SEEN.append("ann")),
            ("_NAMES", lambda: _NAMES.add(object())),
            ("_LATEST", lambda: _LATEST.append(object())),
            ("_COUNTS", _count_twice),
            ("_Register.names", _Register().add),
        ],
    )
    def test_change_causes_one_warning_with_the_name(self, name: str, function: Callable[[], object]) -> None:
        [warning] = warnings_of(discarding(function))
        assert f"has changed {name}, which is outside the state" in str(warning.message)
        assert "Keep the value in the state" in str(warning.message)
        assert warning.filename == __file__

    def test_change_before_a_refusal_causes_a_warning(self) -> None:
        cluster = Cluster(shop_with(take=_note_and_refuse))
        with pytest.warns(NondeterminismWarning, match="has changed _SEEN"), cluster, pytest.raises(zc.DomainError):
            cluster.propose(Buy("ann", []))


class _Colour(Enum):
    RED = 1


@dataclass(frozen=True)
class _Key:
    name: str


def _log() -> None:
    logger = logging.Logger("shop")
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    logger.addHandler(handler)
    started = time.monotonic()
    logger.warning("an order took %s s", time.monotonic() - started)


def _add_up_in_any_order(_shop: Shop, order: Order) -> int:
    remaining = set(order.items)
    total = 0
    while remaining:
        total += len(remaining.pop())
    return total


_TITLES = {"ann": "Dr"}
_titled = functools.cache(str.title)
_CORRECT: dict[str, _NoteFunction] = {
    "nothing": lambda *_: "",
    "logging and a stopwatch": lambda *_: _log(),
    "twisted.logger": lambda *_: Logger().info("an order"),
    "twisted.python.log": lambda *_: legacy_log.msg("an order"),
    "print": lambda *_: print(end=""),
    "json, re and Decimal": lambda _, order: json.dumps([re.sub("a+", "b", order.customer), str(Decimal(1) / 3)]),
    "uuid5 and deepcopy": lambda _, order: (uuid.uuid5(uuid.NAMESPACE_DNS, order.customer), copy.deepcopy(order)),
    "random numbers from a seed": lambda shop, _: random.Random(shop.last).randint(1, 9),
    "enums and frozen instances as keys": lambda *_: {_Colour.RED: 1, _Key("a"): 2}[_Key("a")],
    "strptime": lambda *_: datetime.strptime("2027-01-04", "%Y-%m-%d"),
    "a named time zone": lambda shop, _: datetime.fromtimestamp(shop.last, ZoneInfo("Europe/Berlin")),
    "a set in any order": _add_up_in_any_order,
    "a table in a global": lambda _, order: _TITLES.get(order.customer),
    "functools.cache": lambda _, order: _titled(order.customer),
}


class TestCorrectPrograms:
    @pytest.mark.parametrize("name", _CORRECT)
    def test_program_passes_without_a_warning(self, name: str) -> None:
        assert warnings_of(shop_with(note=_CORRECT[name])) == []

    def test_late_import_passes_without_a_warning(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        (tmp_path / "late_settings.py").write_text("import os\nREGION = os.getenv('REGION')")
        monkeypatch.syspath_prepend(tmp_path)
        assert warnings_of(discarding(lambda: importlib.import_module("late_settings"))) == []
        del sys.modules["late_settings"]

    def test_text_of_another_warning_causes_no_warning(self, tmp_path: Path) -> None:
        source = tmp_path / "old.py"
        source.write_text("pass")
        format_warning = functools.partial(warnings.formatwarning, "old", DeprecationWarning, str(source), 1)
        assert warnings_of(discarding(format_warning)) == []

    def test_model_of_pydantic_passes_without_a_warning(self) -> None:
        line = pytest.importorskip("pydantic").create_model("Line", item=(str, ...))
        assert warnings_of(shop_with(note=lambda _, order: line(item=order.customer))) == []

    def test_apply_runs_once_at_each_member_and_sees_the_mocks_of_the_test(self) -> None:
        note = Mock(return_value="patched")
        assert warnings_of(shop_with(note=note)) == []
        assert note.call_count == 3

    def test_file_that_is_read_once_only_causes_a_warning(self) -> None:
        template = functools.cache(Path(__file__).read_bytes)
        assert len(warnings_of(shop_with(note=lambda *_: template()[:9]))) == 1

    def test_metric_only_causes_a_warning_that_belongs_to_its_library(self) -> None:
        sold = pytest.importorskip("prometheus_client").Counter("sold", "", ["to"], registry=None)
        [warning] = warnings_of(shop_with(note=lambda _, order: sold.labels(order.customer).inc()))
        assert "prometheus_client" in warning.filename
        assert __file__ in str(warning.message)


class TestLimits:
    def test_digest_interval_of_0_switches_the_checks_off(self) -> None:
        application = shop_with(take=take_number_first, note=lambda *_: time.time_ns())
        assert warnings_of(application, config=zc.ConsensusConfig(digest_interval=0)) == []

    @pytest.mark.parametrize(("before", "expected"), [(19, 1), (20, 0)])
    def test_only_the_first_20_commands_of_a_class_are_checked(self, before: int, expected: int) -> None:
        application = shop_with(note=lambda _, order: order.customer == "late" and time.time() > 0)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with Cluster(application) as cluster:
                for customer in [*["ann"] * before, "late"]:
                    cluster.propose(Buy(customer, []))
        assert [each.category for each in caught].count(NondeterminismWarning) == expected
