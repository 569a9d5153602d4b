"""Tests for upgrades of a class: the old code runs the old version, and the conversion is tried before the rise."""

from __future__ import annotations

import importlib.util
import itertools
import sys
import tempfile
import textwrap
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import zlayer_consensus as zc
from tests.kits.classes import ClassTestCase
from tests.kits.node_cluster import problems_of
from tests.kits.served_node import served
from zlayer_consensus import blocking
from zlayer_consensus.daemon._application import check_application
from zlayer_consensus.errors import CommandTooNew, TypesChanged
from zlayer_consensus.node import _upgrades
from zlayer_consensus.testing import Cluster

HEAD = """
from dataclasses import dataclass, field
import zlayer_consensus as zc
from zlayer_consensus.sqlite import ReplicatedDatabase

class Taken(zc.DomainError): ...
"""
FIRST = """
@dataclass
class Hold:
    customer: str

@dataclass
class Seats(zc.Replicated):
    LIMIT = 3
    held: dict[str, str] = field(default_factory=dict)

    @zc.command
    def hold(self, seat: str, customer: str) -> Hold:
        self.check(seat)
        self.held[seat] = customer
        self.timers.set(Seats._release(seat), after=1000)
        return Hold(customer)

    def check(self, seat):
        if seat in self.held or len(self.held) >= self.LIMIT:
            raise Taken("no")

    @zc.command
    def _release(self, seat: str) -> None:
        del self.held[seat]

    @zc.query
    def holds(self) -> list[Hold]:
        return [Hold(each) for each in self.held.values()]
"""
SECOND = """
@dataclass
class Hold:
    customer: str
    price: int = 0

@dataclass
class Seats(zc.Replicated, version=2, previous=OLD.Seats):
    by_seat: dict[str, Hold] = field(default_factory=dict)

    @classmethod
    def from_previous(cls, old):
        return cls({seat: Hold(customer, 10 // len(customer)) for seat, customer in old.held.items()})

    @zc.command
    def hold(self, seat: str, customer: str, price: int = 7) -> Hold:
        if seat in self.by_seat:
            raise Taken("no")
        self.by_seat[seat] = Hold(customer, price)
        return self.by_seat[seat]

    @zc.command
    def _release(self, seat: str) -> None:
        del self.by_seat[seat]

    @zc.query
    def holds(self) -> list[Hold]:
        return list(self.by_seat.values())

    @zc.query
    def count(self) -> int:
        return len(self.by_seat)
"""
THIRD = """
@dataclass
class Fixed(OLD.Seats, version=3, previous=OLD.Seats):
    sold: int = 0
"""
USERS = """
class Users(ReplicatedDatabase):
    migrations = {1: "CREATE TABLE users (mail)"}

    @zc.command
    def run(self, sql: str) -> int:
        return self.db.execute(sql).rowcount
"""
UNIQUE = """
class Users(OLD.Users, previous=OLD.Users):
    migrations = {**OLD.Users.migrations, 3: "SELECT 1;\\nCREATE UNIQUE INDEX by_mail ON users (mail)"}
"""
_numbers = itertools.count()


class VersionTestCase(ClassTestCase):
    def release(self, source: str, old: Any = None, *edit: str) -> Any:
        """Import a file, in which one text may be replaced by another."""
        assert not edit or edit[0] in source
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), f"release_{next(_numbers)}.py")
        path.write_text(HEAD + textwrap.dedent(source.replace(*edit) if edit else source))  # type: ignore[arg-type]
        spec: Any = importlib.util.spec_from_file_location(path.stem, path)
        module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
        self.addCleanup(sys.modules.pop, path.stem)
        vars(module)["OLD"] = old
        spec.loader.exec_module(module)
        return module

    def deploy(self, kind: Any) -> None:
        for node_id in list(self.cluster.nodes):
            self.restart(node_id, kind)

    def await_version(self, version: int) -> None:
        self.cluster.until(
            lambda: {each.metrics().applied_version for each in self.cluster.nodes.values()} == {version}
        )


