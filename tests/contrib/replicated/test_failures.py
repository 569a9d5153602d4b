"""Tests for bugs in methods: whatever a call raises, it changes nothing, and no member stops."""

from __future__ import annotations

import argparse
import decimal
import json
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Self

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.kits.simulated_nodes.node_cluster import parts, problems_of, propose_all
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import MemberUnfit, StorageFailed
from zlayer_consensus.testing import Cluster


class Colour(Enum):
    RED = 1


class Full(zc.DomainError):
    pass


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise SystemExit


class MisleadingError(Exception):
    def __getattr__(self, name: str) -> object:
        raise KeyError(name)


@dataclass(frozen=True)
class FrozenRefusal(zc.DomainError):
    seat: str


class RefusalWithNew(zc.DomainError):
    def __new__(cls, seat: str) -> Self:
        return super().__new__(cls, seat)


def _raise(error: BaseException) -> None:
    raise error


BUGS: dict[str, Callable[[], object]] = {
    "KeyError": lambda: dict[str, int]()["secret"],
    "RecursionError": lambda: json.loads("[" * 200_000),
    "MemoryError": lambda: [0] * 2**50,
    "SystemExit": lambda: argparse.ArgumentParser().parse_args(["--unknown"]),
    "KeyboardInterrupt": lambda: _raise(KeyboardInterrupt()),
    "StopIteration": lambda: next(iter(())),
    "StorageFailed": lambda: _raise(StorageFailed("writing", "a file of the application", "it has failed")),
    "MisleadingError": lambda: _raise(MisleadingError()),
    "UnprintableError": lambda: _raise(UnprintableError()),
}
BROKEN: set[str] = set()
"""The texts for which ``add`` fails until a test has fixed it."""


class Methods(replicated.Replicated, refusals=Full):
    """The methods of both kinds of class."""

    def _append(self, text: str) -> None:
        raise NotImplementedError

    def _texts(self) -> list[str]:
        raise NotImplementedError

    @replicated.command
    def add(self, text: str) -> int:
        self._append(text)
        if text in BUGS or text == "refused":
            self.timers.set(Methods.add("from a lost timer"), after=0)
        if text.startswith("refused"):
            raise Full("there is no room")
        if text in BROKEN:
            raise NameError("secret")
        BUGS.get(text, bool)()
        return len(self._texts())

    @replicated.command
    def add_with_wrong_result(self) -> int:
        self._append("wrong")
        return "one"  # type: ignore[return-value]

    @replicated.command
    def add_many(self, count: int) -> None:
        for number in range(count):
            self._append(str(number) * (1 << 20))

    @replicated.command
    def add_random(self) -> str:
        self._append(text := f"{uuid.uuid4()} {datetime.now(UTC)} {set('abcdefgh').pop()}")
        return text

    @replicated.command
    def refuse_oddly(self) -> None:
        raise zc.DomainError("odd", "as asked for", {"colour": Colour.RED})

    @replicated.command
    def later(self, texts: list[str]) -> None:
        for text in texts:
            self.timers.set(Methods.add(text), after=1)

    @replicated.command
    def misuse(self, how: str) -> None:
        if how == "no delay":
            self.timers.set(Methods.add("a"), after=-1)
        elif how == "large task":
            self._mail.enqueue("x" * (2 << 20))
        elif isinstance(self, ReplicatedDatabase):
            self.db.execute(f"INSERT INTO notes VALUES ({how})")

    @replicated.command
    def misuse_later(self, how: str) -> None:
        self.timers.set(Methods.misuse(how), after=0)

    @replicated.task
    @staticmethod
    def _mail(text: str) -> None:
        pass

    @replicated.command
    def third(self, digits: int) -> str:
        third = str(Decimal(1) / 3)
        decimal.getcontext().prec = digits
        return third

    @replicated.query
    def all(self) -> list[str]:
        return self._texts()

    @replicated.query
    def broken(self, bug: str) -> int:
        BUGS.get(bug, bool)()
        return "one"  # type: ignore[return-value]


@dataclass
class Notes(Methods):
    texts: list[str] = field(default_factory=list)

    def _append(self, text: str) -> None:
        self.texts.append(text)

    def _texts(self) -> list[str]:
        return list(self.texts)


class NotesInTable(Methods, ReplicatedDatabase):
    migrations = {"notes": "CREATE TABLE notes (text TEXT NOT NULL)"}

    def _append(self, text: str) -> None:
        self.db.execute("INSERT INTO notes VALUES (?)", [text])

    def _texts(self) -> list[str]:
        return [text for (text,) in self.db.execute("SELECT text FROM notes ORDER BY rowid")]


