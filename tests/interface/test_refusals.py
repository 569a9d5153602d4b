"""A subclass of ``DomainError`` arrives as itself if it is declared, and otherwise as a plain error with a note."""

from __future__ import annotations

import asyncio
import copy
import math
import pickle
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import InitVar, dataclass, field, make_dataclass
from decimal import Decimal
from enum import Enum
from functools import partial
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Any, Self

import attrs
import pytest

import zlayer_consensus as zc
from tests.kits.real_nodes.served_node import served
from tests.replicated.test_clients import post
from zlayer_consensus import aio, blocking
from zlayer_consensus._encoding.cbor import FEW_ITEMS
from zlayer_consensus._encoding.refusals import REFUSAL, parts_of
from zlayer_consensus.errors import CommandRefused
from zlayer_consensus.testing import Cluster


class Size(Enum):
    LARGE = "large"


@dataclass(frozen=True)
class Offer:
    size: Size
    price: Decimal


class Closed(zc.DomainError):
    pass


class ClosedToday(Closed):
    """Only its base is declared."""


@dataclass
class SoldOut(zc.DomainError):
    item: str

    @property
    def hint(self) -> str:
        return f"ask for {self.item} tomorrow"

    def __str__(self) -> str:
        return f"{self.item} is sold out"


@dataclass(slots=True, kw_only=True)
class Replaced(SoldOut):
    offers: tuple[Offer, ...] = ()


def from_dozens(dozens: int) -> int:
    return dozens * 12


@attrs.define
class TooMany(zc.DomainError):
    _most: int = attrs.field(converter=from_dozens)


class OwnConstructor(zc.DomainError):
    def __init__(self, item: str) -> None:
        super().__init__(f"no {item} is left")
        self.item = item


class Orders:
    class Closed(zc.DomainError):
        """It has the name of a declared class."""


ERRORS: dict[str, Callable[[], zc.DomainError]] = {
    "message": lambda: Closed("we open at nine"),
    "dataclass": lambda: SoldOut("pear"),
    "inherited": lambda: Replaced("pear", offers=(Offer(Size.LARGE, Decimal("1.10")),)),
    "attrs": lambda: TooMany(2),
    "derived": lambda: ClosedToday("it is Sunday"),
    "constructor": lambda: OwnConstructor("pear"),
    "plain": lambda: zc.DomainError("sold_out", "none is left", {"left": 0}),
    "telephone": lambda: zc.DomainError("call_failed", "nobody answers"),
}
DECLARED = ["message", "dataclass", "inherited", "attrs"]


@dataclass(frozen=True)
class Buy(zc.Command[None]):
    how: str


@dataclass(frozen=True)
class Ask(zc.Query[None]):
    how: str


@dataclass(frozen=True)
class BuyEach(zc.Command[list[int | SoldOut]]):
    items: list[str]


def apply(state: dict[str, int], call: Buy | Ask | BuyEach) -> list[int | SoldOut]:
    if isinstance(call, BuyEach):
        return [state.get(item) or SoldOut(item) for item in call.items]
    raise ERRORS[call.how]()


def shop(refusals: Any) -> zc.Application[Any, Any, Any]:
    types = zc.declare_raft_types(Buy | BuyEach, client_commands=Buy | BuyEach, client_queries=Ask, refusals=refusals)
    return zc.Application(lambda: zc.FunctionStateMachine({"fig": 3}, apply), name="shop", types=types, query=apply)


SHOP = shop(Closed | SoldOut | Replaced | TooMany)


@dataclass
class Counter(zc.Replicated, refusals=Closed | SoldOut):
    @zc.command
    def buy(self, how: str) -> None:
        raise ERRORS[how]()


class Catalogue(zc.Replicated, refusals=SoldOut | Replaced):
    @zc.query
    def ask(self, how: str) -> None:
        raise ERRORS[how]()


@dataclass(slots=True)
class Store(Counter, Catalogue, refusals=TooMany):
    """It has refusals from two bases and of its own, and its decorator makes the class a second time."""


both_levels = pytest.mark.parametrize(
    ("application", "buy", "ask"), [(SHOP, Buy, Ask), (Store, Store.buy, Store.ask)], ids=["machine", "class"]
)


def refusal_of(call: Callable[[], object]) -> zc.DomainError:
    with pytest.raises(zc.DomainError) as caught:
        call()
    return caught.value


