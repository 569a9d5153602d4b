"""A value is exactly its fields: anything else is refused, and decoding never calls a constructor."""

import dataclasses
from collections.abc import Callable
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import date
from functools import cached_property
from typing import Any, Generic, NamedTuple, TypeVar

import attrs
import pydantic
import pytest

from tests.kits.applications.declared_types import holder
from zlayer_consensus import ConversionError, DomainError, FunctionStateMachine, declare_raft_types
from zlayer_consensus._encoding.typed import Record

T = TypeVar("T")
WAY_OUT = r".*make it a @property.*For an index, use such a field that holds keys.*needs a migration that fills it"


def machine_of(kind: Any, *items: Any) -> FunctionStateMachine:
    machine = FunctionStateMachine([], list.append, state_type=list[kind])
    machine.state.extend(items)
    return machine


def snapshot(machine: FunctionStateMachine) -> bytes:
    return b"".join(machine.snapshot())


def snapshot_of_a_capture(machine: FunctionStateMachine) -> bytes:
    capture = machine.capture(checks=True)
    for _ in capture.take():
        pass
    return b"".join(machine.snapshot_steps(capture))


def through_a_snapshot(kind: Any, value: Any, take: Callable[[FunctionStateMachine], bytes] = snapshot) -> Any:
    restarted = machine_of(kind)
    restarted.start_from(take(machine_of(kind, value)))
    return restarted.state[0]


def through_a_capture(kind: Any, value: Any) -> Any:
    return through_a_snapshot(kind, value, snapshot_of_a_capture)


def as_a_result(kind: Any, value: Any) -> Any:
    types = declare_raft_types(response=kind)
    return types.decode_response(types.encode_response(value))


def as_a_copied_result(kind: Any, value: Any) -> Any:
    return declare_raft_types(response=kind).response_codec(None).copy(value)


def as_a_command(kind: Any, value: Any) -> Any:
    types = declare_raft_types(kind)
    return types.decode_request(types.encode_request(value))


WITHOUT_CHECK = [through_a_snapshot, through_a_capture, as_a_result, as_a_copied_result]


# What is refused at the declaration.


@dataclass
class Derived:
    x: int = field(init=False, default=0)


@dataclass
class Inherited(Derived):
    y: int = 0


@dataclass
class Described:
    x: int


Described.x = property(lambda self: 1, lambda self, value: None)  # type: ignore[assignment]


@dataclass
class Slotted:
    __slots__ = ("n", "x")
    n: int


@dataclass
class Cached:
    @cached_property
    def x(self) -> int:
        return 1


@attrs.define
class CachedInSlot:
    @cached_property
    def x(self) -> int:
        return 1


@attrs.frozen(cache_hash=True)
class CachesHash:
    x: int


MORE_THAN_FIELDS: dict[str, tuple[Any, str]] = {
    "init=False": (Derived, r"Derived\.x has init=False"),
    "init=False in a base": (Inherited, r"Inherited\.x has init=False"),
    "init=False with a factory": (holder(list[int], default_factory=list, init=False), r"\.x has init=False"),
    "init=False of attrs": (attrs.make_class("Order", {"x": attrs.field(init=False)}), r"Order\.x has init=False"),
    "init=False of pydantic": (
        pydantic.dataclasses.dataclass(
            make_dataclass("Order", [("x", date, pydantic.Field(default_factory=date.today, init=False))])
        ),
        r"Order\.x has init=False",
    ),
    "descriptor": (Described, r"Described\.x is a field with a descriptor"),
    "further slot": (Slotted, r"Slotted\.x is a slot of \w+, but not a field"),
    "cached hash of attrs": (
        CachesHash,
        "hash is a slot",
    ),
    "cached_property": (Cached, r"Cached\.x is a cached_property"),
    "cached_property of attrs": (CachedInSlot, r"CachedInSlot\.x is a slot of \w+, but not a field"),
}
DECLARATIONS: dict[str, Callable[[Any], object]] = {
    "state": machine_of,
    "command": declare_raft_types,
    "result": lambda kind: declare_raft_types(response=kind),
    "part of a command": lambda kind: declare_raft_types(holder(dict[str, list[kind | None]])),  # type: ignore[valid-type]
}