class UpgradeTests(VersionTestCase):
    def setUp(self) -> None:
        self.old = self.release(FIRST)
        self.new = self.release(SECOND, self.old)
        self.start(self.old.Seats, 1, 2, 3)
        self.propose(self.old.Seats.hold("A1", "anna"))

    def test_new_release_runs_the_old_code_until_the_rise_but_its_callers_get_the_new_classes(self) -> None:
        new, node = self.new, self.restart(1, self.new.Seats)
        self.assertEqual(self.propose(new.Seats.hold("A2", "bert"), node), new.Hold("bert", 0))
        self.assertEqual(self.query(new.Seats.holds(), node), [new.Hold("anna"), new.Hold("bert")])
        self.cluster.error(node.propose(new.Seats.hold("A2", "carl")), new.Taken)
        self.cluster.error(node.propose(new.Seats.hold("A3", "carl", price=1)), CommandTooNew)
        self.cluster.error(node.query(new.Seats.count()), CommandTooNew)
        for node_id in (2, 3):
            self.restart(node_id)
        self.await_version(2)
        self.assertEqual(self.propose(new.Seats.hold("A3", "carl")), new.Hold("carl", 7))
        self.assertEqual([each.price for each in self.query(new.Seats.holds())], [2, 2, 7])

    def test_upgrade_can_be_rolled_back_until_the_last_member_has_it(self) -> None:
        for seat, kind in (("A2", self.new.Seats), ("A3", self.old.Seats)):
            self.restart(1, kind)
            self.propose(kind.hold(seat, "bert"), self.restart(2, kind))
        self.cluster.settle()
        self.assertEqual([len(each.held) for each in self.cluster.states()], [3, 3, 3])

    def test_predecessor_is_needed_until_a_snapshot_follows_the_rise_and_then_needs_no_new_version(self) -> None:
        alone = self.release(SECOND, None, ", previous=OLD.Seats", "").Seats
        with self.assertRaisesRegex(zc.CodeChanged, "data is of version 1 .* no predecessor"):
            self.restart(1, alone)
        self.kill(1)
        self.restart(1, self.new.Seats)
        self.deploy(self.new.Seats)
        self.await_version(2)
        self.cluster.until(
            lambda: all(each.metrics().unused_versions == (1,) for each in self.cluster.nodes.values()), 5
        )
        for node_id in (1, 2, 3):
            self.assertEqual(self.query(alone.count(), self.restart(node_id, alone, kill=True)), 1)

    def test_chain_of_versions_is_crossed_in_one_deploy_with_its_timers_and_its_name(self) -> None:
        third = self.release(THIRD, self.new).Fixed
        self.deploy(third)
        self.await_version(3)
        leader = self.cluster.leader()
        self.assertEqual(
            (leader.metrics().application, leader.machine.state), ("Seats", third({"A1": self.new.Hold("anna", 2)}))
        )
        self.assertIsNotNone(leader.machine.next_timer())

    def test_failing_conversion_keeps_the_version_and_succeeds_once_a_command_has_corrected_the_data(self) -> None:
        self.propose(self.old.Seats.hold("A2", ""))
        self.deploy(self.new.Seats)
        self.cluster.until(lambda: bool(problems_of(self.cluster.leader(), "upgrade_fails")))
        self.assertIn("to version 2: ZeroDivisionError", problems_of(self.cluster.leader(), "upgrade_fails")[""])
        self.restart(1, self.old.Seats)
        self.restart(1, self.new.Seats)
        self.cluster.run(10)
        self.propose(self.new.Seats._release("A2"))
        self.await_version(2)
        self.assertEqual(problems_of(self.cluster.leader(), "upgrade_fails"), {})

    def test_version_does_not_rise_before_every_member_has_the_corrected_conversion(self) -> None:
        self.deploy(self.release(SECOND, self.old, "old.held", "old.typo").Seats)
        leader = self.cluster.leader().node_id
        self.restart(leader, self.new.Seats)
        self.cluster.run(2)
        self.cluster.result(self.cluster.leader().transfer_leadership(leader))
        self.cluster.run(20)
        self.assertEqual([each.metrics().applied_version for each in self.cluster.nodes.values()], [1, 1, 1])
        self.deploy(self.new.Seats)
        self.await_version(2)

    def test_member_can_be_added_with_a_release_that_has_dropped_its_conversion_and_has_a_new_helper(self) -> None:
        self.deploy(self.new.Seats)
        self.await_version(2)
        self.cluster.run(10)
        later = SECOND.replace(", previous=OLD.Seats", "").replace("from_previous", "helper")
        self.cluster.result(self.cluster.leader().add_voter(4, self.restart(4, self.release(later).Seats).address))
        other = self.restart(5, self.release(later, None, "price: int = 7", "price: int = 8").Seats)
        self.assertIn("other types", str(self.cluster.error(self.cluster.leader().add_voter(5, other.address))))

    def test_conversion_whose_result_cannot_be_saved_keeps_the_version(self) -> None:
        self.deploy(self.release(SECOND, self.old, "10 // len(customer)", "'free'").Seats)
        self.cluster.until(lambda: bool(problems_of(self.cluster.leader(), "upgrade_fails")))
        self.assertIn("price: expected int", problems_of(self.cluster.leader(), "upgrade_fails")[""])

    def test_old_caller_ignores_a_new_field_of_a_result(self) -> None:
        call = self.new.Seats.hold("A1", "anna")
        data = zc.Application(self.new.Seats).types.response_codec(call).encode(self.new.Hold("anna", 9))
        self.assertEqual(zc.Application(self.old.Seats).types.response_codec(call).decode(data), self.old.Hold("anna"))

    def test_cluster_for_tests_sends_calls_of_the_new_class_to_old_nodes(self) -> None:
        with Cluster(self.old.Seats) as cluster:
            cluster.restart(1, self.new.Seats)
            self.assertEqual(cluster.propose(self.new.Seats.hold("A1", "anna"), at=2), self.new.Hold("anna"))
            self.assertRaises(self.new.Taken, cluster.propose, self.new.Seats.hold("A1", "anna"), at=2)
            self.assertRaises(CommandTooNew, cluster.query, self.new.Seats.count(), at=2)


