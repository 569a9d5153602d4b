"""Parameters whose annotations have constraints."""

import copy
import json
import re
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, Self, TypeVar

import attrs
import msgspec
import pydantic
import pytest
from annotated_types import Ge, GroupedMetadata, Gt, Interval, Le, Lt, MaxLen, MinLen, MultipleOf, Timezone, Unit
from pydantic import AfterValidator, AwareDatetime, BaseModel, Field, PositiveInt, StringConstraints, model_validator
from pydantic.json_schema import Examples, SkipJsonSchema

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import ConversionError
from zlayer_consensus.testing import Cluster

T = TypeVar("T")
Cents = NewType("Cents", PositiveInt)


def taking(kind: Any) -> Any:
    """Return a class that records the ``repr`` of an argument of some type."""

    def put(self: Any, value: Any) -> None:
        self.seen.append(repr(value))

    def later(self: Any, value: Any) -> None:
        self.timers.set(self.__class__.put(value), after=60)

    put.__annotations__["value"] = kind
    fields: Any = [("seen", list[str], field(default_factory=list))]
    methods = {"put": replicated.command(put), "later": replicated.command(later)}
    return make_dataclass("App", fields, bases=(replicated.Replicated,), namespace=methods)


def from_json(app: Any, value: object) -> Any:
    plain = json.loads(msgspec.json.encode(value))
    return zc.Application(app).types.client_command_codec.from_json({"put": {"value": plain}})


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (PositiveInt, 5, -5),
        (Cents, 5, -5),
        (PositiveInt | None, None, 0),
        (Annotated[str, Field(max_length=3)], "abc", "abcd"),
        (Annotated[str, StringConstraints(pattern="^a")], "a", "b"),
        (Annotated[int, Interval(ge=1, le=2)], 2, 3),
        (Annotated[int, msgspec.Meta(gt=0)], 1, 0),
        (dict[Literal["a"], tuple[PositiveInt, ...]], {"a": (1,)}, {"a": (1, 0)}),
        (AwareDatetime, datetime(2027, 1, 1, tzinfo=UTC), datetime(2027, 1, 1)),
        (Annotated[list[AwareDatetime], msgspec.Meta(min_length=1)], [datetime(2027, 1, 1, tzinfo=UTC)], []),
        (Annotated[list[AwareDatetime], msgspec.Meta(max_length=1)], [], [datetime(2027, 1, 1)]),
    ],
)
def test_constraint_is_enforced_where_a_call_is_made_or_arrives_in_json(kind: Any, good: object, bad: object) -> None:
    app = taking(kind)
    for make in (app.put, lambda value: from_json(app, value)):
        assert make(good).arguments == {"value": good}
        with pytest.raises(ConversionError, match="the argument value"):
            make(bad)


def test_validator_runs_once_on_the_way_through_a_copy_a_client_and_a_timer() -> None:
    app = taking(Annotated[str, AfterValidator(lambda text: f"{text}!")])
    with Cluster(app, 1) as cluster:
        cluster.client().propose(copy.deepcopy(app.put("a")))
        cluster.propose(from_json(app, "b"))
        cluster.propose(app.later("c"))
        cluster.skip(61)
        assert cluster.read_state(lambda state: list(state.seen)) == ["'a!'", "'b!'", "'c!'"]


class Price(BaseModel):
    cents: int

    @model_validator(mode="after")
    def from_euros(self) -> Self:
        self.cents *= 100
        return self


def test_model_in_a_constrained_list_is_not_validated_again() -> None:
    app = taking(Annotated[list[Price], Field(max_length=1)])
    for call in (app.put([Price(cents=1)]), from_json(app, [{"cents": 1}])):
        assert call.arguments["value"][0].cents == 100


def test_stricter_release_runs_old_timers() -> None:
    with Cluster(before := taking(int), 1) as cluster:
        cluster.propose(before.later(-5))
        cluster.restart(1, taking(PositiveInt))
        cluster.wait_for_leader()
        cluster.skip(61)
        assert cluster.read_state(lambda state: list(state.seen)) == ["-5"]


@dataclass
class Queue(replicated.Replicated, Generic[T]):
    @replicated.query
    def has(self, item: T) -> bool:
        return False

    @replicated.command
    def send(self, item: Any) -> None:
        self._send.enqueue(item)

    @replicated.task
    @staticmethod
    def _send(item: T) -> None:
        pass


class Amounts(Queue[PositiveInt]):
    pass


def test_constraint_that_a_subclass_gives_to_a_type_variable_holds_for_queries_and_tasks() -> None:
    with pytest.raises(ConversionError, match="greater than 0"):
        Amounts.has(0)
    with Cluster(Amounts, 1) as cluster, pytest.raises(zc.CallFailed, match="greater than 0"):
        cluster.propose(Amounts.send(0))


@pytest.mark.parametrize("name", ["Positive", "Unit", "Tag", "Doc", "Examples", "Timezone"])
def test_constraint_holds_whatever_its_class_is_called(name: str) -> None:
    positive: Any = Annotated[int, type(name, (Gt,), {})(0)]
    order = make_dataclass("Order", [("count", positive)])
    for kind, valid, invalid in ((positive, 1, 0), (list[positive], [1], [0]), (order, order(1), order(0))):
        app = taking(kind)
        app.put(valid)
        with pytest.raises(ConversionError, match="greater than 0"):
            app.put(invalid)
    with pytest.raises(ConversionError, match="greater than 0"):
        from_json(taking(positive), 0)