def refusals_on_every_route(cluster: Cluster[Any, Any, Any], command: Any, query: Any) -> Iterator[zc.DomainError]:
    """Yield the errors at each node and at a client, and that of a reply which a session has kept."""
    for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
        yield refusal_of(partial(caller.propose, command))
        yield refusal_of(partial(caller.query, query))
        yield refusal_of(partial(caller.wait_until, query))

    node = cluster.node(cluster.wait_for_leader() % 3 + 1)
    session = cluster.wait(node.register_session())
    for _ in range(2):
        yield refusal_of(lambda: cluster.wait(node.propose(command, session=session, sequence=1)))


def assert_is_like(error: zc.DomainError, original: zc.DomainError) -> None:
    assert type(error) is type(original)
    assert repr(error) == repr(original)
    assert [error.reason, error.message, error.details] == parts_of(original)
    assert getattr(error, "hint", None) == getattr(original, "hint", None)


def notes_of(error: BaseException) -> list[str]:
    return getattr(error, "__notes__", [])


@both_levels
def test_declared_refusal_has_its_class_and_attributes_on_every_route(application: Any, buy: Any, ask: Any) -> None:
    with Cluster(application) as cluster:
        for how in DECLARED:
            for error in refusals_on_every_route(cluster, buy(how), ask(how)):
                assert_is_like(error, ERRORS[how]())


@both_levels
def test_undeclared_refusal_is_plain_and_shows_the_line_to_add(application: Any, buy: Any, ask: Any) -> None:
    with Cluster(application) as cluster:
        for how in ("derived", "constructor"):
            original = ERRORS[how]()
            line = f"refusals=Closed | SoldOut | Replaced | TooMany | {original.reason}"
            for error in refusals_on_every_route(cluster, buy(how), ask(how)):
                assert (type(error), error.reason, str(error)) == (zc.DomainError, original.reason, str(original))
                assert "".join(traceback.format_exception_only(error)).count(line) == 1


@both_levels
def test_refusal_without_a_class_needs_no_declaration(application: Any, buy: Any, ask: Any) -> None:
    with Cluster(application) as cluster:
        for error in refusals_on_every_route(cluster, buy("plain"), ask("plain")):
            assert_is_like(error, ERRORS["plain"]())
            assert notes_of(error) == []


@both_levels
def test_refusal_with_the_reason_call_failed_is_not_taken_for_a_bug(application: Any, buy: Any, ask: Any) -> None:
    with Cluster(application) as cluster:
        for error in refusals_on_every_route(cluster, buy("telephone"), ask("telephone")):
            assert_is_like(error, ERRORS["telephone"]())


@both_levels
def test_blocking_and_asyncio_clients_get_the_class_or_the_note(application: Any, buy: Any, ask: Any) -> None:
    async def with_asyncio(address: str, how: str) -> list[Any]:
        async with aio.ApplicationClient(application, [address], timeout=60) as client:
            return [*await asyncio.gather(client.propose(buy(how)), client.query(ask(how)), return_exceptions=True)]

    def at_both(address: str, how: str) -> list[Any]:
        with blocking.ApplicationClient(application, [address], timeout=60) as client:
            errors = [refusal_of(partial(client.propose, buy(how))), refusal_of(partial(client.query, ask(how)))]
        return errors + asyncio.run(with_asyncio(address, how))

    with served(SHOP if application is SHOP else zc.Application(application)) as address:
        for error in at_both(address, "inherited"):
            assert_is_like(error, ERRORS["inherited"]())
        for error in at_both(address, "derived"):
            assert type(error) is zc.DomainError
            assert "ClosedToday is not declared" in notes_of(error)[0]


@pytest.mark.parametrize("refusals", [SoldOut, None])
def test_refusal_is_the_same_in_json_whether_or_not_it_is_declared(refusals: Any) -> None:
    with served(shop(refusals)) as address:
        with blocking.ApplicationClient(SHOP, [address], timeout=60) as client:
            client.propose(BuyEach([]))  # it waits for a leader
        for name in ("Buy", "Ask"):
            status, error = post(address, f"calls/{name}", {"how": "dataclass"})
            assert (status, error["code"], error["message"]) == (409, "SoldOut", "pear is sold out")
            assert error["attributes"] == {"item": "pear"}


