"""Defaults, added fields, migrations, and the way back."""

from __future__ import annotations

import enum
from collections import Counter, deque
from dataclasses import dataclass, field, make_dataclass, replace
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.contrib.replicated._fields import shape_of_fields
from zlayer_consensus.contrib.replicated._fields._migration import MigrationFailed
from zlayer_consensus.errors import ConversionError

from ._kit import Member, Scripted

__all__ = ["Path", "replace"]  # scripts use them


def item(*attributes: tuple[Any, ...], frozen: bool = False) -> Any:
    """Return a class with attributes, each a name, a type, and possibly a default."""
    return make_dataclass("Hold", attributes, frozen=frozen)


def release(migrations: dict[Any, Any] | None = None, *, hold: Any = None, **fields: tuple[Any, Any]) -> Any:
    """Return a class with fields, each a type and a factory. Scripts know the class ``hold`` as ``self.HOLD``."""
    cls = make_dataclass(
        "Seats",
        [(name, kind, field(default_factory=factory)) for name, (kind, factory) in fields.items()],
        bases=(Scripted,),
        namespace={"migrations": migrations or {}, "HOLD": hold},
    )
    cls.__module__ = __name__  # where scripts find their names
    return cls


def seats(hold: Any, migrations: dict[Any, Any] | None = None, **fields: tuple[Any, Any]) -> Any:
    return release(migrations, hold=hold, holds=(dict[str, hold], dict), **fields)


def started(cls: Any, script: str) -> Member:
    member = Member(cls)
    member.run(script)
    return member


def rename_customer(data: dict[str, Any]) -> None:
    for hold in data["holds"].values():
        hold["buyer"] = hold.pop("customer")


CUSTOMER, BUYER = ("customer", str), ("buyer", str)
ANNA = "self.holds['A1'] = self.HOLD('anna')"
SOLD = (int, int)


def with_constructor(script: str, *attributes: tuple[Any, ...], frozen: bool = False) -> Any:
    """Return a class like :func:`item`, whose ``__post_init__`` runs a script."""
    namespace = {"__post_init__": lambda self: exec(script, {"self": self})}
    return make_dataclass("Hold", attributes, namespace=namespace, frozen=frozen)


def keyed_by(hold: Any, migrations: dict[Any, Any] | None = None) -> Any:
    return release(migrations, hold=hold, holds=(dict[hold, int], dict))