class ChangedCodeTests(VersionTestCase):
    def setUp(self) -> None:
        self.old = self.release(FIRST)
        self.start(self.old.Seats, 1)
        self.kill(1)

    def start_with(self, *edit: str, **settings: Any) -> None:
        try:
            self.restart(1, self.release(FIRST, None, *edit).Seats, **settings)
            self.cluster.leader()
        finally:
            self.kill(1)

    def test_changed_command_helper_or_constant_is_refused_by_its_name(self) -> None:
        for name, *edit in (("hold", "after=1000", "after=5"), ("check", ">=", ">"), ("LIMIT", "= 3", "= 5")):
            with self.assertRaisesRegex(zc.CodeChanged, f"{name} had other code.*version=2 and previous="):
                self.start_with(*edit)
        self.start_with("= 3", "= 5", accept_changed_code=True)
        with self.assertRaisesRegex(TypesChanged, "previous="):
            self.start_with("customer: str) -> Hold", "customer: str, more: int = 0) -> Hold")

    def test_every_kind_of_attribute_that_a_command_can_use_is_compared(self) -> None:
        for definition, old, new in (
            ("def __limit(self): return 3", "3", "5"),
            ("def __len__(self): return 3", "3", "5"),
            ("X = range(3)", "3", "5"),
            ("X = __import__('re').compile('3')", "3", "5"),
            ("X = __import__('http').HTTPStatus(300)", "300", "500"),
            ("X = {'a': 3, 'b': 5}", "'a': 3, 'b': 5", "'b': 5, 'a': 3"),
            ("X = {\n        'a': lambda: 3,\n    }", "3", "5"),
            ("@staticmethod\n    @__import__('functools').cache\n    def f(): return 3", "3", "5"),
            ("class X:\n        Y = 3", "3", "5"),
            ("def f(self): return self.MISSING", "def", "MISSING = 3\n    def"),
        ):
            source = FIRST.replace("LIMIT = 3", f"LIMIT = 4\n    {definition}")
            self.start(self.release(source).Seats, 1)
            self.restart(1, self.release(source).Seats)
            with self.assertRaisesRegex(zc.CodeChanged, "had other code", msg=definition):
                self.restart(1, self.release(source, None, definition, definition.replace(old, new)).Seats)

    def test_query_may_change_although_a_method_of_a_field_has_its_name(self) -> None:
        source = FIRST.replace("holds", "get").replace("if seat in self.held", "if self.held.get(seat)")
        self.start(self.release(source).Seats, 1)
        self.restart(1, self.release(source, None, "[Hold(each) for each in self.held.values()]", "[]").Seats)

    def test_changed_query_is_refused_if_a_command_uses_it(self) -> None:
        source = FIRST.replace("len(self.held) >=", "len(self.holds()) >=")
        self.start(self.release(source).Seats, 1)
        with self.assertRaisesRegex(zc.CodeChanged, "holds had other code"):
            self.restart(1, self.release(source, None, "[Hold(each) for each in self.held.values()]", "[]").Seats)

    def test_comments_formatting_queries_and_the_name_of_the_class_may_change(self) -> None:
        self.start_with("        self.check(seat)\n", '        "Text."\n        self.check(  # why\n (seat),\n)\n')
        self.start_with("[Hold(each) for each in self.held.values()]", "[]")
        self.start_with("def check(self, seat):", "def check(self, seat: str) -> None:")
        renamed = FIRST.replace("Seats", "Booking").replace("Replicated)", "Replicated, name='Seats')")
        self.restart(1, self.release(renamed).Booking)

    def test_check_is_skipped_with_a_line_in_the_log_under_another_python(self) -> None:
        self.patch(_upgrades, "_PYTHON", "3.99")
        self.start_with("= 3", "= 5")
        self.assertIn("cannot check that its code is unchanged: the cluster has recorded it with", "".join(self.lines))

    def test_class_that_does_not_fit_its_predecessor_is_refused(self) -> None:
        for text, *edit in (
            ("state.held was removed", "def from_previous", "def unused"),
            ("request can no longer be _release", "def _release", "def _free"),
            ("query has changed its type from holds", "def holds", "def all"),
            ("request.hold.price is new, and has no constant default", "price: int = 7", "price: int"),
            ("needs a version above", "version=2, ", ""),
            ("must keep the name", "version=2", "name='Other', version=2"),
            ("from_previous, a class method, must be", "@classmethod", ""),
        ):
            with self.assertRaisesRegex(TypeError, text):
                Cluster(self.release(SECOND, self.old, *edit).Seats)