def test_refusal_of_a_previous_application_has_the_class_that_the_new_one_declares() -> None:
    old_kind = make_dataclass("Replaced", [("item", str)], bases=(zc.DomainError,))

    def refuse(state: dict[str, int], call: object) -> None:
        raise old_kind("pear")

    old = shop(old_kind).replace(state=lambda: zc.FunctionStateMachine({}, refuse), query=refuse)
    new = SHOP.replace(version=2, previous=old, migrate=lambda state, context: state)
    with Cluster(old) as cluster:
        cluster.wait_for_leader()
        cluster.restart(1, new)
        node = cluster.at(1)
        assert refusal_of(lambda: node.propose(Buy("message"))) == Replaced("pear")
        assert refusal_of(lambda: node.query(Ask("message"))) == Replaced("pear")


def test_class_with_the_same_name_in_another_application_does_not_matter() -> None:
    other = zc.declare_raft_types(refusals=Orders.Closed)
    assert type(other.own_refusal(zc.DomainError("Closed"))) is Orders.Closed
    assert type(SHOP.types.own_refusal(zc.DomainError("Closed"))) is Closed


def test_base_does_not_get_the_refusals_of_its_subclass() -> None:
    error = zc.Application(Counter).types.own_refusal(zc.DomainError("TooMany", "", {"_most": 1}))
    assert type(error) is zc.DomainError
    assert notes_of(error)[0].endswith("give the class Counter the keyword refusals=Closed | SoldOut | TooMany")


def test_refusal_of_a_check_does_not_become_the_result_of_a_command() -> None:
    error = CommandRefused("Closed", "we open at nine")
    assert SHOP.types.own_refusal(error) is error


@pytest.mark.parametrize("refusals", [SoldOut, None])
def test_refusal_can_be_a_part_of_a_result_whether_or_not_it_is_declared(refusals: Any) -> None:
    with Cluster(shop(refusals)) as cluster:
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            assert caller.propose(BuyEach(["fig", "pear"])) == [3, SoldOut("pear")]


@pytest.mark.parametrize(
    ("details", "cause"), [({}, "required positional argument: 'item'"), ({"item": 7}, "its field item is no str")]
)
def test_refusal_that_cannot_be_built_is_plain_and_says_why(details: dict[str, int], cause: str) -> None:
    error = zc.DomainError("SoldOut", "from another release", details)
    assert SHOP.types.own_refusal(error) is error
    assert cause in notes_of(error)[0]


def test_refusal_whose_constructor_raises_at_the_caller_is_plain() -> None:
    kind = attrs.make_class("Few", {"left": attrs.field(type=int, validator=attrs.validators.gt(0))}, (zc.DomainError,))
    error = zc.DomainError("Few", "", {"left": 0})
    assert zc.declare_raft_types(refusals=kind).own_refusal(error) is error
    assert "'left' must be > 0" in notes_of(error)[0]


def test_refusal_of_another_release_may_lack_a_field_with_a_default_or_have_a_further_one() -> None:
    assert SHOP.types.own_refusal(zc.DomainError("Replaced", "", {"item": "pear"})) == Replaced("pear")

    made = SHOP.types.own_refusal(zc.DomainError("SoldOut", "", {"item": "pear", "since": 3}))
    assert made == SoldOut("pear")
    assert made.details["since"] == 3


def test_refusal_with_a_renamed_field_is_plain_and_does_not_get_the_default() -> None:
    error = zc.DomainError("Replaced", "", {"item": "pear", "substitutes": []})
    assert SHOP.types.own_refusal(error) is error
    assert "has 'substitutes' and lacks 'offers'" in notes_of(error)[0]


def test_refusal_with_details_of_its_own_may_lack_a_field_with_a_default() -> None:
    fields: Any = [("details", dict[str, int]), ("since", int, 0)]
    kind = make_dataclass("Late", fields, bases=(zc.DomainError,))
    made = zc.declare_raft_types(refusals=kind).own_refusal(zc.DomainError("Late", "", {"days": 2}))
    assert made == kind({"days": 2})


