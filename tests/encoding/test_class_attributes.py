"""A container without an annotation in a class of the state is refused, because it would never be saved."""

import sys
from collections import defaultdict, namedtuple
from dataclasses import dataclass, field, make_dataclass
from types import ModuleType
from typing import Any, ClassVar, NamedTuple

import attrs
import pytest
from pydantic import BaseModel, ConfigDict

from zlayer_consensus import FunctionStateMachine


def machine_of(kind: Any) -> FunctionStateMachine:
    return FunctionStateMachine({}, lambda state, command: None, state_type=dict[str, kind])


def class_with(bases: tuple[type, ...] = (), **attributes: object) -> Any:
    return make_dataclass("Item", [("number", int, 0)], bases=bases, namespace=attributes)


@dataclass
class State:
    jobs = []  # type: ignore[var-annotated]


def test_refusal_names_the_attribute_and_both_cures() -> None:
    with pytest.raises(TypeError, match=r"State\.jobs has no annotation.* ClassVar.* a field .* new version"):
        FunctionStateMachine(State(), lambda state, command: state.jobs.append(command))


@pytest.mark.parametrize("value", [[], {"a": 1}, set(), defaultdict(int)])
@pytest.mark.parametrize("name", ["jobs", "_jobs", "Jobs"])
def test_container_is_refused_in_a_nested_class_and_in_its_base(name: str, value: object) -> None:
    base = type("Mixin", (), {name: value})
    for kind in (class_with((), **{name: value}), class_with((base,))):
        outer = make_dataclass("Outer", [("items", list[kind | None])])  # type: ignore[valid-type]
        with pytest.raises(TypeError, match=rf"\.{name} has no annotation"):
            machine_of(outer)


def test_container_is_refused_in_an_attrs_class_and_in_a_named_tuple() -> None:
    @attrs.define
    class Slotted:
        __tags = ["a"]

    class Row(namedtuple("Row", "number")):
        tags = ["a"]

    for kind, name in ((Slotted, "Slotted.__tags"), (Row, "Row.tags")):
        with pytest.raises(TypeError, match=f"{name} has no annotation"):
            machine_of(kind)


@dataclass
class Constants:
    LIMITS = [1]
    __HIDDEN = [1]
    names: ClassVar[list[str]] = []
    limit = 3
    pair = (1, 2)
    jobs: list[str] = field(default_factory=list)


@dataclass
class Overriding(Constants):
    names = ["a"]


class Model(BaseModel):
    model_config = ConfigDict(frozen=True)
    number: int = 0


class Point(NamedTuple):
    x: int = 0


def with_settings(kind: type) -> type:
    kind.json_settings = {}  # type: ignore[attr-defined]
    return kind


@with_settings
@dataclass
class Decorated:
    number: int = 0


@with_settings
@dataclass
class Mentioning:
    """Its decorator adds ``json_settings``."""

    number: int = 0  # see json_settings

    def describe(self) -> str:
        json_settings = vars(type(self))["json_settings"]
        return f"""{self.number}
{json_settings}"""


def test_generated_attribute_is_accepted_although_comments_strings_and_variables_have_its_name() -> None:
    machine_of(Mentioning)


@dataclass
class AssignedLater:
    def add(self, job: str) -> None:
        self.jobs.append(job)  # type: ignore[attr-defined]


AssignedLater.jobs = []  # type: ignore[attr-defined]


def test_container_that_a_method_uses_is_refused_although_it_is_assigned_outside_its_class() -> None:
    with pytest.raises(TypeError, match=r"AssignedLater\.jobs has no annotation"):
        machine_of(AssignedLater)


def test_container_is_refused_wherever_the_body_of_its_class_assigns_it() -> None:
    @dataclass
    class Conditional:
        """Its source is indented,
except for this line."""  # fmt: skip

        if sys.maxsize > 0:
            first, jobs = 1, [1]

    with pytest.raises(TypeError, match=r"Conditional\.jobs has no annotation"):
        machine_of(Conditional)


@pytest.mark.parametrize("kind", [Constants, Overriding, Model, Point, namedtuple("Pair", "a b"), Decorated])
def test_constants_annotated_names_and_generated_attributes_are_accepted(kind: type) -> None:
    machine_of(kind)


def test_attribute_of_an_installed_package_is_accepted_unless_that_is_the_application(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module = ModuleType("library.mixins")
    module.__file__ = "/usr/lib/python3/site-packages/library/mixins.py"
    monkeypatch.setitem(sys.modules, module.__name__, module)
    base = type("Mixin", (), {"__module__": module.__name__, "options": {}})
    machine_of(class_with((base,)))
    machine_of(class_with((base,), options={"a": 1}))

    own = class_with((base,))
    own.__module__ = "library.state"
    with pytest.raises(TypeError, match=r"Mixin\.options has no annotation"):
        FunctionStateMachine(own(), lambda state, command: None)


def test_class_variable_changes_no_bytes() -> None:
    cured = make_dataclass("Item", [("number", int, 0), ("jobs", ClassVar[list[str]], [])])
    before = FunctionStateMachine(class_with()(7), lambda state, command: None)
    after = FunctionStateMachine(cured(7), lambda state, command: None)
    assert after.state_shape == before.state_shape
    assert list(after.snapshot()) == list(before.snapshot())