class FieldsTests(ClassTestCase):
    kind: Any = Notes

    def setUp(self) -> None:
        self.addCleanup(BROKEN.clear)
        self.leader = self.start(self.kind, 1, 2, 3)

    def failure_of(self, call: Any, at: zc.ConsensusNode | None = None, **options: Any) -> zc.CallFailed:
        error: zc.CallFailed = self.cluster.error((at or self.leader).propose(call, **options), zc.CallFailed)
        return error

    def assert_serving(self, *texts: str) -> None:
        self.cluster.run(0.2)  # a timer that should have been lost would run
        self.propose(Methods.add("last"))
        for node in self.cluster.nodes.values():
            self.assertEqual(self.query(Methods.all(), node), [*texts, "last"])

    @pytest.mark.slow
    def test_any_exception_fails_one_command_and_rolls_back_its_writes_and_timers(self) -> None:
        for name in BUGS:
            for node in self.cluster.nodes.values():
                self.assertEqual(self.failure_of(Methods.add(name), node).exception, name)
        self.assert_serving()

    def test_any_exception_or_a_wrong_result_fails_one_query(self) -> None:
        for name in (*(BUGS.keys() - {"StorageFailed"}), "ConversionError"):
            self.assertEqual(self.cluster.error(self.leader.query(Methods.broken(name)), zc.CallFailed).exception, name)
        self.assert_serving()

    def test_refusal_rolls_back_and_arrives_as_its_class(self) -> None:
        for node in self.cluster.nodes.values():
            self.assertEqual(self.cluster.error(node.propose(Methods.add("refused")), Full).message, "there is no room")
        self.assert_serving()

    def test_refusal_with_an_enum_in_its_details_arrives_with_the_value(self) -> None:
        error = self.cluster.error(self.leader.propose(Methods.refuse_oddly()), zc.DomainError)
        self.assertEqual((error.reason, error.message, error.details), ("odd", "as asked for", {"colour": 1}))

    def test_result_of_the_wrong_type_rolls_back(self) -> None:
        self.assertEqual(self.failure_of(Methods.add_with_wrong_result()).exception, "ConversionError")
        self.assert_serving()

    def test_command_whose_changes_do_not_fit_into_an_entry_fails(self) -> None:
        self.assertIn(" 8,388,", self.failure_of(Methods.add_many(9)).text)
        self.assert_serving()

    def test_failure_between_other_commands_of_a_batch_affects_only_itself(self) -> None:
        texts = ["a", "KeyError", "b", "refused", "c"]
        outcomes = self.cluster.result(propose_all(self.leader, [Methods.add(each) for each in texts]))
        self.assertEqual(
            [each if type(each) is int else type(each) for each in outcomes], [1, zc.CallFailed, 2, Full, 3]
        )
        self.assert_serving("a", "b", "c")

    def test_repetition_in_a_session_gets_the_failure_although_the_bug_is_fixed(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        BROKEN.add("a")
        self.failure_of(Methods.add("a"), session=session, sequence=1)
        BROKEN.clear()
        self.assertEqual(self.failure_of(Methods.add("a"), session=session, sequence=1).text, "secret")
        self.assert_serving()

    def test_members_and_their_replays_agree_on_random_values_without_running_code(self) -> None:
        texts = [self.propose(Methods.add_random()) for _ in range(3)]
        self.propose(Methods.add("acknowledged"))
        BROKEN.add("acknowledged")
        for node_id in (1, 2, 3):
            self.restart(node_id, kill=True)
        self.assert_serving(*texts, "acknowledged")

    def test_decimal_context_of_one_call_affects_neither_the_next_one_nor_the_caller(self) -> None:
        with decimal.localcontext(prec=2):
            self.assertEqual({self.propose(Methods.third(5)) for _ in range(2)}, {"0." + "3" * 28})
            self.assertEqual(decimal.getcontext().prec, 2)

    def test_every_member_names_the_method_and_only_the_leader_logs_one_traceback_without_our_frames(self) -> None:
        for _ in range(20):
            self.failure_of(Methods.add("KeyError"))
        self.cluster.settle()
        for node in self.cluster.nodes.values():
            self.assertEqual(problems_of(node, "calls_fail"), {"add": "has seen add fail 20 times, last with KeyError"})
            self.assertNotIn("secret", repr(node.metrics().problems))
        [line] = [each for each in self.lines if "Traceback" in each]
        self.assertIn(f"At node {self.leader.node_id}, a call of add has failed with KeyError", line)
        self.assertIn("in add\n", line)
        self.assertNotIn("/zlayer_consensus/", line)

    @pytest.mark.slow
    def test_failing_timer_stays_with_growing_pauses_and_runs_once_after_its_fix(self) -> None:
        BROKEN.add("a")
        self.propose(Methods.later(["a", "b"]))
        self.cluster.run(20)  # it is due after 1, 2, 4, 8 and 16 seconds
        for node in self.cluster.nodes.values():
            self.assertEqual(node.metrics().methods["add"].failed, 5)
            self.assertEqual(
                problems_of(node, "timers_fail"), {"add": "has a timer of add that failed, last with NameError"}
            )
        self.restart(self.leader.node_id)
        BROKEN.clear()
        self.cluster.run(20)
        self.assert_serving("b", "a")
        self.assertEqual(problems_of(self.cluster.leader(), "timers_fail"), {})

    def test_timer_stays_if_the_toolkit_and_not_its_method_refuses_it(self) -> None:
        causes = {"no delay": "ValueError", "large task": "ValueError"}
        if self.kind is NotesInTable:
            causes |= {"NULL": "IntegrityError", "json('{')": "InvalidValue"}
        for number, (text, exception) in enumerate(causes.items(), 1):
            self.cluster.error(self.leader.propose(Methods.misuse(text)), zc.DomainError)
            self.propose(Methods.misuse_later(text))
            self.cluster.run(0.1)
            status = self.leader.metrics()
            self.assertEqual((status.pending_timers, status.methods["misuse"].exception), (number, exception))

    def test_arguments_of_each_dropped_timer_are_in_the_log_but_in_no_event(self) -> None:
        self.propose(Methods.later(["refused", "refused again"]))
        self.cluster.run(3)
        for text in ("refused", "refused again"):
            self.assertEqual(sum(f"drops the timer add(text={text!r})" in each for each in self.lines), 1)
        events = repr(parts(self.leader).counts._node.events.since(0))
        self.assertEqual(("the timer add was refused" in events, "refused again" in events), (True, False))

    def test_refused_timer_is_dropped_and_logged(self) -> None:
        self.propose(Methods.later(["refused"]))
        self.cluster.run(3)
        self.assertEqual(self.leader.metrics().pending_timers, 0)
        self.assertEqual(sum("the timer add was refused with Full, and is dropped" in each for each in self.lines), 1)
        self.assert_serving()

    def test_snapshots_and_reads_go_on_during_a_stream_of_commands(self) -> None:
        is_over = False

        def repeat(_outcome: object, text: str) -> None:
            if not is_over:
                _ = self.leader.propose(Methods.add(text)).addBoth(repeat, text)

        for text in ("a", "KeyError") * 4:
            repeat(None, text)
        self.cluster.run(0.1)
        for node in self.cluster.nodes.values():
            self.cluster.result(node.wait_until(Methods.all()), 1)
            self.cluster.result(node.snapshot(), 1)
        is_over = True


class DatabaseTests(FieldsTests):
    kind = NotesInTable


@pytest.mark.parametrize("kind", [Notes, NotesInTable])
def test_cluster_for_tests_raises_a_bug_with_its_traceback_even_from_a_timer(kind: Any) -> None:
    with Cluster(kind) as cluster:
        follower = cluster.wait_for_leader() % 3 + 1
        with pytest.raises(zc.CallFailed) as raised:
            cluster.at(follower).propose(Methods.add("KeyError"))
        assert isinstance(raised.value.__cause__, KeyError)
        cluster.propose(Methods.later(["StopIteration"]))
        with pytest.raises(zc.CallFailed) as raised:
            cluster.advance(1.5)
        assert isinstance(raised.value.__cause__, StopIteration)
        assert cluster.query(Methods.all()) == []


@dataclass(frozen=True)
class Seat:
    row: int


@dataclass
class Hall(replicated.Replicated, name="hall", refusals=FrozenRefusal):
    rows: dict[str, int] = field(default_factory=dict)

    @replicated.command
    def refuse(self, is_frozen: bool) -> None:
        self.rows["lost"] = 1
        raise FrozenRefusal("A1") if is_frozen else RefusalWithNew("A1")

    @replicated.command
    def misspell(self) -> None:
        self.rows["lost"] = rows  # type: ignore[name-defined]  # noqa: F821


@dataclass
class LaterHall(Hall, name="hall"):
    @replicated.command
    def price(self, seats: set[Seat]) -> dict[Seat, int]:
        return dict.fromkeys(seats, 10)


@pytest.mark.parametrize("kind", [FrozenRefusal, zc.DomainError])
def test_refusal_of_an_unusual_class_arrives_and_stops_no_member(kind: type[zc.DomainError]) -> None:
    with Cluster(Hall) as cluster:
        if kind is zc.DomainError:
            with pytest.raises(AssertionError, match="not declared"):
                cluster.propose(Hall.refuse(False))
        with pytest.raises(kind) as caught:
            cluster.propose(Hall.refuse(kind is FrozenRefusal))
        assert type(caught.value) is kind
        cluster.advance(1)
        assert cluster.read_state(lambda hall: hall.rows) == {}


def test_name_error_stops_no_member_although_python_looks_for_a_similar_name_in_self() -> None:
    with Cluster(Hall) as cluster:
        with pytest.raises(zc.CallFailed, match="NameError"):
            cluster.propose(Hall.misspell())
        cluster.advance(1)
        assert cluster.read_state(lambda hall: hall.rows) == {}


def test_old_member_with_subscribers_applies_an_unknown_call_that_has_objects_as_keys() -> None:
    with Cluster[Any, Any, Any](Hall) as cluster:
        cluster.restart(1, LaterHall)
        assert cluster.propose(LaterHall.price({Seat(1)})) == {Seat(1): 10}
        cluster.advance(1)
        assert len({cluster.node(each).metrics().last_applied for each in (1, 2, 3)}) == 1


def test_cluster_for_tests_names_the_mistake_in_a_first_migration() -> None:
    class Misspelt(ReplicatedDatabase):
        migrations = {"notes": "CREATE TABEL notes (text)"}

    with pytest.raises(MemberUnfit, match=r"migration notes, line 1.*TABEL"):
        Cluster(Misspelt)