TOO_LARGE = {name: list(range(FEW_ITEMS // 2)) for name in ("rows", "seats", "gates")}
"""Each of these details could be sent alone."""


def test_refusal_whose_details_are_too_large_is_plain_and_gets_no_defaults() -> None:
    fields: Any = [(name, list[int], field(default_factory=list)) for name in TOO_LARGE]
    kind = make_dataclass("Taken", fields, bases=(zc.DomainError,))
    error = zc.DomainError(*parts_of(kind(**TOO_LARGE)))
    assert error.details == {"not sent": "the details are too large"}
    assert zc.declare_raft_types(refusals=kind).own_refusal(error) is error
    assert "too large" in notes_of(error)[0]


def test_refusal_without_fields_keeps_its_class_if_its_details_are_too_large() -> None:
    error = zc.DomainError(*parts_of(Closed("Closed", "until noon", TOO_LARGE)))
    made = SHOP.types.own_refusal(error)
    assert type(made) is Closed
    assert list(made.details) == ["not sent"]


@dataclass(frozen=True)
class SpecialOffer(Offer):
    until: str


@dataclass
class WithFee:
    cents: int

    def __post_init__(self) -> None:
        self.cents += 50


@dataclass
class Note:
    about: dict[str, Any]


@dataclass
class SignedNote(Note):
    by: str


def as_it_arrives(refusal: zc.DomainError) -> Any:
    return zc.declare_raft_types(refusals=type(refusal)).own_refusal(zc.DomainError(*parts_of(refusal)))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Offer, SpecialOffer(Size.LARGE, Decimal(1), "noon")),
        (Note, SignedNote({}, "anna")),
        (list[WithFee], [WithFee(100)]),
        (str, IPv4Address("10.0.0.1")),
    ],
)
def test_refusal_whose_field_would_arrive_changed_is_plain_and_says_why(kind: Any, value: object) -> None:
    error = as_it_arrives(with_field(kind)(value))
    assert type(error) is zc.DomainError
    assert "its field value would arrive changed" in notes_of(error)[0]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Sequence[str], ["a"]),
        (Sequence[str], ("a",)),
        (Sequence[Offer], [Offer(Size.LARGE, Decimal("1.10"))]),
        (frozenset[int], {1, 2}),
        (frozenset[Offer], frozenset(Offer(Size.LARGE, Decimal(each)) for each in range(9))),
        (dict[str, int], defaultdict(int, a=1)),
        (int, HTTPStatus.OK),
        (float, 1),
        (float, math.nan),
        (Decimal, 0),
        (Any, IPv4Address("10.0.0.1")),
    ],
)
def test_refusal_keeps_its_class_if_a_field_arrives_with_an_equal_value_also_when_it_is_raised_again(
    kind: Any, value: object
) -> None:
    odd = make_dataclass("Odd", [("value", kind), ("size", Size)], bases=(zc.DomainError,))
    assert type(as_it_arrives(as_it_arrives(odd(value, Size.LARGE)))) is odd


def test_refusal_that_is_changed_and_raised_again_arrives_with_the_new_value() -> None:
    caught = as_it_arrives(SoldOut("pear"))
    caught.item = "fig"
    assert as_it_arrives(caught).item == "fig"


@pytest.mark.parametrize("kind", [Any, dict[str, Any]])
def test_refusal_keeps_its_class_if_a_field_that_takes_any_value_gets_plain_data(kind: Any) -> None:
    odd = with_field(kind)
    made = zc.declare_raft_types(refusals=odd).own_refusal(zc.DomainError(*parts_of(odd({"size": Size.LARGE}))))
    assert made == odd({"size": "large"})


def test_refusal_is_plain_if_one_of_its_details_would_replace_a_field() -> None:
    kind = make_dataclass("Invalid", [("name", str), ("details", dict[str, str])], bases=(zc.DomainError,))
    error = zc.DomainError(*parts_of(kind("signup", {"name": "is too short"})))
    assert zc.declare_raft_types(refusals=kind).own_refusal(error) is error
    assert "a detail has the name of the field name" in notes_of(error)[0]
    assert type(as_it_arrives(as_it_arrives(kind("signup", {"mail": "is missing"})))) is kind


@pytest.mark.parametrize(
    "field_of_attrs",
    [{"_balance": attrs.field(default=0)}, {"copy": attrs.field(default=attrs.Factory(id, takes_self=True))}],
    ids=["private", "takes_self"],
)
def test_refusal_cannot_carry_an_attrs_class_whose_fields_would_not_arrive(field_of_attrs: Any) -> None:
    with pytest.raises(TypeError, match="a refusal cannot carry Account"):
        zc.declare_raft_types(refusals=with_field(attrs.make_class("Account", field_of_attrs)))


def test_field_that_the_constructor_does_not_take_arrives() -> None:
    kind = make_dataclass("Late", [("days", int, field(init=False, default=0))], bases=(zc.DomainError,))
    made: Any = zc.declare_raft_types(refusals=kind).own_refusal(zc.DomainError("Late", "", {"days": 2}))
    assert (type(made), made.days) == (kind, 2)