@pytest.mark.parametrize("construct", MORE_THAN_FIELDS)
@pytest.mark.parametrize("place", DECLARATIONS)
def test_class_that_is_more_than_its_fields_is_refused_with_the_way_out(construct: str, place: str) -> None:
    kind, problem = MORE_THAN_FIELDS[construct]
    with pytest.raises(TypeError, match=problem + WAY_OUT):
        DECLARATIONS[place](kind)


def test_class_with_getattribute_is_refused() -> None:
    kind = make_dataclass("Lazy", [("x", int)], namespace={"__getattribute__": lambda self, name: 1})
    with pytest.raises(TypeError, match="with __getattribute__, its fields need not be what it stores"):
        declare_raft_types(kind)


@pytest.mark.parametrize("base", [int, str, float])
def test_class_with_a_built_in_base_is_refused(base: type) -> None:
    with pytest.raises(TypeError, match="what its built-in base class holds would be lost"):
        declare_raft_types(make_dataclass("Tagged", [("x", int)], bases=(base,)))


def test_class_with_a_conversion_may_have_any_field() -> None:
    types = declare_raft_types(holder(Derived), conversions={Derived: (lambda _: 0, lambda _: Derived())})
    command = types.request(Derived())  # type: ignore[operator]
    assert types.decode_request(types.encode_request(command)) == command


# What is refused when a value is encoded.


@dataclass
class Priced:
    net: int

    def __post_init__(self) -> None:
        self.gross = 2 * self.net


@dataclass
class Unannotated:
    net: int
    gross = 0


class Pair(NamedTuple):
    net: int


class OpenPair(Pair):
    """Unlike its base, it has a ``__dict__``."""


def with_gross(value: Any) -> Any:
    value.gross = 2
    return value


@pytest.mark.parametrize("value", [Priced(1), with_gross(Unannotated(1)), with_gross(OpenPair(1))])
@pytest.mark.parametrize("send", [*WITHOUT_CHECK, as_a_command])
def test_attribute_that_is_no_field_is_refused_with_the_way_out(value: Any, send: Any) -> None:
    outer = holder(list[type(value)])  # type: ignore[misc]
    with pytest.raises(
        ConversionError, match=r"\.x\[0\]\.gross: it is not a field of \w+, and would be lost" + WAY_OUT
    ):
        send(outer, outer([value]))


def test_command_is_refused_if_only_its_constructor_sets_a_further_attribute() -> None:
    """That is how the command of a client with another class arrives."""
    types = declare_raft_types(Priced)
    sender: Any = make_dataclass("Priced", [("net", int)])
    command = types.decode_request(declare_raft_types(sender).encode_request(sender(1)))
    with pytest.raises(ConversionError, match=r"after the constructor of Priced, Priced\.gross: it is not a field"):
        types.request_codec.check(command)


def test_instance_of_a_generic_class_may_remember_its_type_arguments() -> None:
    @dataclass
    class Box(Generic[T]):
        content: T

    assert as_a_command(Box[int], Box[int](1)) == Box(1)


def test_model_in_a_command_may_have_a_cached_property() -> None:
    class Order(pydantic.BaseModel):
        count: int

        @cached_property
        def double(self) -> int:
            return 2 * self.count

    order = Order(count=1)
    assert order.double == 2
    assert as_a_command(Order, order).double == 2


# Constructors.


@dataclass
class AfterInit:
    x: int

    def __post_init__(self) -> None:
        self.x *= 2


@dataclass(frozen=True, slots=True)
class FrozenAfterInit:
    x: int

    def __post_init__(self) -> None:
        object.__setattr__(self, "x", 2 * self.x)


@dataclass
class InheritsAfterInit(AfterInit):
    pass


@dataclass
class OwnInit:
    x: int

    def __init__(self, x: int) -> None:
        self.x = 2 * x


@dataclass
class OwnSetattr:
    x: int

    def __setattr__(self, name: str, value: int) -> None:
        object.__setattr__(self, name, 2 * value)


class _Single(NamedTuple):
    x: int


class OwnNew(_Single):
    __slots__ = ()

    def __new__(cls, x: int) -> Any:
        return super().__new__(cls, 2 * x)