@pytest.mark.parametrize(
    ("base", "good", "bad"),
    [(Ge, 2, 1), (Lt, 1, 2), (Le, 2, 3), (MultipleOf, 4, 3), (MinLen, "ab", "a"), (MaxLen, "ab", "abc")],
)
def test_subclass_of_each_limit_is_enforced(base: type, good: object, bad: object) -> None:
    app = taking(Annotated[type(good), type("Two", (base,), {})(2)])
    app.put(good)
    with pytest.raises(ConversionError, match="the argument value"):
        app.put(bad)


@pytest.mark.parametrize(
    "note",
    [Unit("m"), pydantic.Tag("a"), pydantic.PlainSerializer(str), pydantic.WithJsonSchema({}), Examples([1])],
    ids=lambda note: type(note).__name__,
)
def test_description_of_a_library_is_no_constraint(note: object) -> None:
    assert taking(Annotated[int, note]).put("5").arguments == {"value": "5"}


def test_subclass_of_a_limit_is_enforced_in_a_group() -> None:
    class Positive(GroupedMetadata):
        def __iter__(self) -> Any:
            yield type("Above", (Gt,), {})(0)

    app = taking(Annotated[int, Positive()])
    app.put(1)
    with pytest.raises(ConversionError, match="greater than 0"):
        app.put(0)


def test_subclass_of_timezone_is_refused_like_its_base() -> None:
    with pytest.raises(TypeError, match="pydantic ignores Timezone"):
        zc.Application(taking(Annotated[datetime, type("Zone", (Timezone,), {})(UTC)]))


def test_note_that_is_no_constraint_converts_nothing() -> None:
    app = taking(Annotated[int, "cents", Field(description="cents"), msgspec.Meta(description="cents")])
    assert app.put("5").arguments == {"value": "5"}


@pytest.mark.parametrize("kind", [Annotated[datetime, Timezone(UTC)], Annotated[str, msgspec.Meta(gt=0)]])
def test_constraint_that_cannot_be_enforced_is_refused(kind: Any) -> None:
    with pytest.raises(TypeError, match="put has a constraint on value that cannot be enforced"):
        zc.Application(taking(kind))


class Fee(NamedTuple):
    cents: int = Field(gt=0)


@pytest.mark.parametrize(
    "kind",
    [
        list[Fee],
        make_dataclass("Fee", [("cents", int, Field(gt=0))]),
        attrs.make_class("Fee", {"cents": attrs.field(type=int, default=Field(gt=0))}),
    ],
)
def test_constraint_in_the_default_of_a_plain_class_is_refused(kind: Any) -> None:
    with pytest.raises(TypeError, match=re.escape("Fee has Field(...) as the default of cents: write cents: Annot")):
        zc.Application(taking(kind))


def test_constraint_in_the_default_of_a_dataclass_of_pydantic_is_enforced() -> None:
    app = taking(pydantic.dataclasses.dataclass(make_dataclass("Fee", [("cents", int, Field(gt=0))])))
    with pytest.raises(ConversionError, match="greater than 0"):
        from_json(app, {"cents": 0})


class Payment(NamedTuple):
    cents: PositiveInt


@dataclass
class Tree(Generic[T]):
    children: "list[Tree[T]]"
    leaf: T


@attrs.define
class Refund:
    cents = attrs.field(type=PositiveInt)


@pytest.mark.parametrize(
    ("kind", "make", "path"),
    [
        (Payment, Payment, ".cents"),
        (Refund, Refund, ".cents"),
        (dict[str, Payment], lambda cents: {"a": Payment(cents)}, "['a'].cents"),
        (list[Tree[Payment]] | None, lambda cents: [Tree([], Payment(cents))], "[0].leaf.cents"),
        (Tree[Annotated[int, msgspec.Meta(gt=0)]], lambda leaf: Tree([Tree([], leaf)], 1), ".children[0].leaf"),
    ],
)
def test_constraint_in_a_class_that_validates_nothing_is_enforced(kind: Any, make: Any, path: str) -> None:
    put = taking(kind).put
    put(make(5))
    with pytest.raises(ConversionError, match=re.escape(path)):
        put(make(-5))


def test_generic_class_with_and_without_a_constraint_in_one_parameter_is_refused() -> None:
    with pytest.raises(TypeError, match="Tree has constraints, and occurs with different type arguments"):
        zc.Application(taking(tuple[Tree[int], Tree[PositiveInt]]))


@pytest.mark.parametrize(
    "kind",
    [
        Tree[Annotated[int, pydantic.WithJsonSchema({})]],
        Tree[Annotated[int, Examples([1])]],
        Tree[SkipJsonSchema[int]],
        Tree[pydantic.SerializeAsAny[int]],
    ],
)
def test_note_for_a_schema_or_a_serializer_in_a_plain_class_is_accepted(kind: Any) -> None:
    app = taking(kind)
    assert from_json(app, {"children": [], "leaf": 1}) == app.put(Tree([], 1))


def test_constraint_in_a_class_of_pydantic_is_left_to_that_also_inside_a_plain_class() -> None:
    @pydantic.dataclasses.dataclass
    class Fee:
        cents: PositiveInt

    with pytest.raises(ConversionError, match="greater than 0"):
        from_json(taking(Tree[Fee]), {"children": [], "leaf": {"cents": 0}})


def test_constraint_is_refused_if_it_needs_pydantic_and_that_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(TypeError, match=r"cannot be enforced.*pydantic"):
        zc.Application(taking(Annotated[int, Interval(ge=1)]))


def test_field_as_a_default_is_refused() -> None:
    def withdraw(self: Any, cents: int = Field(gt=0)) -> None:
        pass

    with pytest.raises(TypeError, match=r"write cents: Annotated\[TYPE, Field"):
        replicated.command(withdraw)