@pytest.mark.parametrize("how", DECLARED)
def test_refusal_keeps_its_fields_in_a_copy_and_in_another_process(how: str) -> None:
    arrived = SHOP.types.own_refusal(zc.DomainError(*parts_of(ERRORS[how]())))
    assert_is_like(copy.copy(arrived), arrived)
    assert_is_like(pickle.loads(pickle.dumps(arrived)), arrived)


def test_types_keep_their_refusals_in_another_process() -> None:
    types = pickle.loads(pickle.dumps(SHOP.types))
    assert type(types.own_refusal(zc.DomainError("Closed"))) is Closed


SENT_BY_0_8_0 = {
    "message": b"\x83fClosedowe open at nine\xa0",
    "dataclass": b"\x83gSoldOutppear is sold out\xa1ditemdpear",
    "inherited": b"\x83hReplacedppear is sold out\xa2ditemdpearfoffers\xa1At\x81\xa2dsizeelargeeprice\xa1ANd1.10",
    "attrs": b"\x83gTooManyqTooMany: _most=24\xa1e_most\x18\x18",
    "derived": b"\x83kClosedTodaylit is Sunday\xa0",
    "constructor": b"\x83nOwnConstructorono pear is left\xa0",
    "plain": b"\x83hsold_outlnone is left\xa1dleft\x00",
}


@pytest.mark.parametrize("how", SENT_BY_0_8_0)
def test_refusal_has_the_bytes_that_0_8_0_sends(how: str) -> None:
    assert REFUSAL.encode(parts_of(ERRORS[how]())) == SENT_BY_0_8_0[how]


class InheritedConstructor(OwnConstructor):
    pass


class OwnNew(zc.DomainError):
    def __new__(cls, item: str) -> Self:
        return super().__new__(cls, item)


class FurtherArgument(SoldOut):
    def __init__(self, item: str, shelf: int) -> None:
        super().__init__(item)
        self.shelf = shelf


@dataclass
class WithInitVar(zc.DomainError):
    shelf: InitVar[int]


@dataclass
class OwnReason(zc.DomainError):
    item: str
    reason = "sold_out"


def with_field(kind: object, name: str = "value") -> type:
    return make_dataclass("Odd", [(name, kind)], bases=(zc.DomainError,))


@pytest.mark.parametrize(
    ("name", "kind", "value"),
    [("message", str, "no"), ("details", dict[str, int], {"left": 1}), ("details", Any, {}), ("reason", str, "late")],
)
def test_field_may_have_the_name_and_the_type_of_an_attribute_of_the_base(name: str, kind: Any, value: Any) -> None:
    odd = with_field(kind, name)
    assert zc.declare_raft_types(refusals=odd).own_refusal(zc.DomainError(*parts_of(odd(value)))) == odd(value)


def declare_for_a_class(refusals: Any) -> None:
    @dataclass
    class Kiosk(zc.Replicated, refusals=refusals):
        @zc.command
        def buy(self) -> None:
            pass

    zc.Application(Kiosk)


@pytest.mark.parametrize("declare", [shop, declare_for_a_class])
@pytest.mark.parametrize(
    ("refusals", "text"),
    [
        (OwnConstructor, "OwnConstructor has its own __init__.* make the class a @dataclass"),
        (InheritedConstructor, "InheritedConstructor has its own __init__"),
        (OwnNew, "OwnNew has its own __new__"),
        (FurtherArgument, r"its fields \(item\), but its constructor takes \(item, shelf\)"),
        (WithInitVar, r"its constructor takes \(shelf\)"),
        (Closed | Orders.Closed, r"test_refusals.Closed and \S+Orders.Closed have the same name"),
        (with_field(list[IPv4Address]), "Odd.value: a refusal cannot carry"),
        (with_field(Offer | Buy), "Odd.value: a refusal cannot carry"),
        (with_field(Enum("Rate", {"HALF": 0.5})), "an enum of texts or of integers"),
        (with_field(str, "details"), "Odd.details would arrive as a dict"),
        (with_field(list[str], "details"), "Odd.details would arrive as a dict"),
        (with_field(str | None, "message"), "Odd.message would arrive as a str"),
        (OwnReason, "OwnReason has the class attribute reason"),
        (with_field("Missing"), "a field of the refusal Odd cannot be resolved"),
        ([Closed, SoldOut], r"as in refusals=SoldOut \| Closed, not a list"),
        (Closed | KeyError, "not KeyError"),
        (zc.DomainError, "not DomainError"),
        (CommandRefused, "not CommandRefused"),
    ],
)
def test_refusal_that_could_not_arrive_is_refused_at_its_declaration(declare: Any, refusals: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        declare(refusals)