class ConstructorTests(SynchronousTestCase):
    """A later release must get each item as it was stored."""

    TOKEN = ("token", str, "")
    FILL_TOKEN = "import secrets; self.token = self.token or secrets.token_hex()"
    LOWER = "object.__setattr__(self, 'customer', self.customer.lower())"

    def assert_check_fails(self, member: Member, text: str) -> None:
        """Assert what ``zconsensus check`` finds."""
        self.assertIn(text, str(self.assertRaises(ConversionError, member.machine.verify)))

    def test_a_new_attribute_keeps_its_default_although_a_new_constructor_would_fill_it_in(self) -> None:
        old = started(seats(item(CUSTOMER)), ANNA)
        new = Member(seats(with_constructor(self.FILL_TOKEN, CUSTOMER, self.TOKEN)), old)
        for call in (new.ask, new.run):
            self.assertEqual(call("r = self.holds['A1'].token"), "''")
        self.assert_check_fails(new, "holds['A1']: the constructor of Hold would change token")

    def test_the_check_notices_a_change_in_place_inside_a_nested_object(self) -> None:
        def holds_of(hold: Any) -> Any:
            return release(hold=hold, holds=(dict[str, list[hold]], dict))

        tags = ("tags", list[str])
        old = started(holds_of(item(tags)), "self.holds['A1'] = [self.HOLD(['b', 'a'])]")
        new = Member(holds_of(with_constructor("self.tags.sort()", tags)), old)
        self.assertEqual(new.run("r = self.holds['A1'][0].tags"), "['b', 'a']")
        self.assert_check_fails(new, "would change tags from ['b', 'a'] to ['a', 'b']")

    def test_a_key_that_a_new_constructor_would_change_is_read_as_it_was_stored(self) -> None:
        old = started(keyed_by(item(CUSTOMER, frozen=True)), "self.holds[self.HOLD('Anna')] = 1")
        new = Member(keyed_by(with_constructor(self.LOWER, CUSTOMER, frozen=True)), old)
        self.assertEqual(new.run("r = list(self.holds)"), "[Hold(customer='Anna')]")
        self.assert_check_fails(new, "in a key: the constructor of Hold would change customer")

    def test_a_migration_has_to_fill_in_what_a_new_constructor_would(self) -> None:
        old = started(seats(item(CUSTOMER)), ANNA)
        hold = with_constructor(self.FILL_TOKEN, CUSTOMER, self.TOKEN)
        error = self.assertRaises(MigrationFailed, Member, seats(hold, {"tokens": lambda data: None}), old)
        self.assertIn("holds['A1']: the constructor of Hold would change token", str(error))

        new = Member(seats(hold, {"tokens": lambda data: data["holds"]["A1"].update(token="t")}), old)
        self.assertEqual(new.ask("r = self.holds['A1'].token"), "'t'")

    def test_an_item_that_a_new_constructor_leaves_as_it_is_can_be_read(self) -> None:
        attributes = (CUSTOMER, ("seats", frozenset[str]), ("price", Decimal), ("ttl", int, 60))
        script = "self.holds['A1'] = self.HOLD('anna', frozenset('abcdefg'), Decimal('1.10'), 5)"
        old = started(seats(item(*attributes)), script)
        new = Member(seats(with_constructor("self.customer = self.customer.lower()", *attributes[:-1])), old)
        self.assertEqual(new.ask("r = self.holds['A1'].price"), "Decimal('1.10')")

    def test_old_code_can_read_an_item_although_its_constructor_copies_a_part_with_a_new_attribute(self) -> None:
        def with_part(*attributes: tuple[Any, ...]) -> Any:
            part = make_dataclass("Part", attributes)
            hold = with_constructor("import copy; self.part = copy.copy(self.part)", ("part", part))
            hold.PART = part
            return seats(hold)

        old = Member(with_part(CUSTOMER))
        new = Member(with_part(CUSTOMER, ("ttl", int, 60)), old)
        new.run("self.holds['A1'] = self.HOLD(self.HOLD.PART('anna')); self.holds['A1'].part.ttl = 5")
        self.assertEqual(Member(old.cls, new).ask("r = self.holds['A1'].part.customer"), "'anna'")

    def test_a_migration_fails_if_two_keys_become_equal(self) -> None:
        def add_a_key_with_its_default_left_out(data: dict[str, Any]) -> None:
            [key] = data["holds"]
            data["holds"][type(key)(customer="anna")] = 1

        hold = item(CUSTOMER, self.TOKEN, frozen=True)
        old = started(keyed_by(hold), "self.holds = {self.HOLD('anna'): 9}")
        error = self.assertRaises(
            MigrationFailed, Member, keyed_by(hold, {"keys": add_a_key_with_its_default_left_out}), old
        )
        self.assertIn("its key becomes equal to an earlier one", str(error))