class MigrationTests(VersionTestCase):
    def setUp(self) -> None:
        self.old = self.release(USERS)
        self.new = self.release(UNIQUE, self.old)
        self.start(self.old.Users, 1, 2, 3)
        self.propose(self.old.Users.run("INSERT INTO users VALUES ('a'), ('a')"))

    def test_failing_migration_is_named_while_the_cluster_serves_and_runs_once_the_data_is_corrected(self) -> None:
        self.deploy(self.new.Users)
        self.cluster.until(lambda: bool(problems_of(self.cluster.leader(), "upgrade_fails")))
        self.assertIn(
            "migration 3, line 2 (CREATE UNIQUE INDEX by_mail ON users (mail)): UNIQUE constraint failed: users.mail",
            problems_of(self.cluster.leader(), "upgrade_fails")[""],
        )
        self.assertEqual(self.propose(self.new.Users.run("DELETE FROM users WHERE rowid = 2")), 1)
        self.await_version(3)
        self.cluster.error(self.cluster.leader().propose(self.new.Users.run("INSERT INTO users VALUES ('a')")))

    def test_version_does_not_rise_before_every_member_has_the_corrected_migration(self) -> None:
        self.deploy(self.new.Users)
        leader = self.cluster.leader().node_id
        self.restart(leader, self.release(UNIQUE, self.old, "UNIQUE ", "").Users)
        self.cluster.run(2)
        self.cluster.result(self.cluster.leader().transfer_leadership(leader))
        self.cluster.run(20)
        self.assertEqual([each.metrics().applied_version for each in self.cluster.nodes.values()], [1, 1, 1])

    def test_migration_that_is_added_below_the_clusters_version_is_refused(self) -> None:
        self.propose(self.old.Users.run("DELETE FROM users"))
        self.deploy(self.new.Users)
        self.await_version(3)
        with self.assertRaisesRegex(zc.CodeChanged, r"migrations \[1, 3\], but this release has \[1, 2, 3\]"):
            self.restart(1, self.release(UNIQUE, self.old, "3: ", "2: 'SELECT 1', 3: ").Users)

    def test_alarm_names_the_member_and_the_table_that_differ(self) -> None:
        self.cluster.settle()
        self.cluster.nodes[3].machine._writer.run("DELETE FROM users")
        self.cluster.until(lambda: bool(problems_of(self.cluster.leader(), "states_differ")))
        text = problems_of(self.cluster.leader(), "states_differ")[""]
        self.assertRegex(text, r"node.3 differs from node.1 and node.2 after entry \d+, in the table users")


class CheckOptionTests(VersionTestCase):
    def test_check_tries_the_conversion_on_the_newest_snapshot(self) -> None:
        users, seats = self.release(USERS), self.release(FIRST)
        cases = (
            (
                users.Users,
                users.Users.run("INSERT INTO users VALUES (1), (1)"),
                self.release(UNIQUE, users).Users,
                "UNIQUE",
            ),
            (seats.Seats, seats.Seats.hold("A1", ""), self.release(SECOND, seats).Seats, "ZeroDivisionError"),
        )
        for old, call, new, text in cases:
            directory = self.enterContext(tempfile.TemporaryDirectory())
            with (
                served(old, Path(directory)) as address,
                blocking.ApplicationClient(old, [address], timeout=60) as client,
            ):
                client.propose(call)
            config: Any = SimpleNamespace(consensus=zc.ConsensusConfig(), data_dir=directory)
            check_application(zc.Application(old), config)
            with self.assertRaisesRegex(zc.ConfigError, text):
                check_application(zc.Application(new), config)
