"""A field with ``init=False`` is never saved. It may be derived from the others."""

import itertools
import time
from collections import defaultdict
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import attrs
import pydantic
import pytest

from zlayer_consensus import ConversionError, FunctionStateMachine, declare_raft_types


@dataclass
class Queue:
    jobs: list[str] = field(default_factory=list, init=False)


@attrs.define
class AttrsQueue:
    jobs: list[str] = attrs.field(factory=list, init=False)


@dataclass
class Indexed:
    jobs: list[str] = field(default_factory=list)
    known: set[str] = field(init=False)

    def __post_init__(self) -> None:
        self.known = set(self.jobs)


def machine_of(kind: Any) -> FunctionStateMachine:
    return FunctionStateMachine({"a": kind()}, lambda state, command: None, state_type=dict[str, kind])


def snapshot_as_a_node_takes_it(machine: FunctionStateMachine) -> bytes:
    capture = machine.capture(checks=True)
    for _ in capture.take():
        pass
    return b"".join(machine.snapshot_steps(capture))


@pytest.mark.parametrize("kind", [Queue, AttrsQueue])
@pytest.mark.parametrize("snapshot", [FunctionStateMachine.snapshot, snapshot_as_a_node_takes_it])
def test_snapshot_names_init_false_as_the_cause_of_a_loss(kind: type, snapshot: Any) -> None:
    machine = machine_of(kind)
    machine.state["a"].jobs.append("print")
    with pytest.raises(ConversionError, match=r"\['a'\]\.jobs: it has init=False, so it is not saved.*new version"):
        snapshot(machine)


def test_derived_field_is_legal_and_is_not_saved() -> None:
    machine = machine_of(Indexed)
    machine.state["a"].jobs.append("print")
    machine.state["a"].known.add("print")
    assert b"known" not in snapshot_as_a_node_takes_it(machine)


@dataclass
class Prices:
    prices: list[tuple[str, Decimal]] = field(default_factory=list)
    by_item: dict[str, list[Decimal]] = field(init=False)

    def __post_init__(self) -> None:
        self.by_item = defaultdict(list)
        for item, price in self.prices:
            self.by_item[item].append(price)


@pytest.mark.parametrize("snapshot", [FunctionStateMachine.snapshot, snapshot_as_a_node_takes_it])
def test_derived_defaultdict_has_to_come_back_exactly_like_a_dict(snapshot: Any) -> None:
    machine = machine_of(Prices)
    state = machine.state["a"] = Prices([("fig", Decimal("1.0")), ("pear", Decimal(2))])
    snapshot(machine)

    state.by_item["fig"][0] = Decimal("1.00")
    with pytest.raises(ConversionError, match=r"by_item: it has init=False.*would come back"):
        snapshot(machine)

    del state.by_item["fig"]
    state.by_item["fig"].append(Decimal("1.0"))
    with pytest.raises(ConversionError, match=r"by_item: it has init=False.*would not come back in its place"):
        snapshot(machine)


@dataclass
class Numbered:
    ids: Any = field(default=itertools.count(1), init=False)


@attrs.define
class SharedQueue:
    jobs: list[str] = attrs.field(default=[], init=False)


@pytest.mark.parametrize("kind", [Numbered, SharedQueue])
def test_default_that_can_be_changed_is_refused_because_no_snapshot_would_notice_its_loss(kind: type) -> None:
    with pytest.raises(TypeError, match=r"has init=False and a default that can be changed.*read its contents"):
        FunctionStateMachine({}, lambda state, command: None, state_type=dict[str, kind])  # type: ignore[valid-type]


def test_immutable_default_is_legal() -> None:
    machine_of(make_dataclass("Cached", [("total", int | None, field(default=None, init=False))])).snapshot()


def with_factory(factory: Any) -> Any:
    return make_dataclass("Order", [("created", Any, field(default_factory=factory, init=False))])


@pytest.mark.parametrize(
    "kind",
    [
        with_factory(date.today),
        with_factory(lambda: int(time.time())),
        with_factory(lambda: ""),
        attrs.make_class("Order", {"created": attrs.field(factory=date.today, init=False)}),
        pydantic.dataclasses.dataclass(
            make_dataclass("Order", [("created", date, pydantic.Field(default_factory=date.today, init=False))])
        ),
    ],
)
@pytest.mark.parametrize("declare", [machine_of, declare_raft_types])
def test_factory_is_refused_because_it_would_run_again_for_each_copy(kind: Any, declare: Any) -> None:
    """A copy that is made in the same second or day equals the original, so no later check finds this."""
    with pytest.raises(TypeError, match=r"\.created has init=False and a factory.*remove init=False"):
        declare(kind)


def test_factory_of_an_empty_container_or_one_that_takes_the_instance_is_legal() -> None:
    machine_of(with_factory(lambda: defaultdict(list))).snapshot()
    derived = attrs.field(default=attrs.Factory(lambda self: self.count * 2, takes_self=True), init=False)
    machine_of(attrs.make_class("Order", {"count": attrs.field(default=1), "double": derived})).snapshot()