class DefaultTests(SynchronousTestCase):
    def test_another_default_changes_no_stored_item(self) -> None:
        old = started(seats(item(CUSTOMER, ("ttl", int, 60))), ANNA)
        new = Member(seats(item(CUSTOMER, ("ttl", int, 120))), old)
        new.run("self.holds['A2'] = self.HOLD('bert'); self.holds['A3'] = self.HOLD('cleo', 60)")
        for member in new, Member(old.cls, new):
            self.assertEqual(member.ask("r = [each.ttl for each in self.holds.values()]"), "[60, 120, 60]")

    def test_a_path_can_be_stored_and_can_be_added_as_an_attribute(self) -> None:
        old = started(seats(item(CUSTOMER), files=(list[Path], list)), f"{ANNA}; self.files.append(Path('a/b'))")
        new = Member(seats(item(CUSTOMER, ("ticket", Path | None, None)), files=(list[Path], list)), old)
        new.run("self.holds['A1'].ticket = Path('c')")
        state = Member(new.cls, new).state()
        self.assertEqual((state.files, state.holds["A1"].ticket), ([Path("a/b")], Path("c")))

    def test_another_default_changes_no_stored_field(self) -> None:
        new = Member(release(limit=(int, lambda: 2)), Member(release(limit=(int, lambda: 1))))
        self.assertEqual(new.state().limit, 1)

    def test_an_item_keeps_the_default_with_which_an_attribute_was_added(self) -> None:
        first = started(seats(item(CUSTOMER)), ANNA)
        second = Member(seats(item(CUSTOMER, ("ttl", int, 60))), first)
        for later in ("ttl", int, 120), ("ttl", int):
            third = Member(seats(item(CUSTOMER, later, ("note", str, ""))), second)
            self.assertEqual(third.ask("r = self.holds['A1']"), "Hold(customer='anna', ttl=60, note='')")

    def test_a_default_that_is_an_object_keeps_the_defaults_of_its_class(self) -> None:
        def with_price(cents: int) -> Any:
            price = item(("cents", int, cents), frozen=True)
            return seats(item(CUSTOMER, ("price", price, price())))

        second = Member(with_price(5), started(seats(item(CUSTOMER)), ANNA))
        third = Member(with_price(7), second)
        self.assertEqual(third.run("r = self.holds['A1'].price.cents"), "5")
        self.assertEqual(third.changes(), [])

    def test_defaults_are_no_part_of_a_release(self) -> None:
        one, other = (seats(item(CUSTOMER, ("ttl", int, ttl))) for ttl in (60, 120))
        self.assertEqual(shape_of_fields(one), shape_of_fields(other))
        self.assertNotEqual(shape_of_fields(one), shape_of_fields(seats(item(CUSTOMER))))

    def test_a_factory_runs_at_the_leader_only(self) -> None:
        cls = release(serial=(int, count().__next__))
        leader, follower = Member(cls), Member(cls, leads=False)
        follower.apply(leader.latest)
        self.assertEqual([follower.state(), leader.state()], [leader.state()] * 2)

    def test_a_default_of_the_wrong_type_is_refused_at_the_start(self) -> None:
        error = self.assertRaises(ConversionError, Member, release(sold=(int, str)), leads=False)
        self.assertIn("sold: expected int, got str", str(error))


class AdditionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.old = started(seats(item(CUSTOMER)), ANNA)
        self.new_class = seats(item(CUSTOMER, ("ttl", int, 60)), sold=(int, lambda: 7))

    def test_a_new_field_is_stored_when_its_release_leads_and_no_item_is_rewritten(self) -> None:
        new = Member(self.new_class, self.old)
        self.assertEqual(new.changes(), ["record the type of holds", "record the type of sold", "sold = 7"])
        new.run("r = self.holds['A1'].ttl")
        self.assertEqual(new.changes(), [])

    def test_an_older_member_applies_the_changes_of_fields_that_it_lacks(self) -> None:
        new = Member(self.new_class, self.old)
        self.old.apply(new.latest)
        new.run("self.sold += 1; self.holds['A1'].ttl = 5")
        self.old.apply(new.latest)
        self.assertEqual((self.old.digest(), self.old.unfit()), (new.digest(), ""))

    def test_old_code_keeps_what_it_does_not_know_unless_it_builds_an_item_anew(self) -> None:
        new = Member(self.new_class, self.old)
        new.run("self.sold = 9; self.holds = {seat: self.HOLD('anna', 5) for seat in 'abc'}")
        back = Member(self.old.cls, new)
        back.run("self.holds['a'].customer = 'x'; self.holds['d'] = self.holds.pop('b')")
        back.run("self.holds['c'] = replace(self.holds['c']); self.holds = dict(sorted(self.holds.items()))")
        state = Member(self.new_class, back).state()
        found = {seat: (each.customer, each.ttl) for seat, each in state.holds.items()}
        self.assertEqual((state.sold, found), (9, {"a": ("x", 5), "c": ("anna", 60), "d": ("anna", 5)}))

    def test_a_key_is_found_after_its_class_has_gained_an_attribute(self) -> None:
        old_key, new_key = item(CUSTOMER, frozen=True), item(CUSTOMER, ("row", int, 0), frozen=True)
        old = started(release(hold=old_key, keys=(set[old_key], set)), "self.keys.add(self.HOLD('anna'))")  # type: ignore[valid-type]
        new = Member(release(hold=new_key, keys=(set[new_key], set)), old)  # type: ignore[valid-type]
        self.assertEqual(new.run("r = [self.HOLD('anna', row) in self.keys for row in (0, 1)]"), "[True, False]")

    def test_old_code_fails_only_at_an_item_with_a_new_member_of_an_enum(self) -> None:
        old = started(seats(enum.Enum("Kind", "HELD")), "self.holds['a'] = self.HOLD.HELD")
        new = Member(seats(enum.Enum("Kind", "HELD SOLD")), old)
        new.run("self.holds['b'] = self.HOLD.SOLD")
        back = Member(old.cls, new)
        self.assertEqual(back.run("r = self.holds['a'].name"), "'HELD'")
        self.assertIn("holds['b']: 2 is not", str(self.assertRaises(ConversionError, back.run, "self.holds['b']")))
        self.assertIn("holds['b']", str(self.assertRaises(ConversionError, back.machine.verify)))

    def test_a_class_that_is_split_needs_a_migration_if_both_parts_gain_the_same_attribute(self) -> None:
        address = item(CUSTOMER)
        old = Member(seats(item(("billing", address), ("shipping", address))))
        billing, shipping = (item(CUSTOMER, ("is_verified", bool, default)) for default in (False, True))
        new = Member(seats(item(("billing", billing), ("shipping", shipping))), old, leads=False)
        self.assertIn("shipping.is_verified is new in several classes that are stored as one", new.unfit())

    def test_a_field_that_an_earlier_release_has_dropped_is_listed_and_does_not_prevent_additions(self) -> None:
        hold = self.old.cls.HOLD
        with_sold = started(seats(hold, sold=SOLD), "self.sold = 3")
        later = Member(seats(hold, bought=SOLD), Member(seats(hold), with_sold))
        self.assertEqual((later.unfit(), later.run("self.bought += 1; r = self.bought")), ("", "1"))
        self.assertEqual(later.machine.release(b"cluster").unused_fields, ("sold",))
        back = Member(with_sold.cls, later)
        self.assertEqual((back.state().sold, back.machine.release(b"cluster").unused_fields), (3, ("bought",)))
        self.assertIn("sold was removed; other is new", Member(seats(hold, other=SOLD), back, leads=False).unfit())

    def test_an_attribute_that_an_earlier_release_has_dropped_does_not_prevent_additions(self) -> None:
        first = started(seats(item(CUSTOMER, ("ttl", int, 60))), "self.holds['A1'] = self.HOLD('anna', 5)")
        later = Member(seats(item(CUSTOMER, ("note", str, "")), sold=SOLD), Member(self.old.cls, first))
        later.run("self.holds['A1'].note = 'paid'")
        back = Member(first.cls, later)
        self.assertEqual(back.ask("r = self.holds['A1']"), "Hold(customer='anna', ttl=5)")
        renamed = Member(seats(item(CUSTOMER, ("life", int, 60))), back, leads=False)
        self.assertIn("migration: holds[...].ttl was removed; holds[...].life is new", renamed.unfit())

    def test_a_member_of_an_enum_that_an_earlier_release_has_dropped_does_not_prevent_additions(self) -> None:
        without = Member(seats(enum.Enum("Kind", "HELD")), Member(seats(enum.Enum("Kind", "HELD SOLD"))))
        later = Member(seats(enum.Enum("Kind", {"HELD": 1, "LENT": 3})), without, leads=False)
        self.assertEqual(later.unfit(), "")
        reusing = Member(seats(enum.Enum("Kind", "HELD LENT")), without, leads=False)
        self.assertIn("has the value of SOLD for LENT", reusing.unfit())

    @pytest.mark.slow
    def test_any_other_difference_makes_a_member_unfit(self) -> None:
        old = Member(seats(item(CUSTOMER, ("ttl", int, 60)), sold=SOLD))
        hold = old.cls.HOLD
        for cls, reason in [
            (seats(hold, bought=SOLD), "sold was removed; bought is new"),
            (seats(hold, sold=(str, str)), "sold has changed its type from int to str"),
            (seats(item(CUSTOMER, ("life", int, 60)), sold=SOLD), "holds[...].ttl was removed; holds[...].life is new"),
            (seats(item(("ttl", int, 60)), sold=SOLD), "holds[...].customer was removed"),
            (seats(item(CUSTOMER, BUYER, ("ttl", int, 60)), sold=SOLD), "holds[...].buyer is new, and has no constant"),
        ]:
            member = Member(cls, old, leads=False)
            self.assertIn(f"its fields need a migration: {reason}", member.unfit())
            self.assertRaises(MigrationFailed, member.lead)


