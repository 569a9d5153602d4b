"""Models of pydantic as arguments, results, fields, items, keys and rows."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from importlib import import_module
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID, uuid4

import attrs
import pydantic.dataclasses
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasGenerator,
    AliasPath,
    AwareDatetime,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PositiveInt,
    RootModel,
    create_model,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel

import zlayer_consensus as zc
from zlayer_consensus._encoding.typed import codec_for
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase, Rows
from zlayer_consensus.errors import CallFailed, ConversionError
from zlayer_consensus.testing import Cluster

T = TypeVar("T")


class Order(BaseModel):
    item: str = Field(min_length=1, alias="itemName")
    lines: list[Line] = []
    note: str | None = None

    @field_validator("item")
    @classmethod
    def mark(cls, value: str) -> str:
        return f"{value}!"


class Line(BaseModel):
    count: PositiveInt = 1
    price: Decimal = Decimal(0)


class Seat(BaseModel, frozen=True):
    row: int


@dataclass
class Shop(replicated.Replicated):
    orders: dict[int, Order] = field(default_factory=dict)
    last: Order | None = None
    seats: dict[Seat, str] = field(default_factory=dict)

    @replicated.command
    def put(self, order: Order) -> Order:
        self.orders[1] = self.last = order
        return order

    @replicated.command
    def put_later(self, order: Order) -> None:
        self.timers.set(Shop.put(order), after=60)

    @replicated.command
    def change(self, name: str) -> None:
        self.orders[1].lines.append(Line())
        self.orders[1].lines[0].count += 1
        setattr(self.orders[1], name, "changed")

    @replicated.command
    def sit(self, seat: Seat, name: str) -> str:
        return self.seats.setdefault(seat, name)

    @replicated.query
    def get(self) -> Order:
        return self.orders[1]


def tea() -> Order:
    return Order(itemName="tea", lines=[Line(price=Decimal("1.10"))])


def test_validator_changes_a_value_once_on_its_way_through_a_timer_a_field_and_a_result() -> None:
    with Cluster(Shop) as cluster:
        assert cluster.propose(Shop.put(tea())) == tea()
        cluster.propose(Shop.put_later(Order(itemName="milk")))
        cluster.skip(61)
        cluster.restart(2)
        for _ in range(2):  # the second time from the cache
            assert cluster.at(2).query(Shop.get()).item == "milk!"
        assert cluster.read_state(lambda shop: shop.last) == Order(itemName="milk")


def test_changes_in_place_are_kept_and_an_attribute_that_is_no_field_fails_the_command() -> None:
    with Cluster(Shop, 1) as cluster:
        cluster.propose(Shop.put(tea()))
        cluster.propose(Shop.change("note"))
        with pytest.raises((CallFailed, ConversionError), match="_hidden"):
            cluster.propose(Shop.change("_hidden"))
        order = cluster.query(Shop.get())
        assert (order.note, [each.count for each in order.lines]) == ("changed", [2, 1])


def test_frozen_model_is_a_key() -> None:
    with Cluster(Shop, 1) as cluster:
        assert [cluster.propose(Shop.sit(Seat(row=row), name)) for row, name in ((1, "a"), (2, "b"), (1, "c"))] == [
            *"aba"
        ]


def release(model: type, migrations: dict[str, Any] | None = None) -> Any:
    """Return a class that stores the model, at once and again after a minute."""

    def put(self: Any, item: Any, again: bool) -> None:
        self.items.append(item)
        if again:
            self.timers.set(self.__class__.put(item, False), after=60)

    put.__annotations__["item"] = model
    fields: Any = [("items", list[model], field(default_factory=list))]  # type: ignore[valid-type]
    namespace = {"put": replicated.command(put), "migrations": migrations or {}}
    return make_dataclass("App", fields, bases=(replicated.Replicated,), namespace=namespace)


@pytest.mark.parametrize("old", [create_model("Item", name=(str, ...)), make_dataclass("Item", [("name", str)])])
def test_stricter_release_with_new_attributes_reads_old_items_and_timers(old: Any) -> None:
    new = create_model("Item", name=(str, Field(min_length=9)), tags=(list[str], ["new"]), count=(int, 1))
    with Cluster(before := release(old), 1) as cluster:
        cluster.propose(before.put(old(name="tea"), True))
        cluster.restart(1, release(new))
        cluster.wait_for_leader()
        cluster.skip(61)
        items = cluster.read_state(lambda app: list(app.items))
        assert [(type(each), dict(each)) for each in items] == [(new, {"name": "tea", "tags": ["new"], "count": 1})] * 2


def test_migration_gets_a_model_as_a_dict_and_runs_no_validator() -> None:
    def rename(data: dict[str, Any]) -> None:
        data["items"] = [{"item": each["name"]} for each in data["items"]]

    old = create_model("Item", name=(str, ...))
    with Cluster(before := release(old), 1) as cluster:
        cluster.propose(before.put(old(name="tea"), False))
        cluster.restart(1, release(Order, {"rename": rename}))
        assert cluster.read_state(lambda app: app.items[0].item) == "tea"


class Page(BaseModel, Generic[T]):
    items: list[T]


class Odd(BaseModel):
    one: int = Field(alias="other")
    other: int = Field(alias="one")
    at: AwareDatetime | None = None
    id: UUID = Field(default_factory=uuid4)
    seen: list[int] = Field(default_factory=lambda data: [data["one"]])
    page: Page[Line] | Seat = Page[Line](items=[])

    def model_post_init(self, context: object) -> None:
        self.one += 10


def test_aliases_factories_generics_and_post_init_leave_a_value_as_it_is() -> None:
    codec = codec_for(Odd, "request")
    odd = Odd(one=1, other=2, at=datetime(2027, 1, 1, tzinfo=UTC))
    first, second = (codec.decode(codec.encode(odd)) for _ in range(2))
    assert (first, first.model_dump_json()) == (odd, odd.model_dump_json())
    assert first.page is not second.page


def test_decoded_model_counts_the_fields_that_differ_from_their_defaults_as_set() -> None:
    with Cluster(Shop, 1) as cluster:
        order = cluster.propose(Shop.put(Order(itemName="tea", note="hot")))
    assert order.model_dump(exclude_unset=True) == {"item": "tea!", "note": "hot"}


def test_json_is_validated_once_and_a_refusal_names_the_field() -> None:
    codec = codec_for(list[Order], "request")
    [order] = codec.decode(codec.encode(codec.from_json([{"item": "tea", "lines": [{"price": "1.10"}]}])))
    assert order == tea()
    assert codec.to_json([order]) == [{"item": "tea!", "lines": [{"count": 1, "price": "1.10"}], "note": None}]
    for wrong, text in (
        ({"item": "tea", "lines": [{"count": 0}]}, r"request\[0\].lines\[0\].count: Input should be greater than 0$"),
        ({}, r"request\[0\].item: Field required$"),
        ({"item": "tea", "other": 1}, "unknown field 'other'"),
    ):
        with pytest.raises(ConversionError, match=text):
            codec.from_json([wrong])


class Private(BaseModel):
    _secret: int = 0


class Colour(Enum):
    RED = 1


@pytest.mark.parametrize(
    ("model", "text"),
    [
        (Private, "App.items: Private .* private attribute _secret"),
        (create_model("Open", __config__=ConfigDict(extra="allow")), 'Open .* extra="allow"'),
        (create_model("Raw", __config__=ConfigDict(use_enum_values=True), colour=(Colour, ...)), "use_enum_values"),
        (RootModel[int], "RootModel; use the type of its root"),
        (
            create_model("Link", url=(HttpUrl, ...)),
            "App.items.url: HttpUrl has no conversion: use a plain type such as str",
        ),
        (type("Open", (BaseModel,), {"__annotations__": {"other": "Missing"}, "__module__": __name__}), "Missing"),
    ],
)
def test_model_that_cannot_be_kept_exactly_is_refused_by_name(model: type, text: str) -> None:
    fields: Any = [("items", list[model], field(default_factory=list))]  # type: ignore[valid-type]
    with pytest.raises(TypeError, match=text):
        Cluster(make_dataclass("App", fields, bases=(replicated.Replicated,)))


def test_model_with_a_conversion_of_the_application_is_encoded_without_a_tag() -> None:
    conversions = {Private: (lambda value: value._secret, lambda _value: Private())}
    for kind in (Private, Private | None):
        assert codec_for(kind, "request", conversions=conversions).encode(Private()) == b"\x00"


class Row(Order):
    at: AwareDatetime | None
    paid: bool = False


class Orders(ReplicatedDatabase):
    @replicated.query
    def rows(self, sql: str) -> list[Row]:
        try:
            return self.db.execute(sql).into(Row).fetchall()
        except sqlite3.ProgrammingError as error:
            raise zc.DomainError("unfit", str(error)) from None


def test_row_becomes_a_model_with_converted_columns_and_defaults_but_without_validators() -> None:
    with Cluster(Orders, 1) as cluster:
        [row] = cluster.query(Orders.rows("SELECT '' AS item, '2027-01-01T00:00:00Z' AS at, 1 AS paid, 2 AS other"))
        assert dict(row) == {
            "item": "",
            "lines": [],
            "note": None,
            "at": datetime(2027, 1, 1, tzinfo=UTC),
            "paid": True,
        }
        with pytest.raises(zc.DomainError, match=r"does not fit Row.*item"):
            cluster.query(Orders.rows("SELECT NULL AS at"))


@pytest.mark.slow
def test_application_without_models_does_not_import_pydantic() -> None:
    program = (
        "import sys; from tests.contrib.kits.simulated_nodes.classes import Ledger\n"
        "from zlayer_consensus.testing import Cluster\n"
        "import zlayer_consensus.contrib.replicated.sqlite._database, zlayer_consensus.cli._output\n"
        "with Cluster(Ledger, 1) as cluster: cluster.propose(Ledger.add(1))\n"
        "sys.exit('pydantic' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


class Price(BaseModel):
    cents: int

    @model_validator(mode="after")
    def from_euros(self) -> Price:
        self.cents *= 100
        return self


class Offer(BaseModel):
    price: Price | None
    others: dict[str, list[tuple[int, Price]]]


def test_validator_of_a_model_inside_another_runs_once_for_json() -> None:
    given = {"price": {"cents": 1}, "others": {"a": [[1, {"cents": 2}]]}}
    codec = codec_for(list[Offer], "request")
    assert codec.to_json(codec.from_json([given])) == [
        {"price": {"cents": 100}, "others": {"a": [[1, {"cents": 200}]]}}
    ]


class Camel(BaseModel, alias_generator=to_camel):
    is_paid: bool = False
    tax_rate: int = Field(0, validation_alias=AliasChoices(AliasPath("tax", 0), "vat"))
    first_name: str = Field("", validation_alias=AliasPath("names", 0))


class WithConstructor(Camel):
    last_part: Camel | None = None

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class WithWrapper(Camel):
    last_part: Camel | None = None

    @model_validator(mode="wrap")
    @classmethod
    def wrap(cls, fields: Any, handler: Any) -> Any:
        return handler(fields)


@pytest.mark.parametrize("model", [WithConstructor, WithWrapper])
def test_field_with_an_alias_is_not_dropped_from_json_and_errors_use_its_name(model: Any) -> None:
    codec = codec_for(list[model], "request")
    [made] = codec.from_json([{"is_paid": True, "last_part": {"is_paid": True, "tax_rate": 7}}])
    assert (made.is_paid, made.last_part.is_paid, made.last_part.tax_rate) == (True, True, 7)
    with pytest.raises(ConversionError, match=r"request\[0\].last_part.tax_rate: Input should be a valid integer"):
        codec.from_json([{"last_part": {"tax_rate": "x"}}])
    with pytest.raises(ConversionError, match=r"request\[0\].first_name: its alias is a path"):
        codec.from_json([{"first_name": "Ann"}])


def test_model_in_a_union_or_a_set_keeps_its_class_in_json() -> None:
    class Other(BaseModel):
        row: int

    class Hall(BaseModel):
        one: Other | Seat
        all: set[Seat]

    codec = codec_for(list[Hall], "request")
    [hall] = codec.from_json([{"one": {"Seat": {"row": 1}}, "all": [{"row": 2}]}])
    assert (hall.one, hall.all) == (Seat(row=1), {Seat(row=2)})


class Code(BaseModel, frozen=True):
    text: Annotated[str, AfterValidator(lambda text: f"{text}!")]


def test_item_is_found_by_the_key_that_is_printed_without_its_validators() -> None:
    keys = {(Code(text="a"),): 1, (Code(text="a!"),): 2}
    fields: Any = [("counts", dict[tuple[Code], int], field(default_factory=keys.copy))]
    with Cluster(make_dataclass("App", fields, bases=(replicated.Replicated,)), 1) as cluster:
        cluster.read_state(lambda app: len(app.counts))
        machine: Any = cluster.node(1).machine
        items = json.loads(machine.pages().page("counts", 0, 2).as_json())["items"]
        assert [json.loads(machine.pages().item("counts", each["key"]).as_json())["items"] for each in items] == [
            [{"key": '[{"text": "a!"}]', "value": 1}],
            [{"key": '[{"text": "a!!"}]', "value": 2}],
        ]


def test_extra_attribute_that_one_validation_has_allowed_is_refused() -> None:
    line = Line()
    object.__setattr__(line, "__pydantic_extra__", {"colour": "red"})  # as model_validate(..., extra="allow") does
    with pytest.raises(ConversionError, match="colour: it is not a field"):
        codec_for(Line, "request").encode(line)


def forgetting(kind: type) -> Any:
    """Return a codec with a conversion that saves nothing."""
    conversions = {kind: (lambda _value: 0, lambda _value: kind())}
    return codec_for(kind, "request", conversions=conversions)


def test_private_attribute_that_hooks_would_lose_is_refused() -> None:
    value = Private()
    value._secret = 5
    with pytest.raises(ConversionError, match="its private or extra attributes would not come back"):
        forgetting(Private).encode(value)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="pydantic 1 does not support this Python")
def test_model_of_pydantic_1_is_still_converted_by_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic.main", old := import_module("pydantic.v1.main"))
    model = old.create_model("Old")
    assert forgetting(model).encode(model()) == b"\x00"


class Mail(BaseModel):
    from_: str = Field("nobody", alias="from")


@pydantic.dataclasses.dataclass
class Letter:
    from_: str = Field("nobody", alias="from")


@attrs.define
class Card:
    from_: str = attrs.field(default="nobody", alias="sender")


@pytest.mark.parametrize(("kind", "alias"), [(Mail, "from"), (Letter, "from"), (Card, "sender")])
def test_field_gets_the_column_of_its_alias_unless_one_has_its_name(kind: Any, alias: str) -> None:
    assert next(Rows([("anna",)], lambda: [alias]).into(kind)).from_ == "anna"
    assert next(Rows([("anna", "bert")], lambda: [alias, "from_"]).into(kind)).from_ == "bert"


def test_generated_alias_or_one_of_several_finds_its_column_and_a_path_is_refused() -> None:
    [row] = Rows([(1, 7)], lambda: ["isPaid", "vat"]).into(Camel)
    assert (row.is_paid, row.tax_rate) == (True, 7)
    with pytest.raises(sqlite3.ProgrammingError, match="select the value AS first_name"):
        Rows([("[]",)], lambda: ["names"]).into(Camel)


@pydantic.dataclasses.dataclass(config=ConfigDict(alias_generator=to_camel))
class Preferences:
    page_size: int = 20


@pydantic.dataclasses.dataclass(config=ConfigDict(alias_generator=AliasGenerator(validation_alias=to_camel)))
class Layout:
    page_size: int = 20


@pytest.mark.parametrize("kind", [Preferences, Layout])
def test_dataclass_of_pydantic_gets_the_column_of_a_generated_alias(kind: Any) -> None:
    assert next(Rows([(50,)], lambda: ["pageSize"]).into(kind)).page_size == 50


@pytest.mark.parametrize(
    ("kind", "name", "value"), [(Letter, "from_", "anna"), (Preferences, "page_size", 50), (Layout, "page_size", 50)]
)
def test_dataclass_of_pydantic_gets_a_field_that_has_an_alias(kind: Any, name: str, value: object) -> None:
    codec = codec_for(list[kind], "request")
    made = codec.from_json([{name: value}])
    assert codec.to_json(codec.decode(codec.encode(made))) == [{name: value}]


def test_dataclass_of_pydantic_is_refused_if_it_takes_a_field_only_by_a_path() -> None:
    fields: Any = [("first", str, Field("", validation_alias=AliasPath("names", 0)))]
    with pytest.raises(TypeError, match="the alias of first is a path"):
        codec_for(pydantic.dataclasses.dataclass(make_dataclass("Person", fields)), "request")


def test_json_is_refused_if_a_model_would_take_two_fields_by_one_name() -> None:
    person: Any = create_model("Person", name=(str, ""), display=(str, Field("", validation_alias="name")))
    with pytest.raises(ConversionError, match=r"display: the model takes it by the name 'name', like another field"):
        codec_for(list[person], "request").from_json([{"name": "ann", "display": "Ann B."}])


class Undecorated(Preferences):
    pass


@pydantic.dataclasses.dataclass
class Early:
    late: Annotated[Late | None, Field(alias="Late")] = None


@dataclass
class Late:
    number: int


@pydantic.dataclasses.dataclass(config=ConfigDict(populate_by_name=True))
class ByName:
    first: str = Field("", validation_alias=AliasPath("names", 0))


@pytest.mark.parametrize(
    ("kind", "given"), [(Undecorated, {"page_size": 50}), (Early, {"late": {"number": 1}}), (ByName, {"first": "Ann"})]
)
def test_alias_is_no_obstacle_in_a_subclass_before_a_definition_or_with_populate_by_name(kind: Any, given: Any) -> None:
    codec = codec_for(list[kind], "request")
    assert codec.to_json(codec.decode(codec.encode(codec.from_json([given])))) == [given]


@dataclass
class Position:
    count: Annotated[int, Field(gt=0)] = 0


def test_default_of_a_plain_dataclass_inside_a_model_is_not_validated() -> None:
    basket: Any = create_model("Basket", first=(Position, ...))
    assert codec_for(list[basket], "request").from_json([{"first": {}}]) == [basket(first=Position())]


@pytest.mark.parametrize(
    "kind",
    [
        list[Base64Bytes],
        create_model("Upload", data=(Base64Bytes, ...)),
        create_model("Upload", data=(Base64Bytes | None, None)),
        make_dataclass("Upload", [("data", Base64Bytes | int)]),
    ],
)
def test_base64_bytes_are_refused_because_json_would_be_decoded_twice(kind: Any) -> None:
    with pytest.raises(TypeError, match="declare it as bytes"):
        codec_for(kind, "request")


def row_classes(name: str, kind: Any, default: object) -> list[Any]:
    return [
        make_dataclass("Row", [(name, kind, default)]),
        attrs.make_class("Row", {name: attrs.field(type=kind, default=default)}),
        create_model("Row", **{name: (kind, default)}),  # type: ignore[call-overload]
    ]


@pytest.mark.parametrize("kind", row_classes("username", str, "anonymous"))
def test_field_gets_a_column_whose_name_differs_only_in_case(kind: Any) -> None:
    """SQLite ignores the case, and names a column as its table does, and not as the statement does."""
    assert next(Rows([("bob",)], lambda: ["userName"]).into(kind)).username == "bob"
    assert next(Rows([("bob", "ann")], lambda: ["userName", "username"]).into(kind)).username == "ann"


@pytest.mark.parametrize(
    "kind", [*row_classes("token", bytes | None, None), make_dataclass("Row", [("token", bytearray)])]
)
def test_text_is_not_taken_for_base64_in_a_field_of_bytes(kind: Any) -> None:
    assert next(Rows([(b"deadbeef",)], lambda: ["token"]).into(kind)).token == b"deadbeef"
    with pytest.raises(sqlite3.ProgrammingError, match="token is text, and the field takes bytes"):
        next(Rows([("deadbeef",)], lambda: ["token"]).into(kind))


def test_column_that_belongs_to_one_field_is_not_given_to_another_that_differs_in_case() -> None:
    reading: Any = make_dataclass("Reading", [("T", float), ("t", int, 0)])
    assert next(Rows([(1.0,)], lambda: ["T"]).into(reading)) == reading(1.0, 0)

    aliased: Any = create_model("Aliased", id=(int, 0), other=(int, Field(alias="ID")))
    assert dict(next(Rows([(1,)], lambda: ["ID"]).into(aliased))) == {"id": 0, "other": 1}


def test_row_can_become_a_model_that_no_call_could_carry() -> None:
    upload: Any = create_model("Upload", data=(Base64Bytes, ...))
    assert next(Rows([(b"abcd",)], lambda: ["data"]).into(upload)).data == b"abcd"