def double(x: int) -> int:
    return 2 * x


@attrs.define
class Converted:
    x: int = attrs.field(converter=double)


@pydantic.dataclasses.dataclass
class Validated:
    x: int

    @pydantic.field_validator("x")
    @classmethod
    def doubled(cls, x: int) -> int:
        return 2 * x


DOUBLING = [AfterInit, FrozenAfterInit, InheritsAfterInit, OwnInit, OwnSetattr, OwnNew, Converted, Validated]


@pytest.mark.parametrize("kind", DOUBLING)
@pytest.mark.parametrize("send", WITHOUT_CHECK)
def test_state_and_result_come_back_with_their_stored_fields(kind: Any, send: Any) -> None:
    outer = holder(list[kind])
    [copy] = send(outer, outer([kind(1)])).x
    assert type(copy) is kind
    assert copy.x == 2


@pytest.mark.parametrize("kind", DOUBLING)
def test_command_is_refused_if_its_constructor_would_change_a_field(kind: Any) -> None:
    outer = holder(dict[str, kind | None])
    assert as_a_command(outer, outer({"a": kind(0)})) == outer({"a": kind(0)})
    with pytest.raises(ConversionError, match=f"the constructor of {kind.__name__} would change x from 2 to 4"):
        as_a_command(outer, outer({"a": kind(1)}))


def test_command_that_was_changed_after_its_construction_is_checked() -> None:
    kind: Any = attrs.make_class("Positive", {"x": attrs.field(type=int, validator=attrs.validators.gt(0))})
    command = kind(1)
    command.x = -1
    with pytest.raises(ConversionError, match="the constructor of Positive raised ValueError: 'x' must be > 0"):
        as_a_command(kind, command)


def test_check_of_a_command_gets_a_copy_and_notices_a_change_in_place() -> None:
    @dataclass
    class Tagged:
        tags: list[str]

        def __post_init__(self) -> None:
            self.tags.append("new")

    command = Tagged([])
    with pytest.raises(ConversionError, match=r"would change tags from \['new'\] to \['new', 'new'\]"):
        as_a_command(Tagged, command)
    assert command.tags == ["new"]


@dataclass
class Nested:
    """Counts the runs of its constructor. That does what ``action`` says."""

    inner: "list[Nested]"
    action: str = ""
    marks: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        RUNS.append(self.action)
        if self.action == "raise":
            raise ValueError("refused")
        if self.action == "append":
            self.marks.append(1)
        if self.action == "replace":
            self.marks = [2]
        if self.action == "copy":
            self.marks = list(self.marks)


RUNS: list[str] = []


def nested(depth: int, action: str = "") -> Nested:
    """Return a chain of instances, the last of which has an action that its constructor has not seen."""
    value = Nested([])
    value.action = action
    for _ in range(depth - 1):
        value = Nested([value, Nested([])])
    return value


@pytest.mark.parametrize("action", ["", "copy"])
def test_each_constructor_in_a_command_runs_once(action: str) -> None:
    command = [nested(10, action), nested(1), nested(3)]
    RUNS.clear()
    assert as_a_command(list[Nested], command) == command
    assert len(RUNS) == 19 + 1 + 5


def test_work_of_the_check_does_not_grow_with_the_depth(monkeypatch: pytest.MonkeyPatch) -> None:
    written = []
    write = Record.write
    monkeypatch.setattr(Record, "write", lambda form, value, *rest: written.append(value) or write(form, value, *rest))
    as_a_command(Nested, nested(18))
    assert 35 < len(written) <= 4 * 35


@pytest.mark.parametrize(
    ("action", "problem"),
    [
        ("raise", "raised ValueError: refused"),
        ("append", r"would change marks from \[\] to \[1\]"),
        ("replace", r"would change marks from \[\] to \[2\]"),
    ],
)
@pytest.mark.parametrize("position", [0, 1, 2])
def test_innermost_constructor_is_checked_and_named(action: str, problem: str, position: int) -> None:
    command = [nested(2), nested(3)]
    command.insert(position, nested(5, action))
    with pytest.raises(ConversionError, match=f"the constructor of Nested {problem}"):
        as_a_command(list[Nested], command)
    assert command[position] == nested(5, action)