class Tier(enum.Enum):
    LOW = "low"


@dataclass(frozen=True)
class Seat:
    row: int
    tier: Tier = Tier.LOW


@dataclass
class Note:
    text: str = "none"


@dataclass
class Rich(Scripted):
    by_seat: dict[Seat, list[Note]] = field(default_factory=lambda: {Seat(1): [Note()]})
    taken: set[Seat] = field(default_factory=lambda: {Seat(2)})
    recent: deque[Note | Seat | int] = field(default_factory=lambda: deque([Note("a"), 1], 5))
    counts: Counter[str] = field(default_factory=lambda: Counter(a=1))
    pair: tuple[Decimal, frozenset[Seat]] = (Decimal("1.50"), frozenset([Seat(3)]))
    anything: Any = (1, b"x")


class MigrationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.old = started(seats(item(CUSTOMER), sold=SOLD), f"{ANNA}; self.sold = 3")
        self.new_class = seats(item(BUYER), {"buyer": rename_customer}, sold=SOLD)

    def failure(self, cls: Any) -> str:
        member = Member(cls, self.old, leads=False)
        error = self.assertRaises(MigrationFailed, member.lead)
        self.assertEqual(member.digest(), self.old.digest())
        return str(error)

    def test_a_migration_runs_once_and_changes_only_what_differs(self) -> None:
        new = Member(self.new_class, self.old, leads=False)
        self.assertEqual((new.machine.release(b"cluster").pending, new.unfit()), (("buyer",), ""))
        new.lead()
        self.assertEqual([line for line in new.changes() if "=" in line], ["holds['A1'] = {'buyer': 'anna'}"])
        new.lead()
        self.assertEqual(new.run("r = self.holds, self.sold"), "({'A1': Hold(buyer='anna')}, 3)")

    def test_a_new_cluster_starts_from_the_defaults(self) -> None:
        member = Member(seats(item(BUYER), {"fails": lambda data: 1 / 0}))
        self.assertEqual((member.machine.release(b"cluster").pending, member.state().holds), ((), {}))

    def test_migrations_run_in_order_and_what_they_leave_out_gets_its_default(self) -> None:
        migrations = {
            2: rename_customer,
            1: lambda data: data.update(buyers=[each["buyer"] for each in data["holds"].values()] * data.pop("sold")),
        }
        cls = seats(item(BUYER, ("ttl", int, 60)), migrations, buyers=(list[str], list), limit=(int, lambda: 9))
        self.assertEqual(
            Member(cls, self.old).ask("r = self.holds, self.buyers, self.limit"),
            "({'A1': Hold(buyer='anna', ttl=60)}, ['anna', 'anna', 'anna'], 9)",
        )

    def test_a_migration_gets_plain_data_and_can_leave_it_as_it_is(self) -> None:
        seen = []
        cls = type("Rich", (Rich,), {"migrations": {"look": lambda data: seen.append(repr(data))}})
        member = Member(cls, Member(Rich))
        self.assertEqual(
            seen,
            [
                "{'anything': (1, b'x'), 'by_seat': {{'row': 1, 'tier': 'low'}: [{'text': 'none'}]}, "
                "'counts': Counter({'a': 1}), 'pair': (Decimal('1.50'), frozenset({{'row': 3, 'tier': 'low'}})), "
                "'recent': deque([{'Note': {'text': 'a'}}, 1], maxlen=5), 'taken': {{'row': 2, 'tier': 'low'}}}"
            ],
        )
        self.assertEqual([line for line in member.changes() if not line.startswith("record the type")], [])

    def test_a_migration_that_raises_is_named(self) -> None:
        cls = seats(item(BUYER), {"buyer": rename_customer, "again": rename_customer}, sold=SOLD)
        self.assertRegex(
            self.failure(cls), r"^the migration again raised KeyError: 'customer' \(test_releases.py, line"
        )

    def test_a_migration_that_returns_its_result_is_refused(self) -> None:
        cls = seats(item(CUSTOMER), {"copy": lambda data: {**data, "sold": 0}}, sold=SOLD)
        self.assertIn("the migration copy returned a value", self.failure(cls))

    def test_data_that_does_not_fit_is_named(self) -> None:
        self.assertIn(
            "after the migration idle, the data does not fit Seats: holds['A1'].customer: unknown field",
            self.failure(seats(item(BUYER), {"idle": lambda data: None}, sold=SOLD)),
        )
        self.assertIn("the data has sold, which is no field", self.failure(seats(item(BUYER), {1: rename_customer})))

    def test_old_code_fails_only_at_a_field_that_a_migration_has_changed(self) -> None:
        back = Member(self.old.cls, Member(self.new_class, self.old))
        self.assertEqual((back.unfit(), back.run("self.sold += 1; r = self.sold")), ("", "4"))
        for use in (back.run, back.ask):
            for script in ("len(self.holds)", "self.holds = {}"):
                error = self.assertRaises(RuntimeError, use, script)
                self.assertIn("cannot use Seats.holds, since a migration that it lacks (buyer)", str(error))
        self.assertEqual(Member(self.new_class, back).ask("r = self.holds['A1'].buyer, self.sold"), "('anna', 4)")

    def test_old_code_does_not_bring_back_a_field_that_a_migration_has_removed(self) -> None:
        new = Member(seats(item(CUSTOMER), {"unsold": lambda data: data.__delitem__("sold")}), self.old)
        back = Member(self.old.cls, new)
        self.assertEqual(back.changes(), [])
        self.assertRaises(RuntimeError, back.run, "self.sold += 1")

    def test_a_later_release_without_a_migration_that_has_run_can_add_a_field(self) -> None:
        later = Member(seats(item(BUYER), sold=SOLD, limit=SOLD), Member(self.new_class, self.old))
        self.assertEqual(later.run("self.limit += 1; r = self.limit, self.sold"), "(1, 3)")

    def test_a_later_release_without_a_migration_that_has_run_is_unfit_if_its_fields_differ(self) -> None:
        later = Member(seats(item(BUYER), sold=(str, str)), Member(self.new_class, self.old), leads=False)
        self.assertIn("(it lacks buyer, which the cluster has run): sold has changed its type", later.unfit())

    def test_a_fix_of_old_code_does_not_bring_back_a_field_that_a_migration_has_removed(self) -> None:
        new = Member(seats(item(CUSTOMER), {"unsold": lambda data: data.__delitem__("sold")}), self.old)
        fixed = Member(seats(item(CUSTOMER), sold=SOLD, limit=SOLD), new, leads=False)
        self.assertIn("sold no longer exists", fixed.unfit())

    def test_on_new_cluster_sees_the_migrated_data(self) -> None:
        def on_new_cluster(self: Any) -> None:
            self.holds["A1"].buyer += "!"

        restored = Member(type("Seats", (self.new_class,), {"on_new_cluster": on_new_cluster}), self.old, leads=False)
        restored.lead(b"another cluster")
        self.assertEqual(restored.state().holds["A1"].buyer, "anna!")