def test_check_of_a_command_tells_equal_values_of_different_types_apart() -> None:
    kind: Any = attrs.make_class("Length", {"x": attrs.field(type=float, converter=float)})
    command = kind(1)
    command.x = 1
    with pytest.raises(ConversionError, match=r"would change x from 1 to 1\.0"):
        as_a_command(kind, command)


def test_class_with_a_required_init_var_can_be_stored_but_cannot_be_a_command() -> None:
    """The check has only the fields to pass to the constructor."""
    kind = holder(InitVar[int])
    assert type(through_a_snapshot(kind, kind(1))) is kind
    with pytest.raises(ConversionError, match=r"the constructor of Holder raised TypeError.*'x'"):
        as_a_command(kind, kind(1))


def test_field_that_old_data_lacks_gets_its_default_and_is_not_filled_by_the_constructor() -> None:
    old: Any = make_dataclass("User", [("name", str)])

    @dataclass
    class User:
        name: str
        slug: str = ""
        tags: list[str] = field(default_factory=list)

        def __post_init__(self) -> None:
            self.slug = self.slug or self.name.lower()

    machine = machine_of(User)
    machine.start_from(snapshot(machine_of(old, old("Ann"), old("Bob"))))
    ann, bob = machine.state
    assert dataclasses.astuple(ann) == ("Ann", "", [])
    assert ann.tags is not bob.tags


# Identity.


@dataclass(frozen=True, eq=False)
class Job:
    name: str


@attrs.frozen(eq=False)
class AttrsJob:
    name: str


@dataclass(frozen=True)
class HashedByIdentity:
    name: str
    __hash__ = object.__hash__


@pytest.mark.parametrize("kind", [Job, AttrsJob, HashedByIdentity])
@pytest.mark.parametrize("take", [snapshot, snapshot_of_a_capture])
def test_record_that_is_compared_by_identity_may_be_in_the_state_only_once(kind: Any, take: Any) -> None:
    job = kind("a")
    take(machine_of(kind, job, kind("a")))
    with pytest.raises(ConversionError, match=r"state\[1\] is the same object as state\[0\]"):
        take(machine_of(kind, job, job))
    with pytest.raises(ConversionError, match="a key or a member of a set is the same object as state"):
        take(machine_of(tuple[kind, dict[kind, int]], (job, {job: 1})))


def test_frozen_record_that_compares_its_fields_may_be_in_the_state_twice() -> None:
    shared = FrozenAfterInit(1)
    assert through_a_snapshot(list[FrozenAfterInit], [shared, shared]) == [shared, shared]


def test_default_that_is_compared_by_identity_is_refused() -> None:
    with pytest.raises(TypeError, match=r"is compared by identity, and all instances would share it; use a factory"):
        machine_of(holder(Job, default=Job("a")))


# Exceptions, whose text usually comes from the arguments of their constructor.


@attrs.define
class Failed(Exception):
    cause: str


@dataclass
class SoldOut(DomainError):
    item: str


@dataclass
class Explained(SoldOut):
    def __str__(self) -> str:
        return f"{self.item} is sold out"


@pytest.mark.parametrize("place", DECLARATIONS)
def test_exception_as_a_value_needs_a_text_of_its_own(place: str) -> None:
    with pytest.raises(TypeError, match=r"Failed is an exception.*return its text from __str__"):
        DECLARATIONS[place](Failed)


def test_refusal_in_the_state_needs_a_text_that_a_restart_does_not_change() -> None:
    with pytest.raises(TypeError, match=r"SoldOut is an exception.*return its text from __str__"):
        machine_of(SoldOut)
    assert str(through_a_snapshot(Explained, Explained("fig"))) == "fig is sold out"


def test_refusal_whose_first_base_takes_the_message_is_refused() -> None:
    class Denied(PermissionError, DomainError):
        pass

    with pytest.raises(TypeError, match="put DomainError first among its bases"):
        declare_raft_types(refusals=Denied)


def test_refusal_that_is_not_declared_keeps_the_message_that_its_first_base_takes() -> None:
    class Invalid(ValueError, DomainError):
        pass

    assert Invalid("too low").message == "too low"
